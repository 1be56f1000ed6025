//! Which keys a partition owns. Routing may be stale, so every command is checked again when it executes.

use core::ops::Range;
use std::collections::BTreeSet;

use keypact_partitioning::hash::Slot;
use keypact_partitioning::range::{KeyOrder, RangeKey};

use crate::Command;
use crate::containers::{Joined, join, tail};
use crate::entry::relocation::Selection;
use crate::entry::relocation::source::Source;

#[derive(Default)]
pub(crate) struct Scope {
    /// Prefixes, each with its colon, that belong to other keyspaces.
    pub(crate) fences: BTreeSet<Vec<u8>>,
    /// The highest controller epoch that has changed the fences.
    pub(crate) fence_epoch: u64,
    /// Set in one of several hash partitions.
    pub(crate) slots: Option<Range<u16>>,
    /// Set in a range partition.
    pub(crate) order: Option<KeyOrder>,
    /// The first position owned; empty if unbounded.
    pub(crate) start: Vec<u8>,
    /// The first position no longer owned; empty if unbounded.
    pub(crate) end: Vec<u8>,
    /// Keys past `end` are being handed to another partition.
    pub(crate) splitting: bool,
    /// The export cursor of the page to import next.
    pub(crate) import_cursor: Vec<u8>,
    /// The hash of a page that arrives in parts, followed by its bytes so far.
    pub(crate) import_parts: Vec<u8>,
    pub(crate) imported: bool,
    /// The keys that a relocation has fenced or taken.
    pub(crate) source: Source,
}

impl Scope {
    #[inline]
    pub(crate) fn owns_everything(&self) -> bool {
        self.order.is_none() && self.slots.is_none() && self.fences.is_empty() && self.source.is_idle()
    }

    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        self.holds(key) && !self.is_fenced(key)
    }

    /// Whether a relocation's fence covers the key.
    #[inline]
    pub(crate) fn is_fenced(&self, key: &[u8]) -> bool {
        self.source.fence.as_ref().is_some_and(|(_, selection)| selection.contains(self.order, key))
            && !keypact_protocol::Bug::RelocationFenceIgnored.is_planted()
    }

    /// Whether the key has been given up, but may not have been deleted yet.
    #[inline]
    pub(crate) fn is_leftover(&self, key: &[u8]) -> bool {
        self.source.leftovers.as_ref().is_some_and(|leftovers| leftovers.selection.contains(self.order, key))
    }

    /// The same for all keys with a prefix.
    pub(crate) fn is_leftover_prefix(&self, prefix: &[u8]) -> bool {
        let leftovers = self.source.leftovers.as_ref().map(|leftovers| &leftovers.selection);
        matches!(leftovers, Some(Selection::Prefix(own)) if own == prefix)
    }

    /// Lowers the end of a range partition to a position. Returns whether it was higher.
    pub(crate) fn lower_end(&mut self, end: &[u8]) -> bool {
        let is_lower = self.order.is_some() && !end.is_empty() && (self.end.is_empty() || *end < *self.end);
        if is_lower {
            self.end = end.to_vec();
        }
        is_lower
    }

    /// Whether the partition would own the key without a relocation's fence.
    pub(crate) fn holds(&self, key: &[u8]) -> bool {
        let in_range =
            |position: Joined| *position >= *self.start && (self.end.is_empty() || *position < *self.end);
        (self.fences.is_empty() || prefix_of(key).is_none_or(|prefix| !self.fences.contains(prefix)))
            && self.slots.as_ref().is_none_or(|slots| slots.contains(&Slot::of(key).number()))
            && self.order.is_none_or(|order| in_range(position(order, key)))
            && !self.is_leftover(key)
    }

    /// Whether the partition owns the command's keys, and no fence stops it.
    pub(crate) fn serves(&self, command: &Command) -> bool {
        self.owns_everything() || (command.keys().all(|key| self.owns(key)) && !self.source.refuses(command))
    }
}

/// A key up to and including its first colon.
pub(crate) fn prefix_of(key: &[u8]) -> Option<&[u8]> {
    key.iter().position(|byte| *byte == b':').map(|colon| &key[..=colon])
}

/// Encodes a key so that byte order is `order`. Never empty.
pub(crate) fn position(order: KeyOrder, key: &[u8]) -> Joined {
    match order {
        KeyOrder::Bytes => join(&[&[0], key]),
        KeyOrder::Integer => position_of(&order.position(key)),
    }
}

pub(crate) fn position_of(point: &RangeKey) -> Joined {
    match point.number() {
        None => join(&[&[0], point.bytes()]),
        Some(number) => join(&[&[1], &(number ^ i64::MIN).to_be_bytes(), point.bytes()]),
    }
}

pub(crate) fn key_at(position: &[u8]) -> &[u8] {
    tail(position, if position.first() == Some(&0) { 1 } else { 9 })
}

pub(crate) fn encode_slots(slots: &Range<u16>) -> Joined {
    join(&[&slots.start.to_be_bytes(), &slots.end.to_be_bytes()])
}

pub(crate) fn parse_slots(bytes: &[u8]) -> Option<Range<u16>> {
    Some(u16::from_be_bytes(*bytes.first_chunk()?)..u16::from_be_bytes(*bytes.last_chunk()?))
}

/// An order as it appears in entries and snapshots.
pub(crate) fn order_name(order: KeyOrder) -> &'static [u8] {
    match order {
        KeyOrder::Bytes => b"bytes",
        KeyOrder::Integer => b"integer",
    }
}

pub(crate) fn parse_order(name: &[u8]) -> Option<KeyOrder> {
    [KeyOrder::Bytes, KeyOrder::Integer].into_iter().find(|order| order_name(*order) == name)
}
