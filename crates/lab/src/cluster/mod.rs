//! Scenario `cluster`: whole nodes serve keyspaces of every replication, which are created, altered, moved, split and dropped under faults.
//!
//! | keyspace | judged by |
//! |---|---|
//! | any | reads show only writes that were sent and not refused, once each; replicas converge; a drop leaves nothing |
//! | Raft, chain, leader-follower with `ACKS 1` | linearizability, and the order of each connection |
//! | leader-follower with `ACKS 0` | every lost write is covered by `KEYSPACE LOSSES` |
//! | gossip | every acknowledged write reaches every replica |
//!
//! A keyspace whose replication changes is judged as [`contract`] describes.
//! As a control, asynchronous histories also go to the linearizability check, which must reject some of them.

mod admin;
mod caching;
mod changes;
mod clients;
mod contract;
mod feeds;
mod history;
mod judge;
mod keyspace;
mod partial_partitions;
mod process;
mod regions;
mod relocations;
mod removals;
pub(crate) mod swarm;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;

use keypact_node::{NodeConfig, NodeOptions};
use keypact_protocol::NodeId;
use keypact_simulator::{
    FaultKind, FaultSet, Judged, Limits, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm,
    Violation, World,
};
use keypact_storage::WalOptions;

use crate::clients::Driver;
use crate::node::disk::NodeDisk;
use crate::node::workers::WorkerModel;
use crate::scenarios::members;
use admin::Admin;
use clients::{ClusterWorkload, Pace};
use keyspace::{Keyspace, Replication};
use process::{ClusterProcess, ClusterWatch};
pub(crate) use relocations::AimedFaults;
use relocations::CopyPace;

type ClusterClients = Driver<ClusterWorkload>;
type ClusterSetup = Setup<ClusterProcess, ClusterClients, ClusterWatch>;

/// Faults that destroy synced data, and the two that [`NodeDisk`] does not model.
const DAMAGE: FaultSet =
    FaultSet::of(&[FaultKind::BitRot, FaultKind::DiskLost, FaultKind::MisdirectedWrite, FaultKind::DiskFull]);

