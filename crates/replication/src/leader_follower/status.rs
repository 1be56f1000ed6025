//! Read-only access to a member's state, for status reports and invariant checks.

use keypact_log::{Position, Tail};
use keypact_protocol::NodeId;

use super::{Config, Durability, HardState, LeaderFollower};

/// Counts of events since the member started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Epochs in which this member was appointed leader.
    pub leaderships: u64,
    /// Leaderships that ended because of a newer epoch.
    pub stepped_down: u64,
    /// Messages ignored because they belong to an earlier epoch.
    pub refused_stale: u64,
    /// Messages ignored because they came from a non-member.
    pub refused_strangers: u64,
    /// Peer messages ignored because this member had not been admitted yet.
    pub refused_outside: u64,
    /// Times that the catalog admitted this member after it started with an empty data directory.
    pub let_in: u64,
    /// Messages ignored because they contradict the protocol, such as a second leader in one epoch.
    pub refused_contradictions: u64,
    /// Appointments refused because this member led the same epoch before a restart.
    pub refused_to_lead_again: u64,
    /// Requests refused because the leader had no valid lease.
    pub refused_past_lease: u64,
    /// Proposals refused because the log had reached the highest index that the catalog allows.
    pub refused_past_allowance: u64,
    /// Proposals refused because the in-memory log was full.
    pub refused_overload: u64,
    /// Linearizable reads answered.
    pub lease_reads: u64,
    /// Session reads answered.
    pub session_reads: u64,
    /// Session reads refused because the session's write was not yet known to be applied here.
    pub session_reads_behind: u64,
    /// Session reads refused because a failover discarded the session's write.
    pub session_reads_lost: u64,
    /// Stale and session reads refused because this member had diverged.
    pub refused_diverged: u64,
    /// Reports of a possibly lost log suffix sent to the catalog.
    pub tails_reported: u64,
    /// Appointments refused because this member could not truncate its log to the epoch's starting position.
    pub refused_to_lead_diverged: u64,
    /// Times that a follower needed a snapshot because its next entry was compacted.
    pub left_behind: u64,
    /// Conflict replies that made this leader probe another index or send a snapshot.
    pub conflicts: u64,
    /// Entries removed from this log because they were not in the leader's log or snapshot.
    pub truncated_entries: u64,
    /// Times that this leader advanced its commit index because a diverged follower had already applied those
    /// entries.
    pub shown_again: u64,
    /// Times that this member found that it had applied entries that the leader lacks.
    pub diverged: u64,
    /// Applied entries that a snapshot rolled back.
    pub taken_back: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
    /// Snapshot transfers started to a follower.
    pub snapshots_begun: u64,
    /// Snapshot chunks sent.
    pub snapshot_chunks_sent: u64,
    /// Snapshot transfers that the follower confirmed as installed.
    pub snapshots_sent: u64,
    /// Snapshots installed by this member.
    pub snapshots_installed: u64,
}

