//! `FT.HYBRID`: fuses the best matches of a text query with the documents nearest to a vector. It needs cluster version 5.
//!
//! Each partition returns the rows of both its windows, from one state of its index. The windows of the whole index are among those
//! rows. The client's node picks them, computes the fused scores, and runs the steps that follow as `FT.AGGREGATE` does.

mod parse;

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;

use crate::Account;
use crate::aggregate::Pipeline;
use crate::aggregate::deferral::{Deferral, Merged};
use crate::definition::Definition;
use crate::expression::Meter;
use crate::query::Query;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::Hit;
use crate::rows::{self, Best, Row};
use crate::words::Fallible;

/// After its first cell, a row has these. Until the fusion, `VECTOR_SCORE` has the distance.
const TEXT_SCORE: usize = 1;
const KEY: usize = 2;
const SCORE: usize = 3;
const VECTOR_SCORE: usize = 4;

#[derive(Clone, Copy)]
enum Fusion {
    /// Reciprocal rank fusion.
    Ranks { constant: f64 },
    /// A weighted sum of the scores.
    Linear { text_weight: f64, vector_weight: f64 },
}

pub(crate) struct Hybrid {
    pub(crate) query: Query,
    /// It has one probe, and keeps at most `window` nearest documents.
    vector_query: Query,
    fusion: Fusion,
    /// So many of the text query's matches take part.
    window: usize,
    pub(crate) pipeline: Pipeline,
    /// The fields that come first in a result, with their positions.
    positions: BTreeMap<Bytes, usize>,
}

