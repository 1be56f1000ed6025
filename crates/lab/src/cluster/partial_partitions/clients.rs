//! Client 0 creates the keyspaces and cuts the links. Every other client uses one keyspace at one node, and never reconnects.

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::topology::Topology;
use crate::clients::{Answer, Client, Workload, require};

const ADMIN: usize = 0;
/// Longer than any run, because every command must be answered.
const TIMEOUT_NS: u64 = 3_600 * SECOND_NS;
/// The longest that a client at a connected node may go without success.
const STALL_MAX_NS: u64 = 3 * SECOND_NS;
/// How long each topology lasts: long enough for a stall to exceed the limit.
const PHASE_NS: u64 = 4 * SECOND_NS;
/// The linearizable ones take part in the transaction.
const KEYSPACES: [Keyspace; 5] = [
    Keyspace { name: "raft", options: "REPLICATION raft PARTITIONS 2", is_linearizable: true },
    Keyspace { name: "chain", options: "REPLICATION chain", is_linearizable: true },
    Keyspace { name: "sync", options: "REPLICATION leader-follower ACKS 1", is_linearizable: true },
    Keyspace { name: "async", options: "REPLICATION leader-follower ACKS 0", is_linearizable: false },
    Keyspace { name: "gossip", options: "REPLICATION gossip", is_linearizable: false },
];

struct Keyspace {
    name: &'static str,
    options: &'static str,
    is_linearizable: bool,
}

/// Alternately increments its counter and reads it. The one without a keyspace writes across keyspaces instead.
#[derive(Debug, Default)]
struct User {
    node: u64,
    keyspace: Option<usize>,
    command: String,
    reads_next: bool,
    is_waiting: bool,
    /// When the first command since the last success was sent.
    stalled_ns: Option<u64>,
    last_error: String,
    /// The counter's last known value, and the increments that may have been applied.
    value: i64,
    increments: i64,
}

impl User {
    fn next_command(&mut self) -> String {
        let node = self.node;
        match self.keyspace.map(|at| KEYSPACES[at].name) {
            None => format!("MSET raft:t{node} 1 chain:t{node} 1 sync:t{node} 1"),
            Some(name) if self.reads_next => format!("GET {name}:{node}"),
            Some(name) => {
                self.increments += 1;
                format!("INCR {name}:{node}")
            }
        }
    }

    /// A linearizable counter never falls, and counts no increment twice.
    fn check_counter(&mut self, reply: &Value) -> Result<(), Violation> {
        let was_read = self.reads_next;
        self.reads_next = matches!(reply, Value::Integer(_));
        if self.keyspace.is_none_or(|at| !KEYSPACES[at].is_linearizable) {
            return Ok(());
        }
        let value = match reply {
            Value::Integer(value) => Some(*value),
            Value::Bulk(text) => str::from_utf8(text).ok().and_then(|text| text.parse().ok()),
            _ => None,
        };
        let lowest = if was_read { self.value } else { self.value + 1 };
        let allowed = lowest..=self.increments;
        self.value = value.filter(|value| allowed.contains(value)).ok_or_else(|| {
            Violation::new("linearizable", format!("{} returned {reply:?}, not in {allowed:?}", self.command))
        })?;
        Ok(())
    }
}

#[derive(Debug)]
struct Phase {
    topology: Topology,
    /// No commands are sent, so that the groups quiesce.
    is_idle: bool,
}

#[derive(Debug)]
pub(crate) struct ProgressWorkload {
    users: Vec<User>,
    created: usize,
    phases: Vec<Phase>,
    /// The index of the current phase.
    phase: usize,
    phase_began_ns: u64,
}

impl ProgressWorkload {
    pub(super) fn new(nodes: u64, random: &mut Random) -> ProgressWorkload {
        let mut users = vec![User { node: 1, ..User::default() }];
        for node in 1..=nodes {
            let keyspaces = (0..KEYSPACES.len()).map(Some).chain([None]);
            users.extend(keyspaces.map(|keyspace| User { node, keyspace, ..User::default() }));
        }
        let whole = |is_idle| Phase { topology: Topology::whole(nodes), is_idle };
        let mut phases = vec![whole(random.chance(400_000))];
        phases.extend([(); 2].map(|()| Phase { topology: Topology::draw(nodes, random), is_idle: false }));
        phases.push(whole(false));
        ProgressWorkload { users, created: 0, phases, phase: 0, phase_began_ns: 0 }
    }

