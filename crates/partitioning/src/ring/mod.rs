//! Consistent hashing. Each node owns several *tokens* (virtual nodes) on a circle of 2^64 points, and a key
//! belongs to the first token at or after its hash, wrapping around at the end.
//!
//! When one of N nodes joins or leaves, about 1/N of the keys move, all to or from that node. Random tokens
//! give uneven shares: with 1,000 nodes of 128 tokens each, the largest share is about 1.3 times the mean.
//! With [`Tokens::Allocated`], a joining node instead takes its exact share from the most loaded nodes.
//!
//! [`Ring`] tracks membership, and [`RingTable`] speeds up lookups.
//!
//! ```text
//!         0 ──▶ ... prev ─────────────┬─ token t of node n ─▶ ... ─▶ 2^64
//!                        (prev, t]: n │
//! ```
//!
//! Sources: Karger et al. 1997; for virtual nodes and preference lists, Dynamo (DeCandia et al. 2007, sections
//! 4.2, 4.3 and 6.2). Unlike Dynamo, token allocation evens out the shares without fixed equal partitions (its
//! strategy 3) or later rebalancing.

mod allocate;
mod lookup;
mod preference;
mod wire;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Plant, planted};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::codec;
use crate::map::{Map, MapError};
use crate::member::Member;
use crate::slice::{Position, Slice};

pub use lookup::RingTable;
pub use preference::Preference;

/// A position on the hash ring, which has 2^64 points.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point(pub u64);

impl Point {
    /// Hashes `key` onto the ring with XXH3. The whole key is hashed; hash tags have no effect.
    #[must_use]
    #[inline]
    pub fn of(key: &[u8]) -> Point {
        Point(xxh3_64(key))
    }
}

impl fmt::Debug for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Position for Point {
    fn first() -> Point {
        Point(0)
    }

    fn next(&self) -> Option<Point> {
        self.0.checked_add(1).map(Point)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn decode(bytes: &mut Bytes) -> Result<Point, DecodeError> {
        codec::u64(bytes).map(Point)
    }
}

/// The strategy for placing a node's tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tokens {
    /// Each token is a hash of the seed, the node and the token's index. Barring collisions, the ring does
    /// not depend on the order of joins, but shares are uneven.
    Random,
    /// Tokens are placed to take the node's share from the most loaded members. Shares are nearly even, but
    /// the ring depends on the order of joins and leaves.
    Allocated,
}

/// The configuration of a [`Ring`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RingConfig {
    /// The number of tokens per unit of a member's weight; 0 is treated as 1. Default: 128.
    pub tokens_per_weight: u32,
    /// The token placement strategy. Default: [`Tokens::Allocated`].
    pub tokens: Tokens,
    /// The seed for token positions. Nodes that compute the same ring must use the same seed.
    pub seed: u64,
    /// The maximum number of tokens in the ring. Default: 2^20.
    pub tokens_max: usize,
}

impl Default for RingConfig {
    fn default() -> RingConfig {
        RingConfig { tokens_per_weight: 128, tokens: Tokens::Allocated, seed: 0, tokens_max: 1 << 20 }
    }
}

/// Why a membership change was rejected. The ring is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RingError {
    /// The node is already a member, or is listed twice.
    Present(NodeId),
    /// The node is not a member.
    Absent(NodeId),
    /// The node has weight 0, so it would get no tokens.
    NoWeight(NodeId),
    /// The ring would exceed [`RingConfig::tokens_max`].
    Full,
}

impl fmt::Display for RingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RingError::Present(node) => write!(f, "{node} is in the ring already; nothing changed"),
            RingError::Absent(node) => write!(f, "{node} is not in the ring; nothing changed"),
            RingError::NoWeight(node) => write!(f, "{node} has weight 0; nothing changed"),
            RingError::Full => f.write_str("the ring would exceed its token limit; nothing changed"),
        }
    }
}

impl core::error::Error for RingError {}

/// A consistent-hash ring: its members and their tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ring {
    config: RingConfig,
    members: Vec<Member>,
    /// Maps each token to its node's index in `members`.
    tokens: BTreeMap<u64, u32>,
}

impl Ring {
    /// Creates an empty ring.
    #[must_use]
    pub fn new(config: RingConfig) -> Ring {
        Ring { config, members: Vec::new(), tokens: BTreeMap::new() }
    }