const SOMETIMES: [&str; 48] = [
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
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterScenario;

/// Nodes with the default settings and small log segments.
fn assemble<C>(swarm: Swarm, clients: C) -> Setup<ClusterProcess, C, ClusterWatch> {
    let wal = WalOptions { segment_bytes: 128 << 10, ..WalOptions::default() };
    let config = |id| (NodeOptions::new(NodeConfig::new(NodeId(id), members(swarm.nodes))), wal);
    let configs = (1..=swarm.nodes as u64).map(config).collect();
    let disks = (0..swarm.nodes).map(|_| NodeDisk::current()).collect();
    Setup { swarm, configs, disks, clients, observer: ClusterWatch::default() }
}

/// Draws how fast relocations copy, and which faults aim at them.
fn draw_relocations<C>(setup: &mut Setup<ClusterProcess, C, ClusterWatch>, random: &mut Random) {
    let pace = CopyPace::draw(random);
    let faults = AimedFaults::draw(&setup.swarm, random);
    setup.configs.iter_mut().for_each(|(options, _)| pace.configure(options));
    setup.disks.iter_mut().for_each(|disk| disk.aimed_faults = faults);
}

/// The share of the administrator's requests that relocate keys. With none, groups live long enough for long histories.
fn draw_relocation_ppm(random: &mut Random) -> u32 {
    random.pick(&[0, 200_000, 400_000, 700_000])
}

/// Tells one node for a while that its disk is full.
fn fill_disk(disks: &mut [NodeDisk], random: &mut Random) {
    let node = random.index(disks.len());
    let start_ns = random.between(1, 4) * SECOND_NS;
    disks[node].full_during_ns = start_ns..start_ns + random.between(500, 4_000) * MILLISECOND_NS;
}

/// In one run of four the cluster is in a rolling upgrade from a version between 2 and 5, which ends when its first node restarts.
fn draw_upgrade(disks: &mut [NodeDisk], random: &mut Random) {
    if random.chance(250_000) {
        let mut own = random.clone().fork();
        let older = own.pick(&[3, 4]);
        let recent = own.pick(&[older, older, 5]);
        let version = random.pick(&[2, 2, recent]);
        for (at, disk) in disks.iter_mut().enumerate() {
            *disk = NodeDisk::released(version, (at == 0).then_some(version));
        }
    }
}

/// In half of the seeds, a budget that forces checkpoints, paces writes, and leaves no room to load a snapshot beside the old data.
fn draw_memory_budget(random: &mut Random) -> Option<u64> {
    random.pick(&[None, None, Some(4_000), Some(16_000)])
}

/// One seed's faults, and the replications whose contracts hold under them.
fn draw_faults(random: &mut Random) -> (Swarm, Vec<Replication>) {
    let limits = Limits {
        nodes: vec![3, 4, 4, 5, 5, 8],
        faults: FaultSet::ALL.without(DAMAGE),
        safety_ns: (6 * SECOND_NS, 12 * SECOND_NS),
        liveness_ns: 40 * SECOND_NS,
        fault_max_ns: 5 * SECOND_NS,
        ..Limits::default()
    };
    let mut swarm = Swarm::draw(&limits, random);
    // A cluster sends many more messages than one group, and needs some quiet to finish a change.
    swarm.crash_after_send_ppm /= 20;
    swarm.fault_gap_ns *= 3;
    let mut replications = Replication::ALL.to_vec();
    match random.below(8) {
        0 | 1 => {
            // Outages long enough for a failover.
            swarm.faults =
                FaultSet::of(&[FaultKind::Partition, FaultKind::OneWay, FaultKind::Pause, FaultKind::Crash]);
            swarm.fault_gap_ns = SECOND_NS / 2;
            swarm.fault_max_ns = limits.fault_max_ns;
            swarm.active_max = 1;
        }
        2 => {
            // With at most four nodes the simulator damages one disk.
            swarm.nodes = swarm.nodes.min(4);
            let damage = random.pick(&[FaultKind::DiskLost, FaultKind::DiskLost, FaultKind::BitRot]);
            if damage == FaultKind::DiskLost && random.chance(500_000) {
                let faults = FaultSet::of(&[damage]);
                let Swarm { safety_ns, liveness_ns, nodes, .. } = swarm;
                swarm = Swarm {
                    faults,
                    fault_gap_ns: safety_ns / 2,
                    safety_ns,
                    liveness_ns,
                    ..Swarm::calm(nodes)
                };
            } else {
                swarm.faults =
                    FaultSet::of(&[damage, FaultKind::Crash, FaultKind::Partition, FaultKind::Pause]);
                swarm.fault_gap_ns = SECOND_NS;
                // Other faults can shorten a chain to the one member whose disk is then damaged.
                replications.retain(|replication| *replication != Replication::Chain);
            }
        }
        3 => {
            // Asynchronous leaders are cut off while they acknowledge writes, for long enough to be replaced.
            swarm = Swarm {
                faults: FaultSet::of(&[FaultKind::Partition]),
                fault_gap_ns: SECOND_NS / 2,
                fault_max_ns: limits.fault_max_ns,
                active_max: 1,
                safety_ns: 20 * SECOND_NS,
                liveness_ns: limits.liveness_ns,
                ..Swarm::calm(3)
            };
            replications.fill(Replication::Asynchronous);
        }
        _ => {}
    }
    (swarm, replications)
}

impl Scenario for ClusterScenario {
    type Process = ClusterProcess;
    type Clients = ClusterClients;
    type Observer = ClusterWatch;

    fn name(&self) -> &'static str {
        "cluster"
    }

    fn setup(&self, random: &mut Random) -> ClusterSetup {
        let (swarm, mut replications) = draw_faults(random);
        random.shuffle(&mut replications);
        let admin = Admin {
            nodes: swarm.nodes as u64,
            wanted: replications[random.index(replications.len() - 1)..].to_vec(),
            replications,
            loses_disks: swarm.faults.and(DAMAGE) != FaultSet::NONE,
            relocation_ppm: draw_relocation_ppm(random),
            ..Admin::default()
        };
        let pace = Pace {
            clients: random.between(3, 8) as u32,
            pipeline: random.pick(&[1, 3, 6]),
            think_max_ns: random.pick(&[60, 150, 600]) * MILLISECOND_NS,
            admin_max_ns: random.pick(&[100, 400, 2_000]) * MILLISECOND_NS,
        };
        let checkpoint_after_bytes = random.pick(&[2_000, 20_000]);
        let log_limit_bytes = random.pick(&[512 << 10, 8 << 20]);
        let quiesce_after_ms = random.pick(&[100, 1_000]);
        let quiesce_all_above_groups = random.pick(&[0, 0, usize::MAX]);
        let has_joiner = swarm.nodes > 3 && !admin.loses_disks && random.chance(500_000);
        let founders = swarm.nodes - usize::from(has_joiner);
        // A bypassed node leaves fewer copies than a lost disk needs.
        let may_fill_disks = !admin.loses_disks;
        let memory_budget_bytes = draw_memory_budget(random);
        let workload = ClusterWorkload::new(pace, admin, vec![Keyspace::initial()]);
        let mut setup = assemble(swarm, Driver::new(workload));
        draw_upgrade(&mut setup.disks, random);
        WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        draw_relocations(&mut setup, random);
        let full_disks = if may_fill_disks { random.pick(&[0, 0, 0, 1, 1, 2]) } else { 0 };
        (0..full_disks).for_each(|_| fill_disk(&mut setup.disks, random));
        for (options, _) in &mut setup.configs {
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
            options.log_limit_bytes = log_limit_bytes;
            options.memory_budget_bytes = memory_budget_bytes;
            options.quiesce_after_ms = quiesce_after_ms;
            options.quiesce_all_above_groups = quiesce_all_above_groups;
            options.config.founder = options.config.id.0 <= founders as u64;
            if options.config.founder {
                options.config.members.truncate(founders);
            }
        }
        setup
    }

    /// The clients have judged each keyspace by now.
    fn judge(
        &self,
        world: &World<ClusterProcess, ClusterClients, ClusterWatch>,
    ) -> Result<Judged, Violation> {
        Ok(crate::clients::judged(world.counters()))
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
