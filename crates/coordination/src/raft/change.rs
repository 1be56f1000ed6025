//! Membership changes by joint consensus, and leadership transfer (paper, section 6; thesis, 3.10 and chapter
//! 4).
//!
//! ```text
//!  C_old ── Change of voters ──▶ C_old,new appended ── committed ──▶ C_new appended ── committed ──▶ C_new
//!    │                                                                      ▲       (a removed leader steps down)
//!    └───── Change of learners only ────────────────────────────────────────┘
//! ```
//! Every member uses the latest configuration in its log. The leader starts a change only after both the
//! previous change and an entry of its own term are committed. Until then it cannot know which changes
//! earlier leaders started.

use bytes::Bytes;
use keypact_log::Kind;
use keypact_protocol::{Context, Draft, NodeId, Plant, Sink, planted};

use super::membership::Active;
use super::replication::Progress;
use super::{Body, Change, ChangeRefusal, Membership, OPERATOR, Raft, RoleState, Seat, StepDown};

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    to: NodeId,
    /// The deadline at which the transfer is abandoned.
    until_ns: u64,
    /// Whether `TimeoutNow` has been sent since the last heartbeat.
    notified: bool,
    /// Whether the deadline counts from the first `TimeoutNow`.
    is_extended: bool,
}

impl Raft {
    /// Handles a membership change or transfer request, and sends the answer to [`OPERATOR`].
    pub(super) fn on_operator(&mut self, body: Body, context: Context, out: &mut impl Sink<Raft>) {
        let outcome = match body {
            Body::Change(change) => self.on_change(&change, context, out),
            Body::Transfer { to } => self.on_transfer(to, context.now_ns),
            _ => {
                self.counters.refused_contradictions += 1;
                return;
            }
        };
        self.counters.changes_refused += u64::from(outcome.is_err());
        let answer = self.message(Body::Answer(outcome));
        // Early: the answer says only that the change has started, not that it will commit.
        out.send_early(OPERATOR, answer);
    }

    /// Validates a membership change and appends its first configuration.
    fn on_change(
        &mut self,
        change: &Change,
        context: Context,
        out: &mut impl Sink<Raft>,
    ) -> Result<(), ChangeRefusal> {
        self.check_can_change()?;
        let next = self.active.membership.changed(change)?;
        self.check_peers_ready(change, &next, context.now_ns)?;
        self.append_membership(next, context, out);
        Ok(())
    }

    /// Checks that this member is the leader and that no other change or transfer can be in progress.
    fn check_can_change(&self) -> Result<(), ChangeRefusal> {
        let RoleState::Leader(leader) = &self.state else {
            let leader = self.leader.map_or(0, |leader| leader.0);
            return Err(ChangeRefusal::NotLeader { leader });
        };
        // A removed leader is about to step down. It also could not track a new incarnation of its own node
        // as a peer.
        if leader.transfer.is_some() || self.active.joint || self.active.own.is_none() {
            return Err(ChangeRefusal::UnderWay);
        }
        if planted(Plant::ChangeBeforeOwnCommit) {
            return Ok(());
        }
        if self.commit < leader.term_start {
            return Err(ChangeRefusal::NotReady);
        }
        if self.active.index > self.commit { Err(ChangeRefusal::UnderWay) } else { Ok(()) }
    }

    /// Checks that the learners to be promoted have caught up, and that a quorum of the new voters is alive.
    fn check_peers_ready(
        &self,
        change: &Change,
        next: &Membership,
        now_ns: u64,
    ) -> Result<(), ChangeRefusal> {
        let RoleState::Leader(leader) = &self.state else { unreachable!("checked by the caller") };
        let peer = |node: NodeId| leader.peers.iter().find(|peer| peer.id() == node);
        let window_ns = self.election_timeout_ns() * 2;
        let alive = |peer: &Progress| peer.heard_ns() + window_ns > now_ns;
        for node in change.promoted() {
            let peer = peer(node).expect("a learner is a peer");
            if peer.missing() > 0 || peer.matched() == 0 || !alive(peer) {
                return Err(ChangeRefusal::NotCaughtUp { node: node.0, missing: peer.missing() });
            }
        }
        if next.is_joint() {
            let settled = next.settled();
            // `heard_ns` starts at the election as a grace period, so also require an acknowledgement to this
            // leader.
            let follows = |peer: &Progress| alive(peer) && peer.matched() > 0;
            let lives = |node| node == self.config.id || peer(node).is_some_and(follows);
            let voters = settled.members().iter().filter(|member| member.seat == Seat::Voter);
            let alive = voters.filter(|member| lives(member.id)).count();
            let quorum = settled.quorum();
            if alive < quorum {
                return Err(ChangeRefusal::WouldLoseQuorum { alive: alive as u64, quorum: quorum as u64 });
            }
        }
        Ok(())
    }

