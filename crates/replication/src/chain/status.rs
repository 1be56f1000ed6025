//! Read-only access to a member's state, for status reports and invariant checks.

use keypact_log::{Position, Tail};

use super::{Chain, Config, Life, Member, MemberState};

/// Counts of events since the member started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Epochs adopted.
    pub epochs: u64,
    /// Times that this member began to serve.
    pub promoted: u64,
    /// Epochs in which this member started to sync.
    pub syncs: u64,
    /// Times that this member, as the tail, made commits wait for a syncing member.
    pub counted: u64,
    /// Times that this member, as the tail, made commits wait for a syncing member while it had uncommitted
    /// entries. A subset of `counted`.
    pub counted_under_way: u64,
    /// [`Body::Synced`](super::Body::Synced) reports sent to the catalog.
    pub synced_reports: u64,
    /// Messages ignored because they belong to an earlier epoch, and grants for another epoch or process.
    pub refused_stale: u64,
    /// Peer messages ignored because the catalog has not yet announced their epoch to this member.
    pub refused_ahead: u64,
    /// Grants for another epoch that this member ignored while serving.
    pub refused_leases: u64,
    /// Assignments ignored because they do not name this process lifetime.
    pub refused_other_life: u64,
    /// Messages ignored because they came from a non-member or another group.
    pub refused_strangers: u64,
    /// Messages ignored because they contradict the protocol, such as an acknowledgement of unsent entries.
    pub refused_contradictions: u64,
    /// Requests refused because the member had no valid lease.
    pub refused_past_lease: u64,
    /// Requests refused because the in-memory log or the queue of pending reads was full.
    pub refused_overload: u64,
    /// Lease renewals skipped because the disk was stalled.
    pub disk_hangs: u64,
    /// Linearizable reads that this member answered immediately as the tail.
    pub tail_reads: u64,
    /// Linearizable reads answered locally by a member other than the tail, because no unapplied entry wrote
    /// the key.
    pub clean_reads: u64,
    /// Linearizable reads that had to query the tail.
    pub asked_reads: u64,
    /// Times that pending reads were refused because the tail did not answer in time.
    pub reads_given_up: u64,
    /// `Forward` messages that arrived before the entries that precede them.
    pub gaps: u64,
    /// Retransmissions of entries to the successor.
    pub resent: u64,
    /// Entries removed from this log because they were not in the predecessor's log or snapshot.
    pub truncated_entries: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
    /// Snapshot transfers started to a syncing member.
    pub snapshots_begun: u64,
    /// Snapshot chunks sent.
    pub snapshot_chunks_sent: u64,
    /// Snapshot transfers that the receiver confirmed as installed.
    pub snapshots_sent: u64,
    /// Snapshots installed by this member.
    pub snapshots_installed: u64,
}

impl Chain {
    /// This member's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The identity of this member's current process lifetime.
    #[must_use]
    pub fn life(&self) -> Life {
        self.life
    }

    /// The latest epoch whose layout names this process; 0 if there is none yet.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The layout of the current epoch, serving members first and in chain order. Empty before the first
    /// epoch.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// This member's state in the current epoch.
    #[must_use]
    pub fn state(&self) -> MemberState {
        self.state
    }

    /// Whether this member is the head, which orders commands. It accepts them only while it also holds a
    /// lease.
    #[must_use]
    #[doc(alias = "is_head")]
    pub fn orders(&self) -> bool {
        self.is_head()
    }

    /// Whether this member is the tail, which commits entries.
    #[must_use]
    #[doc(alias = "is_tail")]
    pub fn commits(&self) -> bool {
        self.is_tail()
    }

    /// When this member's lease expires, in nanoseconds on its own clock; 0 if it has no lease.
    #[must_use]
    pub fn lease_until_ns(&self) -> u64 {
        assert!(
            self.lease_until_ns == 0 || self.state == MemberState::Serving,
            "only a serving member has a lease"
        );
        self.lease_until_ns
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

    /// The in-memory log since the last checkpoint. For the last member of the chain, see
    /// [`Chain::tail_node`].
    #[must_use]
    pub fn tail(&self) -> &Tail {
        &self.tail
    }

    /// Counts of events since the member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
