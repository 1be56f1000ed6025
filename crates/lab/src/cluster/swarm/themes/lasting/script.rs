//! Executes a list of faults and calls, each after the one before it has ended.

use std::collections::VecDeque;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, SECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, is_unavailable};
use crate::cluster::history::items;
use crate::cluster::swarm::layouts;
use crate::cluster::swarm::stage::Shared;
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, ()>;

/// How long a step may be repeated. A node that has counted as slow stays out of its chains for 10 s, and the next time for 20 s.
const PATIENCE_NS: u64 = 40 * SECOND_NS;
const RETRY_NS: u64 = 200 * MILLISECOND_NS;
/// The pause between two looks at the nodes' reports. A step of a move can be over within a few of them.
const POLL_NS: u64 = 10 * MILLISECOND_NS;
const TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// Stands for a null reply among the allowed integers.
pub(super) const NULL: i64 = i64::MIN;

/// A command, and what it may answer.
#[derive(Clone, Debug)]
pub(in crate::cluster::swarm::themes) struct Check {
    property: &'static str,
    command: String,
    /// If this is empty, any success is allowed. An array counts as its last item.
    allowed: &'static [i64],
    /// Whether another reply only means that the command must be repeated.
    is_eventual: bool,
    /// Whether the node may fail to serve it.
    is_optional: bool,
    /// Whether it must not be acknowledged.
    must_fail: bool,
}

impl Check {
    pub(in crate::cluster::swarm::themes) fn new(
        property: &'static str,
        command: impl Into<String>,
        allowed: &'static [i64],
    ) -> Check {
        let command = command.into();
        Check { property, command, allowed, is_eventual: false, is_optional: false, must_fail: false }
    }

    pub(in crate::cluster::swarm::themes) fn succeeds(command: impl Into<String>) -> Check {
        Check::new("served-despite-lasting-fault", command, &[])
    }

    pub(super) fn fails(property: &'static str, command: String) -> Check {
        Check { must_fail: true, ..Check::new(property, command, &[]) }
    }

    pub(super) fn eventual(self, is_eventual: bool) -> Check {
        Check { is_eventual, ..self }
    }

    pub(super) fn optional(self) -> Check {
        Check { is_optional: true, ..self }
    }

    fn accepts(&self, reply: &Value) -> bool {
        match items(reply).and_then(<[Value]>::last).unwrap_or(reply) {
            other if self.must_fail => matches!(other, Value::Error(_)),
            Value::Error(_) => Exemption::Refused.applies(self.is_optional && is_unavailable(reply)),
            _ if self.allowed.is_empty() => true,
            Value::Integer(number) => self.allowed.contains(number),
            other => other.is_null() && self.allowed.contains(&NULL),
        }
    }
}

/// The clients. All but the first keep their connection from one step to the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cluster::swarm::themes) enum Role {
    Operator,
    PresentWatcher,
    AbsentWatcher,
    Writer,
    Transaction,
    Backup,
}

#[derive(Debug)]
pub(in crate::cluster::swarm::themes) enum Step {
    /// Sends a pipeline to the node, and repeats the commands that were not served.
    Call(Role, NodeId, Vec<Check>),
    /// Sends a pipeline, and goes on at once. Later steps check its effects.
    Send(Role, NodeId, Vec<String>),
    /// Sends a command to these nodes until one accepts it.
    Order(Vec<NodeId>, String),
    /// Asks the node until all partitions have their replicas, and nothing moves.
    AwaitRedundancy(NodeId),
    /// The same, until each partition also has all replicas in one lane. The function gives a node's lane.
    AwaitLanes(NodeId, fn(NodeId) -> u64),
    /// Waits until a replica is being replaced, but for no longer than this.
    AwaitMove(u64),
    /// Waits until `can-stop` allows the service that consists of these nodes to stop, and crashes them.
    StopOnceAllowed(Vec<NodeId>),
    /// Crashes them if `can-stop` allows that now.
    StopIfAllowed(Vec<NodeId>),
    /// Begins an outage of this length.
    Begin(Outage, Vec<NodeId>, u64),
    EndOutages,
    Wait(u64),
    HoldOthers,
    ReleaseOthers,
    Count(&'static str),
}

pub(in crate::cluster::swarm::themes) struct Script {
    stage: Shared,
    steps: VecDeque<Step>,
    /// When the current step began, once the script runs.
    began_ns: Option<u64>,
    /// The clients of [`Step::Send`].
    unawaited: Vec<usize>,
    /// Why `can-stop` refuses, while the script waits for it.
    refusal: Option<String>,
}

impl Script {
    pub(in crate::cluster::swarm::themes) fn new(stage: Shared, steps: Vec<Step>) -> Script {
        stage.borrow_mut().running_operations += 1;
        Script { stage, steps: steps.into(), began_ns: None, unawaited: Vec::new(), refusal: None }
    }

    /// Ends the current step, and wakes the client of the next one.
    fn advance(&mut self, client: &mut Client<'_>, pause_ns: u64) {
        self.steps.pop_front();
        let role = match self.steps.front() {
            Some(Step::Call(role, ..) | Step::Send(role, ..)) => *role,
            Some(_) => Role::Operator,
            None => {
                self.stage.borrow_mut().running_operations -= 1;
                return;
            }
        };
        // An outage begins only after this callback, so the next step must come later.
        let began_ns = client.now_ns + pause_ns.max(1);
        self.began_ns = Some(began_ns);
        client.wake(role as usize, began_ns);
    }