    /// Appends a configuration entry, which takes effect immediately.
    fn append_membership(&mut self, next: Membership, context: Context, out: &mut impl Sink<Raft>) {
        assert!(self.is_leader(), "only a leader starts a change");
        if next.is_joint() {
            self.counters.joint_configurations += 1;
        } else {
            self.counters.settled_configurations += 1;
        }
        assert!(
            self.active.joint != next.is_joint() || !self.active.joint,
            "a joint configuration is followed by the final one"
        );
        self.append_own(Draft::copy_of(&next.encode()), Kind::Membership, None, context, out);
        self.memberships.push((self.tail.last().index, next));
        self.use_last_membership();
        self.update_peers(context.now_ns);
    }

    /// Makes the latest configuration in the log the active one.
    pub(super) fn use_last_membership(&mut self) {
        let (index, membership) = self.memberships.last().expect("a configuration exists");
        if self.active.index == *index && self.active.membership == *membership {
            return;
        }
        if *index < self.active.index {
            self.counters.configurations_undone += 1;
        }
        let plant = planted(Plant::ConfigurationBeforeLogged);
        let membership = if plant { membership.settled() } else { membership.clone() };
        assert!(*index <= self.tail.last().index, "the active configuration is in the log");
        self.active = Active::new(membership, *index, self.config.id, self.config.incarnation);
    }

