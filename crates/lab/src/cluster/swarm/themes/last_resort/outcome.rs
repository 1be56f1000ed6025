//! Judges one of the [recoveries](super::recoveries): the report on a key's own partition must explain its loss.

use std::collections::BTreeSet;

use keypact_node::Partitioning;
use keypact_node::backup::{KeyspaceSummary, Loss, PartitionReport, Salvaged, TransactionReport};
use keypact_partitioning::hash::{SLOTS, Slot};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS, Violation};

use crate::clients::require;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Site, Stage};
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// Without faults, every replica has synced a write this long after its acknowledgement.
const SPREAD_NS: u64 = 300 * MILLISECOND_NS;
/// The most that a recovery cuts from a log, with a margin for the entries' stamps.
const TRUNCATED_NS: u64 = SECOND_NS + 100 * MILLISECOND_NS;
pub(super) const DEADLINE_MS: u64 = WALL_START_MS + 100_000_000;

type Key = (Site, String);

/// Sets one fresh key, or two in a transaction.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) keys: Vec<Key>,
    pub(super) sent_ns: u64,
    pub(super) acknowledged_ns: Option<u64>,
    pub(super) is_refused: bool,
}

/// What a recovery has told the operator, and what happened before it.
pub(super) struct Outcome<'a> {
    keyspaces: Vec<KeyspaceSummary>,
    partitions: Vec<PartitionReport>,
    /// Each of them explains at most one torn write, and is then removed.
    transactions: Vec<TransactionReport>,
    /// The keys whose writes may have left the survivors' logs.
    checkpointed: BTreeSet<String>,
    /// Until then, all nodes were connected.
    calm_until_ns: u64,
    /// The node that was cut off then.
    cut_off: Option<NodeId>,
    writes: &'a [Write],
    stage: &'a Stage,
}

