//! Causal CRDTs: a store of live dots, paired with one causal context.
//!
//! A *dot* is an event's unique id: a replica and a sequence number. The *causal context* is the set of all
//! dots that a state has observed. A dot that is also in the store is *live*; one that is only in the context
//! has been removed. A removal therefore needs no tombstone, and cannot affect an add that it has not
//! observed (*add wins*).
//!
//! ```text
//!         context {1:1..3 2:1}      replica 2 removes "a", having observed dot 1.1
//!  store  "a" ─▶ {1.1}              delta: context {1:1 2:2}, store "a" ─▶ {}
//!         "b" ─▶ {1.3 2.1}          after: context {1:1..3 2:1..2}, store "b" ─▶ {1.3 2.1}
//! ```
//!
//! Source: P. Almeida, A. Shoker, C. Baquero, "Delta State Replicated Data Types", 2018, section 7. The
//! differences are:
//!
//! - Every mutation, including a removal, has its own dot. A state tracks the events that it has applied (its
//!   version, a subset of the context), so equal versions imply equal states.
//! - A mutation's delta lists every key that it touched, including keys that it emptied. Applying it
//!   therefore visits only those keys, whereas the paper's join scans the whole map for removals.
//! - The context is always stored compactly, as ranges of dots.

mod dot_function;
mod dot_map;
mod dot_set;
mod event;
mod product;
mod sorted_map;
mod store;

pub use dot_function::DotFunction;
pub use dot_map::DotMap;
pub use dot_set::DotSet;
pub use event::Event;
pub use store::{DotStore, Sides};

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, DotContext, ReplicaId, Span, varint};
use keypact_protocol::{DecodeError, Plant, Wire, planted};

use crate::codec::Reader;
use crate::lattice::{Delta, Lattice};

/// A causal CRDT: a [`DotStore`] with the causal context of all events that it has observed.
/// [`OrSet`](crate::OrSet), [`OrMap`](crate::OrMap), [`MvRegister`](crate::MvRegister) and the flags are
/// aliases of it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Causal<S> {
    store: S,
    context: DotContext,
    /// The applied events, a subset of `context`. The context may also contain an event that is known to be
    /// superseded but has not arrived, so the events that it superseded are still unknown.
    version: DotContext,
}

impl<S: DotStore> Causal<S> {
    /// Creates an empty state.
    #[must_use]
    pub fn new() -> Causal<S> {
        Causal::default()
    }

    /// The live dots and their values.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The causal context: the dots of all observed events, live or removed.
    #[must_use]
    pub fn context(&self) -> &DotContext {
        &self.context
    }

    /// Applies one mutation on behalf of `replica`, and returns its delta. The closure receives the current
    /// store, returns the store's delta, and records in the [`Event`] which dots it supersedes. If it neither
    /// adds nor removes anything, the delta is empty and no dot is used.
    ///
    /// # Panics
    /// After 2^64 - 1 events of one replica.
    pub fn mutate(&mut self, replica: ReplicaId, mutate: impl FnOnce(&S, &mut Event) -> S) -> CausalDelta<S> {
        let mut event = Event::new(Dot::new(replica, self.context.max(replica) + 1));
        let store = mutate(&self.store, &mut event);
        let dot = event.dot();
        let Some(context) = event.into_context(&store) else { return CausalDelta::default() };
        assert!(context.contains(dot) && !self.context.contains(dot), "the event's dot is new");
        let mut delta = CausalDelta { store, context, events: DotContext::from_iter([dot]), whole: false };
        let changed = self.apply(delta.clone());
        assert!(changed, "a new event changes the state");
        if planted(Plant::RemoveWithoutContext) && live(&delta.store).is_empty() {
            delta.context = DotContext::from_iter([dot]);
        }
        delta
    }

    /// Joins another state's or delta's store, context and events into this state. Returns whether anything
    /// changed.
    fn join(&mut self, store: S, context: &DotContext, events: &DotContext, whole: bool) -> bool {
        let sides = Sides { ours: &self.context, theirs: context, whole, hints: false };
        let mut changed = self.store.join(store, &sides);
        changed |= extend_context(&mut self.context, context);
        assert!(self.context.contains_all(context), "the other context is included");
        if self.context.contains_all(events) {
            changed |= extend_context(&mut self.version, events);
        } else {
            // A seal arrived before its parts. Events outside the context cannot count as applied.
            changed |= extend_context(&mut self.version, &events.intersection(&self.context));
        }
        assert!(self.context.contains_all(&self.version), "the version is within the context");
        changed
    }
}

impl<S: DotStore> Lattice for Causal<S> {
    type Delta = CausalDelta<S>;

    fn merge(&mut self, other: Causal<S>) -> bool {
        if self.context.is_empty() {
            *self = other;
            return !self.context.is_empty();
        }
        self.join(other.store, &other.context, &other.version, true)
    }

    fn apply(&mut self, delta: CausalDelta<S>) -> bool {
        self.join(delta.store, &delta.context, &delta.events, delta.whole)
    }

