//! The consumer groups of streams. An entry has been idle for seconds or for hours, so the exact time decides nothing.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use super::streams::{Id, bound, by_stream, for_each_id, id};
use super::*;
use crate::exemptions::Exemption;

const GROUPS: &[&str] = &["g", "g", "g", "g", "h"];
const CONSUMERS: &[&str] = &["c", "d"];
const MIN_IDLE_MS: &[i64] = &[0, 0, HOUR_MS];
const NO_GROUP: Failure = Failure::Error("NOGROUP");

/// A pending entry. One that was released has an empty consumer, and the time 0.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delivery {
    consumer: &'static str,
    unix_ms: i64,
    count: usize,
}

/// Whether an entry has ever been pending for a consumer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Activity {
    #[default]
    Never,
    Active,
    Unknown,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    pub(super) last: Id,
    pub(super) pending: BTreeMap<Id, Delivery>,
    consumers: BTreeMap<&'static str, Activity>,
    /// The number of entries up to `last`, if Redis knows it.
    read: Option<usize>,
}

fn about(ms: i64) -> Reply {
    Reply::Between(ms - TIME_ERROR_MS, ms + TIME_ERROR_MS)
}

/// Whether an entry may have been deleted between `id` and the end.
fn has_tombstone(stream: &Stream, id: Id) -> bool {
    !stream.entries.is_empty() && stream.max_deleted >= stream.first() && stream.max_deleted >= id
}

/// The number of entries that were ever added up to `id`, in the cases in which Redis derives it.
fn ordinal(stream: &Stream, id: Id) -> Option<usize> {
    match id {
        _ if id > Id::ZERO && id < stream.max_deleted => None,
        _ if id == stream.last => Some(stream.added),
        _ if id > stream.first() || has_tombstone(stream, Id::ZERO) => None,
        _ => Some(stream.added - stream.after(id).count()),
    }
}

impl Group {
    /// A payload that Redis 7.0 can read has no times of activity.
    pub(super) fn pass_through_dump(&mut self) {
        for activity in self.consumers.values_mut() {
            if Exemption::OldDumpFormat.applies(*activity == Activity::Never) {
                *activity = Activity::Unknown;
            }
        }
    }

    fn assign(&mut self, id: Id, delivery: Delivery) {
        self.pending.insert(id, delivery);
        self.consumers.insert(delivery.consumer, Activity::Active);
    }

    fn pending_for(&self, consumer: &str) -> Vec<Id> {
        self.pending.iter().filter(|(_, delivery)| delivery.consumer == consumer).map(|(id, _)| *id).collect()
    }

    fn advance(&mut self, stream: &Stream, id: Id) {
        let is_contiguous = self.last >= stream.first() && !has_tombstone(stream, self.last);
        self.read = match self.read {
            Some(read) if is_contiguous => Some(read + 1),
            _ => ordinal(stream, id),
        };
        self.last = id;
    }

    fn progress(&self, name: &str, stream: &Stream) -> Vec<(&'static str, Reply)> {
        let lag = if stream.entries.is_empty()
            || (self.last < stream.first() && !has_tombstone(stream, Id::ZERO))
        {
            number(stream.entries.len())
        } else {
            let read = self.read.filter(|_| !has_tombstone(stream, self.last)).or(ordinal(stream, self.last));
            read.map_or(Reply::Null, |read| Reply::Integer(stream.added as i64 - read as i64))
        };
        vec![
            ("name", text(name)),
            ("last-delivered-id", self.last.reply()),
            ("entries-read", self.read.map_or(Reply::Null, number)),
            ("lag", lag),
        ]
    }

