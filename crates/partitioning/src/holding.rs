//! A node's record of the slices it holds, which fences requests while ownership moves.
//!
//! ```text
//!   source   Serving ──give──▶ Giving ──release──▶ (removed)
//!   target   (absent) ──take──▶ Taken ──activate(version)──▶ Serving
//! ```
//!
//! No node serves the slice between `give` and `activate`. The source stops serving first. The catalog
//! switches its map only after the target has stored all the data durably, and the target starts serving only
//! after it learns of the switch. Hence at most one node serves a position at any map version.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Plant, Wire, planted};

use crate::codec;
use crate::slice::{Position, Slice};

/// Identifies one step of one rebalancing plan.
///
/// A map's plans run one at a time under increasing numbers, so the plan number is a fencing token: a move of
/// an older plan is stale.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MoveId {
    /// The plan's number.
    pub plan: u64,
    /// The step's index in the plan, from 0.
    pub step: u32,
}

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.plan, self.step)
    }
}

/// The state of a slice on a node that holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldingState {
    /// The node owns the slice and serves requests for it.
    Serving,
    /// The node has stopped serving the slice, which this move transfers to another node.
    Giving(MoveId),
    /// The node received the slice in this move, and does not serve it until the map has switched.
    Taken(MoveId),
}

/// A slice that a node holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holding<B> {
    /// The positions held.
    pub slice: Slice<B>,
    /// A map version from which this node has owned the whole slice; 0 until a received slice is activated.
    /// Any previous owner of a part of it has a lower version, and any later owner a higher one.
    pub since: u64,
    /// Whether the slice is served, outgoing or incoming.
    pub state: HoldingState,
}

/// The slices that one node holds, and their transfer states.
///
/// Check [`serves`](Self::serves) for every request. To move a slice, the source calls [`give`](Self::give)
/// and the target [`take`](Self::take). Once the map has switched, the target calls
/// [`activate`](Self::activate) and the source [`release`](Self::release).
///
/// Persist each change before acknowledging it. Duplicate messages and restarts are safe: repeating an
/// operation changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holdings<B> {
    /// Sorted by lower bound.
    held: Vec<Holding<B>>,
    /// The highest plan number in which this node took part.
    newest_plan: u64,
    /// The maximum length of `held`.
    limit: usize,
}

/// Why an operation on [`Holdings`] was rejected. The holdings are unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldingError {
    /// The node has already taken part in a newer plan.
    StalePlan,
    /// The node does not serve the whole slice, so it cannot transfer it.
    NotServed,
    /// The slice overlaps one that the node already holds.
    Held,
    /// The operation would exceed the limit on the number of slices.
    Full,
}

impl fmt::Display for HoldingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HoldingError::StalePlan => "the move is of a plan that is over; nothing changed",
            HoldingError::NotServed => "the slice is not served here; nothing changed",
            HoldingError::Held => "the slice overlaps one that is already held; nothing changed",
            HoldingError::Full => "too many slices are held; nothing changed",
        })
    }
}

impl core::error::Error for HoldingError {}

impl<B: Position> Holdings<B> {
    /// Creates an empty table of at most `limit` slices. The limit is capped at 2^20, the longest encodable
    /// list.
    #[must_use]
    pub fn new(limit: usize) -> Holdings<B> {
        Holdings { held: Vec::new(), newest_plan: 0, limit: limit.min(codec::LIST_LIMIT) }
    }

    /// Creates the table of a node that serves `slices` from map version `since`, usually the initial map's.
    /// `limit` is as in [`Holdings::new`].
    ///
    /// # Errors
    /// [`HoldingError::Full`] if there are too many slices; [`HoldingError::Held`] if two overlap.
    pub fn begin(
        slices: impl IntoIterator<Item = Slice<B>>,
        since: u64,
        limit: usize,
    ) -> Result<Holdings<B>, HoldingError> {
        let mut holdings = Holdings::new(limit);
        for slice in slices {
            holdings.admit(&slice)?;
            holdings.insert(Holding { slice, since, state: HoldingState::Serving });
        }
        Ok(holdings)
    }

    /// Returns all held slices, served or not, sorted by lower bound.
    #[must_use]
    pub fn held(&self) -> &[Holding<B>] {
        &self.held
    }

    /// If this node serves `position`, returns the [`Holding::since`] version of the slice that contains it.
    /// O(log held).
    #[must_use]
    pub fn serves(&self, position: &B) -> Option<u64> {
        let after = self.held.partition_point(|holding| holding.slice.low <= *position);
        let holding = self.held[..after]
            .iter()
            .rev()
            .take(2)
            .find(|holding| holding.slice.contains(position) && is_served(holding))?;
        assert!(holding.slice.low <= *position, "the slice starts at or before the position");
        Some(holding.since)
    }

