//! Scenario `chain` (library only, without the node). Chain replication, with a minimal catalog on one node that repairs the
//! chain.
//!
//! Every history must be linearizable, including reads at any member, and no acknowledged write may be lost. Only members that
//! are not serving lose their disks, so a serving member always survives.

mod catalog;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keypact_protocol::{GroupId, NodeId, ReadLevel};
use keypact_replication::chain::{ChainInvariants, Config, MemberState};
use keypact_simulator::{
    Counters, FaultKind, FaultSet, Judged, Kv, KvClients, Limits, MILLISECOND_NS, Observer, ProtocolProcess,
    Random, RecordDisk, SECOND_NS, Scenario, Setup, Swarm, Violation, Workload, World, key_of_command,
};

use super::coverage::zeroed;
use super::judge::check_registers;
use super::pace::let_laggards_catch_up;
use super::seat::{Seat, seat_config};
use super::setup::{KEPT_DISK_FAULTS, disable_message_faults, drift_bound_ppm, node_ids, process_configs};

pub(crate) use catalog::CatalogConfig;
pub use catalog::ChainCatalog;

/// A member of a chain, and its catalog.
pub type ChainSeat = Seat<ChainCatalog>;

/// One node.
type Process = ProtocolProcess<ChainSeat, Kv>;

/// The protocol alone, and its catalog.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChainScenario;

/// What a seed is about. A mix of everything is seldom deep in one thing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Theme {
    Anything,
    /// Members are cut off or stand still for longer than their lease, or their disks do, while clients go on asking them.
    Resplices,
    /// Processes die all the time, all at once too, and lose what was not synced.
    Crashes,
}

/// One seed's settings, equal on all members.
fn draw_config(members: &[NodeId], drift_max_ppm: u32, random: &mut Random) -> Config {
    let mut config = Config::new(members[0], GroupId(7), members.to_vec());
    config.keys_of = key_of_command;
    config.heartbeat_ms = random.pick(&[20, 50]);
    config.drift_bound_ppm = drift_bound_ppm(drift_max_ppm);
    config.max_append_bytes = random.pick(&[100, 1_000, 256 * 1024]);
    config.max_inflight_entries = random.pick(&[1, 8, 4_096]);
    config.sync_lag_entries = random.pick(&[0, 2, 100]);
    config.resend_ms = random.pick(&[50, 300]);
    config.read_timeout_ms = random.pick(&[200, 1_000]);
    config.disk_hang_ms = random.pick(&[300, 1_000]);
    config.checkpoint_after_bytes = random.pick(&[500, 4_000, 100_000]);
    config.tail_limit_bytes = config.checkpoint_after_bytes * random.pick(&[4, 20]);
    config.max_command_bytes = 200;
    config
}

fn busy_clients(workload: &mut Workload, random: &mut Random) {
    workload.clients = random.between(4, 10) as u32;
    workload.operations = 1_000;
    workload.think_max_ns = random.pick(&[5, 20]) * MILLISECOND_NS;
    workload.timeout_ns = 400 * MILLISECOND_NS;
    workload.wander_ppm = 1_000_000;
    workload.reads_ppm = 500_000;
    workload.levels = vec![ReadLevel::Linearizable];
}

