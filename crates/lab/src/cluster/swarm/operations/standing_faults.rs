//! Faults that stay until the [probes](super::probes) have been served, and the time that the manual allows for that.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS};

use crate::clients::Controls;
use crate::cluster::keyspace::Replication;
use crate::cluster::partial_partitions::topology::Topology;
use crate::cluster::swarm::SwarmSetup;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::Stage;

/// Every partition with enough connected replicas resumes within this time, at the default timeouts.
const RESUME_NS: u64 = 3 * SECOND_NS;
/// The default of `disk_hang_ms`, and the limit that the leader of a leader-follower group has instead.
const DISK_HANG_NS: u64 = 2 * SECOND_NS;
const LEADER_HANG_NS: u64 = 5 * SECOND_NS;
/// A server's default.
pub(super) const COMMAND_TIMEOUT_MS: u64 = 10_000;
/// Every sync of a slow disk outlasts this `disk_hang_ms`.
const SLOW_DISK_HANG_MS: u64 = 500;
const SLOW_SYNC_MS: (u64, u64) = (600, 900);
/// The longest failover logs ten records in turn, with those of the catalog's election, and each may wait for two syncs.
const FAILOVER_SYNCS: u64 = 20;
/// A transaction across partitions then needs up to four more records.
const TRANSACTION_SYNCS: u64 = 8;
/// A line of more nodes would need more than the five relays that a frame can pass.
const RELAYED_NODES_MAX: u64 = 7;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cluster::swarm) enum StandingFault {
    Minority(Outage),
    /// Links are cut in one or both directions.
    Links,
    SlowDisks {
        sync_ns: u64,
    },
    CrashOnSlowDisks {
        sync_ns: u64,
    },
}

impl StandingFault {
    pub(in crate::cluster::swarm) fn draw(stage: &Stage, random: &mut Random) -> StandingFault {
        if stage.nodes <= RELAYED_NODES_MAX && random.chance(300_000) {
            return StandingFault::Links;
        }
        let outage = random.pick(&[Outage::Down, Outage::Paused, Outage::CutOff, Outage::HungDisk]);
        StandingFault::Minority(outage)
    }

    /// The faults of a seed without a theme.
    pub(in crate::cluster::swarm) fn of_variations(stage: &Stage, random: &Random) -> Vec<StandingFault> {
        let random = &mut random.clone().fork();
        if stage.variations.has_slow_disks {
            let sync_ns = random.between(SLOW_SYNC_MS.0, SLOW_SYNC_MS.1) * MILLISECOND_NS;
            return vec![StandingFault::SlowDisks { sync_ns }, StandingFault::CrashOnSlowDisks { sync_ns }];
        }
        if stage.variations.ends_with_probes { vec![StandingFault::draw(stage, random)] } else { Vec::new() }
    }

    /// Whether a mixed seed soon has all its redundancy again, and no fault of its own that may outlast the simulator's.
    pub(in crate::cluster::swarm) fn can_follow(stage: &Stage) -> bool {
        use Feature::{
            Backup, Definitions, Drain, Gateways, Panics, PlannedStop, Restore, SlowNode, Upgrade,
        };
        let obstacles = [Backup, Definitions, Gateways, Panics, PlannedStop, Restore, SlowNode, Upgrade];
        let has_obstacle = obstacles.iter().chain(Feature::FOLLOWERS).any(|feature| stage.has(*feature));
        let keeps_replicas = !stage.loses_disks && (stage.nodes > 3 || !stage.has(Drain));
        keeps_replicas && stage.geography.is_none() && !has_obstacle
    }

    /// Takes out the other reasons for which a command may fail, which are full disks and stalled workers.
    pub(in crate::cluster::swarm) fn configure(setup: &mut SwarmSetup) {
        setup.swarm.liveness_ns += 60 * SECOND_NS;
        for disk in &mut setup.disks {
            disk.full_during_ns = 0..0;
            disk.workers = disk.workers.without_stalls();
        }
        if setup.clients.director().stage().borrow().variations.has_slow_disks {
            setup.swarm.safety_ns = SECOND_NS;
            let has_tiny_budget =
                setup.configs.iter().any(|(options, _)| options.memory_budget_bytes.is_some());
            setup.clients.director().stage().borrow_mut().is_overloaded = has_tiny_budget;
            // In parts of 16 bytes, a short script would need as many syncs as one that writes many megabytes.
            for disk in &mut setup.disks {
                disk.workers = disk.workers.with_whole_entries();
            }
            for (options, _) in &mut setup.configs {
                options.config.disk_hang_ms = SLOW_DISK_HANG_MS;
                // A write behind scripts waits for several commits in turn.
                options.command_timeout_ms = COMMAND_TIMEOUT_MS;
            }
        }
    }