    /// Its part of `XINFO STREAM FULL`.
    pub(super) fn describe(&self, name: &str, stream: &Stream) -> Reply {
        let pending = self.pending.iter().map(|(id, each)| {
            array([id.reply(), text(each.consumer), about(each.unix_ms), number(each.count)])
        });
        let consumers = self.consumers.iter().map(|(name, activity)| {
            let ids =
                self.pending_for(name).into_iter().map(|id| array([id.reply(), Reply::Any, Reply::Any]));
            let active_time = match activity {
                Activity::Never => Reply::Integer(-1),
                Activity::Active => Reply::Between(1, i64::MAX),
                Activity::Unknown => Reply::Any,
            };
            Reply::Fields(vec![("name", text(name)), ("active-time", active_time), ("pending", array(ids))])
        });
        let mut fields = self.progress(name, stream);
        fields.extend([("pending", array(pending)), ("consumers", array(consumers))]);
        Reply::Fields(fields)
    }
}

fn edit(
    model: &mut Model,
    key: Key,
    name: &'static str,
    change: impl FnOnce(&Stream, &mut Group) -> Reply,
) -> Outcome {
    model.store.edit(key, |stream: &mut Stream| {
        let mut group = stream.groups.remove(name).ok_or(NO_GROUP)?;
        let reply = change(stream, &mut group);
        stream.groups.insert(name, group);
        Ok(reply)
    })
}

pub(super) fn position(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XGROUP CREATE", "XGROUP CREATE", "XGROUP SETID"]);
    let creates = command == "XGROUP CREATE";
    let name = model.one_of(&["g", "h"]);
    let last = if model.flag("$") { None } else { Some(id(model, key)) };
    let makes_stream = creates && model.flag("MKSTREAM");
    let read = model.option("ENTRIESREAD", &[0, 1, 3]);
    ensure(makes_stream || model.store.has(key))?;
    model.store.edit(key, |stream: &mut Stream| {
        let exists = stream.groups.contains_key(name);
        if creates && exists {
            return Err(Failure::Error("BUSYGROUP"));
        }
        if !creates && !exists {
            return Err(NO_GROUP);
        }
        let group = stream.groups.entry(name).or_default();
        group.last = last.unwrap_or(stream.last);
        group.read = read.map(|read| stream.added.min(read));
        Ok(OK)
    })
}

pub(super) fn manage(model: &mut Model) -> Outcome {
    model.word("XGROUP");
    let (command, key) = model.command(&["DESTROY", "CREATECONSUMER", "DELCONSUMER", "DELCONSUMER"]);
    let name = model.one_of(GROUPS);
    let consumer = (command != "DESTROY").then(|| model.one_of(CONSUMERS));
    ensure(model.store.has(key))?;
    let Some(consumer) = consumer else {
        return model.store.edit(key, |stream: &mut Stream| {
            let destroyed = stream.groups.remove(name);
            Ok(number(destroyed.is_some()))
        });
    };
    edit(model, key, name, |_, group| {
        let old = group.consumers.remove(consumer);
        if command == "CREATECONSUMER" {
            group.consumers.insert(consumer, old.unwrap_or_default());
            return number(old.is_none());
        }
        let ids = group.pending_for(consumer);
        for id in &ids {
            group.pending.remove(id);
        }
        number(ids.len())
    })
}

pub(super) fn deliver(model: &mut Model) -> Outcome {
    model.phrase("XREADGROUP GROUP");
    let name = model.one_of(GROUPS);
    let consumer = model.one_of(CONSUMERS);
    let count = at_most(model.option("COUNT", &[1, 2]));
    let is_tracked = model.keyword(&["", "", "", "NOACK"]).is_empty();
    let (_, key) = model.command(&["STREAMS"]);
    let reads_history = model.keyword(&[">", ">", ""]).is_empty();
    let history = reads_history.then(|| id(model, key));
    let first = Delivery { consumer, unix_ms: model.now_ms, count: 1 };
    let entries = edit(model, key, name, |stream, group| {
        group.consumers.entry(consumer).or_default();
        let ids: Vec<Id> = match history {
            Some(start) => {
                group.pending_for(consumer).into_iter().filter(|id| *id > start).take(count).collect()
            }
            None => stream.after(group.last).take(count).collect(),
        };
        for &id in ids.iter().filter(|id| stream.entries.contains_key(id)) {
            if history.is_some() {
                group.assign(id, Delivery { count: group.pending[&id].count + 1, ..first });
                continue;
            }
            group.advance(stream, id);
            if is_tracked {
                group.assign(id, first);
            }
        }
        array(ids.into_iter().map(|id| stream.entry(id)))
    })?;
    if history.is_none() && entries.items().is_empty() {
        return Ok(Reply::Null);
    }
    Ok(by_stream(model, vec![array([text(&model.names[key]), entries])]))
}

