//! Conditions: the ways in which a cluster can be unhealthy.

use std::fmt::Display;

use keypact_support::sorted::SortedMap;
use keypact_support::wording::counted;
use serde::{Serialize, Serializer};

use super::Cause;

/// The most runs of partition numbers that a [`Summary`] spells out.
const RUNS_MAX: usize = 8;

/// Ordered from the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Commands are refused.
    Critical,
    /// Redundancy is reduced.
    Degraded,
    /// Worth attention, but the cluster counts as healthy.
    Warning,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Degraded => "degraded",
            Severity::Warning => "warning",
        }
    }
}

macro_rules! kinds {
    ($($variant:ident $name:literal $severity:ident,)*) => {
        /// Ordered so that causes come before their effects. The names are stable: alerts and scripts match them.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Kind {
            $($variant,)*
        }

        impl Kind {
            pub const ALL: &[Kind] = &[$(Kind::$variant,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$variant => $name,)*
                }
            }

            pub fn severity(self) -> Severity {
                match self {
                    $(Kind::$variant => Severity::$severity,)*
                }
            }
        }
    };
}

kinds! {
    Restoring "restoring" Critical,
    DiskFull "disk_full" Critical,
    EdgeOffline "edge_offline" Critical,
    PartitionStopped "partition_stopped" Critical,
    NoQuorum "no_quorum" Critical,
    NoLeader "no_leader" Critical,
    NoSpace "no_space" Critical,
    Stuck "stuck" Critical,
    MemoryFull "memory_full" Critical,
    NodeDown "node_down" Degraded,
    NodeNotReady "node_not_ready" Degraded,
    LinkDown "link_down" Degraded,
    PlacementUnmet "placement_unmet" Degraded,
    HostCrowded "host_crowded" Degraded,
    ReplicaStopped "replica_stopped" Degraded,
    ReplicaDown "replica_down" Degraded,
    ReplicaRebuilding "replica_rebuilding" Degraded,
    ReplicaLagging "replica_lagging" Degraded,
    ReplicaMissing "replica_missing" Degraded,
    FileDamaged "file_damaged" Degraded,
    NoPassword "no_password" Warning,
    DiskLow "disk_low" Warning,
    MemoryOvercommitted "memory_overcommitted" Warning,
    NodeSlow "node_slow" Warning,
    LinkRelayed "link_relayed" Warning,
    TooFewHosts "too_few_hosts" Warning,
    ReplicasReduced "replicas_reduced" Warning,
    ExpirySuspended "expiry_suspended" Warning,
    FollowerGap "follower_gap" Warning,
    FollowerBehind "follower_behind" Warning,
    FollowerOmitsKeyspace "follower_omits_keyspace" Warning,
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Condition {
    pub kind: Kind,
    pub severity: Severity,
    pub node: Option<u64>,
    /// `catalog` for the catalog, which has no partition number.
    pub keyspace: Option<String>,
    pub partition: Option<u32>,
    /// What is wrong, and what to do about it.
    pub message: String,
}

impl Condition {
    pub(super) fn new(kind: Kind, node: Option<u64>, message: String) -> Condition {
        Condition { kind, severity: kind.severity(), node, keyspace: None, partition: None, message }
    }
}

/// Conditions that differ only in their partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Summary {
    pub kind: Kind,
    pub severity: Severity,
    pub node: Option<u64>,
    pub keyspace: Option<String>,
    pub partitions: Vec<u32>,
    /// The first partition's message, followed by the numbers of the others.
    pub message: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Health {
    /// All counts include the catalog and the system keyspaces.
    pub partitions: usize,
    /// Partitions that take no writes.
    pub unavailable_partitions: usize,
    /// Partitions that are available, with fewer current replicas than they should have.
    pub under_replicated_partitions: usize,
    /// Ordered by kind, so the worst come first.
    pub conditions: Vec<Condition>,
    /// The same conditions, grouped for people.
    #[serde(skip)]
    pub causes: Vec<Cause>,
}

impl Health {
    /// Whether there is nothing worse than warnings.
    pub fn is_healthy(&self) -> bool {
        self.conditions.iter().all(|condition| condition.severity == Severity::Warning)
    }

    /// The conditions for people, to whom a failed node should not mean a thousand lines.
    pub fn summaries(&self) -> Vec<Summary> {
        summarize(self.conditions.iter())
    }
}

pub(super) fn summarize<'a>(conditions: impl Iterator<Item = &'a Condition>) -> Vec<Summary> {
    let mut summaries = Vec::new();
    let mut positions = SortedMap::new();
    for Condition { kind, severity, node, keyspace, partition, message } in conditions {
        let next = summaries.len();
        let at = partition.map_or(next, |_| *positions.entry((kind, node, keyspace)).or_insert(next));
        if at == next {
            summaries.push(Summary {
                kind: *kind,
                severity: *severity,
                node: *node,
                keyspace: keyspace.clone(),
                partitions: Vec::new(),
                message: message.clone(),
            });
        }
        summaries[at].partitions.extend(partition);
    }
    for Summary { partitions, message, .. } in &mut summaries {
        match partitions.get(1..).unwrap_or_default() {
            [] => {}
            [other] => *message += &format!(" (also partition {other})"),
            others => {
                *message += &format!(" (also {}: {})", counted(others.len(), "more partition"), runs(others))
            }
        }
    }
    summaries
}

/// Ascending numbers as `1-4, 7`.
pub(super) fn runs<N: Copy + Into<u64> + Display>(numbers: &[N]) -> String {
    let runs = numbers.chunk_by(|a, b| (*a).into() + 1 == (*b).into()).enumerate().take(RUNS_MAX + 1);
    let texts = runs.map(|(at, run)| match run {
        _ if at == RUNS_MAX => "...".to_owned(),
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    texts.collect::<Vec<_>>().join(", ")
}
