//! The administrator: creates, alters, moves, splits and drops keyspaces through `KEYSPACE` commands, and audits them at the end.

use std::collections::VecDeque;

use keypact_resp::Value;
use keypact_simulator::{Counters, Random};

use super::history::{Outcome, field, items};
use super::keyspace::{Keyspace, KeyspacePhase, Replication};
use super::regions::geography::Geography;

/// One request. The numbers are indices of a keyspace and of a key in it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Create(usize),
    /// Asks what became of a `CREATE` that was not acknowledged.
    Inspect(usize),
    Drop(usize),
    /// A change that may be refused, with the counter of its successes.
    Change(&'static str),
    /// A request that may replace the keyspace's groups, and one that asks for its weak policy.
    Relocate(usize),
    Weaken(usize),
    /// Asks which policy is in force.
    Observe(usize),
    /// A change out of gossip would wait for ever for a node whose disk is corrupt.
    Cancel(usize),
    /// Every move must end, unless it needs a node that stays down.
    AwaitMoves,
    FinalRead(usize, usize),
    /// Every key must be listed once, however often it has moved.
    ListKeys(usize),
    Losses(usize),
    /// A deleted key must stay deleted.
    ReadDeleted(usize, usize),
    /// Nothing that was written before the `DROP` may be left.
    ReadDropped(usize, usize),
}

#[derive(Debug, Default)]
pub(super) struct Admin {
    pub(super) nodes: u64,
    pub(super) geography: Option<Geography>,
    /// Keyspaces to create before anything else.
    pub(super) wanted: Vec<Replication>,
    /// What further keyspaces may use. If this is empty, nothing is changed after the first ones.
    pub(super) replications: Vec<Replication>,
    pub(super) loses_disks: bool,
    /// No keyspace is dropped, with or without its keys.
    pub(super) never_drops: bool,
    /// The share of requests that relocate keys, in parts per million.
    pub(super) relocation_ppm: u32,
    /// The keyspace of the last request, if that may have begun a relocation.
    pub(super) relocated: Option<usize>,
    /// Each of these is repeated until its reply is satisfactory.
    pub(super) audit: Option<VecDeque<Task>>,
    pub(super) counters: Counters,
}

/// The request that advances a creation or a drop.
pub(super) fn unfinished(keyspaces: &[Keyspace]) -> Option<(Task, String)> {
    keyspaces.iter().enumerate().find_map(
        |(at, Keyspace { name, options, placement, state, .. })| match state {
            KeyspacePhase::Planned => {
                Some((Task::Create(at), format!("KEYSPACE CREATE {name} {options} {placement}")))
            }
            KeyspacePhase::Creating => Some((Task::Inspect(at), format!("KEYSPACE INFO {name}"))),
            KeyspacePhase::Dropping => Some((Task::Drop(at), format!("KEYSPACE DROP {name}"))),
            KeyspacePhase::Active | KeyspacePhase::Dropped => None,
        },
    )
}

pub(super) fn has_state(row: &Value, state: &str) -> bool {
    field(row, "state").and_then(Value::as_bytes) == Some(state.as_bytes())
}

/// Whether a row of `KEYSPACE MOVES` waits for a node. A move that waits for a scan or a backup must still end.
pub(super) fn awaits_node(row: &Value) -> bool {
    let obstacle = field(row, "obstacle").and_then(Value::as_bytes).unwrap_or_default();
    has_state(row, "blocked") && !obstacle.ends_with(b"may read the old replica")
}

impl Admin {
    /// A client's timeout, given the one for a cluster without distances.
    pub(super) fn timeout_ns(&self, local_ns: u64) -> u64 {
        self.geography.as_ref().map_or(local_ns, |geography| geography.stretch(local_ns, 12))
    }

    /// Regional options, if the cluster has regions.
    pub(super) fn draw_placement(&self, keyspace: &Keyspace, random: &mut Random) -> String {
        let draw = |geography: &Geography| geography.draw_options(None, keyspace.may_use_gossip(), random);
        self.geography.as_ref().map(draw).unwrap_or_default()
    }

    fn draw_keyspace(&self, number: usize, replication: Replication, random: &mut Random) -> Keyspace {
        let relocates = self.relocation_ppm > 0;
        let changes_later = relocates && random.chance(700_000);
        let later = changes_later.then(|| random.pick(&self.replications));
        let mut keyspace = Keyspace::draw(number, replication, later, self.loses_disks, random);
        if relocates && keyspace.contract.weak.is_none() && random.chance(300_000) {
            keyspace.begin_in_default();
        }
        keyspace.placement = self.draw_placement(&keyspace, random);
        keyspace
    }

