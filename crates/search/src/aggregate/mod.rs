//! `FT.AGGREGATE`: a pipeline of stages over rows.
//!
//! Each partition loads its rows and runs the leading stages that look at one row at a time. If the next stage groups the rows or keeps only
//! some, the partition does that for its own rows, and loads the other fields only for those that remain. The client's node merges the
//! results, and runs the rest. Large fields are [deferred](deferral) until it has chosen the rows.

pub(crate) mod cursor;
pub(crate) mod deferral;
mod distinct;
mod group;
mod packing;
mod pipeline;
mod plan;
pub(crate) mod ranking;
mod reducer;
mod steps;

use keypact_data::Command;
use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;

use self::cursor::Paging;
use self::deferral::{Deferral, Merged};
use self::group::Groups;
pub(crate) use self::pipeline::Pipeline;
use self::pipeline::{Origin, Stage};
use self::plan::Planner;
pub(crate) use self::steps::Steps;
use crate::Account;
use crate::definition::Definition;
use crate::expression::Meter;
use crate::format::Format;
use crate::query::options::Options;
use crate::query::{Query, parse};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::Hit;
use crate::rows::{self, Best, CELL_BYTES, Row};
use crate::words::Fallible;

const ARGUMENTS_MAX: usize = 8_192;

pub(crate) struct Aggregation {
    pub(crate) query: Query,
    pipeline: Pipeline,
    /// The options of `WITHCURSOR`.
    pub(crate) paging: Option<Paging>,
    /// The estimated time to take one row through the stages, apart from their expressions.
    row_ns: usize,
}

/// A match that has passed the leading stages.
struct Candidate {
    id: u32,
    score: Option<f64>,
    /// It has only the cells that those stages and the next one use.
    row: Row,
}

impl Aggregation {
    pub(crate) fn parse(
        command: &Command,
        definition: &Definition,
        format: Format,
        account: &Account,
    ) -> Fallible<Aggregation> {
        require(command.arguments().len() <= ARGUMENTS_MAX, "FT.AGGREGATE can have 8192 arguments")?;
        let words = &mut Words::new(command.arguments(), 3);
        let mut options = Options::new(definition, format, account);
        let mut steps = Steps::new(format);
        let mut paging: Option<Paging> = None;
        let mut has_scores = false;
        while let Some(word) = words.next() {
            match (&word.to_ascii_lowercase()[..], &mut paging) {
                (b"addscores", _) => has_scores = true,
                (b"withcursor", paging) => _ = paging.get_or_insert(Paging::new(format)),
                (b"count", Some(paging)) => paging.set_count(words.value()?)?,
                (b"maxidle", Some(paging)) => paging.set_idle_ms(words.value()?)?,
                _ if steps.take(word, words)? => {}
                _ => options.parse(word, words)?,
            }
        }
        let query = parse::parse(argument(command.arguments(), 2), definition, &options)?;
        let mut planner = Planner::new(definition, &query, &options);
        planner.add_distances();
        if has_scores {
            planner.push_given(b"__score", Origin::Query);
        }
        let pipeline = planner.finish(steps)?;
        let row_ns = DOCUMENT_NS + 30 * (command.arguments().len() + pipeline.width());
        Ok(Aggregation { query, pipeline, paging, row_ns })
    }

    pub(crate) fn needs_scores(&self) -> bool {
        !self.pipeline.given.is_empty()
    }

    /// The stages that look at one row in the partitions, and the others.
    fn split(&self) -> (&[Stage], &[Stage]) {
        let stages = &self.pipeline.stages;
        stages.split_at(stages.iter().take_while(|stage| stage.takes_single_rows()).count())
    }

