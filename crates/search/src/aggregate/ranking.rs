//! The rounds of a cursor whose rows are documents. The first one puts their keys in order, and each later one fetches some of them.
//!
//! ```text
//! a partition's ranking   the number of its rows, and packed items: a key, and its encoded score and sort values if it has any
//! the cursor's keys       packed items: a key, and its score f64 if it has one
//! ```
//! Partitions keep nothing between the rounds, and each is asked for all keys. So no failover or relocation loses or repeats a row.

use core::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::containers::packed;
use keypact_data::internal::handlers::*;
use keypact_resp::binary;

use super::pipeline::{self, Stage};
use super::{Aggregation, Candidate};
use crate::Account;
use crate::expression::Meter;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::Hit;
use crate::rows::{self, Best, Row};
use crate::words::Fallible;

pub(crate) struct Ranking<'a> {
    aggregation: &'a Aggregation,
    order: &'a [(usize, bool)],
    offset: usize,
    count: usize,
}

struct Ranked<'a> {
    key: &'a [u8],
    /// The sort values, and then the score if there is one.
    values: Row,
}

impl<'a> Ranking<'a> {
    /// `None` unless the aggregate has a cursor whose rows can each be computed from one document.
    pub(crate) fn of(aggregation: &'a Aggregation) -> Option<Ranking<'a>> {
        aggregation.paging.filter(|paging| paging.has_pages && aggregation.query.nearest.is_none())?;
        let (order, rest) = match aggregation.split().1 {
            [Stage::Sort(order), rest @ ..] => (&order[..], rest),
            rest => (&[][..], rest),
        };
        let (offset, count, rest) = match rest {
            [Stage::Limit { offset, count }, rest @ ..] => (*offset, *count, rest),
            rest => (0, usize::MAX, rest),
        };
        rest.iter().all(Stage::takes_single_rows).then_some(Ranking { aggregation, order, offset, count })
    }

    fn compare(&self, a: &Ranked<'_>, b: &Ranked<'_>) -> Ordering {
        let pairs = a.values.iter().zip(&b.values).zip(self.order);
        let mut orders = pairs.map(|((a, b), (_, is_descending))| rows::order(a, b, *is_descending));
        orders.find(|order| order.is_ne()).unwrap_or_else(|| a.key.cmp(b.key))
    }

    /// One partition's ranking.
    pub(crate) fn answer(&self, reader: &Reader<'_>, statistics: &[u8]) -> Reply {
        let mut best =
            Best::new(self.offset + self.count, |a: &Ranked<'_>, b: &Ranked<'_>| self.compare(a, b));
        let total =
            self.aggregation.each_candidate(reader, statistics, |Candidate { id, score, row }, _| {
                let sorted = self.order.iter().map(|(column, _)| rows::first(&row[*column]).clone());
                let values: Row = sorted.chain(score.map(Value::Double)).collect();
                let bytes = rows::memory_bytes(&values);
                reader.charge(bytes)?;
                best.push(Ranked { key: reader.key(id), values }, bytes);
                Ok(best.memory_bytes())
            })?;
        let before = reader.account.bytes();
        let mut items = Vec::new();
        for Ranked { key, values } in best.finish() {
            let mut encoded = Vec::new();
            if !values.is_empty() {
                binary::encode(&Value::Array(values), &mut encoded);
            }
            packed::push(&mut items, (key, &encoded));
            reader.account.set(before + items.capacity())?;
        }
        items.shrink_to_fit();
        Ok(rows::encode(total, [vec![Value::bulk(items)]]))
    }

    /// Returns the cursor's keys, and the total if Redis would know it before the first page.
    pub(crate) fn merge(&self, answers: Vec<Value>, account: &Account) -> Fallible<(Vec<u8>, Option<usize>)> {
        let (total, rankings) = rows::decode(answers, 1)?;
        let mut heads = Vec::new();
        for ranking in &rankings {
            self.push_head(&mut heads, packed::Reader(ranking[0].as_bytes().ok_or(MALFORMED)?))?;
        }
        let before = account.bytes();
        let mut keys = Vec::new();
        for rank in 0..self.offset + self.count {
            let Some((Ranked { key, values }, rest)) = heads.pop() else { break };
            if rank >= self.offset {
                let score = values.get(self.order.len()).and_then(rows::as_number).map(f64::to_be_bytes);
                packed::push(&mut keys, (key, score.as_slice().as_flattened()));
            }
            account.set(before + keys.capacity())?;
            self.push_head(&mut heads, rest)?;
        }
        account.set(before)?;
        Ok((keys, (!self.order.is_empty() || self.count == 0).then_some(total)))
    }

    /// `heads` has the next row of each partition, in descending order, with the rest of its ranking.
    fn push_head<'b>(
        &self,
        heads: &mut Vec<(Ranked<'b>, packed::Reader<'b>)>,
        mut ranking: packed::Reader<'b>,
    ) -> Fallible<()> {
        let Some((key, encoded)) = ranking.next() else { return Ok(()) };
        let values = match encoded {
            [] => Vec::new(),
            _ => rows::items(binary::decode(Bytes::copy_from_slice(encoded)).ok_or(MALFORMED)?),
        };
        let head = Ranked { key, values };
        let at = heads.partition_point(|(other, _)| self.compare(other, &head).is_gt());
        heads.insert(at, (head, ranking));
        Ok(())
    }

    /// The results for those of a cursor's keys that this partition has and that still match, each after its position among them.
    pub(crate) fn fetch(&self, reader: &Reader<'_>, keys: &[u8]) -> Reply {
        let Aggregation { query, pipeline, row_ns, .. } = self.aggregation;
        let mut found = BTreeMap::new();
        for (position, (key, score)) in packed::Reader(keys).enumerate() {
            reader.charge(4 * DOCUMENT_NS)?;
            if let Some(id) = reader.contents.id_of(key) {
                reader.account.add(rows::CELL_BYTES)?;
                found.insert(id, (position, score.try_into().ok().map(f64::from_be_bytes)));
            }
        }
        reader.charge(found.len() * row_ns)?;
        let meter = Meter { account: reader.account, spend: &|ns| reader.charge(ns) };
        let mut results = Vec::new();
        for id in query.matches_among(reader, &found.keys().copied().collect::<Vec<_>>())? {
            let (position, score) = found[&id];
            let mut kept_bytes = reader.account.bytes();
            let mut row = self.aggregation.new_row(score);
            pipeline.fill(&mut row, &mut Hit::new(reader, query, id), ..)?;
            if pipeline::process(&pipeline.stages, &mut row, meter)? {
                let result = vec![number(position), pipeline.fields(row)];
                kept_bytes += rows::memory_bytes(&result);
                results.push(result);
            }
            reader.account.set(kept_bytes)?;
        }
        Ok(rows::encode(0, results))
    }
}