impl Hybrid {
    /// The fusion chooses rows even if no stage does.
    pub(crate) fn deferral(&self) -> Option<Deferral<'_>> {
        Deferral::of(&self.pipeline, 0)
    }

    /// One partition's answer. With a deferral, its complete rows have about `allowance_bytes`.
    pub(crate) fn answer(&self, reader: &Reader<'_>, statistics: &[u8], allowance_bytes: usize) -> Reply {
        let best = self.best_matches(reader, statistics)?;
        let nearest = self.vector_query.matches(reader)?;
        let only_near = nearest.iter().filter(|id| !best.contains_key(id));
        let deferral = self.deferral();
        let meter = Meter { account: reader.account, spend: &|ns| reader.charge(ns) };
        let before = reader.account.bytes();
        let mut sent_bytes = 0;
        let mut rows = Vec::new();
        for &id in best.keys().chain(only_near) {
            reader.charge(self.pipeline.width() * DOCUMENT_NS)?;
            let hit = &mut Hit::new(reader, &self.query, id);
            let mut row = self.pipeline.new_row(&[]);
            match &deferral {
                Some(deferral) if sent_bytes < allowance_bytes => {
                    row = deferral.complete_row(hit, Vec::new(), meter)?
                }
                Some(deferral) => row = deferral.incomplete_row(row, 0, hit, Vec::new())?,
                None => self.pipeline.fill(&mut row, hit, ..)?,
            }
            row[TEXT_SCORE] = best.get(&id).copied().map_or(Value::Null, Value::Double);
            row[KEY] = copied(reader.key(id));
            // An incomplete row has loaded nothing if no stage chooses rows.
            row[0] = row[KEY].clone();
            if nearest.binary_search(&id).is_ok() {
                row[VECTOR_SCORE] =
                    self.vector_query.probes[0].distance(reader, id)?.map_or(Value::Null, Value::Double);
            }
            sent_bytes += rows::memory_bytes(&row);
            reader.account.set(before + sent_bytes)?;
            rows.push(row);
        }
        Ok(rows::encode(0, rows))
    }

    /// One partition's answer for the rows that the client's node has chosen. Each must still match the queries that have scored it.
    pub(crate) fn fetch(&self, reader: &Reader<'_>, keys: &[u8]) -> Reply {
        self.deferral().ok_or(MALFORMED)?.fetch(reader, &self.query, keys, &|candidates| {
            let mut ids: Vec<u32> = candidates.iter().map(|(id, _)| *id).collect();
            for (query, column) in [(&self.query, TEXT_SCORE), (&self.vector_query, VECTOR_SCORE)] {
                // The given cells begin after the row's first.
                let has_score = |given: &[Value]| given.get(column - 1).is_some_and(|cell| !cell.is_null());
                let scored: Vec<u32> =
                    candidates.iter().filter(|(_, given)| has_score(given)).map(|(id, _)| *id).collect();
                let matches = query.matches_among(reader, &scored)?;
                ids.retain(|id| scored.binary_search(id).is_err() || matches.binary_search(id).is_ok());
            }
            Ok(ids)
        })
    }

    /// The scores in this partition's window of the text query.
    fn best_matches(&self, reader: &Reader<'_>, statistics: &[u8]) -> Fallible<BTreeMap<u32, f64>> {
        let ids = self.query.matches(reader)?;
        let scores = self.query.scores(reader, &ids, statistics)?;
        let wanted = self.window.min(ids.len());
        reader.charge((ids.len() + 8 * wanted) * DOCUMENT_NS)?;
        reader.account.add(4 * wanted * size_of::<(u32, f64)>())?;
        let mut best = Best::new(wanted, |a: &(u32, f64), b: &(u32, f64)| {
            b.1.total_cmp(&a.1).then_with(|| reader.key(a.0).cmp(reader.key(b.0)))
        });
        ids.into_iter().zip(scores).for_each(|scored| best.push(scored, 0));
        Ok(best.finish().into_iter().collect())
    }

    pub(crate) fn merge(
        &self,
        definition: &Definition,
        answers: Vec<Value>,
        account: &Account,
    ) -> Fallible<Merged> {
        let deferral = self.deferral();
        let (_, mut rows) = rows::decode(answers, self.pipeline.width() + usize::from(deferral.is_some()))?;
        let space = self.vector_query.probes[0].space(definition);
        rows.compact_sort_by(|a, b| rows::order_by(&[(TEXT_SCORE, true)], a, b));
        self.fuse(&mut rows, TEXT_SCORE, self.window, |score| score);
        account.check()?;
        rows.compact_sort_by(|a, b| rows::order_by(&[(VECTOR_SCORE, false)], a, b));
        let nearest = self.vector_query.nearest.unwrap_or(self.window);
        self.fuse(&mut rows, VECTOR_SCORE, nearest, |distance| space.score(distance));
        account.check()?;
        rows.retain(|row| !row[SCORE].is_null());
        rows.compact_sort_by(|a, b| rows::order_by(&[(SCORE, true)], a, b));
        let Some(deferral) = deferral else { return self.pipeline.run(rows, account) };
        rows.iter_mut().for_each(|row| deferral.update_given(row));
        deferral.merge(rows.len(), rows, account)
    }

    pub(crate) fn reply(&self, total: usize, results: Vec<Value>, resp3: bool) -> Value {
        named([
            ("total_results", number(total)),
            ("results", array(results.into_iter().map(|result| self.ordered(result)))),
            ("warnings", array([])),
            // Clients require it, but queries have no clock.
            ("execution_time", if resp3 { Value::Double(0.0) } else { Value::bulk("0") }),
        ])
    }

    fn ordered(&self, mut result: Value) -> Value {
        if let Value::Map(fields) = &mut result {
            let position = |name: &Value| self.positions.get(name.as_bytes()?).copied();
            fields.compact_sort_by_key(|(name, _)| position(name).unwrap_or(usize::MAX));
        }
        result
    }

    /// Adds one query's share to the scores of the first `window` rows, which are in its order. The others lose their cell.
    fn fuse(&self, rows: &mut [Row], column: usize, window: usize, score_of: impl Fn(f64) -> f64) {
        for (rank, row) in (1..).zip(rows) {
            let Some(score) = rows::as_number(&row[column]).filter(|_| rank <= window).map(&score_of) else {
                row[column] = Value::Null;
                continue;
            };
            let share = match self.fusion {
                Fusion::Ranks { constant } => 1.0 / (constant + rank as f64),
                Fusion::Linear { text_weight, .. } if column == TEXT_SCORE => text_weight * score,
                Fusion::Linear { vector_weight, .. } => vector_weight * score,
            };
            row[column] = Value::Double(score);
            row[SCORE] = Value::Double(rows::as_number(&row[SCORE]).unwrap_or(0.0) + share);
        }
    }
}
