//! Many workloads and online operations run without any fault, and must get no error. Then [`Probes`] must be served during two faults that stay.

use keypact_node::{NodeConfig, NodeOptions};
use keypact_simulator::{Random, SECOND_NS, Swarm};

use super::Theme;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::operations::{Changes, Probes, StandingFault};
use crate::cluster::swarm::stage::{Class, Keyspace, Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

pub(super) struct Availability;

/// Gives database 0 a keyspace of each replication.
pub(super) fn use_every_replication(stage: &mut Stage) {
    stage.keyspaces.retain(|keyspace| keyspace.class == Class::Linearizable);
    stage.keyspaces.insert(3, Keyspace::new("s3", 0, Class::Cache));
    stage.keyspaces.insert(4, Keyspace::new("s4", 0, Class::Convergent));
    stage.first_replications = Replication::ALL.into_iter().enumerate().skip(1).collect();
    stage.replications = Replication::LINEARIZABLE.to_vec();
}

/// Takes away the full disks, stalled workers and short timeouts, with which a call could fail in a calm cluster.
pub(super) fn configure_calm(setup: &mut SwarmSetup) {
    StandingFault::configure(setup);
    for (options, _) in &mut setup.configs {
        let defaults = NodeOptions::new(NodeConfig::new(options.config.id, options.config.members.clone()));
        options.config.hold_ms = defaults.config.hold_ms;
        options.config.forward_timeout_ms = defaults.config.forward_timeout_ms;
        options.command_timeout_ms = defaults.command_timeout_ms;
    }
}

impl Theme for Availability {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let workloads = [Feature::WORKLOADS, Feature::LATER_WORKLOADS].concat();
        let mut features = [Changes::FEATURES, &[Feature::Flush, Feature::Swap, Feature::Backup]].concat();
        features.retain(|_| random.chance(350_000));
        for _ in 0..4 {
            features.push(random.pick(&workloads));
        }
        features.extend([Feature::Pipelines, Feature::Alter]);
        features
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes =
            if random.chance(100_000) { random.pick(&[7, 9]) } else { random.pick(&[3, 3, 3, 4, 5]) };
        swarm.safety_ns = 5 * SECOND_NS / 2;
        stage.features.retain(|feature| match feature {
            // With five nodes, a swap comes with faults of its own.
            Feature::Swap => swarm.nodes < 5,
            Feature::Drain => swarm.nodes > 3,
            _ => true,
        });
        use_every_replication(stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        clients.begin_calm();
        let first = StandingFault::draw(&stage.borrow(), random);
        let second = StandingFault::draw(&stage.borrow(), random);
        add(clients, Probes::new(Shared::clone(stage), [first, second].into()));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["calm-call-checked", "served-without-minority"]
    }
}
