//! Chooses and orders rows before their large cells are loaded, so that memory follows the result. It needs cluster version 6.
//!
//! ```text
//! stages   leading            choosing                             trailing              the first grouping and the rest
//!          APPLY, FILTER      up to the last SORTBY or LIMIT       APPLY, FILTER
//! ```
//! Beyond its allowance, a partition sends only the cells that the choosing stages use. If such a row is chosen, the client's node sends
//! the chosen keys to all partitions. They build those rows again, and take them through the trailing stages and the grouping.
//!
//! Invariant: a row is built again only from a state of its document that matches the query, and has the cells by which it was chosen.
//! Otherwise the query starts over.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::CompactSort;
use keypact_data::internal::containers::packed;
use keypact_data::internal::handlers::*;
use keypact_resp::binary;

use super::group::Groups;
use super::pipeline::{self, Pipeline, Stage};
use crate::Account;
use crate::expression::Meter;
use crate::format::Format;
use crate::query::Query;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::Hit;
use crate::rows::{self, Row};
use crate::words::Fallible;

/// What the answers of the first round have led to.
pub(crate) enum Merged {
    /// The total, and the fields of each result.
    Results(usize, Vec<Value>),
    Chosen(Choice),
}

/// The rows that the second round must build.
pub(crate) struct Choice {
    total: usize,
    count: usize,
    /// Packed items in the rows' order: a key, and the checksum of the choosing cells followed by the encoded given cells.
    pub(crate) keys: Vec<u8>,
}

impl Choice {
    /// It includes the copy in the part.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.capacity() + self.keys.len()
    }
}

/// Finds the documents that still match. It gets each with its given cells.
pub(crate) type Matcher<'a> = &'a dyn Fn(&[(u32, &[Value])]) -> Fallible<Vec<u32>>;

/// In the first round, a row has one more cell: a list of whether it is complete, and the cells that its caller has given.
pub(crate) struct Deferral<'a> {
    pipeline: &'a Pipeline,
    leading: &'a [Stage],
    choosing: &'a [Stage],
    trailing: &'a [Stage],
    rest: &'a [Stage],
    /// For each column, whether an incomplete row has it.
    is_kept: Vec<bool>,
}

