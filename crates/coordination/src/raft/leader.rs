//! The leader: proposals, commitment and stepping down (paper, 5.3 and 5.4.2; thesis, 6.2 and 10.2.1).

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use keypact_log::{Entry, EntryHeader, Kind};
use keypact_protocol::{
    Context, Draft, Input, NodeId, Plant, Protocol, Refusal, Reply, Request, RequestId, Sink, planted,
};

use super::change::Transfer;
use super::group_commit::GroupCommit;
use super::lease::Rounds;
use super::membership::{Active, GROUP_MAX};
use super::read::PendingRead;
use super::replication::Progress;
use super::shared_pacing::SharedPacing;
use super::{Raft, Record, RoleState, StepDown, Timer};

/// The volatile state of a leader, created at each election.
#[derive(Debug)]
pub(super) struct Leader {
    /// The index of this term's no-op entry. Once it is committed, the commit index is at least that of every
    /// earlier leader.
    pub(super) term_start: u64,
    /// The replication progress of every other member.
    pub(super) peers: Vec<Progress>,
    /// The total size of the entries appended in this term, in bytes.
    pub(super) appended_bytes: u64,
    /// Decides whether new entries wait to be batched.
    pub(super) group_commit: GroupCommit,
    pub(super) shared_pacing: SharedPacing,
    /// When [`Timer::Gather`] ends the batching delay of new entries; `u64::MAX` if the timer is not set.
    pub(super) gather_due_ns: u64,
    /// See [`Raft::log_may_wait`].
    pub(super) log_may_wait: bool,
    pub(super) rounds: Rounds,
    /// Reads that await quorum confirmation, in arrival order and therefore in round order.
    pub(super) reads: VecDeque<PendingRead>,
    /// The leadership transfer in progress, if any.
    pub(super) transfer: Option<Transfer>,
    /// `TimeoutNow` was sent, which lets its receiver campaign during the lease. The message may be delayed
    /// arbitrarily, so the lease stays invalid for the rest of the term.
    pub(super) lease_void: bool,
    /// When the heartbeat timer was last set.
    pub(super) heartbeat_ns: u64,
    /// When the peers' catch-up goals next advance.
    pub(super) goals_due_ns: u64,
    /// The commit index at the last heartbeat, and the number of heartbeats for which it has not advanced
    /// although entries were pending.
    pub(super) commit_wait: (u64, u64),
    /// The longest heartbeat delay since the last quorum contact: when it occurred, and its duration.
    pause: (u64, u64),
}

impl Leader {
    pub(super) fn peer_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.peers.iter_mut().find(|peer| peer.id() == node)
    }

    pub(super) fn lost_connection(&mut self, node: NodeId) {
        if let Some(peer) = self.peer_mut(node) {
            peer.lost_connection();
        }
    }

    /// The time of the last quorum contact: the latest time since which a quorum has responded. The leader
    /// counts as responding now.
    pub(super) fn heard_quorum_ns(&self, now_ns: u64, active: &Active) -> u64 {
        active.reached(now_ns, self.peers.iter().map(|peer| (peer.seat(), peer.heard_ns())))
    }

    /// Called at each heartbeat. Returns the time since the last quorum contact, minus this leader's longest
    /// pause since then, during which it sent nothing to respond to.
    fn silence_ns(&mut self, now_ns: u64, interval_ns: u64, active: &Active) -> u64 {
        let heard_ns = self.heard_quorum_ns(now_ns, active);
        let late_ns = now_ns.saturating_sub(self.heartbeat_ns + interval_ns);
        self.heartbeat_ns = now_ns;
        if self.pause.0 <= heard_ns || late_ns > self.pause.1 {
            self.pause = (now_ns, late_ns);
        }
        now_ns.saturating_sub(heard_ns).saturating_sub(self.pause.1)
    }

    pub(super) fn assert_invariants(&self, last_index: u64) {
        assert!(self.term_start <= last_index, "a leader never truncates its log");
        assert!(self.peers.len() <= GROUP_MAX, "the number of peers is bounded");
        self.rounds.assert_invariants();
        for peer in &self.peers {
            peer.assert_invariants(last_index);
        }
    }
}

