//! Scenario `feeds`: readers follow the change feeds of keyspaces that are written, flushed, altered, moved and split under faults.
//!
//! The first three keyspaces are linearizable, and hold the bank of scenario `transactions`. The fourth is a cache, which may be
//! asynchronous, evict keys, or be dropped. [`delivered`] checks each transaction that a reader gets, and [`reader`] its errors and its
//! final mirror.

pub(super) mod audit;
pub(super) mod change;
mod clients;
pub(super) mod commands;
mod delivered;
mod facts;
mod operator;
mod reader;
mod scope;
mod switches;
mod writer;

use keypact_simulator::{
    FaultKind, FaultSet, Judged, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

use self::clients::{FeedWorkload, Role};
use self::facts::{CACHE, Facts, Flushes};
use self::operator::Operator;
use self::reader::Reader;
use self::switches::SwitchWatch;
use self::writer::Writer;
use super::keyspace::{Keyspace, Replication};
use super::{Admin, ClusterProcess, ClusterWatch, DAMAGE, assemble};
use crate::clients::Driver;
use crate::exemptions::Exemption;
use crate::node::driver::CLOCK_REBASED;
use crate::node::workers::WorkerModel;

type FeedClients = Driver<FeedWorkload>;

const WRITERS: usize = 3;
const READERS: usize = 4;

const SOMETIMES: [&str; 24] = [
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
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedsScenario;

/// The faults of scenario `cluster` in a smaller and shorter run, and the linearizable replications that survive them.
fn draw_faults(is_calm: bool, random: &mut Random) -> (Swarm, Vec<Replication>) {
    let (mut swarm, mut replications) = super::draw_faults(random);
    let nodes = swarm.nodes.min(random.pick(&[3, 4, 5]));
    let liveness_ns = swarm.liveness_ns;
    // Readers need several partitions at once, and a short run must leave them time for that.
    swarm.fault_gap_ns = swarm.fault_gap_ns.max(SECOND_NS / 2);
    swarm.loss_ppm = swarm.loss_ppm.min(20_000);
    if is_calm {
        swarm = Swarm::calm(nodes);
    }
    replications.retain(|replication| replication.is_linearizable());
    if replications.is_empty() {
        replications = Replication::LINEARIZABLE.to_vec();
    }
    // Under faults, creating the keyspaces takes a few seconds.
    let safety_ns = if is_calm { 3 } else { random.between(6, 8) } * SECOND_NS;
    (Swarm { nodes, safety_ns, liveness_ns, ..swarm }, replications)
}

fn draw_cache(admin: &Admin, random: &mut Random) -> Keyspace {
    let (replication, later) = match random.below(10) {
        0..=3 => (Replication::Asynchronous, None),
        4 => (random.pick(&admin.replications), Some(Replication::Asynchronous)),
        _ => (random.pick(&admin.replications), None),
    };
    let mut cache = Keyspace::draw(CACHE, replication, later, admin.loses_disks, random);
    cache.is_fixed = false;
    if replication == Replication::Asynchronous {
        cache.options += random.pick(&["", " ATOMICITY partition"]);
    }
    cache.options += random.pick(&["", "", " MAXMEMORY 2000 EVICTION allkeys-random"]);
    cache
}

fn draw_clients(
    swarm: &Swarm,
    replications: Vec<Replication>,
    watch: &SwitchWatch,
    random: &mut Random,
) -> FeedClients {
    let admin = Admin {
        nodes: swarm.nodes as u64,
        replications,
        loses_disks: swarm.faults.and(DAMAGE) != FaultSet::NONE,
        never_drops: random.chance(750_000),
        relocation_ppm: super::draw_relocation_ppm(random),
        ..Admin::default()
    };
    let mut keyspaces = super::transactions::draw_keyspaces(&admin.replications, admin.loses_disks, random);
    keyspaces[CACHE] = draw_cache(&admin, random);
    let mut facts = Facts::draw(keyspaces, watch.switches(), random);
    facts.is_calm = swarm.faults == FaultSet::NONE;
    facts.flushes = random.pick(&[Flushes::None, Flushes::None, Flushes::Atomic, Flushes::Plain]);
    // The first writer and the last reader stay with an asynchronous leader while it is cut off.
    let is_asynchronous = facts.keyspaces[CACHE].replication == Replication::Asynchronous;
    let isolates = is_asynchronous && !facts.is_calm && !admin.loses_disks;
    let think_max_ns = random.pick(&[40, 120]) * MILLISECOND_NS;
    let mut roles: Vec<Box<dyn Role>> = vec![Box::new(Operator::new(admin, isolates, random))];
    for number in 0..WRITERS {
        roles.push(Box::new(Writer::new(think_max_ns, isolates && number == 0)));
    }
    for number in 0..READERS {
        roles.push(Box::new(Reader::draw(number == 0, isolates && number == READERS - 1, random)));
    }
    Driver::new(FeedWorkload::new(facts, roles))
}

impl Scenario for FeedsScenario {
    type Process = ClusterProcess;
    type Clients = FeedClients;
    type Observer = (ClusterWatch, SwitchWatch);

    fn name(&self) -> &'static str {
        "feeds"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, FeedClients, Self::Observer> {
        let is_calm = random.chance(125_000);
        let watch = SwitchWatch::default();
        let (swarm, replications) = draw_faults(is_calm, random);
        let clients = draw_clients(&swarm, replications, &watch, random);
        let mut setup = assemble(swarm, clients);
        // A stalled job is a fault.
        if setup.swarm.faults != FaultSet::NONE {
            WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        }
        super::draw_relocations(&mut setup, random);
        let checkpoint_after_bytes = random.pick(&[4_000, 40_000]);
        let memory_budget_bytes = random.pick(&[None, None, Some(16_000)]);
        // Heartbeats are much of a seed's cost, so few seeds have as many as the defaults send.
        let has_default_timers = random.chance(150_000);
        for (options, _) in &mut setup.configs {
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.memory_budget_bytes = memory_budget_bytes;
            // An abandoned scan delays the end of a relocation for this long.
            options.scan_lease_ns = 2 * SECOND_NS;
            if !has_default_timers {
                options.config.heartbeat_ms = 100;
                options.quiesce_all_above_groups = 0;
            }
            options.quiesce_after_ms = 100;
            options.command_timeout_ms = 4_000;
        }
        super::draw_feed_disks(&mut setup, random);
        // All clocks are set back together, so that the partitions rebase their times.
        if !is_calm && random.chance(50_000) {
            let lasts_ms = random.between(4_000, 6_000);
            setup
                .disks
                .iter_mut()
                .for_each(|disk| (disk.clock_error_ms, disk.clock_error_lasts_ms) = (60_000, lasts_ms));
        }
        let Setup { swarm, configs, disks, clients, observer } = setup;
        Setup { swarm, configs, disks, clients, observer: (observer, watch) }
    }

    /// The clients have judged everything but the order of the changes' times, which holds only if no clock has jumped or been rebased.
    fn judge(&self, world: &World<ClusterProcess, FeedClients, Self::Observer>) -> Result<Judged, Violation> {
        let is_excused = world.faults().of(FaultKind::Jump) > 0 || world.counters().of(CLOCK_REBASED) > 0;
        let violation = world
            .clients()
            .workload
            .facts
            .time_violation
            .clone()
            .filter(|_| !Exemption::MostClocksWrong.applies(is_excused));
        violation.map_or(Ok(crate::clients::judged(world.counters())), Err)
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
