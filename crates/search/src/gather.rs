//! A query at the client's node: the rounds in which it asks all partitions, and the merging of their answers.

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::containment::contain;
use keypact_data::internal::handlers::*;

use crate::aggregate::cursor::{Cursor, Reading};
use crate::aggregate::ranking::Ranking;
use crate::aggregate::{self, Aggregation};
use crate::definition::Definition;
use crate::format::Format;
use crate::hits::{FIELDS, Search};
use crate::page::Page;
use crate::part::{self, KEYS_PER_ROUND, Purpose, Request};
use crate::query::{explain, statistics};
use crate::words::Fallible;
use crate::{Account, QueryMemory, info, rows, tag_values};

/// How often the matches are ranked again, because documents of the page changed before they were fetched.
const RETRIES_MAX: u8 = 3;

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
    Fields(Search, Page),
    /// The read of a cursor has yet to ask anything.
    Resumption(Reading),
    CursorRows(Reading),
    Info,
    TagValues,
    Keys,
    Deletions {
        are_last: bool,
    },
}

/// An `FT.SEARCH`, `FT.AGGREGATE`, `FT.INFO` or `FT.DROPINDEX DD` in progress.
pub struct Gather {
    definition: Arc<Definition>,
    awaited: Option<Awaited>,
    /// It covers the parsed query and the merging. The caller accounts for the answers that it passes in.
    account: Account,
    /// See [`Gather::fetching_beyond`].
    allowance_bytes: Option<usize>,
    /// The encoded sums of the partitions' statistics.
    statistics: Vec<u8>,
    timeout_ms: u64,
    retries: u8,
    cursor: Option<Cursor>,
}

impl Gather {
    /// Whether the command needs the partitions.
    pub fn answers(command: &Command) -> bool {
        match command.spec().name {
            _ if explain::is_asked_by(command) => true,
            "ft.dropindex" => command.arguments().len() == 3 && is(argument(command.arguments(), 2), "dd"),
            "ft.cursor|read" => true,
            name => matches!(name, "ft.search" | "ft.aggregate" | "ft.hybrid" | "ft.info" | "ft.tagvals"),
        }
    }

    /// The index or alias that such a command names.
    pub fn index_name(command: &Command) -> Option<&[u8]> {
        command.argument(if command.spec().container().is_some() { 2 } else { 1 })
    }

    /// The estimated time of the first step.
    pub fn cost_ns(command: &Command, definition: &Definition) -> u64 {
        Request::parse_ns(command, definition) as u64
    }

    /// Prepares for a command on this index.
    pub fn new(definition: Arc<Definition>) -> Gather {
        Gather {
            definition,
            awaited: None,
            account: QueryMemory::default().account(),
            allowance_bytes: None,
            statistics: Vec::new(),
            timeout_ms: 0,
            retries: 0,
            cursor: None,
        }
    }

    /// Limits its memory, and lets it be cancelled.
    pub fn charged_to(self, account: Account) -> Gather {
        Gather { account, ..self }
    }

    /// Lets all partitions together send about so many bytes of fields before the page is known, which saves a round for most first pages.
    /// The rest of the page is fetched afterwards. With `None`, as cluster version 4 requires, they send the fields of all candidates.
    pub fn fetching_beyond(self, allowance_bytes: Option<usize>) -> Gather {
        Gather { allowance_bytes, ..self }
    }

    /// Makes it the `FT.CURSOR READ` of this cursor.
    pub fn resuming(self, cursor: &Cursor, command: &Command) -> Fallible<Gather> {
        let reading = Reading::resume(cursor.clone(), command)?;
        Ok(Gather { timeout_ms: reading.timeout_ms(), awaited: Some(Awaited::Resumption(reading)), ..self })
    }

    /// The cursor after the page in the reply, unless that is the last. The caller keeps it, and puts its id in place of the reply's 0.
    pub fn take_cursor(&mut self) -> Option<Cursor> {
        self.cursor.take()
    }

