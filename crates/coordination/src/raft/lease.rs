//! Leadership confirmation rounds and leader leases (thesis, 6.4 and 6.4.1).
//!
//! The leader increments a round number whenever it needs to confirm its leadership. Heartbeats and appends
//! carry the number, and replies echo it. A quorum that acknowledged round *r* recognized this leader at some
//! time after *r* began, so every read that arrived before *r* began may be served.
//!
//! No member of that quorum votes for another candidate within an election timeout on its own clock. The
//! leader therefore holds a lease for one election timeout, minus the clock drift bound, measured from when
//! the round *began*. Distant members promise, and lease, more than that (`distance`).

use alloc::collections::VecDeque;

use keypact_log::Position;
use keypact_protocol::{NodeId, Plant, Sink, planted};

use super::config::ns;
use super::{Body, Promise, Raft, RoleState};

/// The maximum number of unconfirmed rounds tracked. At the limit, reads wait for the next heartbeat's round.
const ROUNDS_MAX: usize = 64;

/// The confirmation rounds of one leader's term.
#[derive(Debug)]
pub(super) struct Rounds {
    /// The latest round started. Rounds are numbered from 1.
    newest: u64,
    /// The unconfirmed rounds with their start times, oldest first.
    open: VecDeque<(u64, u64)>,
    /// The latest round that a quorum has acknowledged.
    confirmed: u64,
    /// The start time of the latest confirmed round, from which the lease is measured.
    confirmed_since_ns: Option<u64>,
    /// The extension that a quorum has promised with that round or a later one.
    extension_ms: u64,
    /// A read is waiting for the next flush to start a round.
    wanted: bool,
    /// A heartbeat is due, so the next flush starts a round even at `ROUNDS_MAX`.
    due: bool,
}

impl Rounds {
    pub(super) fn new() -> Rounds {
        Rounds {
            newest: 0,
            open: VecDeque::with_capacity(ROUNDS_MAX),
            confirmed: 0,
            confirmed_since_ns: None,
            extension_ms: 0,
            wanted: false,
            due: false,
        }
    }

    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Requests a new round for a read that arrives now, and returns its number.
    pub(super) fn for_new_read(&mut self) -> u64 {
        self.wanted = true;
        self.newest + 1
    }

    /// Starts a round if one is needed and allowed. Returns whether it did.
    fn begin(&mut self, now_ns: u64) -> bool {
        if !self.due && (!self.wanted || self.open.len() >= ROUNDS_MAX) {
            return false;
        }
        if self.open.len() >= ROUNDS_MAX {
            // Dropping a round only forfeits the lease extension that it might have given.
            self.open.pop_front();
        }
        self.newest += 1;
        self.open.push_back((self.newest, now_ns));
        self.wanted = false;
        self.due = false;
        true
    }

    /// Records that a quorum acknowledged `round`. Returns whether the confirmed round advanced.
    fn confirm(&mut self, round: u64) -> bool {
        assert!(round <= self.newest, "only started rounds are acknowledged");
        if round <= self.confirmed {
            return false;
        }
        self.confirmed = round;
        while let Some((open, since_ns)) = self.open.front().copied() {
            if open > round {
                break;
            }
            self.confirmed_since_ns = Some(since_ns);
            self.open.pop_front();
        }
        true
    }

    /// Moves the start times back. A round that would then precede the clock's origin gives no lease.
    fn backdate(&mut self, by_ns: u64) {
        self.confirmed_since_ns = self.confirmed_since_ns.and_then(|since_ns| since_ns.checked_sub(by_ns));
        self.open.retain(|(_, since_ns)| *since_ns >= by_ns);
        for (_, since_ns) in &mut self.open {
            *since_ns -= by_ns;
        }
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.confirmed <= self.newest, "only started rounds are confirmed");
        assert!(self.open.len() <= ROUNDS_MAX, "open rounds are bounded");
        assert!(
            self.open.front().is_none_or(|(round, _)| *round > self.confirmed),
            "open rounds are pending"
        );
    }
}

impl Raft {
    /// Makes the next flush tell the followers the commit index, which they otherwise learn with the next
    /// append or heartbeat.
    #[doc(hidden)]
    pub fn announce_commit(&mut self) {
        self.want_round();
    }

    /// Sends new entries at once also to the peers that a commit does not need.
    #[doc(hidden)]
    pub fn disable_spare_delay(&mut self) {
        self.config.spare_us = 0;
    }