impl Raft {
    /// Takes office after winning an election: starts probing every peer, appends a no-op and schedules
    /// heartbeats.
    pub(super) fn become_leader(&mut self, context: Context, out: &mut impl Sink<Raft>) {
        assert!(self.hard.voted_for == Some(self.config.id), "a leader voted for itself");
        assert!(self.disk.hard_is_durable(), "a leader's vote is durable");
        assert!(self.incoming.is_none(), "a candidate receives no snapshot");
        let now_ns = context.now_ns;
        let term_start = self.tail.last().index + 1;
        let peers = self.active.membership.members().iter().filter(|member| member.id != self.config.id);
        let peers = peers.map(|member| Progress::new(member, term_start, now_ns)).collect();
        self.counters.leaderships += 1;
        self.leader = Some(self.config.id);
        self.leaderless_terms = 0;
        self.state = RoleState::Leader(alloc::boxed::Box::new(Leader {
            term_start,
            peers,
            appended_bytes: 0,
            group_commit: GroupCommit::default(),
            shared_pacing: SharedPacing::default(),
            gather_due_ns: u64::MAX,
            log_may_wait: false,
            rounds: Rounds::new(),
            reads: VecDeque::new(),
            transfer: None,
            lease_void: false,
            heartbeat_ns: now_ns,
            goals_due_ns: 0,
            commit_wait: (self.commit, 0),
            pause: (0, 0),
        }));
        out.cancel_timer(Timer::Election);
        out.set_timer(Timer::Heartbeat, now_ns + self.config.heartbeat_ns());
        // A no-op in the new term lets the leader commit earlier entries (paper, 5.4.2). Only proposals are
        // subject to the log's size limit.
        self.append_own(Draft::copy_of(&[]), Kind::Noop, None, context, out);
        self.want_round();
    }

    /// [`Protocol::handle`] for a [`Request::Propose`], which saves building and matching the input.
    #[doc(hidden)]
    #[inline(always)]
    pub fn handle_proposal(
        &mut self,
        id: RequestId,
        command: Draft,
        context: Context,
        out: &mut impl Sink<Raft>,
    ) {
        match self.divergence.is_some() || self.is_quiesced() {
            true => self.handle(Input::Request(Request::Propose { id, command }), context, out),
            false => self.propose(id, command, context, out),
        }
    }