impl LeaderFollower {
    /// This member's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The latest epoch that this member knows; 0 if it has a replaced data directory and has not been
    /// admitted yet.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.hard.epoch
    }

    /// The leader of the current epoch, if this member knows it.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Whether this member leads: it was appointed, and the appointment is durable. It serves requests only
    /// while it also holds a lease.
    #[must_use]
    pub fn leads(&self) -> bool {
        assert!(self.leading.is_none() || self.hard.led, "a leader recorded its appointment");
        self.leading.as_ref().is_some_and(|leader| leader.epoch_start().is_some())
    }

    /// When the leader's lease expires, in nanoseconds on its own clock; 0 if this member is not the leader
    /// or has had no lease in this epoch.
    #[must_use]
    pub fn lease_until_ns(&self) -> u64 {
        self.leading.as_ref().map_or(0, |leader| leader.lease_until_ns())
    }

    /// An upper bound on this member's staleness: it has applied every write acknowledged more than this many
    /// nanoseconds ago.
    ///
    /// It is 0 for a leader that holds its lease and has delivered its epoch's first entry. It is `None` if
    /// no bound is known, for example before a leader has confirmed one or while the member is diverged. The
    /// bound uses the local clock; other clocks may run faster by the drift bound.
    #[must_use]
    pub fn staleness_ns(&self, now_ns: u64) -> Option<u64> {
        if self.diverged || self.is_installing() {
            return None;
        }
        match &self.leading {
            Some(leader) if now_ns < leader.lease_until_ns() => {
                let start = leader.epoch_start().expect("only an active leader has a lease");
                (self.delivered >= start).then_some(0)
            }
            Some(_) => None,
            None => (self.fresh_ns > 0).then(|| now_ns.saturating_sub(self.fresh_ns)),
        }
    }

    /// A time on this follower's clock such that it has applied every write acknowledged earlier, or `None`
    /// if it knows of no such time.
    #[must_use]
    pub fn fresh_as_of_ns(&self) -> Option<u64> {
        (self.fresh_ns > 0).then_some(self.fresh_ns)
    }

    /// The session token (epoch, index) of the delivered entry at `index`, for use in [`ReadLevel::Session`].
    ///
    /// The epoch is the entry's, and may be older than the member's, because one batch can bring both a
    /// delivery and a new epoch. Returns `None` if the entry is older than the checkpoint's table of epochs.
    ///
    /// # Panics
    /// If `index` has not been delivered.
    ///
    /// [`ReadLevel::Session`]: keypact_protocol::ReadLevel::Session
    #[must_use]
    pub fn token(&self, index: u64) -> Option<(u64, u64)> {
        assert!(index <= self.delivered, "only delivered entries have tokens");
        self.epoch_at(index).map(|epoch| (epoch, index))
    }

    /// Whether this log has the write with this token. `None` if the log no longer records which epoch that index belongs to.
    pub(super) fn contains(&self, epoch: u64, index: u64) -> Option<bool> {
        if index > self.tail.last().index {
            return Some(false);
        }
        self.epoch_at(index).map(|found| found == epoch)
    }

    /// Whether the protocol is waiting for a sync. With [`Durability::Deferred`] the driver may delay the sync while this is false and its
    /// gate holds nothing.
    #[must_use]
    pub fn needs_sync(&self) -> bool {
        let urgent = self.durability != Durability::Deferred
            || self.disk.hard > self.disk.durable
            || self.incoming.is_some()
            || self.wants_checkpoint();
        urgent && self.disk.last_append > self.disk.durable
    }

    /// The index of the first entry of this leader's epoch, or `None` if this member does not lead.
    #[must_use]
    pub fn epoch_start(&self) -> Option<u64> {
        self.leading.as_ref().and_then(|leader| leader.epoch_start())
    }

    /// Whether this member has applied entries that the leader lacks. It then serves no reads until a
    /// snapshot replaces its state.
    #[must_use]
    pub fn is_diverged(&self) -> bool {
        self.diverged
    }

    /// The highest index known to be committed.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        assert!(self.commit <= self.tail.last().index, "committed entries are in the log");
        self.commit
    }

    /// The highest index delivered to the host.
    #[must_use]
    pub fn delivered_index(&self) -> u64 {
        assert!(self.delivered <= self.commit, "only committed entries are delivered");
        self.delivered
    }

    /// The position of the last log entry, which may not be durable yet.
    #[must_use]
    pub fn last(&self) -> Position {
        self.tail.last()
    }

    /// The in-memory log since the last checkpoint.
    #[must_use]
    pub fn tail(&self) -> &Tail {
        &self.tail
    }

    /// The current hard state if it is durable, or `None` while it is being written.
    #[must_use]
    pub fn durable_hard_state(&self) -> Option<HardState> {
        assert!(self.disk.hard <= self.disk.last_append, "the hard state was appended");
        (self.disk.hard <= self.disk.durable).then_some(self.hard)
    }

    /// Counts of events since the member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
