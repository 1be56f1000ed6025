//! A query at the client's node: the rounds in which it asks all partitions, and the merging of their answers.

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::containment::contain;
use keypact_data::internal::Bug;
use keypact_data::internal::handlers::*;

use crate::aggregate;
use crate::aggregate::cursor::{Contents, Cursor, Reading};
use crate::aggregate::deferral::{Choice, Merged};
use crate::aggregate::ranking::Ranking;
use crate::definition::Definition;
use crate::format::Format;
use crate::hits::{FIELDS, Search};
use crate::page::Page;
use crate::part::{self, KEYS_PER_ROUND, Purpose, Request};
use crate::query::{explain, statistics};
use crate::words::Fallible;
use crate::{Account, info, rows, tag_values};

/// How often the matches are ranked again, because documents of the page changed before they were fetched.
const RETRIES_MAX: u8 = 3;
/// The most that all partitions together are sent of an aggregate's chosen keys. Beyond that, complete rows cost less.
const CHOICE_BYTES_MAX: usize = 64 << 20;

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
    ChosenRows(Request, Choice),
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
    allowance_bytes: usize,
    format: Format,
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
            account: Account::private(usize::MAX),
            allowance_bytes: usize::MAX,
            format: Format::Version4,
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
        let Some(allowance_bytes) = allowance_bytes else { return self };
        Gather { allowance_bytes, format: self.format.max(Format::Version5), ..self }
    }

    /// Lets aggregates keep only what their results need. That requires cluster version 6.
    pub fn with_compact_aggregates(self, is_supported: bool) -> Gather {
        if is_supported { Gather { format: Format::Version6, ..self } } else { self }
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
            Some(Awaited::Rows(request) | Awaited::ChosenRows(request, _)) => match request {
                Request::Aggregation(aggregation) if aggregation.may_merge_for_long() => LONG_NS,
                Request::Hybrid(hybrid) if !hybrid.pipeline.only_arranges() => LONG_NS,
                _ => 0,
            },
            Some(Awaited::Resumption(reading) | Awaited::CursorRows(reading)) => reading.cost_ns() as u64,
            _ => 0,
        }
    }

    /// The query's `TIMEOUT`, which is known after the first step.
    pub fn timeout_ms(&self) -> Option<u64> {
        (self.timeout_ms > 0).then_some(self.timeout_ms)
    }

    /// Drops what it holds, and returns one that begins the command again. That has no limit until it is [charged](Gather::charged_to).
    pub fn restarted(self) -> Gather {
        Gather { timeout_ms: self.timeout_ms, ..Gather::new(self.definition) }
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
        let _working = self.account.working();
        let next =
            contain(|| self.step(command, answers, partitions)).unwrap_or_else(|panic| Err(panic.into()))?;
        if let Next::Done(reply) = &next {
            // The reply exists twice while it is encoded.
            self.account.add(rows::cell_bytes(reply))?;
        }
        Ok(next)
    }

    fn step(&mut self, command: &Command, answers: Vec<Value>, partitions: usize) -> Fallible<Next> {
        let resp3 = command.is_resp3();
        let awaited = match self.awaited.take() {
            None if explain::is_asked_by(command) => {
                self.format.require_version_5("FT.EXPLAIN")?;
                let request = Request::parse(command, &self.definition, self.format, &self.account)?;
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
            Some(Awaited::Rows(request)) => return self.merge_rows(request, command, answers, partitions),
            Some(Awaited::ChosenRows(request, choice)) => {
                let merged = request.deferral().ok_or(MALFORMED)?.finish(&choice, answers, &self.account)?;
                if let Some(merged) = merged {
                    return self.conclude(request, merged, command, partitions);
                }
                self.retries += 1;
                self.discard(choice)?;
                Awaited::Rows(request)
            }
            Some(Awaited::Resumption(reading)) => return self.fill_page(reading, resp3),
            Some(Awaited::CursorRows(mut reading)) => {
                reading.add(answers, &self.account)?;
                return self.fill_page(reading, resp3);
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
        Ok(self.ask(awaited, command, partitions))
    }

    fn ask(&mut self, awaited: Awaited, command: &Command, partitions: usize) -> Next {
        let part = self.part_for(&awaited, command, partitions);
        self.awaited = Some(awaited);
        Next::Ask(part)
    }

    /// Takes the rows of an `FT.AGGREGATE` or `FT.HYBRID`.
    fn merge_rows(
        &mut self,
        request: Request,
        command: &Command,
        answers: Vec<Value>,
        partitions: usize,
    ) -> Fallible<Next> {
        let merged = match &request {
            Request::Aggregation(aggregation) => {
                if let Some((ranking, paging)) = Ranking::of(aggregation).zip(aggregation.paging) {
                    let (keys, total) = ranking.merge(answers, &self.account)?;
                    let contents = Contents::Keys(keys, total);
                    let reading = Reading::open(
                        (aggregation, paging),
                        contents,
                        command,
                        &self.definition,
                        &self.account,
                    )?;
                    return self.fill_page(reading, command.is_resp3());
                }
                aggregation.merge(answers, &self.account)?
            }
            Request::Hybrid(hybrid) => hybrid.merge(&self.definition, answers, &self.account)?,
            Request::Search(_) => unreachable!("a search has a page"),
        };
        self.conclude(request, merged, command, partitions)
    }

    /// Replies with the results, or asks for the rows that they need.
    fn conclude(
        &mut self,
        request: Request,
        merged: Merged,
        command: &Command,
        partitions: usize,
    ) -> Fallible<Next> {
        let (total, results) = match merged {
            Merged::Results(total, results) => (total, results),
            Merged::Chosen(choice) if choice.keys.len().saturating_mul(partitions) > CHOICE_BYTES_MAX => {
                self.retries = RETRIES_MAX;
                self.discard(choice)?;
                return Ok(self.ask(Awaited::Rows(request), command, partitions));
            }
            Merged::Chosen(choice) => {
                return Ok(self.ask(Awaited::ChosenRows(request, choice), command, partitions));
            }
        };
        let resp3 = command.is_resp3();
        let aggregation = match &request {
            Request::Aggregation(aggregation) => aggregation,
            Request::Hybrid(hybrid) => return Ok(Next::Done(hybrid.reply(total, results, resp3))),
            Request::Search(_) => unreachable!("a search has a page"),
        };
        let Some(paging) = aggregation.paging else {
            return aggregate::reply(total, results, resp3, &self.account).map(Next::Done);
        };
        let contents = Contents::Results(total, results);
        let reading =
            Reading::open((aggregation, paging), contents, command, &self.definition, &self.account)?;
        self.fill_page(reading, resp3)
    }

    fn discard(&self, choice: Choice) -> Fallible<()> {
        self.account.set(self.account.bytes() - choice.memory_bytes())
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
            self.format,
            self.allowance_bytes,
        );
        self.awaited = Some(Awaited::CursorRows(reading));
        Ok(Next::Ask(part))
    }

    fn begin(&mut self, command: &Command, partitions: usize) -> Fallible<Awaited> {
        let format = self.format;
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
        Ok(if partitions > 1 && request.needs_statistics() && !Bug::ScoresStayLocal.is_planted() {
            Awaited::Statistics(request)
        } else {
            Awaited::Rows(request)
        })
    }

    fn wants_complete_rows(&self, request: &Request, partitions: usize) -> bool {
        let Some(deferral) = request.deferral() else { return false };
        // A hybrid query's partitions send their whole windows.
        let sends_only_results =
            partitions == 1 && matches!(request, Request::Aggregation(_)) && deferral.keeps_all_rows();
        // The last attempt has a single round, so that no change can disturb it.
        sends_only_results || self.retries == RETRIES_MAX
    }

    fn part_for(&self, awaited: &Awaited, command: &Command, partitions: usize) -> Command {
        let allowance_bytes = match awaited {
            // The first rows of a partition are rarely on a later page.
            Awaited::Rows(Request::Search(search)) if search.offset > 0 => 0,
            Awaited::Rows(request) if self.wants_complete_rows(request, partitions) => usize::MAX,
            _ => self.allowance_bytes / partitions.max(1),
        };
        let encode = |purpose, input: &[u8]| {
            part::encode(command, &self.definition, purpose, input, self.format, allowance_bytes)
        };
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
            Awaited::ChosenRows(_, choice) => encode(Purpose::Fetch, &choice.keys),
            Awaited::TagValues => encode(Purpose::TagValues, &[]),
            Awaited::Info => encode(Purpose::Info, &[]),
            Awaited::Keys | Awaited::Deletions { .. } => encode(Purpose::Keys, &[]),
        }
    }
}
