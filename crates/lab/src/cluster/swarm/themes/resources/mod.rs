//! Several clients at once send large requests to nodes with a small memory account. In some seeds the disks fill up too, and in all of
//! them one keyspace is at its memory limit now and then. There are no other faults.
//!
//! | property | must hold |
//! |---|---|
//! | `refusal-applies-nothing` | a transfer with `OOM` or `DISKFULL` anywhere in its reply has changed no key |
//! | `transfer-is-whole` | any other transfer has deleted its ticket, and has incremented its counter once |
//! | `fitting-request-is-served` | outside of the full keyspace, only a request that may not fit alone gets `OOM` |
//! | `removal-is-served` | neither `DEL` nor a script that shrinks the data gets `DISKFULL` |
//! | `request-is-answered` | while no disk is full, no request times out or must be repeated |
//! | `account-is-returned` | at the end, no node has a reservation, except for a spill that is running |

mod requests;
mod transfers;

use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Swarm};

use self::requests::ACCOUNT_BYTES;
use self::transfers::Transfers;
use super::Theme;
use super::availability::configure_calm;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::front::FrontModel;

pub(super) struct ScarceResources;

impl Theme for ScarceResources {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        if random.chance(500_000) { vec![Feature::Storage] } else { Vec::new() }
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = 3;
        swarm.safety_ns = SECOND_NS;
        stage.keyspaces.truncate(3);
        stage.replications = Replication::LINEARIZABLE.to_vec();
        stage.fills_disks = random.chance(400_000);
        stage.running_operations += 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        add(clients, Some(Transfers::new(Shared::clone(stage), random)));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        configure_calm(setup);
        for (options, _) in &mut setup.configs {
            options.request_memory_bytes = Some(ACCOUNT_BYTES as u64);
            // The other seeds' limits suit values of a few bytes.
            options.memory_budget_bytes = None;
            options.config.checkpoint_after_bytes = 4 << 20;
            options.checkpoint_chunk_bytes = 64 << 10;
            options.entry_part_bytes = options.entry_part_bytes.max(16 << 10);
        }
        let fills_disks = setup.clients.director().stage().borrow().fills_disks;
        let start_ns = random.between(1_500, 2_500) * MILLISECOND_NS;
        // In half of the seeds, this is the index of no disk.
        let spared = random.index(2 * setup.disks.len());
        for (index, disk) in setup.disks.iter_mut().enumerate() {
            disk.workers = disk.workers.with_parts_of_at_least(16 << 10).with_slow_jobs();
            // The clients see `DISKFULL` as it is.
            disk.front = Some(FrontModel { expects_full_disk: false });
            if fills_disks && index != spared {
                let length_ns = random.between(800, 1_500) * MILLISECOND_NS;
                disk.full_during_ns = start_ns..start_ns + length_ns;
            }
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        transfers::COUNTERS.to_vec()
    }
}
