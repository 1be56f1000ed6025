//! One partition's part of a query: the internal command that asks for it, and its answer.
//!
//! ```text
//! search-part   definition id u64, purpose u8   statistics, each u64   packed key patterns   the client's command
//! ```

use std::sync::Arc;

use super::aggregate::Aggregation;
use super::commands::PART;
use super::definition::Definition;
use super::hits::Search;
use super::index::Index;
use super::query::Query;
use super::reader::{DOCUMENT_NS, Moment, OUT_OF_TIME, Reader};
use super::{Fallible, info, rows};
use crate::containers::{packed, u64_at};
use crate::entry::MALFORMED;
use crate::table::prelude::*;
use crate::{Command, Partition};

/// `FT.DROPINDEX DD` deletes so many keys of each partition in one round.
pub(super) const KEYS_PER_ROUND: usize = 2_048;
const JOB_NS_MAX: usize = 60_000_000_000;

/// What a part asks for. It is sent by its number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Statistics,
    Rows,
    /// The rows of the only partition.
    AllRows,
    Info,
    Keys,
}

/// A parsed `FT.SEARCH` or `FT.AGGREGATE`.
pub(super) enum Request {
    Search(Search),
    Aggregation(Aggregation),
}

impl Request {
    pub(super) fn parse(command: &Command, definition: &Definition) -> Fallible<Request> {
        match command.spec().name {
            "ft.search" => Search::parse(command, definition).map(Request::Search),
            "ft.aggregate" => Aggregation::parse(command, definition).map(Request::Aggregation),
            _ => Err(MALFORMED),
        }
    }

    /// The estimated time of [`Request::parse`]. Each word is looked up in each text field.
    pub(super) fn parse_ns(command: &Command, definition: &Definition) -> usize {
        10 * command.encoded_len()
            + 10 * (4 + definition.fields.len()) * command.argument(2).map_or(0, <[u8]>::len)
    }

    fn query(&self) -> &Query {
        let (Request::Search(Search { query, .. }) | Request::Aggregation(Aggregation { query, .. })) = self;
        query
    }

    pub(super) fn needs_statistics(&self) -> bool {
        self.query().has_words()
            && match self {
                Request::Search(search) => search.needs_scores(),
                Request::Aggregation(aggregation) => aggregation.needs_scores(),
            }
    }
}

pub(super) fn encode(
    command: &Command,
    definition: &Definition,
    purpose: Purpose,
    statistics: &[u64],
) -> Command {
    let header = [&definition.id().to_be_bytes()[..], &[purpose as u8]].concat();
    let statistics: Vec<u8> = statistics.iter().flat_map(|number| number.to_be_bytes()).collect();
    let restricted = definition
        .check_access(command, false)
        .err()
        .and_then(|_| command.caller_permissions()?.readable_patterns(command));
    let mut patterns = Vec::new();
    restricted
        .unwrap_or_else(|| vec![b"*".to_vec()])
        .iter()
        .for_each(|pattern| packed::push(&mut patterns, (pattern, &[])));
    Command::internal(PART, &[&header, &statistics, &patterns, &command.to_bytes()])
}

fn purpose_of(part: &Command) -> Option<Purpose> {
    let all = [Purpose::Statistics, Purpose::Rows, Purpose::AllRows, Purpose::Info, Purpose::Keys];
    all.into_iter().find(|purpose| argument(part.arguments(), 1).get(8) == Some(&(*purpose as u8)))
}

/// The id of the definition that a part was made for, and whether it needs the complete index. `FT.INFO` reports on one that is being built.
pub fn index_of_part(part: &Command) -> (u64, bool) {
    (u64_at(argument(part.arguments(), 1), 0), purpose_of(part) != Some(Purpose::Info))
}

/// A part, with all that its answer needs from the partition.
pub struct Question {
    part: Command,
    moment: Moment,
    scanned: Option<f64>,
}

