//! The traits that every CRDT implements, and their guarantees to an anti-entropy protocol.

use core::fmt::Debug;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_protocol::Wire;

/// The state of a delta CRDT, which forms a join-semilattice: any two states have a least upper bound, their
/// *join*. Replicas that have joined the same states are equal, regardless of order and repetition.
///
/// # Laws
///
/// Let `a + b` be `a` after `a.merge(b)`. Property tests check these laws for every type:
///
/// 1. Join is commutative, associative and idempotent: `a + b = b + a`, `(a + b) + c = a + (b + c)`,
///    `a + a = a`.
/// 2. Mutations are inflationary: `a + m(a) = m(a)`.
/// 3. Deltas are equivalent to states: applying all of `a`'s deltas to `b`, in any order, gives `b + a`.
/// 4. Applying joined deltas equals applying them one by one.
///
/// # Guarantees for anti-entropy
///
/// - A delta carries its own causal context, so deltas can be applied in any order.
/// - For a delta returned by a mutation, the cost of [`Lattice::apply`] depends on the delta's size, not the
///   state's.
/// - Every mutation that changes something, including a removal, is an *event* with one or more dots. It
///   appears in [`Delta::events`] of its delta, and in [`Lattice::version`] of every replica that applied it.
///   Replicas with equal versions are equal, and the difference between versions is what one of them lacks,
///   so versions serve as digests. [`LwwRegister`](crate::LwwRegister) has no events: its version is empty
///   and it is always sent in full.
/// - [`Lattice::delta_since`] catches up a replica whose missing deltas are no longer retained. Apply the
///   result only to a state that includes `seen`, because it conveys removals without repeating the removing
///   events that are in `seen`. A replica that lost its disk after asking must discard the reply.
/// - [`Delta::split`] divides a large delta. All parts except the last may be applied in any order, and do
///   not advance the version. *The last part must be applied last*, because it carries the events. In the
///   returned order, no entry appears to be missing temporarily.
/// - A version must reflect durable state. A replica that lost a delta in a crash must not advertise it. One
///   that lost an event of its own must not reuse its [`ReplicaId`](keypact_ordering::clock::ReplicaId).
pub trait Lattice: Clone + Default + PartialEq + Debug + Wire {
    /// The type that mutations return and replicas exchange.
    type Delta: Delta;

    /// Joins the full state `other` into this one. Returns whether this state changed.
    fn merge(&mut self, other: Self) -> bool;

    /// Joins `delta` into this state. Returns whether the state changed.
    fn apply(&mut self, delta: Self::Delta) -> bool;

    /// The set of events that this state has applied.
    fn version(&self) -> DotContext;

    /// A delta with everything that a state of version `seen` lacks; empty if it lacks nothing. Its size is
    /// that of the missing data plus a few bytes per other entry. O(state).
    fn delta_since(&self, seen: &DotContext) -> Self::Delta;

    /// The replicas that created at least one live dot in this state. Other replicas appear only in the
    /// causal context. Types without removal return every replica in their version. O(state).
    fn living(&self) -> BTreeSet<ReplicaId> {
        self.version().spans().map(|span| span.replica).collect()
    }

    /// Garbage-collects the removed events of `replica` from the version and causal context. Call it only
    /// once no peer can still send those events, because a late copy would resurrect them. It does nothing
    /// for types without removal.
    fn forget(&mut self, replica: ReplicaId) {
        let _ = replica;
    }

    /// Whether this state includes `other`, so that merging `other` would change nothing. It clones both
    /// states.
    fn covers(&self, other: &Self) -> bool {
        !self.clone().merge(other.clone())
    }
}

/// A fragment of a CRDT's state that can be sent and applied on its own. The default value is the empty
/// delta.
pub trait Delta: Clone + Default + PartialEq + Debug + Wire {
    /// Joins `other` into this delta, so that applying the result equals applying both. O(size of both).
    fn join(&mut self, other: Self);

    /// Whether the delta carries no updates.
    fn is_empty(&self) -> bool;

    /// The events that applying this delta adds to a state's version. They exclude the events that it merely
    /// supersedes.
    fn events(&self) -> DotContext;

    /// The size of the delta's encoding, in bytes.
    fn encoded_len(&self) -> usize;

    /// Splits the delta into deltas of at most `bytes_max` bytes that together are equivalent to it. The last
    /// must be applied last. A part exceeds the limit if a single value or the list of events does. An empty
    /// delta gives no parts.
    fn split(self, bytes_max: usize) -> Vec<Self> {
        let _ = bytes_max;
        if self.is_empty() { Vec::new() } else { Vec::from([self]) }
    }
}
