//! Scenario `topics`: four publishers and four subscribers per order on whole nodes. See [`history`] for what is checked.

mod clients;
mod history;

use keypact_checker::DeliveryOrder;
use keypact_simulator::{
    FaultKind, FaultSet, Judged, Limits, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm,
    Violation, World,
};

pub(super) use self::clients::{Settings, TopicWorkload};
use super::{ClusterProcess, ClusterWatch, DAMAGE, assemble};
use crate::clients::Driver;
use crate::node::workers::WorkerModel;

type TopicClients = Driver<TopicWorkload>;

/// Counters of received messages and of disconnected subscribers, by order.
pub(super) const RECEIVED: [&str; 3] = ["fifo-received", "causal-received", "total-received"];
const DISCONNECTED: [&str; 3] = ["fifo-gap", "causal-gap", "total-gap"];
const SOMETIMES: [&str; 8] = [
    "job-completed",
    RECEIVED[0],
    RECEIVED[1],
    RECEIVED[2],
    DISCONNECTED[0],
    DISCONNECTED[1],
    DISCONNECTED[2],
    "uncertain-received",
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct TopicsScenario;

fn draw_faults(random: &mut Random) -> Swarm {
    let limits = Limits {
        nodes: vec![3, 3, 4, 5],
        // TCP loses no push from the middle of a connection.
        faults: FaultSet::ALL.without(DAMAGE).without(FaultSet::of(&[FaultKind::ClientLoss])),
        safety_ns: (5 * SECOND_NS, 9 * SECOND_NS),
        liveness_ns: 40 * SECOND_NS,
        fault_max_ns: 3 * SECOND_NS,
        ..Limits::default()
    };
    let mut swarm = Swarm::draw(&limits, random);
    swarm.crash_after_send_ppm /= 20;
    swarm.fault_gap_ns *= 3;
    let faults: &[FaultKind] = match random.below(8) {
        0..=2 => &[FaultKind::Partition, FaultKind::Partial, FaultKind::OneWay, FaultKind::Crash],
        3 if swarm.nodes <= 4 => &[FaultKind::DiskLost, FaultKind::Partition, FaultKind::Crash],
        _ => return swarm,
    };
    Swarm {
        faults: FaultSet::of(faults),
        fault_gap_ns: SECOND_NS,
        fault_max_ns: limits.fault_max_ns,
        active_max: 1,
        ..swarm
    }
}

impl Scenario for TopicsScenario {
    type Process = ClusterProcess;
    type Clients = TopicClients;
    type Observer = ClusterWatch;

    fn name(&self) -> &'static str {
        "topics"
    }

    fn setup(&self, random: &mut Random) -> Setup<ClusterProcess, TopicClients, ClusterWatch> {
        let swarm = draw_faults(random);
        let retains_all = random.chance(500_000) && swarm.faults.and(DAMAGE) == FaultSet::NONE;
        let settings = Settings {
            clients_per_topic: 8,
            think_max_ns: random.pick(&[150, 400]) * MILLISECOND_NS,
            retains_all,
            loses_disks: swarm.faults.and(DAMAGE) != FaultSet::NONE,
        };
        let mut orders = DeliveryOrder::ALL.to_vec();
        random.shuffle(&mut orders);
        orders.truncate(random.pick(&[1, 2, 3]));
        let mut setup = assemble(swarm, Driver::new(TopicWorkload::new(settings, &orders)));
        WorkerModel::draw(&setup.swarm, random).install(&mut setup.disks);
        for (options, wal) in &mut setup.configs {
            options.config.checkpoint_after_bytes = 4_000;
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
            if retains_all {
                wal.segment_bytes = 4 << 20;
            } else {
                // Each order then retains 2 KiB.
                options.log_limit_bytes = 32 << 10;
            }
        }
        setup
    }

    /// The clients have judged each topic by now.
    fn judge(&self, world: &World<ClusterProcess, TopicClients, ClusterWatch>) -> Result<Judged, Violation> {
        Ok(crate::clients::judged(world.counters()))
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