#[doc(hidden)]
impl Partition {
    /// Returns `None` if the partition is giving keys away, so that the query must be routed again.
    pub fn question(&self, wall_ms: u64, part: &Command) -> Option<Question> {
        let (view, store) = (self.read_view(wall_ms), &self.store);
        let moment = view.owns(part).then(|| Moment {
            at_ms: view.at_ms,
            has_expired_keys: store.contents.deadlines.first_until(view.at_ms).is_some(),
            has_expired_fields: store.contents.field_deadlines.first_until(view.at_ms).is_some(),
            leftovers: store
                .scope
                .source
                .leftovers
                .as_ref()
                .map(|leftovers| (leftovers.selection.clone(), store.scope.order)),
            files: store.pin_files(),
        })?;
        Some(Question {
            part: part.clone(),
            moment,
            scanned: self.index_backlog(index_of_part(part).0).scanned,
        })
    }
}

impl Question {
    /// The command that asked it.
    pub fn into_part(self) -> Command {
        self.part
    }

    /// Answers it if that needs no disk, and is estimated to take at most `budget_ns`. Also returns the estimated time that it has spent.
    pub fn try_answer(&self, index: &Index, budget_ns: u64) -> (Option<Value>, u64) {
        if self.moment.has_expired_fields {
            return (None, 0);
        }
        let reader = self.reader(index, budget_ns as usize, false);
        let reply = Some(self.run(&reader)).filter(|reply| reply.as_ref().err() != Some(&OUT_OF_TIME));
        (reply.map(crate::table::reply), budget_ns - reader.left_ns.get() as u64)
    }

    /// Answers it, which may take long and block.
    pub fn answer(&self, mut index: Index) -> Value {
        // The index follows the stored fields. This clone of it must lose those that have expired.
        if self.moment.has_expired_fields {
            let (contents, at_ms) = (Arc::make_mut(&mut index.contents), self.moment.at_ms);
            for id in contents.documents.ids() {
                let expired = contents.documents.get(id).filter(|document| {
                    document.slot.first_field_deadline().is_some_and(|first_ms| first_ms <= at_ms)
                });
                expired.cloned().inspect(|document| {
                    contents.put(&index.definition, &document.slot, at_ms, &self.moment.files)
                });
            }
        }
        crate::table::reply(self.run(&self.reader(&index, JOB_NS_MAX, true)))
    }

    fn reader<'a>(&'a self, index: &'a Index, budget_ns: usize, may_block: bool) -> Reader<'a> {
        let patterns = packed::Reader(argument(self.part.arguments(), 3))
            .map(|(pattern, _)| (pattern != b"*").then_some(pattern))
            .collect();
        let (definition, contents) = (&*index.definition, &*index.contents);
        Reader {
            definition,
            contents,
            moment: &self.moment,
            patterns,
            may_block,
            left_ns: budget_ns.into(),
            kept_bytes: 0.into(),
        }
    }

    fn run(&self, reader: &Reader<'_>) -> Reply {
        let (purpose, arguments) = (purpose_of(&self.part).ok_or(MALFORMED)?, self.part.arguments());
        if purpose == Purpose::Info {
            return info::answer(reader, self.scanned);
        } else if purpose == Purpose::Keys {
            reader.charge(reader.contents.len() * DOCUMENT_NS)?;
            let ids = reader.contents.ids_by_key().filter(|id| reader.is_visible(*id)).take(KEYS_PER_ROUND);
            return Ok(rows::encode(0, ids.map(|id| vec![copied(reader.key(id))])));
        }
        reader.charge(argument(arguments, 4).len())?;
        let command = Command::decode(arguments.slice(4)).map_err(|_| MALFORMED)?;
        reader.charge(Request::parse_ns(&command, reader.definition))?;
        let statistics: Vec<u64> = argument(arguments, 2).chunks(8).map(|number| u64_at(number, 0)).collect();
        match Request::parse(&command, reader.definition)? {
            request if purpose == Purpose::Statistics => {
                Ok(array(request.query().statistics(reader)?.into_iter().map(unsigned)))
            }
            Request::Search(search) => search.answer(reader, &statistics, purpose == Purpose::AllRows),
            Request::Aggregation(aggregation) => aggregation.answer(reader, &statistics),
        }
    }
}