    pub(crate) fn deferral(&self) -> Option<Deferral<'_>> {
        let (leading, [Stage::Sort(_) | Stage::Limit { .. }, ..]) = self.split() else { return None };
        Deferral::of(&self.pipeline, leading.len())
    }

    /// Whether merging can take far longer than the size of the answers suggests.
    pub(crate) fn may_merge_for_long(&self) -> bool {
        let only_arranges = |stage: &Stage| matches!(stage, Stage::Sort(_) | Stage::Limit { .. });
        self.paging.is_some()
            || !self.pipeline.has_few_passes()
            || !self.split().1.iter().skip(1).all(only_arranges)
    }

    /// One partition's answer. With a deferral, its complete rows have about `allowance_bytes`.
    pub(crate) fn answer(&self, reader: &Reader<'_>, statistics: &[u8], allowance_bytes: usize) -> Reply {
        let (leading, rest) = self.split();
        let (order, wanted) = match rest {
            [Stage::Group(grouping), ..] => {
                let mut groups = Groups::new(grouping);
                self.each_candidate(reader, statistics, |candidate, meter| {
                    groups.add_row(&candidate.row, meter).map(|()| groups.memory_bytes())
                })?;
                return Ok(rows::encode(0, groups.into_states()));
            }
            [Stage::Sort(order), Stage::Limit { offset, count }, ..] => (&order[..], offset + count),
            [Stage::Limit { offset, count }, ..] => (&[][..], offset + count),
            _ => (&[][..], usize::MAX),
        };
        let deferral = self.deferral();
        let mut best =
            Best::new(wanted, |a: &Candidate, b: &Candidate| rows::order_by(order, &a.row, &b.row));
        let total = self.each_candidate(reader, statistics, |mut candidate, _| {
            if let Some(deferral) = &deferral {
                deferral.strip(&mut candidate.row);
            }
            let bytes = rows::memory_bytes(&candidate.row);
            best.push(candidate, bytes);
            Ok(best.memory_bytes())
        })?;
        let meter = Meter { account: reader.account, spend: &|ns| reader.charge(ns) };
        let mut sent_bytes = 0;
        let mut kept = Vec::new();
        for Candidate { id, score, mut row } in best.finish() {
            let others_bytes = reader.account.bytes() - rows::memory_bytes(&row);
            let hit = &mut Hit::new(reader, &self.query, id);
            let given = score.map(Value::Double).into_iter().collect();
            match &deferral {
                Some(deferral) if sent_bytes < allowance_bytes => {
                    row = deferral.complete_row(hit, given, meter)?
                }
                Some(deferral) => row = deferral.incomplete_row(row, leading.len() + 1, hit, given)?,
                None => self.pipeline.fill(&mut row, hit, leading.len() + 1..)?,
            }
            let bytes = rows::memory_bytes(&row);
            reader.account.set(others_bytes + bytes)?;
            sent_bytes += bytes;
            kept.push(row);
        }
        Ok(rows::encode(total, kept))
    }

    /// One partition's answer for the rows that the client's node has chosen.
    pub(crate) fn fetch(&self, reader: &Reader<'_>, keys: &[u8]) -> Reply {
        self.deferral().ok_or(MALFORMED)?.fetch(reader, &self.query, keys, &|candidates| {
            let ids: Vec<u32> = candidates.iter().map(|(id, _)| *id).collect();
            self.query.matches_among(reader, &ids)
        })
    }

    /// Returns their number. `visit` returns the memory of all that it has kept so far.
    fn each_candidate(
        &self,
        reader: &Reader<'_>,
        statistics: &[u8],
        mut visit: impl FnMut(Candidate, Meter<'_>) -> Fallible<usize>,
    ) -> Fallible<usize> {
        let ids = self.query.matches(reader)?;
        let leading = self.split().0;
        let scores =
            if self.needs_scores() { self.query.scores(reader, &ids, statistics)? } else { Vec::new() };
        reader.charge(ids.len() * self.row_ns)?;
        let meter = Meter { account: reader.account, spend: &|ns| reader.charge(ns) };
        let before = reader.account.bytes();
        let mut kept_bytes = 0;
        let mut count = 0;
        for (at, id) in ids.into_iter().enumerate() {
            let score = scores.get(at).copied();
            let mut row = self.new_row(score);
            self.pipeline.fill(&mut row, &mut Hit::new(reader, &self.query, id), ..=leading.len())?;
            if pipeline::process(leading, &mut row, meter)? {
                kept_bytes = visit(Candidate { id, score, row }, meter)?;
                count += 1;
            }
            reader.account.set(before + kept_bytes)?;
        }
        Ok(count)
    }

    fn new_row(&self, score: Option<f64>) -> Row {
        self.pipeline.new_row(score.map(Value::Double).as_slice())
    }

    /// The caller accounts for the answers.
    pub(crate) fn merge(&self, answers: Vec<Value>, account: &Account) -> Fallible<Merged> {
        let stages = self.split().1;
        if let [Stage::Group(grouping), rest @ ..] = stages {
            let rows = grouping.merge(rows::decode(answers, grouping.state_width())?.1, account)?;
            return self.pipeline.results(rest, rows.len(), rows, account);
        }
        let deferral = self.deferral();
        let (total, mut rows) =
            rows::decode(answers, self.pipeline.width() + usize::from(deferral.is_some()))?;
        rows.compact_sort_by(|a, b| rows::order_by(&[], a, b));
        let total = self.query.nearest.map_or(total, |k| total.min(k));
        match deferral {
            Some(deferral) => deferral.merge(total, rows, account),
            None => self.pipeline.results(stages, total, rows, account),
        }
    }
}

/// The reply with these results, or one page of a cursor.
pub(crate) fn reply(total: usize, results: Vec<Value>, resp3: bool, account: &Account) -> Reply {
    if !resp3 {
        return Ok(array([number(total)].into_iter().chain(results)));
    }
    account.add(4 * CELL_BYTES * results.len())?;
    Ok(rows::resp3_reply(total, results.into_iter().map(|fields| vec![("extra_attributes", fields)])))
}
