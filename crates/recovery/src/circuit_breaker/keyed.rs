//! A bounded collection of breakers, one per key, such as a node, an address or a method.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;

use super::breaker::{CircuitBreaker, Outcome, Permit, Rejected};
use super::config::{Config, ConfigError};
use crate::Now;

/// A bounded map from keys to circuit breakers, which are created on first use.
///
/// When the map is full, a new key evicts a breaker that was not used recently. The victim must be closed
/// with no rate at its threshold, or have been idle past its cool-down or probe timeout. Other breakers are
/// kept, because forgetting them would admit calls that should be rejected.
///
/// A call costs O(log n). An eviction visits each breaker at most twice.
#[derive(Clone, Debug)]
pub struct Breakers<K> {
    config: Config,
    keys_max: usize,
    slot_by_key: BTreeMap<K, usize>,
    slots: Vec<Slot<K>>,
    /// The hand of the CLOCK eviction algorithm.
    hand: usize,
    evicted: u64,
}

#[derive(Clone, Debug)]
struct Slot<K> {
    key: K,
    breaker: CircuitBreaker,
    /// Incremented when the slot is reused, which invalidates the evicted breaker's permits.
    incarnation: u64,
    used: bool,
}

/// Permission for one call from [`Breakers::admit`]. Return it through [`Breakers::record`].
#[derive(PartialEq, Eq, Debug)]
#[must_use = "the call's outcome has to be recorded"]
pub struct KeyedPermit {
    slot: usize,
    incarnation: u64,
    permit: Permit,
}

/// Why [`Breakers::admit`] refused a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyRefused {
    /// The key's breaker rejected it.
    Rejected(Rejected),
    /// The key is new, the map is full, and no breaker can be evicted.
    Full,
}

impl fmt::Display for KeyRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyRefused::Rejected(rejected) => rejected.fmt(f),
            KeyRefused::Full => {
                f.write_str("too many keys: no circuit breaker can be evicted; the call was not made")
            }
        }
    }
}

impl core::error::Error for KeyRefused {}

impl<K: Ord + Clone> Breakers<K> {
    /// Creates an empty map for at most `keys_max` breakers, each with `config`.
    ///
    /// # Errors
    /// [`ConfigError`] if `config` is invalid.
    ///
    /// # Panics
    /// If `keys_max` is 0.
    pub fn new(config: Config, keys_max: usize) -> Result<Breakers<K>, ConfigError> {
        assert!(keys_max > 0, "keys_max must be at least 1");
        config.check()?;
        Ok(Breakers {
            config,
            keys_max,
            slot_by_key: BTreeMap::new(),
            slots: Vec::new(),
            hand: 0,
            evicted: 0,
        })
    }

    /// Requests permission for a call from the breaker of `key`, creating the breaker if necessary.
    ///
    /// # Errors
    /// [`KeyRefused`] if the call must not be made.
    pub fn admit(&mut self, key: &K, now: impl Now) -> Result<KeyedPermit, KeyRefused> {
        match self.slot_by_key.get(key) {
            Some(at) => self.admit_at(*at, key, now),
            None => {
                let now_ns = now.now_ns();
                let at = self.allocate_slot(key, now_ns).ok_or(KeyRefused::Full)?;
                self.admit_at(at, key, now_ns)
            }
        }
    }

    fn admit_at(&mut self, at: usize, key: &K, now: impl Now) -> Result<KeyedPermit, KeyRefused> {
        let slot = &mut self.slots[at];
        assert!(slot.key == *key, "the index points to the key's slot");
        slot.used = true;
        let permit = slot.breaker.admit(now).map_err(KeyRefused::Rejected)?;
        Ok(KeyedPermit { slot: at, incarnation: slot.incarnation, permit })
    }

    /// Records the outcome of an admitted call. Does nothing if its breaker has been evicted since.
    pub fn record(&mut self, permit: KeyedPermit, outcome: Outcome, now: impl Now) {
        assert!(permit.slot < self.slots.len(), "slots are never removed");
        let slot = &mut self.slots[permit.slot];
        assert!(permit.incarnation <= slot.incarnation, "the permit belongs to this map");
        if permit.incarnation == slot.incarnation {
            slot.breaker.record(permit.permit, outcome, now);
        }
    }

    fn allocate_slot(&mut self, key: &K, now_ns: u64) -> Option<usize> {
        assert!(!self.slot_by_key.contains_key(key), "the key has no breaker yet");
        let breaker = CircuitBreaker::new(self.config).expect("the settings were checked");
        let at = if self.slots.len() < self.keys_max {
            self.slots.push(Slot { key: key.clone(), breaker, incarnation: 0, used: true });
            self.slots.len() - 1
        } else {
            let at = self.find_evictable(now_ns)?;
            let slot = &mut self.slots[at];
            self.slot_by_key.remove(&slot.key).expect("every slot's key is indexed");
            *slot = Slot { key: key.clone(), breaker, incarnation: slot.incarnation + 1, used: true };
            self.evicted += 1;
            at
        };
        self.slot_by_key.insert(key.clone(), at);
        assert!(self.slot_by_key.len() == self.slots.len(), "each key has one slot");
        assert!(self.slots.len() <= self.keys_max, "keys are bounded");
        Some(at)
    }

    fn find_evictable(&mut self, now_ns: u64) -> Option<usize> {
        assert!(self.slots.len() == self.keys_max, "eviction happens only when the map is full");
        for _ in 0..2 * self.slots.len() {
            let at = self.hand;
            self.hand = (self.hand + 1) % self.slots.len();
            let slot = &mut self.slots[at];
            if slot.breaker.is_evictable(now_ns) && !core::mem::take(&mut slot.used) {
                return Some(at);
            }
        }
        None
    }

    /// Returns the breaker of `key`, or `None` if the key is unknown or was evicted.
    #[must_use]
    pub fn breaker(&self, key: &K) -> Option<&CircuitBreaker> {
        self.slot_by_key.get(key).map(|at| &self.slots[*at].breaker)
    }

    /// Returns the breaker of `key` mutably, for example to take its events.
    pub fn breaker_mut(&mut self, key: &K) -> Option<&mut CircuitBreaker> {
        self.slot_by_key.get(key).map(|at| &mut self.slots[*at].breaker)
    }

    /// Returns the keys that currently have a breaker, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.slot_by_key.keys()
    }

    /// Returns the total number of evictions.
    #[must_use]
    pub fn evicted(&self) -> u64 {
        self.evicted
    }
}
