//! Reads every key with ordinary commands, once all moves have ended.

use std::collections::BTreeMap;

use keypact_checker::internal::{ConsumerGroup, Content, Mirror, PendingEntry, Stream, StreamId, Text};
use keypact_resp::Value;

use super::change::{each, parse, received, text};
use super::commands::ELEMENTS;
use super::facts::{NAMES, owner};
use crate::cluster::admin::awaits_node;
use crate::cluster::history::{field, items};

/// Three calls, which ask for the keys, their types and their values.
#[derive(Debug, Default)]
pub(super) struct Audit {
    keys: Option<Vec<String>>,
    types: Option<Vec<String>>,
    pub(super) store: Mirror,
}

impl Audit {
    pub(super) fn begin() -> (Audit, Vec<String>) {
        (Audit::default(), vec!["KEYSPACE MOVES".to_owned(), "KEYS *".to_owned()])
    }

    /// Returns the next commands, and none at the end. `None` if the audit must begin again, after an error or an expiry.
    pub(super) fn answered(&mut self, replies: &[Value]) -> Option<Vec<String>> {
        let mut replies = replies.iter().map(received);
        let Some(keys) = &self.keys else {
            let moves = replies.next()?;
            if !items(&moves)?.iter().all(awaits_node) {
                return None;
            }
            let keys = self.keys.insert(each(&replies.next()?, parse)?);
            return Some(keys.iter().map(|key| format!("TYPE {key}")).collect());
        };
        let Some(types) = &self.types else {
            let types = self.types.insert(replies.map(|reply| parse(&reply)).collect::<Option<_>>()?);
            let reads: Option<Vec<_>> = keys.iter().zip(types).map(|(key, kind)| reads(key, kind)).collect();
            return Some(reads?.concat());
        };
        for (key, kind) in keys.iter().zip(types) {
            let stored = stored(kind, &mut replies)?;
            self.store.keys.insert((NAMES[owner(key)].to_owned(), key.clone()), stored);
        }
        Some(Vec::new())
    }
}

/// The commands that read a key of this type. The fields of a hash must be among the [`ELEMENTS`].
pub(in crate::cluster) fn reads(key: &str, kind: &str) -> Option<Vec<String>> {
    let mut commands = vec![match kind {
        "string" => format!("GET {key}"),
        "hash" => format!("HGETALL {key}"),
        "list" => format!("LRANGE {key} 0 -1"),
        "set" => format!("SMEMBERS {key}"),
        "zset" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
        "ReJSON-RL" => format!("JSON.GET {key}"),
        "MBbloom--" => format!("BF.SCANDUMP {key} 0"),
        // The two spaces enclose the empty prefix.
        "trietype0" => format!("FT.SUGGET {key}  MAX 1000 WITHSCORES WITHPAYLOADS"),
        "stream" => format!("XINFO STREAM {key} FULL COUNT 0"),
        _ => return None,
    }];
    if kind == "hash" {
        commands.push(format!("HPEXPIRETIME {key} FIELDS {} {}", ELEMENTS.len(), ELEMENTS.join(" ")));
    }
    commands.push(format!("PEXPIRETIME {key}"));
    Some(commands)
}

/// Takes the replies to [`reads`], and returns the value and its deadline.
pub(in crate::cluster) fn stored(
    kind: &str,
    replies: &mut impl Iterator<Item = Value>,
) -> Option<(Content, Option<u64>)> {
    Some((content(kind, replies)?, expiry(&replies.next()?)?))
}

/// `None` if the key or field is gone.
fn expiry(reply: &Value) -> Option<Option<u64>> {
    if *reply == Value::Integer(-1) { Some(None) } else { parse(reply).map(Some) }
}

/// A map, an array of pairs, or an array in which names and values alternate.
fn pairs(reply: &Value) -> Option<Vec<(Text, Text)>> {
    match reply {
        Value::Map(pairs) => pairs.iter().map(|(name, value)| text(name).zip(text(value))).collect(),
        Value::Array(rows) if matches!(rows.first(), Some(Value::Array(_))) => {
            each(reply, |row| pairs(row)?.pop())
        }
        _ => items(reply)?.as_chunks::<2>().0.iter().map(|pair| text(&pair[0]).zip(text(&pair[1]))).collect(),
    }
}

fn content(kind: &str, replies: &mut impl Iterator<Item = Value>) -> Option<Content> {
    let reply = replies.next()?;
    Some(match kind {
        "string" => Content::String(text(&reply)?),
        "ReJSON-RL" => Content::Document(text(&reply)?.parse()?),
        "MBbloom--" => {
            let mut copy = Mirror::default();
            copy.apply("", Some(""), "bf.loadchunk", &each::<_, Vec<_>>(&reply, text)?).ok()?;
            copy.keys.into_values().next()?.0
        }
        "trietype0" => {
            let entry = |row: &[Value; 3]| {
                Some((text(&row[0])?, (text(&row[1])?.parse()?, text(&row[2]).unwrap_or_default())))
            };
            Content::Suggestions(items(&reply)?.as_chunks::<3>().0.iter().map(entry).collect::<Option<_>>()?)
        }
        "list" => Content::List(each(&reply, text)?),
        "set" => Content::Set(each(&reply, text)?),
        "zset" => {
            let scored = pairs(&reply)?.into_iter().map(|(member, score)| Some((member, score.parse()?)));
            Content::SortedSet(scored.collect::<Option<_>>()?)
        }
        "hash" => {
            let times = replies.next()?;
            let timed = |(name, value): (Text, Text)| {
                let index = ELEMENTS.iter().position(|element| element.as_bytes() == name.0)?;
                Some((name, (value, expiry(items(&times)?.get(index)?)?)))
            };
            Content::Hash(pairs(&reply)?.into_iter().map(timed).collect::<Option<_>>()?)
        }
        _ => Content::Stream(stream(&reply)?),
    })
}

fn stream(info: &Value) -> Option<Stream> {
    let mut stream = Stream::default();
    stream.entries = each(field(info, "entries")?, |entry| {
        let [id, fields] = items(entry)? else { return None };
        parse(id).zip(each(fields, text))
    })?;
    stream.last = parse(field(info, "last-generated-id")?)?;
    stream.added = parse(field(info, "entries-added")?)?;
    stream.max_deleted = parse(field(info, "max-deleted-entry-id")?)?;
    if let Some((duration, size)) = field(info, "idmp-duration").zip(field(info, "idmp-maxsize")) {
        stream.deduplication = (parse(duration)?, parse(size)?);
    }
    stream.groups = each(field(info, "groups")?, |info| text(field(info, "name")?).zip(group(info)))?;
    Some(stream)
}

fn group(info: &Value) -> Option<ConsumerGroup> {
    let mut group = ConsumerGroup::default();
    group.last = parse(field(info, "last-delivered-id")?)?;
    group.entries_read = parse(field(info, "entries-read")?);
    group.consumers = each(field(info, "consumers")?, |consumer| text(field(consumer, "name")?))?;
    group.pending = pending(field(info, "pending")?)?;
    Some(group)
}

fn pending(rows: &Value) -> Option<BTreeMap<StreamId, PendingEntry>> {
    each(rows, |row| {
        let [id, consumer, delivered, deliveries] = items(row)? else { return None };
        let mut entry = PendingEntry::default();
        entry.consumer = text(consumer)?;
        entry.delivered_ms = parse(delivered)?;
        entry.deliveries = parse(deliveries)?;
        Some((parse(id)?, entry))
    })
}