    /// The estimated time of the next step, beyond what the sizes of the command and the answers suggest.
    pub fn extra_cost_ns(&self) -> u64 {
        const LONG_NS: u64 = 5_000_000;
        match &self.awaited {
            Some(Awaited::Rows(Request::Aggregation(aggregation))) if aggregation.may_merge_for_long() => {
                LONG_NS
            }
            Some(Awaited::Rows(Request::Hybrid(hybrid))) if !hybrid.pipeline.only_arranges() => LONG_NS,
            Some(Awaited::Resumption(reading) | Awaited::CursorRows(reading)) => reading.cost_ns() as u64,
            _ => 0,
        }
    }

    /// The query's `TIMEOUT`, which is known after the first step.
    pub fn timeout_ms(&self) -> Option<u64> {
        (self.timeout_ms > 0).then_some(self.timeout_ms)
    }

    /// The index that it asks.
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Takes the answers of all partitions to the last part, of which there is none at first. A panic becomes an error, and any error
    /// ends the command.
    pub fn advance(&mut self, command: &Command, answers: Vec<Value>, partitions: usize) -> Fallible<Next> {
        self.account.check()?;
        let answers = answers.into_iter().map(rows::without_size).collect();
        contain(|| self.step(command, answers, partitions)).unwrap_or_else(|panic| Err(panic.into()))
    }

    fn step(&mut self, command: &Command, answers: Vec<Value>, partitions: usize) -> Fallible<Next> {
        let resp3 = command.is_resp3();
        let awaited = match self.awaited.take() {
            None if explain::is_asked_by(command) => {
                let format = Format::of_allowance(self.allowance_bytes);
                format.require_version_5("FT.EXPLAIN")?;
                let request = Request::parse(command, &self.definition, format, &self.account)?;
                return explain::reply(command, request.query(), &self.definition, &self.account)
                    .map(Next::Done);
            }
            None => self.begin(command, partitions)?,
            Some(Awaited::Statistics(request)) => {
                let is_complete = !self.statistics.is_empty() || !request.query().needs_highest_score();
                let merged = statistics::merge(answers);
                self.account.add(2 * merged.len())?;
                self.statistics.extend(merged);
                if is_complete { Awaited::Rows(request) } else { Awaited::Statistics(request) }
            }
            Some(Awaited::Rows(Request::Search(search))) => {
                let (total, rows) = search.merge(answers)?;
                if !search.has_content() || rows.iter().all(|row| !row[FIELDS].is_null()) {
                    return search.reply(total, rows, resp3, &self.account).map(Next::Done);
                }
                self.account.add(rows.iter().map(|row| rows::memory_bytes(row)).sum())?;
                Awaited::Fields(search, Page { total, rows })
            }
            Some(Awaited::Fields(search, mut page)) => {
                let page_bytes: usize = page.rows.iter().map(|row| rows::memory_bytes(row)).sum();
                // If the page has all matches, no other document can take the place of a changed one.
                let has_all = page.rows.len() == page.total && search.query.nearest.is_none();
                if page.complete(&search, answers)? || has_all || self.retries == RETRIES_MAX {
                    return search.reply(page.total, page.rows, resp3, &self.account).map(Next::Done);
                }
                self.account.set(self.account.bytes() - page_bytes)?;
                self.retries += 1;
                Awaited::Rows(Request::Search(search))
            }
            Some(Awaited::Rows(Request::Aggregation(aggregation))) => {
                return self.merge_aggregate(&aggregation, command, answers);
            }
            Some(Awaited::Resumption(reading)) => return self.fill_page(reading, resp3),
            Some(Awaited::CursorRows(mut reading)) => {
                reading.add(answers, &self.account)?;
                return self.fill_page(reading, resp3);
            }
            Some(Awaited::Rows(Request::Hybrid(hybrid))) => {
                return hybrid.merge(&self.definition, answers, resp3, &self.account).map(Next::Done);
            }
            Some(Awaited::Info) => return info::merge(&self.definition, answers, command).map(Next::Done),
            Some(Awaited::TagValues) => return tag_values::merge(answers, &self.account).map(Next::Done),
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
            Some(Awaited::Deletions { are_last: false }) => Awaited::Keys,
        };
        let part = self.part_for(&awaited, command, partitions);
        self.awaited = Some(awaited);
        Ok(Next::Ask(part))
    }

