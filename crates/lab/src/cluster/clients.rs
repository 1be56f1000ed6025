//! The clients of preset `cluster`. Client 0 is the administrator, who creates, alters, moves, splits and drops keyspaces of every
//! replication. The others send pipelines of reads and writes to any node.
//!
//! | keyspace | judged by |
//! |---|---|
//! | any | reads show only writes that were sent and not refused, once each; replicas converge; a drop leaves nothing |
//! | Raft, chain, leader-follower with `ACKS 1` | linearizability, and the order of each connection |
//! | leader-follower with `ACKS 0` | every lost write is covered by `KEYSPACE LOSSES` |
//! | gossip | every acknowledged write reaches every replica |
//!
//! A keyspace whose replication changes is judged as [`contract`](super::contract) describes.
//! As a control, asynchronous histories also go to the linearizability check, which must reject some of them.

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::admin::{Admin, Task, unfinished};
use super::history::{Operation, SCRIPT};
use super::keyspace::{Keyspace, KeyspacePhase, Replication};
use super::removals;
use super::swarm::plan::Plan;
use crate::clients::{self, Answer, Driver, Workload, require};

type Client<'a> = clients::Client<'a, Vec<Awaited>>;
/// Commands, each with what its reply belongs to.
type Pipeline = Vec<(String, Awaited)>;

const ADMIN: usize = 0;
/// After some requests for a relocation, this client writes to that keyspace without long pauses. Otherwise few writes would meet the
/// end of a copy, or a fence.
const BURST_CLIENT: usize = 1;
const BURST_NS: u64 = 1_200 * MILLISECOND_NS;
const BURST_THINK_NS_MAX: u64 = 8 * MILLISECOND_NS;
const BURSTS_MAX: u32 = 3;
/// A connection is given up after waiting this long.
const TIMEOUT_NS: u64 = 2 * SECOND_NS;

#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) clients: u32,
    /// The longest pipeline.
    pub(super) pipeline: u64,
    /// The longest pause between two pipelines.
    pub(super) think_max_ns: u64,
    /// The longest pause between two changes by the administrator.
    pub(super) admin_max_ns: u64,
}

/// What a reply belongs to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Awaited {
    /// Indices of the keyspace, the key and the operation.
    operation: Option<(usize, usize, usize)>,
    /// Indices of the keyspace and the short-lived key.
    removal: Option<(usize, usize, removals::Step)>,
    task: Option<Task>,
}

#[derive(Clone, Copy, Debug)]
struct Burst {
    keyspace: usize,
    until_ns: u64,
}

#[derive(Debug)]
pub(crate) struct ClusterWorkload {
    pace: Pace,
    admin: Admin,
    pub(super) keyspaces: Vec<Keyspace>,
    elements: u64,
    calls_in_flight: usize,
    latest_burst: Option<Burst>,
    bursts: u32,
    /// When the faults ended.
    healed_ns: Option<u64>,
    /// The administrator's last request, and its reply.
    last_request: String,
    last_reply: Option<Value>,
}

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (Driver<ClusterWorkload>, ()) {
    let mut admin = plan.admin();
    random.shuffle(&mut admin.replications);
    // It begins with keyspaces of at least two of them.
    let first_wanted = random.index(admin.replications.len() - 1);
    admin.wanted = admin.replications[first_wanted..].to_vec();
    admin.relocation_ppm = super::draw_relocation_ppm(random);
    let pace = Pace {
        clients: random.between(3, 8) as u32,
        pipeline: random.pick(&[1, 3, 6]),
        think_max_ns: random.pick(&[60, 150, 600]) * MILLISECOND_NS,
        admin_max_ns: random.pick(&[100, 400, 2_000]) * MILLISECOND_NS,
    };
    (Driver::new(ClusterWorkload::new(pace, admin, vec![Keyspace::initial()])), ())
}

impl ClusterWorkload {
    pub(super) fn new(pace: Pace, admin: Admin, keyspaces: Vec<Keyspace>) -> ClusterWorkload {
        ClusterWorkload {
            pace,
            admin,
            keyspaces,
            elements: 0,
            calls_in_flight: 0,
            latest_burst: None,
            bursts: 0,
            healed_ns: None,
            last_request: String::new(),
            last_reply: None,
        }
    }

    /// The keys that may be used now: all active ones, and after the faults those that have not taken a write since.
    fn open_keys(&self) -> Vec<(usize, usize)> {
        let mut open = Vec::new();
        for (at, keyspace) in
            self.keyspaces.iter().enumerate().filter(|(_, keyspace)| keyspace.state == KeyspacePhase::Active)
        {
            for (index, key) in keyspace.keys.iter().enumerate() {
                let is_recent =
                    |op: &&Operation| self.healed_ns.is_some_and(|healed_ns| op.invoked_ns >= healed_ns);
                if !key.operations.iter().rev().take_while(is_recent).any(Operation::is_acknowledged) {
                    open.push((at, index));
                }
            }
        }
        open
    }

