//! An index takes seconds to build. An operator follows a [`plan`] of restarts, moves and alterations, while a client queries and writes.
//!
//! | property | must hold |
//! |---|---|
//! | `query-does-not-wait` | a write and a query at a running node succeed in a third of a build's time, also between constant transactions |
//! | `query-is-complete` | a query finds all documents, also by a field that was just added |
//! | `built-before-use` | a node has its index once it is ready, or once a move to it has ended |

mod plan;

use std::collections::VecDeque;

use keypact_node::{NodeConfig, NodeOptions};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Swarm, Violation};

use self::plan::Step;
use super::Theme;
use super::availability::configure_calm;
use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::{field, items};
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::workers::WorkerModel;

/// A call's purpose is the node that it was sent to.
type Client<'a> = clients::Client<'a, u64>;

/// One of them has no replica.
const NODES: u64 = 4;
const DOCUMENTS: u64 = 120;
const STEP_NS: u64 = 120 * MILLISECOND_NS;
const BUILD_NS: u64 = DOCUMENTS / 4 * STEP_NS;
const PATIENCE_NS: u64 = BUILD_NS / 3;
const TIMEOUT_NS: u64 = 3 * BUILD_NS;
const POLL_NS: u64 = 100 * MILLISECOND_NS;
/// The clients after these two send transactions.
const OPERATOR: usize = 0;
const PROBE: usize = 1;
const CLIENTS: usize = 14;

pub(super) struct SlowBuilds;

impl Theme for SlowBuilds {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        swarm.nodes = NODES as usize;
        swarm.safety_ns = SECOND_NS;
        stage.keyspaces.truncate(1);
        stage.running_operations += 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let rollout = Rollout {
            stage: Shared::clone(stage),
            steps: plan::draw(random),
            is_probing: false,
            stopped: None,
            transacts_until_ns: 0,
        };
        add(clients, Some(rollout));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
        WorkerModel::with_slow_builds(STEP_NS).install(&mut setup.disks);
        for (options, _) in &mut setup.configs {
            let defaults =
                NodeOptions::new(NodeConfig::new(options.config.id, options.config.members.clone()));
            options.memory_budget_bytes = None;
            options.background_cost_factor = defaults.background_cost_factor;
            options.staging_above_bytes = defaults.staging_above_bytes;
            options.entry_part_bytes = defaults.entry_part_bytes;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["query-did-not-wait"]
    }
}

struct Rollout {
    stage: Shared,
    /// The first is in progress.
    steps: VecDeque<Step>,
    is_probing: bool,
    /// The node that is not ready, and so gets no clients.
    stopped: Option<u64>,
    transacts_until_ns: u64,
}

fn query(field: &str) -> String {
    format!("FT.SEARCH documents @{field}:{{v}} LIMIT 0 0")
}

fn check_total(reply: &Value) -> Result<(), Violation> {
    let is_complete = field(reply, "total_results") == Some(&Value::Integer(DOCUMENTS.cast_signed()));
    require(is_complete, "query-is-complete", || format!("a query for {DOCUMENTS} documents gave {reply:?}"))
}

fn has_line(info: &Value, wanted: &str) -> bool {
    String::from_utf8_lossy(info.as_bytes().unwrap_or_default()).lines().any(|line| line == wanted)
}

impl Rollout {
    fn call(&self, client: &mut Client<'_>, node: Option<u64>, commands: &[impl AsRef<str>]) {
        let running: Vec<u64> = (1..=NODES).filter(|node| Some(*node) != self.stopped).collect();
        let node = node.unwrap_or_else(|| client.random.pick(&running));
        if client.node() != Some(NodeId(node)) {
            client.connect(NodeId(node));
        }
        client.call(node, commands, TIMEOUT_NS);
    }

    fn begin_step(&mut self, step: Step, client: &mut Client<'_>) {
        match step {
            Step::Run(commands) | Step::Try(commands) => self.call(client, None, &commands),
            Step::Stop(node) => {
                self.stopped = Some(node);
                self.call(client, Some(node), &["SHUTDOWN"]);
            }
            Step::AwaitStart(node)
            | Step::AwaitReady(node)
            | Step::AwaitIndex(node)
            | Step::ExpectIndex(node) => self.call(client, Some(node), &["INFO keypact search"]),
            Step::AwaitMoves => self.call(client, None, &["KEYSPACE MOVES"]),
            Step::Query(field) => self.call(client, None, &[query(field)]),
            Step::BeginProbes => {
                self.is_probing = true;
                self.end_step();
            }
            Step::Transact => {
                self.begin_transactions(client);
                self.end_step();
            }
        }
    }

