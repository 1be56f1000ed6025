//! Local writes: executed, logged, pushed to a few peers, and acknowledged.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::Delta;
use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_protocol::{
    Context, Delivery, Draft, NodeId, Plant, Refusal, Reply, RequestId, Sink, Wire, planted,
};

use super::change::{Change, Replicated, Writer};
use super::config::{DELTAS_MAX, ns};
use super::{Body, Gossip, Member, Record, Timer};

/// A write that needs acknowledgements is pushed to this many more peers than must acknowledge it. If it reached only dead peers, it and
/// all writes behind it would wait for a round that happens to pick a live one.
const SPARE_PEERS: usize = 4;

/// A change that has not been delivered to the host yet.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) index: u64,
    pub(super) change: Bytes,
    pub(super) wait: Option<Wait>,
}

/// A write that waits for its acknowledgements.
#[derive(Debug)]
pub(super) struct Wait {
    id: RequestId,
    events: DotContext,
    /// The replica IDs, all in the current view, that have the write on disk.
    confirmed: Vec<ReplicaId>,
    until_ns: u64,
}

fn refuse<L: Replicated>(id: RequestId, why: Refusal, out: &mut impl Sink<Gossip<L>>) {
    // Early: a refusal states that nothing was written, which remains true after a crash.
    out.reply_early(Reply::Refused { id, why });
}

/// The events and the encoding of a local mutation.
pub(super) fn encoded(delta: &impl Delta) -> (DotContext, Bytes) {
    let (events, mut bytes) = (delta.events(), Vec::with_capacity(delta.encoded_len()));
    assert!(events.is_empty() == delta.is_empty(), "every change has an event, so that peers can detect it");
    delta.encode(&mut bytes);
    (events, Bytes::from(bytes))
}

impl<L: Replicated> Gossip<L> {
    pub(super) fn propose(
        &mut self,
        id: RequestId,
        command: &Draft,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        let executed = self
            .admit(command.command_len(), context)
            .and_then(|writer| self.state.carry_out(Bytes::copy_from_slice(command.command()), writer));
        match executed {
            Ok(delta) => self.publish(Some(id), &delta, context, out),
            Err(why) => refuse(id, why, out),
        }
    }

    /// Runs a command directly on the state and returns its reply. `command` must return the delta of everything it changed.
    ///
    /// The flag tells whether anything changed. If so, and `id` is given, a delivery acknowledges the write later, or
    /// [`Reply::Uncertain`] reports a timeout. Otherwise nothing follows. The reply may depend on writes that are not durable yet.
    ///
    /// # Errors
    /// This replica does not accept writes, or too many await acknowledgements. `command` was not run.
    pub fn execute<R>(
        &mut self,
        id: Option<RequestId>,
        context: Context,
        out: &mut impl Sink<Self>,
        command: impl FnOnce(&mut L, Writer) -> (R, L::Delta),
    ) -> Result<(R, bool), Refusal> {
        let writer = self.admit(0, context)?;
        let (reply, delta) = command(&mut self.state, writer);
        if !delta.is_empty() {
            self.publish(id, &delta, context, out);
        }
        Ok((reply, !delta.is_empty()))
    }

    /// Checks that this replica can accept a write, and returns the writer to execute it with.
    pub(super) fn admit(&mut self, command_bytes: usize, context: Context) -> Result<Writer, Refusal> {
        let row = self.row().copied().filter(|row| self.serving && !row.draining);
        let Some(row) = row else { return Err(self.redirect()) };
        if command_bytes > self.config.max_command_bytes {
            return Err(Refusal::TooLarge);
        }
        // Half of the queue is reserved for peers' writes. Otherwise replicas full of their own would wait for each other.
        if self.held.len() >= self.config.held_max.div_ceil(2) {
            return Err(Refusal::Overloaded);
        }
        assert!(self.replica == Some(row.replica), "a replica writes under its own ID");
        Ok(Writer { replica: row.replica, stamp: self.clock.now(context.wall_ms), seed: self.pace.draw() })
    }

    /// Logs a local mutation and queues it for the peers.
    fn publish(
        &mut self,
        id: Option<RequestId>,
        delta: &L::Delta,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        self.streams.mirror(delta);
        self.publish_encoded(id, encoded(delta), context, out);
    }

