//! The leader: its lease, proposals, replication to followers, and the commit index.

use alloc::boxed::Box;
use alloc::vec::Vec;

use keypact_log::{Entry, EntryHeader, Kind, Outgoing, Position};
use keypact_protocol::{
    Context, Draft, HEADROOM_BYTES, NodeId, Plant, Refusal, Reply, RequestId, Sink, SnapshotRead, planted,
};

use super::{AppendOutcome, Body, Counters, Durability, HardState, LeaderFollower, Message, Timer};
use crate::shared::log::{batch, next_seed};

/// The maximum number of appends that one flush sends to a follower. The rest follow in later flushes.
const FRAMES_PER_FLUSH: usize = 4;

/// The state that exists only on a leader.
#[derive(Debug)]
pub(super) struct Leader {
    /// The index of the epoch's first entry; `None` until the appointment is durable.
    epoch_start: Option<u64>,
    /// When the lease expires, on this member's clock; 0 before the first grant.
    lease_until_ns: u64,
    /// The highest index that the catalog allows this leader to assign.
    allowed: u64,
    /// The progress of each follower.
    peers: Vec<Peer>,
}

/// A follower's replication progress, as tracked by the leader.
///
/// Invariant: `matched < next`.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// Whether its acknowledgements count.
    is_voter: bool,
    /// The highest index that the follower has acknowledged as matching the leader's log.
    matched: u64,
    /// The index of the next entry to send.
    next: u64,
    /// Whether the leader is still searching for the index at which the logs match. It then has one append in
    /// flight at a time.
    probing: bool,
    /// Whether a probing append is in flight.
    probe_sent: bool,
    /// The commit index last sent with entries or announced.
    sent_commit: u64,
    /// The highest commit index that its replies have carried.
    known_commit: u64,
    /// The `sent_ns` of its latest reply, on the follower's clock; 0 before the first.
    follower_clock_ns: u64,
    /// When its latest message arrived, on the leader's clock.
    pub(super) last_contact_ns: u64,
    /// The snapshot being sent instead of appends, if any.
    pub(super) outgoing: Option<Outgoing>,
}

impl Peer {
    /// Cancels any snapshot and starts probing at `next`, or after the matched index if that is higher.
    pub(super) fn probe_from(&mut self, next: u64) {
        self.next = next.max(self.matched + 1);
        assert!(self.next > self.matched, "acknowledged entries are not resent");
        self.probing = true;
        self.probe_sent = false;
        self.outgoing = None;
    }

    /// The highest index that the follower has acknowledged as matching the leader's log.
    pub(super) fn matched(&self) -> u64 {
        self.matched
    }

    pub(super) fn installed(&mut self, index: u64) {
        self.matched = self.matched.max(index);
        self.probe_from(self.matched + 1);
    }

    /// Records that the follower matches up to `index`, and ends probing. Returns whether the matched index
    /// advanced.
    fn matches(&mut self, index: u64) -> bool {
        let changed = index > self.matched;
        self.matched = self.matched.max(index);
        self.next = self.next.max(index + 1);
        self.probing = false;
        assert!(self.matched < self.next, "acknowledged entries are not resent");
        changed
    }
}

impl Leader {
    pub(super) fn epoch_start(&self) -> Option<u64> {
        self.epoch_start
    }

    pub(super) fn lease_until_ns(&self) -> u64 {
        self.lease_until_ns
    }

    /// A lease that was granted never ends at 0, which stands for none.
    pub(super) fn shorten_lease(&mut self, by_ns: u64) {
        if self.lease_until_ns > 0 {
            self.lease_until_ns = self.lease_until_ns.saturating_sub(by_ns).max(1);
        }
    }

    #[inline]
    pub(super) fn may_append(&self, last_index: u64, now_ns: u64) -> bool {
        now_ns < self.lease_until_ns && last_index < self.allowed
    }

