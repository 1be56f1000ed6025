//! `ACL LOG`: recent failed logins and denied commands.

use std::borrow::Cow;
use std::collections::VecDeque;

use keypact_node::internal::sorted::CompactSort;
use keypact_protocol::Context;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use crate::text::copy;

/// An event is counted in an equal one among this many newest entries,
const GROUPED_ENTRIES: usize = 10;
/// if that is at most this old.
const GROUPED_NS: u64 = 60_000_000_000;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) reason: Cow<'static, str>,
    pub(super) context: Cow<'static, str>,
    pub(super) object: Vec<u8>,
    pub(super) username: Vec<u8>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    event: Event,
    count: i64,
    id: u64,
    /// Unix times of the first and the last event.
    created_ms: u64,
    updated_ms: u64,
    at_ns: u64,
    client: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Log {
    /// Newest first.
    entries: VecDeque<Entry>,
    pub(crate) capacity: usize,
    next_id: u64,
}

impl Log {
    pub(super) fn new() -> Log {
        Log { entries: VecDeque::new(), capacity: 128, next_id: 0 }
    }

    pub(super) fn record(&mut self, event: Event, client: String, context: Context) {
        let Context { now_ns: at_ns, wall_ms: updated_ms } = context;
        let entry =
            Entry { event, count: 1, id: self.next_id, created_ms: updated_ms, updated_ms, at_ns, client };
        let is_new = self.insert(entry);
        self.next_id += u64::from(is_new);
    }

    /// Adds the newest entry, or joins it with a recent one of the same event. Returns whether it was added.
    fn insert(&mut self, mut entry: Entry) -> bool {
        let is_equal = |known: &Entry| {
            known.event == entry.event && entry.at_ns.saturating_sub(known.at_ns) <= GROUPED_NS
        };
        let earlier = self.entries.iter().take(GROUPED_ENTRIES).position(is_equal);
        let earlier = earlier.and_then(|at| self.entries.remove(at));
        if let Some(earlier) = &earlier {
            entry.count += earlier.count;
            entry.id = entry.id.min(earlier.id);
            entry.created_ms = entry.created_ms.min(earlier.created_ms);
        }
        self.entries.push_front(entry);
        self.entries.truncate(self.capacity);
        earlier.is_none()
    }

    /// One log with the entries of several cores.
    pub(crate) fn merged(cores: Vec<Log>) -> Log {
        let capacity = cores.iter().map(|log| log.capacity).max().unwrap_or(0);
        let next_id: u64 = cores.iter().map(|log| log.next_id).sum();
        let mut entries: Vec<Entry> = cores.into_iter().flat_map(|log| log.entries).collect();
        // The cores' own ids overlap, so the entries are numbered again in the order of their creation.
        entries.compact_sort_by_key(|entry| (entry.created_ms, entry.id));
        for (entry, id) in entries.iter_mut().rev().zip((0..next_id).rev()) {
            entry.id = id;
        }
        entries.compact_sort_by_key(|entry| (entry.at_ns, entry.id));
        let mut merged = Log { entries: VecDeque::new(), capacity, next_id };
        for entry in entries {
            merged.insert(entry);
        }
        merged
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(crate) fn newest(&self, count: usize, now_ns: u64) -> Value {
        let describe = |Entry { event, count, id, created_ms, updated_ms, at_ns, client }: &Entry| {
            let fields = [
                ("count", Value::Integer(*count)),
                ("reason", copy(event.reason.as_bytes())),
                ("context", copy(event.context.as_bytes())),
                ("object", copy(&event.object)),
                ("username", copy(&event.username)),
                ("age-seconds", Value::Double((now_ns.saturating_sub(*at_ns) / 1_000_000) as f64 / 1e3)),
                ("client-info", Value::bulk(client.trim_end().to_owned())),
                ("entry-id", Value::Integer(id.cast_signed())),
                ("timestamp-created", Value::Integer(created_ms.cast_signed())),
                ("timestamp-last-updated", Value::Integer(updated_ms.cast_signed())),
            ];
            Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).into())
        };
        Value::Array(self.entries.iter().take(count).map(describe).collect())
    }
}
