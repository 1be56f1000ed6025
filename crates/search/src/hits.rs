//! `FT.SEARCH`: each partition returns its best `offset + limit` matches, and the client's node merges them into a [page](crate::page).
//!
//! The order is that of `SORTBY`, or else the score and then the distance of `KNN`. Keys break ties, so pages agree between replicas.

use keypact_data::Command;
use keypact_data::internal::handlers::*;
use keypact_data::internal::{Bug, CompactSort, float};

use crate::content::Content;
use crate::definition::Definition;
use crate::format::Format;
use crate::highlight::Styles;
use crate::query::options::Options;
use crate::query::{Query, parse};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::{Hit, Property, aliased, unknown_property, without_at};
use crate::rows::{self, Best, CELL_BYTES, Row};
use crate::words::{Fallible, count, counted};
use crate::{Account, text};

/// A row has the key, the value that orders it, the distance of `KNN`, the score and the fields. With `WITHPAYLOADS`, the last
/// cell is a pair of the payload and the fields.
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
    has_payloads: bool,
    has_sort_keys: bool,
    content: Option<Content>,
    as_lists: bool,
    format: Format,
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
        let mut has_payloads = false;
        let mut has_sort_keys = false;
        let mut styles = Styles::default();
        let mut has_content = true;
        let mut sort = None;
        let mut names = None;
        while let Some(word) = words.next() {
            match &word.to_ascii_lowercase()[..] {
                b"limit" => (offset, limit) = (count(words.value()?)?, count(words.value()?)?),
                b"withscores" => has_scores = true,
                b"withpayloads" => has_payloads = true,
                b"withsortkeys" => has_sort_keys = true,
                b"highlight" => styles.parse_highlight(words)?,
                b"summarize" => styles.parse_summarize(words)?,
                b"nocontent" => has_content = false,
                b"sortby" => sort = Some((without_at(words.value()?), words.flags(["asc", "desc"])[1])),
                b"return" => names = Some(aliased(&counted(words)?)?),
                _ => options.parse(word, words)?,
            }
        }
        styles.check(definition, format)?;
        if has_payloads || has_sort_keys {
            format.require_version_5("WITHPAYLOADS or WITHSORTKEYS")?;
        }
        let query = parse::parse(argument(command.arguments(), 2), definition, &options)?;
        let (order, is_descending) = match sort {
            Some((name, is_descending)) => match Property::named(name, definition, &query, account)? {
                Property::Unindexed(_) => return Err(unknown_property(name)),
                property => (Order::By(property), is_descending),
            },
            None if query.nearest.is_some() && (format == Format::Version4 || !query.is_ranked()) => {
                (Order::By(Property::Distance(query.probes.len() - 1)), false)
            }
            None if query.is_ranked() || definition.score_field.is_some() => (Order::Score, true),
            None => (Order::Key, false),
        };
        has_content &= names.as_ref().is_none_or(|names| !names.is_empty());
        let content = Content::new(names, sort.map(|(name, _)| name), styles, &query, definition, &options)?;
        let as_lists = options.dialect >= 3;
        Ok(Search {
            query,
            order,
            is_descending,
            offset,
            limit,
            has_scores,
            has_payloads,
            has_sort_keys,
            content: has_content.then_some(content),
            as_lists,
            format,
        })
    }

    /// Whether the reply has anything that must be read from the documents.
    pub(crate) fn has_content(&self) -> bool {
        self.content.is_some() || self.has_payloads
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
                    let has_whole = self.content.as_ref().is_some_and(Content::has_whole);
                    reader.account.bytes() - before + if has_whole { whole_bytes } else { 0 } < bytes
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
        if !Bug::FetchSkipsMatch.is_planted() {
            ids = self.query.matches_among(reader, &ids)?;
        }
        let mut rows = Vec::new();
        for id in ids {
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
            if is_shown { self.content(reader, id)? } else { Value::Null },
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
            Order::By(property) if self.format >= Format::Version5 => {
                Hit::new(reader, &self.query, id).sort_value(property, self.as_lists)?
            }
            // These are merged with the values of nodes that fold the case in this way.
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
        let probe = self.query.nearest.and(self.query.probes.last()).filter(|_| self.is_ordered_by_score());
        let distances = probe.map_or(Ok(Vec::new()), |probe| probe.sort_keys(reader, ids))?;
        let mut best = Best::new(wanted, |a: &(Value, usize), b: &(Value, usize)| {
            rows::order(&a.0, &b.0, self.is_descending)
                .then_with(|| distances.get(a.1).cmp(&distances.get(b.1)))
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

    fn content(&self, reader: &Reader<'_>, id: u32) -> Reply {
        let fields =
            self.content.as_ref().map_or(Ok(Value::Null), |content| content.of(reader, &self.query, id))?;
        if !self.has_payloads {
            return Ok(fields);
        }
        let payload = match &reader.definition.payload_field {
            Some(locator) => reader.value(&*reader.load(id)?, locator, false)?,
            None => None,
        };
        Ok(array([payload.unwrap_or(Value::Null), fields]))
    }

    fn sort_key(&self, rank: &Value) -> Value {
        match (&self.order, rank) {
            (Order::By(_), Value::Double(number)) => Value::bulk(format!("#{}", float::format(*number))),
            (Order::By(_), Value::Bulk(text)) => Value::bulk([b"$", &text[..]].concat()),
            _ => Value::Null,
        }
    }

    pub(crate) fn is_ordered_by_score(&self) -> bool {
        matches!(self.order, Order::Score)
    }

    pub(crate) fn sort(&self, rows: &mut [Row]) {
        let columns: &[_] = match self.order {
            Order::Score => &[(RANK, true), (DISTANCE, false)],
            _ => &[(RANK, self.is_descending)],
        };
        rows.compact_sort_by(|a, b| rows::order_by(columns, a, b));
    }

    /// Returns the number of matches, and the rows of the page.
    pub(crate) fn merge(&self, answers: Vec<Value>) -> Fallible<(usize, Vec<Row>)> {
        let (mut total, mut rows) = rows::decode(answers, WIDTH)?;
        if let Some(k) = self.query.nearest {
            rows.compact_sort_by(|a, b| rows::order_by(&[(DISTANCE, false)], a, b));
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
            let [key, rank, _, score, content]: [Value; WIDTH] =
                row.try_into().expect("the width was checked");
            let [payload, fields] = match content {
                Value::Array(pair) => pair.try_into().unwrap_or([Value::Null, Value::Null]),
                fields => [Value::Null, fields],
            };
            let score =
                self.has_scores.then(|| ("score", if resp3 { score } else { rows::show(score, false) }));
            [("id", key)]
                .into_iter()
                .chain(score)
                .chain(self.has_payloads.then_some(("payload", payload)))
                .chain(self.has_sort_keys.then(|| ("sortkey", self.sort_key(&rank))))
                .chain(self.content.is_some().then_some(("extra_attributes", fields)))
        });
        Ok(match resp3 {
            true => rows::resp3_reply(total, results.map(Iterator::collect)),
            false => array([number(total)].into_iter().chain(results.flatten().map(|(_, value)| value))),
        })
    }
}
