//! Faults that outlast the retentions and timeouts of the nodes. One host is away for minutes or hours, and then returns, is replaced or is removed.
//!
//! Running nodes cost time even while they idle, so most of that period passes while the other nodes are stopped too. The [`plan`] has the
//! course of events, the [`ledger`] has the keys that must come through it, and the [`script`] executes both. Ordinary workloads run beside it,
//! except during the long waits.

pub(super) mod ledger;
mod plan;
pub(super) mod script;

use keypact_node::Location;
use keypact_protocol::NodeId;
use keypact_simulator::{FaultKind, FaultSet, Random, SECOND_NS, Swarm};

use self::plan::Plan;
use self::script::Script;
use super::Theme;
use super::availability::use_every_replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// The workloads of deadlines and `ONCE` assume a short run, so the ledger has their part.
pub(super) const WORKLOADS: [Feature; 10] = [
    Feature::Pipelines,
    Feature::Scripts,
    Feature::Blocking,
    Feature::Groups,
    Feature::Transactions,
    Feature::Tracking,
    Feature::Feeds,
    Feature::Topics,
    Feature::Filters,
    Feature::Documents,
];

pub(super) struct LastingFaults;

/// Five nodes share three hosts. In a smaller cluster, each node has its own.
fn host_of(node: NodeId, nodes: u64) -> u64 {
    if nodes == 5 { node.0.div_ceil(2) } else { node.0 }
}

impl Theme for LastingFaults {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&WORKLOADS), random.pick(&WORKLOADS)]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&[3, 3, 3, 4, 5]);
        swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
        swarm.safety_ns = SECOND_NS;
        swarm.liveness_ns += 100 * SECOND_NS;
        stage.loses_disks = true;
        // The check of topics knows of replaced disks, but not of nodes that are gone for good.
        stage.features.retain(|feature| *feature != Feature::Topics || swarm.nodes == 3);
        stage.keyspaces.truncate(3);
        use_every_replication(stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let steps = Plan::draw(stage.borrow().nodes, random);
        add(clients, Some(Script::new(Shared::clone(stage), steps)));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        StandingFault::configure(setup);
        let are_zones = random.chance(500_000);
        for (options, _) in &mut setup.configs {
            let name = format!("place-{}", host_of(options.config.id, setup.swarm.nodes as u64));
            options.location = if are_zones { Location::new(&name, "") } else { Location::new("", &name) };
            // The renewal of a watch waits this long for the election that follows a pause.
            options.config.hold_ms = 3_000;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["lasting-fault-survived"]
    }
}
