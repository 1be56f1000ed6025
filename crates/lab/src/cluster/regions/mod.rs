//! Scenario `regions`: the workload of `cluster` or `transactions` over long distances, with regional policies that change, lost regions
//! and absent edge nodes.
//!
//! That workload keeps its own checks. [`probes`] adds those of stale reads and of availability, and [`placement`] those of where
//! copies, votes and leaders are.

mod clients;
pub(super) mod geography;
pub(super) mod outages;
pub(super) mod placement;
mod probes;

use keypact_simulator::{
    FaultSet, Judged, Limits, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

use self::clients::ProbeWorkload;
use self::geography::Geography;
use self::placement::PlacementWatch;
use super::keyspace::{Keyspace, Replication};
use super::{Admin, ClusterProcess, ClusterWatch, ClusterWorkload, DAMAGE, Pace, assemble, transactions};
use crate::clients::{Driver, Mix};
use crate::node::workers::WorkerModel;

type RegionClients = Mix<ProbeWorkload, ClusterProcess>;

const SOMETIMES: [&str; 23] = [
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
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct RegionsScenario;

/// The faults besides the outages. They are rarer than in `cluster`, because a recovery takes many round trips.
fn draw_faults(geography: &Geography, is_calm: bool, random: &mut Random) -> Swarm {
    let nodes = geography.nodes().count();
    let liveness_ns = geography.stretch(40 * SECOND_NS, 400);
    if is_calm {
        return Swarm { safety_ns: 0, liveness_ns, ..Swarm::calm(nodes) };
    }
    let limits = Limits {
        nodes: vec![nodes],
        faults: FaultSet::ALL.without(DAMAGE),
        safety_ns: (geography.stretch(5 * SECOND_NS, 40), geography.stretch(8 * SECOND_NS, 60)),
        liveness_ns,
        ..Limits::default()
    };
    let mut swarm = Swarm::draw(&limits, random);
    swarm.crash_after_send_ppm /= 100;
    swarm.fault_gap_ns = geography.stretch(4 * swarm.fault_gap_ns, 4);
    swarm.loss_ppm = swarm.loss_ppm.min(20_000);
    swarm
}

/// In a calm seed, the administrator changes nothing after creating the keyspaces.
fn add_workload(clients: &mut RegionClients, geography: &Geography, is_calm: bool, random: &mut Random) {
    let mut admin = Admin {
        nodes: geography.nodes().count() as u64,
        geography: Some(geography.clone()),
        ..Admin::default()
    };
    if !is_calm {
        admin.replications = Replication::ALL.to_vec();
        admin.relocation_ppm = super::draw_relocation_ppm(random);
    }
    let think_max_ns = geography.stretch(500 * MILLISECOND_NS, 2);
    let admin_max_ns = random.pick(&[1, 2]) * SECOND_NS;
    if random.chance(650_000) {
        admin.wanted = [(); 2].map(|()| random.pick(&Replication::ALL)).to_vec();
        let pace = Pace { clients: 3, pipeline: random.pick(&[1, 3]), think_max_ns, admin_max_ns };
        return clients.add(Driver::new(ClusterWorkload::new(pace, admin, vec![Keyspace::initial()])));
    }
    admin.replications.retain(|replication| replication.is_linearizable());
    let mut keyspaces = transactions::draw_keyspaces(&Replication::LINEARIZABLE, false, random);
    let common_home = random.chance(500_000).then(|| random.pick(geography.regions));
    for keyspace in &mut keyspaces[1..] {
        keyspace.placement = geography.draw_options(common_home, false, random);
    }
    let pace = transactions::Pace { clients: 3, think_max_ns, is_in_step: false, admin_max_ns };
    clients.add(Driver::new(transactions::TransactionWorkload::new(pace, admin, keyspaces)));
}

impl Scenario for RegionsScenario {
    type Process = ClusterProcess;
    type Clients = RegionClients;
    type Observer = (ClusterWatch, PlacementWatch);

    fn name(&self) -> &'static str {
        "regions"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, RegionClients, Self::Observer> {
        let geography = Geography::draw(random);
        let is_calm = random.chance(300_000);
        let mut clients = Mix::new(Driver::new(ProbeWorkload::new(geography.clone(), is_calm, random)));
        add_workload(&mut clients, &geography, is_calm, random);
        let mut setup = assemble(draw_faults(&geography, is_calm, random), clients);
        WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        super::draw_relocations(&mut setup, random);
        let checkpoint_after_bytes = random.pick(&[2_000, 20_000]);
        let memory_budget_bytes = random.pick(&[None, None, Some(16_000)]);
        // Heartbeats are most of a seed's cost, so few seeds have as many as the defaults send.
        let has_default_timers = random.chance(150_000);
        for (options, _) in &mut setup.configs {
            options.location = geography.location(options.config.id).clone();
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.memory_budget_bytes = memory_budget_bytes;
            if !has_default_timers {
                options.config.heartbeat_ms = 100;
                options.quiesce_after_ms = 200;
                options.quiesce_all_above_groups = 0;
            }
        }
        let Setup { swarm, configs, disks, clients, observer } = setup;
        Setup { swarm, configs, disks, clients, observer: (observer, PlacementWatch::new(geography)) }
    }

    /// The clients have judged the history by now.
    fn judge(
        &self,
        world: &World<ClusterProcess, RegionClients, Self::Observer>,
    ) -> Result<Judged, Violation> {
        Ok(crate::clients::judged(world.counters()))
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