    /// Appends a client's command. It is refused on a non-leader, during a leadership transfer, or if it
    /// exceeds a size limit.
    #[inline(always)]
    pub(super) fn propose(
        &mut self,
        id: RequestId,
        command: Draft,
        context: Context,
        out: &mut impl Sink<Raft>,
    ) {
        if !self.is_leader() {
            let leader = self.leader;
            return self.refuse(id, Refusal::NotLeader { leader }, out);
        }
        let length = command.command_len();
        if self.is_handing_over() {
            // The transfer target needs the complete log, so accept no new entries (thesis, 3.10).
            self.counters.refused_overload += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        if length > self.config.max_command_bytes {
            return self.refuse(id, Refusal::TooLarge, out);
        }
        if self.has_room(length + keypact_protocol::HEADROOM_BYTES).is_err() {
            self.counters.refused_overload += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        self.append_own(command, Kind::Command, Some(id), context, out);
    }

    /// Creates an entry in the current term and appends it to the leader's log. The next flush replicates it.
    pub(super) fn append_own(
        &mut self,
        command: Draft,
        kind: Kind,
        request: Option<RequestId>,
        context: Context,
        out: &mut impl Sink<Raft>,
    ) {
        assert!(self.is_leader(), "only a leader creates entries");
        self.quiescence.note_request();
        let header = EntryHeader {
            term: self.hard.term,
            index: self.tail.last().index + 1,
            stamp_ms: self.tail.next_stamp_ms(context.wall_ms),
            seed: self.rng.bits(),
            kind,
        };
        let entry = Entry::seal(command, header);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.appended_bytes += entry.len_bytes() as u64;
        }
        let lsn = self.append(Record::Entry(entry.clone()), context.now_ns, out);
        self.tail.append(entry, lsn, request);
    }

    /// Advances the commit index to the highest index that is durable on a quorum. The leader's own copy also
    /// counts only once it is durable (thesis, 10.2.1).
    pub(super) fn advance_commit(&mut self, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let matches = leader.peers.iter().map(|peer| (peer.seat(), peer.matched()));
        let index = self.active.reached(self.tail.durable_index(), matches);
        if index <= self.commit {
            return;
        }
        let term = self.tail.term_at(index).expect("the index is between commit and last");
        // Only entries of the current term are committed by counting replicas. Earlier entries commit with
        // them (paper, 5.4.2 and figure 8).
        if term != self.hard.term && !planted(Plant::OlderTermCommittedByCounting) {
            return;
        }
        assert!(term <= self.hard.term, "no entry is ahead of the current term");
        let began = self.commit < leader.term_start && index >= leader.term_start;
        leader.group_commit.committed(index - self.commit, self.tail.last().index);
        self.commit = index;
        self.deliver(out);
        if began {
            self.answer_confirmed_reads(out);
        }
    }

    /// Steps down if the quorum is lost, the disk is hung or commits have stalled. Otherwise quiesces or
    /// schedules a heartbeat round.
    pub(super) fn on_heartbeat_timer(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let silent_ns = leader.silence_ns(now_ns, self.config.heartbeat_ns(), &self.active);
        // A follower that is storing its term does not answer heartbeats.
        if silent_ns > self.quorum_timeout_ns() + self.allowance.at(now_ns) + self.disk.quorum_wait_ns {
            return self.step_down(StepDown::NoQuorum, now_ns, out);
        }
        if self.disk_hangs_past_backoff(now_ns) {
            return self.step_down(StepDown::DiskHangs, now_ns, out);
        }
        if self.commit_has_stalled(now_ns) {
            self.step_down(StepDown::CommitStalled, now_ns, out);
            // This member has the longest log and would win again, so let the others campaign first.
            self.election_due_ns += 3 * self.timeout_ns;
            return;
        }
        if self.try_quiesce(now_ns, out) {
            return;
        }
        out.set_timer(Timer::Heartbeat, now_ns + self.config.heartbeat_ns());
        self.want_round();
        self.tick_catch_up(now_ns);
        self.tick_transfer(now_ns);
        self.resend_snapshots(now_ns, out);
    }

    /// Becomes a follower and fails all pending requests. Reads are refused. Proposals are reported as
    /// uncertain, because another leader may still commit them.
    pub(super) fn step_down(&mut self, why: StepDown, now_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = core::mem::replace(&mut self.state, RoleState::Follower) else {
            unreachable!("only a leader steps down");
        };
        self.leader = None;
        self.record_own_promise(now_ns);
        match why {
            StepDown::NewerTerm => self.counters.stepped_down_newer_term += 1,
            StepDown::NoQuorum => self.counters.stepped_down_no_quorum += 1,
            StepDown::DiskHangs => self.counters.stepped_down_disk_hangs += 1,
            StepDown::CommitStalled => self.commit_stalls += 1,
            StepDown::Removed => self.counters.stepped_down_removed += 1,
        }
        out.cancel_timer(Timer::Heartbeat);
        self.rearm_election(now_ns, out);
        let refusal = match why {
            StepDown::NoQuorum | StepDown::CommitStalled => Refusal::NoQuorum,
            StepDown::NewerTerm | StepDown::DiskHangs | StepDown::Removed => {
                Refusal::NotLeader { leader: None }
            }
        };
        for read in &leader.reads {
            self.refuse(read.id, refusal, out);
        }
        for index in self.delivered + 1..=self.tail.last().index {
            if let Some(id) = self.tail.take_request(index) {
                // Early: an uncertain outcome is correct whether or not the entry survives a crash.
                out.reply_early(Reply::Uncertain { id });
            }
        }
    }

    /// On a leader, sends the pending heartbeats and appends.
    pub(super) fn flush_leader(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        if !self.is_leader() {
            return;
        }
        self.flush_round(now_ns, out);
        self.flush_appends(now_ns, out);
    }
}