    fn version(&self) -> DotContext {
        assert!(
            self.version.span_count() <= self.context.dot_count() as usize,
            "the version is within the context"
        );
        self.version.clone()
    }

    /// The delta's context omits the live dots in `seen`, so it leaves them alone. Every other dot in its
    /// context is either in its store or removed.
    fn delta_since(&self, seen: &DotContext) -> CausalDelta<S> {
        let events = self.version.difference(seen);
        if events.is_empty() {
            return CausalDelta::default();
        }
        let mut known: Vec<Dot> = Vec::new();
        self.store.for_each_dot(&mut |dot| {
            if seen.contains(dot) {
                known.push(dot);
            }
        });
        let mut context = self.context.difference(&known.into_iter().collect());
        if planted(Plant::GossipDeltaWithoutContext) {
            context = live(&self.store).difference(seen).union(&events);
        }
        assert!(context.contains_all(&events), "the missing events are in the delta's context");
        CausalDelta { store: self.store.unseen(seen), context, events, whole: true }
    }

    fn living(&self) -> BTreeSet<ReplicaId> {
        let mut living = BTreeSet::new();
        self.store.for_each_dot(&mut |dot| {
            living.insert(dot.replica);
        });
        living
    }

    fn forget(&mut self, replica: ReplicaId) {
        let names: DotContext = self.context.spans().filter(|span| span.replica == replica).collect();
        let dead = names.difference(&live(&self.store));
        self.context = self.context.difference(&dead);
        self.version = self.version.difference(&dead);
        assert!(self.context.contains_all(&self.version), "the version is within the context");
    }
}

/// A delta of a [`Causal`] state: the dots that some events created, with a context of those events and the
/// dots that they supersede.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CausalDelta<S> {
    store: S,
    context: DotContext,
    /// The events that applying this delta adds to the version. The last part of a split delta, its *seal*,
    /// has nothing else.
    events: DotContext,
    /// Whether the context may remove dots under keys that the store does not list, which requires a full
    /// scan.
    whole: bool,
}

impl<S: DotStore> CausalDelta<S> {
    /// The dots and values that the delta adds. In a map, keys without dots mark where it removes some.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The delta's causal context: the dots of its events and of everything that they supersede.
    #[must_use]
    pub fn context(&self) -> &DotContext {
        &self.context
    }

    /// Partitions the context and events for encoding.
    fn dot_sets(&self) -> DotSets {
        let observed = self.context.difference(&self.events);
        let sealed = self.events.difference(&self.context);
        let applied = self.events.difference(&sealed);
        assert!(self.context.contains_all(&applied), "only a seal's events are outside the context");
        assert!(!observed.meets(&applied), "the sets are disjoint");
        DotSets { applied, observed, sealed }
    }
}

/// A delta's context and events, as the three disjoint sets in which they are encoded.
struct DotSets {
    /// Dots in both the context and the events.
    applied: DotContext,
    /// Dots only in the context: superseded events, and all dots of a split delta's non-final parts.
    observed: DotContext,
    /// Dots only in the events, as in a seal.
    sealed: DotContext,
}

impl<S: DotStore> Delta for CausalDelta<S> {
    fn join(&mut self, other: CausalDelta<S>) {
        let sides = Sides { ours: &self.context, theirs: &other.context, whole: other.whole, hints: true };
        self.store.join(other.store, &sides);
        self.context.merge(&other.context);
        self.events.merge(&other.events);
        assert!(self.events.contains_all(&other.events), "a joined delta has the events of both");
        self.whole |= other.whole;
    }

    fn is_empty(&self) -> bool {
        self.context.is_empty() && self.events.is_empty()
    }

    fn events(&self) -> DotContext {
        self.events.clone()
    }

    fn encoded_len(&self) -> usize {
        let DotSets { applied, observed, sealed } = self.dot_sets();
        let optional = |dots: DotContext| if dots.is_empty() { 0 } else { dots.encoded_len() };
        1 + applied.encoded_len() + optional(observed) + optional(sealed) + self.store.encoded_len()
    }

    /// Returns the parts of the store, each with its live dots as context; then the removed dots; then the
    /// seal with the events.
    fn split(self, bytes_max: usize) -> Vec<CausalDelta<S>> {
        if self.is_empty() {
            return Vec::new();
        }
        if self.encoded_len() <= bytes_max {
            return Vec::from([self]);
        }
        let dead = self.context.difference(&live(&self.store));
        let mut parts = Vec::new();
        let part = |store, context, whole| CausalDelta { store, context, events: DotContext::new(), whole };
        // A dot takes at most 1.5 times as many bytes in the context as in the store.
        self.store.split(bytes_max * 3 / 8, &mut |store| {
            let context = live(&store);
            if !context.is_empty() {
                parts.push(part(store, context, false));
            }
        });
        parts.extend(chunks(&dead, bytes_max).map(|context| part(S::default(), context, true)));
        parts.push(CausalDelta { events: self.events, ..CausalDelta::default() });
        let (_, others) = parts.split_last().expect("the seal was just added");
        assert!(others.iter().all(|part| part.events.is_empty()), "only the seal has events");
        parts
    }
}

