//! One node's recent samples and events.

use std::collections::VecDeque;

use keypact_node::internal::health::hide_quoted_keys;
use keypact_node::{LogEvent, LogLevel};
use serde::{Deserialize, Serialize};

use super::sampler::{Cache, Resources, Sample};
use crate::figures::memory::MemoryUses;
use crate::users::viewer::{Nobody, Viewer, reason_without_key};

/// Ten minutes.
const SAMPLES_MAX: usize = 600;
const EVENTS_MAX: usize = 300;
const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry<T> {
    sequence: u64,
    time_ms: u64,
    data: T,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Event {
    kind: String,
    warning: bool,
    group: Option<u64>,
    message: String,
}

/// Samples and events share one sequence, so that a reader needs one cursor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    sequence: u64,
    samples: VecDeque<Entry<Sample>>,
    events: VecDeque<Entry<Event>>,
}

impl History {
    pub(super) fn starting_at(sequence: u64) -> History {
        History { sequence, ..History::default() }
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.sequence
    }

    pub(super) fn add_sample(&mut self, time_ms: u64, data: Sample) {
        self.sequence += 1;
        push(&mut self.samples, Entry { sequence: self.sequence, time_ms, data }, SAMPLES_MAX);
    }

    pub(super) fn add_event(&mut self, time_ms: u64, event: &LogEvent) {
        // What scripts log is users' data, and routine checkpoints would displace everything else.
        if matches!(event.kind, "script" | "checkpoint") {
            return;
        }
        // A peer of an earlier release shows these events to everyone who may read metrics.
        let message = reason_without_key(&event.message, &Nobody);
        let data = Event {
            kind: event.kind.to_owned(),
            warning: event.level != LogLevel::Info,
            group: event.group.map(|group| group.0),
            message: message.as_ref().unwrap_or(&event.message).chars().take(MESSAGE_CHARS_MAX).collect(),
        };
        self.push_event(time_ms, data);
    }

    /// Records that a peer has gone or returned.
    pub(super) fn add_node_event(&mut self, time_ms: u64, message: String, warning: bool) {
        self.push_event(time_ms, Event { kind: "node".to_owned(), warning, group: None, message });
    }

    fn push_event(&mut self, time_ms: u64, data: Event) {
        self.sequence += 1;
        push(&mut self.events, Entry { sequence: self.sequence, time_ms, data }, EVENTS_MAX);
    }

    /// What is new for a reader with this cursor.
    pub(super) fn after(&self, cursor: u64) -> History {
        History {
            sequence: self.sequence,
            samples: self.samples.iter().filter(|entry| entry.sequence > cursor).cloned().collect(),
            events: self.events.iter().filter(|entry| entry.sequence > cursor).cloned().collect(),
        }
    }

    /// The same, without the keys that the viewer may not see.
    pub(super) fn shown_after(&self, cursor: u64, viewer: &dyn Viewer) -> History {
        let mut history = self.after(cursor);
        for event in &mut history.events {
            event.data.message = hide_quoted_keys(&event.data.message, viewer);
        }
        history
    }

    /// Leaves the samples in the form in which they are sent to peers.
    pub(super) fn take_additions(&mut self) -> (Vec<Option<Resources>>, Vec<Option<Cache>>) {
        self.samples.iter_mut().map(|entry| (entry.data.resources.take(), entry.data.cache.take())).unzip()
    }

    /// Undoes [`History::take_additions`].
    pub(crate) fn with_additions(
        mut self,
        resources: Vec<Option<Resources>>,
        caches: Vec<Option<Cache>>,
    ) -> History {
        let mut resources = resources.into_iter();
        let mut caches = caches.into_iter();
        for entry in &mut self.samples {
            entry.data.resources = resources.next().flatten();
            entry.data.cache = caches.next().flatten();
        }
        self
    }

    /// Takes the latest addition to the samples, which travels apart from them too.
    pub(super) fn take_memory(&mut self) -> Vec<Option<MemoryUses>> {
        self.samples.iter_mut().map(|entry| entry.data.memory.take()).collect()
    }

    /// Undoes [`History::take_memory`].
    pub(crate) fn with_memory(mut self, memory: Vec<Option<MemoryUses>>) -> History {
        for (entry, uses) in self.samples.iter_mut().zip(memory) {
            entry.data.memory = uses;
        }
        self
    }

    /// Appends what is new in a peer's history. Adding `skew_ms`, with wrapping, converts its times to the local clock.
    pub(super) fn merge(&mut self, other: History, skew_ms: u64) {
        let new = other.after(self.sequence);
        for mut entry in new.samples {
            entry.time_ms = entry.time_ms.wrapping_add(skew_ms);
            push(&mut self.samples, entry, SAMPLES_MAX);
        }
        for mut entry in new.events {
            entry.time_ms = entry.time_ms.wrapping_add(skew_ms);
            push(&mut self.events, entry, EVENTS_MAX);
        }
        // This falls if the peer restarted with its clock set back.
        self.sequence = new.sequence;
    }
}

fn push<T>(entries: &mut VecDeque<T>, entry: T, limit: usize) {
    assert!(entries.len() <= limit, "a history is bounded");
    if entries.len() == limit {
        entries.pop_front();
    }
    entries.push_back(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_bounded_free_of_duplicates_and_in_local_time() {
        let mut peer = History::starting_at(7);
        let mut copy = History::default();
        for second in 1..=700 {
            peer.add_sample(5_000 + second * 1_000, Sample::default());
            copy.merge(peer.after(copy.last_sequence().saturating_sub(2)), 5_000u64.wrapping_neg());
        }
        assert!(copy.samples.iter().map(|entry| entry.time_ms).eq((101..=700).map(|second| second * 1_000)));
    }
}
