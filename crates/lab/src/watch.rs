//! Runs Raft's cluster-wide checks for the simulator, and adds up the members' counters.

use keypact_coordination::raft::invariants::{self, RaftInvariants};
use keypact_coordination::raft::{Counters as RaftCounters, Membership, Raft};
use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Kv, Observer, ProtocolProcess, RecordDisk, Violation};

/// One Raft group, watched.
#[derive(Debug)]
pub struct RaftWatch {
    invariants: RaftInvariants,
    sum: RaftCounters,
}

impl RaftWatch {
    /// A group of these members, none of which has started yet.
    #[must_use]
    pub fn new(members: &[NodeId]) -> RaftWatch {
        RaftWatch { invariants: RaftInvariants::new(members), sum: RaftCounters::default() }
    }

    /// A group whose members may change. `nodes` are all that can become members, and `founding` is the initial membership.
    #[must_use]
    pub fn of(nodes: &[NodeId], founding: &Membership) -> RaftWatch {
        RaftWatch { invariants: RaftInvariants::of(nodes, founding), sum: RaftCounters::default() }
    }

    /// A member's process has started or restarted.
    ///
    /// # Errors
    /// The first property that does not hold.
    pub fn started(&mut self, node: NodeId, raft: &Raft) -> Result<(), Violation> {
        self.invariants.restarted(node);
        self.stepped(node, raft)
    }

    /// A member has handled a batch.
    ///
    /// # Errors
    /// The first property that does not hold.
    #[inline]
    pub fn stepped(&mut self, node: NodeId, raft: &Raft) -> Result<(), Violation> {
        self.invariants
            .check(node, raft)
            .map_err(|invariants::Violation { property, detail }| Violation { property, detail })
    }

    /// A member's process has ended. Adds its counters to the sums.
    pub fn ended(&mut self, raft: &Raft) {
        let sum = &mut self.sum;
        let reached = raft.counters();
        for (sum, count) in [
            (&mut sum.leaderships, reached.leaderships),
            (&mut sum.leader_changes, reached.leader_changes),
            (&mut sum.campaigns_held_back, reached.campaigns_held_back),
            (&mut sum.votes_withheld, reached.votes_withheld),
            (&mut sum.stepped_down_newer_term, reached.stepped_down_newer_term),
            (&mut sum.stepped_down_no_quorum, reached.stepped_down_no_quorum),
            (&mut sum.stepped_down_disk_hangs, reached.stepped_down_disk_hangs),
            (&mut sum.refused_stale, reached.refused_stale),
            (&mut sum.appends_gathered, reached.appends_gathered),
            (&mut sum.conflicts_reported, reached.conflicts_reported),
            (&mut sum.truncations, reached.truncations),
            (&mut sum.checkpoints, reached.checkpoints),
            (&mut sum.forgotten_needed, reached.forgotten_needed),
            (&mut sum.snapshots_begun, reached.snapshots_begun),
            (&mut sum.snapshots_sent, reached.snapshots_sent),
            (&mut sum.snapshots_installed, reached.snapshots_installed),
            (&mut sum.lease_reads, reached.lease_reads),
            (&mut sum.lease_fallbacks, reached.lease_fallbacks),
            (&mut sum.index_reads, reached.index_reads),
        ] {
            *sum += count;
        }
    }

    /// What should be reached over many seeds, under the names of [`RAFT_SOMETIMES`]. Counters of several groups add up.
    pub fn count(&self, counters: &mut Counters) {
        let sum = &self.sum;
        // The order must be that of `RAFT_SOMETIMES`.
        let counts = [
            sum.leaderships,
            sum.leader_changes,
            sum.campaigns_held_back,
            sum.votes_withheld,
            sum.stepped_down_newer_term,
            sum.stepped_down_no_quorum,
            sum.stepped_down_disk_hangs,
            sum.refused_stale,
            sum.appends_gathered,
            sum.conflicts_reported,
            sum.truncations,
            sum.checkpoints,
            sum.forgotten_needed,
            sum.snapshots_begun,
            sum.snapshots_sent,
            sum.snapshots_installed,
            sum.lease_reads,
            sum.lease_fallbacks,
            sum.index_reads,
        ];
        for (name, count) in RAFT_SOMETIMES.iter().zip(counts) {
            counters.add(name, count);
        }
        counters.add("raft-checks", self.invariants.checks());
    }
}

/// What Raft should reach over many seeds.
pub const RAFT_SOMETIMES: [&str; 19] = [
    "leader-elected",
    "leader-changed",
    "campaign-held-back",
    "vote-withheld",
    "stepped-down-newer-term",
    "stepped-down-no-quorum",
    "stepped-down-disk-hangs",
    "stale-message-refused",
    "append-gathered",
    "conflict-reported",
    "conflict-truncated",
    "checkpoint-asked",
    "forgotten-entry-needed",
    "snapshot-begun",
    "snapshot-sent",
    "snapshot-taken-over",
    "lease-read",
    "lease-fell-back",
    "read-index",
];

impl Observer<ProtocolProcess<Raft, Kv>> for RaftWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &ProtocolProcess<Raft, Kv>,
        _disk: &RecordDisk<Raft>,
    ) -> Result<(), Violation> {
        RaftWatch::started(self, node, process.protocol())
    }

    #[inline]
    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &ProtocolProcess<Raft, Kv>,
        _disk: &RecordDisk<Raft>,
    ) -> Result<(), Violation> {
        RaftWatch::stepped(self, node, process.protocol())
    }

    fn ended(&mut self, _node: NodeId, process: &ProtocolProcess<Raft, Kv>) {
        RaftWatch::ended(self, process.protocol());
    }

    fn count(&self, counters: &mut Counters) {
        RaftWatch::count(self, counters);
    }
}
