//! Conflict-free replicated data types (CRDTs) with delta mutations.
//!
//! Each replica updates its copy without coordination. Replicas that have received the same updates, in any
//! order and any number of times, are equal. Choose a CRDT when writes must succeed during a network
//! partition and one of the conflict rules below suits the data. It cannot enforce a global constraint such
//! as a non-negative balance; use `keypact-coordination` for that.
//!
//! # Main items
//!
//! | type | value | concurrent updates |
//! |---|---|---|
//! | [`GCounter`] | a sum that only grows | all are counted |
//! | [`PnCounter`] | a sum that grows and shrinks | all are counted |
//! | [`LwwRegister`] | one value | the latest hybrid timestamp wins, and the others are lost |
//! | [`MvRegister`] | all concurrently written values | all are kept |
//! | [`EnableWinsFlag`], [`DisableWinsFlag`] | a boolean | enable wins; disable wins |
//! | [`OrSet`] | a set | add wins over remove |
//! | [`OrMap`] | a map of nested CRDTs | an update wins over the removal of its key |
//! | [`Sequence`] | a list or a text | all insertions are kept, and do not interleave |
//! | [`SortedSet`] | members with scores | the latest assignment wins, and increments add up |
//! | [`HyperLogLog`] | an estimate of distinct elements | all are counted, each element once |
//!
//! [`SortedSet`], [`Score`] and [`Decimal`] need the `decimal` feature, which adds a big-integer library.
//!
//! # Example
//!
//! A mutation updates the local state and returns a *delta*, which the other replicas
//! [apply](Lattice::apply). Deltas may be duplicated and reordered, and [`Lattice::delta_since`] recovers
//! lost ones.
//!
//! ```
//! use keypact_crdt::{Lattice, OrSet, ReplicaId};
//!
//! let (here, there) = (ReplicaId(1), ReplicaId(2));
//! let mut ours: OrSet<String> = OrSet::default();
//! let mut theirs = ours.clone();
//!
//! let added = ours.add("milk".into(), here);
//! theirs.apply(added.clone());
//! // Concurrently, one side removes it and the other adds it again.
//! let removed = theirs.remove("milk", there);
//! let again = ours.add("milk".into(), here);
//! ours.apply(removed);
//! theirs.apply(again);
//! theirs.apply(added); // A late duplicate is harmless.
//! assert!(ours.contains("milk") && ours == theirs);
//! ```
//!
//! # Replica ids
//!
//! A replica numbers its events, and must never reuse a number under the same [`ReplicaId`]. Persist a delta
//! before sending it. A replica that has lost events that it already sent must return with a new id, or its
//! new events will be mistaken for duplicates.
//!
//! # Nested values
//!
//! The values of an [`OrMap`] are [`DotStore`](causal::DotStore)s:
//!
//! | store | acts as |
//! |---|---|
//! | [`Tally`] | a counter |
//! | [`Score`] | a fractional counter that can also be assigned |
//! | [`Latest`] | a last-writer-wins register |
//! | [`DotFunction`](causal::DotFunction) | a multi-value register |
//! | [`EnableWins`], [`DisableWins`] | a flag |
//! | [`DotMap`](causal::DotMap) of [`DotSet`](causal::DotSet) | a set |
//! | [`DotMap`](causal::DotMap) of any other store | a nested map |
//!
//! # Plumbing
//!
//! [`Delta`] and the rest of [`Lattice`] are for authors of anti-entropy protocols. [`causal`] has the parts
//! from which new types are built, and [`codec`] is needed only for custom key and value types.
#![no_std]

extern crate alloc;

pub mod causal;
pub mod codec;
mod counter;
#[cfg(any(test, feature = "decimal"))]
mod decimal;
mod delegate;
mod flag;
#[doc(hidden)]
pub mod hyperloglog;
mod lattice;
mod lww_register;
mod mv_register;
mod or_map;
mod position;
#[cfg(any(test, feature = "decimal"))]
mod score;
mod sequence;
#[cfg(test)]
mod tests;

pub use counter::{CounterFull, GCounter, PnCounter, Tally};
#[cfg(any(test, feature = "decimal"))]
pub use decimal::Decimal;
pub use flag::{DisableWins, DisableWinsFlag, EnableWins, EnableWinsFlag};
#[doc(inline)]
pub use hyperloglog::HyperLogLog;
pub use lattice::{Delta, Lattice};
pub use lww_register::{Latest, LwwRegister};
pub use mv_register::MvRegister;
pub use or_map::{OrMap, OrSet};
pub use position::Position;
#[cfg(any(test, feature = "decimal"))]
pub use score::{Score, SortedSet};
pub use sequence::{Elements, Sequence};

/// Replica ids, dots, causal contexts and hybrid clocks, re-exported from `keypact-ordering`.
pub use keypact_ordering::clock::{self, ReplicaId};
/// Re-exported for [`protocol::Wire`], the encoding of states and deltas, and for [`protocol::bytes`].
pub use keypact_protocol as protocol;
