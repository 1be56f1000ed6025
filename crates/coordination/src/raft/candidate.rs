//! Leader election: requesting and granting pre-votes and votes (paper, 5.2 and 5.4.1; thesis, 4.2.3 and
//! 9.6).

use keypact_log::Position;
use keypact_protocol::{Bug, Context, Incarnation, NodeId, Plant, Sink, planted};

use super::config::ns;
use super::membership::{Active, Votes};
use super::stall::Allowance;
use super::{Body, Raft, RoleState, Timer};

/// The election jitter after a hint that the leader is unreachable, in milliseconds. It is much shorter than
/// the usual jitter because pre-votes do not raise the term, so a split vote costs less than waiting.
const HINT_JITTER_MS: u64 = 30;
/// This many elections in a row have the configured timeout, because split votes and lost messages need no
/// longer one.
const ELECTIONS_BEFORE_BACKOFF: u32 = 3;
/// Each further election doubles the timeout, at most this often.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// The votes or pre-votes granted in one campaign.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ballot {
    granted: Votes,
    /// When the campaign began.
    since_ns: u64,
}

impl Ballot {
    fn new(since_ns: u64) -> Ballot {
        Ballot { granted: Votes::default(), since_ns }
    }

    fn grant(&mut self, place: usize) {
        self.granted.add(place);
    }

    /// Whether the granted votes form a quorum.
    fn decides(self, active: &Active) -> bool {
        self.granted.decide(active)
    }

    pub(super) fn assert_invariants(self, active: &Active) {
        self.granted.assert_invariants(active);
    }
}

impl Raft {
    /// Handles `Input::Start`: arms the election timer, or campaigns at once if this member is the only
    /// voter.
    pub(super) fn start(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(matches!(self.state, RoleState::Follower), "a member starts as a follower");
        if core::mem::take(&mut self.needs_reset_record) {
            self.append_reset(now_ns, out);
        }
        // A start counts as contact with a leader. The previous process may have acknowledged a leader just
        // now, and that leader's lease assumes that this member does not vote for a full election timeout.
        self.last_contact_ns = now_ns;
        // It may also have promised an extension, but only after it had stored a term.
        let extension_ns = if self.hard.term > 0 { ns(self.distances.promise_limit_ms()) } else { 0 };
        self.promise(extension_ns, now_ns);
        self.timeout_ns = self.draw_timeout_ns();
        self.election_due_ns = now_ns + self.timeout_ns + extension_ns;
        out.set_timer(Timer::Election, self.election_due_ns);
        if self.is_sole_voter() {
            self.campaign(now_ns, out);
        }
    }

    /// Whether this member is the only voter of a committed configuration. No earlier leader can then hold a
    /// lease, so it may campaign immediately.
    ///
    /// An uncommitted configuration is not enough. It may come from a leader that is removing itself, which
    /// serves lease reads until it learns of the commit and relies on this member not to campaign.
    fn is_sole_voter(&self) -> bool {
        self.active.is_alone() && self.active.index <= self.commit
    }

    /// Returns a new election timeout. Ranks alone order the first campaigns after the loss of a leader. Later
    /// ones are randomized too, because members may disagree about the ranks.
    pub(super) fn draw_timeout_ns(&mut self) -> u64 {
        let delay_ns = match self.stagger_ns() {
            Some(stagger_ns) if self.has_other_leader() => stagger_ns,
            stagger_ns => stagger_ns.unwrap_or(0) + self.rng.up_to(ns(self.config.election_jitter_ms)),
        };
        (self.election_timeout_ns() + delay_ns).saturating_mul(self.backoff_factor())
    }

    /// An election needs two syncs in sequence, so on slow disks a fixed timeout would end every one early.
    /// Only pre-votes show that a quorum was reachable. Without them, a mere partition would raise the factor.
    fn backoff_factor(&self) -> u64 {
        let doublings = self.leaderless_terms.saturating_sub(ELECTIONS_BEFORE_BACKOFF);
        if self.config.pre_vote { 1 << doublings.min(BACKOFF_DOUBLINGS_MAX) } else { 1 }
    }

