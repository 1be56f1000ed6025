//! `FT.SEARCH`: each partition returns its best `offset + limit` matches, and the client's node merges them into a [page](crate::page).
//!
//! The order is that of `SORTBY`, or else the distance of `KNN`, or else the score. Keys break ties, so pages agree between replicas.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::handlers::*;

use crate::definition::Definition;
use crate::part::Format;
use crate::query::options::Options;
use crate::query::{Query, parse};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::{Hit, Property, aliased, unknown_property, without_at};
use crate::rows::{self, Best, CELL_BYTES, Row};
use crate::words::{Fallible, count, counted};
use crate::{Account, text};

/// A row has the key, the value that orders it, the distance of `KNN`, the score and the fields.
pub(crate) const KEY: usize = 0;
pub(crate) const RANK: usize = 1;
pub(crate) const DISTANCE: usize = 2;
pub(crate) const FIELDS: usize = 4;
pub(crate) const WIDTH: usize = 5;

/// Which rows of a partition's answer have their fields.
#[derive(Clone, Copy)]
pub(crate) enum Shown {
    /// There is no other partition, so it knows which rows are on the page.
    Page,
    /// The first rows, until the answer has about so many bytes.
    Within(usize),
}

enum Order {
    Key,
    Score,
    By(Property),
}

pub(crate) struct Search {
    pub(crate) query: Query,
    order: Order,
    is_descending: bool,
    pub(crate) offset: usize,
    limit: usize,
    has_scores: bool,
    pub(crate) has_content: bool,
    /// The named fields of each hit, and whether the whole value follows them.
    returned: Vec<(Property, Bytes)>,
    returns_whole: bool,
    as_lists: bool,
}

impl Search {
    pub(crate) fn parse(
        command: &Command,
        definition: &Definition,
        format: Format,
        account: &Account,
    ) -> Fallible<Search> {
        let words = &mut Words::new(command.arguments(), 3);
        let mut options = Options::new(definition, format, account);
        let mut offset = 0;
        let mut limit = 10;
        let mut has_scores = false;
        let mut has_content = true;
        let mut sort = None;
        let mut names = None;
        while let Some(word) = words.next() {
            match &word.to_ascii_lowercase()[..] {
                b"limit" => (offset, limit) = (count(words.value()?)?, count(words.value()?)?),
                b"withscores" => has_scores = true,
                b"nocontent" => has_content = false,
                b"sortby" => sort = Some((without_at(words.value()?), words.flags(["asc", "desc"])[1])),
                b"return" => names.get_or_insert_with(Vec::new).extend(aliased(&counted(words)?)?),
                _ => options.parse(word, words)?,
            }
        }
        let query = parse::parse(argument(command.arguments(), 2), definition, &options)?;
        let (order, is_descending) = match sort {
            Some((name, is_descending)) => match Property::named(name, definition, &query, account)? {
                Property::Unindexed(_) => return Err(unknown_property(name)),
                property => (Order::By(property), is_descending),
            },
            None if query.nearest.is_some() => (Order::By(Property::Distance(query.probes.len() - 1)), false),
            None if query.is_ranked() || definition.score_field.is_some() => (Order::Score, true),
            None => (Order::Key, false),
        };
        let returns_whole = names.is_none();
        let mut seen = BTreeSet::new();
        let implied =
            query.probes.iter().filter_map(|probe| probe.alias.as_deref()).chain(sort.map(|(name, _)| name));
        let names =
            names.unwrap_or_else(|| implied.map(|name| (name, Bytes::copy_from_slice(name))).collect());
        let distinct = names.into_iter().filter(|(_, alias)| seen.insert(alias.clone()));
        let returned: Vec<_> = distinct
            .map(|(name, alias)| Ok((Property::named(name, definition, &query, account)?, alias)))
            .collect::<Fallible<_>>()?;
        has_content &= returns_whole || !returned.is_empty();
        let as_lists = options.dialect >= 3;
        Ok(Search {
            query,
            order,
            is_descending,
            offset,
            limit,
            has_scores,
            has_content,
            returned,
            returns_whole,
            as_lists,
        })
    }