    pub(super) fn peers_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.peers.iter_mut()
    }

    pub(super) fn peer_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == node)
    }

    /// Whether a snapshot is being sent to a follower that responded within `patience_ns`. A follower that
    /// failed during the transfer may never return.
    pub(super) fn sends_snapshot(&self, now_ns: u64, patience_ns: u64) -> bool {
        let receives = |peer: &Peer| peer.outgoing.as_ref().is_some_and(Outgoing::has_begun);
        self.peers.iter().any(|peer| receives(peer) && peer.last_contact_ns + patience_ns > now_ns)
    }

    /// Whether a follower waits for a snapshot.
    pub(super) fn has_pending_snapshot(&self) -> bool {
        self.peers.iter().any(|peer| peer.outgoing.is_some())
    }

    /// Whether `commit` covers every write acknowledged so far by any leader. No other leader serves while
    /// the lease holds, and all that earlier leaders committed precedes the epoch's first entry.
    fn commit_is_current(&self, commit: u64, now_ns: u64) -> bool {
        (now_ns < self.lease_until_ns || planted(Plant::FreshPastLease))
            && self.epoch_start.is_some_and(|start| commit >= start)
    }

    /// The highest index that at least `acks` voting followers have acknowledged; `u64::MAX` if `acks` is 0.
    fn acknowledged(&self, acks: usize) -> u64 {
        if acks == 0 {
            return u64::MAX;
        }
        let mut matched = [0; super::MEMBERS_MAX];
        for (slot, peer) in matched.iter_mut().zip(&self.peers) {
            *slot = if peer.is_voter { peer.matched } else { 0 };
        }
        let matched = &mut matched[..self.peers.len()];
        assert!(acks <= matched.len(), "acks does not exceed the number of followers");
        matched.sort_unstable_by(|a, b| b.cmp(a));
        matched[acks - 1]
    }

    pub(super) fn assert_invariants(&self, last_index: u64) {
        assert!(self.epoch_start.is_none_or(|start| start <= last_index), "a leader never truncates its log");
        assert!(self.peers.len() < super::MEMBERS_MAX, "there is one peer per follower");
        assert!(
            self.epoch_start.is_some() || self.peers.is_empty(),
            "replication starts after the appointment is durable"
        );
        assert!(self.lease_until_ns > 0 || self.allowed == 0, "an allowance comes with a lease");
        for peer in &self.peers {
            assert!(
                peer.matched < peer.next && peer.next <= last_index + 1,
                "only existing entries are sent"
            );
        }
    }
}

impl LeaderFollower {
    /// Records this member's appointment as leader. It sends nothing until the record is durable, because a
    /// member that forgot the appointment could lead the epoch twice.
    pub(super) fn become_appointed(&mut self, out: &mut impl Sink<Self>) {
        assert!(!self.hard.led, "no member leads an epoch twice");
        assert!(!self.is_installing(), "a leader is not installing a snapshot");
        self.counters.leaderships += 1;
        self.incoming = None;
        self.diverged = false;
        self.leader = Some(self.config.id);
        self.fresh_ns = 0;
        let leader = Leader { epoch_start: None, lease_until_ns: 0, allowed: 0, peers: Vec::new() };
        self.leading = Some(Box::new(leader));
        self.write_hard(HardState { epoch: self.hard.epoch, led: true }, out);
    }

    /// Once the appointment is durable, appends the epoch's first entry and starts heartbeats and renewals.
    pub(super) fn begin_to_lead_if_durable(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let Some(leader) = &mut self.leading else { return };
        let is_durable = self.disk.hard <= self.disk.durable || planted(Plant::LeadsBeforeDurable);
        if leader.epoch_start.is_some() || !is_durable {
            return;
        }
        let start = self.tail.last().index + 1;
        leader.epoch_start = Some(start);
        let others = self.config.members.iter().filter(|member| **member != self.config.id);
        leader.peers = others
            .map(|id| Peer {
                id: *id,
                is_voter: !self.learners.contains(id),
                matched: 0,
                next: start,
                probing: true,
                probe_sent: false,
                sent_commit: 0,
                known_commit: 0,
                follower_clock_ns: 0,
                last_contact_ns: 0,
                outgoing: None,
            })
            .collect();
        assert!(leader.peers.len() + 1 == self.config.members.len(), "a leader tracks every follower");
        // Committing an entry of the new epoch commits all earlier ones. Entries of older epochs must not be
        // committed by counting copies, because a member with an entry of a later epoch could still be
        // promoted over them (figure 8 of the Raft paper).
        self.append_own(Draft::copy_of(&[]), Kind::Noop, None, context, out);
        self.on_heartbeat_timer(context.now_ns, out);
        self.on_renew_timer(context.now_ns, out);
    }

