//! The scenarios that each explore one subject in every seed. Each is a row that names its faults, its clients and its settings.
//!
//! A preset's clients create and change their own keyspaces, so that they know each one's contract. It therefore has no
//! [stage](super::stage), and its clients speak to the nodes without a front end.

use keypact_simulator::{
    Clients, FaultKind, FaultSet, Judged, Observer, Random, SECOND_NS, Scenario, Setup, Violation, World,
};

use super::faults::{BROAD, FaultMix, Faults, OUTAGES, Profile};
use super::plan::{Plan, add_observer};
use super::settings::Setting;
use crate::clients::{Driver, judged};
use crate::cluster::caching::{self, CachingWorkload};
use crate::cluster::clients::{self, ClusterWorkload};
use crate::cluster::feeds::{self, FeedWorkload, SwitchWatch};
use crate::cluster::keyspace::Replication;
use crate::cluster::partial_partitions::{self, ProgressWorkload};
use crate::cluster::regions::{self, PlacementWatch, RegionClients};
use crate::cluster::topics::{self, TopicWorkload};
use crate::cluster::transactions::{self, TransactionWorkload};
use crate::cluster::{ClusterProcess, ClusterWatch, DAMAGE};

pub(in crate::cluster) type PresetWorld<C, O> = World<ClusterProcess, C, (ClusterWatch, O)>;
type FinalCheck<C, O> = fn(&PresetWorld<C, O>) -> Result<(), Violation>;

/// `O` is the observer that it has besides [`ClusterWatch`].
pub(crate) struct Preset<C, O = ()> {
    name: &'static str,
    faults: Faults,
    /// Draws the clients, which may add to the plan what they need.
    clients: fn(&mut Plan, &mut Random) -> (C, O),
    settings: &'static [Setting],
    /// A check that needs more than the clients and the observer have seen.
    final_check: Option<FinalCheck<C, O>>,
    /// The coverage counters that its seeds must reach.
    counters: &'static [&'static str],
}

impl<C: Clients<ClusterProcess>, O: Observer<ClusterProcess>> Scenario for Preset<C, O> {
    type Process = ClusterProcess;
    type Clients = C;
    type Observer = (ClusterWatch, O);

    fn name(&self) -> &'static str {
        self.name
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, C, Self::Observer> {
        let mut plan = self.faults.draw(random);
        plan.settings.extend(self.settings);
        let (clients, observer) = (self.clients)(&mut plan, random);
        add_observer(plan.assemble(clients, random), observer)
    }

    /// The clients have judged their histories by now.
    fn judge(&self, world: &PresetWorld<C, O>) -> Result<Judged, Violation> {
        if let Some(check) = self.final_check {
            check(world)?;
        }
        Ok(judged(world.counters()))
    }

    fn sometimes(&self) -> &'static [&'static str] {
        self.counters
    }
}

/// The faults for clients that take pushes. TCP loses none from the middle of a connection.
const WITHOUT_LOST_PUSHES: FaultSet =
    FaultSet::ALL.without(DAMAGE).without(FaultSet::of(&[FaultKind::ClientLoss]));
const CUTS_AND_CRASHES: FaultSet =
    FaultSet::of(&[FaultKind::Partition, FaultKind::Partial, FaultKind::OneWay, FaultKind::Crash]);
const LOST_DISK_AND_CRASHES: FaultSet =
    FaultSet::of(&[FaultKind::DiskLost, FaultKind::Partition, FaultKind::Crash]);

