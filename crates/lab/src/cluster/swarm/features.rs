//! The features that a seed may draw, and the pairs of them that have occurred.
//!
//! Being drawn is not enough: a feature occurs in a seed only if a counter shows that it had an effect there.

use std::sync::LazyLock;

use keypact_simulator::{Counters, FaultCounts, FaultKind, FaultSet};

use crate::cluster::DAMAGE;
use crate::cluster::topics::RECEIVED;

/// The beginning of the names of the counters of pairs.
pub const PAIR_PREFIX: &str = "pair:";

/// What shows that a feature has had an effect.
#[derive(Clone, Copy)]
enum Evidence {
    /// One of these counters is above zero.
    Counted(&'static [&'static str]),
    /// One of these faults has struck.
    Struck(FaultSet),
}

use Evidence::{Counted, Struck};

macro_rules! features {
    ($($group:ident: [$($feature:ident $name:literal $evidence:expr,)*],)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(super) enum Feature {
            $($($feature,)*)*
        }

        impl Feature {
            $(pub(super) const $group: &[Feature] = &[$(Feature::$feature),*];)*

            fn name(self) -> &'static str {
                match self {
                    $($(Feature::$feature => $name,)*)*
                }
            }

            fn evidence(self) -> Evidence {
                match self {
                    $($(Feature::$feature => $evidence,)*)*
                }
            }
        }
    };
}

pub(super) const PARTITIONS: FaultSet =
    FaultSet::of(&[FaultKind::Partition, FaultKind::OneWay, FaultKind::Partial, FaultKind::Chained]);
pub(super) const CLOCK_FAULTS: FaultSet = FaultSet::of(&[FaultKind::Skew, FaultKind::Jump, FaultKind::Drift]);

features! {
    WORKLOADS: [
        Pipelines "pipelines" Counted(&["pipeline-acknowledged"]),
        Scripts "scripts" Counted(&["script-acknowledged"]),
        Once "once" Counted(&["once-repeated"]),
        Blocking "blocking" Counted(&["blocked-client-served"]),
        Groups "consumer-groups" Counted(&["entry-consumed"]),
        Transactions "transactions" Counted(&["list-committed", "transfer-committed"]),
        KeyDeadlines "key-deadlines" Counted(&["key-seen-expired"]),
        FieldDeadlines "field-deadlines" Counted(&["field-seen-expired"]),
        Eviction "eviction" Counted(&["key-evicted"]),
        Tracking "tracking" Counted(&["key-invalidated"]),
        Feeds "feeds" Counted(&["change-mirrored"]),
        Topics "topics" Counted(&RECEIVED),
        Users "users" Counted(&["script-denied"]),
    ],
    LATER_WORKLOADS: [
        Filters "bloom-filters" Counted(&["grown-filter-checked"]),
        Announcements "announcements" Counted(&["announced-item-found"]),
        Resends "resends" Counted(&["exact-pipeline-checked"]),
        Quotas "quotas" Counted(&["pipeline-throttled"]),
        Storage "disk-storage" Counted(&["value-read-from-disk"]),
        Repairs "repairs" Counted(&["checkpoint-replaced", "log-file-replaced"]),
        Documents "documents" Counted(&["document-found"]),
    ],
    VARIATIONS: [
        Panics "panics" Counted(&["entry-retried", "entry-refused", "panic-answered", "edit-interrupted"]),
        Definitions "definitions" Counted(&["definition-checked"]),
    ],
    OPERATIONS: [
        Create "create" Counted(&["keyspace-added"]),
        Drop "drop" Counted(&["keyspace-dropped"]),
        Adopt "adopt" Counted(&["switch-for-adopt", "switch-for-keep"]),
        Alter "alter" Counted(&["switch-for-alter"]),
        Split "split" Counted(&["switch-for-split"]),
        Merge "merge" Counted(&["switch-for-merge"]),
        Move "move" Counted(&["move-accepted", "manual-failover"]),
        Drain "drain" Counted(&["drained"]),
        Swap "swapdb" Counted(&["databases-swapped"]),
        Flush "flush" Counted(&["database-flushed"]),
        Backup "backup" Counted(&["backup-taken"]),
        Restore "restore" Counted(&["keyspace-restored"]),
        PlannedStop "planned-stop" Counted(&["stopped-as-planned"]),
        Upgrade "upgrade" Counted(&["upgraded-to-newest"]),
    ],
    FOLLOWERS: [
        FollowedBackup "followed-backup" Counted(&["backup-completed"]),
        Standby "standby" Counted(&["standby-completed"]),
        Import "import" Counted(&["import-completed"]),
    ],
    FAULTS: [
        Partitions "partitions" Struck(PARTITIONS),
        Messages "message-faults" Struck(FaultSet::of(&[FaultKind::Loss, FaultKind::Duplicate, FaultKind::Reorder])),
        Crashes "crashes" Struck(FaultSet::of(&[FaultKind::Crash, FaultKind::CrashAll])),
        Pauses "pauses" Struck(FaultSet::of(&[FaultKind::Pause, FaultKind::Suspend, FaultKind::Slow])),
        Disks "disk-faults" Struck(FaultSet::of(&[FaultKind::SlowDisk, FaultKind::HungDisk, FaultKind::FailedSync])),
        LostDisk "lost-disk" Struck(DAMAGE),
        Clocks "clock-faults" Struck(CLOCK_FAULTS),
        WrongClock "wrong-clock" Counted(&["clock-hours-wrong"]),
        DelayedFrames "delayed-frames" Counted(&["frames-delayed-across-elections"]),
        Regions "regions" Counted(&["region-lost", "region-cut-off"]),
        Edges "edges" Counted(&["edge-restarted-alone"]),
        Gateways "gateways" Counted(&["forwarded-by-gateway"]),
        SlowNode "slow-node" Counted(&["slow-node-detected"]),
    ],
}