    /// Over long links, a few clients are enough for some transaction to be prepared at any time.
    fn begin_transactions(&mut self, client: &mut Client<'_>) {
        for from in (1..=NODES).map(NodeId) {
            for to in (1..=NODES).map(NodeId).filter(|to| *to != from) {
                client.controls.set_link_delay(from, to, (9 * MILLISECOND_NS, 10 * MILLISECOND_NS));
            }
        }
        self.transacts_until_ns = client.now_ns + 3 * PATIENCE_NS / 2;
        for index in PROBE + 1..CLIENTS {
            client.wake(index, client.now_ns + index as u64 * 10 * MILLISECOND_NS);
        }
    }

    fn end_step(&mut self) {
        self.steps.pop_front();
        if self.steps.is_empty() {
            self.stage.borrow_mut().running_operations -= 1;
        }
    }

    /// Returns whether the step has ended. Otherwise it is repeated.
    fn judge_step(&mut self, answer: &Answer) -> Result<bool, Violation> {
        let reply = answer.last();
        let is_built = has_line(reply, "search_indexes_building:0");
        match &self.steps[0] {
            Step::Run(_) => match answer.replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
                Some(error) => Err(unexpected(error)),
                None => Ok(true),
            },
            Step::AwaitReady(_) if !has_line(reply, "ready:1") => Ok(false),
            step @ (Step::AwaitReady(_) | Step::ExpectIndex(_)) => {
                self.stopped = None;
                require(is_built, "built-before-use", || format!("a build is running after {step:?}"))?;
                Ok(true)
            }
            Step::AwaitIndex(_) => Ok(is_built),
            Step::AwaitStart(_) => Ok(answer.error().is_none()),
            Step::AwaitMoves => Ok(items(reply).is_some_and(<[Value]>::is_empty)),
            Step::Query(_) => {
                check_total(reply)?;
                Ok(true)
            }
            Step::Try(_) | Step::Stop(_) | Step::BeginProbes | Step::Transact => Ok(true),
        }
    }

    fn judge_probe(&self, answer: &Answer) -> Result<(), Violation> {
        let taken_ns = answer.now_ns - answer.sent_ns;
        require(taken_ns <= PATIENCE_NS && answer.error().is_none(), "query-does-not-wait", || {
            let step = self.steps.front();
            format!("{:?} came after {} ms, during {step:?}", answer.replies, taken_ns / MILLISECOND_NS)
        })?;
        self.stage.borrow_mut().counters.add("query-did-not-wait", 1);
        check_total(answer.last())
    }
}

impl Workload for Rollout {
    type Purpose = u64;

    fn clients(&self) -> usize {
        CLIENTS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let has_transactions = client.now_ns < self.transacts_until_ns;
        match client.index {
            OPERATOR if !has_transactions && let Some(step) = self.steps.front().cloned() => {
                self.begin_step(step, client)
            }
            PROBE if self.is_probing => {
                let write = format!("HINCRBY built:d{} writes 1", client.random.below(DOCUMENTS));
                self.call(client, None, &[write, query("a")]);
            }
            index if index > PROBE && has_transactions => {
                self.call(client, None, &[format!("MSET built:t{index} 1 t{index} 1")])
            }
            _ => {}
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, node: u64, answer: Answer) -> Result<(), Violation> {
        match client.index {
            OPERATOR => {
                let has_ended = self.judge_step(&answer)?;
                if has_ended {
                    self.end_step();
                }
            }
            PROBE if self.stopped != Some(node) => self.judge_probe(&answer)?,
            _ => {}
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match client.index {
            OPERATOR | PROBE if self.steps.is_empty() => None,
            OPERATOR | PROBE => Some(client.random.between(POLL_NS / 2, 2 * POLL_NS)),
            _ => (client.now_ns < self.transacts_until_ns).then_some(1),
        }
    }

    fn unfinished(&self) -> Option<String> {
        self.steps.front().map(|step| format!("the operator's step {step:?}"))
    }
}