    /// Whether the last contact with a leader (on a leader: with a quorum) was less than an election timeout
    /// ago. A lease may then still be valid, so this member neither campaigns nor votes.
    pub(super) fn has_recent_leader(&self, now_ns: u64) -> bool {
        match &self.state {
            RoleState::Leader(leader) => {
                leader.heard_quorum_ns(now_ns, &self.active) + self.quorum_timeout_ns() > now_ns
            }
            _ => now_ns < self.withholds_until_ns(),
        }
    }

    /// Campaigns if the election timeout has expired since the last leader contact, and otherwise re-arms the
    /// timer.
    pub(super) fn on_election_timer(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        if self.is_leader() {
            return;
        }
        if !self.may_campaign() {
            return self.wait_for_leader(now_ns, out);
        }
        // Messages from the leader only record their time, so the deadline is recomputed when the timer
        // fires.
        let mut due_ns = self.election_due_ns;
        if !self.is_sole_voter() {
            due_ns = due_ns.max(self.withholds_until_ns());
        }
        let waits_from_ns = self.last_contact_ns + self.allowance.at(now_ns);
        if self.leader.is_some() && now_ns < waits_from_ns + self.timeout_ns {
            self.timeout_ns = self.draw_timeout_ns();
            due_ns = due_ns.max(waits_from_ns + self.timeout_ns);
        }
        if now_ns < due_ns {
            out.set_timer(Timer::Election, due_ns);
            return;
        }
        if self.election_awaits_disks(now_ns) {
            return self.rearm_election(now_ns, out);
        }
        self.campaign(now_ns, out);
    }

    /// Whether this member may campaign: it is a voter, or it was one before the latest configuration and
    /// that configuration is not known to be committed.
    ///
    /// In the second case it may be the only member with the new configuration. The others still use the old
    /// one and may be unable to elect anyone else. Its own vote does not count (thesis, 4.2.2).
    pub(super) fn may_campaign(&self) -> bool {
        let before = self.memberships.len().checked_sub(2).map(|at| &self.memberships[at].1);
        let own = before.and_then(|before| before.member(self.config.id));
        let own = own.filter(|own| own.incarnation == self.config.incarnation);
        let voted = own.is_some_and(|own| own.seat.votes() || own.seat.voted());
        self.active.has_vote() || self.active.index > self.commit && voted
    }

    /// Handles the election timer on a member that may not campaign. It only forgets a leader that has timed
    /// out.
    fn wait_for_leader(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(!self.may_campaign(), "this member may not campaign");
        if now_ns >= self.last_contact_ns + self.timeout_ns {
            self.leader = None;
            self.state = RoleState::Follower;
        }
        self.rearm_election(now_ns, out);
    }

    /// Starts or retries a pre-vote, which changes no persistent state. If pre-vote is disabled or this
    /// member alone is a quorum, starts the election directly.
    fn campaign(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        if self.disk_hangs(now_ns) || self.is_installing() {
            return self.defer_campaign(now_ns, out);
        }
        assert!(!self.is_leader(), "a leader does not campaign");
        assert!(
            self.is_sole_voter() || now_ns >= self.withholds_until_ns(),
            "no campaign starts while a lease may be valid"
        );
        self.counters.pre_votes += u64::from(self.config.pre_vote);
        self.incoming = None;
        self.leader = None;
        let mut ballot = match self.state {
            // Granted pre-votes expire, because their senders may have found a leader since.
            RoleState::PreCandidate(ballot) if now_ns < ballot.since_ns + self.election_timeout_ns() => {
                ballot
            }
            _ => Ballot::new(now_ns),
        };
        if let Some(place) = self.own_position() {
            ballot.grant(place);
        }
        self.state = RoleState::PreCandidate(ballot);
        // Retry soon: the peers' election timeouts may expire slightly later than this member's.
        let heartbeat_ns = self.config.heartbeat_ns();
        let retry_ns = heartbeat_ns / 2 + self.rng.up_to(heartbeat_ns);
        self.election_due_ns = now_ns + retry_ns;
        out.set_timer(Timer::Election, self.election_due_ns);
        if ballot.decides(&self.active) || !self.config.pre_vote {
            return self.become_candidate(false, now_ns, out);
        }
        let body = Body::PreVote { next_term: self.hard.term + 1, last: self.tail.last() };
        let message = self.message(body);
        // Early: a pre-vote is not a commitment, so it does not matter what a crash loses.
        self.broadcast(&message, |peer, message| out.send_early(peer, message));
    }