/// The pairs that no seed draws. A cluster with regions has so many nodes that the simulator would damage several disks.
/// A gateway needs the newest cluster version, and a seed with one has neither damaged disks nor regions.
/// A slow node would replace the delays between regions. Disk keyspaces, injected panics and leases on the catalog need the newest version from the start.
const IMPOSSIBLE: [[Feature; 2]; 11] = [
    [Feature::Definitions, Feature::Upgrade],
    [Feature::Panics, Feature::Upgrade],
    [Feature::Storage, Feature::Upgrade],
    [Feature::LostDisk, Feature::Regions],
    [Feature::LostDisk, Feature::Edges],
    [Feature::Upgrade, Feature::Gateways],
    [Feature::LostDisk, Feature::Gateways],
    [Feature::Regions, Feature::Gateways],
    [Feature::Edges, Feature::Gateways],
    [Feature::Regions, Feature::SlowNode],
    [Feature::Edges, Feature::SlowNode],
];

/// Each possible pair, with the name of its counter.
static PAIRS: LazyLock<Vec<([Feature; 2], &'static str)>> = LazyLock::new(|| {
    let pairs = Feature::all().flat_map(|a| Feature::all().filter(move |b| a < *b).map(move |b| [a, b]));
    let named = |[a, b]: [Feature; 2]| ([a, b], &*format!("{PAIR_PREFIX}{}+{}", a.name(), b.name()).leak());
    pairs.filter(|pair| !IMPOSSIBLE.contains(pair)).map(named).collect()
});

impl Feature {
    fn all() -> impl Iterator<Item = Feature> {
        [
            Feature::WORKLOADS,
            Feature::LATER_WORKLOADS,
            Feature::VARIATIONS,
            Feature::OPERATIONS,
            Feature::FOLLOWERS,
            Feature::FAULTS,
        ]
        .into_iter()
        .flatten()
        .copied()
    }

    fn has_occurred(self, counters: &Counters, faults: &FaultCounts) -> bool {
        match self.evidence() {
            Counted(names) => names.iter().any(|name| counters.of(name) > 0),
            Struck(kinds) => kinds.iter().any(|kind| faults.of(kind) > 0),
        }
    }
}

/// The names of the counters that show features and their pairs.
pub(super) fn counter_names() -> impl Iterator<Item = &'static str> {
    let own =
        Feature::all().flat_map(|feature| if let Counted(names) = feature.evidence() { names } else { &[] });
    own.copied().chain(PAIRS.iter().map(|(_, name)| *name))
}

/// Adds one to the counter of each pair that has occurred in a seed with these counters and faults.
pub(super) fn count_pairs(counters: &mut Counters, faults: &FaultCounts) {
    let occurred: Vec<Feature> =
        Feature::all().filter(|feature| feature.has_occurred(counters, faults)).collect();
    for (_, name) in PAIRS.iter().filter(|(pair, _)| pair.iter().all(|feature| occurred.contains(feature))) {
        counters.add(name, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_counts_only_if_both_features_had_an_effect() {
        let mut counters = Counters::default();
        let mut faults = FaultCounts::default();
        counters.add("key-evicted", 7);
        counters.add("backup-taken", 1);
        counters.add("databases-swapped", 0);
        faults.add(FaultKind::Suspend);
        count_pairs(&mut counters, &faults);
        let pairs: Vec<_> = counters.iter().filter(|(name, _)| name.starts_with(PAIR_PREFIX)).collect();
        assert_eq!(
            pairs,
            [("pair:backup+pauses", 1), ("pair:eviction+backup", 1), ("pair:eviction+pauses", 1)]
        );
    }
}
