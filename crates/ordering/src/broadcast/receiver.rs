//! Receiving: each message is buffered until its dependencies are delivered, and then delivered once.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{Context, NodeId, Plant, Sink, planted};

use super::{Broadcast, Order, STREAMS_MAX, is_next};
use crate::clock::{Dot, ReplicaId};
use crate::envelope::Envelope;

impl<O: Order> Broadcast<O> {
    pub(super) fn on_data(
        &mut self,
        from: NodeId,
        envelopes: Vec<Envelope>,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        assert!(self.joined, "a member accepts data only after joining");
        for envelope in envelopes {
            // The sender holds the message, all earlier ones in its stream, and its dependencies.
            match self.note_sent(from, &envelope) {
                Ok(()) => self.take(envelope, context, out),
                refused => self.count_refused(refused),
            }
        }
        self.release(context, out);
    }

    /// Delivers, buffers or drops a received message.
    fn take(&mut self, envelope: Envelope, context: Context, out: &mut impl Sink<Self>) {
        let dot = envelope.dot;
        let twice = planted(Plant::DuplicateDelivered) && dot.counter == self.delivered.get(dot.replica);
        if dot.replica == self.me || (self.delivered.contains(dot) && !twice) {
            self.counters.duplicates += 1;
        } else if self.is_closed(dot.replica) {
            self.counters.refused_older_incarnation += 1;
        } else if (is_next(&self.delivered, dot) || twice) && self.is_ready(&envelope) {
            if self.has_capacity(dot.replica) {
                self.deliver(envelope, None, context.wall_ms, out);
                // A requested message arrived, so request any further missing ones at once.
                self.pace.repair_due |= self.asked.remove(&dot.replica).is_some();
            } else {
                self.counters.dropped_full += 1;
            }
        } else {
            self.hold_back(envelope);
        }
    }

    fn hold_back(&mut self, envelope: Envelope) {
        let dot = envelope.dot;
        self.pace.repair_due = true;
        if self.held_back.contains_key(&dot) {
            self.counters.duplicates += 1;
        } else if self.held_back.len() >= self.config.held_back_max {
            // The sender retains it, so it can be requested again.
            self.counters.dropped_full += 1;
            if self.delivered.is_next(dot) && self.dropped.len() < STREAMS_MAX {
                self.dropped.insert(dot.replica, Envelope { body: Bytes::new(), ..envelope });
            }
            if planted(Plant::DroppedCountsAsDelivered) {
                self.delivered.observe(dot);
            }
        } else {
            if self.delivered.is_next(dot) {
                self.counters.held_back_for_others += 1;
            } else {
                self.counters.held_back_for_gap += 1;
            }
            self.held_back.insert(dot, envelope);
        }
        assert!(self.held_back.len() <= self.config.held_back_max, "the hold-back buffer is bounded");
    }

    /// Delivers all buffered messages that have become deliverable.
    pub(super) fn release(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let mut changed = true;
        while changed && !self.held_back.is_empty() {
            changed = false;
            for replica in self.waiting_streams() {
                changed |= self.release_stream(replica, context, out);
            }
        }
        // A dropped message is requested again as soon as it could be delivered. Otherwise a member that catches up would wait one
        // resend timeout for every dependency between streams.
        let ready = self.dropped.iter().filter(|(_, envelope)| self.is_ready(envelope));
        for replica in ready.map(|(replica, _)| *replica).collect::<Vec<_>>() {
            self.dropped.remove(&replica);
            self.pace.repair_due |= self.asked.remove(&replica).is_some();
        }
    }

    fn release_stream(&mut self, replica: ReplicaId, context: Context, out: &mut impl Sink<Self>) -> bool {
        let mut changed = false;
        loop {
            let next = self.held_back.range(Dot::new(replica, 1)..=Dot::new(replica, u64::MAX)).next();
            let Some((&dot, envelope)) = next else { return changed };
            if self.delivered.contains(dot) || self.is_closed(replica) {
                self.held_back.remove(&dot);
                continue;
            }
            if !is_next(&self.delivered, dot) || !self.is_ready(envelope) {
                return changed;
            }
            if !self.has_capacity(replica) {
                return changed;
            }
            let envelope = self.held_back.remove(&dot).expect("the key was just found");
            self.counters.released += 1;
            self.pace.repair_due |= self.asked.remove(&replica).is_some();
            self.deliver(envelope, None, context.wall_ms, out);
            changed = true;
        }
    }

    fn waiting_streams(&self) -> Vec<ReplicaId> {
        let mut streams: Vec<ReplicaId> = self.held_back.keys().map(|dot| dot.replica).collect();
        streams.dedup();
        streams
    }

    /// Whether all dependencies of a message are delivered, or never will be.
    fn is_ready(&self, envelope: &Envelope) -> bool {
        self.earlier_incarnations_done(envelope.dot.replica)
            && O::is_ready(&envelope.after, |dot| self.delivered.contains(dot) || self.is_closed(dot.replica))
    }

    /// Whether the earlier incarnations of this stream's node are delivered as far as any peer is known to
    /// hold them. They precede the first message of a later incarnation.
    fn earlier_incarnations_done(&self, replica: ReplicaId) -> bool {
        if self.delivered.get(replica) > 0 {
            return true;
        }
        let (node, incarnation) = replica.life();
        let earlier = |holds: ReplicaId| holds.life().0 == node && holds.life().1 < incarnation;
        // Messages held only by departed or absent members are not awaited.
        let held = self.present().filter_map(|member| self.peers.get(&member)).flat_map(|holds| holds.iter());
        held.filter(|(holds, _)| earlier(*holds)).all(|(holds, last)| self.delivered.get(holds) >= last)
    }

    /// Whether a later incarnation of the same node has been delivered, which ends this stream.
    pub(super) fn is_closed(&self, replica: ReplicaId) -> bool {
        let (node, incarnation) = replica.life();
        let later = |other: ReplicaId| other.life().0 == node && other.life().1 > incarnation;
        self.delivered.iter().any(|(other, _)| later(other))
    }

    /// Whether another message of this stream can be delivered: the stream is within the stream limit, and
    /// fewer than two windows of its messages are retained. At that limit, it first discards the messages
    /// that every peer holds.
    fn has_capacity(&mut self, replica: ReplicaId) -> bool {
        let limit = self.config.window.saturating_mul(2);
        if self.store.count(replica) >= limit {
            // A member that is catching up receives messages that all peers hold. They can be discarded
            // without waiting for a status.
            self.forget_held_by_all();
        }
        self.has_stream(replica) && self.store.count(replica) < limit
    }
}