    pub(crate) fn needs_scores(&self) -> bool {
        self.limit > 0 && (self.has_scores || matches!(self.order, Order::Score))
    }

    /// One partition's answer.
    pub(crate) fn answer(&self, reader: &Reader<'_>, statistics: &[u8], shown: Shown) -> Reply {
        let ids = self.query.matches(reader)?;
        let scores =
            if self.needs_scores() { self.query.scores(reader, &ids, statistics)? } else { Vec::new() };
        // Any of its nearest matches can be on the page, once those of the other partitions have displaced some.
        let wanted = match self.query.nearest {
            _ if self.limit == 0 => 0,
            Some(k) if !matches!(shown, Shown::Page) => k,
            _ => self.offset + self.limit,
        };
        let best = self.best(reader, &ids, &scores, wanted.min(ids.len()))?;
        let before = reader.account.bytes();
        let mut rows = Vec::new();
        for (rank, at) in best {
            let is_shown = match shown {
                Shown::Page => rows.len() >= self.offset,
                Shown::Within(bytes) => {
                    let whole_bytes = reader.document(ids[at]).slot.value_bytes() as usize;
                    reader.account.bytes() - before + if self.returns_whole { whole_bytes } else { 0 } < bytes
                }
            };
            rows.push(self.row(reader, ids[at], rank, scores.get(at).copied(), is_shown)?);
        }
        Ok(rows::encode(ids.len(), rows))
    }

