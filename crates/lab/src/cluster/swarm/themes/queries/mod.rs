//! Queries over several partitions, which take several rounds: for the statistics, for the ranking, and for the fields of the page.
//!
//! [`rankings`] checks that the partitioning changes no result, and [`rewrites`] that writes between the rounds cause no wrong one.
//! Meanwhile keyspaces change and replicas move. There are no faults, so every call must succeed.

mod conditions;
mod corpus;
mod rankings;
mod rewrites;

use keypact_simulator::{Random, SECOND_NS, Swarm};

use self::rankings::Rankings;
use self::rewrites::Rewrites;
use super::Theme;
use super::availability::configure_calm;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

const TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// With so small a budget, the partitions send the fields of only a few documents in the first round.
const BUDGET_BYTES: u64 = 1 << 20;

pub(super) struct Queries;

impl Theme for Queries {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let features = [Feature::Alter, Feature::Split, Feature::Merge, Feature::Move, Feature::Storage];
        features.into_iter().filter(|_| random.chance(350_000)).collect()
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        // A move needs a node without a replica.
        swarm.nodes = if stage.has(Feature::Move) { 4 } else { 3 };
        swarm.safety_ns = 3 * SECOND_NS;
        stage.keyspaces.truncate(3);
        stage.replications = Replication::LINEARIZABLE.to_vec();
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        clients.begin_calm();
        add(clients, Some(Rankings::new(Shared::clone(stage), random)));
        add(clients, Some(Rewrites::new(Shared::clone(stage), random)));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
        for ((options, _), disk) in setup.configs.iter_mut().zip(&mut setup.disks) {
            options.memory_budget_bytes = Some(BUDGET_BYTES);
            // The other seeds' limits suit values of a few bytes.
            options.config.checkpoint_after_bytes *= 10;
            options.checkpoint_chunk_bytes = options.checkpoint_chunk_bytes.max(4_000);
            options.copy_turn_bytes = options.copy_turn_bytes.max(4_000);
            options.entry_part_bytes = options.entry_part_bytes.max(4_000);
            disk.workers = disk.workers.with_parts_of_at_least(4_000);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        [rankings::COUNTERS, rewrites::COUNTERS].concat()
    }
}
