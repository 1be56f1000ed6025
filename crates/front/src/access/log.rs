//! `ACL LOG`: recent failed logins and denied commands.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_protocol::Context;
use keypact_resp::Value;

/// An event is counted in an equal one among this many newest entries,
const GROUPED_ENTRIES: usize = 10;
/// if that is at most this old.
const GROUPED_NS: u64 = 60_000_000_000;

#[derive(PartialEq, Eq)]
pub(super) struct Event {
    pub(super) reason: &'static str,
    pub(super) context: &'static str,
    pub(super) object: Bytes,
    pub(super) username: Bytes,
}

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
        let is_equal =
            |entry: &Entry| entry.event == event && at_ns.saturating_sub(entry.at_ns) <= GROUPED_NS;
        let earlier = self.entries.iter().take(GROUPED_ENTRIES).position(is_equal);
        let earlier = earlier.and_then(|at| self.entries.remove(at));
        let mut entry =
            Entry { event, count: 1, id: self.next_id, created_ms: updated_ms, updated_ms, at_ns, client };
        match earlier {
            Some(earlier) => {
                entry.count += earlier.count;
                entry.id = earlier.id;
                entry.created_ms = earlier.created_ms;
            }
            None => self.next_id += 1,
        }
        self.entries.push_front(entry);
        self.entries.truncate(self.capacity);
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(crate) fn newest(&self, count: usize, now_ns: u64) -> Value {
        let describe = |Entry { event, count, id, created_ms, updated_ms, at_ns, client }: &Entry| {
            let fields = [
                ("count", Value::Integer(*count)),
                ("reason", Value::bulk(event.reason)),
                ("context", Value::bulk(event.context)),
                ("object", Value::Bulk(event.object.clone())),
                ("username", Value::Bulk(event.username.clone())),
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
