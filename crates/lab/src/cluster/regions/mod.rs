//! The clients of preset `regions`: the workload of `cluster` or `transactions` over long distances, with regional policies that change, lost regions
//! and absent edge nodes.
//!
//! That workload keeps its own checks. [`probes`] adds those of stale reads and of availability, and [`placement`] those of where
//! copies, votes and leaders are.

mod clients;
pub(super) mod geography;
pub(super) mod outages;
pub(super) mod placement;
mod probes;

use keypact_simulator::{FaultSet, Limits, MILLISECOND_NS, Random, SECOND_NS, Swarm};

use self::clients::ProbeWorkload;
use self::geography::Geography;
pub(super) use self::placement::PlacementWatch;
use super::clients::{ClusterWorkload, Pace};
use super::keyspace::{Keyspace, Replication};
use super::swarm::plan::Plan;
use super::{ClusterProcess, DAMAGE, transactions};
use crate::clients::{Driver, Mix};

pub(super) type RegionClients = Mix<ProbeWorkload, ClusterProcess>;

/// The faults besides the outages. They are rarer than in `cluster`, because a recovery takes many round trips.
fn add_random_faults(swarm: &mut Swarm, geography: &Geography, random: &mut Random) {
    let limits = Limits {
        nodes: vec![swarm.nodes],
        faults: FaultSet::ALL.without(DAMAGE),
        safety_ns: (geography.stretch(5 * SECOND_NS, 40), geography.stretch(8 * SECOND_NS, 60)),
        liveness_ns: swarm.liveness_ns,
        ..Limits::default()
    };
    *swarm = Swarm::draw(&limits, random);
    swarm.crash_after_send_ppm /= 100;
    swarm.fault_gap_ns = geography.stretch(4 * swarm.fault_gap_ns, 4);
    swarm.loss_ppm = swarm.loss_ppm.min(20_000);
}

/// In a calm seed, the administrator changes nothing after creating the keyspaces.
fn add_workload(clients: &mut RegionClients, plan: &Plan, geography: &Geography, random: &mut Random) {
    let mut admin = plan.admin();
    if plan.is_calm {
        admin.replications.clear();
    } else {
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

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (RegionClients, PlacementWatch) {
    let geography = plan.geography.clone().expect("the preset's nodes are in regions");
    let mut clients = Mix::new(Driver::new(ProbeWorkload::new(geography.clone(), plan.is_calm, random)));
    add_workload(&mut clients, plan, &geography, random);
    if !plan.is_calm {
        add_random_faults(&mut plan.swarm, &geography, random);
    }
    (clients, PlacementWatch::new(geography))
}
