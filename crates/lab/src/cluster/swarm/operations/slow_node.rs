//! Delays all links of one node for long enough that its breaker opens. The simulator's own slow CPUs and disks rarely last that long.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, ()>;

/// In each direction.
const DELAY_NS: (u64, u64) = (45 * MILLISECOND_NS, 55 * MILLISECOND_NS);
/// Only the new release detects a slow node, so the delay lasts this much longer in a seed with a rolling upgrade.
const UPGRADE_MS: u64 = 6_000;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Waiting,
    /// It counts as a running operation, and may outlast the other faults.
    Slow {
        node: NodeId,
        until_ns: u64,
    },
    Ended,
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
        let (node, delay_ns) = match self.phase {
            Phase::Waiting if !stage.have_faults_ended => {
                let node = NodeId(1 + client.random.below(stage.nodes));
                let extra_ms = if stage.has(Feature::Upgrade) { UPGRADE_MS } else { 0 };
                let until_ns =
                    client.now_ns + (client.random.between(4_000, 6_000) + extra_ms) * MILLISECOND_NS;
                self.phase = Phase::Slow { node, until_ns };
                stage.running_operations += 1;
                (node, DELAY_NS)
            }
            Phase::Slow { node, until_ns } if client.now_ns >= until_ns => {
                self.phase = Phase::Ended;
                stage.running_operations -= 1;
                (node, (0, 0))
            }
            _ => return,
        };
        for other in (1..=stage.nodes).map(NodeId).filter(|other| *other != node) {
            client.controls.set_link_delay(node, other, delay_ns);
            client.controls.set_link_delay(other, node, delay_ns);
        }
    }

    fn answered(&mut self, _: &mut Client<'_>, (): (), _: Answer) -> Result<(), Violation> {
        unreachable!("it sends no command")
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match self.phase {
            Phase::Waiting if !client.is_healed() => Some(client.random.between(500, 1_500) * MILLISECOND_NS),
            Phase::Slow { until_ns, .. } => Some(until_ns.saturating_sub(client.now_ns)),
            _ => None,
        }
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
