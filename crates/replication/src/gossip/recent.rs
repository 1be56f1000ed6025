//! A cache of recently applied deltas, which repairs peers that lack only a few events.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{DotContext, ReplicaId, Span};

use super::config::DELTAS_MAX;

/// A cached delta.
#[derive(Debug)]
struct Kept {
    /// The counter of the delta's first event.
    first: u64,
    delta: Bytes,
    /// The delta's insertion sequence number, for eviction.
    turn: u64,
}

/// Encoded deltas indexed by their events. The size is bounded in bytes, and the oldest are evicted first.
#[derive(Debug)]
pub(super) struct Recent {
    /// The deltas, keyed by replica ID and the counter of their last event.
    kept: BTreeMap<(ReplicaId, u64), Kept>,
    /// The keys in insertion order.
    turns: BTreeMap<u64, (ReplicaId, u64)>,
    next_turn: u64,
    bytes: usize,
    bytes_max: usize,
}

/// The overhead charged for each delta, in bytes.
const ENTRY_BYTES: usize = 64;

impl Recent {
    pub(super) fn new(bytes_max: usize) -> Recent {
        Recent { kept: BTreeMap::new(), turns: BTreeMap::new(), next_turn: 0, bytes: 0, bytes_max }
    }

    pub(super) fn clear(&mut self) {
        *self = Recent::new(self.bytes_max);
    }

    /// Caches a delta, provided that its events are one contiguous span of one replica.
    pub(super) fn insert(&mut self, events: &DotContext, delta: Bytes) {
        let mut spans = events.spans();
        let (Some(span), None) = (spans.next(), spans.next()) else { return };
        // A delta supersedes those whose events it covers, as the deltas of a counter do.
        let within = (span.replica, span.first)..=(span.replica, span.last);
        let covered: Vec<u64> = self.kept.range(within).map(|(key, _)| key.1).collect();
        for last in covered {
            if self.kept[&(span.replica, last)].first >= span.first {
                self.remove((span.replica, last));
            }
        }
        let turn = self.next_turn;
        self.next_turn += 1;
        self.bytes += delta.len() + ENTRY_BYTES;
        let key = (span.replica, span.last);
        self.remove(key);
        self.turns.insert(turn, key);
        // A copy, because a received delta shares its buffer with other messages.
        self.kept.insert(key, Kept { first: span.first, delta: Bytes::copy_from_slice(&delta), turn });
        self.set_limit(self.bytes_max);
    }

    pub(super) fn set_limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        while self.bytes > self.bytes_max {
            let Some((_, oldest)) = self.turns.first_key_value() else { break };
            self.remove(*oldest);
        }
        assert!(self.turns.len() == self.kept.len(), "both indexes cover every delta");
        assert!(self.bytes <= self.bytes_max, "the cache is bounded");
    }

    fn remove(&mut self, key: (ReplicaId, u64)) {
        if let Some(kept) = self.kept.remove(&key) {
            self.turns.remove(&kept.turn);
            self.bytes -= kept.delta.len() + ENTRY_BYTES;
        }
    }

    /// The deltas that contain `missing`, truncated to `bytes_max`, and whether they are complete. Returns
    /// `None` if an event is not cached. `turn` selects the span to start with, so that a small budget
    /// does not starve any replica's events.
    pub(super) fn cover(
        &self,
        missing: &DotContext,
        bytes_max: usize,
        turn: usize,
    ) -> Option<(Vec<Bytes>, bool)> {
        let mut found: Vec<&Bytes> = Vec::new();
        let spans: Vec<Span> = missing.spans().collect();
        assert!(!spans.is_empty(), "some event is missing");
        for at in 0..spans.len() {
            self.cover_span(spans[(at + turn) % spans.len()], &mut found)?;
        }
        let mut deltas: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        for delta in &found {
            bytes += delta.len();
            if !deltas.is_empty() && (bytes > bytes_max || deltas.len() == DELTAS_MAX) {
                break;
            }
            deltas.push((*delta).clone());
        }
        let all = deltas.len() == found.len();
        assert!(!deltas.is_empty() && deltas.len() <= DELTAS_MAX, "a batch has at least one delta");
        Some((deltas, all))
    }

    fn cover_span<'a>(&'a self, span: Span, found: &mut Vec<&'a Bytes>) -> Option<()> {
        let mut next = span.first;
        while next <= span.last {
            let (key, kept) = self.kept.range((span.replica, next)..=(span.replica, u64::MAX)).next()?;
            if kept.first > next {
                return None;
            }
            found.push(&kept.delta);
            let Some(after) = key.1.checked_add(1) else { break };
            next = after;
        }
        Some(())
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes
    }
}
