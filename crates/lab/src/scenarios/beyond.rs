//! Scenario `beyond`: whole nodes under more than the contract allows. Durable bits turn on any number of disks, and clocks run apart by far
//! more than the drift bound, while reads don't rely on clocks.
//!
//! What is promised then: a node that finds damage refuses to start, so perhaps nobody serves in the end; whatever is answered by those that
//! do serve is right. Damage is told for certain up to the last durable record that a later one confirms; only there do bits turn.

use keypact_node::Reads;
use keypact_simulator::{
    FaultKind, FaultSet, Judged, Limits, Random, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

use super::judge::check_key_values;
use super::node::{FAULTS, draw_disks, draw_setups};
use crate::node::clients::{NodeClients, NodeWorkload};
use crate::node::process::NodeProcess;
use crate::node::watch::NodeWatch;
use crate::node::workers::WorkerModel;

/// Whole nodes under more than they must bear.
#[derive(Clone, Copy, Debug, Default)]
pub struct BeyondScenario;

/// How far clocks may be off, when the nodes expect next to nothing: a tenth.
const DRIFT_MAX_PPM: u32 = 100_000;

/// Bits turn on one disk after the other, and each node is started again soon: in the end a majority may have refused.
fn damage_disks(swarm: &mut Swarm) {
    swarm.faults = FaultSet::of(&[FaultKind::BitRot, FaultKind::Crash]);
    swarm.fault_gap_ns = SECOND_NS / 4;
    swarm.safety_ns = 6 * SECOND_NS;
}

impl Scenario for BeyondScenario {
    type Process = NodeProcess;
    type Clients = NodeClients;
    type Observer = NodeWatch;

    fn name(&self) -> &'static str {
        "beyond"
    }

    fn setup(&self, random: &mut Random) -> Setup<NodeProcess, NodeClients, NodeWatch> {
        let limits = Limits {
            nodes: vec![1, 3, 3, 5],
            faults: FAULTS,
            drift_max_ppm: DRIFT_MAX_PPM,
            safety_ns: (SECOND_NS, 6 * SECOND_NS),
            liveness_ns: 5 * SECOND_NS,
            beyond: true,
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        if random.chance(250_000) {
            damage_disks(&mut swarm);
        }
        assert!(swarm.beyond, "the fault mix keeps the `beyond` setting of its limits");
        let mut configs = draw_setups(swarm.nodes, 0, random);
        for config in &mut configs {
            config.node.reads = Reads::ReadIndex;
        }
        let mut disks = draw_disks(configs.len(), random);
        WorkerModel::draw(&swarm, random).install(&mut disks);
        let observer = NodeWatch::new(swarm.nodes, swarm.nodes, swarm.drift_max_ppm);
        let clients = NodeClients::new(NodeWorkload::draw(random));
        Setup { swarm, configs, disks, clients, observer }
    }

    fn judge(&self, world: &World<NodeProcess, NodeClients, NodeWatch>) -> Result<Judged, Violation> {
        check_key_values(&world.clients().history()?)
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &[
            "start-refused",
            "not-served-in-the-end",
            "recovered-from-log",
            "read-index",
            "leader-changed",
            "job-completed",
        ]
    }
}