pub(super) fn acknowledge(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XACK", "XACKDEL"]);
    let name = model.one_of(GROUPS);
    let deletes = command == "XACKDEL";
    for_each_id(model, key, deletes, |stream, id, policy| {
        let acknowledged = stream.groups.get_mut(name).and_then(|group| group.pending.remove(&id));
        match acknowledged {
            None => -1,
            Some(_) if deletes => stream.delete(id, policy).max(1),
            Some(_) => 1,
        }
    })
}

pub(super) fn release(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XNACK"]);
    let name = model.one_of(GROUPS);
    let is_silent = model.keyword(&["SILENT", "FAIL"]) == "SILENT";
    model.phrase("IDS 1");
    let id = id(model, key);
    let count = model.option("RETRYCOUNT", &[0, 7]);
    let is_forced = model.flag("FORCE");
    edit(model, key, name, |stream, group| {
        let applies = group.pending.contains_key(&id) || (is_forced && stream.entries.contains_key(&id));
        if applies {
            let delivery = group.pending.entry(id).or_default();
            let kept_count = if is_silent { delivery.count.saturating_sub(1) } else { delivery.count };
            let count = count.unwrap_or(kept_count);
            *delivery = Delivery { count, ..Delivery::default() };
        }
        number(applies)
    })
}

pub(super) fn pending(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XPENDING"]);
    let name = model.one_of(GROUPS);
    if model.chance(30) {
        return edit(model, key, name, |_, group| {
            let ends = [group.pending.keys().next(), group.pending.keys().next_back()];
            let [first, last] = ends.map(|id| id.map_or(Reply::Null, |id| id.reply()));
            let counts = CONSUMERS
                .iter()
                .map(|name| (name, group.pending_for(name).len()))
                .filter(|(_, count)| *count > 0);
            let counts = array(counts.map(|(name, count)| array([text(name), text(count.to_string())])));
            array([
                number(group.pending.len()),
                first,
                last,
                if group.pending.is_empty() { Reply::Null } else { counts },
            ])
        });
    }
    let now_ms = model.now_ms;
    let min_idle_ms = model.option("IDLE", MIN_IDLE_MS).unwrap_or(0);
    let bounds = (bound(model, key, "-"), bound(model, key, "+"));
    let count = model.one_of(&[0, 1, 2, 9, 9]);
    let consumer = model.option("", CONSUMERS);
    edit(model, key, name, |_, group| {
        let listed = group.pending.iter().filter(|(id, each)| {
            bounds.contains(*id)
                && now_ms - each.unix_ms >= min_idle_ms
                && consumer.is_none_or(|name| name == each.consumer)
        });
        array(listed.take(count).map(|(id, each)| {
            let idle =
                if each.consumer.is_empty() { Reply::Integer(-1) } else { about(now_ms - each.unix_ms) };
            array([id.reply(), text(each.consumer), idle, number(each.count)])
        }))
    })
}

#[derive(Default)]
struct Claim {
    consumer: &'static str,
    /// Entries that were delivered later are not idle enough.
    until_ms: i64,
    unix_ms: i64,
    count: Option<usize>,
    is_forced: bool,
    is_id_only: bool,
}