    /// Counts time that the monotonic clock has missed against the lease, and against the rounds that could
    /// still renew it. What this member has promised to others lasts as long as before.
    #[doc(hidden)]
    pub fn shorten_lease(&mut self, missed_ns: u64) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.rounds.backdate(missed_ns);
        }
    }

    /// Makes the next flush start a round, even if `ROUNDS_MAX` are unconfirmed.
    pub(super) fn want_round(&mut self) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.rounds.due = true;
        }
    }

    /// Starts a round if one is needed, by sending a heartbeat to every peer.
    pub(super) fn flush_round(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let (term, incarnation) = (self.hard.term, self.config.incarnation);
        let RoleState::Leader(leader) = &mut self.state else { return };
        if !leader.rounds.begin(now_ns) {
            return;
        }
        let round = self.distances.request(leader.rounds.newest);
        for peer in &leader.peers {
            // A stalled peer receives no appends, so the heartbeat tells it that it is behind.
            let index = if peer.is_stalled() { self.commit } else { self.commit.min(peer.matched()) };
            // Term 0 means that the entry is compacted. The peer then gets a snapshot, which also implies the
            // commit.
            let commit = Position { index, term: self.tail.term_at(index).unwrap_or_default() };
            let body = Body::Heartbeat { commit, round };
            // Early: the term was durable before the election, and committed entries are durable on a
            // majority.
            out.send_early(peer.id(), super::Message { term, incarnation, body });
        }
        self.confirm_rounds(out);
    }

    /// Records a peer's acknowledgement of a round, retransmits overdue appends, and serves newly confirmed
    /// reads.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        round: u64,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let resend_ns = self.resend_ns().saturating_add(self.allowance.at(now_ns));
        let RoleState::Leader(leader) = &mut self.state else { return };
        let newest = leader.rounds.newest;
        let Some(peer) = leader.peer_mut(from) else { return };
        peer.heard(round, newest, now_ns);
        peer.retry_if_lost(now_ns, resend_ns);
        self.confirm_rounds(out);
    }

    /// Computes the latest round that a quorum has acknowledged, and serves the reads that it confirms.
    pub(super) fn confirm_rounds(&mut self, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let answered = leader.peers.iter().map(|peer| (peer.seat(), peer.round()));
        let round = self.active.reached(leader.rounds.newest, answered);
        let has_advanced = leader.rounds.confirm(round);
        // Recomputed with every reply, because a new configuration's quorum may have promised less.
        leader.rounds.extension_ms = match self.distances.promise_limit_ms() {
            0 => 0,
            limit_ms => {
                let confirmed = leader.rounds.confirmed;
                let promises = leader.peers.iter().map(|peer| (peer.seat(), peer.promised_ms(confirmed)));
                self.active.reached(limit_ms, promises).min(limit_ms)
            }
        };
        if has_advanced {
            self.answer_confirmed_reads(out);
        }
    }

    /// What a quorum has promised this leader, shortened by the drift bound. `None` if this member is not the
    /// leader, or has no confirmed round.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn promise_of_quorum(&self) -> Option<Promise> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let since_ns = leader.rounds.confirmed_since_ns?;
        let timeout_ns = self.config.election_timeout_ns() + ns(leader.rounds.extension_ms);
        let margin_ns = timeout_ns / 1_000_000 * self.config.drift_bound_ppm;
        assert!(margin_ns < timeout_ns, "the drift bound leaves a lease");
        Some(Promise { since_ns, duration_ns: timeout_ns - margin_ns })
    }

    /// When the lease expires. `None` if this member is not the leader, has no confirmed round, or has sent
    /// `TimeoutNow`.
    pub(super) fn lease_until_ns(&self) -> Option<u64> {
        let RoleState::Leader(leader) = &self.state else { return None };
        if leader.lease_void {
            return None;
        }
        self.promise_of_quorum().map(|promise| promise.since_ns + promise.duration_ns)
    }

    /// Whether this member is the leader and its lease has not expired at `now_ns`.
    pub(super) fn holds_lease(&self, now_ns: u64) -> bool {
        match self.lease_until_ns() {
            Some(_) if planted(Plant::LeaseIgnoresPause) => true,
            Some(until_ns) => now_ns < until_ns,
            None => false,
        }
    }
}
