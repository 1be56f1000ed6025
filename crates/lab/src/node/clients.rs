//! The workload of scenarios `node` and `beyond`: lists, counters and registers, with several commands in flight on each connection.

mod judge;
mod released;

use std::sync::Arc;

use keypact_checker::history::Moment;
use keypact_checker::{Answer, Call, History, Operation, Outcome, Value as Told};
use keypact_data::Command;
use keypact_node::Node;
use keypact_resp::{Arguments, Value};
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

pub use self::released::NodeClients;
use crate::clients::{self, Workload};

/// A call's purpose is the index of its operation.
type Client<'a> = clients::Client<'a, usize>;

/// What clients do in one seed.
#[derive(Clone, Debug)]
pub struct NodeWorkload {
    /// How many clients.
    pub clients: u32,
    /// Operations that each begins in the safety phase, at most.
    pub operations: u32,
    /// Operations of one connection in flight at once, at most.
    pub pipeline: usize,
    /// Between the end of an operation and the next, at most.
    pub think_max_ns: u64,
    /// An operation without an answer for so long is given up, and its connection with it.
    pub timeout_ns: u64,
    /// Reads, parts per million of all operations.
    pub reads_ppm: u32,
    /// Keys of each kind: lists, counters, registers.
    pub keys: [u16; 3],
    /// Operations on keys that expire, parts per million. What they are told depends on clocks, so it is no part of the history; but they
    /// make ticks, long frames in the log, and states that replicas must still agree on.
    pub passing_ppm: u32,
    /// Bytes added to each element of a list, so that logs and snapshots grow.
    pub padding: usize,
    /// Bytes added to each value of a register, so that records take several sectors of the log.
    pub register_padding: usize,
    /// Whether a client that is refused goes to another node: the one that it asked may not belong to the cluster.
    pub moves_on: bool,
}

impl NodeWorkload {
    /// A mix.
    #[must_use]
    pub fn draw(random: &mut Random) -> NodeWorkload {
        NodeWorkload {
            clients: random.between(1, 8) as u32,
            operations: random.pick(&[20, 80, 200]),
            pipeline: random.pick(&[1, 1, 2, 5]),
            think_max_ns: random.pick(&[0, 1, 10, 60]) * MILLISECOND_NS,
            timeout_ns: random.pick(&[SECOND_NS, 4 * SECOND_NS]),
            reads_ppm: random.pick(&[100_000, 500_000, 800_000]),
            keys: [random.between(1, 2) as u16, random.below(2) as u16, random.below(3) as u16],
            passing_ppm: random.pick(&[0, 100_000, 300_000]),
            padding: random.pick(&[0, 10, 200]),
            register_padding: 0,
            moves_on: false,
        }
    }
}

/// What stands behind an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Work {
    Append(u64),
    Increment,
    Set(i64),
    SetIfAbsent(i64),
    GetSet(i64),
    Delete,
    Read,
    /// Sets a key of so many bytes for so many milliseconds.
    SetPassing(usize, u64),
    ReadPassing,
}

impl Work {
    fn is_passing(&self) -> bool {
        matches!(self, Work::SetPassing(..) | Work::ReadPassing)
    }
}

#[derive(Clone, Debug)]
struct Asked {
    client: u32,
    connection: u64,
    key: Arc<str>,
    work: Work,
    invoked_ns: u64,
    returned_ns: Option<u64>,
    outcome: Outcome,
}

#[derive(Debug, Default)]
struct Progress {
    begun: u32,
    in_flight: usize,
    /// Whether it has been told when to act next.
    is_scheduled: bool,
    served: bool,
    reads_left: Vec<Arc<str>>,
}

#[derive(Debug)]
struct Operations {
    workload: NodeWorkload,
    clients: Vec<Progress>,
    asked: Vec<Asked>,
    next_element: u64,
    /// Whether increments and every third append are scripts, which need cluster version 2.
    uses_scripts: bool,
    finishing: bool,
    /// The number of operations that began during the faults. They do not show that the cluster serves again.
    asked_before: usize,
}

/// A pipelining client sends its next command within this time, whether or not the last was answered.
const NEXT_COMMAND_MAX_NS: u64 = 600 * MILLISECOND_NS;
/// How the names of lists begin.
const LIST: &str = "list";

impl Operations {
    fn new(workload: NodeWorkload) -> Operations {
        assert!(
            workload.clients > 0 && workload.keys[0] > 0,
            "the workload needs at least one client and one key"
        );
        let clients = (0..workload.clients).map(|_| Progress::default()).collect();
        Operations {
            workload,
            clients,
            asked: Vec::new(),
            next_element: 0,
            uses_scripts: false,
            finishing: false,
            asked_before: 0,
        }
    }