    fn record(&mut self, client: &Client<'_>, (at, key): (usize, usize), element: Option<u64>) -> Awaited {
        let operations = &mut self.keyspaces[at].keys[key].operations;
        operations.push(Operation::begin(client, element));
        Awaited { operation: Some((at, key, operations.len() - 1)), ..Awaited::default() }
    }

    fn draw_removal(&mut self, at: usize, random: &mut Random) -> Option<(String, Awaited)> {
        let keyspace = &mut self.keyspaces[at];
        let has_field_expiry = !keyspace.may_use_gossip();
        let (index, step, command) =
            removals::draw(&keyspace.name, has_field_expiry, &mut keyspace.removals, random)?;
        Some((command, Awaited { removal: Some((at, index, step)), ..Awaited::default() }))
    }

    fn draw_pipeline(&mut self, client: &mut Client<'_>) -> Pipeline {
        let open = self.open_keys();
        let mut pipeline = Vec::new();
        if open.is_empty() {
            return pipeline;
        }
        let keys = [(); 2].map(|()| client.random.pick(&open));
        if self.healed_ns.is_none() && client.random.chance(500_000) {
            let (at, _) = keys[0];
            pipeline.extend(self.draw_removal(at, client.random));
        }
        for _ in 0..client.random.between(1, self.pace.pipeline) {
            let (at, index) = client.random.pick(&keys);
            self.elements += 1;
            let is_write = self.healed_ns.is_some() || client.random.chance(600_000);
            let element = is_write.then_some(self.elements);
            let awaited = self.record(client, (at, index), element);
            let key = &self.keyspaces[at].keys[index];
            let is_strong = self.keyspaces[at].contract.weak.is_none();
            let command = element.map_or_else(|| key.read_command(), |element| key.write_command(element));
            let ignored = |command: String| (command, Awaited::default());
            match client.random.below(10) {
                0 if is_write => {
                    pipeline.extend([
                        ignored("MULTI".to_owned()),
                        ignored(command),
                        ("EXEC".to_owned(), awaited),
                    ]);
                }
                1 if is_strong => pipeline.push((format!("EVAL {SCRIPT} 1 {} {command}", key.name), awaited)),
                2 if is_strong && let Some(rewrite) = key.rewrite_command() => {
                    pipeline.extend([ignored(rewrite), (command, awaited)]);
                }
                _ => pipeline.push((command, awaited)),
            }
        }
        pipeline
    }

    /// The keyspace that this client writes to in a burst.
    fn burst_keyspace(&self, client: usize, now_ns: u64) -> Option<usize> {
        let Burst { keyspace, until_ns } = self.latest_burst?;
        let is_running = now_ns < until_ns && self.healed_ns.is_none();
        let is_active = self.keyspaces[keyspace].state == KeyspacePhase::Active;
        (client == BURST_CLIENT && is_running && is_active).then_some(keyspace)
    }

    fn draw_write(&mut self, client: &mut Client<'_>, at: usize) -> Pipeline {
        let index = client.random.index(self.keyspaces[at].keys.len());
        self.elements += 1;
        let awaited = self.record(client, (at, index), Some(self.elements));
        vec![(self.keyspaces[at].keys[index].write_command(self.elements), awaited)]
    }

    fn next_task(&mut self, now_ns: u64, random: &mut Random) -> Option<(Task, String)> {
        let is_quiet = self.open_keys().is_empty() && self.calls_in_flight == 0;
        unfinished(&self.keyspaces).or_else(|| match self.healed_ns {
            None => self.admin.draw(&mut self.keyspaces, now_ns, random),
            Some(_) if is_quiet => self.admin.next_audit(&self.keyspaces),
            Some(_) => None,
        })
    }

    fn administer(&mut self, client: &mut Client<'_>) -> Pipeline {
        let now_ns = client.now_ns;
        let Some((task, command)) = self.next_task(now_ns, client.random) else { return Vec::new() };
        let awaited = match task {
            Task::FinalRead(at, key) => self.record(client, (at, key), None),
            _ => Awaited::default(),
        };
        if let Task::Relocate(at) = task
            && self.bursts < BURSTS_MAX
            && self.burst_keyspace(BURST_CLIENT, now_ns).is_none()
            && self.keyspaces[at].contract.was_always_linearizable()
        {
            self.latest_burst = Some(Burst { keyspace: at, until_ns: now_ns + BURST_NS });
            self.bursts += 1;
            let start_ns = now_ns + client.random.between(1, BURST_THINK_NS_MAX);
            client.wake(BURST_CLIENT, start_ns);
        }
        self.last_request.clone_from(&command);
        self.last_reply = None;
        vec![(command, Awaited { task: Some(task), ..awaited })]
    }