impl<'a> Outcome<'a> {
    pub(super) fn new(
        salvaged: &Salvaged,
        checkpointed: BTreeSet<String>,
        calm_until_ns: u64,
        cut_off: Option<NodeId>,
        writes: &'a [Write],
        stage: &'a Stage,
    ) -> Outcome<'a> {
        Outcome {
            keyspaces: salvaged.keyspaces.clone(),
            partitions: salvaged.partitions.clone(),
            transactions: salvaged.transactions.clone(),
            checkpointed,
            calm_until_ns,
            cut_off,
            writes,
            stage,
        }
    }

    pub(super) fn check(mut self, recovered: &Snapshot) -> Result<(), Violation> {
        for write in self.writes {
            self.check_write(write, recovered)?;
        }
        Ok(())
    }

    fn is_in_keyspace(&self, (site, _): &Key, report: &PartitionReport) -> bool {
        self.stage.keyspace(*site).name == report.keyspace
    }

    fn is_in_partition(&self, key: &Key, report: &PartitionReport) -> bool {
        let keyspace = self.keyspaces.iter().find(|each| each.name == report.keyspace);
        let policy = &keyspace.expect("each partition has a keyspace").policy;
        let name = key.1.as_bytes();
        let partition = if policy.partitioning == Partitioning::Range {
            policy.split_points.partition_point(|point| point.as_slice() <= name)
        } else {
            let count = self.partitions.iter().filter(|each| each.keyspace == report.keyspace).count();
            usize::from(Slot::of(name).number()) * count / usize::from(SLOTS)
        };
        self.is_in_keyspace(key, report) && partition == report.partition
    }

    fn has_spread(&self, write: &Write) -> bool {
        write.acknowledged_ns.is_some_and(|at_ns| at_ns + SPREAD_NS < self.calm_until_ns)
    }

    /// Whether other partitions may have logged the write than those that own its keys in the survivors' catalog.
    fn may_have_moved(&self, write: &Write) -> bool {
        self.may_have_relocated_since(write.sent_ns.min(self.calm_until_ns))
    }

    /// Also counts a relocation whose last entries may not have spread by then.
    fn may_have_relocated_since(&self, at_ns: u64) -> bool {
        let since_ns = at_ns.saturating_sub(SPREAD_NS);
        self.stage.has(Feature::Alter) && self.stage.conditions.relocating_ns >= Some(since_ns)
    }

    /// Whether the report gives up the partition, and its only survivor was cut off while a relocation may have filled it.
    fn has_missed_relocation(&self, report: &PartitionReport) -> bool {
        report.loss == Loss::Everything
            && self.cut_off.is_some_and(|node| report.survivors == [node.0])
            && self.may_have_relocated_since(self.calm_until_ns)
    }

    /// Whether the write may be in the last second of a surviving log. That log reaches at least to each write that has spread.
    fn is_near_end(&self, write: &Write, report: &PartitionReport) -> bool {
        !self.writes.iter().any(|later| {
            write.acknowledged_ns.is_some_and(|at_ns| at_ns + TRUNCATED_NS < later.sent_ns)
                && self.has_spread(later)
                && later.keys.iter().any(|key| self.is_in_partition(key, report))
        })
    }

    /// Uses up a `partial` transaction that lacks its share in this partition. Returns whether there was one.
    fn take_partial(&mut self, report: &PartitionReport) -> bool {
        let name = format!("partition {} of keyspace '{}'", report.partition, report.keyspace);
        let lacks_share =
            |each: &TransactionReport| each.outcome == "partial" && each.missing.contains(&name);
        let Some(at) = self.transactions.iter().position(lacks_share) else { return false };
        self.transactions.swap_remove(at);
        true
    }

    fn check_write(&mut self, write: &Write, recovered: &Snapshot) -> Result<(), Violation> {
        let (kept, lost): (Vec<&Key>, Vec<&Key>) = write.keys.iter().partition(|(site, key)| {
            let deadline = recovered.read(self.stage.keyspace(*site).database, &format!("PEXPIRETIME {key}"));
            deadline == Value::Integer(DEADLINE_MS.cast_signed())
        });
        let may_have_moved = self.may_have_moved(write);
        let is_concerned = |report: &&PartitionReport| {
            if may_have_moved {
                write.keys.iter().any(|key| self.is_in_keyspace(key, report))
            } else {
                lost.iter().any(|key| self.is_in_partition(key, report))
            }
        };
        let reports: Vec<_> = self.partitions.iter().filter(is_concerned).cloned().collect();
        let describe = || format!("{kept:?} is left of {write:?}, and the report is {reports:?}");
        require(kept.is_empty() || !write.is_refused, "recovery-is-atomic", describe)?;
        let needs_no_explanation = lost.is_empty() || (kept.is_empty() && write.acknowledged_ns.is_none());
        if needs_no_explanation {
            return Ok(());
        }
        let lacks_copy = |report: &PartitionReport| {
            report.survivors.is_empty()
                || (self.has_missed_relocation(report)
                    && lost.iter().any(|key| self.is_in_partition(key, report)))
        };
        if Exemption::NoSurvivingCopy.applies(reports.iter().any(lacks_copy)) {
            return Ok(());
        }
        let is_truncated = |report: &PartitionReport| {
            report.discarded_entries > 0 && (may_have_moved || self.is_near_end(write, report))
        };
        let may_be_lost = reports.iter().any(|report| report.loss != Loss::Nothing)
            && (Exemption::BeyondSurvivingLogs.applies(!self.has_spread(write))
                || Exemption::LogTruncated.applies(reports.iter().any(is_truncated)));
        require(may_be_lost, "recovery-keeps-writes", describe)?;
        let Some((_, key)) = kept.first() else { return Ok(()) };
        let may_have_left_log = may_have_moved || self.checkpointed.contains(key);
        // A report is used up only if nothing else explains the torn write.
        let may_be_partial = may_have_left_log || reports.iter().any(|report| self.take_partial(report));
        require(Exemption::PartialTransaction.applies(may_be_partial), "recovery-is-atomic", describe)
    }
}
