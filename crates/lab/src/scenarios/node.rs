//! Scenario `node`: whole nodes with clients, on simulated disks, under all faults.

use keypact_node::{Member, NodeConfig, Reads};
use keypact_protocol::NodeId;
use keypact_simulator::{
    FaultKind, FaultSet, Judged, Limits, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm,
    Violation, World,
};
use keypact_storage::WalOptions;

use super::judge::check_key_values;
use super::setup::{disable_message_faults, drift_bound_ppm};
use crate::node::clients::{NodeClients, NodeWorkload};
use crate::node::process::{NodeDisk, NodeProcess, NodeSetup};
use crate::node::watch::NodeWatch;
use crate::node::workers::WorkerModel;

/// Whole nodes with clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeScenario;

/// Faults that leave what is promised to the clients whole. Bits turn on a minority of disks; a node that finds it stays down.
pub(crate) const FAULTS: FaultSet = FaultSet::ALL.without(FaultSet::of(&[
    FaultKind::MisdirectedWrite,
    FaultKind::DiskFull,
    // Folders are lost in seeds of their own.
    FaultKind::DiskLost,
]));

/// Members of a simulated cluster.
pub(crate) fn members(nodes: usize) -> Vec<Member> {
    let member = |id: u64| Member {
        id,
        incarnation: 1,
        resp: format!("n{id}:7001"),
        peer: format!("n{id}:7101"),
        http: format!("n{id}:7201"),
    };
    (1..=nodes as u64).map(member).collect()
}

/// One seed's settings of all nodes.
pub(crate) fn draw_setups(nodes: usize, drift_max_ppm: u32, random: &mut Random) -> Vec<NodeSetup> {
    let reads = random.pick(&[Reads::Lease, Reads::Lease, Reads::ReadIndex]);
    let election_timeout_ms = random.pick(&[150, 300, 1_000]);
    let disk_hang_ms = random.pick(&[100, 600]);
    let checkpoint_after_bytes = random.pick(&[2_000, 20_000, 1 << 20]);
    let wal = WalOptions {
        segment_bytes: random.pick(&[4_096, 16_384, 65_536]),
        frame_bytes_max: random.pick(&[1_024, 4_096, 65_536]),
        seed: random.bits(),
        ..WalOptions::default()
    };
    (1..=nodes as u64)
        .map(|id| {
            let mut node = NodeConfig::new(NodeId(id), members(nodes));
            node.hash_key = [7; 16];
            node.reads = reads;
            node.drift_bound_ppm = drift_bound_ppm(drift_max_ppm);
            node.disk_hang_ms = disk_hang_ms;
            node.hold_ms = 1_500;
            node.forward_timeout_ms = 1_500;
            node.session_limit = 64;
            node.value_limit_bytes = 1 << 20;
            node.checkpoint_after_bytes = checkpoint_after_bytes;
            node.tail_limit_bytes = 8 << 20;
            let log_long_bytes = 4 * wal.segment_bytes;
            let mut setup = NodeSetup { node, wal, log_long_bytes, operator_ms: 0 };
            setup.election_timeout(election_timeout_ms);
            setup
        })
        .collect()
}

/// Mostly a new cluster. Otherwise one that began at an earlier version, whose first nodes may run old releases until they restart.
pub(crate) fn draw_disks(nodes: usize, random: &mut Random) -> Vec<NodeDisk> {
    const MIXES: [(u32, &[u32]); 8] =
        [(1, &[]), (1, &[1]), (1, &[1, 2]), (1, &[2]), (2, &[]), (2, &[2]), (2, &[2, 3]), (3, &[3])];
    if !random.chance(500_000) {
        return (0..nodes).map(|_| NodeDisk::current()).collect();
    }
    let (format, old_releases) = random.pick(&MIXES);
    (0..nodes).map(|at| NodeDisk::released(format, old_releases.get(at).copied())).collect()
}

/// What a seed is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Theme {
    Anything,
    TornWrites,
    DamagedLogs,
    ChangingMembers,
    LostDirectories,
    DeposedLeaders,
    SlowWorkers,
    LaggingReplica,
    ExpiringKeys,
}