pub(crate) static CLUSTER: Preset<Driver<ClusterWorkload>> = Preset {
    name: "cluster",
    faults: Faults::Mixed(BROAD),
    clients: clients::draw_clients,
    settings: &[
        Setting::CheckpointAfterBytes(&[2_000, 20_000]),
        Setting::LogLimitBytes(&[512 << 10, 8 << 20]),
        Setting::QuiesceAfterMs(&[100, 1_000]),
        Setting::QuiesceAllAboveGroups(&[0, 0, usize::MAX]),
        Setting::Joiner,
        Setting::MemoryBudgetBytes(&[None, None, Some(4_000), Some(16_000)]),
        Setting::RollingUpgrade,
        Setting::Workers,
        Setting::Relocations,
        Setting::FullDisks(&[0, 0, 0, 1, 1, 2]),
        Setting::ShortTimeouts,
    ],
    final_check: None,
    counters: &[
        "read-on-clones",
        "job-completed",
        "crash-during-job",
        "leader-change-during-job",
        "job-out-of-order",
        "checkpoint-waited-for-job",
        Replication::Raft.counter(),
        Replication::Chain.counter(),
        Replication::Synchronous.counter(),
        Replication::Asynchronous.counter(),
        Replication::Gossip.counter(),
        "keyspace-created",
        "keyspace-dropped",
        "move-accepted",
        "split",
        "switch-for-alter",
        "switch-for-split",
        "switch-for-merge",
        "switch-for-adopt",
        "switch-for-keep",
        "change-cancelled",
        "fence-lifted",
        "copy-restarted",
        "crash-during-fence",
        "switch-to-gossip",
        "switch-from-gossip",
        "switch-to-asynchronous",
        "switch-from-asynchronous",
        "key-deleted",
        "key-expired",
        "field-expired",
        "node-joined",
        "upgraded-to-newest",
        "replicas-altered",
        "manual-failover",
        "rebalanced",
        "drained",
        "forwarded",
        "snapshot-installed",
        "snapshot-reloaded",
        "checkpoint-for-memory",
        "paced-for-memory",
        "quiesced",
        "lost-disk-rebuilt",
        "full-disk-bypassed",
        "traffic-class-cut",
        "asynchronous-write-lost",
        "asynchronous-not-linearizable",
    ],
};

pub(crate) static TRANSACTIONS: Preset<Driver<TransactionWorkload>> = Preset {
    name: "transactions",
    faults: Faults::Mixed(BROAD),
    clients: transactions::draw_clients,
    settings: &[
        Setting::CheckpointAfterBytes(&[4_000, 40_000]),
        Setting::QuiesceAfterMs(&[100, 1_000]),
        Setting::MemoryBudgetBytes(&[None, None, Some(4_000), Some(16_000)]),
        Setting::RollingUpgrade,
        Setting::Workers,
        Setting::Relocations,
        Setting::ShortTimeouts,
        Setting::CommandTimeoutMs(4_000),
    ],
    final_check: None,
    counters: &[
        "job-completed",
        "crash-during-job",
        "leader-change-during-job",
        "list-committed",
        "transfer-committed",
        "watch-committed",
        "watch-aborted",
        "total-checked",
        "token-repeated",
        "token-resolved-doubt",
        "listed-in-doubt",
        "keyspace-dropped",
        "move-accepted",
        "split",
        "switch-for-alter",
        "switch-for-split",
        "switch-for-merge",
        "switch-for-adopt",
        "switch-for-keep",
        "change-cancelled",
        "fence-lifted",
        "copy-restarted",
        "crash-during-fence",
        "manual-failover",
        "snapshot-installed",
        "lost-disk-rebuilt",
    ],
};

pub(crate) static TOPICS: Preset<Driver<TopicWorkload>> = Preset {
    name: "topics",
    faults: Faults::Mixed(FaultMix {
        nodes: &[3, 3, 4, 5],
        kinds: WITHOUT_LOST_PUSHES,
        safety_ns: (5 * SECOND_NS, 9 * SECOND_NS),
        fault_max_ns: 3 * SECOND_NS,
        profiles: &[
            (Profile::OneAtATime { kinds: CUTS_AND_CRASHES, gap_ns: SECOND_NS }, 3),
            (Profile::OneAtATime { kinds: LOST_DISK_AND_CRASHES, gap_ns: SECOND_NS }, 1),
            (Profile::Random, 4),
        ],
    }),
    clients: topics::draw_clients,
    settings: &[Setting::Workers, Setting::CheckpointAfterBytes(&[4_000]), Setting::ShortTimeouts],
    final_check: None,
    counters: &[
        "job-completed",
        topics::RECEIVED[0],
        topics::RECEIVED[1],
        topics::RECEIVED[2],
        topics::DISCONNECTED[0],
        topics::DISCONNECTED[1],
        topics::DISCONNECTED[2],
        "uncertain-received",
    ],
};

