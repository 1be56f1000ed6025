//! A read-only index of a ring for fast lookups.

use alloc::boxed::Box;
use alloc::vec::Vec;

use keypact_protocol::NodeId;

use crate::ring::{Point, Ring};

/// An immutable snapshot of a [`Ring`] with O(1) expected lookups, at about 16 bytes per token. Rebuild it
/// after the ring changes.
///
/// The circle is divided into equal buckets, about one per token. A lookup jumps to the first token at or
/// after the start of its bucket and scans forward, usually reading a single entry.
#[derive(Clone, Debug)]
pub struct RingTable {
    /// The tokens in order, then a sentinel at `u64::MAX` for the first token's node, which handles
    /// wrap-around.
    entries: Box<[Entry]>,
    /// For each bucket, the index of the first entry at or after its start; one extra element ends the list.
    starts: Box<[u32]>,
    /// A point's bucket is `point >> shift`.
    shift: u32,
    nodes: Box<[NodeId]>,
}

/// A token and its member index, packed into 12 bytes so that a lookup has one cache miss instead of two.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
struct Entry {
    token_low: u32,
    token_high: u32,
    node: u32,
}

impl Entry {
    fn new(token: u64, node: u32) -> Entry {
        Entry { token_low: token as u32, token_high: (token >> 32) as u32, node }
    }

    #[inline]
    fn token(self) -> u64 {
        u64::from(self.token_high) << 32 | u64::from(self.token_low)
    }
}

impl RingTable {
    /// Builds the table for `ring`, or returns `None` if the ring is empty. O(tokens).
    #[must_use]
    pub fn new(ring: &Ring) -> Option<RingTable> {
        let (_, first_node) = ring.tokens.first_key_value()?;
        let bits = usize::BITS - (ring.tokens.len() - 1).leading_zeros();
        let bits = bits.clamp(1, 31);
        let shift = 64 - bits;
        let mut entries: Vec<Entry> = Vec::with_capacity(ring.tokens.len() + 1);
        let mut starts = Vec::with_capacity((1 << bits) + 1);
        for (token, node) in &ring.tokens {
            while starts.len() as u64 <= token >> shift {
                starts.push(entries.len() as u32);
            }
            entries.push(Entry::new(*token, *node));
        }
        while starts.len() <= 1 << bits {
            starts.push(entries.len() as u32);
        }
        entries.push(Entry::new(u64::MAX, *first_node));
        assert!(starts.len() == (1 << bits) + 1, "each bucket has a start index");
        assert!(entries.len() == ring.tokens.len() + 1, "each token has its entry");
        let nodes = ring.members.iter().map(|member| member.node).collect();
        Some(RingTable { entries: entries.into(), starts: starts.into(), shift, nodes })
    }

    /// Returns the node that owns `point`, as [`Ring::owner`] does.
    #[must_use]
    #[inline]
    pub fn owner(&self, point: Point) -> NodeId {
        self.nodes[self.index(point) as usize]
    }

    /// Returns the index in [`Ring::members`] of the node that owns `point`.
    #[must_use]
    #[inline]
    pub fn index(&self, point: Point) -> u32 {
        let mut at = self.starts[(point.0 >> self.shift) as usize] as usize;
        // The sentinel ends the scan for every point.
        while self.entries[at].token() < point.0 {
            at += 1;
        }
        self.entries[at].node
    }

    /// Returns the table's heap usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.entries) + size_of_val(&*self.starts) + size_of_val(&*self.nodes)
    }
}
