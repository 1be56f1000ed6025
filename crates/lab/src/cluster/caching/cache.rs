//! One connection and its cache. The simulator reorders messages, so replies and pushes are put in the server's order here.

use std::collections::BTreeMap;

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{ClientEffects, ClientId, Counters, SECOND_NS};

use super::ClusterProcess;
use crate::node::driver::PUSH;
use crate::node::process::NodeRequest;

/// Longer than it takes a node to notice that a leader's reports have stopped.
const STALE_MAX_NS: u64 = 5 * SECOND_NS;

/// What a reply is used for.
#[derive(Debug)]
pub(super) enum Purpose {
    Nothing,
    Start,
    Create(usize),
    /// With whether a leader answers.
    Fill(String, bool),
    Compare(String),
    /// The client's own write, of which `NOLOOP` says nothing.
    Forget([String; 2]),
}

#[derive(Debug)]
pub(super) struct Entry {
    value: Value,
    is_from_leader: bool,
    /// When the last read that returned the same value was sent.
    pub(super) confirmed_ns: u64,
    /// Since when reads have returned other values, and the last one.
    pub(super) differs: Option<(u64, Value)>,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) node: Option<NodeId>,
    pub(super) number: u64,
    pub(super) is_tracking: bool,
    pub(super) is_opt_in: bool,
    pub(super) is_read_only: bool,
    pub(super) cache: BTreeMap<String, Entry>,
    /// The last key that an invalidation took from the cache, until it is read again.
    pub(super) dropped: Option<String>,
    /// When the pipeline in flight was sent, and the one before it.
    pub(super) sent_ns: [u64; 2],
    next_place: u64,
    awaited: BTreeMap<u64, Purpose>,
    /// Replies and pushes that came early, by place.
    early: BTreeMap<u64, Value>,
    next_push: u64,
}

impl Connection {
    pub(super) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }

    pub(super) fn send(
        &mut self,
        id: ClientId,
        text: &str,
        purpose: Purpose,
        out: &mut ClientEffects<ClusterProcess>,
    ) {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let command = Command::from_parts(&words).expect("the workload generates only valid commands");
        let request = NodeRequest { place: self.next_place, connection: self.number, command };
        out.request(id, self.node.expect("a client connects before it sends"), request);
        self.awaited.insert(self.next_place, purpose);
        self.next_place += 1;
    }

    /// Takes a reply or a push. Returns the keyspace that is now known to exist, if any.
    pub(super) fn receive(
        &mut self,
        place: u64,
        value: Value,
        now_ns: u64,
        counters: &mut Counters,
    ) -> Option<usize> {
        self.early.insert(place, value);
        let mut created = None;
        loop {
            let first = self.awaited.first_key_value().map_or(self.next_place, |(place, _)| *place);
            if let Some(Value::Push(parts)) = self.early.get(&(PUSH + self.next_push))
                && let [Value::Integer(after), keys] = &parts[..]
            {
                if after.cast_unsigned() <= first {
                    let keys = keys.clone();
                    self.early.remove(&(PUSH + self.next_push));
                    self.next_push += 1;
                    self.invalidate(&keys, counters);
                    continue;
                }
                counters.add("invalidation-held", 1);
            }
            let Some(value) = self.early.remove(&first) else { return created };
            let purpose = self.awaited.remove(&first).expect("a command is answered once");
            created = self.answered(purpose, value, now_ns, counters).or(created);
        }
    }

    fn invalidate(&mut self, keys: &Value, counters: &mut Counters) {
        let Value::Array(keys) = keys else {
            counters.add("cache-flushed", u64::from(!self.cache.is_empty()));
            return self.cache.clear();
        };
        for key in keys.iter().filter_map(Value::as_bytes) {
            if let Some((key, _)) = self.cache.remove_entry(&*String::from_utf8_lossy(key)) {
                counters.add("key-invalidated", 1);
                self.dropped = Some(key);
            }
        }
    }

    fn answered(
        &mut self,
        purpose: Purpose,
        value: Value,
        now_ns: u64,
        counters: &mut Counters,
    ) -> Option<usize> {
        // The reply to `EXEC`.
        let value = if let Value::Array(mut replies) = value { replies.pop()? } else { value };
        match (purpose, value) {
            (Purpose::Start, value) => self.is_tracking = value.is_ok(),
            (Purpose::Create(at), Value::Error(error)) => {
                return error.message.contains("exists").then_some(at);
            }
            (Purpose::Create(at), _) => return Some(at),
            (Purpose::Forget(keys), _) => keys.iter().for_each(|key| _ = self.cache.remove(key)),
            (Purpose::Nothing, _) | (_, Value::Error(_)) => {}
            (Purpose::Fill(key, is_from_leader), value) => {
                self.cache.insert(key, Entry { value, is_from_leader, confirmed_ns: 0, differs: None });
            }
            (Purpose::Compare(key), value) => {
                let entry = self.cache.get_mut(&key)?;
                if value == entry.value {
                    (entry.confirmed_ns, entry.differs) = (self.sent_ns[0], None);
                    counters.add("cached-value-confirmed", 1);
                } else {
                    entry.differs =
                        Some((entry.differs.take().map_or(now_ns, |(since_ns, _)| since_ns), value));
                }
            }
        }
        None
    }

    /// A key that should have been invalidated by now. The node has answered two later pipelines, so it was running.
    pub(super) fn overdue_key(&self) -> Option<String> {
        let is_overdue = |entry: &Entry| {
            entry.is_from_leader
                && entry
                    .differs
                    .as_ref()
                    .is_some_and(|(since_ns, _)| self.sent_ns[1] > since_ns + STALE_MAX_NS)
        };
        let (key, _) = self.cache.iter().find(|(_, entry)| !self.is_waiting() && is_overdue(entry))?;
        Some(self.describe(key))
    }

    pub(super) fn describe(&self, key: &str) -> String {
        let Entry { value, differs, .. } = &self.cache[key];
        format!(
            "a client of {:?} has cached {value:?} for {key}; since and last read: {differs:?}",
            self.node
        )
    }
}