    fn history(&self) -> Result<History, Violation> {
        let moment = |time_ns| Moment { position: 0, time_ns: Some(time_ns), line: 0 };
        let judged = |asked: &Asked| !asked.work.is_passing() && !asked.key.starts_with(LIST);
        let lasting = self.asked.iter().enumerate().filter(|(_, asked)| judged(asked));
        let operations = lasting.map(|(index, asked)| Operation {
            // Operations of one connection overlap, so each is a process of its own.
            process: index as u64,
            key: Arc::clone(&asked.key),
            call: self.call(&asked.work),
            outcome: asked.outcome.clone(),
            invoked: moment(asked.invoked_ns),
            returned: asked.returned_ns.map(moment),
        });
        History::merge(operations.collect()).map_err(|problem| Violation::new("history", problem.to_string()))
    }

    fn call(&self, work: &Work) -> Call {
        match work {
            Work::Append(element) => Call::Append(self.element(*element).into()),
            Work::Increment => Call::Add(1),
            Work::Set(value) => Call::Write(Told::text(&self.register(*value))),
            Work::SetIfAbsent(value) => Call::SetIfAbsent(Told::text(&self.register(*value))),
            Work::GetSet(value) => Call::GetSet(Told::text(&self.register(*value))),
            Work::Delete => Call::Delete,
            Work::Read => Call::Read,
            Work::SetPassing(..) | Work::ReadPassing => {
                unreachable!("operations on expiring keys are not recorded in the history")
            }
        }
    }

    fn element(&self, element: u64) -> String {
        format!("{element}{},", "x".repeat(self.workload.padding))
    }

    fn register(&self, value: i64) -> String {
        format!("{value}{}", "x".repeat(self.workload.register_padding))
    }

    fn all_keys(&self) -> Vec<Arc<str>> {
        let names = [LIST, "counter", "register"];
        let kinds = names.iter().zip(self.workload.keys);
        kinds.flat_map(|(name, count)| (0..count).map(move |n| Arc::from(format!("{name}{n}")))).collect()
    }

    fn draw(&mut self, random: &mut Random) -> (Arc<str>, Work) {
        if random.chance(self.workload.passing_ppm) {
            let key = Arc::from(format!("passing{}", random.below(3)));
            let work = match random.below(2) {
                0 => Work::ReadPassing,
                _ => {
                    let longest_ms = random.pick(&[40, 2_000]);
                    let bytes = random.pick(&[10, 700, 3_000]);
                    let lifetime_ms = random.between(1, longest_ms);
                    Work::SetPassing(bytes, lifetime_ms)
                }
            };
            return (key, work);
        }
        let keys = self.all_keys();
        let key = Arc::clone(&keys[random.index(keys.len())]);
        if random.chance(self.workload.reads_ppm) {
            return (key, Work::Read);
        }
        let work = if key.starts_with(LIST) {
            self.next_append()
        } else if key.starts_with("counter") {
            Work::Increment
        } else {
            let value = random.below(6) as i64;
            match random.below(5) {
                0 => Work::SetIfAbsent(value),
                1 => Work::GetSet(value),
                2 => Work::Delete,
                _ => Work::Set(value),
            }
        };
        (key, work)
    }

    fn next_append(&mut self) -> Work {
        self.next_element += 1;
        Work::Append(self.next_element)
    }

    fn next_work(&mut self, index: usize, random: &mut Random) -> Option<(Arc<str>, Work)> {
        let client = &mut self.clients[index];
        if !self.finishing {
            if client.begun >= self.workload.operations {
                return None;
            }
            return Some(self.draw(random));
        }
        if client.in_flight > 0 {
            return None;
        }
        if !client.served {
            return Some((Arc::from("list0"), self.next_append()));
        }
        client.reads_left.pop().map(|key| (key, Work::Read))
    }

    fn send(&mut self, client: &mut Client<'_>, key: Arc<str>, work: Work) {
        client.connect_anywhere(0);
        client.call_in(0, self.asked.len(), vec![self.command(&key, &work)], self.workload.timeout_ns);
        let progress = &mut self.clients[client.index];
        progress.begun += 1;
        progress.in_flight += 1;
        self.asked.push(Asked {
            client: client.index as u32,
            connection: client.connection(),
            key,
            work,
            invoked_ns: client.now_ns,
            returned_ns: None,
            outcome: Outcome::Unknown,
        });
    }

    fn command(&self, key: &str, work: &Work) -> Command {
        let number = |number: &i64| vec![self.register(*number)];
        let (name, values) = match work {
            Work::Append(element) => ("APPEND", vec![self.element(*element)]),
            Work::Increment => ("INCR", Vec::new()),
            Work::Set(value) => ("SET", number(value)),
            Work::SetIfAbsent(value) => ("SETNX", number(value)),
            Work::GetSet(value) => ("GETSET", number(value)),
            Work::Delete => ("DEL", Vec::new()),
            Work::Read | Work::ReadPassing => ("GET", Vec::new()),
            Work::SetPassing(bytes, ms) => ("SET", vec!["p".repeat(*bytes), "PX".into(), ms.to_string()]),
        };
        let mut parts: Vec<&[u8]> = vec![name.as_bytes(), key.as_bytes()];
        parts.extend(values.iter().map(|value| value.as_bytes()));
        let is_scripted = matches!(work, Work::Increment) || matches!(work, Work::Append(at) if at % 3 == 0);
        if self.uses_scripts && is_scripted {
            parts.splice(..0, ["EVAL", "return redis.call(unpack(ARGV))", "1", key].map(str::as_bytes));
        }
        Command::parse(Arguments::from_parts(&parts)).expect("the workload generates only valid commands")
    }