impl Theme {
    fn draw(random: &mut Random) -> Theme {
        // A theme is listed as often as its weight.
        let theme = random.pick(&[
            Theme::Anything,
            Theme::Anything,
            Theme::Anything,
            Theme::TornWrites,
            Theme::TornWrites,
            Theme::DamagedLogs,
            Theme::DamagedLogs,
            Theme::ChangingMembers,
            Theme::LostDirectories,
            Theme::DeposedLeaders,
            Theme::DeposedLeaders,
            Theme::SlowWorkers,
            Theme::SlowWorkers,
            Theme::LaggingReplica,
            Theme::LaggingReplica,
        ]);
        if theme == Theme::Anything && random.chance(300_000) { Theme::ExpiringKeys } else { theme }
    }
}

/// Writes are sparse, so that keys are read after their expiry time and before any entry has passed it.
fn expiring_keys(workload: &mut NodeWorkload) {
    workload.clients = 3;
    workload.pipeline = 1;
    workload.operations = 300;
    workload.passing_ppm = 800_000;
    workload.reads_ppm = 800_000;
    workload.think_max_ns = 100 * MILLISECOND_NS;
}

/// Processes die while their log is being written, again and again: records of several sectors, slow syncs, little else.
fn torn_writes(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    swarm.faults = FaultSet::of(&[FaultKind::Crash, FaultKind::Torn]);
    // Rare enough that leaders get to write; most crashes come just after something was sent, which is when a leader's own write is under way.
    swarm.fault_gap_ns = SECOND_NS;
    swarm.crash_after_send_ppm = random.pick(&[1_000, 4_000]);
    swarm.safety_ns = 6 * SECOND_NS;
    swarm.fault_max_ns = SECOND_NS / 5;
    swarm.sync_ns = random.pick(&[2, 8]) * MILLISECOND_NS;
    disable_message_faults(swarm);
    workload.clients = workload.clients.max(3);
    // Enough to do until the faults end, and values that stay short where they are appended to.
    workload.operations = 5_000;
    workload.think_max_ns = 0;
    workload.reads_ppm = 100_000;
    workload.keys = [1, 0, 6];
    workload.padding = 0;
    workload.register_padding = 1_500;
}

/// A bit turns in the log of a node, which then dies and comes back; little else. What it finds must not be taken for a torn end.
fn damaged_logs(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    swarm.nodes = random.pick(&[3, 3, 5]);
    swarm.faults = FaultSet::of(&[FaultKind::BitRot, FaultKind::Crash]);
    swarm.fault_gap_ns = SECOND_NS / 4;
    swarm.crash_after_send_ppm = 0;
    swarm.safety_ns = 6 * SECOND_NS;
    disable_message_faults(swarm);
    workload.operations = 100;
    workload.think_max_ns = random.pick(&[60, 150]) * MILLISECOND_NS;
}

/// Leaders stand still or are cut off while commands are under way on many connections, and lead no longer when they go on.
fn deposed_leaders(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    swarm.nodes = random.pick(&[3, 3, 5]);
    let all = [FaultKind::Pause, FaultKind::Partition, FaultKind::OneWay, FaultKind::HungDisk];
    swarm.faults = random.pick(&[FaultSet::of(&all[..1]), FaultSet::of(&all)]);
    // Long enough that others elect a leader meanwhile, and rare enough that there was one.
    swarm.fault_gap_ns = random.pick(&[500, 1_000]) * MILLISECOND_NS;
    swarm.fault_max_ns = 2 * SECOND_NS;
    swarm.active_max = 1;
    swarm.safety_ns = 8 * SECOND_NS;
    disable_message_faults(swarm);
    swarm.crash_after_send_ppm = 0;
    // Writes take a while, and their connections go on speaking.
    swarm.delay_spread_ns = random.pick(&[2, 10]) * MILLISECOND_NS;
    swarm.sync_ns = random.pick(&[1, 8]) * MILLISECOND_NS;
    workload.clients = random.between(6, 10) as u32;
    workload.operations = 600;
    workload.pipeline = random.pick(&[5, 20]);
    workload.think_max_ns = 60 * MILLISECOND_NS;
    workload.timeout_ns = 4 * SECOND_NS;
    workload.reads_ppm = 500_000;
    workload.passing_ppm = 0;
    // With so much under way at once the checker could not decide about registers.
    workload.keys = [1, random.below(2) as u16, 0];
    workload.padding = 0;
}

