//! Two themes for what an operator relies on when replication is not enough. Both run the code of the real server and commands.
//!
//! ```text
//! LostMajority   recoveries: the survivors' files ─▶ restores: a new cluster ─▶ its backup ─▶ another new cluster
//! DamagedFiles   damage: flipped bits ─▶ repairs ─▶ crashes ─▶ an older copy of a directory ─▶ a replacement
//! ```

mod damage;
mod outcome;
mod recoveries;
mod restores;
mod samples;
mod values;

use keypact_simulator::{FaultKind, FaultSet, MICROSECOND_NS, Random, SECOND_NS, Swarm};

use self::damage::Damage;
use self::recoveries::Recoveries;
use super::Theme;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Keyspace, Shared, Stage};
use crate::cluster::swarm::{SwarmSetup, add};
use crate::node::driver::guards::Machines;
use crate::node::workers::WorkerModel;

/// Adds a keyspace that may use gossip and one with a database of its own. Slower syncs let crashes and copies meet unfinished writes.
fn prepare_common(swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
    swarm.sync_ns = random.pick(&[200, 1_000, 3_000]) * MICROSECOND_NS;
    stage.replications.push(Replication::Synchronous);
    stage.keyspaces.truncate(3);
    stage.keyspaces.push(Keyspace::new("s4", 0, Class::Convergent));
    stage.keyspaces.push(Keyspace::new("s5", 1, Class::Linearizable));
}

/// Gives the nodes their guards, and leaves the theme's own faults as the only reason for a replica to lag.
fn install_machines(setup: &mut SwarmSetup) -> Machines {
    for ((options, _), disk) in setup.configs.iter_mut().zip(&mut setup.disks) {
        options.memory_budget_bytes = None;
        disk.workers = WorkerModel::default();
        disk.full_during_ns = 0..0;
    }
    Machines::install(&mut setup.disks)
}

/// Lets the nodes write a checkpoint only if a repair or a peer needs one.
fn keep_logs(setup: &mut SwarmSetup) {
    for ((options, _), disk) in setup.configs.iter_mut().zip(&mut setup.disks) {
        options.config.checkpoint_after_bytes = 64 << 20;
        disk.keeps_log = true;
    }
}

pub(super) struct LostMajority;

impl Theme for LostMajority {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&[Feature::Transactions, Feature::Groups, Feature::Filters, Feature::Storage])]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        prepare_common(swarm, stage, random);
        stage.replications.push(Replication::Chain);
        swarm.nodes = random.pick(&[3, 3, 3, 4, 5]);
        swarm.safety_ns = 4 * SECOND_NS;
        // With more nodes, a relocation could take keys to nodes of which a survivor knows nothing.
        if swarm.nodes == 3 && random.chance(500_000) {
            stage.features.extend([Feature::Alter, Feature::Split, Feature::Merge]);
        }
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        let stage = Shared::clone(setup.clients.director().stage());
        let machines = install_machines(setup);
        if !stage.borrow().has(Feature::Alter) && random.chance(600_000) {
            keep_logs(setup);
        }
        let recoveries = Recoveries::new(stage, machines, setup.configs.clone());
        add(&mut setup.clients, Some(recoveries));
    }

    fn counters(&self) -> Vec<&'static str> {
        [recoveries::COUNTERS, restores::COUNTERS].concat()
    }
}

pub(super) struct DamagedFiles;

impl Theme for DamagedFiles {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![Feature::Pipelines, random.pick(&[Feature::Transactions, Feature::Once, Feature::Storage])]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        prepare_common(swarm, stage, random);
        swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
        stage.loses_disks = true;
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        let stage = Shared::clone(setup.clients.director().stage());
        let machines = install_machines(setup);
        // Otherwise most damaged files are replaced in passing.
        if random.chance(800_000) {
            keep_logs(setup);
        }
        let damage = Damage::new(stage, machines, random);
        add(&mut setup.clients, Some(damage));
    }

    fn counters(&self) -> Vec<&'static str> {
        damage::COUNTERS.to_vec()
    }
}
