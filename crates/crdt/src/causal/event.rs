//! A mutation in progress.

use alloc::vec::Vec;

use keypact_ordering::clock::{Dot, DotContext};

use super::DotStore;

/// A mutation in progress: its new dot, and the dots that it has superseded so far.
/// [`Causal::mutate`](super::Causal::mutate) passes one to its closure.
#[derive(Debug)]
pub struct Event {
    dot: Dot,
    superseded: Vec<Dot>,
}

impl Event {
    pub(super) fn new(dot: Dot) -> Event {
        assert!(dot.counter > 0, "events are numbered from 1");
        Event { dot, superseded: Vec::new() }
    }

    /// The event's dot, which tags any value that it writes.
    #[must_use]
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// Marks every live dot of `store` as removed by this event.
    pub fn supersede(&mut self, store: &impl DotStore) {
        store.for_each_dot(&mut |dot| self.supersede_dot(dot));
    }

    /// Marks `dot`, which must not be the event's own, as removed by this event.
    pub fn supersede_dot(&mut self, dot: Dot) {
        assert!(dot != self.dot, "an event does not supersede itself");
        self.superseded.push(dot);
    }

    /// The delta's context: the event's dot and those that it superseded. `None` if it neither added nor
    /// removed anything.
    pub(super) fn into_context(self, made: &impl DotStore) -> Option<DotContext> {
        let mut makes = false;
        made.for_each_dot(&mut |dot| {
            assert!(dot == self.dot, "an event adds only its own dot");
            makes = true;
        });
        if !makes && self.superseded.is_empty() {
            return None;
        }
        let superseded = self.superseded.len() as u64;
        let context: DotContext = self.superseded.into_iter().chain([self.dot]).collect();
        assert!(context.contains(self.dot), "the context has the event's dot");
        assert!(context.dot_count() <= superseded + 1, "the context has no other dots");
        Some(context)
    }
}
