//! Distinguishing slow replication from stalled replication.
//!
//! Heartbeats can pass while entries do not, since a node may send them over different connections. A leader
//! therefore also watches acknowledgements. It counts heartbeats rather than time, so that its own pauses are
//! not held against its peers.

use keypact_protocol::NodeId;

use super::config::ns;
use super::replication::Progress;
use super::{Raft, RoleState};

/// Replication has stalled after this many election timeouts without progress.
const STALL_TIMEOUTS: u64 = 10;
/// Timeouts grow by this much for each whole MiB that a node handles at once.
const ALLOWANCE_MS_PER_MIB: u64 = 100;
const ALLOWANCE_MS_MAX: u64 = 3_000;
/// How long an extension of the timeouts lasts, in milliseconds.
const ALLOWANCE_LASTS_MS: u64 = 5_000;

/// Extra time that is granted temporarily, for large entries or a slow disk. Longer timeouts affect only how
/// fast a failure is noticed; leases do not grow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowance {
    extra_ns: u64,
    until_ns: u64,
}

impl Allowance {
    /// The extension in effect at `now_ns`, in nanoseconds.
    pub(super) fn at(self, now_ns: u64) -> u64 {
        if now_ns < self.until_ns { self.extra_ns } else { 0 }
    }

    /// Grants at least `extra_ns` for the next `lasts_ns`.
    pub(super) fn raise(&mut self, extra_ns: u64, lasts_ns: u64, now_ns: u64) {
        self.extra_ns = extra_ns.max(self.at(now_ns));
        self.until_ns = now_ns.saturating_add(lasts_ns);
    }
}

/// A follower's knowledge of how far it lags behind the leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    /// The highest commit index received from any leader.
    leader_commit: u64,
    /// The time since which it has been behind without making progress.
    since_ns: Option<u64>,
}

impl Lag {
    /// Records progress, which restarts the stall timer.
    pub(super) fn progressed(&mut self) {
        self.since_ns = None;
    }
}

impl Raft {
    /// Extends the failure-detection timeouts for five seconds, by 100 ms per whole MiB of `bytes` and at
    /// most 3 s. A member does this automatically for its own entries. The host calls it for large work that
    /// shares the member's thread or disk.
    #[inline]
    pub fn allow_for_bytes(&mut self, bytes: usize, now_ns: u64) {
        let mebibytes = (bytes >> 20) as u64;
        if mebibytes > 0 {
            self.extend_timeouts(ns((mebibytes * ALLOWANCE_MS_PER_MIB).min(ALLOWANCE_MS_MAX)), now_ns);
        }
    }

    /// Extends the failure-detection timeouts for five seconds by `extra_ns`, unless they are extended by more.
    #[doc(hidden)]
    pub fn extend_timeouts(&mut self, extra_ns: u64, now_ns: u64) {
        if extra_ns >= self.allowance.at(now_ns) {
            self.allowance.raise(extra_ns, ns(ALLOWANCE_LASTS_MS), now_ns);
        }
    }

    /// The number of heartbeats without progress after which replication counts as stalled.
    fn stall_heartbeats(&self) -> u64 {
        let config = &self.config;
        let limit_ms =
            (self.election_timeout_ns() / ns(1)).saturating_mul(STALL_TIMEOUTS).max(config.disk_hang_ms);
        limit_ms / config.heartbeat_ms
    }

    /// Counts a heartbeat. Returns whether the peers that still make progress are too few to commit.
    pub(super) fn commit_has_stalled(&mut self, now_ns: u64) -> bool {
        let extra_ns = self.allowance.at(now_ns) + self.disk.quorum_wait_ns;
        let limit = self.stall_heartbeats() + 2 * extra_ns / self.config.heartbeat_ns();
        let last = self.tail.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return false };
        leader.peers.iter_mut().for_each(|peer| peer.count_heartbeat(last, limit));
        let (commit, heartbeats) = leader.commit_wait;
        let waited = if commit == self.commit && commit < last { heartbeats + 1 } else { 0 };
        leader.commit_wait = (self.commit, waited);
        let progressing = leader.peers.iter().map(|peer| (peer.seat(), u64::from(!peer.is_stalled())));
        waited >= limit && self.active.reached(1, progressing) == 0
    }

    /// Records the leader's commit index, and starts the stall timer if this member is behind it.
    pub(super) fn observe_commit(&mut self, index: u64, now_ns: u64) {
        self.lag.leader_commit = self.lag.leader_commit.max(index);
        if self.lag.leader_commit > self.commit {
            self.lag.since_ns.get_or_insert(now_ns);
        }
    }

    /// The highest commit index that this member has learned from any leader. It may be beyond the end of its
    /// own log.
    #[must_use]
    #[inline]
    pub fn leader_commit_index(&self) -> u64 {
        self.lag.leader_commit.max(self.commit)
    }

    /// Whether this member knows that it lacks committed entries and has received none for five election
    /// timeouts.
    #[must_use]
    pub fn is_stalled(&self, now_ns: u64) -> bool {
        let limit_ns = self.election_timeout_ns() * STALL_TIMEOUTS / 2
            + self.allowance.at(now_ns)
            + self.disk.quorum_wait_ns;
        self.lag.leader_commit > self.commit
            && self.lag.since_ns.is_some_and(|since_ns| now_ns > since_ns + limit_ns)
    }

    fn progress_of(&self, peer: NodeId) -> Option<&Progress> {
        let RoleState::Leader(leader) = &self.state else { return None };
        leader.peers.iter().find(|progress| progress.id() == peer)
    }

    /// The number of committed entries that `peer` has not acknowledged; `None` unless this member is the
    /// leader and `peer` is a member.
    #[must_use]
    pub fn peer_lag(&self, peer: NodeId) -> Option<u64> {
        self.progress_of(peer).map(|peer| self.commit.saturating_sub(peer.matched()))
    }

    /// Whether this member leads, and the peer lacks entries and has acknowledged nothing for ten election
    /// timeouts.
    #[must_use]
    pub fn is_peer_stalled(&self, peer: NodeId) -> bool {
        self.progress_of(peer).is_some_and(Progress::is_stalled)
    }

    /// How often this member gave up leadership because it could not commit.
    #[must_use]
    pub fn commit_stalls(&self) -> u64 {
        self.commit_stalls
    }
}