    /// Creates a ring by joining `members` in the order given.
    ///
    /// # Errors
    /// As [`Ring::join`].
    pub fn of(config: RingConfig, members: &[Member]) -> Result<Ring, RingError> {
        let mut ring = Ring::new(config);
        if config.tokens == Tokens::Allocated {
            ring.admit_all(members)?;
            allocate::join_all(&mut ring, members);
        } else {
            for member in members {
                ring.join(*member)?;
            }
        }
        Ok(ring)
    }

    /// Returns the ring's configuration.
    #[must_use]
    pub fn config(&self) -> &RingConfig {
        &self.config
    }

    /// Returns the members in the order in which they joined.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns every token with its node, in ascending order of position.
    pub fn tokens(&self) -> impl Iterator<Item = (Point, NodeId)> {
        self.tokens.iter().map(|(token, index)| (Point(*token), self.members[*index as usize].node))
    }

    /// Returns the number of tokens, not of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Returns whether the ring has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Adds `member`. Keys move only to the new member, never between existing ones.
    ///
    /// Costs O(its tokens * log tokens) with random tokens, and O(tokens) with allocated ones.
    ///
    /// # Errors
    /// [`RingError::Present`], [`RingError::NoWeight`], [`RingError::Full`].
    pub fn join(&mut self, member: Member) -> Result<(), RingError> {
        self.admit_all(&[member])?;
        let before = self.tokens.len();
        match self.config.tokens {
            Tokens::Random => self.join_at_random(member),
            Tokens::Allocated => allocate::join_all(self, &[member]),
        }
        assert!(self.tokens.len() == before + self.tokens_of(&member), "a node gets all of its tokens");
        Ok(())
    }

    /// Removes `node` and its tokens. Only that node's keys move. O(tokens).
    ///
    /// # Errors
    /// [`RingError::Absent`] if it is not a member.
    pub fn leave(&mut self, node: NodeId) -> Result<(), RingError> {
        let gone = self.index(node).ok_or(RingError::Absent(node))?;
        self.members.remove(gone as usize);
        self.tokens.retain(|_, index| *index != gone);
        for index in self.tokens.values_mut().filter(|index| **index > gone) {
            *index -= 1;
        }
        assert!(
            self.tokens.values().all(|index| (*index as usize) < self.members.len()),
            "every token belongs to a member"
        );
        Ok(())
    }

    fn index(&self, node: NodeId) -> Option<u32> {
        self.members.iter().position(|member| member.node == node).map(|at| at as u32)
    }

    fn tokens_of(&self, member: &Member) -> usize {
        member.weight as usize * self.config.tokens_per_weight.max(1) as usize
    }