/// Splits a context into pieces whose deltas take at most `bytes_max` bytes, with at least one span each.
fn chunks(context: &DotContext, bytes_max: usize) -> impl Iterator<Item = DotContext> {
    let spans: Vec<Span> = context.spans().collect();
    // The overhead is the flags byte, an empty context, an empty store and the span count.
    let spans_max = (bytes_max.saturating_sub(1 + 1 + 1 + varint::BYTES_MAX) / SPAN_BYTES_MAX).max(1);
    let pieces: Vec<DotContext> =
        spans.chunks(spans_max).map(|piece| piece.iter().copied().collect()).collect();
    assert!(
        pieces.iter().map(DotContext::span_count).sum::<usize>() == spans.len(),
        "each span is in one piece"
    );
    pieces.into_iter()
}

/// Merges `more` into `context`, and returns whether it grew.
fn extend_context(context: &mut DotContext, more: &DotContext) -> bool {
    if context.contains_all(more) {
        return false;
    }
    let before = context.dot_count();
    context.merge(more);
    assert!(context.dot_count() > before || before == u64::MAX, "the context grew");
    true
}

/// The maximum encoded size of one span, in bytes.
const SPAN_BYTES_MAX: usize = 30;

/// The live dots of a store.
fn live<S: DotStore>(store: &S) -> DotContext {
    let mut dots: Vec<Dot> = Vec::new();
    store.for_each_dot(&mut |dot| dots.push(dot));
    dots.into_iter().collect()
}

/// Validates decoded input: every live dot must be in the context.
fn check_seen<S: DotStore>(store: &S, context: &DotContext) -> Result<(), DecodeError> {
    let mut seen = true;
    store.for_each_dot(&mut |dot| seen &= context.contains(dot));
    if seen { Ok(()) } else { Err(DecodeError::new("a context with all live dots")) }
}

impl<S: DotStore> Wire for Causal<S> {
    fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.context.contains_all(&self.version), "the version is within the context");
        self.context.encode(out);
        self.context.difference(&self.version).encode(out);
        self.store.put(out);
    }

    fn decode(bytes: Bytes) -> Result<Causal<S>, DecodeError> {
        let mut input = Reader::new(bytes);
        let context = DotContext::take(&mut input.bytes)?;
        let observed = DotContext::take(&mut input.bytes)?;
        if !context.contains_all(&observed) {
            return Err(DecodeError::new("a context that includes its unapplied dots"));
        }
        let store = S::take(&mut input, false)?;
        input.finish()?;
        check_seen(&store, &context)?;
        let version = context.difference(&observed);
        assert!(!version.meets(&observed), "the version excludes unapplied dots");
        Ok(Causal { store, version, context })
    }
}

/// The flags in a delta's first byte.
const WHOLE: u8 = 1;
const OBSERVED: u8 = 2;
const SEALED: u8 = 4;

impl<S: DotStore> Wire for CausalDelta<S> {
    fn encode(&self, out: &mut Vec<u8>) {
        let before = out.len();
        let DotSets { applied, observed, sealed } = self.dot_sets();
        let kind = |bit: u8, is: bool| if is { bit } else { 0 };
        out.push(
            kind(WHOLE, self.whole) | kind(OBSERVED, !observed.is_empty()) | kind(SEALED, !sealed.is_empty()),
        );
        applied.encode(out);
        [&observed, &sealed].into_iter().filter(|dots| !dots.is_empty()).for_each(|dots| dots.encode(out));
        self.store.put(out);
        assert!(out.len() - before == self.encoded_len(), "encoded_len is exact");
    }

    fn decode(bytes: Bytes) -> Result<CausalDelta<S>, DecodeError> {
        let mut input = Reader::new(bytes);
        let kind = input.byte()?;
        if kind & !(WHOLE | OBSERVED | SEALED) != 0 {
            return Err(DecodeError::new("a delta's flags"));
        }
        let mut context = DotContext::take(&mut input.bytes)?;
        let mut events = context.clone();
        let mut all = context.clone();
        for (bit, known) in [(OBSERVED, &mut context), (SEALED, &mut events)] {
            if kind & bit == 0 {
                continue;
            }
            let more = DotContext::take(&mut input.bytes)?;
            if more.is_empty() || all.meets(&more) {
                return Err(DecodeError::new("a delta with disjoint dot sets"));
            }
            known.merge(&more);
            all.merge(&more);
        }
        let store = S::take(&mut input, true)?;
        input.finish()?;
        check_seen(&store, &context)?;
        assert!(all.contains_all(&context) && all.contains_all(&events), "the sets cover context and events");
        let delta = CausalDelta { store, context, events, whole: kind & WHOLE != 0 };
        Ok(delta)
    }
}