    /// Stops leading, and answers undelivered proposals with "uncertain": the next leader may still commit
    /// them.
    pub(super) fn step_down(&mut self, out: &mut impl Sink<Self>) {
        assert!(self.leading.is_some(), "only a leader steps down");
        self.leading = None;
        self.leader = None;
        self.counters.stepped_down += 1;
        out.cancel_timer(Timer::Heartbeat);
        out.cancel_timer(Timer::Renew);
        for index in self.delivered + 1..=self.tail.last().index {
            if let Some(id) = self.tail.take_request(index) {
                // Early: "uncertain" is true whether or not the entry becomes durable.
                out.reply_early(Reply::Uncertain { id });
            }
        }
    }

    /// Returns the index of the epoch's first entry if this member leads and holds its lease, and otherwise
    /// the refusal for the client.
    pub(super) fn serves(&mut self, now_ns: u64) -> Result<u64, Refusal> {
        let Some(leader) = &self.leading else {
            return Err(Refusal::NotLeader { leader: self.leader });
        };
        let Some(epoch_start) = leader.epoch_start else {
            return Err(Refusal::NotLeader { leader: None });
        };
        assert!(self.hard.led && epoch_start > 0, "a leader has recorded and started its epoch");
        if now_ns < leader.lease_until_ns || planted(Plant::ServesPastLease) {
            return Ok(epoch_start);
        }
        // The catalog may have appointed another leader, and this member cannot know which.
        self.counters.refused_past_lease += 1;
        Err(Refusal::NotLeader { leader: None })
    }

    pub(super) fn on_grant(&mut self, sent_ns: u64, lease_ns: u64, allowed: u64, now_ns: u64) {
        let margin_ns = lease_ns / 1_000_000 * self.config.drift_bound_ppm;
        let arrived_ns = now_ns + self.missed_ns;
        let Some(leader) = &mut self.leading else { return };
        // A grant cannot precede its request, and a leader requests none before its epoch starts.
        if sent_ns > arrived_ns || leader.epoch_start.is_none() {
            self.counters.refused_contradictions += 1;
            return;
        }
        assert!(margin_ns <= lease_ns, "the drift margin is within the lease");
        // The lease starts when it was requested, because the catalog cannot have granted it earlier.
        // Requests from before a restart belong to an earlier epoch.
        //
        // The lease is shortened by the drift bound, which the catalog also adds to its own wait. Either
        // margin is sufficient: lease · (1 - bound) here ends within one lease there, and one lease here ends
        // within lease · (1 + bound) there. Both are applied so that neither side relies on the other's
        // configuration.
        let from_ns = if planted(Plant::LeaseFromArrival) { arrived_ns } else { sent_ns };
        let until_ns = (from_ns + (lease_ns - margin_ns)).saturating_sub(self.missed_ns).max(1);
        leader.lease_until_ns = leader.lease_until_ns.max(until_ns);
        leader.allowed = leader.allowed.max(allowed);
    }

