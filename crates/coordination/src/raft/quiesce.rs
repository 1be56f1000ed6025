//! Quiescence: an idle group sends no messages and sets no timers.
//!
//! The leader announces it with a heartbeat of round 0, which no confirmation round uses. Safety does not
//! depend on it: the lease expires as usual, so the next read is confirmed by a majority. Liveness depends on
//! the host, which must report an unresponsive peer.

use keypact_log::Position;
use keypact_protocol::{Input, ReadLevel, Request, Sink};

use super::replication::Progress;
use super::{Body, Raft, RoleState, Seat, Timer};

/// The round of the last heartbeat before quiescence.
pub(super) const QUIESCE_ROUND: u64 = 0;

/// A member's idle time and quiescence state.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quiescence {
    /// The idle time after which the group quiesces; 0 disables quiescence.
    after_ms: u64,
    /// Heartbeat intervals since the last request, in milliseconds.
    idle_ms: u64,
    /// When this member quiesced; `None` while it is active.
    since_ns: Option<u64>,
}

impl Quiescence {
    /// Resets the idle time.
    pub(super) fn note_request(&mut self) {
        self.idle_ms = 0;
    }
}

impl Raft {
    /// Lets the group stop its heartbeats and election timers after `idle_ms` without a request; 0, the
    /// default, disables this. Set it on all members. The host must then pass a quiesced member
    /// [`Input::Unreachable`] when a peer stops responding, and a quiesced leader also when a peer returns.
    pub fn quiesce_after(&mut self, idle_ms: u64) {
        self.quiescence.after_ms = idle_ms;
    }

    /// Whether this member has stopped its timers because the group is idle. Its last-contact times do not
    /// advance meanwhile.
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        self.quiescence.since_ns.is_some()
    }

    /// Called at each heartbeat. Quiesces if the group has no learners and every responsive voter has had the
    /// whole log for the idle time. Returns whether it did.
    pub(super) fn try_quiesce(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let (last, timeout_ns) = (self.tail.last(), self.election_timeout_ns());
        // A voter that returns wakes the group with its pre-vote; a learner would not.
        let needs_nothing = |peer: &Progress| {
            peer.seat() == Seat::Voter
                && (peer.matched() == last.index || peer.heard_ns() + timeout_ns < now_ns)
        };
        let is_idle = self.quiescence.after_ms > 0
            && self.commit == last.index
            && self.tail.durable_index() == last.index
            && leader.reads.is_empty()
            && leader.transfer.is_none()
            && self.has_recent_leader(now_ns)
            && leader.peers.iter().all(needs_nothing);
        self.quiescence.idle_ms =
            if is_idle { self.quiescence.idle_ms + self.config.heartbeat_ms } else { 0 };
        if self.quiescence.idle_ms <= self.quiescence.after_ms {
            return false;
        }
        for peer in &leader.peers {
            // Early: like any heartbeat.
            out.send_early(peer.id(), self.message(Body::Heartbeat { commit: last, round: QUIESCE_ROUND }));
        }
        self.quiescence.since_ns = Some(now_ns);
        true
    }

    /// Handles the leader's announcement that it quiesced with `last` committed. Returns whether this
    /// follower quiesced too.
    pub(super) fn follow_into_quiescence(
        &mut self,
        last: Position,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) -> bool {
        assert!(self.leader.is_some() && !self.is_leader(), "only a follower follows into quiescence");
        if self.quiescence.after_ms > 0 && self.tail.last() == last && self.incoming.is_none() {
            self.quiescence.since_ns = Some(now_ns);
            out.cancel_timer(Timer::Election);
        }
        self.is_quiesced()
    }

    /// Whether `input` ends quiescence.
    fn is_woken_by(&self, input: &Input<Raft>) -> bool {
        match input {
            // The reply to an earlier heartbeat may still be in flight.
            Input::Message { message, .. } => {
                message.term != self.hard.term || !matches!(message.body, Body::HeartbeatReply { round: 1.. })
            }
            Input::Request(Request::Read { level, .. } | Request::ReadKey { level, .. }) => {
                self.is_leader() && *level != ReadLevel::Stale
            }
            Input::Request(Request::Propose { .. }) => self.is_leader(),
            Input::Unreachable(peer) => self.is_leader() || self.leader == Some(*peer),
            Input::Start | Input::Timer(_) | Input::Durable(_) | Input::Snapshot(_) | Input::Compact => false,
        }
    }

    /// Ends quiescence if the input requires it.
    pub(super) fn wake_for(&mut self, input: &Input<Raft>, now_ns: u64, out: &mut impl Sink<Raft>) {
        let Some(since_ns) = self.quiescence.since_ns.filter(|_| self.is_woken_by(input)) else { return };
        self.quiescence = Quiescence { after_ms: self.quiescence.after_ms, ..Quiescence::default() };
        if let RoleState::Leader(leader) = &mut self.state {
            // No heartbeats were sent while quiesced, so that time does not count against the peers.
            for peer in &mut leader.peers {
                peer.heard(0, 0, now_ns.min(peer.heard_ns() + now_ns.saturating_sub(since_ns)));
            }
            leader.heartbeat_ns = now_ns;
            out.set_timer(Timer::Heartbeat, now_ns + self.config.heartbeat_ns());
            return self.want_round();
        }
        if !matches!(input, Input::Unreachable(_)) {
            // The host has not reported the leader unreachable, so one member's pre-vote must not depose it.
            if self.follows_distant_leader() {
                // The members' hosts notice a failure at different times, and this one's report may still come.
                self.extension.presumed_until_ns = now_ns + self.election_timeout_ns();
            } else {
                self.last_contact_ns = now_ns;
            }
        }
        self.rearm_election(now_ns, out);
    }
}
