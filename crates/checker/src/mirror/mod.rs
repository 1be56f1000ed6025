//! A copy of a Redis-like store that is built only from the changes of its feed.
//!
//! Each operation does what the Redis command of that name does, and one that Redis would refuse is an error. Nothing expires by itself,
//! because the feed must report that too.

mod document;
mod filter;
mod list;
mod stream;
#[cfg(test)]
mod tests;
mod values;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::document::Document;
pub use self::filter::Filter;
pub use self::stream::{ConsumerGroup, PendingEntry, Stream, StreamId};
use self::values::Values;
pub use self::values::{ChangeError, Text};

/// The value of a key.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Content {
    /// Also a bitmap or a HyperLogLog.
    String(Text),
    /// Each field's value, and its expiry time in Unix milliseconds.
    Hash(BTreeMap<Text, (Text, Option<u64>)>),
    /// From left to right.
    List(VecDeque<Text>),
    /// The members.
    Set(BTreeSet<Text>),
    /// Each member's score.
    SortedSet(BTreeMap<Text, f64>),
    /// Entries and consumer groups.
    Stream(Stream),
    /// A Bloom filter, without its bits.
    Filter(Filter),
    /// A JSON document.
    Document(Document),
    /// Each suggestion's score as a completion of the empty prefix, and its payload, which may be empty.
    Suggestions(BTreeMap<Text, (f32, Text)>),
}

impl Content {
    /// The value on which `operation` acts if its key does not exist.
    fn empty_for(operation: &str) -> Result<Content, ChangeError> {
        Ok(match operation {
            "setrange" => Content::String(Text::default()),
            "hset" | "hdel" | "hpexpireat" | "hpersist" => Content::Hash(BTreeMap::new()),
            "lpush" | "rpush" | "lpop" | "rpop" | "lset" | "ltrim" | "linsert" | "lrem" => {
                Content::List(VecDeque::new())
            }
            "sadd" | "srem" => Content::Set(BTreeSet::new()),
            "zadd" | "zrem" => Content::SortedSet(BTreeMap::new()),
            "json.set" => Content::Document(Document::default()),
            "ft.sugadd" => Content::Suggestions(BTreeMap::new()),
            "xadd" | "xgroup create" => Content::Stream(Stream::default()),
            _ => return Err(ChangeError::NoSuchKey),
        })
    }

    fn is_exhausted(&self) -> bool {
        match self {
            Content::String(_) | Content::Stream(_) | Content::Filter(_) | Content::Document(_) => false,
            Content::Hash(fields) => fields.is_empty(),
            Content::List(elements) => elements.is_empty(),
            Content::Set(members) => members.is_empty(),
            Content::SortedSet(scores) => scores.is_empty(),
            Content::Suggestions(entries) => entries.is_empty(),
        }
    }

    fn apply(&mut self, operation: &str, values: &mut Values<'_>) -> Result<(), ChangeError> {
        match (self, operation) {
            (Content::String(Text(bytes)), "setrange") => {
                let (offset, Text(patch)): (usize, _) = (values.parse()?, values.text()?);
                bytes.resize(bytes.len().max(offset + patch.len()), 0);
                bytes[offset..offset + patch.len()].copy_from_slice(&patch);
            }
            (Content::Hash(fields), "hset") => {
                fields.extend(values.repeated(|values| Ok((values.text()?, (values.text()?, None))))?);
            }
            (Content::Hash(fields), "hdel") => values.rest()?.iter().for_each(|name| _ = fields.remove(name)),
            (Content::Hash(fields), "hpexpireat" | "hpersist") => {
                let expires_ms = (operation == "hpexpireat").then(|| values.parse()).transpose()?;
                let (count, names): (usize, _) = (values.after("FIELDS")?.parse()?, values.rest()?);
                if count != names.len() {
                    return Err(ChangeError::Syntax);
                }
                for name in names {
                    fields.entry(name).and_modify(|field| field.1 = expires_ms);
                }
            }
            (Content::List(elements), _) => list::apply(elements, operation, values)?,
            (Content::Set(members), "sadd") => members.extend(values.rest()?),
            (Content::Set(members), "srem") => {
                values.rest()?.iter().for_each(|each| _ = members.remove(each))
            }
            (Content::SortedSet(scores), "zadd") => {
                let pairs = values.repeated(|values| Ok((values.parse()?, values.text()?)))?;
                scores.extend(pairs.into_iter().map(|(score, member)| (member, score)));
            }
            (Content::SortedSet(scores), "zrem") => {
                values.rest()?.iter().for_each(|member| _ = scores.remove(member));
            }
            (Content::Suggestions(entries), "ft.sugadd") => add_suggestion(entries, values)?,
            (Content::Suggestions(entries), "ft.sugdel") => _ = entries.remove(&values.text()?),
            (Content::Stream(stream), _) => stream.apply(operation, values)?,
            (Content::Document(document), _) => document.apply(operation, values)?,
            (Content::Filter(filter), _) => filter.apply(operation, values)?,
            _ => return Err(ChangeError::WrongType),
        }
        Ok(())
    }
}

