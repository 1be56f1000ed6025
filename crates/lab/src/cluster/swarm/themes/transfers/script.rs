//! Runs a list of steps in one client, while the other clients are [`Editor`]s.

use std::collections::VecDeque;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, SECOND_NS, Violation};

use super::editor::{Editor, Mode, read_everything};
use super::exchange::Exchange;
use crate::clients::{self, Answer, Workload, is_unavailable, require};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, Vec<Exchange>>;

/// The node that takes the requests. It is no edge.
const COORDINATOR: NodeId = NodeId(1);
const POLL_NS: u64 = 50 * MILLISECOND_NS;
/// It exceeds the nodes' own timeout.
const TIMEOUT_NS: u64 = 15 * SECOND_NS;
/// How long a step may be repeated.
const PATIENCE_NS: u64 = 20 * SECOND_NS;
const DOWNTIME_NS: u64 = 100 * MILLISECOND_NS;

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Sets what the editors send, and waits for their earlier calls.
    Edit(Mode),
    WaitMs(u64),
    /// Sends these words after `KEYSPACE`, until they are accepted.
    Request(String),
    /// Waits until no keys or replicas are moving.
    AwaitChanges,
    /// Reads everything at a node, while the editors are idle. The first reply that is no refusal must be right.
    Compare(NodeId),
    /// The same for gossip, whose replicas need only be right in the end.
    AwaitEqual(NodeId),
    /// Waits until a node serves a read of the keyspace.
    AwaitService(NodeId),
    CutOff(NodeId),
    Reconnect,
    /// Crashes these nodes while the editors are idle. They start again soon.
    Crash(Vec<NodeId>),
    Count(&'static str),
}

pub(super) struct Script {
    stage: Shared,
    steps: VecDeque<Step>,
    step_began_ns: Option<u64>,
    mode: Mode,
    editors: Vec<Editor>,
    /// For each editor, the mode of its call in flight.
    calls: Vec<Option<Mode>>,
    /// The longest pause of an editor.
    think_ms: u64,
}

fn send(client: &mut Client<'_>, exchanges: Vec<Exchange>) {
    let commands: Vec<String> = exchanges.iter().map(|exchange| exchange.command.clone()).collect();
    client.call(exchanges, &commands, TIMEOUT_NS);
}

fn first_mismatch(exchanges: &[Exchange], answer: &Answer) -> Option<String> {
    exchanges.iter().zip(&answer.replies).find_map(|(exchange, reply)| exchange.mismatch(reply))
}

impl Script {
    pub(super) fn new(stage: Shared, editors: Vec<Editor>, think_ms: u64, steps: Vec<Step>) -> Script {
        stage.borrow_mut().running_operations += 1;
        let calls = vec![None; editors.len()];
        Script { stage, steps: steps.into(), step_began_ns: None, mode: Mode::Idle, editors, calls, think_ms }
    }

    fn edit(&mut self, client: &mut Client<'_>) {
        let editor = &mut self.editors[client.index];
        match self.mode {
            Mode::Idle => return,
            Mode::Linearizable => _ = client.connect_anywhere(100_000),
            Mode::Convergent if client.node() != Some(editor.home) => client.connect(editor.home),
            Mode::Convergent => {}
        }
        self.calls[client.index] = Some(self.mode);
        let exchanges = editor.draw(self.mode, client.random);
        send(client, exchanges);
    }

    /// The editors resume within a few milliseconds, so that their writes race with the next step.
    fn set_mode(&mut self, client: &mut Client<'_>, mode: Mode) {
        if self.mode == Mode::Idle && mode != Mode::Idle {
            for index in 0..self.editors.len() {
                let at_ns = client.now_ns + client.random.below(3 * MILLISECOND_NS);
                client.wake(index, at_ns);
            }
        }
        self.mode = mode;
    }