    /// Returns the administrator's next command, if there is one.
    fn administer(&mut self, client: &mut Client<'_, ()>) -> Option<String> {
        let now_ns = client.now_ns;
        if let Some(Keyspace { name, options, .. }) = KEYSPACES.get(self.created) {
            self.phase_began_ns = now_ns;
            return Some(format!("KEYSPACE CREATE {name} {options}"));
        }
        if let Err(violation) = (1..self.users.len()).try_for_each(|at| self.check_progress(at, now_ns)) {
            client.report(violation);
        }
        if now_ns >= self.phase_began_ns + PHASE_NS {
            self.phase += 1;
            self.phase_began_ns = now_ns;
            client.controls.set_cut_links(self.phases.get(self.phase)?.topology.cuts());
        }
        None
    }

    /// A node that has just been reconnected is exempt: its commands from before may run into their timeouts.
    fn check_progress(&self, at: usize, now_ns: u64) -> Result<(), Violation> {
        let user = &self.users[at];
        let index = self.phase;
        let began_ns = self.phase_began_ns;
        let Some((phase, stalled_ns)) = self.phases.get(index).zip(user.stalled_ns) else { return Ok(()) };
        let is_served = |phase: &Phase| phase.topology.serves(user.node);
        let is_overdue = now_ns > stalled_ns.max(began_ns) + STALL_MAX_NS
            && is_served(phase)
            && is_served(&self.phases[index.saturating_sub(1)]);
        require(!is_overdue, "progress-during-partition", || {
            format!(
                "node {} has not served {} for 3 s in {:?}, which began at {} ms; last error: {:?}",
                user.node,
                user.command,
                phase.topology,
                began_ns / MILLISECOND_NS,
                user.last_error
            )
        })
    }
}

impl Workload for ProgressWorkload {
    type Purpose = ();

    fn clients(&self) -> usize {
        self.users.len()
    }

    fn act(&mut self, client: &mut Client<'_, ()>) {
        let Some(phase) = self.phases.get(self.phase) else { return };
        let command = if client.index == ADMIN {
            self.administer(client)
        } else if self.created == KEYSPACES.len() && !phase.is_idle {
            let user = &mut self.users[client.index];
            user.stalled_ns.get_or_insert(client.now_ns);
            Some(user.next_command())
        } else {
            None
        };
        let Some(command) = command else { return };
        let user = &mut self.users[client.index];
        if client.node().is_none() {
            client.connect(NodeId(user.node));
        }
        client.call((), &[&command], TIMEOUT_NS);
        user.command = command;
        user.is_waiting = true;
    }

    fn answered(&mut self, client: &mut Client<'_, ()>, (): (), answer: Answer) -> Result<(), Violation> {
        require(!answer.is_broken, "progress-during-partition", || "a node has stopped".to_owned())?;
        self.check_progress(client.index, answer.now_ns)?;
        let user = &mut self.users[client.index];
        user.is_waiting = false;
        match answer.last() {
            Value::Error(error) => user.last_error = format!("{} {}", error.code, error.message),
            _ if client.index == ADMIN => self.created += 1,
            value => {
                user.stalled_ns = None;
                user.check_counter(value)?;
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_, ()>) -> Option<u64> {
        self.phases.get(self.phase)?;
        Some(match client.index {
            _ if client.now_ns < SECOND_NS => SECOND_NS + client.random.below(SECOND_NS / 4),
            ADMIN if self.created == KEYSPACES.len() => 100 * MILLISECOND_NS,
            index if index == ADMIN || self.users[index].stalled_ns.is_some() => 50 * MILLISECOND_NS,
            _ => client.random.below(600 * MILLISECOND_NS),
        })
    }

    fn unfinished(&self) -> Option<String> {
        let is_running = self.phase < self.phases.len();
        let waiting = self.users.iter().find(|user| user.is_waiting);
        waiting.or(is_running.then_some(&self.users[ADMIN])).map(|user| format!("{user:?}"))
    }

    fn count(&self, counters: &mut Counters) {
        self.phases.iter().for_each(|phase| phase.topology.count(counters));
        counters.add("cut-while-idle", self.phases[0].is_idle.into());
    }
}