pub(crate) static CACHING: Preset<Driver<CachingWorkload>> = Preset {
    name: "caching",
    faults: Faults::Mixed(FaultMix {
        nodes: &[3, 4, 4, 5],
        kinds: WITHOUT_LOST_PUSHES,
        safety_ns: (5 * SECOND_NS, 9 * SECOND_NS),
        fault_max_ns: 4 * SECOND_NS,
        profiles: &[
            // Faults invalidate whole caches, which hides a single missed key.
            (Profile::Calm, 1),
            (Profile::OneAtATime { kinds: OUTAGES, gap_ns: SECOND_NS }, 1),
            (Profile::Random, 1),
        ],
    }),
    clients: caching::draw_clients,
    settings: &[
        Setting::Workers,
        Setting::Relocations,
        Setting::QuiesceAllAboveGroups(&[0, usize::MAX]),
        Setting::TwoRegions,
        Setting::CheckpointAfterBytes(&[4_000]),
        Setting::ShortTimeouts,
    ],
    final_check: None,
    counters: &[
        "key-invalidated",
        "cache-flushed",
        "invalidation-held",
        "cached-value-confirmed",
        "key-evicted",
        "field-expired",
        "job-completed",
        "switch-for-alter",
    ],
};

pub(crate) static FEEDS: Preset<Driver<FeedWorkload>, SwitchWatch> = Preset {
    name: "feeds",
    faults: Faults::Short { calm_ppm: 125_000 },
    clients: feeds::draw_clients,
    settings: &[
        Setting::WorkersUnderFaults,
        Setting::Relocations,
        Setting::CheckpointAfterBytes(&[4_000, 40_000]),
        Setting::MemoryBudgetBytes(&[None, None, Some(16_000)]),
        Setting::QuiesceAfterMs(&[100]),
        Setting::FewHeartbeats { default_ppm: 150_000, quiesce_after_ms: 100 },
        Setting::ShortTimeouts,
        Setting::ShortScanLease,
        Setting::CommandTimeoutMs(4_000),
        Setting::FeedDisks,
    ],
    final_check: Some(feeds::check_times),
    counters: &[
        "mirror-compared",
        "total-checked",
        "completeness-checked",
        "zero-lag-checked",
        "dependency-checked",
        "cross-partition-delivered",
        "expiry-delivered",
        "field-expiry-delivered",
        "eviction-delivered",
        "flush-delivered",
        "pending-entry-delivered",
        "blocked-pop-served",
        "cursor-reused",
        "cursor-across-split",
        "cursor-across-merge",
        "cursor-across-finished-alter",
        "gap-behind-retention",
        "feed-bytes-read-from-disk",
        "gap-after-restart",
        "loss-reported",
        "scan-during-writes",
        "move-accepted",
        "snapshot-installed",
        "job-completed",
    ],
};

pub(crate) static PARTIAL_PARTITIONS: Preset<Driver<ProgressWorkload>> = Preset {
    name: "partial-partitions",
    faults: Faults::CutLinks,
    clients: partial_partitions::draw_clients,
    settings: &[Setting::QuiesceAllAboveGroups(&[0, usize::MAX]), Setting::Workers],
    final_check: None,
    counters: &[
        "one-way-link",
        "one-relay",
        "several-relays",
        "node-left-out",
        "cut-while-idle",
        "relayed",
        "job-completed",
    ],
};

pub(crate) static REGIONS: Preset<RegionClients, PlacementWatch> = Preset {
    name: "regions",
    faults: Faults::RegionalOutages { calm_ppm: 300_000 },
    clients: regions::draw_clients,
    settings: &[
        Setting::Workers,
        Setting::Relocations,
        Setting::CheckpointAfterBytes(&[2_000, 20_000]),
        Setting::MemoryBudgetBytes(&[None, None, Some(16_000)]),
        Setting::FewHeartbeats { default_ppm: 150_000, quiesce_after_ms: 200 },
    ],
    final_check: None,
    counters: &[
        Replication::Raft.counter(),
        Replication::Chain.counter(),
        Replication::Synchronous.counter(),
        Replication::Asynchronous.counter(),
        Replication::Gossip.counter(),
        "transfer-committed",
        "total-checked",
        "regions-altered",
        "switch-for-alter",
        "rebalanced",
        "drained",
        "copy-left-excluded-region",
        "reader-snapshot",
        "read-at-reader",
        "bounded-read-was-stale",
        "region-lost",
        "region-cut-off",
        "region-congested",
        "region-loss-survived",
        "leader-cut-off-with-reader",
        "edge-restarted-alone",
        "edge-served-alone",
        "job-completed",
    ],
};
