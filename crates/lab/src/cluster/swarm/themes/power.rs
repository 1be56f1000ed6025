//! Disk keyspaces with frequent checkpoints, on machines that lose their power at the steps of a spill, a compaction or a checkpoint.
//!
//! The ordinary workloads judge what survives. Besides, every start of any seed reads all that its checkpoints refer to.

use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Random, SECOND_NS, Swarm};

use super::Theme;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::workloads::Backlogs;
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::driver::power;

const SAFETY_NS: u64 = 6 * SECOND_NS;

pub(super) struct PowerFailures;

impl Theme for PowerFailures {
    fn draw_features(&self, _: &mut Random) -> Vec<Feature> {
        vec![Feature::Pipelines, Feature::Storage]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
        swarm.safety_ns = SAFETY_NS;
        stage.keyspaces.truncate(3);
        stage.replications = Replication::LINEARIZABLE.to_vec();
        if random.chance(300_000) {
            stage.features.extend([Feature::Alter, Feature::Split, Feature::Merge]);
        }
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, _: &mut Random) {
        add(clients, Some(Backlogs::new(Shared::clone(stage))));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        let checkpoint_after_bytes = random.pick(&[500, 4_000]);
        for ((options, _), disk) in setup.configs.iter_mut().zip(&mut setup.disks) {
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.resident_value_bytes = Some(random.pick(&[0, 200]));
            disk.full_during_ns = 0..0;
            disk.power_fails_for_ms = SAFETY_NS / MILLISECOND_NS;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        power::COUNTERS.to_vec()
    }
}