    pub(super) fn publish_encoded(
        &mut self,
        id: Option<RequestId>,
        (events, bytes): (DotContext, Bytes),
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        self.counters.writes += 1;
        self.pace.reset_backoff();
        // A streamed state may also import the history of another group, whose writers are no members.
        let is_imported = |replica| L::STREAMED && !self.view.has_replica(replica);
        assert!(
            events.spans().all(|span| Some(span.replica) == self.replica || is_imported(span.replica)),
            "a command creates only local events"
        );
        assert!(events.is_empty() || !self.version.contains_all(&events), "a local event is new");
        self.version.merge(&events);
        assert!(self.version.contains_all(&events), "the version includes the write");
        if !events.is_empty() {
            self.recent.insert(&events, bytes.clone());
            self.fresh.push(bytes.clone());
        }
        self.write_applied(bytes.clone(), 0, out);
        let acks = if events.is_empty() { 0 } else { self.config.acks };
        let wait = id.filter(|_| acks > 0).map(|id| {
            let until_ns =
                context.now_ns.max(self.acks_expected_ns).saturating_add(ns(self.config.ack_timeout_ms));
            Wait { id, events, confirmed: Vec::new(), until_ns }
        });
        let request = if wait.is_some() { None } else { id };
        self.deliver_or_hold(self.index, Change::Join(bytes), request, wait, out);
    }

    /// Logs an applied delta under the next index. `parts` is the length of the transfer that it completes,
    /// or 0.
    pub(super) fn write_applied(&mut self, delta: Bytes, parts: u32, out: &mut impl Sink<Self>) {
        self.index += 1;
        assert!(u64::from(parts) <= self.index, "every part has an index");
        let len = delta.len();
        let record = Record::Applied { index: self.index, stamp: self.clock.last(), parts, delta };
        self.append(record, len, out);
    }

    /// Delivers a change to the host, or holds it back if it or an earlier change awaits acknowledgements.
    pub(super) fn deliver_or_hold(
        &mut self,
        index: u64,
        change: Change,
        request: Option<RequestId>,
        wait: Option<Wait>,
        out: &mut impl Sink<Self>,
    ) {
        let mut bytes = Vec::new();
        if !L::STREAMED {
            change.encode(&mut bytes);
        } else if request.is_none() && wait.is_none() {
            return;
        }
        let change = Bytes::from(bytes);
        if self.held.is_empty() && wait.is_none() {
            return self.deliver(index, change, request, out);
        }
        // A request that needs no acknowledgements is still answered in order, so it gets a wait that is
        // already satisfied.
        let wait = wait.or_else(|| {
            let id = request?;
            Some(Wait { id, events: DotContext::new(), confirmed: Vec::new(), until_ns: u64::MAX })
        });
        let first = self.held.is_empty();
        assert!(
            L::STREAMED || self.held.back().is_none_or(|last| last.index + 1 == index),
            "held indexes are consecutive"
        );
        assert!(!first || wait.is_some(), "the queue starts with a wait");
        self.held.push_back(Held { index, change, wait });
        if first {
            self.set_acknowledge_timer(out);
        }
    }

    fn deliver(&mut self, index: u64, command: Bytes, request: Option<RequestId>, out: &mut impl Sink<Self>) {
        out.deliver(self.delivery(index, command, request));
    }

    pub(super) fn delivery(&self, index: u64, command: Bytes, request: Option<RequestId>) -> Delivery {
        assert!(index > 0 && index <= self.index, "only logged changes are delivered");
        let seed = index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Delivery { index, stamp_ms: self.clock.last().wall_ms, seed, command, request }
    }

    /// Records that `peer` has `version` on disk, and releases the writes that now have enough
    /// acknowledgements.
    ///
    /// A draining peer does not count. It leaves once others have the version that it reported, and takes any
    /// later events with it.
    pub(super) fn confirm(&mut self, peer: NodeId, version: &DotContext, out: &mut impl Sink<Self>) {
        let stays = |row: &Member| !row.draining || planted(Plant::GossipLeavingAcknowledges);
        let Some(row) = self.view.row(peer).copied().filter(stays) else { return };
        if let Some(replica) = self.replica {
            let known = version.spans().find(|span| span.replica == replica && span.first == 1);
            let before = self.spread;
            self.spread = self.spread.max(known.map_or(0, |span| span.last));
            assert!(self.spread >= before, "the replicated prefix never shrinks");
        }
        for held in &mut self.held {
            if let Some(wait) = &mut held.wait
                && version.contains_all(&wait.events)
                && !wait.confirmed.contains(&row.replica)
            {
                wait.confirmed.push(row.replica);
                assert!(peer != self.config.id, "a replica does not acknowledge itself");
            }
        }
        self.release(0, out);
    }

    /// Names the members that fail together. Each pair has a member and the one that stands for its domain, and any other member is a
    /// domain by itself. A domain acknowledges a write once, and the writer's own does not.
    #[doc(hidden)]
    pub fn set_failure_domains(&mut self, domains: impl IntoIterator<Item = (NodeId, NodeId)>) {
        self.domains = domains.into_iter().collect();
    }

    /// The number of other failure domains that these replicas are in.
    fn count_copies(&self, confirmed: &[ReplicaId]) -> usize {
        if self.domains.is_empty() {
            return confirmed.len();
        }
        let domain_of = |node: NodeId| self.domains.get(&node).copied().unwrap_or(node);
        let mut domains: BTreeSet<NodeId> =
            confirmed.iter().map(|replica| domain_of(replica.life().0)).collect();
        domains.remove(&domain_of(self.config.id));
        domains.len()
    }

