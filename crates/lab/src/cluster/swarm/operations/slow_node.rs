//! Delays all links of one node for long enough that its breaker opens. The simulator's own slow CPUs and disks rarely last that long.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, ()>;

/// In each direction.
const DELAY_NS: (u64, u64) = (45 * MILLISECOND_NS, 55 * MILLISECOND_NS);
/// Only upgraded nodes detect a slow one, and they take a link that was slow from the start for a long one. So in most seeds with a
/// rolling upgrade, the delay begins after it.
const AFTER_UPGRADE_PPM: u32 = 700_000;
/// The time in which the restarted nodes raise the cluster's version and measure their links.
const SETTLING_NS: u64 = 2_000 * MILLISECOND_NS;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Waiting,
    /// From here on it counts as a running operation, and may outlast the other faults.
    AwaitingUpgrade,
    Settling,
    Slow {
        node: NodeId,
        until_ns: u64,
    },
    Ended,
}

impl Phase {
    /// Delays the links of a random node.
    fn begin_delay(nodes: u64, client: &mut Client<'_>) -> Phase {
        let node = NodeId(1 + client.random.below(nodes));
        let until_ns = client.now_ns + client.random.between(4_000, 6_000) * MILLISECOND_NS;
        set_delay(node, nodes, DELAY_NS, client);
        Phase::Slow { node, until_ns }
    }
}

/// Sets the delay of the links between `node` and all others.
fn set_delay(node: NodeId, nodes: u64, delay_ns: (u64, u64), client: &mut Client<'_>) {
    for other in (1..=nodes).map(NodeId).filter(|other| *other != node) {
        client.controls.set_link_delay(node, other, delay_ns);
        client.controls.set_link_delay(other, node, delay_ns);
    }
}

pub(in crate::cluster::swarm) struct SlowNode {
    stage: Shared,
    phase: Phase,
}

impl SlowNode {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> SlowNode {
        SlowNode { stage, phase: Phase::Waiting }
    }
}

impl Workload for SlowNode {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        self.phase = match self.phase {
            Phase::Waiting if !stage.have_faults_ended => {
                stage.running_operations += 1;
                if stage.has(Feature::Upgrade) && client.random.chance(AFTER_UPGRADE_PPM) {
                    Phase::AwaitingUpgrade
                } else {
                    Phase::begin_delay(stage.nodes, client)
                }
            }
            Phase::AwaitingUpgrade if stage.old_nodes.is_empty() => Phase::Settling,
            Phase::Settling => Phase::begin_delay(stage.nodes, client),
            Phase::Slow { node, until_ns } if client.now_ns >= until_ns => {
                set_delay(node, stage.nodes, (0, 0), client);
                stage.running_operations -= 1;
                Phase::Ended
            }
            unchanged => unchanged,
        };
    }

    fn answered(&mut self, _: &mut Client<'_>, (): (), _: Answer) -> Result<(), Violation> {
        unreachable!("it sends no command")
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match self.phase {
            Phase::Waiting if !client.is_healed() => Some(client.random.between(500, 1_500) * MILLISECOND_NS),
            Phase::AwaitingUpgrade => Some(100 * MILLISECOND_NS),
            Phase::Settling => Some(SETTLING_NS),
            Phase::Slow { until_ns, .. } => Some(until_ns.saturating_sub(client.now_ns)),
            _ => None,
        }
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
