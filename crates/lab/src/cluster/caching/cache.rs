//! One connection's cache. An invalidation may overtake the replies before it, so it is held until they have been taken, as the server does.

use std::collections::{BTreeMap, VecDeque};

use keypact_resp::Value;
use keypact_simulator::{Counters, SECOND_NS};

use crate::clients::Answer;
use crate::exemptions::Exemption;

/// Longer than it takes a node to notice that a leader's reports have stopped.
const STALE_MAX_NS: u64 = 5 * SECOND_NS;

/// What a reply is used for.
#[derive(Debug)]
pub(crate) enum Purpose {
    Nothing,
    Start,
    Create(usize),
    Fill {
        key: String,
        is_from_leader: bool,
    },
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
    pub(super) is_tracking: bool,
    pub(super) is_opt_in: bool,
    pub(super) is_read_only: bool,
    pub(super) cache: BTreeMap<String, Entry>,
    /// The last key that an invalidation took from the cache, until it is read again.
    pub(super) dropped: Option<String>,
    /// When the pipeline in flight was sent, and the one before it.
    pub(super) sent_ns: u64,
    pub(super) previous_sent_ns: u64,
    /// Each invalidation that came during a call, with the number of replies that precede it.
    held: VecDeque<(u64, Value)>,
}

impl Connection {
    /// Takes a push. Returns `None` if it is no invalidation.
    pub(super) fn take_push(
        &mut self,
        push: &Value,
        is_waiting: bool,
        counters: &mut Counters,
    ) -> Option<()> {
        let Value::Push(parts) = push else { return None };
        let [Value::Integer(after), keys] = &parts[..] else { return None };
        self.held.push_back((after.cast_unsigned(), keys.clone()));
        if !is_waiting {
            self.release(u64::MAX, counters);
        }
        Some(())
    }

    /// Applies the invalidations that precede the reply at `place`.
    fn release(&mut self, place: u64, counters: &mut Counters) {
        while let Some((_, keys)) = self.held.pop_front_if(|(after, _)| *after <= place) {
            self.invalidate(&keys, counters);
        }
    }

    /// Takes the replies of a call. Returns the keyspace that is now known to exist, if any.
    pub(super) fn take_answer(
        &mut self,
        purposes: Vec<Purpose>,
        answer: Answer,
        counters: &mut Counters,
    ) -> Option<usize> {
        let mut created = None;
        for ((place, purpose), value) in (answer.first_place..).zip(purposes).zip(answer.replies) {
            self.release(place, counters);
            counters.add("invalidation-held", self.held.len() as u64);
            created = self.answered(purpose, value, answer.now_ns, counters).or(created);
        }
        self.release(u64::MAX, counters);
        created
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
            (Purpose::Forget(keys), _) => {
                for key in &keys {
                    self.cache.remove(key);
                }
            }
            (Purpose::Nothing, _) | (_, Value::Error(_)) => {}
            (Purpose::Fill { key, is_from_leader }, value) => {
                self.cache.insert(key, Entry { value, is_from_leader, confirmed_ns: 0, differs: None });
            }
            (Purpose::Compare(key), value) => {
                let entry = self.cache.get_mut(&key)?;
                if value == entry.value {
                    entry.confirmed_ns = self.sent_ns;
                    entry.differs = None;
                    counters.add("cached-value-confirmed", 1);
                } else {
                    Exemption::InvalidationInFlight.applies(entry.differs.is_none());
                    let since_ns = entry.differs.as_ref().map_or(now_ns, |(since_ns, _)| *since_ns);
                    entry.differs = Some((since_ns, value));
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
                    .is_some_and(|(since_ns, _)| self.previous_sent_ns > since_ns + STALE_MAX_NS)
        };
        let (key, _) = self.cache.iter().find(|(_, entry)| is_overdue(entry))?;
        Some(self.describe(key))
    }

    pub(super) fn describe(&self, key: &str) -> String {
        let Entry { value, differs, .. } = &self.cache[key];
        format!("a client has cached {value:?} for {key}; since and last read: {differs:?}")
    }
}