    /// Returns whether this node serves every position of `slice`. Check this before a range query, because a
    /// partial answer would look complete.
    #[must_use]
    pub fn serves_all(&self, slice: &Slice<B>) -> bool {
        if planted(Plant::RangeAnsweredInPart) {
            return self.serves(&slice.low).is_some();
        }
        let mut open = Some(slice.low.clone());
        for holding in self.held.iter().filter(|holding| is_served(holding)) {
            let Some(from) = &open else { break };
            if holding.slice.contains(from) {
                open = holding.slice.high.clone();
                if open.as_ref().is_some_and(|end| slice.high.as_ref().is_some_and(|high| end >= high)) {
                    open = None;
                }
                if open.is_none() {
                    return true;
                }
            }
        }
        false
    }

    /// Stops serving `slice` so that move `id` can transfer it, splitting held slices at its bounds if
    /// necessary. Does nothing if that move is already in progress.
    ///
    /// # Errors
    /// [`HoldingError::StalePlan`]; [`HoldingError::NotServed`] unless all of `slice` is served;
    /// [`HoldingError::Full`] if the splits would exceed the limit.
    pub fn give(&mut self, id: MoveId, slice: &Slice<B>) -> Result<(), HoldingError> {
        self.admit_plan(id)?;
        if self.held.iter().any(|holding| holding.state == HoldingState::Giving(id)) {
            return Ok(());
        }
        if !self.serves_all(slice) {
            return Err(HoldingError::NotServed);
        }
        // Only a bound inside a held slice adds an entry, so a full node can still transfer whole slices.
        let cuts = [Some(slice.low()), slice.high()]
            .into_iter()
            .flatten()
            .filter(|at| self.is_inside_served_slice(at));
        if self.held.len() + cuts.count() > self.limit {
            return Err(HoldingError::Full);
        }
        self.cut(slice.low());
        if let Some(high) = slice.high() {
            self.cut(high);
        }
        let given = self
            .held
            .iter_mut()
            .filter(|holding| holding.state == HoldingState::Serving && slice.contains(&holding.slice.low));
        let mut count = 0;
        for holding in given {
            holding.state = HoldingState::Giving(id);
            count += 1;
        }
        assert!(count > 0, "a served slice consists of held slices");
        self.newest_plan = id.plan;
        Ok(())
    }

    /// Records that move `id` delivered `slice`, which is not served until [`Holdings::activate`]. Returns
    /// `true` if the slice was added, and `false` for a duplicate, even one that arrives after activation.
    ///
    /// # Errors
    /// [`HoldingError::StalePlan`]; [`HoldingError::Held`] if `slice` overlaps another held slice;
    /// [`HoldingError::Full`].
    pub fn take(&mut self, id: MoveId, slice: &Slice<B>) -> Result<bool, HoldingError> {
        self.admit_plan(id)?;
        let mut overlapping = self.held.iter().filter(|holding| holding.slice.intersection(slice).is_some());
        if let Some(first) = overlapping.next() {
            let again = match first.state {
                HoldingState::Taken(earlier) => earlier == id,
                // A plan moves each position once, so a slice served under this plan came from this move.
                HoldingState::Serving => self.newest_plan == id.plan && first.slice.covers(slice),
                HoldingState::Giving(_) => false,
            };
            return if again { Ok(false) } else { Err(HoldingError::Held) };
        }
        drop(overlapping);
        self.admit(slice)?;
        self.insert(Holding { slice: slice.clone(), since: 0, state: HoldingState::Taken(id) });
        self.newest_plan = id.plan;
        assert!(self.serves(slice.low()).is_none(), "a received slice is not served before activation");
        Ok(true)
    }

    /// Starts serving the slice received in move `id`, which the map assigns to this node as of `version`,
    /// and merges adjacent served slices. Returns `false` if no slice awaits that activation. O(held).
    ///
    /// This is accepted even after a later plan has started, since no node serves the slice until then.
    pub fn activate(&mut self, id: MoveId, version: u64) -> bool {
        let mut changed = false;
        for holding in &mut self.held {
            if holding.state == HoldingState::Taken(id) {
                holding.since = version;
                holding.state = HoldingState::Serving;
                changed = true;
            }
        }
        if changed {
            self.merge_adjacent();
        }
        changed
    }

    /// Merges adjacent served slices. Otherwise the splits of successive moves would fill the table, and
    /// every further plan would be rejected.
    ///
    /// The merged slice takes the highest `since`. No other owner of any part shares that version: a previous
    /// owner has a lower one, and a later owner needs a future switch, so it gets a higher one.
    fn merge_adjacent(&mut self) {
        self.held.dedup_by(|right, left| {
            let are_served = left.state == HoldingState::Serving && right.state == HoldingState::Serving;
            let meet = are_served && left.slice.high.as_ref() == Some(&right.slice.low);
            if meet {
                left.slice.high = right.slice.high.take();
                left.since = left.since.max(right.since);
            }
            meet
        });
    }