impl Claim {
    fn draw(model: &mut Model) -> Claim {
        let unix_ms = model.now_ms;
        Claim {
            consumer: model.one_of(CONSUMERS),
            until_ms: unix_ms - model.one_of(MIN_IDLE_MS),
            unix_ms,
            ..Claim::default()
        }
    }

    /// Returns the reply for the entry, if it is claimed.
    fn apply(&self, stream: &Stream, group: &mut Group, id: Id) -> Option<Reply> {
        if !stream.entries.contains_key(&id) {
            group.pending.remove(&id);
            return None;
        }
        let before = match group.pending.get(&id) {
            Some(old) if old.unix_ms <= self.until_ms => old.count,
            None if self.is_forced => 1,
            _ => return None,
        };
        // `JUSTID` does not count as a delivery.
        let default_count = if self.is_id_only { before } else { before + 1 };
        let count = self.count.unwrap_or(default_count);
        group.assign(id, Delivery { consumer: self.consumer, unix_ms: self.unix_ms, count });
        Some(if self.is_id_only { id.reply() } else { stream.entry(id) })
    }
}

pub(super) fn claim(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XCLAIM"]);
    let name = model.one_of(GROUPS);
    let mut claim = Claim::draw(model);
    let ids = model.several(|model| id(model, key));
    match model.keyword(&["", "IDLE", "TIME"]) {
        "IDLE" => claim.unix_ms -= model.word(2 * HOUR_MS),
        "TIME" => claim.unix_ms = model.word(claim.unix_ms - 3 * HOUR_MS),
        _ => {}
    }
    claim.count = model.option("RETRYCOUNT", &[0, 5]);
    claim.is_forced = model.flag("FORCE");
    claim.is_id_only = model.flag("JUSTID");
    let last = if model.chance(30) && model.flag("LASTID") { id(model, key) } else { Id::ZERO };
    edit(model, key, name, |stream, group| {
        group.consumers.entry(claim.consumer).or_default();
        group.last = group.last.max(last);
        array(ids.into_iter().filter_map(|id| claim.apply(stream, group, id)))
    })
}

pub(super) fn claim_next(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["XAUTOCLAIM"]);
    let name = model.one_of(GROUPS);
    let mut claim = Claim::draw(model);
    let start = bound(model, key, "-");
    let count = model.option("COUNT", &[1, 2]).unwrap_or(100);
    claim.is_id_only = model.flag("JUSTID");
    edit(model, key, name, |stream, group| {
        group.consumers.entry(claim.consumer).or_default();
        let ids: Vec<Id> = group.pending.range((start, Bound::Unbounded)).map(|(id, _)| *id).collect();
        let mut ids = ids.into_iter();
        let mut claimed = Vec::new();
        let mut deleted = Vec::new();
        for id in ids.by_ref().take(10 * count) {
            claimed.extend(claim.apply(stream, group, id));
            if !stream.entries.contains_key(&id) {
                deleted.push(id.reply());
            }
            if claimed.len() + deleted.len() == count {
                break;
            }
        }
        let cursor = ids.next().unwrap_or_default();
        array([cursor.reply(), array(claimed), array(deleted)])
    })
}

pub(super) fn summarize(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["XINFO GROUPS", "XINFO CONSUMERS"]);
    let name = (command == "XINFO CONSUMERS").then(|| model.one_of(GROUPS));
    let stream: Stream = model.store.find(key)?.ok_or(ERR)?;
    if let Some(name) = name {
        let group = stream.groups.get(name).ok_or(NO_GROUP)?;
        let describe = |name: &&str| {
            Reply::Fields(vec![("name", text(name)), ("pending", number(group.pending_for(name).len()))])
        };
        return Ok(array(group.consumers.keys().map(describe)));
    }
    Ok(array(stream.groups.iter().map(|(name, group)| {
        let mut fields = group.progress(name, &stream);
        fields.push(("consumers", number(group.consumers.len())));
        fields.push(("pending", number(group.pending.len())));
        Reply::Fields(fields)
    })))
}