    /// The rows, with fields but without scores, of those keys that this partition has and that still match.
    pub(crate) fn fetch<'a>(&self, reader: &Reader<'_>, keys: impl Iterator<Item = &'a [u8]>) -> Reply {
        let mut ids = Vec::new();
        for key in keys {
            reader.charge(4 * DOCUMENT_NS)?;
            ids.extend(reader.contents.id_of(key));
        }
        ids.sort_unstable();
        ids.dedup();
        let mut rows = Vec::new();
        for id in self.query.matches_among(reader, &ids)? {
            let before = reader.account.bytes();
            let rank = self.rank(reader, id, None)?;
            reader.account.set(before)?;
            let row = self.row(reader, id, rank, None, true)?;
            if self.query.nearest.is_none() || !row[DISTANCE].is_null() {
                rows.push(row);
            }
        }
        Ok(rows::encode(0, rows))
    }

    fn row(
        &self,
        reader: &Reader<'_>,
        id: u32,
        rank: Value,
        score: Option<f64>,
        is_shown: bool,
    ) -> Fallible<Row> {
        let before = reader.account.bytes();
        let mut hit = Hit::new(reader, &self.query, id);
        let nearest = self.query.nearest.map(|_| Property::Distance(self.query.probes.len() - 1));
        let row = vec![
            hit.cell(&Property::Key)?,
            rank,
            nearest.map_or(Ok(Value::Null), |distance| hit.cell(&distance))?,
            score.map_or(Value::Null, Value::Double),
            if is_shown && self.has_content { self.content(&mut hit)? } else { Value::Null },
        ];
        reader.account.set(before + rows::memory_bytes(&row)).map(|()| row)
    }

    /// The value that orders a match.
    fn rank(&self, reader: &Reader<'_>, id: u32, score: Option<f64>) -> Reply {
        let is_normalized = |at: usize| {
            let field = &reader.definition.fields[at];
            field.has("SORTABLE") && !field.has("UNF") && !field.has("CASESENSITIVE")
        };
        Ok(match &self.order {
            Order::Key => Value::Null,
            Order::Score => score.map_or(Value::Null, Value::Double),
            Order::By(property) => match (Hit::new(reader, &self.query, id).cell(property)?, property) {
                (Value::Bulk(text), Property::Field(at)) if is_normalized(*at) => {
                    Value::bulk(text::term(text.into(), false))
                }
                (cell, _) => cell,
            },
        })
    }

    /// The first matches in order, as the values that order them and their positions among `ids`.
    fn best(
        &self,
        reader: &Reader<'_>,
        ids: &[u32],
        scores: &[f64],
        wanted: usize,
    ) -> Fallible<Vec<(Value, usize)>> {
        // If many documents match, a walk in the order of the keys soon has enough. It gives up before it costs more than sorting.
        if matches!(self.order, Order::Key) && wanted * reader.contents.len() < ids.len() * ids.len()
            || wanted == 0
        {
            reader.account.add(wanted * size_of::<(Value, usize)>())?;
            let walk = reader
                .contents
                .ids_by_key()
                .take(ids.len())
                .take_while(|_| reader.charge(DOCUMENT_NS).is_ok());
            let found: Vec<_> = walk
                .filter_map(|id| Some((Value::Null, ids.binary_search(&id).ok()?)))
                .take(wanted)
                .collect();
            if found.len() == wanted {
                return Ok(found);
            }
        }
        reader.charge((ids.len() + 8 * wanted) * DOCUMENT_NS)?;
        let mut best = Best::new(wanted, |a: &(Value, usize), b: &(Value, usize)| {
            rows::order(&a.0, &b.0, self.is_descending)
                .then_with(|| reader.key(ids[a.1]).cmp(reader.key(ids[b.1])))
        });
        let before = reader.account.bytes();
        for (at, id) in ids.iter().enumerate() {
            let rank = self.rank(reader, *id, scores.get(at).copied())?;
            let bytes = rank.as_bytes().map_or(0, <[u8]>::len);
            best.push((rank, at), bytes);
            reader.account.set(before + best.memory_bytes())?;
        }
        Ok(best.finish())
    }

    fn content(&self, hit: &mut Hit<'_>) -> Reply {
        let mut fields = Vec::new();
        for (property, name) in &self.returned {
            fields.extend(
                hit.stored(property, self.as_lists)?
                    .map(|value| (Value::Bulk(name.clone()), rows::show(value, true))),
            );
        }
        if self.returns_whole {
            let is_new = |(name, _): &(Value, Value)| {
                self.returned.iter().all(|(_, other)| name.as_bytes() != Some(other))
            };
            fields.extend(hit.whole(self.as_lists)?.into_iter().filter(is_new));
        }
        fields.shrink_to_fit();
        Ok(Value::Map(fields))
    }

    pub(crate) fn is_ordered_by_score(&self) -> bool {
        matches!(self.order, Order::Score)
    }

    pub(crate) fn sort(&self, rows: &mut [Row]) {
        rows.sort_by(|a, b| rows::order_by(&[(RANK, self.is_descending)], a, b));
    }

    /// Returns the number of matches, and the rows of the page.
    pub(crate) fn merge(&self, answers: Vec<Value>) -> Fallible<(usize, Vec<Row>)> {
        let (mut total, mut rows) = rows::decode(answers, WIDTH)?;
        if let Some(k) = self.query.nearest {
            rows.sort_by(|a, b| rows::order_by(&[(DISTANCE, false)], a, b));
            rows.truncate(k);
            total = total.min(k);
        }
        self.sort(&mut rows);
        rows.truncate(self.offset + self.limit);
        Ok((total, rows.split_off(self.offset.min(rows.len()))))
    }

    pub(crate) fn reply(&self, total: usize, rows: Vec<Row>, resp3: bool, account: &Account) -> Reply {
        account.add(rows.len() * if resp3 { 4 * CELL_BYTES } else { CELL_BYTES })?;
        let results = rows.into_iter().map(|row: Row| {
            let [key, _, _, score, fields]: [Value; WIDTH] = row.try_into().expect("the width was checked");
            let score =
                self.has_scores.then(|| ("score", if resp3 { score } else { rows::show(score, false) }));
            [("id", key)]
                .into_iter()
                .chain(score)
                .chain(self.has_content.then_some(("extra_attributes", fields)))
        });
        Ok(match resp3 {
            true => rows::resp3_reply(total, results.map(Iterator::collect)),
            false => array([number(total)].into_iter().chain(results.flatten().map(|(_, value)| value))),
        })
    }
}