    /// Interprets a reply. Returns `None` for one that the command must not get.
    fn outcome_of(&self, work: &Work, value: &Value) -> Option<Outcome> {
        let told = |bytes: &[u8]| Told::text(&String::from_utf8_lossy(bytes));
        let answer = match (work, value) {
            (_, Value::Error(error)) => {
                return match &*error.code {
                    "CLUSTERDOWN" | "TRYAGAIN" => Some(Outcome::Failed),
                    "UNCERTAIN" => Some(Outcome::Unknown),
                    _ => None,
                };
            }
            (Work::Append(_) | Work::Increment, Value::Integer(number)) => Answer::Integer(*number),
            (Work::ReadPassing, Value::Bulk(_) | Value::Null) => Answer::Nothing,
            (Work::Set(_) | Work::SetPassing(..), value) if value.is_ok() => Answer::Nothing,
            (Work::SetIfAbsent(_), Value::Integer(number)) => Answer::Applied(*number == 1),
            (Work::Delete, Value::Integer(number)) => Answer::Integer(*number),
            (Work::GetSet(_) | Work::Read, Value::Bulk(bytes)) => Answer::Value(told(bytes)),
            (Work::GetSet(_) | Work::Read, Value::Null) => Answer::Value(Told::Nil),
            _ => return None,
        };
        Some(Outcome::Ok(answer))
    }
}

impl Workload for Operations {
    type Purpose = usize;

    fn clients(&self) -> usize {
        self.clients.len()
    }

    fn window(&self) -> usize {
        self.workload.pipeline
    }

    fn act(&mut self, client: &mut Client<'_>) {
        while client.calls_in_flight() < self.workload.pipeline {
            let Some((key, work)) = self.next_work(client.index, client.random) else { return };
            self.send(client, key, work);
            if self.workload.pipeline > 1 && !self.finishing {
                // The next command need not wait for the reply, so it may arrive when another node leads.
                let next_ns = client.now_ns + client.random.below(NEXT_COMMAND_MAX_NS);
                client.wake(client.index, next_ns);
            }
            // Otherwise the next follows at once, on the same connection.
            if client.random.chance(300_000) {
                return;
            }
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        index: usize,
        answer: clients::Answer,
    ) -> Result<(), Violation> {
        let Some(outcome) = self.outcome_of(&self.asked[index].work, answer.last()) else {
            let detail = format!("{:?} received the unexpected reply {:?}", self.asked[index], answer.last());
            return Err(Violation::new("answers-make-sense", detail));
        };
        let asked = &mut self.asked[index];
        let progress = &mut self.clients[client.index];
        asked.returned_ns = (outcome != Outcome::Unknown).then_some(answer.now_ns);
        asked.outcome = outcome;
        let done = matches!(asked.outcome, Outcome::Ok(_));
        progress.in_flight -= 1;
        progress.served |= self.finishing && index >= self.asked_before && done && asked.work != Work::Read;
        if self.finishing && !done && asked.work == Work::Read {
            progress.reads_left.push(Arc::clone(&asked.key));
        }
        if asked.outcome == Outcome::Failed && self.workload.moves_on && client.calls_in_flight() == 0 {
            client.disconnect();
        }
        let think_ns = client.random.below(self.workload.think_max_ns + 1);
        // It must be later than the reply, or the two operations would count as concurrent.
        let rest_ns = think_ns.max(if done { 1 } else { 20 * MILLISECOND_NS });
        client.wake(client.index, answer.now_ns + rest_ns);
        Ok(())
    }

    /// Each answer schedules the next operation, so a client needs a pause only at the start of each phase.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let progress = &mut self.clients[client.index];
        if progress.is_scheduled {
            return None;
        }
        progress.is_scheduled = true;
        Some(client.random.between(1, 50 * MILLISECOND_NS))
    }

    fn heal(&mut self, _: u64) {
        self.finishing = true;
        self.asked_before = self.asked.len();
        self.clients[0].reads_left = self.all_keys();
        for client in &mut self.clients {
            client.is_scheduled = false;
        }
    }

    fn unfinished(&self) -> Option<String> {
        let is_busy =
            |client: &Progress| !client.served || !client.reads_left.is_empty() || client.in_flight > 0;
        let index = self.clients.iter().position(is_busy)?;
        Some(format!("client {index}: {:?}", self.clients[index]))
    }

    /// Judges the lists by their final state at the first node. Without a node, it judges them by what was read.
    fn judge(&self, nodes: &[&Node]) -> Result<(), Violation> {
        for key in self.all_keys().iter().filter(|key| key.starts_with(LIST)) {
            let state = nodes.first().map(|node| {
                let partition = node.partition();
                let value = partition.read(partition.applied_stamp_ms(), &self.command(key, &Work::Read));
                String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into_owned()
            });
            self.judge_list(key, state.as_deref())?;
        }
        Ok(())
    }
}