    /// Begins or continues a step. Returns whether it has ended; one that makes a call ends with its answer.
    fn run(&mut self, client: &mut Client<'_>, step: Step) -> bool {
        let began_ns = *self.step_began_ns.get_or_insert(client.now_ns);
        let mut ask = |node, command: String| {
            client.connect(node);
            client.call(Vec::new(), &[command], TIMEOUT_NS);
            false
        };
        match step {
            Step::Request(words) => return ask(COORDINATOR, format!("KEYSPACE {words}")),
            Step::AwaitChanges => return ask(COORDINATOR, "KEYSPACE MOVES".to_owned()),
            Step::AwaitService(node) => return ask(node, format!("EXISTS {}:counter", super::KEYSPACE)),
            Step::Compare(node) | Step::AwaitEqual(node) => {
                assert_eq!(self.mode, Mode::Idle, "the models stand still during a comparison");
                client.connect(node);
                send(client, read_everything(&self.editors));
                return false;
            }
            Step::Edit(mode) => {
                self.set_mode(client, mode);
                return self.calls.iter().flatten().all(|call| *call == mode);
            }
            Step::WaitMs(ms) => {
                let end_ns = began_ns + ms * MILLISECOND_NS;
                return client.now_ns >= end_ns;
            }
            Step::CutOff(node) => {
                client.controls.outage_at(client.now_ns, Outage::CutOff, vec![node], Outage::ENDLESS_NS);
            }
            Step::Reconnect => client.controls.end_outages(),
            Step::Crash(nodes) if client.now_ns == began_ns => {
                assert_eq!(self.mode, Mode::Idle, "no write is uncertain");
                client.controls.outage_at(client.now_ns, Outage::Down, nodes, DOWNTIME_NS);
                return false;
            }
            Step::Crash(_) => return client.now_ns > began_ns + DOWNTIME_NS,
            Step::Count(counter) => self.stage.borrow_mut().counters.add(counter, 1),
        }
        true
    }

    fn advance(&mut self) {
        self.steps.pop_front();
        self.step_began_ns = None;
        if self.steps.is_empty() {
            self.stage.borrow_mut().running_operations -= 1;
        }
    }

    /// Ends the current step, or lets it be repeated.
    fn take_step_answer(&mut self, exchanges: &[Exchange], answer: &Answer) -> Result<(), Violation> {
        let step = &self.steps[0];
        let reply = answer.last();
        let unless = |is_done: bool| (!is_done).then(|| format!("the reply is {reply:?}"));
        let (property, obstacle) = match step {
            Step::Compare(_) | Step::AwaitEqual(_) => {
                ("contents-equal-model", first_mismatch(exchanges, answer))
            }
            Step::AwaitChanges => ("liveness", unless(items(reply).is_some_and(<[Value]>::is_empty))),
            _ => ("liveness", unless(answer.error().is_none())),
        };
        let Some(obstacle) = obstacle else {
            self.advance();
            return Ok(());
        };
        let is_final = matches!(step, Step::Compare(_)) && !answer.replies.iter().any(is_unavailable);
        let has_time = self.step_began_ns.is_some_and(|at_ns| answer.now_ns < at_ns + PATIENCE_NS);
        require(has_time && !is_final, property, || format!("in the step {step:?}, {obstacle}"))
    }
}

impl Workload for Script {
    type Purpose = Vec<Exchange>;

    /// The last one runs the steps.
    fn clients(&self) -> usize {
        self.editors.len() + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index < self.editors.len() {
            return self.edit(client);
        }
        // The end of the simulator's faults would end the outages too.
        if !self.stage.borrow().have_faults_ended {
            return;
        }
        while let Some(step) = self.steps.front().cloned()
            && self.run(client, step)
        {
            self.advance();
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        exchanges: Vec<Exchange>,
        answer: Answer,
    ) -> Result<(), Violation> {
        let Some(call) = self.calls.get_mut(client.index) else {
            return self.take_step_answer(&exchanges, &answer);
        };
        *call = None;
        let Some(mismatch) = first_mismatch(&exchanges, &answer) else {
            self.stage.borrow_mut().counters.add(super::EDITED, 1);
            return Ok(());
        };
        let has_failed = answer.replies.iter().any(is_unavailable);
        let property = if has_failed { "no-error-without-fault" } else { "reply-equals-model" };
        Err(Violation::new(property, format!("{mismatch}, during the step {:?}", self.steps.front())))
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        if client.index == self.editors.len() {
            return (!self.steps.is_empty()).then(|| client.random.between(POLL_NS / 2, POLL_NS));
        }
        if self.mode == Mode::Idle {
            // The connection would not survive a crash.
            client.disconnect();
            return None;
        }
        Some(client.random.between(1, self.think_ms * MILLISECOND_NS))
    }

    fn unfinished(&self) -> Option<String> {
        self.steps.front().map(|step| format!("the step {step:?}"))
    }
}
