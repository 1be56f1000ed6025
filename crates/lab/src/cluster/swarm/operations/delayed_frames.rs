//! Delays frames across elections. One node's bulk frames to a leader are held while the leadership moves away and returns, so that they
//! arrive at a leader again, after commands that were sent later.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::stage::{Class, Shared, think_ns};

type Client<'a> = clients::Client<'a, ()>;

/// One round of three failovers: to the leader, to its stand-in, and back.
#[derive(Debug)]
struct Round {
    keyspace: String,
    leader: NodeId,
    stand_in: NodeId,
    next: Failover,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failover {
    ToLeader,
    ToStandIn,
    Back,
}

impl Round {
    /// Holds the frames to the leader from all nodes but its stand-in, and sometimes those from the leader too.
    fn stall_links(&self, nodes: u64, client: &mut Client<'_>) {
        let until_ns = client.now_ns + client.random.between(800, 1_800) * MILLISECOND_NS;
        let is_mutual = client.random.chance(200_000);
        for node in (1..=nodes).map(NodeId).filter(|node| ![self.leader, self.stand_in].contains(node)) {
            client.controls.stall_link(node, self.leader, until_ns);
            if is_mutual {
                client.controls.stall_link(self.leader, node, until_ns);
            }
        }
    }
}

pub(in crate::cluster::swarm) struct DelayedFrames {
    stage: Shared,
    round: Option<Round>,
}

impl DelayedFrames {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> DelayedFrames {
        DelayedFrames { stage, round: None }
    }
}

impl Workload for DelayedFrames {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        if stage.have_faults_ended {
            return;
        }
        let round = self.round.get_or_insert_with(|| {
            let mut nodes: Vec<NodeId> = (1..=stage.nodes).map(NodeId).collect();
            client.random.shuffle(&mut nodes);
            stage.focus = stage.pick_site(&[Class::Linearizable], client.random).at;
            let keyspace = stage.keyspaces[stage.focus].name.clone();
            Round { keyspace, leader: nodes[0], stand_in: nodes[1], next: Failover::ToLeader }
        });
        let target = if round.next == Failover::ToStandIn { round.stand_in } else { round.leader };
        // The links of the stand-in work.
        if client.node() != Some(round.stand_in) {
            client.connect(round.stand_in);
        }
        stage.call(client, 0, (), &[format!("KEYSPACE FAILOVER {} TO {}", round.keyspace, target.0)], 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let round = self.round.take().expect("each call belongs to a round");
        if answer.error().is_some() {
            return Ok(());
        }
        stage.counters.add("frames-delayed-across-elections", u64::from(round.next == Failover::Back));
        self.round = match round.next {
            Failover::ToLeader => {
                round.stall_links(stage.nodes, client);
                Some(Round { next: Failover::ToStandIn, ..round })
            }
            Failover::ToStandIn => Some(Round { next: Failover::Back, ..round }),
            Failover::Back => None,
        };
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match &self.round {
            _ if client.is_healed() => None,
            // A client needs this long to give up a forwarded write and send the next.
            Some(Round { next: Failover::Back, .. }) => {
                Some(client.random.between(300, 600) * MILLISECOND_NS)
            }
            Some(_) => think_ns(client, 250),
            None => think_ns(client, 600),
        }
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
