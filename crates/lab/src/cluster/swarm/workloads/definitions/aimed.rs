//! Rounds of [`Definitions`] in a calm cluster, each with one fault after which a node must not yet fall back on its own catalog.
//! Random faults rarely test that, because the check cannot tell the age of a lease while faults overlap.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Violation};

use super::{ADMIN, CUT_OFF_NS, Client, Definitions, Kind, Round, Step};
use crate::clients::{Answer, Workload};
use crate::cluster::swarm::stage::Shared;

/// The pause between a definition and its change. The last round's fault ends within it, and the cluster recovers.
const CALM_NS: u64 = 5_500 * MILLISECOND_NS;
/// It outlasts an election and a lease, so the change is acknowledged within it.
const STALL_NS: u64 = 2_500 * MILLISECOND_NS;
/// The links of a stalled node return this much later than it does.
const RECONNECTION_NS: u64 = 300 * MILLISECOND_NS;
const POLL_NS: u64 = 200 * MILLISECOND_NS;

#[derive(Clone, Copy, Debug)]
enum Aim {
    /// The node is cut off while it holds its lease. If it leads the catalog, its successor gets the change at once. Its connections
    /// are reset too, because a leader waits for a connected node for longer than a lease anyway.
    Lease,
    /// The node is paused during the change, and resumes a while before its links do.
    Stall,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The seed's other operations have not ended.
    Waiting,
    Defining,
    Calming,
    Changing,
}

pub(in crate::cluster::swarm) struct AimedDefinitions {
    definitions: Definitions,
    /// The remaining rounds, each with its victim. The last one is next.
    aims: Vec<(Aim, NodeId)>,
    phase: Phase,
    probes_in_flight: u32,
}

impl AimedDefinitions {
    /// Every node is cut off once, so one round meets the catalog's leader.
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> AimedDefinitions {
        stage.borrow_mut().running_operations += 1;
        let definitions = Definitions::new(stage);
        let mut aims = vec![(Aim::Stall, NodeId(1))];
        aims.extend((1..=definitions.nodes).map(|node| (Aim::Lease, NodeId(node))));
        AimedDefinitions { definitions, aims, phase: Phase::Waiting, probes_in_flight: 0 }
    }
}

fn inject(aim: Aim, victim: NodeId, client: &mut Client<'_>) {
    let outages: &[(Outage, u64)] = match aim {
        Aim::Lease => &[(Outage::CutOff, CUT_OFF_NS), (Outage::Reset, 0)],
        Aim::Stall => &[(Outage::Paused, STALL_NS), (Outage::CutOff, STALL_NS + RECONNECTION_NS)],
    };
    for &(outage, length_ns) in outages {
        client.controls.outage_at(client.now_ns, outage, vec![victim], length_ns);
    }
}

impl Workload for AimedDefinitions {
    type Purpose = (Round, Step);

    fn clients(&self) -> usize {
        self.definitions.clients()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index != ADMIN {
            self.probes_in_flight += 1;
            return self.definitions.act(client);
        }
        let Some(&(aim, victim)) = self.aims.last() else { return };
        match self.phase {
            Phase::Waiting => {
                let stage = self.definitions.stage.borrow();
                if stage.have_faults_ended && stage.running_operations == 1 {
                    self.phase = Phase::Defining;
                }
                return;
            }
            Phase::Defining => {
                self.definitions.rounds += 1;
                client.connect(NodeId(victim.0 % self.definitions.nodes + 1));
                let round = Round { kind: Kind::User, number: self.definitions.rounds };
                return round.send(client, Step::Define);
            }
            Phase::Calming => inject(aim, victim, client),
            Phase::Changing => {}
        }
        self.phase = Phase::Changing;
        if client.node().is_none() {
            client.connect(NodeId(victim.0 % self.definitions.nodes + 1));
        }
        self.definitions.defined.expect("the definition was acknowledged").send(client, Step::Change);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (round, step): (Round, Step),
        answer: Answer,
    ) -> Result<(), Violation> {
        match step {
            Step::Probe => self.probes_in_flight -= 1,
            Step::Define if answer.error().is_none() => self.phase = Phase::Calming,
            Step::Change if answer.error().is_none() => {
                self.phase = Phase::Defining;
                self.aims.pop();
                let stage = &mut *self.definitions.stage.borrow_mut();
                stage.counters.add("aimed-definition-changed", 1);
                stage.running_operations -= u32::from(self.aims.is_empty());
            }
            _ => {}
        }
        self.definitions.answered(client, (round, step), answer)
    }

    /// It draws no pause, so that the schedule before its first round does not depend on it.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let pause_ns = match self.phase {
            Phase::Waiting | Phase::Defining => POLL_NS,
            Phase::Calming => CALM_NS,
            Phase::Changing => MILLISECOND_NS,
        };
        (client.index == ADMIN && !self.aims.is_empty()).then_some(pause_ns)
    }

    fn unfinished(&self) -> Option<String> {
        (self.probes_in_flight > 0).then(|| "the probes of the last definition".to_owned())
    }
}