    /// A random change.
    pub(super) fn draw(
        &mut self,
        keyspaces: &mut Vec<Keyspace>,
        now_ns: u64,
        random: &mut Random,
    ) -> Option<(Task, String)> {
        if let Some(replication) = self.wanted.pop() {
            let keyspace = self.draw_keyspace(keyspaces.len(), replication, random);
            keyspaces.push(keyspace);
            return unfinished(keyspaces);
        }
        if self.replications.is_empty() {
            return None;
        }
        let relocated = self.relocated.take();
        if let Some(at) = relocated
            && random.chance(200_000)
        {
            let command = format!("KEYSPACE ALTER {} CANCEL", keyspaces[at].name);
            return Some((Task::Change("change-cancelled"), command));
        }
        let active: Vec<usize> =
            (0..keyspaces.len()).filter(|at| keyspaces[*at].state == KeyspacePhase::Active).collect();
        let adoptable = active.iter().copied().find(|at| keyspaces[*at].is_in_default);
        let at = match adoptable {
            Some(at) if random.chance(300_000) => at,
            _ => random.pick(&active),
        };
        let keyspace = &mut keyspaces[at];
        if random.chance(self.relocation_ppm)
            && let Some((task, words)) = self.draw_relocation(at, keyspace, now_ns, random)
        {
            self.relocated = matches!(task, Task::Relocate(_) | Task::Weaken(_)).then_some(at);
            return Some((task, format!("KEYSPACE {words}")));
        }
        let name = &keyspace.name;
        let [from, to] = [(); 2].map(|()| random.between(1, self.nodes));
        let (counter, words) = match random.below(20) {
            0 if at > 0 && !keyspace.may_be_in_default && !self.never_drops => {
                keyspace.state = KeyspacePhase::Dropping;
                keyspace.dropped_ns = now_ns;
                self.wanted.push(random.pick(&self.replications));
                return unfinished(keyspaces);
            }
            1..=6 if keyspace.is_ranged && keyspace.contract.weak.is_none() => {
                ("split", format!("SPLIT {name} {}", keyspace.draw_point(random)))
            }
            1..=8 | 15 if self.geography.is_some() => {
                ("regions-altered", format!("ALTER {name} {}", self.draw_placement(keyspace, random)))
            }
            9 | 10 => {
                // Of two replicas, one lost disk is no minority.
                let fewest = if self.loses_disks { 3 } else { 2 };
                let replicas = random.between(fewest, self.nodes.min(4));
                ("replicas-altered", format!("ALTER {name} REPLICAS {replicas}"))
            }
            11 | 12 => ("manual-failover", format!("FAILOVER {name}")),
            13 => ("rebalanced", "REBALANCE".to_owned()),
            14 if self.nodes > 4 => ("drained", format!("DRAIN 1 {}", random.pick(&["", "CANCEL"]))),
            _ => ("move-accepted", format!("MOVE {name} {} {from} {to}", random.pick(&[0, 0, 1]))),
        };
        Some((Task::Change(counter), format!("KEYSPACE {words}")))
    }

    /// The next request of the audit; `None` when it is complete.
    pub(super) fn next_audit(&mut self, keyspaces: &[Keyspace]) -> Option<(Task, String)> {
        let tasks = self.audit.get_or_insert_with(|| plan_audit(keyspaces, self.loses_disks));
        let task = *tasks.front()?;
        let command = match task {
            Task::FinalRead(at, key) | Task::ReadDropped(at, key) => keyspaces[at].keys[key].read_command(),
            Task::ListKeys(at) => format!("KEYS {}:k?", keyspaces[at].name),
            Task::Losses(at) => format!("KEYSPACE LOSSES {}", keyspaces[at].name),
            Task::ReadDeleted(at, key) => format!("EXISTS {}", keyspaces[at].removals[key].key),
            Task::Cancel(at) => format!("KEYSPACE ALTER {} CANCEL", keyspaces[at].name),
            Task::AwaitMoves => "KEYSPACE MOVES".to_owned(),
            other => unreachable!("{other:?} is not part of the audit"),
        };
        Some((task, command))
    }

    fn advance_audit(&mut self) {
        if let Some(tasks) = &mut self.audit {
            tasks.pop_front();
        }
    }

