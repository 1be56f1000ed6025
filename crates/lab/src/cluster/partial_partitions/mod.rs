//! Scenario `partial-partitions`: whole nodes must keep serving *during* lasting partial and one-way partitions.
//!
//! The other scenarios check progress only after their faults have ended. Here a few [topologies](topology) follow each other, for several
//! seconds each. At every node that is connected to the majority, directly or through others, each keyspace and a transaction across
//! keyspaces must be served within three seconds.

mod clients;
pub(super) mod topology;

use keypact_simulator::{
    Judged, MICROSECOND_NS, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

use self::clients::ProgressWorkload;
use super::{ClusterProcess, ClusterWatch, assemble};
use crate::clients::Driver;
use crate::node::workers::WorkerModel;

type ProgressClients = Driver<ProgressWorkload>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PartialPartitionsScenario;

impl Scenario for PartialPartitionsScenario {
    type Process = ClusterProcess;
    type Clients = ProgressClients;
    type Observer = ClusterWatch;

    fn name(&self) -> &'static str {
        "partial-partitions"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, ProgressClients, ClusterWatch> {
        // The clients cut the links themselves, after a fault phase of no length.
        let swarm = Swarm {
            safety_ns: 0,
            liveness_ns: 60 * SECOND_NS,
            delay_spread_ns: random.pick(&[100, 2_000]) * MICROSECOND_NS,
            outlives_cut: random.chance(500_000),
            wire: random.chance(250_000),
            sync_ns: random.pick(&[200 * MICROSECOND_NS, 2 * MILLISECOND_NS]),
            ..Swarm::calm(random.pick(&[3, 3, 4, 5, 5]))
        };
        let clients = Driver::new(ProgressWorkload::new(swarm.nodes as u64, random));
        let quiesce_all_above_groups = random.pick(&[0, usize::MAX]);
        let mut setup = assemble(swarm, clients);
        WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        for (options, _) in &mut setup.configs {
            options.quiesce_all_above_groups = quiesce_all_above_groups;
        }
        setup
    }

    /// The clients have judged every reply by now.
    fn judge(&self, _: &World<ClusterProcess, ProgressClients, ClusterWatch>) -> Result<Judged, Violation> {
        Ok(Judged::default())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &[
            "one-way-link",
            "one-relay",
            "several-relays",
            "node-left-out",
            "cut-while-idle",
            "relayed",
            "job-completed",
        ]
    }
}