    fn take_reply(&mut self, awaited: Awaited, reply: Value, now_ns: u64) -> Result<(), Violation> {
        if let Some((at, key, index)) = awaited.operation {
            let Keyspace { state, keys, .. } = &mut self.keyspaces[at];
            let is_expected = keys[key].finish(index, &reply, now_ns).is_some();
            require(is_expected || *state != KeyspacePhase::Active, "expected-reply", || {
                format!("{:?} on key {} got the reply {reply:?}", keys[key].operations[index], keys[key].name)
            })?;
        }
        if let Some((at, index, step)) = awaited.removal
            && self.keyspaces[at].state == KeyspacePhase::Active
        {
            let keyspace = &mut self.keyspaces[at];
            // Every keyspace records the reply, but a weak one may contradict itself.
            let verdict = keyspace.removals[index].answered(step, &reply);
            if keyspace.contract.was_always_linearizable() {
                verdict?;
            }
        }
        if let Some(task) = awaited.task {
            self.admin.answered(task, &reply, &mut self.keyspaces, now_ns);
            self.last_reply = Some(reply);
        }
        Ok(())
    }

    fn is_audited(&self) -> bool {
        self.admin.audit.as_ref().is_some_and(|tasks| tasks.is_empty())
    }
}

impl Workload for ClusterWorkload {
    type Purpose = Vec<Awaited>;

    fn clients(&self) -> usize {
        self.pace.clients as usize + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        client.connect_anywhere(100_000);
        let pipeline = match self.burst_keyspace(client.index, client.now_ns) {
            Some(at) => self.draw_write(client, at),
            None if client.index == ADMIN => self.administer(client),
            None => self.draw_pipeline(client),
        };
        if !pipeline.is_empty() {
            let (commands, awaited): (Vec<String>, _) = pipeline.into_iter().unzip();
            self.calls_in_flight += 1;
            client.call(awaited, &commands, self.admin.timeout_ns(TIMEOUT_NS));
        }
    }

    fn answered(
        &mut self,
        _: &mut Client<'_>,
        awaited: Vec<Awaited>,
        answer: Answer,
    ) -> Result<(), Violation> {
        self.calls_in_flight -= 1;
        let mut replies = awaited.into_iter().zip(answer.replies).zip(answer.returned_ns);
        replies.try_for_each(|((awaited, reply), returned_ns)| self.take_reply(awaited, reply, returned_ns))
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let pause_max_ns = match client.index {
            _ if self.healed_ns.is_some() => 20 * MILLISECOND_NS,
            ADMIN if !self.admin.wanted.is_empty() => 20 * MILLISECOND_NS,
            ADMIN => self.pace.admin_max_ns,
            index if self.burst_keyspace(index, client.now_ns).is_some() => BURST_THINK_NS_MAX,
            _ => self.pace.think_max_ns,
        };
        Some(client.random.between(1, pause_max_ns))
    }

    fn heal(&mut self, now_ns: u64) {
        self.healed_ns = Some(now_ns);
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_audited()).then(|| match self.open_keys().first().map(|(at, _)| &self.keyspaces[*at]) {
            Some(keyspace) => format!("writes to {} ({})", keyspace.name, keyspace.options),
            None => format!("{}, whose last reply was {:?}", self.last_request, self.last_reply),
        })
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        self.keyspaces.iter().try_for_each(|keyspace| {
            let named = |found: Violation| Violation {
                detail: format!("({}) {}", keyspace.options, found.detail),
                ..found
            };
            keyspace.judge().map_err(named)
        })
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.admin.counters);
        for keyspace in &self.keyspaces {
            let used = keyspace.keys.iter().filter(|key| !key.operations.is_empty());
            counters.add(crate::clients::HISTORY_CHECKED, used.count() as u64);
            let operations = keyspace.keys.iter().flat_map(|key| &key.operations);
            counters.add(
                keyspace.replication.counter(),
                operations.filter(|op| op.is_acknowledged()).count() as u64,
            );
        }
        for removal in self.keyspaces.iter().flat_map(|keyspace| &keyspace.removals) {
            counters.add(if removal.expires { "key-expired" } else { "key-deleted" }, removal.is_gone.into());
            counters.add("field-expired", (removal.is_hash && removal.is_gone).into());
        }
        if !self.is_audited() {
            return;
        }
        let is_asynchronous = |keyspace: &&Keyspace| {
            keyspace.state == KeyspacePhase::Active && keyspace.replication == Replication::Asynchronous
        };
        for keyspace in self.keyspaces.iter().filter(is_asynchronous) {
            counters.add(
                "asynchronous-write-lost",
                keyspace.keys.iter().map(|key| key.missing().len() as u64).sum(),
            );
            counters.add("asynchronous-not-linearizable", u64::from(keyspace.check_linearizable().is_err()));
        }
    }
}