    pub(super) fn answered(&mut self, task: Task, reply: &Value, keyspaces: &mut [Keyspace], now_ns: u64) {
        let is_error = matches!(reply, Value::Error(_));
        let is_unknown =
            matches!(reply, Value::Error(error) if error.message.starts_with("no such keyspace"));
        let is_definite = !matches!(reply, Value::Error(error) if error.code != "ERR");
        match task {
            Task::Create(at) | Task::Inspect(at) if reply.is_ok() || has_state(reply, "active") => {
                keyspaces[at].state = KeyspacePhase::Active;
                self.counters.add("keyspace-created", 1);
            }
            Task::Create(at) => {
                keyspaces[at].state = KeyspacePhase::Creating;
                if matches!(reply, Value::Error(error) if error.message.starts_with("SURVIVE")) {
                    keyspaces[at].placement.clear();
                }
            }
            Task::Inspect(at) if is_unknown => keyspaces[at].state = KeyspacePhase::Planned,
            Task::Drop(at) if reply.is_ok() || is_unknown => {
                keyspaces[at].state = KeyspacePhase::Dropped;
                self.counters.add("keyspace-dropped", 1);
            }
            Task::Change(counter) => self.counters.add(counter, u64::from(!is_error)),
            Task::Relocate(at) => {
                keyspaces[at].is_in_default |= is_unknown && keyspaces[at].may_be_in_default
            }
            Task::Weaken(at) if is_definite => keyspaces[at].contract.weakening_answered(),
            Task::Observe(at) => keyspaces[at].contract.observe(reply, now_ns),
            Task::Cancel(_) if is_definite => self.advance_audit(),
            _ if !is_error && passes_audit(task, reply, keyspaces) => self.advance_audit(),
            _ => {}
        }
    }
}

fn plan_audit(keyspaces: &[Keyspace], loses_disks: bool) -> VecDeque<Task> {
    let may_be_blocked =
        |at: &usize| loses_disks && keyspaces[*at].contract.may_have_been(Replication::Gossip);
    let cancels = (0..keyspaces.len()).filter(may_be_blocked).map(Task::Cancel);
    let mut tasks: VecDeque<Task> = cancels.chain([Task::AwaitMoves]).collect();
    for (at, keyspace) in keyspaces.iter().enumerate() {
        let keys = 0..keyspace.keys.len();
        if keyspace.state == KeyspacePhase::Dropped {
            tasks.extend(keys.map(|key| Task::ReadDropped(at, key)));
            continue;
        }
        tasks.extend(keys.map(|key| Task::FinalRead(at, key)));
        let may_lose = keyspace.contract.may_have_been(Replication::Asynchronous);
        let deleted =
            (0..keyspace.removals.len()).filter(|key| keyspace.removals[*key].is_deleted && !may_lose);
        tasks.extend(deleted.map(|key| Task::ReadDeleted(at, key)));
        tasks.push_back(if may_lose { Task::Losses(at) } else { Task::ListKeys(at) });
    }
    tasks
}

/// Whether the reply is satisfactory. That of `KEYSPACE LOSSES` is kept for the judgement.
fn passes_audit(task: Task, reply: &Value, keyspaces: &mut [Keyspace]) -> bool {
    match task {
        Task::AwaitMoves => items(reply).is_some_and(|rows| rows.iter().all(awaits_node)),
        // A gossip replica may need more time.
        Task::FinalRead(at, key) => {
            !keyspaces[at].contract.may_have_been(Replication::Gossip)
                || keyspaces[at].keys[key].missing().is_empty()
        }
        Task::ListKeys(at) => {
            let listed = if let Value::Bulks(keys) = reply {
                Some(keys.len())
            } else {
                items(reply).map(<[Value]>::len)
            };
            listed == Some(keyspaces[at].keys.len())
        }
        Task::ReadDeleted(..) => *reply == Value::Integer(0),
        Task::Losses(at) => {
            keyspaces[at].losses = reply.clone();
            true
        }
        Task::ReadDropped(at, key) => {
            // A write that overlapped the drop may have gone to `default`.
            let key = keyspaces[at].keys[key].until(keyspaces[at].dropped_ns);
            let late: Vec<u64> = key
                .operations
                .iter()
                .filter(|op| op.outcome == Outcome::Unknown)
                .filter_map(|op| op.element)
                .collect();
            let Some(Outcome::Read(size, elements)) = key.outcome(false, reply) else { return false };
            size <= late.len() as u64 && elements.iter().all(|element| late.contains(element))
        }
        Task::Create(_) | Task::Inspect(_) | Task::Drop(_) | Task::Change(_) => false,
        Task::Relocate(_) | Task::Weaken(_) | Task::Observe(_) | Task::Cancel(_) => false,
    }
}
