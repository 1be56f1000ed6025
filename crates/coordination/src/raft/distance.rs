//! Timeouts, leases and elections of a group whose members are far apart.
//!
//! A leader asks its followers to extend the election timeout by some round trips. The request travels in the
//! upper bits of the round number. Each reply states how much of it the follower promises to keep even across a
//! restart, and the lease grows only by what a quorum has promised. Members therefore need not agree on any
//! measurement, and a change needs no coordination.

use alloc::vec::Vec;

use keypact_protocol::{NodeId, Sink};

use super::config::ns;
use super::quiesce::QUIESCE_ROUND;
use super::{Config, Raft, RoleState};

/// One round trip confirms a lease, and another repairs a lost packet.
const EXTENSION_ROUND_TRIPS: u64 = 2;
/// The part of a round trip beyond this counts `LONG_ROUND_TRIPS` times more. The configured timeout leaves too
/// little slack for a second loss on such a link.
const LONG_MS: u64 = 200;
const LONG_ROUND_TRIPS: u64 = 4;
/// The width of a round number: 142 years at a million rounds a second.
const ROUND_BITS: u32 = 52;
const EXTENSION_MS_MAX: u64 = u64::MAX >> ROUND_BITS;

/// What the host knows about the distances within a group. The default describes a single data centre.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Distances {
    /// The round trip to the farthest member. It affects only liveness.
    pub round_trip_ms: u64,
    /// The longest round trip that leases may allow for. After a restart, the host must set at least the
    /// highest earlier value before `Input::Start`. It must be 0 while any member's release lacks this type.
    pub durable_round_trip_ms: u64,
    /// If candidates are ranked: those that come before this member, each with its head start in milliseconds.
    pub preferred: Option<Vec<(NodeId, u64)>>,
}

fn extension_ms(round_trip_ms: u64) -> u64 {
    let long_ms = round_trip_ms.saturating_sub(LONG_MS).saturating_mul(LONG_ROUND_TRIPS);
    round_trip_ms.saturating_mul(EXTENSION_ROUND_TRIPS).saturating_add(long_ms).min(EXTENSION_MS_MAX)
}

/// Splits a message's `round` into the round number and the extension in milliseconds.
pub(super) fn split_round(round: u64) -> (u64, u64) {
    (round & ((1 << ROUND_BITS) - 1), round >> ROUND_BITS)
}

impl Distances {
    fn is_distant(&self) -> bool {
        self.round_trip_ms > 0
    }

    pub(super) fn extension_ns(&self) -> u64 {
        ns(extension_ms(self.round_trip_ms))
    }

    /// Among distant peers with equal logs, the one that counts as spare could be the nearest.
    pub(super) fn has_spares(&self, config: &Config) -> bool {
        config.spare_us > 0 && !self.is_distant()
    }

    /// The most unacknowledged appends to one peer: enough to send one every millisecond.
    pub(super) fn window(&self, config: &Config) -> usize {
        config.max_inflight.saturating_add(extension_ms(self.round_trip_ms) as usize)
    }

    /// The longest extension that this member promises or relies on.
    pub(super) fn promise_limit_ms(&self) -> u64 {
        extension_ms(self.durable_round_trip_ms)
    }

    /// The `round` of a leader's message.
    pub(super) fn request(&self, round: u64) -> u64 {
        assert!(round >> ROUND_BITS == 0, "a round number leaves room for the extension");
        round | (extension_ms(self.round_trip_ms) << ROUND_BITS)
    }
}

/// A leader was recognized at `since_ns`, and no other is elected without a transfer for `duration_ns` after that.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Promise {
    /// In monotonic nanoseconds.
    pub since_ns: u64,
    /// The election timeout and its extension.
    pub duration_ns: u64,
}

/// A follower's side of the extended election timeout.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extension {
    /// What the last leader asked for.
    pub(super) requested_ns: u64,
    /// A lease may rely on this member until then. It never decreases.
    pub(super) promised_until_ns: u64,
    /// After quiescence, the leader is presumed alive until then. No lease relies on it.
    pub(super) presumed_until_ns: u64,
    /// The last term whose election this member left to a preferred candidate.
    yielded_term: u64,
    /// No promise of this member began or ended later than this one. Those of earlier processes and those that
    /// it made to itself as a leader count too.
    latest: Promise,
    /// What `latest` was when the current term began; `None` if that was before the start.
    before_term: Option<Promise>,
}

impl Extension {
    fn record_promise(&mut self, now_ns: u64, until_ns: u64) {
        let until_ns = until_ns.max(self.latest.since_ns + self.latest.duration_ns);
        self.latest = Promise { since_ns: now_ns, duration_ns: until_ns - now_ns };
    }

    pub(super) fn begin_term(&mut self) {
        self.before_term = Some(self.latest);
    }
}

