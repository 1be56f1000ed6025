//! Compares every reply with a sequential model of Redis, and so notices a wrong answer on which all replicas agree.
//!
//! Each client is the only user of its keys, so the [`rules`] can predict a whole [`pipeline`] before it is sent. Meanwhile the keys are
//! moved, copied and reloaded from checkpoints, none of which may show.
//!
//! | property | must hold |
//! |---|---|
//! | `reply-equals-model` | each reply is the model's, also for the contents and deadlines of all keys after a restart and at the end |
//! | `no-error-without-fault` | until the restart, no call is refused or left uncertain |
//! | `liveness` | each client finally has all its commands answered, and a key or field with a short lifetime expires |

mod draw;
mod large;
mod owners;
mod pipeline;
mod reply;
mod restart;
mod rules;
mod store;

use std::rc::Rc;

use keypact_simulator::{MICROSECOND_NS, Random, SECOND_NS, Swarm};

use self::draw::Scale;
pub(super) use self::large::LargeCollections;
use self::owners::Owners;
use self::restart::Restart;
use super::Theme;
use super::availability::configure_calm;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Keyspace, Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::workers::WorkerModel;

pub(super) struct ExactReplies;

fn add_clients(clients: &mut SwarmClients, stage: &Shared, scale: Scale) {
    clients.begin_calm();
    let phase = Rc::default();
    add(clients, Some(Owners::new(Shared::clone(stage), Rc::clone(&phase), scale)));
    add(clients, Some(Restart::new(Shared::clone(stage), phase)));
}

impl Theme for ExactReplies {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let features = [Feature::Alter, Feature::Split, Feature::Merge, Feature::Move, Feature::Storage];
        features.into_iter().filter(|_| random.chance(450_000)).collect()
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.safety_ns = 3 * SECOND_NS;
        // Slow steps gather a pipeline into few batches, and the cost of a seed grows with their number.
        swarm.step_ns = 500 * MICROSECOND_NS;
        stage.replications = vec![Replication::Raft, Replication::Chain, Replication::Synchronous];
        stage.keyspaces.truncate(3);
        // A move needs a node without a replica, whereas a client of gossip must keep to the replica of its own node.
        if stage.has(Feature::Move) {
            swarm.nodes = 4;
        } else {
            stage.keyspaces.push(Keyspace::new("s4", 0, Class::Convergent));
        }
        if random.chance(400_000) {
            stage.keyspaces.push(Keyspace::new("s5", 1, Class::Linearizable));
        }
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, _: &mut Random) {
        add_clients(clients, stage, Scale::Small);
    }

    /// The other seeds' limits are sized for far less data.
    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        configure_calm(setup);
        WorkerModel::default().install(&mut setup.disks);
        let inline_budget_ns = random.pick(&[None, None, Some(16_000), Some(4_000)]);
        for (options, _) in &mut setup.configs {
            options.config.checkpoint_after_bytes *= 10;
            options.memory_budget_bytes = None;
            options.inline_budget_ns = inline_budget_ns.unwrap_or(options.inline_budget_ns);
            options.entry_part_bytes = options.entry_part_bytes.max(4_000);
            options.staging_above_bytes = options.staging_above_bytes.max(4_000);
            options.checkpoint_chunk_bytes = options.checkpoint_chunk_bytes.max(4_000);
            options.copy_turn_bytes = options.copy_turn_bytes.max(4_000);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        owners::COUNTERS.into()
    }
}