    /// After a view change, drops the acknowledgements of replicas that lost their disks or left the view.
    pub(super) fn keep_confirmations_of_members(&mut self) {
        for wait in self.held.iter_mut().filter_map(|held| held.wait.as_mut()) {
            wait.confirmed.retain(|replica| self.view.has_replica(*replica));
            assert!(wait.confirmed.len() <= self.view.members.len(), "each member confirms once");
        }
    }

    /// Whether any write awaits acknowledgements.
    pub(super) fn wants_acknowledgement(&self) -> bool {
        !self.held.is_empty()
    }

    /// Delivers held changes in order, up to the first that is neither acknowledged nor timed out. A write
    /// that timed out is still delivered, but its request is answered `Uncertain`.
    fn release(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let before = self.held.len();
        while let Some(front) = self.held.front() {
            let acks = self.config.acks;
            let (done, late) = front.wait.as_ref().map_or((true, false), |wait| {
                let enough = wait.events.is_empty() || self.count_copies(&wait.confirmed) >= acks;
                (enough, wait.until_ns.saturating_add(self.ack_delay_ns) <= now_ns)
            });
            if !done && !late {
                break;
            }
            let Held { index, change, wait } = self.held.pop_front().expect("the queue is not empty");
            let request = wait.map(|wait| wait.id);
            if let Some(id) = request.filter(|_| !done) {
                self.counters.uncertain += 1;
                out.reply(Reply::Uncertain { id });
            } else if request.is_some() {
                self.counters.acknowledged += 1;
            }
            self.deliver(index, change, request.filter(|_| done), out);
        }
        assert!(self.held.front().is_none_or(|held| held.wait.is_some()), "the queue starts with a wait");
        if self.held.len() < before {
            self.set_acknowledge_timer(out);
        }
    }

    fn set_acknowledge_timer(&self, out: &mut impl Sink<Self>) {
        match self.held.front().and_then(|held| held.wait.as_ref()) {
            Some(wait) => out.set_timer(Timer::Acknowledge, wait.until_ns.saturating_add(self.ack_delay_ns)),
            None => out.cancel_timer(Timer::Acknowledge),
        }
    }

    pub(super) fn on_acknowledge_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        self.release(now_ns, out);
        self.set_acknowledge_timer(out);
    }

    /// Releases all held changes and answers their requests with "uncertain". The local state is being
    /// discarded, but peers may have the writes.
    pub(super) fn fail_held(&mut self, out: &mut impl Sink<Self>) {
        for held in core::mem::take(&mut self.held) {
            if let Some(wait) = held.wait {
                self.counters.uncertain += 1;
                out.reply(Reply::Uncertain { id: wait.id });
            }
            self.deliver(held.index, held.change, None, out);
        }
        out.cancel_timer(Timer::Acknowledge);
        assert!(self.held.is_empty(), "no change is still held");
    }

    /// How many peers should be asked to acknowledge a write.
    pub(super) fn answers_wanted(&self) -> usize {
        if self.config.acks == 0 {
            return 0;
        }
        // Draining members do not acknowledge, and the members of one domain count once.
        let draining = self.view.members.iter().filter(|row| row.draining).count();
        self.config.acks + draining + self.domains.len() + SPARE_PEERS
    }

    /// Pushes the local writes since the last flush along the links, or else to a few random peers.
    pub(super) fn push_fresh(&mut self, out: &mut impl Sink<Self>) {
        if self.fresh.is_empty() {
            return;
        }
        assert!(self.row().is_some(), "only a member writes");
        let (stamp, answer, wanted) =
            (self.clock.last(), self.wants_acknowledgement(), self.answers_wanted());
        let peers = match &self.relay.links {
            Some(links) => links.recipients(None, if answer { wanted } else { 0 }),
            None => self
                .pick_peers(self.config.push_to.max(wanted))
                .into_iter()
                .map(|peer| (peer, answer))
                .collect(),
        };
        let fresh = core::mem::take(&mut self.fresh);
        let mut rest = fresh.as_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = rest.iter().take_while(|delta| {
                bytes += delta.len();
                bytes <= self.config.budget_bytes
            });
            let (deltas, later) = rest.split_at(fits.count().clamp(1, DELTAS_MAX));
            // Digests find what exceeds the budget. A streamed replica delays such repairs, so it pushes everything.
            rest = if L::STREAMED { later } else { &[] };
            for &(peer, answer) in &peers {
                self.counters.pushed += 1;
                out.send(peer, self.message(Body::Deltas { stamp, deltas: deltas.to_vec(), answer }));
            }
        }
    }
}