/// Short outages while jobs stall, so that a replica with a backlog becomes the leader or needs a snapshot.
fn slow_workers(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    deposed_leaders(swarm, workload, random);
    swarm.nodes = 3;
    swarm.faults = FaultSet::of(&[FaultKind::Pause, FaultKind::Partition]);
    swarm.fault_gap_ns = 300 * MILLISECOND_NS;
    swarm.fault_max_ns = 600 * MILLISECOND_NS;
    workload.pipeline = 5;
}

/// Only the first node's jobs stall. The others keep writing while it is cut off, so a snapshot reaches it during a backlog.
fn lagging_replica(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    slow_workers(swarm, workload, random);
    swarm.faults = FaultSet::of(&[FaultKind::Partition]);
}

fn adjust_setups(theme: Theme, configs: &mut [NodeSetup]) {
    if matches!(theme, Theme::DeposedLeaders | Theme::SlowWorkers | Theme::LaggingReplica) {
        // The next leader is there before a connection falls silent.
        for config in configs.iter_mut() {
            config.election_timeout(150);
        }
    }
    if matches!(theme, Theme::SlowWorkers | Theme::LaggingReplica) {
        for config in configs.iter_mut() {
            config.node.checkpoint_after_bytes = 2_000;
        }
    }
    if theme == Theme::LaggingReplica {
        // A replica refuses snapshots while its own checkpoint waits for the backlog.
        configs[0].node.checkpoint_after_bytes = 1 << 20;
        configs[0].log_long_bytes = 16 << 20;
    }
    if theme == Theme::DamagedLogs {
        // Every sync fills a page, so a short log would drop the damaged segment before a restart reads it.
        for config in configs {
            config.wal.segment_bytes = 256 << 10;
            config.log_long_bytes = 16 << 20;
            config.node.checkpoint_after_bytes = 1 << 20;
        }
    }
}

fn draw_workers(theme: Theme, swarm: &Swarm, random: &mut Random) -> WorkerModel {
    let workers = WorkerModel::draw(swarm, random);
    match theme {
        // Only a read that is answered at once can be compared with its key's expiry time.
        Theme::ExpiringKeys => workers.with_inline_reads(),
        Theme::SlowWorkers => workers.with_frequent_stalls(random),
        Theme::LaggingReplica => workers.with_constant_stalls(random),
        _ => workers,
    }
}

/// Nodes come and go by operators' wish, and leadership is handed over, while leaders come and go by themselves.
fn changing_members(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    swarm.nodes = random.pick(&[4, 5, 5]);
    let kinds =
        [FaultKind::Crash, FaultKind::Partition, FaultKind::OneWay, FaultKind::Partial, FaultKind::Pause];
    swarm.faults = random.pick(&[FaultSet::of(&kinds), swarm.faults]);
    if swarm.nodes > 4 {
        // Two of five disks may be damaged. Three nodes may be left, and two of three are too many.
        swarm.faults = swarm.faults.without(FaultSet::of(&[FaultKind::BitRot, FaultKind::DiskLost]));
    }
    let_members_change(swarm, workload, random);
}

/// Nodes lose their folders, never a second before the first votes again: with at most four nodes the world allows one.
fn lost_directories(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    swarm.nodes = random.pick(&[3, 3, 4]);
    let kinds = [FaultKind::DiskLost, FaultKind::Partition, FaultKind::OneWay];
    let also = [FaultKind::DiskLost, FaultKind::Crash, FaultKind::Partition, FaultKind::Pause];
    swarm.faults = random.pick(&[FaultSet::of(&kinds), FaultSet::of(&also)]);
    let_members_change(swarm, workload, random);
}

fn let_members_change(swarm: &mut Swarm, workload: &mut NodeWorkload, random: &mut Random) {
    disable_message_faults(swarm);
    swarm.crash_after_send_ppm = 0;
    swarm.fault_gap_ns = random.pick(&[200, 500, 1_200]) * MILLISECOND_NS;
    swarm.fault_max_ns = random.pick(&[200, 800]) * MILLISECOND_NS;
    swarm.active_max = random.pick(&[1, 2]);
    swarm.safety_ns = 10 * SECOND_NS;
    workload.operations = 600;
    workload.think_max_ns = random.pick(&[10, 40]) * MILLISECOND_NS;
    workload.moves_on = true;
}

