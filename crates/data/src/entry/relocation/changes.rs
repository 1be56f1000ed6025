//! The keys that have changed since they were copied.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::store::garbage::Garbage;

/// What a key takes here, besides its bytes.
const ENTRY_BYTES: u64 = 80;

/// A set that is emptied in the order of first insertion, so that a hot key cannot starve the others.
#[derive(Default)]
pub(super) struct Changes {
    order: VecDeque<Bytes>,
    /// The estimated bytes to send for each key.
    weights: BTreeMap<Bytes, u64>,
    total_weight: u64,
    memory_bytes: u64,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn total_weight(&self) -> u64 {
        self.total_weight
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Adds a key. `weigh` gets its weight so far, or 0, and returns the new one.
    pub(super) fn insert(&mut self, key: &[u8], weigh: impl FnOnce(u64) -> u64) {
        if let Some(weight) = self.weights.get_mut(key) {
            let before = core::mem::replace(weight, weigh(*weight));
            self.total_weight = self.total_weight - before + *weight;
            return;
        }
        let key = Bytes::copy_from_slice(key);
        let weight = weigh(0);
        self.total_weight += weight;
        self.memory_bytes += key.len() as u64 + ENTRY_BYTES;
        self.order.push_back(key.clone());
        self.weights.insert(key, weight);
    }

    /// Removes the oldest key, and returns it with its weight.
    pub(super) fn pop(&mut self) -> Option<(Bytes, u64)> {
        let key = self.order.pop_front()?;
        let weight = self.weights.remove(&key).expect("every key has a weight");
        self.total_weight -= weight;
        self.memory_bytes -= key.len() as u64 + ENTRY_BYTES;
        assert!(self.order.len() == self.weights.len(), "each key is queued once");
        assert!(!self.is_empty() || self.total_weight == 0, "the total is the sum of the weights");
        Some((key, weight))
    }

    pub(super) fn release(self, garbage: &mut Garbage) {
        garbage.add_each(self.order.into_iter().zip(self.weights).map(|_| None));
    }
}