fn apply_theme(theme: Theme, swarm: &mut Swarm, workload: &mut Workload, random: &mut Random) {
    match theme {
        Theme::Anything => return,
        Theme::Resplices => {
            let stops = FaultSet::of(&[FaultKind::Pause, FaultKind::Suspend, FaultKind::HungDisk]);
            let cuts = FaultSet::of(&[
                FaultKind::Partition,
                FaultKind::Partial,
                FaultKind::OneWay,
                FaultKind::Pause,
            ]);
            swarm.faults = random.pick(&[stops, cuts, cuts]);
            swarm.crash_after_send_ppm = 0;
            swarm.fault_gap_ns = random.pick(&[150, 400]) * MILLISECOND_NS;
            swarm.fault_max_ns = random.pick(&[1, 2]) * SECOND_NS;
            swarm.active_max = random.pick(&[1, 2]);
        }
        Theme::Crashes => {
            let deaths = [FaultKind::Crash, FaultKind::CrashAll, FaultKind::UnsyncedLost, FaultKind::Torn];
            swarm.faults = FaultSet::of(&deaths);
            swarm.crash_after_send_ppm = random.pick(&[0, 300]);
            swarm.fault_gap_ns = random.pick(&[100, 300]) * MILLISECOND_NS;
            swarm.sync_ns = swarm.sync_ns.max(MILLISECOND_NS);
        }
    }
    disable_message_faults(swarm);
    swarm.safety_ns = 8 * SECOND_NS;
    busy_clients(workload, random);
}

impl Scenario for ChainScenario {
    type Process = Process;
    type Clients = KvClients;
    type Observer = ChainWatch;