/// The first `founders` form the cluster; the others know them, and ask to be let in.
fn let_join(configs: &mut [NodeSetup], founders: usize) {
    let founding = members(founders);
    for (config, own) in configs.iter_mut().zip(members(64)) {
        config.node.members = founding.clone();
        if config.node.id.0 > founders as u64 {
            config.node.members.push(own);
            config.node.founder = false;
        }
    }
}

impl Scenario for NodeScenario {
    type Process = NodeProcess;
    type Clients = NodeClients;
    type Observer = NodeWatch;

    fn name(&self) -> &'static str {
        "node"
    }

    fn setup(&self, random: &mut Random) -> Setup<NodeProcess, NodeClients, NodeWatch> {
        let limits = Limits {
            nodes: vec![1, 3, 3, 3, 5],
            faults: FAULTS,
            safety_ns: (SECOND_NS, 6 * SECOND_NS),
            liveness_ns: 20 * SECOND_NS,
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        let mut workload = NodeWorkload::draw(random);
        let theme = Theme::draw(random);
        match theme {
            Theme::ExpiringKeys => expiring_keys(&mut workload),
            Theme::Anything => {}
            Theme::ChangingMembers => changing_members(&mut swarm, &mut workload, random),
            Theme::LostDirectories => lost_directories(&mut swarm, &mut workload, random),
            Theme::DeposedLeaders => deposed_leaders(&mut swarm, &mut workload, random),
            Theme::SlowWorkers => slow_workers(&mut swarm, &mut workload, random),
            Theme::LaggingReplica => lagging_replica(&mut swarm, &mut workload, random),
            Theme::TornWrites => torn_writes(&mut swarm, &mut workload, random),
            Theme::DamagedLogs => damaged_logs(&mut swarm, &mut workload, random),
        }
        let mut configs = draw_setups(swarm.nodes, swarm.drift_max_ppm, random);
        adjust_setups(theme, &mut configs);
        let mut founders = swarm.nodes;
        if matches!(theme, Theme::ChangingMembers | Theme::LostDirectories) {
            founders -= random.below(swarm.nodes as u64 - 2) as usize;
            let_join(&mut configs, founders);
            let operator_ms = random.pick(&[50, 200]);
            for config in &mut configs {
                config.operator_ms = operator_ms;
            }
        }
        let mut disks = draw_disks(configs.len(), random);
        let mut clients = NodeClients::new(workload);
        // A leader is then often deposed between the parts of a script's effects.
        if theme == Theme::SlowWorkers && random.chance(500_000) {
            clients.use_scripts();
            disks.fill_with(NodeDisk::current);
        }
        let modelled = if theme == Theme::LaggingReplica { 1 } else { disks.len() };
        draw_workers(theme, &swarm, random).install(&mut disks[..modelled]);
        let observer = NodeWatch::new(swarm.nodes, founders, swarm.drift_max_ppm);
        Setup { swarm, configs, disks, clients, observer }
    }

    fn judge(&self, world: &World<NodeProcess, NodeClients, NodeWatch>) -> Result<Judged, Violation> {
        check_key_values(&world.clients().history()?)
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &NODE_SOMETIMES
    }
}

/// What whole nodes should reach over many seeds.
pub(crate) const NODE_SOMETIMES: [&str; 42] = [
    "read-on-clones",
    "job-completed",
    "crash-during-job",
    "leader-change-during-job",
    "checkpoint-waited-for-job",
    "upgraded",
    "upgraded-to-newest",
    "quiesced",
    "traffic-class-cut",
    "forwarded",
    "redirected",
    "uncertain",
    "no-quorum",
    "read-after-own-write",
    "tick",
    "idle-tick",
    "leader-clock-too-far-ahead",
    "wait-for-room",
    "checkpoint",
    "snapshot-installed",
    "log-segments-changed",
    "recovered-from-log",
    "states-compared",
    "start-refused",
    "leader-elected",
    "leader-changed",
    "vote-withheld",
    "stepped-down-no-quorum",
    "conflict-reported",
    "snapshot-sent",
    "lease-read",
    "read-index",
    "member-step",
    "asked-to-join",
    "lost-folder-readmitted",
    "removed-and-knows",
    "votes-in-a-later-life",
    "order-begun",
    "order-refused",
    "node-added",
    "node-removed",
    "stopped-after-handing-over",
];
