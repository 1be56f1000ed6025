//! One gossip replica extends deadlines while its messages are late, or while it is cut off. The old deadlines pass at the others, where
//! write commands then miss some of the keys.
//!
//! | property | must hold |
//! |---|---|
//! | `extension-is-kept` | a key whose extension was acknowledged finally exists at every node |

use std::collections::VecDeque;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm, Violation};

use super::Theme;
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

type Client<'a> = clients::Client<'a, ()>;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const LIFETIME_MS: u64 = 3_300;
/// The digests from between the fault and the extension thus arrive after the old deadline.
const LATENESS_NS: u64 = 3 * SECOND_NS;
const POLL_NS: u64 = 50 * MILLISECOND_NS;
const TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// How long a step may be repeated.
const PATIENCE_NS: u64 = 20 * SECOND_NS;

/// A command that creates the key `@`, and one that changes nothing whether it finds that key or not.
const TYPES: [(&str, &str); 6] = [
    ("SET @ v", "GETEX @ EX 3600"),
    ("INCR @", "EXPIRE @ 3600 GT"),
    ("HSET @ f v", "HDEL @ other"),
    ("SADD @ x", "SUNIONSTORE ext:union @"),
    ("ZADD @ 1 x", "ZADD @ XX 1 other"),
    ("RPUSH @ x", "LREM @ 0 other"),
];
const EXTENSIONS: [&str; 3] = ["EXPIRE @ 3600", "PEXPIRE @ 3600000 GT", "PERSIST @"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Late,
    CutOff,
    /// The node also crashes after its extensions.
    CutOffAndRestarted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Create,
    Write,
    BeginFault,
    Extend,
    Restart,
    Miss,
    EndFault,
    Read(NodeId),
}

/// The steps of a round, each with its earliest time in milliseconds after the write.
const ROUND: [(Step, u64); 9] = [
    (Step::Write, 0),
    (Step::BeginFault, 400),
    (Step::Extend, 1_700),
    (Step::Restart, 0),
    (Step::Miss, LIFETIME_MS + 200),
    (Step::EndFault, 5_200),
    (Step::Read(NODES[0]), 0),
    (Step::Read(NODES[1]), 0),
    (Step::Read(NODES[2]), 0),
];

struct Extender {
    stage: Shared,
    /// The node that extends, and the one at which commands miss.
    node: NodeId,
    other: NodeId,
    /// Each step with the fault of its round.
    steps: VecDeque<(Fault, Step, u64)>,
    step_began_ns: Option<u64>,
    written_ns: u64,
    /// The keys of this round whose extension was acknowledged.
    extended: Vec<String>,
}

/// The keys of a round. There are two of each type, and commands miss only the first.
fn keys(fault: Fault) -> impl Iterator<Item = String> {
    (0..2 * TYPES.len()).map(move |index| format!("ext:{fault:?}{index}"))
}

/// One command for each key, as long as the templates last.
fn fill<'a>(templates: impl Iterator<Item = &'a str>, fault: Fault) -> Vec<String> {
    templates.zip(keys(fault)).map(|(template, key)| template.replace('@', &key)).collect()
}

impl Extender {
    /// Delays all that the extending node sends. A delay of 0 ends that.
    fn delay_messages(&self, client: &mut Client<'_>, delay_ns: u64) {
        for to in NODES.into_iter().filter(|to| *to != self.node) {
            client.controls.set_link_delay(self.node, to, (delay_ns, delay_ns));
        }
    }

    /// The node and the commands of a step that makes a call.
    fn call_of(&self, fault: Fault, step: Step) -> Option<(NodeId, Vec<String>)> {
        Some(match step {
            Step::Create => {
                (self.node, vec!["KEYSPACE CREATE ext REPLICATION gossip PARTITIONS 1".to_owned()])
            }
            Step::Write => {
                let writes = fill(TYPES.iter().cycle().map(|(write, _)| *write), fault);
                let deadlines = keys(fault).map(|key| format!("PEXPIRE {key} {LIFETIME_MS}"));
                (self.node, writes.into_iter().chain(deadlines).collect())
            }
            Step::Extend => (self.node, fill(EXTENSIONS.into_iter().cycle(), fault)),
            Step::Miss => (self.other, fill(TYPES.iter().map(|(_, miss)| *miss), fault)),
            Step::Read(node) if !self.extended.is_empty() => {
                (node, self.extended.iter().map(|key| format!("EXISTS {key}")).collect())
            }
            Step::Read(_) | Step::BeginFault | Step::Restart | Step::EndFault => return None,
        })
    }