    /// Whether the current step must look at the nodes' reports again.
    fn awaits_reports(&mut self, now_ns: u64) -> bool {
        let waited_ns = now_ns - self.began_ns.unwrap_or(now_ns).min(now_ns);
        let stage = self.stage.borrow();
        let Some(reports) = &stage.reports else { return false };
        self.refusal = None;
        match &self.steps[0] {
            Step::AwaitMove(limit_ns) => !reports.has_moves() && waited_ns < *limit_ns,
            Step::StopOnceAllowed(nodes) => {
                self.refusal = reports.obstacle_to_stopping(nodes[0]).map(|obstacle| obstacle.message);
                self.refusal.is_some()
            }
            _ => false,
        }
    }

    fn stop_if_allowed(stage: &Shared, nodes: &[NodeId], client: &mut Client<'_>) {
        let stage = &mut *stage.borrow_mut();
        let reports = stage.reports.as_ref().expect("a script that asks can-stop has the reports");
        if reports.obstacle_to_stopping(nodes[0]).is_none() {
            stage.counters.add("stop-allowed-during-move", reports.has_moves().into());
            client.controls.outage_at(client.now_ns, Outage::Down, nodes.to_vec(), Outage::ENDLESS_NS);
        }
    }

    /// Returns why the current step must be repeated, if it must.
    fn take_replies(&mut self, replies: &[Value]) -> Result<Option<Violation>, Violation> {
        let mut obstacle = None;
        match &mut self.steps[0] {
            Step::Call(_, _, checks) => {
                // Only the commands that must be repeated are put back.
                let sent = std::mem::take(checks);
                for (check, reply) in sent.into_iter().zip(replies) {
                    if check.accepts(reply) {
                        continue;
                    }
                    let detail = format!("{} got {reply:?}; allowed: {:?}", check.command, check.allowed);
                    let violation = Violation::new(check.property, detail);
                    let may_repeat = check.is_eventual || is_unavailable(reply);
                    if !may_repeat {
                        return Err(violation);
                    }
                    obstacle = Some(violation);
                    checks.push(check);
                }
            }
            Step::Order(_, command) if !replies[0].is_ok() => {
                obstacle = Some(Violation::new("order-is-accepted", format!("{command} got {replies:?}")));
            }
            Step::AwaitRedundancy(_) | Step::AwaitLanes(..)
                if let Err(reply) = layouts::read_redundant(replies) =>
            {
                obstacle = Some(Violation::new("redundancy-is-restored", format!("{reply:?}")));
            }
            Step::AwaitLanes(_, lane) => {
                let mut layouts = layouts::read_redundant(replies).into_iter().flatten();
                let astray = layouts.find(|layout| !layout.keeps_lanes(*lane));
                obstacle = astray.map(|layout| Violation::new("replicas-keep-lanes", format!("{layout:?}")));
            }
            _ => {}
        }
        Ok(obstacle)
    }
}

fn call(client: &mut Client<'_>, node: NodeId, commands: &[impl AsRef<str>], timeout_ns: u64) {
    if client.index == Role::Operator as usize || client.node().is_none() {
        client.connect(node);
    }
    client.call((), commands, timeout_ns);
}

impl Workload for Script {
    type Purpose = ();

    fn clients(&self) -> usize {
        Role::Backup as usize + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        // The end of the simulator's faults would end the outages too.
        if !self.stage.borrow().have_faults_ended {
            return;
        }
        self.began_ns.get_or_insert(client.now_ns);
        if self.awaits_reports(client.now_ns) {
            return client.wake(client.index, client.now_ns + POLL_NS);
        }
        match &mut self.steps[0] {
            Step::Call(_, node, checks) => {
                let commands: Vec<&str> = checks.iter().map(|check| &*check.command).collect();
                return call(client, *node, &commands, TIMEOUT_NS);
            }
            Step::Order(nodes, command) => {
                nodes.rotate_left(1);
                return call(client, nodes[0], &[command], TIMEOUT_NS);
            }
            Step::AwaitRedundancy(node) | Step::AwaitLanes(node, _) => {
                return call(client, *node, &layouts::questions(&self.stage.borrow()), TIMEOUT_NS);
            }
            &mut Step::Wait(length_ns) => return self.advance(client, length_ns),
            Step::Send(_, node, commands) => {
                self.unawaited.push(client.index);
                call(client, *node, commands, Outage::ENDLESS_NS);
            }
            Step::Begin(outage, nodes, length_ns) => {
                client.controls.outage_at(client.now_ns, *outage, nodes.clone(), *length_ns);
            }
            Step::AwaitMove(_) => {}
            Step::StopOnceAllowed(nodes) | Step::StopIfAllowed(nodes) => {
                Script::stop_if_allowed(&self.stage, nodes, client);
            }
            Step::EndOutages => client.controls.end_outages(),
            Step::HoldOthers => client.hold_others(),
            Step::ReleaseOthers => client.release_others(),
            Step::Count(counter) => self.stage.borrow_mut().counters.add(counter, 1),
        }
        self.advance(client, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        if self.unawaited.contains(&client.index) {
            return Ok(());
        }
        match self.take_replies(&answer.replies)? {
            Some(obstacle) if self.began_ns.is_some_and(|at_ns| client.now_ns > at_ns + PATIENCE_NS) => {
                return Err(obstacle);
            }
            Some(_) => client.wake(client.index, client.now_ns + RETRY_NS),
            None => self.advance(client, 0),
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (client.index == Role::Operator as usize && self.began_ns.is_none()).then_some(RETRY_NS)
    }

    fn unfinished(&self) -> Option<String> {
        self.refusal.as_ref().map(|refusal| format!("can-stop still refuses: {refusal}"))
    }
}