    /// Removes and returns the slices given up in move `id`; the caller may then delete their keys. Call this
    /// only after the map has switched to the new owner.
    pub fn release(&mut self, id: MoveId) -> Vec<Slice<B>> {
        let before = self.held.len();
        let mut gone = Vec::new();
        self.held.retain(|holding| {
            let goes = holding.state == HoldingState::Giving(id);
            if goes {
                gone.push(holding.slice.clone());
            }
            !goes
        });
        assert!(self.held.len() + gone.len() == before, "only the transferred slices are removed");
        gone
    }

    fn admit_plan(&self, id: MoveId) -> Result<(), HoldingError> {
        if id.plan < self.newest_plan { Err(HoldingError::StalePlan) } else { Ok(()) }
    }

    fn admit(&self, slice: &Slice<B>) -> Result<(), HoldingError> {
        if self.held.len() >= self.limit {
            return Err(HoldingError::Full);
        }
        let held = self.held.iter().any(|holding| holding.slice.intersection(slice).is_some());
        if held { Err(HoldingError::Held) } else { Ok(()) }
    }

    fn insert(&mut self, holding: Holding<B>) {
        let at = self.held.partition_point(|held| held.slice.low < holding.slice.low);
        self.held.insert(at, holding);
        assert!(self.held.len() <= self.limit, "the caller checked the limit");
    }

    /// Returns whether a served slice contains `at` other than as its lower bound.
    fn is_inside_served_slice(&self, at: &B) -> bool {
        let is_inside = |holding: &Holding<B>| holding.slice.contains(at) && holding.slice.low != *at;
        self.held.iter().any(|holding| holding.state == HoldingState::Serving && is_inside(holding))
    }

    /// Splits the served slice that contains `at`, unless `at` is already a boundary.
    fn cut(&mut self, at: &B) {
        let Some(index) = self
            .held
            .iter()
            .position(|holding| holding.state == HoldingState::Serving && holding.slice.contains(at))
        else {
            return;
        };
        let holding = &mut self.held[index];
        if let Some((left, right)) = holding.slice.split(at) {
            holding.slice = left;
            let right = Holding { slice: right, since: holding.since, state: holding.state };
            self.held.insert(index + 1, right);
            assert!(self.held.len() <= self.limit, "the caller checked that the split fits the limit");
        }
    }

    /// Checks the table's invariants. O(held).
    ///
    /// # Panics
    /// If the table is unsorted or exceeds its limit.
    pub fn assert_invariants(&self) {
        assert!(self.held.len() <= self.limit, "the table is bounded");
        let sorted = self.held.windows(2).all(|pair| pair[0].slice.low <= pair[1].slice.low);
        assert!(sorted, "the table is sorted");
    }
}

fn is_served<B>(holding: &Holding<B>) -> bool {
    match holding.state {
        HoldingState::Serving => true,
        HoldingState::Giving(_) => planted(Plant::GiverServesOn),
        HoldingState::Taken(_) => false,
    }
}

impl<B: Position> Wire for Holdings<B> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.newest_plan.to_le_bytes());
        codec::push_len(self.limit, out);
        codec::push_len(self.held.len(), out);
        for holding in &self.held {
            holding.slice.encode_to(out);
            out.extend_from_slice(&holding.since.to_le_bytes());
            let (kind, id) = match holding.state {
                HoldingState::Serving => (0, MoveId { plan: 0, step: 0 }),
                HoldingState::Giving(id) => (1, id),
                HoldingState::Taken(id) => (2, id),
            };
            out.push(kind);
            out.extend_from_slice(&id.plan.to_le_bytes());
            out.extend_from_slice(&id.step.to_le_bytes());
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Holdings<B>, DecodeError> {
        let newest_plan = codec::u64(&mut bytes)?;
        let limit = codec::u32(&mut bytes)? as usize;
        let count = codec::len(&mut bytes)?;
        let mut held: Vec<Holding<B>> = Vec::new();
        for _ in 0..count {
            let slice = Slice::decode_from(&mut bytes)?;
            let since = codec::u64(&mut bytes)?;
            let kind = codec::byte(&mut bytes)?;
            let id = MoveId { plan: codec::u64(&mut bytes)?, step: codec::u32(&mut bytes)? };
            let state = match kind {
                0 => HoldingState::Serving,
                1 => HoldingState::Giving(id),
                2 => HoldingState::Taken(id),
                _ => return Err(DecodeError::new("a holding's state")),
            };
            if held.last().is_some_and(|last| last.slice.low > slice.low) {
                return Err(DecodeError::new("holdings in order"));
            }
            held.push(Holding { slice, since, state });
        }
        codec::end(&bytes)?;
        if held.len() > limit || limit > codec::LIST_LIMIT {
            return Err(DecodeError::new("no more holdings than the limit"));
        }
        Ok(Holdings { held, newest_plan, limit })
    }
}
