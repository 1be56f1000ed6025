//! A query at the client's node: the rounds in which it asks all partitions, and the merging of their answers.

use std::sync::Arc;

use bytes::Bytes;

use super::definition::Definition;
use super::part::{self, KEYS_PER_ROUND, Purpose, Request};
use super::{Fallible, info, rows};
use crate::Command;
use crate::table::prelude::*;

/// What the caller must do next.
pub enum Next {
    /// Send this part to every partition of the index.
    Ask(Command),
    /// Delete these keys, of which there is at least one.
    Delete(Vec<Bytes>),
    /// Give this reply.
    Done(Value),
}

enum Awaited {
    Statistics(Request),
    Rows(Request),
    Info,
    Keys,
    Deletions { are_last: bool },
}

/// An `FT.SEARCH`, `FT.AGGREGATE`, `FT.INFO` or `FT.DROPINDEX DD` in progress.
pub struct Gather {
    definition: Arc<Definition>,
    awaited: Option<Awaited>,
}

impl Gather {
    /// Whether the command needs the partitions.
    pub fn answers(command: &Command) -> bool {
        match command.spec().name {
            "ft.dropindex" => command.arguments().len() == 3 && is(argument(command.arguments(), 2), "dd"),
            name => matches!(name, "ft.search" | "ft.aggregate" | "ft.info"),
        }
    }

    /// The estimated time of the first step.
    pub fn cost_ns(command: &Command, definition: &Definition) -> u64 {
        Request::parse_ns(command, definition) as u64
    }

    /// Prepares for a command on this index.
    pub fn new(definition: Arc<Definition>) -> Gather {
        Gather { definition, awaited: None }
    }

    /// The index that it asks.
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Takes the answers of all partitions to the last part, of which there is none at first.
    pub fn advance(&mut self, command: &Command, answers: Vec<Value>, partitions: usize) -> Fallible<Next> {
        let (definition, resp3, mut statistics) = (&*self.definition, command.is_resp3(), Vec::new());
        let (awaited, purpose) = match self.awaited.take() {
            None => match command.spec().name {
                "ft.info" => (Awaited::Info, Purpose::Info),
                "ft.dropindex" => {
                    definition.check_access(command, true).map(|()| (Awaited::Keys, Purpose::Keys))?
                }
                _ => match Request::parse(command, definition)? {
                    request if partitions == 1 => (Awaited::Rows(request), Purpose::AllRows),
                    request if request.needs_statistics() => {
                        (Awaited::Statistics(request), Purpose::Statistics)
                    }
                    request => (Awaited::Rows(request), Purpose::Rows),
                },
            },
            Some(Awaited::Statistics(request)) => {
                for figures in answers.into_iter().map(rows::items) {
                    statistics.resize(figures.len(), 0);
                    statistics
                        .iter_mut()
                        .zip(figures.iter().filter_map(rows::as_number))
                        .for_each(|(sum, figure)| *sum += figure as u64);
                }
                (Awaited::Rows(request), Purpose::Rows)
            }
            Some(Awaited::Rows(Request::Search(search))) => {
                return search.merge(answers, resp3).map(Next::Done);
            }
            Some(Awaited::Rows(Request::Aggregation(aggregation))) => {
                return aggregation.merge(answers, resp3).map(Next::Done);
            }
            Some(Awaited::Info) => return info::merge(definition, answers, resp3).map(Next::Done),
            Some(Awaited::Keys) => {
                let keys: Vec<Bytes> = rows::decode(answers, 1)?
                    .1
                    .iter()
                    .filter_map(|row| row[0].as_bytes().map(Bytes::copy_from_slice))
                    .collect();
                self.awaited = Some(Awaited::Deletions { are_last: keys.len() < KEYS_PER_ROUND });
                return Ok(if keys.is_empty() { Next::Done(Value::ok()) } else { Next::Delete(keys) });
            }
            Some(Awaited::Deletions { are_last: true }) => return Ok(Next::Done(Value::ok())),
            Some(Awaited::Deletions { are_last: false }) => (Awaited::Keys, Purpose::Keys),
        };
        self.awaited = Some(awaited);
        Ok(Next::Ask(part::encode(command, definition, purpose, &statistics)))
    }
}
