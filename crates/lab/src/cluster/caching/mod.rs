//! Scenario `caching`: clients with `CLIENT TRACKING` cache keys of every replication, under faults, expiry, eviction, moves,
//! splits, changes of policy, flushes and drops.
//!
//! Each key is written during a fraction of a second and never again, so a missed invalidation is not hidden by a later one. Clients
//! compare cached values with fresh reads. A difference must be followed by an invalidation: within five seconds if the read was
//! answered by a leader, during faults too, and otherwise before the run ends.

mod cache;
mod clients;
mod workload;

use keypact_simulator::{
    FaultKind, FaultSet, Judged, Limits, Random, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

pub(super) use self::clients::CachingWorkload;
pub(super) use self::workload::Keyspace as CachedKeyspace;
use super::{ClusterProcess, ClusterWatch, DAMAGE, assemble};
use crate::clients::Driver;
use crate::node::workers::WorkerModel;

type CachingClients = Driver<CachingWorkload>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct CachingScenario;

fn draw_faults(random: &mut Random) -> Swarm {
    let limits = Limits {
        nodes: vec![3, 4, 4, 5],
        // TCP loses no push from the middle of a connection.
        faults: FaultSet::ALL.without(DAMAGE).without(FaultSet::of(&[FaultKind::ClientLoss])),
        safety_ns: (5 * SECOND_NS, 9 * SECOND_NS),
        liveness_ns: 40 * SECOND_NS,
        fault_max_ns: 4 * SECOND_NS,
        ..Limits::default()
    };
    let mut swarm = Swarm::draw(&limits, random);
    swarm.crash_after_send_ppm /= 20;
    swarm.fault_gap_ns *= 3;
    let outages = [FaultKind::Partition, FaultKind::OneWay, FaultKind::Pause, FaultKind::Crash];
    match random.below(3) {
        // Faults invalidate whole caches, which hides a single missed key.
        0 => Swarm { safety_ns: swarm.safety_ns, liveness_ns: swarm.liveness_ns, ..Swarm::calm(swarm.nodes) },
        1 => Swarm {
            faults: FaultSet::of(&outages),
            fault_gap_ns: SECOND_NS,
            fault_max_ns: limits.fault_max_ns,
            active_max: 1,
            ..swarm
        },
        _ => swarm,
    }
}

impl Scenario for CachingScenario {
    type Process = ClusterProcess;
    type Clients = CachingClients;
    type Observer = ClusterWatch;

    fn name(&self) -> &'static str {
        "caching"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, CachingClients, ClusterWatch> {
        let swarm = draw_faults(random);
        let clients = Driver::new(CachingWorkload::draw(swarm.nodes as u64, random));
        let mut setup = assemble(swarm, clients);
        WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        super::draw_relocations(&mut setup, random);
        let quiesce_all_above_groups = random.pick(&[0, usize::MAX]);
        let has_regions = setup.swarm.nodes == 5;
        for (options, _) in &mut setup.configs {
            if has_regions {
                // A node without a replica then sends stale reads to its neighbor, which need not lead.
                let region = if options.config.id.0 <= 3 { "us" } else { "eu" };
                options.location = options.location.clone().with_region(region);
            }
            options.config.checkpoint_after_bytes = 4_000;
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
            options.quiesce_all_above_groups = quiesce_all_above_groups;
        }
        setup
    }

    /// The clients have compared every cached value by now.
    fn judge(&self, _: &World<ClusterProcess, CachingClients, ClusterWatch>) -> Result<Judged, Violation> {
        Ok(Judged::default())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &[
            "key-invalidated",
            "cache-flushed",
            "invalidation-held",
            "cached-value-confirmed",
            "key-evicted",
            "field-expired",
            "job-completed",
            "switch-for-alter",
        ]
    }
}