    /// Postpones the campaign for an election timeout, because the disk is hung or a snapshot is being
    /// installed. Another member should lead.
    fn defer_campaign(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(!self.is_leader(), "a leader does not campaign");
        self.counters.campaigns_held_back += 1;
        self.state = RoleState::Follower;
        self.leader = None;
        self.rearm_election(now_ns, out);
    }

    /// Increments the term, votes for itself and requests votes. `transfer` marks an election that the leader
    /// asked for with `TimeoutNow`.
    pub(super) fn become_candidate(&mut self, transfer: bool, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(self.may_campaign(), "only an eligible member campaigns");
        assert!(!self.is_installing(), "a member installing a snapshot does not campaign");
        if self.disk_hangs(now_ns) {
            // The disk hung during the pre-vote.
            return self.defer_campaign(now_ns, out);
        }
        self.counters.elections += 1;
        let id = self.config.id;
        self.set_hard(self.hard.term + 1, Some(id), now_ns, out);
        self.state = RoleState::Candidate(Ballot::new(now_ns));
        self.election_due_ns = now_ns + self.draw_timeout_ns();
        out.set_timer(Timer::Election, self.election_due_ns);
        let message = self.message(Body::Vote { last: self.tail.last(), transfer });
        // The gate holds the requests until this member's own vote is durable. Only then is that vote
        // counted.
        self.broadcast(&message, |peer, message| out.send(peer, message));
    }

    /// Counts the candidate's own vote if it is durable.
    pub(super) fn count_own_vote(&mut self, context: Context, out: &mut impl Sink<Raft>) {
        if !self.disk.hard_is_durable() {
            return;
        }
        self.count_vote(self.own_position(), context, out);
    }

    /// Records the vote of the member at `place`, if any, and becomes leader once the votes form a quorum.
    fn count_vote(&mut self, place: Option<usize>, context: Context, out: &mut impl Sink<Raft>) {
        let RoleState::Candidate(ballot) = &mut self.state else { return };
        if let Some(place) = place {
            ballot.grant(place);
        }
        // A candidate cannot win before its own vote is durable.
        if ballot.decides(&self.active) && self.disk.hard_is_durable() {
            self.become_leader(context, out);
        }
    }

    /// Grants a pre-vote if the requested term is higher, the sender's log is up to date, and there is no
    /// recent leader contact.
    pub(super) fn on_pre_vote(
        &mut self,
        from: NodeId,
        next_term: u64,
        last: Position,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let free = self.may_vote() && next_term > self.hard.term;
        let granted = free && self.is_up_to_date(last) && !self.has_recent_leader(now_ns);
        let reply = self.message(Body::PreVoteReply { next_term, granted });
        // Early: a pre-vote reply is not a commitment either. If a crash loses the term in it, the receiver
        // has merely seen a term that is too high.
        out.send_early(from, reply);
        if granted {
            self.yield_to(from, now_ns, out);
        }
    }

    /// Counts a granted pre-vote, and starts the election once they form a quorum.
    pub(super) fn on_pre_vote_reply(
        &mut self,
        from: NodeId,
        next_term: u64,
        granted: bool,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let place = self.position_of(from);
        let RoleState::PreCandidate(ballot) = &mut self.state else { return };
        if !granted || next_term != self.hard.term + 1 {
            return;
        }
        ballot.grant(place);
        if ballot.decides(&self.active) {
            self.become_candidate(false, now_ns, out);
        }
    }