    fn merge_aggregate(
        &mut self,
        aggregation: &Aggregation,
        command: &Command,
        answers: Vec<Value>,
    ) -> Fallible<Next> {
        let Some(paging) = aggregation.paging else {
            let (total, results) = aggregation.merge(answers, &self.account)?;
            return aggregate::reply(total, results, command.is_resp3(), &self.account).map(Next::Done);
        };
        let reading =
            Reading::open((aggregation, paging), answers, command, &self.definition, &self.account)?;
        self.fill_page(reading, command.is_resp3())
    }

    fn fill_page(&mut self, reading: Reading, resp3: bool) -> Fallible<Next> {
        let keys = reading.wanted_keys();
        if keys.is_empty() {
            let (page, cursor) = reading.finish(resp3, &self.account)?;
            self.cursor = cursor;
            return Ok(Next::Done(array([page, Value::Integer(0)])));
        }
        let part = part::encode(
            reading.command(),
            &self.definition,
            Purpose::CursorRows,
            keys,
            self.allowance_bytes,
        );
        self.awaited = Some(Awaited::CursorRows(reading));
        Ok(Next::Ask(part))
    }

    fn begin(&mut self, command: &Command, partitions: usize) -> Fallible<Awaited> {
        let format = Format::of_allowance(self.allowance_bytes);
        let request = match command.spec().name {
            "ft.tagvals" => {
                format.require_version_5("FT.TAGVALS")?;
                return tag_values::field(command, &self.definition).map(|_| Awaited::TagValues);
            }
            "ft.info" => return Ok(Awaited::Info),
            "ft.dropindex" => return self.definition.check_access(command, true).map(|()| Awaited::Keys),
            _ => Request::parse(command, &self.definition, format, &self.account)?,
        };
        self.timeout_ms = request.query().timeout_ms;
        Ok(if partitions > 1 && request.needs_statistics() {
            Awaited::Statistics(request)
        } else {
            Awaited::Rows(request)
        })
    }

    fn part_for(&self, awaited: &Awaited, command: &Command, partitions: usize) -> Command {
        // The first rows of a partition are rarely on a later page.
        let is_later_page = matches!(awaited, Awaited::Rows(Request::Search(search)) if search.offset > 0);
        let allowance_bytes =
            self.allowance_bytes.map(|bytes| if is_later_page { 0 } else { bytes / partitions.max(1) });
        let encode =
            |purpose, input: &[u8]| part::encode(command, &self.definition, purpose, input, allowance_bytes);
        match awaited {
            Awaited::Statistics(_) => encode(Purpose::Statistics, &self.statistics),
            Awaited::Rows(Request::Aggregation(aggregation)) if Ranking::of(aggregation).is_some() => {
                encode(Purpose::Ranking, &self.statistics)
            }
            Awaited::Resumption(_) | Awaited::CursorRows(_) => unreachable!("a page makes its own parts"),
            Awaited::Rows(_) if partitions == 1 => encode(Purpose::AllRows, &[]),
            Awaited::Rows(_) => encode(Purpose::Rows, &self.statistics),
            // Every partition gets all keys, so a key is found even if it has moved since it was ranked.
            Awaited::Fields(_, page) => encode(Purpose::Fetch, &page.missing_keys()),
            Awaited::TagValues => encode(Purpose::TagValues, &[]),
            Awaited::Info => encode(Purpose::Info, &[]),
            Awaited::Keys | Awaited::Deletions { .. } => encode(Purpose::Keys, &[]),
        }
    }
}
