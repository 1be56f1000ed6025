//! Repair by anti-entropy: members report what they hold, request what they lack, and discard what all hold.

use alloc::vec::Vec;

use keypact_protocol::{Context, NodeId, Plant, Sink, planted};

use super::sender::batches;
use super::{Body, Broadcast, MEMBERS_MAX, Order, STREAMS_MAX, Timer, TooManyStreams};
use crate::clock::{Dot, ReplicaId, VectorClock};
use crate::envelope::Envelope;

/// An idle group's status interval is `status_ms` shifted left by this.
const QUIET_SHIFT_MAX: u32 = 4;
/// The maximum number of messages in one request.
const WANT_MAX: u64 = 1_024;

impl<O: Order> Broadcast<O> {
    pub(super) fn on_status_timer(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.pace.round += 1;
        self.pace.quiet = (self.pace.quiet + 1).min(QUIET_SHIFT_MAX);
        if self.joined {
            self.send_status(out);
            self.forget_held_by_all();
            self.ask_for_missing(context.now_ns, out);
        } else {
            self.ask_to_join(out);
        }
        self.set_timer(context.now_ns, out);
    }

    pub(super) fn set_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let interval_ms = self.config.status_ms << self.pace.quiet;
        out.set_timer(Timer::Status, now_ns.saturating_add(interval_ms.saturating_mul(1_000_000)));
    }

    pub(super) fn send_status(&mut self, out: &mut impl Sink<Self>) {
        self.pace.unreported = 0;
        if !self.joined || !self.is_member() {
            return;
        }
        for to in self.others() {
            // Not early: peers discard messages on the strength of this status, so it must be durable.
            out.send(to, Body::Status { view: self.view.number, holds: self.delivered.clone() });
        }
    }

    pub(super) fn on_status(&mut self, from: NodeId, holds: &VectorClock) -> Result<(), TooManyStreams> {
        assert!(from != self.config.id, "a status comes from a peer");
        if !self.peers.entry(from).or_default().contains_all(holds) {
            // A member that lacked a message may have received it since.
            for (replica, (counter, members)) in &mut self.gone {
                if (self.peers[&from].get(*replica) + 1..=holds.get(*replica)).contains(counter) {
                    members.retain(|member| *member != from);
                }
            }
            self.note_held(from, holds)?;
            self.pace.quiet = 0;
        }
        self.pace.repair_due = true;
        self.forget_held_by_all();
        Ok(())
    }

    /// The sequence number up to which every peer is known to hold a stream.
    pub(super) fn held_by_all(&self, replica: ReplicaId) -> u64 {
        let held = self.others().map(|member| self.held_by(member, replica));
        if planted(Plant::ForgottenTooEarly) {
            return held.max().unwrap_or(u64::MAX);
        }
        held.min().unwrap_or(u64::MAX)
    }

    fn held_by(&self, member: NodeId, replica: ReplicaId) -> u64 {
        let Some(holds) = self.peers.get(&member) else { return 0 };
        let (node, incarnation) = replica.life();
        // A member that has moved to a later incarnation accepts no more of the earlier one.
        let closed = holds.iter().any(|(other, _)| other.life().0 == node && other.life().1 > incarnation);
        if closed { u64::MAX } else { holds.get(replica) }
    }

    /// Discards the retained messages that every peer holds.
    pub(super) fn forget_held_by_all(&mut self) {
        if !self.is_member() {
            return;
        }
        let replicas: Vec<ReplicaId> = self.store.replicas().collect();
        for replica in replicas {
            self.store.forget(replica, self.held_by_all(replica));
        }
    }

    /// Requests the messages that a peer holds and this member lacks. Each stream is requested from one peer,
    /// and not again before the resend timeout.
    pub(super) fn ask_for_missing(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        assert!(self.joined, "a member repairs only after joining");
        if !self.is_member() {
            return;
        }
        let mut members: Vec<NodeId> = self.present().collect();
        if members.is_empty() {
            return;
        }
        // Rotate the first peer, which may be down.
        let turn = (self.pace.asked % members.len() as u64) as usize;
        members.rotate_left(turn);
        let asked_before = self.counters.asked;
        for member in members {
            for (replica, last) in self.missing_from(member) {
                let asked = self.asked.get(&replica).copied();
                if self.reported_gone(member, replica) {
                    continue;
                }
                if asked.is_some_and(|at_ns| now_ns < at_ns.saturating_add(self.config.resend_ns())) {
                    continue;
                }
                let first = self.delivered.get(replica) + 1;
                assert!(first <= last, "only missing messages are requested");
                self.asked.insert(replica, now_ns);
                self.counters.asked += 1;
                let last = last.min(first + WANT_MAX - 1);
                // Early: a request makes no claim about the disk. Deliveries that a crash undoes are
                // requested again.
                out.send_early(member, Body::Want { replica, first, last });
            }
        }
        self.pace.asked += u64::from(self.counters.asked > asked_before);
    }

    /// Whether `member` reported that it lacks the first missing message of a stream.
    fn reported_gone(&self, member: NodeId, replica: ReplicaId) -> bool {
        let Some((counter, members)) = self.gone.get(&replica) else { return false };
        *counter == self.delivered.get(replica) + 1 && members.contains(&member)
    }

    /// Records that `member` cannot supply the missing message `dot`. Once all peers have reported that,
    /// returns the clock of one that has passed the message, to skip ahead to.
    pub(super) fn note_gone(
        &mut self,
        member: NodeId,
        dot: Dot,
    ) -> Result<Option<VectorClock>, TooManyStreams> {
        if self.gone.len() >= STREAMS_MAX && !self.gone.contains_key(&dot.replica) {
            return Err(TooManyStreams);
        }
        let noted = self.gone.entry(dot.replica).or_insert((dot.counter, Vec::new()));
        if noted.0 != dot.counter {
            *noted = (dot.counter, Vec::new());
        }
        if !noted.1.contains(&member) {
            noted.1.push(member);
        }
        assert!(noted.1.len() < MEMBERS_MAX, "only peers are recorded");
        self.asked.remove(&dot.replica);
        self.pace.repair_due = true;
        if !self.present().all(|member| self.reported_gone(member, dot.replica)) {
            return Ok(None);
        }
        let mut others = self.present().filter_map(|member| self.peers.get(&member));
        Ok(others.find(|holds| holds.contains(dot)).cloned())
    }

    /// The streams to request from `member`, each with the last sequence number to request, which stops
    /// before the first buffered message. A message that some peer reported gone is requested from all the
    /// others.
    fn missing_from(&self, member: NodeId) -> Vec<(ReplicaId, u64)> {
        let none = VectorClock::new();
        let holds = self.peers.get(&member).unwrap_or(&none);
        let missing = holds.iter().filter_map(|(replica, held)| {
            let first = self.delivered.get(replica) + 1;
            if replica == self.me || held < first || self.is_closed(replica) {
                return None;
            }
            let waiting = self.held_back.range(Dot::new(replica, first)..=Dot::new(replica, held)).next();
            let last = waiting.map_or(held, |(dot, _)| dot.counter - 1);
            (last >= first).then_some((replica, last))
        });
        let sought = self.gone.iter().filter(|(replica, (counter, _))| {
            *counter == self.delivered.get(**replica) + 1 && holds.get(**replica) < *counter
        });
        missing.chain(sought.map(|(replica, (counter, _))| (*replica, *counter))).collect()
    }

    pub(super) fn on_want(
        &mut self,
        from: NodeId,
        replica: ReplicaId,
        first: u64,
        last: u64,
        out: &mut impl Sink<Self>,
    ) {
        let run: Vec<Envelope> = self.store.run(replica, first, last).cloned().collect();
        if let Some(envelopes) = batches(&run, self.config.max_batch_bytes).next() {
            assert!(
                envelopes[0].dot == Dot::new(replica, first),
                "the reply starts at the requested message"
            );
            self.counters.repaired += envelopes.len() as u64;
            return out.send(from, Body::Data { envelopes: envelopes.to_vec() });
        }
        // The message was discarded, skipped or never received.
        self.counters.gone += 1;
        out.send(from, Body::Gone { replica, counter: first, holds: self.delivered.clone() });
    }
}
