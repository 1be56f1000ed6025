//! View changes, joining, and skipping messages that are no longer available.

use keypact_protocol::{Context, NodeId, Sink};

use super::streams::check_union;
use super::{Body, Broadcast, Jump, Order, Record, TooManyStreams, View};
use crate::clock::{Dot, VectorClock};

impl<O: Order> Broadcast<O> {
    /// Adopts a newer view. Any sender is accepted, because only the catalog creates views.
    pub(super) fn on_view(&mut self, view: View, context: Context, out: &mut impl Sink<Self>) {
        if view.number <= self.view.number {
            let contradicts = view.number == self.view.number && view != self.view;
            self.counters.refused_views += u64::from(contradicts);
            return;
        }
        self.append(Record::View(view.clone()), out);
        self.view = view;
        self.counters.views += 1;
        self.pace.quiet = 0;
        // Buffered messages may depend on messages that only departed members have. The rest are requested
        // again.
        self.held_back.clear();
        self.asked.clear();
        self.dropped.clear();
        self.gone.clear();
        let view = &self.view;
        // A member that returns must report its clock again, because it may have lost its disk meanwhile.
        self.peers.retain(|peer, _| view.has(*peer));
        self.forget_held_by_all();
        assert!(self.peers.len() <= self.view.members.len(), "only members are peers");
        self.send_status(out);
        self.set_timer(context.now_ns, out);
    }

    /// Handles a status from another view, so that the member with the older view learns the newer one.
    pub(super) fn compare_views(&mut self, from: NodeId, theirs: u64, out: &mut impl Sink<Self>) {
        if theirs < self.view.number {
            out.send(from, Body::View(self.view.clone()));
        } else {
            // Early: this empty status only reveals a view number, to which the peer replies with its view.
            out.send_early(from, Body::Status { view: self.view.number, holds: VectorClock::new() });
        }
    }

    pub(super) fn ask_to_join(&mut self, out: &mut impl Sink<Self>) {
        assert!(!self.joined, "only a new member asks to join");
        let others = self.others().count() as u64;
        if others == 0 {
            return;
        }
        let turn = (self.pace.round % others) as usize;
        let member = self.others().nth(turn).expect("counted above");
        // Early: a request makes no claim about the disk.
        out.send_early(member, Body::Join);
    }

    pub(super) fn on_join(&mut self, from: NodeId, out: &mut impl Sink<Self>) {
        if !self.joined {
            return;
        }
        self.counters.welcomed += 1;
        // Forget the joiner's clock, which described a lost disk. It now counts as holding nothing, so later
        // messages are retained for it.
        self.peers.remove(&from);
        out.send(from, Body::Welcome { holds: self.delivered.clone() });
    }

    /// Finishes joining, by starting from the clock of the member that replied.
    pub(super) fn on_welcome(
        &mut self,
        from: NodeId,
        holds: &VectorClock,
        context: Context,
        out: &mut impl Sink<Self>,
    ) -> Result<(), TooManyStreams> {
        self.note_held(from, holds)?;
        if self.joined {
            // A late reply. Jumping now would skip messages that are in flight.
            return Ok(());
        }
        self.skip_to(holds, context, out)
    }

    /// Handles a peer's report that it cannot supply the message `dot`. If no peer can, the message was
    /// discarded while this member was outside the group, and it skips ahead to a peer's clock.
    pub(super) fn on_gone(
        &mut self,
        from: NodeId,
        dot: Dot,
        holds: &VectorClock,
        context: Context,
        out: &mut impl Sink<Self>,
    ) -> Result<(), TooManyStreams> {
        // Replace the peer's clock instead of merging: it may have held more before losing its disk.
        self.peers.insert(from, holds.clone());
        let is_first_missing = self.delivered.is_next(dot) && dot.replica != self.me;
        if is_first_missing && let Some(to) = self.note_gone(from, dot)? {
            self.skip_to(&to, context, out)?;
        }
        Ok(())
    }

    /// Skips ahead: treats every message in `to` as delivered, and logs the jump.
    fn skip_to(
        &mut self,
        to: &VectorClock,
        context: Context,
        out: &mut impl Sink<Self>,
    ) -> Result<(), TooManyStreams> {
        check_union(&self.delivered, to)?;
        self.joined = true;
        self.delivered.merge(to);
        self.own = self.own.max(to.get(self.me));
        let jump = Jump { after_index: self.index, to: self.delivered.clone() };
        self.append(Record::Jumped(jump.clone()), out);
        self.jump = Some(jump);
        self.counters.jumps += 1;
        self.gone.clear();
        let delivered = &self.delivered;
        self.held_back.retain(|dot, _| !delivered.contains(*dot));
        assert!(self.delivered.contains_all(to), "skipped messages count as delivered");
        self.pace.quiet = 0;
        self.pace.repair_due = true;
        self.send_status(out);
        self.set_timer(context.now_ns, out);
        Ok(())
    }
}