    pub(super) fn on_renew_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if self.leading.is_some() {
            out.set_timer(Timer::Renew, now_ns + self.config.renew_ns());
            let last = self.tail.last().index;
            let sent_ns = now_ns + self.missed_ns;
            // Early: the appointment was durable before this member started to lead.
            out.send_early(super::CATALOG, self.message(Body::Renew { sent_ns, last }));
        }
    }

    pub(super) fn propose(
        &mut self,
        id: RequestId,
        command: Draft,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        if let Err(why) = self.serves(context.now_ns) {
            return self.refuse(id, why, out);
        }
        let length = command.command_len();
        if length > self.config.max_command_bytes {
            return self.refuse(id, Refusal::TooLarge, out);
        }
        let last_index = self.tail.last().index;
        if self.leading.as_ref().is_some_and(|leader| last_index >= leader.allowed) {
            // Beyond the allowance, the catalog could not bound the loss if this leader failed. The next
            // renewal raises it.
            self.counters.refused_past_allowance += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        if self.tail.has_room(length + HEADROOM_BYTES).is_err() {
            self.counters.refused_overload += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        if self.distance.round_trip_ms > 0
            && let Some(leader) =
                self.leading.as_mut().filter(|leader| leader.epoch_start == Some(last_index))
        {
            // The epoch's first command leaves with a new probe, long before the last one is answered.
            leader.peers.iter_mut().for_each(|peer| peer.probe_sent = false);
        }
        self.append_own(command, Kind::Command, Some(id), context, out);
    }

    fn append_own(
        &mut self,
        command: Draft,
        kind: Kind,
        request: Option<RequestId>,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        assert!(self.leading.is_some(), "only a leader creates entries");
        let header = EntryHeader {
            term: self.hard.epoch,
            index: self.tail.last().index + 1,
            stamp_ms: self.tail.next_stamp_ms(context.wall_ms),
            seed: next_seed(&mut self.seed),
            kind,
        };
        assert!(header.index > self.commit, "a new entry is not yet committed");
        self.append_entry(Entry::seal(command, header), request, out);
    }

    /// Commits the entries that this leader and `acks` followers have stored, once they include an entry of
    /// this epoch.
    pub(super) fn advance_commit(&mut self, out: &mut impl Sink<Self>) {
        let Some(leader) = &self.leading else { return };
        let Some(epoch_start) = leader.epoch_start else { return };
        let acks = if planted(Plant::UnacknowledgedVisible) { 0 } else { self.config.acks };
        let own = if self.durability == Durability::Synced {
            self.tail.durable_index()
        } else {
            self.tail.last().index
        };
        let index = own.min(leader.acknowledged(acks));
        assert!(index <= self.tail.last().index, "only existing entries are committed");
        if index <= self.commit || index < epoch_start {
            return;
        }
        assert!(self.tail.term_at(index) == Some(self.hard.epoch), "counted entries are of this epoch");
        self.commit = index;
        self.deliver(out);
    }

    /// Sends heartbeats. They also detect lost appends, because the follower then lacks the heartbeat's
    /// `prev`.
    pub(super) fn on_heartbeat_timer(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let Some(leader) = &mut self.leading else { return };
        out.set_timer(Timer::Heartbeat, now_ns + self.config.heartbeat_ns());
        let (base, last_index) = (self.tail.base().index, self.tail.last().index);
        let (epoch, commit) = (self.hard.epoch, self.commit);
        let commit_is_current = leader.commit_is_current(commit, now_ns);
        for peer in &mut leader.peers {
            peer.probe_sent = false;
            // The next flush resends the probe with its entries, which also serves as a heartbeat.
            if peer.outgoing.is_some() || (peer.probing && peer.next <= last_index) {
                continue;
            }
            if peer.next <= base {
                // The follower's next entry has been compacted, so a heartbeat cannot detect a loss.
                peer.probe_from(peer.next);
                continue;
            }
            let index = peer.next - 1;
            let term = self.tail.term_at(index).expect("sent entries are in the log");
            let prev = Position { index, term };
            let echo_ns = if commit_is_current { peer.follower_clock_ns } else { 0 };
            let body = Body::Append { prev, entries: Vec::new(), commit, echo_ns };
            // Early: committed entries have their required copies, and the appointment is durable.
            out.send_early(peer.id, Message { epoch, body });
        }
        self.resend_snapshots(now_ns, out);
    }

    pub(super) fn on_unreachable(&mut self, node: NodeId) {
        let Some(leader) = &mut self.leading else { return };
        // Do not restart a probe in progress: it would search from the beginning, and every notification
        // would send another one.
        if let Some(peer) = leader.peer_mut(node).filter(|peer| peer.outgoing.is_none() && !peer.probing) {
            peer.probe_from(peer.matched + 1);
        }
    }

    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        outcome: AppendOutcome,
        sent_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let (base, last_index) = (self.tail.base().index, self.tail.last().index);
        let Some(peer) = self.leading.as_mut().and_then(|leader| leader.peer_mut(from)) else { return };
        // Use the latest value, not the greatest: the follower's clock may have restarted with its node.
        peer.follower_clock_ns = sent_ns;
        match outcome {
            AppendOutcome::Match { index } if index > last_index => self.counters.refused_contradictions += 1,
            AppendOutcome::Match { index } => {
                if peer.matches(index) {
                    if peer.outgoing.is_some() && index >= base {
                        // A delayed acknowledgement shows that no snapshot is needed. Waiting for one could
                        // deadlock, if a recent enough checkpoint depends on entries that this follower is
                        // not being sent.
                        peer.probe_from(index + 1);
                    }
                    self.advance_commit(out);
                }
            }
            AppendOutcome::Conflict { prev_index, next } => {
                if self.durability != Durability::Synced && next <= peer.matched {
                    // The follower restarted and lost entries that it had acknowledged.
                    peer.matched = 0;
                }
                // A follower never contradicts what it has matched, but its checkpoint may be further ahead
                // than the leader knows.
                let stale = peer.outgoing.is_some()
                    || (prev_index <= peer.matched && next <= peer.matched + 1)
                    || (peer.probing && prev_index + 1 != peer.next);
                if stale || next == 0 {
                    return;
                }
                self.counters.conflicts += 1;
                if next > last_index + 1 {
                    // The follower's checkpoint is beyond the end of this log, so the logs cannot be
                    // compared.
                    begin_snapshot(peer, &mut self.counters, out);
                } else {
                    peer.probe_from(next);
                }
            }
            AppendOutcome::Diverged { agreed } if agreed > last_index => {
                self.counters.refused_contradictions += 1
            }
            AppendOutcome::Diverged { agreed } => {
                // Its last acknowledgement may have been lost or delayed.
                let changed = agreed > peer.matched;
                peer.matched = peer.matched.max(agreed);
                peer.next = peer.next.max(agreed + 1);
                if peer.outgoing.is_none() {
                    begin_snapshot(peer, &mut self.counters, out);
                }
                if changed {
                    self.advance_commit(out);
                }
                self.recommit(agreed, out);
            }
        }
    }

    /// Commits entries of earlier epochs up to `agreed`, which a diverged follower has applied. They were
    /// committed before, so they need no further copies.
    ///
    /// Without this, a group whose followers have all diverged would stall: none could acknowledge the
    /// epoch's first entry, so no checkpoint would reach `agreed`.
    fn recommit(&mut self, agreed: u64, out: &mut impl Sink<Self>) {
        let start = self.leading.as_ref().and_then(|leader| leader.epoch_start());
        let index = agreed.min(start.map_or(0, |start| start - 1)).min(self.tail.durable_index());
        if index > self.commit {
            self.counters.shown_again += 1;
            self.commit = index;
            self.deliver(out);
        }
    }

    /// When no later append will carry the commit index, sends it now, so that follower reads do not lag by a heartbeat.
    pub(super) fn announce_commit(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let (prev, commit, epoch) = (self.tail.last(), self.commit, self.hard.epoch);
        let Some(leader) = self.leading.as_mut().filter(|_| commit == prev.index) else { return };
        let commit_is_current = leader.commit_is_current(commit, now_ns);
        for peer in &mut leader.peers {
            if peer.sent_commit < commit && !peer.probing && peer.next > commit {
                peer.sent_commit = commit;
                let echo_ns = if commit_is_current { peer.follower_clock_ns } else { 0 };
                // Early: as for a heartbeat.
                out.send_early(
                    peer.id,
                    Message { epoch, body: Body::Append { prev, entries: Vec::new(), commit, echo_ns } },
                );
            }
        }
    }

    /// Each follower and the index up to which it has acknowledged the log. Empty unless this member leads.
    pub fn matched(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.peers().map(|peer| (peer.id, peer.matched))
    }

    fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.leading.iter().flat_map(|leader| &leader.peers)
    }

    /// The leader and the followers that keep up with it and answered within `silence_ns`. Empty until the epoch's first entry is
    /// committed, unless there are learners: too few voters may be left to commit it, and only a promotion can then help.
    pub(super) fn synced_members(&self, now_ns: u64, silence_ns: u64) -> impl Iterator<Item = NodeId> {
        let start = self.epoch_start().unwrap_or(u64::MAX);
        let needed =
            start
                .max(self.commit.saturating_sub(
                    self.distance.window(self.config.max_inflight_entries).saturating_mul(4),
                ));
        let keeps_up = move |peer: &&Peer| {
            peer.matched >= needed && !peer.probing && now_ns < peer.last_contact_ns + silence_ns
        };
        let members =
            core::iter::once(self.config.id).chain(self.peers().filter(keeps_up).map(|peer| peer.id));
        members.filter(move |_| self.commit >= start || !self.learners.is_empty())
    }

    /// Whether this member leads, and everything is committed and on every follower that answered within `silence_ns`.
    pub(super) fn is_idle(&self, now_ns: u64, silence_ns: u64) -> bool {
        let rests = |peer: &Peer| {
            (peer.matched == self.commit && !peer.probing) || now_ns >= peer.last_contact_ns + silence_ns
        };
        now_ns < self.lease_until_ns() && self.commit == self.tail.last().index && self.peers().all(rests)
    }

    /// Whether this member leads, and everything is committed and on every follower.
    pub(super) fn is_fully_replicated(&self) -> bool {
        self.leads()
            && self.commit == self.tail.last().index
            && self.peers().all(|peer| peer.matched == self.commit && !peer.probing)
    }

    /// Takes the commit index that came with a follower's reply.
    pub(super) fn record_known_commit(&mut self, from: NodeId, reply: &Message, commit: u64) {
        if let Body::AppendReply { outcome: AppendOutcome::Match { index }, .. } = reply.body
            && reply.epoch == self.hard.epoch
            && let Some(peer) = self.leading.as_mut().and_then(|leader| leader.peer_mut(from))
        {
            peer.known_commit = peer.known_commit.max(commit.min(index));
        }
    }

    /// Whether every follower has replied with this leader's commit index.
    pub(super) fn is_commit_known_to_all(&self) -> bool {
        self.peers().all(|peer| peer.known_commit >= self.commit)
    }

    /// Whether every follower has responded at or after `since_ns`.
    pub(super) fn has_heard_all_since(&self, since_ns: u64) -> bool {
        self.peers().all(|peer| peer.last_contact_ns >= since_ns)
    }

    /// Whether this member leads, and fewer followers answered within `silence_ns` than a commit needs.
    pub(super) fn lacks_followers(&self, now_ns: u64, silence_ns: u64) -> bool {
        let can_acknowledge = |peer: &&Peer| peer.is_voter && now_ns < peer.last_contact_ns + silence_ns;
        self.leads() && self.peers().filter(can_acknowledge).count() < self.config.acks
    }

    /// Sends each follower its pending entries within the flow-control limits, or starts a snapshot if they
    /// are compacted.
    pub(super) fn flush_appends(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let Some(leader) = &mut self.leading else { return };
        if leader.epoch_start.is_none() {
            return;
        }
        let (base, last, epoch) = (self.tail.base(), self.tail.last(), self.hard.epoch);
        let commit_is_current = leader.commit_is_current(self.commit, now_ns);
        for peer in &mut leader.peers {
            for _ in 0..FRAMES_PER_FLUSH {
                let waits = if peer.probing {
                    peer.probe_sent
                } else {
                    peer.next - peer.matched > self.distance.window(self.config.max_inflight_entries)
                };
                if peer.outgoing.is_some() || peer.next > last.index || waits {
                    break;
                }
                if peer.next <= base.index {
                    // The follower's next entry is compacted, so it needs a snapshot.
                    self.counters.left_behind += 1;
                    begin_snapshot(peer, &mut self.counters, out);
                    break;
                }
                let prev_term = self.tail.term_at(peer.next - 1).expect("the next entry is in the log");
                let prev = Position { index: peer.next - 1, term: prev_term };
                let entries = batch(&self.tail, peer.next, self.config.max_append_bytes);
                let count = entries.len() as u64;
                let echo_ns = if commit_is_current { peer.follower_clock_ns } else { 0 };
                let body = Body::Append { prev, entries, commit: self.commit, echo_ns };
                // Early: followers may sync before the leader does. If the leader loses these entries in a
                // crash, it never leads this epoch again. Its own copy was not counted, and the followers'
                // copies remain valid.
                out.send_early(peer.id, Message { epoch, body });
                peer.sent_commit = self.commit;
                if peer.probing {
                    peer.probe_sent = true;
                } else {
                    peer.next += count;
                }
            }
        }
    }
}

fn begin_snapshot(peer: &mut Peer, counters: &mut Counters, out: &mut impl Sink<LeaderFollower>) {
    assert!(peer.outgoing.is_none(), "a follower gets one snapshot at a time");
    peer.probe_from(peer.next);
    peer.outgoing = Some(Outgoing::new());
    counters.snapshots_begun += 1;
    out.snapshot_out(SnapshotRead { to: peer.id, chunk: 0 });
}
