//! Planned stops. In a rolling upgrade every node is stopped once, and starts again with the new release.

use keypact_node::internal::CatalogCheck;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, is_uncertain, think_ns};

type Client<'a> = clients::Client<'a, ()>;

pub(in crate::cluster::swarm) struct Stops {
    stage: Shared,
}

impl Stops {
    pub(in crate::cluster::swarm) fn new(shared: Shared, random: &mut Random) -> Stops {
        let mut stage = shared.borrow_mut();
        let mut old_nodes = Vec::new();
        if stage.has(Feature::Upgrade) {
            old_nodes.extend((1..=stage.nodes).map(NodeId));
        }
        random.shuffle(&mut old_nodes);
        stage.running_operations += old_nodes.len() as u32;
        stage.old_nodes = old_nodes;
        drop(stage);
        Stops { stage: shared }
    }
}

impl Workload for Stops {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        match stage.old_nodes.last() {
            Some(node) => client.connect(*node),
            None if stage.has(Feature::PlannedStop) && !stage.have_faults_ended => {
                client.connect_anywhere(1_000_000);
            }
            None => return,
        }
        stage.call(client, 0, (), &["SHUTDOWN".to_owned()], 0);
    }

    /// `SHUTDOWN` has no reply. It counts as refused if the node closes the connection in order to stop, or is down already. A node
    /// that cannot confirm its catalog refuses it too, but keeps running.
    fn answered(&mut self, _: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let keeps_running = *answer.last() == Value::Error(CatalogCheck::REFUSAL);
        if !is_uncertain(answer.last()) && !keeps_running && !stage.old_nodes.is_empty() {
            stage.old_nodes.pop();
            stage.running_operations -= 1;
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let longest_ms = if self.stage.borrow().old_nodes.is_empty() { 3_000 } else { 1_500 };
        think_ns(client, longest_ms).filter(|_| !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
