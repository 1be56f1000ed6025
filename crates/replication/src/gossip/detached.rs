//! Long changes to a streamed state, made on a copy while the replica keeps running. Not part of the stable API.
//!
//! From [`Gossip::detach`] until the copy is attached again, the host gives the replica no messages or commands and does not call
//! [`Gossip::continue_repair`]. Timers, flushes and checkpoints go on.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::Delta;
use keypact_ordering::clock::{DotContext, HybridStamp};
use keypact_protocol::{Context, NodeId, Refusal, RequestId, Sink, Wire};

use super::change::{Replicated, Writer};
use super::write::encoded;
use super::{Gossip, Message};

/// A copy of a replica's state, and the changes made to it.
#[derive(Debug)]
pub struct Detached<L> {
    state: L,
    /// The version that was copied.
    base: DotContext,
    /// The staged state of a repair in progress, which receives the same changes.
    staged: Option<L>,
    /// The events and the encoding of each delta.
    changes: Vec<(DotContext, Bytes)>,
    is_undecodable: bool,
    is_part_merged: bool,
}

impl<L: Replicated> Detached<L> {
    /// Makes one local change. See [`Gossip::execute`].
    pub fn execute<R>(&mut self, command: impl FnOnce(&mut L) -> (R, L::Delta)) -> R {
        let (reply, delta) = command(&mut self.state);
        if !delta.is_empty() {
            self.changes.push(encoded(&delta));
            if let Some(staged) = &mut self.staged {
                staged.apply(delta);
            }
        }
        reply
    }

    /// Applies a peer's deltas, up to the first that cannot be decoded.
    pub fn apply(&mut self, deltas: Vec<Bytes>) {
        for bytes in deltas {
            let Ok(delta) = L::Delta::decode(bytes.clone()) else {
                self.is_undecodable = true;
                return;
            };
            let events = delta.events();
            if !self.state.version().contains_all(&events) {
                if let Some(staged) = &mut self.staged {
                    staged.apply(delta.clone());
                }
                self.state.apply(delta);
                self.changes.push((events, bytes));
            }
        }
    }

    /// Merges [`Gossip::merging_part`], which leaves nothing for [`Replicated::apply_step`] to do.
    pub fn merge(&mut self, part: Bytes) {
        self.merge_with(part, |staged, delta| _ = staged.apply(delta));
    }

    /// Like [`Detached::merge`], but `merge` may put off some of the work until the last part.
    pub fn merge_with(&mut self, part: Bytes, merge: impl FnOnce(&mut L, L::Delta)) {
        if let (Some(staged), Ok(delta)) = (&mut self.staged, L::Delta::decode(part)) {
            merge(staged, delta);
            self.is_part_merged = true;
        }
    }
}

#[doc(hidden)]
impl<L: Replicated> Gossip<L> {
    /// Checks that this replica takes a command, and returns the writer to execute it with.
    pub fn admit_command(&mut self, context: Context) -> Result<Writer, Refusal> {
        self.admit(0, context)
    }

    /// Whether deltas in this message would be applied.
    pub fn accepts(&self, from: NodeId, message: &Message) -> bool {
        (message.group, message.view) == (self.config.group, self.view.number)
            && from != self.config.id
            && self.row().is_some()
            && self.view.place(from).is_some()
    }

    /// The part of a repair that is not fully merged.
    pub fn merging_part(&self) -> Option<Bytes> {
        self.streams.merging_part()
    }

    /// Copies the state.
    pub fn detach(&mut self) -> Detached<L> {
        assert!(L::STREAMED, "only a streamed state is cheap to copy");
        Detached {
            state: self.state.clone(),
            base: self.version.clone(),
            staged: self.streams.staged_mut().map(core::mem::take),
            changes: Vec::new(),
            is_undecodable: false,
            is_part_merged: false,
        }
    }

    fn attach(&mut self, detached: Detached<L>) -> Vec<(DotContext, Bytes)> {
        assert!(detached.base == self.version, "the state has not changed since it was copied");
        let old = core::mem::replace(&mut self.state, detached.state);
        self.state.discard(old);
        match (self.streams.staged_mut(), detached.staged) {
            (Some(place), staged) => *place = staged.expect("no repair begins without a message"),
            (None, Some(abandoned)) => self.state.discard(abandoned),
            (None, None) => {}
        }
        self.counters.refused_undecodable += u64::from(detached.is_undecodable);
        detached.changes
    }

    /// Ends [`Detached::execute`]. Returns whether anything changed.
    pub fn attach_write(
        &mut self,
        id: Option<RequestId>,
        detached: Detached<L>,
        context: Context,
        out: &mut impl Sink<Self>,
    ) -> bool {
        let mut changes = self.attach(detached);
        assert!(changes.len() <= 1, "a command has one delta");
        changes.pop().map(|change| self.publish_encoded(id, change, context, out)).is_some()
    }

    /// Ends [`Detached::apply`]. The other arguments are those of the message.
    pub fn attach_deltas(
        &mut self,
        (from, stamp, answer): (NodeId, HybridStamp, bool),
        detached: Detached<L>,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        self.observe(stamp, context.wall_ms);
        for (events, bytes) in self.attach(detached) {
            self.log_delta(&events, bytes, out);
        }
        self.on_deltas(from, stamp, Vec::new(), answer, context, out);
    }

    /// Ends [`Detached::merge`].
    pub fn attach_part(&mut self, detached: Detached<L>, context: Context, out: &mut impl Sink<Self>) {
        let is_merged = detached.is_part_merged;
        assert!(self.attach(detached).is_empty(), "a part changes only the staged state");
        if is_merged { self.log_merged_part(context, out) } else { self.continue_repair(context, out) }
    }
}
