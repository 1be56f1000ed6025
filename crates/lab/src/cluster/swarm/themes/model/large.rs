//! The model's clients keep collections of hundreds of elements in disk keyspaces, where each lies in many runs of a few elements.

use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Swarm};

use super::ExactReplies;
use super::draw::Scale;
use super::owners::LARGE_COUNTER;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Stage};
use crate::cluster::swarm::themes::Theme;
use crate::cluster::swarm::{SwarmClients, SwarmSetup};

pub(in crate::cluster::swarm::themes) struct LargeCollections;

impl Theme for LargeCollections {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let changes = [Feature::Alter, Feature::Split, Feature::Merge, Feature::Move];
        changes.into_iter().filter(|_| random.chance(200_000)).chain([Feature::Storage]).collect()
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        ExactReplies.prepare(swarm, stage, random);
        // The nodes are audited after a fixed number of steps, which is costly with so much data on disk.
        swarm.safety_ns = 2 * SECOND_NS;
        swarm.step_ns = 2 * MILLISECOND_NS;
        // Gossip cannot be stored on disk.
        stage.keyspaces.retain(|keyspace| keyspace.class == Class::Linearizable);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, _: &mut Random) {
        super::add_clients(clients, stage, Scale::Large);
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        ExactReplies.configure(setup, random);
        for (options, _) in &mut setup.configs {
            // With some memory, a collection keeps its ends there, and the cache keeps a few runs.
            options.resident_value_bytes = Some(random.pick(&[0, 0, 200, 8_000]));
            options.config.checkpoint_after_bytes = options.config.checkpoint_after_bytes.max(200_000);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![LARGE_COUNTER]
    }
}