    /// Begins the fault, and returns the nodes that it takes away. The catalog and the coordinator of transactions keep their quorums.
    pub(super) fn begin(
        self,
        stage: &Stage,
        random: &mut Random,
        controls: &mut dyn Controls,
    ) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = (1..=stage.nodes).map(NodeId).collect();
        for node in &nodes {
            controls.set_sync_delay(*node, self.sync_ns());
        }
        let outage = match self {
            StandingFault::Minority(outage) => outage,
            StandingFault::CrashOnSlowDisks { .. } => Outage::Down,
            StandingFault::SlowDisks { .. } => return Vec::new(),
            StandingFault::Links => {
                let topology = Topology::draw(stage.nodes, random);
                controls.set_cut_links(topology.cuts());
                nodes.retain(|node| !topology.serves(node.0));
                return nodes;
            }
        };
        // Two disks that hang together are taken for slow ones.
        let may_take_two = stage.nodes >= 5 && !stage.has(Feature::Drain) && outage != Outage::HungDisk;
        random.shuffle(&mut nodes);
        let count = if may_take_two && random.chance(500_000) { 2 } else { 1 };
        nodes.truncate(count);
        controls.outage_at(0, outage, nodes.clone(), Outage::ENDLESS_NS);
        nodes
    }

    pub(super) fn end(self, stage: &Stage, controls: &mut dyn Controls) {
        controls.end_outages();
        match self {
            StandingFault::Links => controls.set_cut_links(Vec::new()),
            StandingFault::CrashOnSlowDisks { .. } => {
                for node in 1..=stage.nodes {
                    controls.set_sync_delay(NodeId(node), 0);
                }
            }
            StandingFault::Minority(_) | StandingFault::SlowDisks { .. } => {}
        }
    }

    pub(super) fn sync_ns(self) -> u64 {
        match self {
            StandingFault::SlowDisks { sync_ns } | StandingFault::CrashOnSlowDisks { sync_ns } => sync_ns,
            StandingFault::Minority(_) | StandingFault::Links => 0,
        }
    }

    /// The longest time without success for a keyspace, or with `None` for a transaction across keyspaces.
    pub(super) fn bound_ns(self, replication: Option<Replication>) -> u64 {
        let is_transaction = replication.is_none();
        match self {
            // Each group notices a hung disk only by a write of its own.
            StandingFault::Minority(Outage::HungDisk) => match replication {
                Some(Replication::Raft) => RESUME_NS + DISK_HANG_NS,
                // The catalog must record the failover, and its leader may have that disk too.
                Some(Replication::Chain) => RESUME_NS + 2 * DISK_HANG_NS,
                Some(_) => RESUME_NS + LEADER_HANG_NS + DISK_HANG_NS,
                // It can meet the disk in turn when it locks, at its coordinator, and when it prepares.
                None => 3 * (RESUME_NS + LEADER_HANG_NS),
            },
            StandingFault::Minority(_) | StandingFault::Links => RESUME_NS,
            StandingFault::SlowDisks { .. } => {
                let timeouts = if is_transaction { 3 } else { 1 };
                timeouts * COMMAND_TIMEOUT_MS * MILLISECOND_NS + SECOND_NS
            }
            StandingFault::CrashOnSlowDisks { sync_ns } => {
                let syncs = if is_transaction { FAILOVER_SYNCS + TRANSACTION_SYNCS } else { FAILOVER_SYNCS };
                RESUME_NS + syncs * sync_ns
            }
        }
    }

    pub(super) fn counter(self) -> &'static str {
        match self {
            StandingFault::Minority(Outage::HungDisk) => "served-despite-hung-disk",
            StandingFault::Minority(_) => "served-without-minority",
            StandingFault::Links => "served-despite-cut-links",
            StandingFault::SlowDisks { .. } | StandingFault::CrashOnSlowDisks { .. } => {
                "served-on-slow-disks"
            }
        }
    }
}
