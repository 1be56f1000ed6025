//! Crashes all nodes once, after most have written checkpoints. No pipeline is in flight then, so every key stays known.
//!
//! If a node is free, replicas move just before, when they hold the most.

use std::cell::Cell;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Violation};

use crate::clients::{Answer, Client, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::Shared;

const OUTAGE_NS: u64 = 100 * MILLISECOND_NS;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Phase {
    #[default]
    Working,
    /// Some clients wait for the restart.
    Saving,
    /// All of them wait.
    Idle,
    /// The nodes run again from this time on.
    Restarted(u64),
}

pub(super) struct Restart {
    stage: Shared,
    phase: Rc<Cell<Phase>>,
    /// The nodes up to this one have had their turn to save.
    last_saved: u64,
    is_move_due: bool,
}

impl Restart {
    pub(super) fn new(stage: Shared, phase: Rc<Cell<Phase>>) -> Restart {
        let is_move_due = stage.borrow().has(Feature::Move);
        Restart { stage, phase, last_saved: 0, is_move_due }
    }
}

impl Workload for Restart {
    /// The counter of a call's successes.
    type Purpose = &'static str;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_, Self::Purpose>) {
        let stage = self.stage.borrow();
        match self.phase.get() {
            Phase::Saving if self.is_move_due && !stage.have_faults_ended => {
                self.is_move_due = false;
                let at = client.random.between(1, 2) as usize;
                let name = &stage.keyspaces[at].name;
                // One of these names the free node, and the others are refused.
                let request = |to: u64| format!("KEYSPACE MOVE {name} 0 {} {to}", to % stage.nodes + 1);
                let requests: Vec<String> = (1..=stage.nodes).map(request).collect();
                client.connect_anywhere(0);
                client.call("move-accepted", &requests, stage.timeout_ns());
            }
            Phase::Saving | Phase::Idle if self.last_saved < stage.nodes => {
                self.last_saved += 1;
                if client.random.chance(750_000) {
                    client.connect(NodeId(self.last_saved));
                    client.call("model-keys-saved", &["SAVE"], stage.timeout_ns());
                }
            }
            Phase::Idle => {
                let has_calm_ended = client.end_calm();
                if !has_calm_ended {
                    return;
                }
                let nodes = (1..=stage.nodes).map(NodeId).collect();
                client.controls.outage_at(client.now_ns, Outage::Down, nodes, OUTAGE_NS);
                self.phase.set(Phase::Restarted(client.now_ns + 2 * OUTAGE_NS));
            }
            _ => {}
        }
    }

    fn answered(
        &mut self,
        _: &mut Client<'_, Self::Purpose>,
        counter: &'static str,
        answer: Answer,
    ) -> Result<(), Violation> {
        let successes = answer.replies.iter().filter(|reply| !matches!(reply, Value::Error(_))).count();
        self.stage.borrow_mut().counters.add(counter, successes as u64);
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_, Self::Purpose>) -> Option<u64> {
        self.unfinished().map(|_| 10 * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        (!matches!(self.phase.get(), Phase::Restarted(_))).then(|| "the restart of all nodes".to_owned())
    }
}