    /// Updates the leader's `Progress` list to match the active configuration, preserving the state of
    /// remaining peers.
    fn update_peers(&mut self, now_ns: u64) {
        // A new member is first sent the entry that adds it. Its reply reveals what it is missing.
        let next = self.tail.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return };
        let membership = &self.active.membership;
        leader.peers.retain(|peer| membership.member(peer.id()).is_some());
        assert!(next >= 1, "the configuration came from an entry");
        for member in membership.members() {
            if member.id == self.config.id {
                continue;
            }
            match leader.peer_mut(member.id) {
                Some(peer) => peer.set_seat(member.seat),
                None => leader.peers.push(Progress::new(member, next, now_ns)),
            }
        }
    }

    /// The configuration in effect at `index`, which must not be before the tail's base.
    pub(super) fn membership_at(&self, index: u64) -> &Membership {
        let before = self.memberships.iter().rev().find(|(at, _)| *at <= index);
        &before.expect("the configuration at the base is retained").1
    }

    /// Discards the configurations that were superseded at or before `base`.
    pub(super) fn forget_memberships_before(&mut self, base: u64) {
        let kept = self.memberships.iter().rposition(|(at, _)| *at <= base);
        self.memberships.drain(..kept.expect("the configuration at the base is retained"));
        assert!(!self.memberships.is_empty(), "a configuration is always active");
    }

    /// Updates the configurations after installing a snapshot that ends at `base`. `members` is its encoded
    /// configuration. If that is empty, no entry up to `base` changed the membership, so this member's oldest
    /// configuration still applies. Later ones in its own log were never committed.
    pub(super) fn install_memberships(&mut self, base: u64, members: &Bytes) {
        assert!(self.tail.base().index == base, "the tail begins with the snapshot");
        let last = self.tail.last().index;
        let membership = match Membership::decode(members) {
            Ok(membership) => membership,
            Err(_) => self.memberships[0].1.clone(),
        };
        self.counters.configurations_by_snapshot += u64::from(membership != *self.membership_at(base));
        self.memberships.retain(|(at, _)| *at > base && *at <= last);
        self.memberships.insert(0, (base, membership));
        assert!(
            self.memberships.windows(2).all(|pair| pair[0].0 < pair[1].0),
            "configurations are in log order"
        );
        self.use_last_membership();
    }

    /// Advances reconfiguration after a commit: appends `C_new` once `C_old,new` is committed, steps down
    /// once this leader's removal is committed, and continues a leadership transfer.
    pub(super) fn flush_change(&mut self, context: Context, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &self.state else { return };
        let stays = self.active.own == Some(Seat::Voter) && !self.active.joint;
        if stays && leader.transfer.is_none() {
            return;
        }
        let committed = self.active.index <= self.commit && self.commit >= leader.term_start;
        let joint = self.active.joint;
        if joint && (committed || planted(Plant::ChangeBeforeOwnCommit)) {
            self.counters.changes_inherited += u64::from(self.active.index < leader.term_start);
            self.append_membership(self.active.membership.settled(), context, out);
        } else if !stays && !joint && committed {
            return self.step_down_removed(context.now_ns, out);
        }
        self.advance_transfer(context.now_ns, out);
    }

    /// Steps down after this leader's removal has committed, and asks the most up-to-date voter to campaign
    /// immediately.
    fn step_down_removed(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &self.state else { unreachable!("checked by the caller") };
        assert!(!self.active.has_vote(), "only a removed leader leaves");
        assert!(self.active.index <= self.commit, "the leader's removal is committed");
        let voters = leader.peers.iter().filter(|peer| peer.seat() == Seat::Voter);
        let target = voters.max_by_key(|peer| (peer.matched(), peer.heard_ns())).map(Progress::id);
        if let Some(target) = target {
            self.send_timeout_now(target, out);
        }
        self.step_down(StepDown::Removed, now_ns, out);
    }

    /// Starts transferring leadership to `to`, which must be a live, caught-up voter. The transfer is
    /// abandoned if the commit, or then the election, takes an election timeout.
    fn on_transfer(&mut self, to: NodeId, now_ns: u64) -> Result<(), ChangeRefusal> {
        let window_ns = self.election_timeout_ns();
        let own = self.config.id;
        let follows = self.leader.map_or(0, |leader| leader.0);
        let seat = self.active.membership.member(to).map(|member| member.seat);
        let RoleState::Leader(leader) = &mut self.state else {
            return Err(ChangeRefusal::NotLeader { leader: follows });
        };
        if leader.transfer.is_some() {
            return Err(ChangeRefusal::UnderWay);
        }
        if to == own {
            return Err(ChangeRefusal::AlreadyMember { node: to.0 });
        }
        match seat {
            None => return Err(ChangeRefusal::NotMember { node: to.0 }),
            Some(seat) if !seat.votes() => return Err(ChangeRefusal::WrongSeat { node: to.0 }),
            Some(_) => {}
        }
        let peer = leader.peer_mut(to).expect("a voter is a peer");
        if peer.missing() > 0 || peer.heard_ns() + window_ns <= now_ns {
            return Err(ChangeRefusal::NotCaughtUp { node: to.0, missing: peer.missing() });
        }
        assert!(to != OPERATOR && to != own, "the target is another voter");
        let until_ns = now_ns + window_ns + self.disk.quorum_wait_ns;
        leader.transfer = Some(Transfer { to, until_ns, notified: false, is_extended: false });
        Ok(())
    }

    /// Sends `TimeoutNow` to the transfer target once its log is complete and committed. Stepping down
    /// earlier would leave the outcome of the last proposals uncertain.
    fn advance_transfer(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let last = self.tail.last().index;
        let window_ns = self.election_timeout_ns() + self.disk.quorum_wait_ns;
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(Transfer { to, until_ns, notified, is_extended }) = leader.transfer else { return };
        let has_all = leader.peer_mut(to).is_some_and(|peer| peer.matched() == last);
        if has_all && self.commit == last && !notified && now_ns < until_ns {
            // Proposals must not resume while the target's election is under way.
            let until_ns = if is_extended { until_ns } else { now_ns + window_ns };
            leader.transfer = Some(Transfer { to, until_ns, notified: true, is_extended: true });
            self.send_timeout_now(to, out);
        }
    }

    /// Asks `to` to campaign immediately, and gives up the lease for the rest of the term.
    fn send_timeout_now(&mut self, to: NodeId, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { unreachable!("only a leader transfers") };
        leader.lease_void = !keypact_protocol::Bug::LeaseKeptAfterTransfer.is_planted();
        self.counters.transfers_told += 1;
        let message = self.message(Body::TimeoutNow);
        // Early: it only triggers an election, which needs a quorum like any other.
        out.send_early(to, message);
    }

    /// Whether this member is a leader that is transferring leadership. It refuses proposals during the
    /// transfer.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        matches!(&self.state, RoleState::Leader(leader) if leader.transfer.is_some())
    }

    /// Called at each heartbeat. Schedules another `TimeoutNow`, or abandons an expired transfer.
    pub(super) fn tick_transfer(&mut self, now_ns: u64) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        // The previous `TimeoutNow` may have been lost.
        transfer.notified = false;
        if now_ns >= transfer.until_ns {
            leader.transfer = None;
            self.counters.transfers_given_up += 1;
        }
    }

    /// Called at each heartbeat. Advances the index that each peer must reach to count as caught up.
    pub(super) fn tick_catch_up(&mut self, now_ns: u64) {
        let last = self.tail.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return };
        // Under load, even a peer that keeps up is a round trip and a sync behind.
        if now_ns >= leader.goals_due_ns {
            leader.goals_due_ns = now_ns + self.distances.extension_ns() + self.disk.quorum_wait_ns;
            leader.peers.iter_mut().for_each(|peer| peer.advance_goal(last));
        }
    }

    /// Handles the leader's `TimeoutNow` by starting an election immediately, without a pre-vote.
    pub(super) fn on_timeout_now(&mut self, from: NodeId, now_ns: u64, out: &mut impl Sink<Raft>) {
        if self.is_leader() || self.leader != Some(from) {
            return;
        }
        if !self.may_campaign() || self.is_installing() || self.disk_hangs(now_ns) {
            self.counters.campaigns_held_back += 1;
            return;
        }
        self.counters.campaigns_by_transfer += 1;
        self.leader = None;
        self.incoming = None;
        self.become_candidate(true, now_ns, out);
    }

    /// Panics unless the active configuration is the latest in the log.
    pub(super) fn assert_membership(&self) {
        let (index, _) = self.memberships.last().expect("a configuration is always active");
        assert!(self.active.index == *index, "the latest configuration is active");
        assert!(self.memberships[0].0 <= self.tail.base().index, "the base's configuration is kept");
        assert!(*index <= self.tail.last().index, "the active configuration is in the log");
        assert!(self.memberships.len() <= self.tail.len() + 1, "at most one configuration per entry");
    }
}