    fn advance(&mut self) {
        self.steps.pop_front();
        self.step_began_ns = None;
        if self.steps.is_empty() {
            self.stage.borrow_mut().running_operations -= 1;
        }
    }
}

impl Workload for Extender {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let Some(&(fault, step, after_ms)) = self.steps.front() else { return };
        // The end of the simulator's faults would end the outages too.
        let have_faults_ended = self.stage.borrow().have_faults_ended;
        let is_due = client.now_ns >= self.written_ns + after_ms * MILLISECOND_NS;
        if !have_faults_ended || !is_due {
            return;
        }
        self.step_began_ns.get_or_insert(client.now_ns);
        if let Some((node, commands)) = self.call_of(fault, step) {
            client.connect(node);
            return client.call((), &commands, TIMEOUT_NS);
        }
        match step {
            Step::BeginFault if fault == Fault::Late => self.delay_messages(client, LATENESS_NS),
            Step::EndFault if fault == Fault::Late => self.delay_messages(client, 0),
            Step::BeginFault => {
                client.controls.outage_at(client.now_ns, Outage::CutOff, vec![self.node], Outage::ENDLESS_NS);
            }
            Step::EndFault => client.controls.end_outages(),
            Step::Restart if fault == Fault::CutOffAndRestarted => {
                client.controls.outage_at(client.now_ns, Outage::Down, vec![self.node], SECOND_NS / 2);
            }
            _ => {}
        }
        self.advance();
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let (fault, step, _) = self.steps[0];
        let is_one = |reply: &Value| *reply == Value::Integer(1);
        let (property, is_done) = match step {
            Step::Create => {
                let exists =
                    matches!(answer.last(), Value::Error(error) if error.message.contains("already exists"));
                ("served-without-faults", answer.last().is_ok() || exists)
            }
            Step::Write => ("served-without-faults", answer.error().is_none()),
            Step::Read(_) => ("extension-is-kept", answer.replies.iter().all(is_one)),
            _ => ("", true),
        };
        if !is_done {
            let may_repeat = self.step_began_ns.is_some_and(|at_ns| client.now_ns < at_ns + PATIENCE_NS);
            return require(may_repeat, property, || {
                format!(
                    "{fault:?} at {:?}: {:?} got {:?}",
                    self.node,
                    self.call_of(fault, step),
                    answer.replies
                )
            });
        }
        match step {
            Step::Write => self.written_ns = client.now_ns,
            Step::Extend => {
                let acknowledged = keys(fault).zip(&answer.replies).filter(|(_, reply)| is_one(reply));
                self.extended = acknowledged.map(|(key, _)| key).collect();
            }
            Step::Miss => {
                let has_missed = answer.replies[0].is_null();
                self.stage.borrow_mut().counters.add(MISSED, has_missed.into());
            }
            Step::Read(_) => self.stage.borrow_mut().counters.add(KEPT, self.extended.len() as u64),
            _ => {}
        }
        self.advance();
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_>) -> Option<u64> {
        (!self.steps.is_empty()).then_some(POLL_NS)
    }

    fn unfinished(&self) -> Option<String> {
        self.steps.front().map(|step| format!("the step {step:?}"))
    }
}

const MISSED: &str = "extended-key-missed";
const KEPT: &str = "extension-kept";

pub(super) struct Extensions;

impl Theme for Extensions {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
        swarm.safety_ns = SECOND_NS;
        stage.keyspaces.truncate(3);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let mut nodes = NODES;
        random.shuffle(&mut nodes);
        let mut steps = VecDeque::from([(Fault::Late, Step::Create, 0)]);
        for fault in [Fault::Late, random.pick(&[Fault::CutOff, Fault::CutOffAndRestarted])] {
            steps.extend(ROUND.map(|(step, after_ms)| (fault, step, after_ms)));
        }
        stage.borrow_mut().running_operations += 1;
        let extender = Extender {
            stage: Shared::clone(stage),
            node: nodes[0],
            other: nodes[1],
            steps,
            step_began_ns: None,
            written_ns: 0,
            extended: Vec::new(),
        };
        add(clients, Some(extender));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        StandingFault::configure(setup);
        for (options, _) in &mut setup.configs {
            // A node that is short of memory does not wait for every peer, and a quiet group sends too few digests to be late.
            options.memory_budget_bytes = None;
            options.quiesce_after_ms = 0;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![MISSED, KEPT]
    }
}
