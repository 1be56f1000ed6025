//! Dot stores, the building blocks of causal CRDTs.
//!
//! P. Almeida, A. Shoker, C. Baquero, "Delta State Replicated Data Types", 2018, section 7.2 and figure 7:
//! dot set, dot function, dot map.

use core::fmt::Debug;

use alloc::vec::Vec;

use keypact_ordering::clock::{Dot, DotContext};
use keypact_protocol::DecodeError;

use crate::codec::Reader;

/// A container of live dots, optionally with values. A dot that is in the causal context but not in the store
/// has been removed.
///
/// In a delta, a map may also contain *hints*: keys without dots, which mark where dots were removed.
pub trait DotStore: Clone + Default + PartialEq + Debug {
    /// Whether the store has no dots and no hints.
    fn is_bottom(&self) -> bool;

    /// Calls `visit` for each live dot.
    fn for_each_dot(&self, visit: &mut dyn FnMut(Dot));

    /// Joins `other` into this store. A dot survives if both stores have it, or if one has it and the other
    /// side's context does not. Returns whether a live dot was added or removed.
    fn join(&mut self, other: Self, sides: &Sides<'_>) -> bool;

    /// Removes the dots that are in `seen`, like a join with an empty store of that context, and returns
    /// whether there were any. With `hints`, emptied keys are kept.
    fn drop_seen(&mut self, seen: &DotContext, hints: bool) -> bool;

    /// A store with the same keys and no dots: the delta that removes everything in this one.
    fn emptied(&self) -> Self;

    /// A copy of the store without the dots that are in `seen`.
    fn unseen(&self, seen: &DotContext) -> Self;

    /// Splits the store into pieces of at most `bytes_max` encoded bytes, and passes each to `part`. An
    /// indivisible piece may be larger.
    fn split(self, bytes_max: usize, part: &mut dyn FnMut(Self));

    /// Appends the store's encoding to `out`.
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes the output of [`DotStore::put`]. `hints` allows keys without dots, as in deltas.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    fn take(input: &mut Reader, hints: bool) -> Result<Self, DecodeError>;

    /// The number of bytes that [`DotStore::put`] writes.
    fn encoded_len(&self) -> usize;
}

/// The causal contexts and options for a [`DotStore::join`].
#[derive(Clone, Copy, Debug)]
pub struct Sides<'a> {
    /// The causal context of the store being updated.
    pub ours: &'a DotContext,
    /// The causal context of the incoming store.
    pub theirs: &'a DotContext,
    /// Whether the incoming context may remove dots under keys that its store does not list. It is `false`
    /// for a mutation's delta, which lists every key that it touched.
    pub whole: bool,
    /// Whether to keep keys without dots. It is `true` when joining deltas, in which such keys mark removals.
    pub hints: bool,
}
