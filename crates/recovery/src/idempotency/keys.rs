//! Tokens without a timestamp ([`Token::from_key`]).
//!
//! An evicted key would be indistinguishable from a new one, so keys are removed only when their retention
//! ends, never to free capacity.

use alloc::collections::{BTreeMap, BTreeSet};

use super::slot::Slot;
use super::ticket::Token;

#[derive(Clone, Debug)]
pub(super) struct Keys<W> {
    pub(super) slots: BTreeMap<Token, Slot<W>>,
    /// When each finished operation ended, in Unix milliseconds.
    ended_ms: BTreeMap<Token, u64>,
    by_age: BTreeSet<(u64, Token)>,
}

impl<W> Keys<W> {
    pub(super) fn new() -> Keys<W> {
        Keys { slots: BTreeMap::new(), ended_ms: BTreeMap::new(), by_age: BTreeSet::new() }
    }

    /// Starts a key's retention. Replay under a longer retention can end the same key twice.
    pub(super) fn end(&mut self, token: Token, at_ms: u64) {
        if let Some(earlier_ms) = self.ended_ms.insert(token, at_ms) {
            self.by_age.remove(&(earlier_ms, token));
        }
        self.by_age.insert((at_ms, token));
        assert!(self.by_age.len() == self.ended_ms.len(), "each finished key has one age");
    }

    /// Drops the keys that ended before `before_ms`, and returns their number.
    pub(super) fn expire(&mut self, before_ms: u64) -> u64 {
        let mut dropped = 0;
        while let Some(&(_, token)) = self.by_age.first().filter(|(at_ms, _)| *at_ms < before_ms) {
            self.by_age.pop_first();
            self.ended_ms.remove(&token);
            let slot = self.slots.remove(&token);
            assert!(slot.is_some_and(|slot| slot.has_ended()), "only finished keys expire");
            dropped += 1;
        }
        dropped
    }

    /// The finished keys with their end times, oldest first.
    pub(super) fn ended(&self) -> impl ExactSizeIterator<Item = (Token, &Slot<W>, u64)> {
        self.by_age.iter().map(|(at_ms, token)| (*token, &self.slots[token], *at_ms))
    }
}