impl<'a> Deferral<'a> {
    /// `None` if the choosing stages use every cell. The partitions run the first `leading_count` stages.
    pub(crate) fn of(pipeline: &'a Pipeline, leading_count: usize) -> Option<Deferral<'a>> {
        if pipeline.format < Format::Version6 {
            return None;
        }
        let ungrouped = pipeline.stages.iter().take_while(|stage| !matches!(stage, Stage::Group(_))).count();
        let (stages, rest) = pipeline.stages.split_at(ungrouped);
        let end =
            stages.iter().rposition(|stage| !stage.takes_single_rows()).map_or(leading_count, |at| at + 1);
        let mut is_kept = vec![false; pipeline.width()];
        let uses = pipeline.uses.iter().filter(|(stage, _)| (leading_count..end).contains(stage));
        for column in uses.map(|(_, column)| column).chain(&pipeline.given).chain(&[0]) {
            is_kept[*column] = true;
        }
        let leading = &stages[..leading_count];
        let choosing = &stages[leading_count..end];
        let trailing = &stages[end..];
        is_kept.contains(&false).then_some(Deferral { pipeline, leading, choosing, trailing, rest, is_kept })
    }

    /// Whether the stages only keep the first rows, which are the results.
    pub(crate) fn keeps_all_rows(&self) -> bool {
        let is_first_page = matches!(
            self.choosing,
            [Stage::Sort(_)]
                | [Stage::Limit { offset: 0, .. }]
                | [Stage::Sort(_), Stage::Limit { offset: 0, .. }]
        );
        is_first_page && self.trailing.is_empty() && self.rest.is_empty()
    }

    /// Drops the cells that an incomplete row lacks.
    pub(super) fn strip(&self, row: &mut Row) {
        for (cell, _) in row.iter_mut().zip(&self.is_kept).filter(|(_, is_kept)| !**is_kept) {
            *cell = Value::Null;
        }
    }

    /// Loads a row, and takes it through the leading stages. Returns `None` if they drop it.
    fn build(&self, hit: &mut Hit<'_>, given: &[Value], meter: Meter<'_>) -> Fallible<Option<Row>> {
        let mut row = self.pipeline.new_row(given);
        self.pipeline.fill(&mut row, hit, ..)?;
        Ok(pipeline::process(self.leading, &mut row, meter)?.then_some(row))
    }

    /// A complete row of the first round, for a document that has passed the leading stages.
    pub(crate) fn complete_row(&self, hit: &mut Hit<'_>, given: Row, meter: Meter<'_>) -> Fallible<Row> {
        let row = self.build(hit, &given, meter)?.ok_or(MALFORMED)?;
        Ok(with_mark(row, true, given))
    }

    /// An incomplete row of the first round, from one that lacks the cells which the stages from `first_stage` on are the first to use.
    pub(crate) fn incomplete_row(
        &self,
        mut row: Row,
        first_stage: usize,
        hit: &mut Hit<'_>,
        given: Row,
    ) -> Fallible<Row> {
        self.pipeline.fill(&mut row, hit, first_stage..self.leading.len() + self.choosing.len())?;
        Ok(with_mark(row, false, given))
    }

    /// Notes a row's given cells again, after the client's node has changed them.
    pub(crate) fn update_given(&self, row: &mut Row) {
        let given: Row = self.pipeline.given.iter().map(|column| row[*column].clone()).collect();
        if let Some(Value::Array(mark)) = row.last_mut() {
            mark.truncate(1);
            mark.extend(given);
        }
    }

    /// It leaves out the first cell, which may have become a rank.
    fn checksum(&self, row: &Row) -> [u8; 8] {
        let mut encoded = Vec::new();
        for (cell, _) in row.iter().zip(&self.is_kept).skip(1).filter(|(_, is_kept)| **is_kept) {
            binary::encode(cell, &mut encoded);
        }
        xxhash_rust::xxh3::xxh3_64(&encoded).to_le_bytes()
    }

    /// Takes the rows of the first round, whose order breaks ties. The caller accounts for them.
    pub(crate) fn merge(&self, total: usize, mut rows: Vec<Row>, account: &Account) -> Fallible<Merged> {
        let before = account.bytes();
        let mut items = Vec::new();
        let needs_items = !rows.iter().all(is_complete);
        for (rank, row) in rows.iter_mut().enumerate() {
            if needs_items {
                let Some(Value::Array(mark)) = row.last() else { return Err(MALFORMED) };
                let mut details = self.checksum(row).to_vec();
                binary::encode(&array(mark.iter().skip(1).cloned()), &mut details);
                account.add(2 * rows::CELL_BYTES + details.capacity())?;
                items.push((row[0].clone(), details));
            }
            row[0] = Value::Double(rank as f64);
        }
        let (total, mut rows) = pipeline::run_stages(self.choosing, total, rows, account)?;
        if rows.iter().all(is_complete) {
            rows.iter_mut().for_each(|row| row.truncate(self.pipeline.width()));
            let later = &self.pipeline.stages[self.leading.len() + self.choosing.len()..];
            return self.pipeline.results(later, total, rows, account);
        }
        let mut keys = Vec::new();
        for row in &rows {
            let (key, details) = &items[rows::as_number(&row[0]).ok_or(MALFORMED)? as usize];
            packed::push(&mut keys, (key.as_bytes().ok_or(MALFORMED)?, details));
        }
        let choice = Choice { total, count: rows.len(), keys };
        account.set(before + choice.memory_bytes())?;
        Ok(Merged::Chosen(choice))
    }

    /// One partition's answer in the second round: how many of the chosen rows it has unchanged, and those rows or their groups.
    pub(crate) fn fetch(
        &self,
        reader: &Reader<'_>,
        query: &Query,
        keys: &[u8],
        matcher: Matcher<'_>,
    ) -> Reply {
        let mut found = BTreeMap::new();
        for (rank, (key, details)) in packed::Reader(keys).enumerate() {
            reader.charge(4 * DOCUMENT_NS)?;
            let Some(id) = reader.contents.id_of(key) else { continue };
            let (checksum, encoded) = details.split_first_chunk::<8>().ok_or(MALFORMED)?;
            let given = rows::items(binary::decode(Bytes::copy_from_slice(encoded)).ok_or(MALFORMED)?);
            reader.account.add(3 * rows::CELL_BYTES + rows::memory_bytes(&given))?;
            found.insert(id, (rank, checksum, given));
        }
        let candidates: Vec<_> = found.iter().map(|(id, (_, _, given))| (*id, &given[..])).collect();
        let ids = matcher(&candidates)?;
        let meter = Meter { account: reader.account, spend: &|ns| reader.charge(ns) };
        let mut groups =
            if let [Stage::Group(grouping), ..] = self.rest { Some(Groups::new(grouping)) } else { None };
        let mut rows = Vec::new();
        let mut unchanged_count = 0;
        let before = reader.account.bytes();
        let mut kept_bytes = 0;
        for id in ids {
            reader.account.set(before + kept_bytes)?;
            reader.charge((self.pipeline.width() + self.pipeline.stages.len()) * DOCUMENT_NS)?;
            let (rank, checksum, given) = &found[&id];
            let row = self.build(&mut Hit::new(reader, query, id), given, meter)?;
            let Some(mut row) = row.filter(|row| self.checksum(row) == **checksum) else { break };
            unchanged_count += 1;
            if !pipeline::process(self.choosing, &mut row, meter)?
                || !pipeline::process(self.trailing, &mut row, meter)?
            {
                continue;
            }
            row[0] = Value::Double(*rank as f64);
            if let Some(groups) = &mut groups {
                groups.add_row(&row, meter)?;
                kept_bytes = groups.memory_bytes();
            } else {
                kept_bytes += rows::memory_bytes(&row);
                rows.push(row);
            }
        }
        Ok(match groups {
            Some(groups) => rows::encode(unchanged_count, groups.into_states()),
            None => rows::encode(unchanged_count, rows),
        })
    }

    /// Takes the answers of the second round. Returns `None` if a chosen document has changed.
    pub(crate) fn finish(
        &self,
        choice: &Choice,
        answers: Vec<Value>,
        account: &Account,
    ) -> Fallible<Option<Merged>> {
        let width = match self.rest {
            [Stage::Group(grouping), ..] => grouping.state_width(),
            _ => self.pipeline.width(),
        };
        let (unchanged_count, mut rows) = rows::decode(answers, width)?;
        if unchanged_count != choice.count {
            return Ok(None);
        }
        if let [Stage::Group(grouping), later @ ..] = self.rest {
            let rows = grouping.merge(rows, account)?;
            return self.pipeline.results(later, rows.len(), rows, account).map(Some);
        }
        rows.compact_sort_by(|a, b| rows::order_by(&[], a, b));
        let total = choice.total.saturating_sub(choice.count.saturating_sub(rows.len()));
        self.pipeline.results(&[], total, rows, account).map(Some)
    }
}

fn with_mark(mut row: Row, is_complete: bool, given: Row) -> Row {
    row.reserve_exact(1);
    row.push(array([Value::Integer(is_complete.into())].into_iter().chain(given)));
    row
}

fn is_complete(row: &Row) -> bool {
    matches!(row.last(), Some(Value::Array(mark)) if mark.first() == Some(&Value::Integer(1)))
}
