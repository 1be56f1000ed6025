//! The cluster of one seed, before it is assembled.

use keypact_simulator::{FaultSet, Observer, Random, Setup, Swarm};

use super::settings::{self, Setting};
use crate::cluster::admin::Admin;
use crate::cluster::keyspace::Replication;
use crate::cluster::regions::geography::Geography;
use crate::cluster::{ClusterProcess, ClusterWatch, DAMAGE, assemble};

pub(in crate::cluster) struct Plan {
    pub(in crate::cluster) swarm: Swarm,
    /// The replications whose contracts hold under these faults.
    pub(in crate::cluster) replications: Vec<Replication>,
    pub(in crate::cluster) geography: Option<Geography>,
    /// Whether the seed was chosen to have no random faults.
    pub(in crate::cluster) is_calm: bool,
    pub(in crate::cluster) settings: Vec<Setting>,
}

impl Plan {
    pub(super) fn new(swarm: Swarm) -> Plan {
        Plan {
            swarm,
            replications: Replication::ALL.to_vec(),
            geography: None,
            is_calm: false,
            settings: Vec::new(),
        }
    }

    pub(in crate::cluster) fn loses_disks(&self) -> bool {
        loses_disks(&self.swarm)
    }

    /// An administrator who relocates no keys, and uses only the replications that survive the faults.
    pub(in crate::cluster) fn admin(&self) -> Admin {
        Admin {
            nodes: self.swarm.nodes as u64,
            geography: self.geography.clone(),
            replications: self.replications.clone(),
            loses_disks: self.loses_disks(),
            ..Admin::default()
        }
    }

    /// Leaves only linearizable replications, which transactions across partitions need.
    pub(in crate::cluster) fn require_linearizable(&mut self) {
        self.replications.retain(|replication| replication.is_linearizable());
        if self.replications.is_empty() {
            self.replications = Replication::LINEARIZABLE.to_vec();
        }
    }

    /// Builds the nodes, and draws their settings.
    pub(super) fn assemble<C>(
        self,
        clients: C,
        random: &mut Random,
    ) -> Setup<ClusterProcess, C, ClusterWatch> {
        let mut setup = assemble(self.swarm, clients);
        if let Some(geography) = &self.geography {
            for (options, _) in &mut setup.configs {
                options.location = geography.location(options.config.id).clone();
            }
        }
        settings::apply(&self.settings, &mut setup, random);
        setup
    }
}

/// Whether the faults can destroy synced data.
pub(super) fn loses_disks(swarm: &Swarm) -> bool {
    swarm.faults.and(DAMAGE) != FaultSet::NONE
}

pub(super) fn add_observer<C, O: Observer<ClusterProcess>>(
    setup: Setup<ClusterProcess, C, ClusterWatch>,
    added: O,
) -> Setup<ClusterProcess, C, (ClusterWatch, O)> {
    let Setup { swarm, configs, disks, clients, observer } = setup;
    Setup { swarm, configs, disks, clients, observer: (observer, added) }
}