fn add_suggestion(
    entries: &mut BTreeMap<Text, (f32, Text)>,
    values: &mut Values<'_>,
) -> Result<(), ChangeError> {
    let text = values.text()?;
    let weight: f64 = values.parse()?;
    let characters = String::from_utf8_lossy(&text.0).chars().count();
    let score = (weight / (1.0 + characters as f64).sqrt()) as f32;
    let entry = entries.entry(text).or_default();
    match core::mem::take(&mut values.0) {
        _ if weight == 0.0 => return Err(ChangeError::Syntax),
        [] => entry.0 = score,
        [Text(option)] if option == b"INCR" => entry.0 += score,
        [Text(option), payload] if option == b"PAYLOAD" => *entry = (score, payload.clone()),
        _ => return Err(ChangeError::Syntax),
    }
    Ok(())
}

/// A key's value, and its expiry time in Unix milliseconds.
pub type Stored = (Content, Option<u64>);

/// The keys of several keyspaces.
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct Mirror {
    /// By keyspace and key.
    pub keys: BTreeMap<(String, String), Stored>,
}

impl Mirror {
    /// Applies one change. Only `flush` has no key.
    ///
    /// # Errors
    /// If Redis would refuse the command. The key is then in an unspecified state.
    pub fn apply(
        &mut self,
        keyspace: &str,
        key: Option<&str>,
        operation: &str,
        values: &[Text],
    ) -> Result<(), ChangeError> {
        let mut values = Values(values);
        match (key, operation) {
            (None, "flush") => self.keys.retain(|(owner, _), _| owner != keyspace),
            (None, _) => return Err(ChangeError::Syntax),
            (Some(key), _) => {
                let name = (keyspace.to_owned(), key.to_owned());
                let after = changed(self.keys.remove(&name), operation, &mut values)?;
                self.keys.extend(after.map(|stored| (name, stored)));
            }
        }
        if values.0.is_empty() { Ok(()) } else { Err(ChangeError::Syntax) }
    }

    /// The same keys with every time set to 0, for a comparison after the store has shifted its clock.
    #[must_use]
    pub fn without_times(&self) -> Mirror {
        let mut mirror = self.clone();
        for (content, expires_ms) in mirror.keys.values_mut() {
            *expires_ms = expires_ms.map(|_| 0);
            match content {
                Content::Hash(fields) => fields.values_mut().for_each(|field| field.1 = field.1.map(|_| 0)),
                Content::Stream(stream) => {
                    let pending = stream.groups.values_mut().flat_map(|group| group.pending.values_mut());
                    pending.for_each(|entry| entry.delivered_ms = 0);
                }
                _ => {}
            }
        }
        mirror
    }

    /// Describes the first key in which this mirror differs from `store`.
    #[must_use]
    pub fn difference(&self, store: &Mirror) -> Option<String> {
        self.keys.keys().chain(store.keys.keys()).find_map(|name| {
            let (copied, stored) = (self.keys.get(name), store.keys.get(name));
            (copied != stored)
                .then(|| format!("{name:?} is {copied:?} in the mirror, but {stored:?} in the store"))
        })
    }
}

fn changed(
    before: Option<Stored>,
    operation: &str,
    values: &mut Values<'_>,
) -> Result<Option<Stored>, ChangeError> {
    Ok(match operation {
        "del" => None,
        "set" => Some((Content::String(values.text()?), values.option("PXAT")?)),
        "pexpireat" => Some((before.ok_or(ChangeError::NoSuchKey)?.0, Some(values.parse()?))),
        "persist" => Some((before.ok_or(ChangeError::NoSuchKey)?.0, None)),
        "bf.reserve" | "bf.loadchunk" if before.is_none() => {
            Some((Content::Filter(Filter::create(operation, values)?), None))
        }
        _ => {
            let (mut content, expires_ms) = match before {
                Some(stored) => stored,
                None => (Content::empty_for(operation)?, None),
            };
            content.apply(operation, values)?;
            (!content.is_exhausted()).then_some((content, expires_ms))
        }
    })
}