    fn name(&self) -> &'static str {
        "chain"
    }

    fn setup(&self, random: &mut Random) -> Setup<Process, KvClients, ChainWatch> {
        let limits = Limits {
            nodes: vec![1, 2, 3, 3, 3, 4, 5],
            faults: KEPT_DISK_FAULTS,
            liveness_ns: 20 * SECOND_NS,
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        let mut workload = Workload::draw(random);
        let theme = random.pick(&[Theme::Anything, Theme::Resplices, Theme::Crashes]);
        apply_theme(theme, &mut swarm, &mut workload, random);
        let lease_ms = if theme == Theme::Anything { random.pick(&[150, 400, 1_000]) } else { 150 };
        let members = node_ids(swarm.nodes);
        let mut drawn = draw_config(&members, swarm.drift_max_ppm, random);
        drawn.renew_ms = lease_ms / 4;
        // Entries are counted, not frames.
        let frame_bytes = if drawn.max_inflight_entries == 1 { 0 } else { drawn.max_append_bytes };
        let_laggards_catch_up(&mut swarm, drawn.max_inflight_entries.min(8) as usize, frame_bytes);
        let catalog_at = random.pick(&members);
        let mut order = members.clone();
        order.rotate_left(random.index(members.len()));
        let catalog = CatalogConfig {
            group: drawn.group,
            members: order,
            lease_ns: lease_ms * MILLISECOND_NS,
            drift_bound_ppm: drawn.drift_bound_ppm,
            of_nodes: random.chance(500_000),
        };
        let config =
            |id: &NodeId| seat_config(*id, Config { id: *id, ..drawn.clone() }, catalog_at, &catalog);
        let observer = ChainWatch::new(&members, catalog_at);
        Setup {
            swarm,
            configs: process_configs(members.iter().map(config)),
            disks: observer.losable.iter().map(|flag| RecordDisk::losable(flag.clone(), None)).collect(),
            clients: KvClients::new(workload),
            observer,
        }
    }

    fn judge(&self, world: &World<Process, KvClients, ChainWatch>) -> Result<Judged, Violation> {
        check_registers(world.clients())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}

/// What should be reached over many seeds.
const SOMETIMES: [&str; 31] = [
    "promoted",
    "began-to-sync",
    "synced-reported",
    "stale-epoch-refused",
    "coming-epoch-refused",
    "earlier-life-refused",
    "refused-past-lease",
    "other-epochs-lease-refused",
    "renewal-held-back",
    "tail-read",
    "clean-read",
    "tail-asked",
    "read-given-up",
    "gap-found",
    "entries-resent",
    "entries-truncated",
    "checkpoint-asked",
    "snapshot-sent",
    "snapshot-taken-over",
    "member-removed",
    "several-removed-at-once",
    "head-removed",
    "middle-removed",
    "tail-removed",
    "syncing-member-removed",
    "all-gone",
    "last-server-began-again",
    "serving-member-restarted",
    "resync-during-writes",
    "disk-lost",
    "entries-committed",
];

/// The group's invariants, what was reached, and which disks may be lost.
#[derive(Debug)]
pub struct ChainWatch {
    invariants: ChainInvariants,
    catalog_at: NodeId,
    /// By member. Set while the catalog knows, durably, that it does not serve, and could not begin the group again.
    losable: Vec<Arc<AtomicBool>>,
    losses: Vec<u64>,
    reached: Counters,
}

impl ChainWatch {
    /// A group of these members, none of which has lived yet, with its catalog on one of them.
    #[must_use]
    pub fn new(members: &[NodeId], catalog_at: NodeId) -> ChainWatch {
        ChainWatch {
            invariants: ChainInvariants::new(members),
            catalog_at,
            losable: members.iter().map(|_| Arc::default()).collect(),
            losses: vec![0; members.len()],
            reached: zeroed(&SOMETIMES),
        }
    }

    fn check(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        if node == self.catalog_at
            && let Some(layout) = process.protocol().settled_catalog().map(ChainCatalog::layout)
        {
            for member in layout.members.iter().filter(|member| member.node != self.catalog_at) {
                let idle = matches!(member.state, MemberState::Waiting | MemberState::Offline);
                self.losable[member.node.0 as usize - 1].store(idle, Ordering::Relaxed);
            }
        }
        self.invariants
            .check(node, process.protocol().member())
            .map_err(|violation| Violation { property: violation.property, detail: violation.detail })
    }
}

impl Observer<Process> for ChainWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        disk: &RecordDisk<ChainSeat>,
    ) -> Result<(), Violation> {
        self.losses[node.0 as usize - 1] = disk.losses();
        self.invariants.restarted(node);
        self.check(node, process)
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<ChainSeat>,
    ) -> Result<(), Violation> {
        self.check(node, process)
    }

    fn ended(&mut self, _node: NodeId, process: &Process) {
        let seat = process.protocol();
        let member = seat.member().counters();
        let catalog = seat.catalog().map(|catalog| catalog.reached).unwrap_or_default();
        self.reached.add("promoted", member.promoted);
        self.reached.add("began-to-sync", member.syncs);
        self.reached.add("synced-reported", member.synced_reports);
        self.reached.add("stale-epoch-refused", member.refused_stale);
        self.reached.add("coming-epoch-refused", member.refused_ahead);
        self.reached.add("earlier-life-refused", member.refused_other_life);
        self.reached.add("refused-past-lease", member.refused_past_lease);
        self.reached.add("other-epochs-lease-refused", member.refused_leases);
        self.reached.add("renewal-held-back", member.disk_hangs);
        self.reached.add("tail-read", member.tail_reads);
        self.reached.add("clean-read", member.clean_reads);
        self.reached.add("tail-asked", member.asked_reads);
        self.reached.add("read-given-up", member.reads_given_up);
        self.reached.add("gap-found", member.gaps);
        self.reached.add("entries-resent", member.resent);
        self.reached.add("entries-truncated", member.truncated_entries);
        self.reached.add("checkpoint-asked", member.checkpoints);
        self.reached.add("snapshot-sent", member.snapshots_sent);
        self.reached.add("snapshot-taken-over", member.snapshots_installed);
        self.reached.add("member-removed", catalog.removed);
        self.reached.add("several-removed-at-once", catalog.several_removed);
        self.reached.add("head-removed", catalog.head_removed);
        self.reached.add("middle-removed", catalog.middle_removed);
        self.reached.add("tail-removed", catalog.tail_removed);
        self.reached.add("syncing-member-removed", catalog.syncing_removed);
        self.reached.add("all-gone", catalog.all_gone);
        self.reached.add("last-server-began-again", catalog.began_again);
        self.reached.add("serving-member-restarted", catalog.restarted);
        self.reached.add("resync-during-writes", member.counted_under_way);
    }

    fn count(&self, counters: &mut Counters) {
        counters.add("disk-lost", self.losses.iter().sum());
        counters.add("entries-committed", self.invariants.committed());
        counters.merge(&self.reached);
    }
}