impl Raft {
    /// Adapts timeouts, leases and windows to these distances. It may be called at any time.
    #[doc(hidden)]
    pub fn set_distances(&mut self, distances: Distances) {
        assert!(
            distances.preferred.iter().flatten().all(|(id, _)| *id != self.config.id),
            "a member is not preferred to itself"
        );
        self.distances = distances;
    }

    /// Whether this member's leader has asked for an extended timeout. The host should then report that
    /// leader's silence even if the member has just left quiescence.
    #[doc(hidden)]
    #[must_use]
    pub fn follows_distant_leader(&self) -> bool {
        self.has_other_leader() && self.extension.requested_ns > 0
    }

    pub(super) fn has_other_leader(&self) -> bool {
        self.leader.is_some_and(|leader| leader != self.config.id)
    }

    /// The election timeout without jitter. Followers use their leader's, so that they time out in rank order.
    pub(super) fn election_timeout_ns(&self) -> u64 {
        let extension_ns =
            if self.has_other_leader() { self.extension.requested_ns } else { self.distances.extension_ns() };
        self.config.election_timeout_ns() + extension_ns
    }

    /// How long a leader waits for a quorum. Over a long link, both a heartbeat and its reply may be held up.
    pub(super) fn quorum_timeout_ns(&self) -> u64 {
        self.election_timeout_ns() * if self.distances.is_distant() { 2 } else { 1 }
    }

    pub(super) fn resend_ns(&self) -> u64 {
        self.config.resend_ns().saturating_add(2 * self.distances.extension_ns() + self.disk.quorum_wait_ns)
    }

    /// Until when this member neither campaigns nor votes, unless it leads.
    pub(super) fn withholds_until_ns(&self) -> u64 {
        let Extension { promised_until_ns, presumed_until_ns, .. } = self.extension;
        (self.last_contact_ns + self.config.election_timeout_ns())
            .max(promised_until_ns)
            .max(presumed_until_ns)
    }

    /// Takes the extension that a leader's `round` asks for, and returns the `round` of the reply.
    /// [`Raft::follow`] must run before that reply is sent.
    pub(super) fn accept_extension(&mut self, round: u64) -> u64 {
        let (number, requested_ms) = split_round(round);
        if number != QUIESCE_ROUND {
            self.extension.requested_ns = ns(requested_ms);
        }
        number | (requested_ms.min(self.distances.promise_limit_ms()) << ROUND_BITS)
    }

    /// Withholds votes for the configured timeout plus `extension_ns`, or longer if that was promised before.
    pub(super) fn promise(&mut self, extension_ns: u64, now_ns: u64) {
        assert!(extension_ns <= ns(EXTENSION_MS_MAX), "an extension fits into a round");
        assert!(!self.is_leader(), "only a follower promises");
        let until_ns = now_ns + self.config.election_timeout_ns() + extension_ns;
        self.extension.promised_until_ns = self.extension.promised_until_ns.max(until_ns);
        self.extension.record_promise(now_ns, until_ns);
    }

    /// Called when a leader steps down. It has counted itself in every quorum, with the longest extension.
    pub(super) fn record_own_promise(&mut self, now_ns: u64) {
        let duration_ns = self.config.election_timeout_ns() + ns(self.distances.promise_limit_ms());
        self.extension.record_promise(now_ns, now_ns + duration_ns);
    }

    /// A bound on the beginning and the end of this member's promises to the leaders of all earlier terms.
    /// `None` until the term is durable, because a crash could let the member promise again.
    #[doc(hidden)]
    #[must_use]
    pub fn promise_before_term(&self) -> Option<Promise> {
        self.extension.before_term.filter(|_| self.disk.hard_is_durable())
    }

    /// How long this member leaves an election to preferred candidates; `None` if candidates are not ranked.
    pub(super) fn stagger_ns(&self) -> Option<u64> {
        let rivals = self.distances.preferred.as_ref()?.iter().filter(|(id, _)| Some(*id) != self.leader);
        Some(rivals.map(|(_, head_start_ms)| ns(*head_start_ms)).sum())
    }

    /// Postpones this member's campaign after it granted a pre-vote to a preferred candidate. It does so once
    /// per term, because that candidate may be unable to win.
    pub(super) fn yield_to(&mut self, candidate: NodeId, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(!self.has_recent_leader(now_ns), "no pre-vote is granted during a promise");
        if self.distances.preferred.iter().flatten().any(|(id, _)| *id == candidate)
            && self.extension.yielded_term <= self.hard.term
            && matches!(self.state, RoleState::Follower | RoleState::PreCandidate(_))
        {
            self.extension.yielded_term = self.hard.term + 1;
            self.become_follower(now_ns, out);
            self.rearm_election(now_ns, out);
        }
    }
}