    /// Handles RequestVote. Unless it is a leadership transfer, the request is ignored during recent leader
    /// contact. Otherwise the vote is granted if this member has not voted for another candidate in the term
    /// and the candidate's log is up to date.
    pub(super) fn on_vote(
        &mut self,
        (from, candidate): (NodeId, Incarnation),
        term: u64,
        last: Position,
        transfer: bool,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        if term < self.hard.term {
            self.counters.refused_stale += 1;
            let reply = self.message(Body::VoteReply { granted: false, candidate });
            out.send(from, reply);
            return;
        }
        if !transfer && self.has_recent_leader(now_ns) && !Bug::VotesWhileLeaderHeard.is_planted() {
            self.counters.votes_withheld += 1;
            return;
        }
        let newer = term > self.hard.term;
        let free = newer || self.hard.voted_for.is_none_or(|voted| voted == from);
        let is_up_to_date = self.is_up_to_date(last) || planted(Plant::VotesForOlderLog);
        let granted = free && self.may_vote() && is_up_to_date;
        if newer {
            self.become_follower(now_ns, out);
        }
        let voted_for = if granted {
            Some(from)
        } else if newer {
            None
        } else {
            self.hard.voted_for
        };
        if newer || voted_for != self.hard.voted_for {
            if planted(Plant::VoteNotPersisted) && granted {
                if newer {
                    self.set_hard(term, None, now_ns, out);
                }
                self.hard.voted_for = voted_for;
            } else {
                self.set_hard(term, voted_for, now_ns, out);
            }
        }
        if granted {
            assert!(self.hard.term == term && self.hard.voted_for == Some(from), "the vote is recorded");
            self.rearm_election(now_ns, out);
        }
        let reply = self.message(Body::VoteReply { granted, candidate });
        out.send(from, reply);
    }

    /// Counts a vote that was granted to this incarnation.
    pub(super) fn on_vote_reply(
        &mut self,
        from: NodeId,
        granted: bool,
        candidate: Incarnation,
        context: Context,
        out: &mut impl Sink<Raft>,
    ) {
        // The vote may be for an earlier incarnation of this node, which had a different log.
        if granted && candidate == self.config.incarnation {
            self.count_vote(Some(self.position_of(from)), context, out);
        }
    }

    /// Handles a hint that `peer` is down. A leader goes back to probing it; a follower of `peer` shortens
    /// its election timeout.
    pub(super) fn on_unreachable(&mut self, peer: NodeId, now_ns: u64, out: &mut impl Sink<Raft>) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.lost_connection(peer);
            return;
        }
        if self.leader != Some(peer) {
            return;
        }
        // A leader that is merely busy keeps its connections open, so cancel the extra time for large
        // entries.
        self.allowance = Allowance::default();
        self.extension.presumed_until_ns = 0;
        // The hint may be wrong and the leader's lease still valid, so wait a full election timeout after the
        // last contact.
        let stagger_ns = self.stagger_ns();
        let delay_ns = stagger_ns.unwrap_or_else(|| self.rng.up_to(ns(HINT_JITTER_MS)));
        self.timeout_ns = self.election_timeout_ns() + delay_ns;
        // After quiescence that timeout is long over, so ranks count from the hint. A repeated hint postpones nothing.
        let earliest_ns = self.election_due_ns.clamp(now_ns, now_ns + stagger_ns.unwrap_or(0));
        self.election_due_ns = earliest_ns.max(self.last_contact_ns + self.timeout_ns);
        out.set_timer(Timer::Election, self.election_due_ns);
    }

    /// Restarts the election timer with a new randomized timeout.
    pub(super) fn rearm_election(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        self.timeout_ns = self.draw_timeout_ns();
        self.election_due_ns = now_ns + self.timeout_ns;
        out.set_timer(Timer::Election, self.election_due_ns);
    }

    /// Whether this member may grant votes. A node that lost its disk has forgotten its acknowledgements and
    /// votes, so only initial members may vote with an empty log. Later members become voters only once their
    /// log is not empty.
    fn may_vote(&self) -> bool {
        !self.config.members.is_empty() || self.tail.last().index > 0 || planted(Plant::LostDiskVotes)
    }

    /// This member's position in the configuration's member list, if it is a member.
    fn own_position(&self) -> Option<usize> {
        self.active.own?;
        self.active.membership.position(self.config.id)
    }

    /// The position of `member` in the active configuration's member list.
    fn position_of(&self, member: NodeId) -> usize {
        assert!(member != super::OPERATOR, "the operator has no vote");
        self.active.membership.position(member).expect("replies come only from members")
    }

    /// Sends `message` to every other voter of the old and the new configuration.
    fn broadcast(&self, message: &super::Message, mut send: impl FnMut(NodeId, super::Message)) {
        for member in self.active.membership.members() {
            let votes = member.seat.votes() || member.seat.voted();
            if votes && member.id != self.config.id {
                send(member.id, message.clone());
            }
        }
    }
}