    fn admit_all(&self, joining: &[Member]) -> Result<(), RingError> {
        let mut tokens = self.tokens.len();
        let mut known: Vec<NodeId> = self.members.iter().chain(joining).map(|member| member.node).collect();
        known.sort_unstable();
        if let Some(twice) = known.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(RingError::Present(twice[0]));
        }
        for member in joining {
            if member.weight == 0 {
                return Err(RingError::NoWeight(member.node));
            }
            tokens = tokens.saturating_add(self.tokens_of(member));
        }
        if tokens > self.config.tokens_max { Err(RingError::Full) } else { Ok(()) }
    }

    fn join_at_random(&mut self, member: Member) {
        let index = self.members.len() as u32;
        self.members.push(member);
        if planted(Plant::TokensDependOnCount) {
            return self.redraw();
        }
        self.draw(index, self.config.seed);
    }

    fn draw(&mut self, index: u32, seed: u64) {
        let member = self.members[index as usize];
        for number in 0..self.tokens_of(&member) as u64 {
            let mut text = [0; 16];
            text[..8].copy_from_slice(&member.node.0.to_le_bytes());
            text[8..].copy_from_slice(&number.to_le_bytes());
            let token = xxh3_64_with_seed(&text, seed);
            self.place(token, index);
        }
    }

    /// An injected bug: recomputes all tokens with a seed that depends on the number of members.
    fn redraw(&mut self) {
        self.tokens.clear();
        let seed = self.config.seed.wrapping_add(self.members.len() as u64);
        for index in 0..self.members.len() as u32 {
            self.draw(index, seed);
        }
    }

    /// Inserts a token for member `index` at `token`, or at the next free point after a collision.
    fn place(&mut self, mut token: u64, index: u32) {
        let before = self.tokens.len();
        while self.tokens.contains_key(&token) {
            token = token.wrapping_add(1);
        }
        self.tokens.insert(token, index);
        assert!(self.tokens.len() == before + 1, "no token is overwritten");
    }

    /// Returns the node with the first token at or after `point`, wrapping around, or `None` if the ring is
    /// empty. O(log tokens); [`RingTable`] is faster.
    #[must_use]
    pub fn owner(&self, point: Point) -> Option<NodeId> {
        let at_or_after = self.tokens.range(point.0..).next();
        let found = match at_or_after {
            Some(found) => Some(found),
            // Past the last token, wrap around to the first.
            None if planted(Plant::RingDoesNotWrap) => self.tokens.last_key_value(),
            None => self.tokens.first_key_value(),
        };
        found.map(|(_, index)| self.members[*index as usize].node)
    }

    /// Returns the fraction of the circle that each member owns, in the order of [`Ring::members`].
    #[must_use]
    pub fn shares(&self) -> Vec<f64> {
        let shares = allocate::owned(self);
        let circle = (1u128 << 64) as f64;
        shares.iter().map(|share| *share as f64 / circle).collect()
    }

    /// Converts the ring to a partition map at `version`. Each arc is assigned its preference list of up to
    /// `replicas` nodes ([`Ring::preference`]), and adjacent arcs with equal lists are merged.
    ///
    /// # Errors
    /// [`MapError::NotCovered`] if the ring is empty; [`MapError::Replicas`] if `replicas` is 0.
    pub fn map(&self, version: u64, replicas: usize) -> Result<Map<Point>, MapError> {
        let Some((last, _)) = self.tokens.last_key_value() else { return Err(MapError::NotCovered) };
        if replicas == 0 {
            return Err(MapError::Replicas);
        }
        let list = |point: u64| self.preference(Point(point), replicas).nodes;
        let mut lows = Vec::with_capacity(self.tokens.len() + 1);
        let mut low = Some(Point(0));
        for token in self.tokens.keys() {
            // A token's arc starts just after the previous token, and the first arc at 0.
            if let Some(low) = low {
                lows.push((low, list(*token)));
            }
            low = Point(*token).next();
        }
        if let Some(low) = low {
            assert!(low.0 > *last, "the wrapping arc starts after the last token");
            lows.push((low, list(low.0)));
        }
        Ok(Map::from_lows(version, lows)?.coalesced())
    }

    /// Measures how much of the circle has a different owner in `after` than in this ring. `changed` is the
    /// node that joined or left. Replicas other than the owner are ignored.
    #[must_use]
    pub fn moved(&self, after: &Ring, changed: NodeId) -> Moved {
        let mut moved = Moved { share: 0.0, elsewhere: 0.0 };
        let mut bounds: Vec<u64> = self.tokens.keys().chain(after.tokens.keys()).copied().collect();
        bounds.sort_unstable();
        bounds.dedup();
        let Some(last) = bounds.last().copied() else { return moved };
        let mut before = last;
        for bound in bounds {
            // A single token owns the whole circle.
            let len = match bound.wrapping_sub(before) {
                0 => (1u128 << 64) as f64,
                len => len as f64,
            };
            let (from, to) = (self.owner(Point(bound)), after.owner(Point(bound)));
            if from != to {
                let share = len / (1u128 << 64) as f64;
                moved.share += share;
                if from != Some(changed) && to != Some(changed) {
                    moved.elsewhere += share;
                }
            }
            before = bound;
        }
        moved
    }
}

/// The ownership change between two rings, from [`Ring::moved`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Moved {
    /// The fraction of the circle whose owner changed.
    pub share: f64,
    /// The fraction of the circle that moved between nodes other than the one that joined or left. Consistent
    /// hashing keeps this at 0.
    pub elsewhere: f64,
}

/// Returns the length of the arc `(previous, token]`. Equal ends mean the whole circle.
pub(crate) fn arc_len(previous: u64, token: u64) -> u128 {
    match token.wrapping_sub(previous) {
        0 => 1 << 64,
        len => u128::from(len),
    }
}

/// Returns the whole circle as one slice.
#[must_use]
pub fn circle() -> Slice<Point> {
    Slice::whole()
}
