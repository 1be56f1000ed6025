//! Writes and reads wherever a cue points, and reads at every node as soon as any reply has shown a new write.
//!
//! No probe waits for another: each node has a pool of connections, so the calls that a change holds up do not delay the next ones.

use std::collections::BTreeSet;

use keypact_node::Node;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::cues::{Cue, Event};
use super::forms::{self, Form, Word};
use super::ledger::{ID_BYTES, Ledger, Promise};
use super::{KEYSPACES, POLL_NS, expand, take_new_cues, words};
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::stage::{Shared, Stage, is_uncertain};
use crate::cluster::swarm::workloads::{COMMAND_TIMEOUT_MS, Resends};

type Client<'a> = clients::Client<'a, ()>;

pub(super) const COUNTERS: [&str; 4] =
    [READ_CHECKED, FOLLOWER_READ_CHECKED, REPEAT_CHECKED, STALENESS_BOUNDED];
const READ_CHECKED: &str = "aimed-read-checked";
const FOLLOWER_READ_CHECKED: &str = "aimed-follower-read-checked";
const REPEAT_CHECKED: &str = "aimed-repeat-checked";
const STALENESS_BOUNDED: &str = "aimed-staleness-bounded";
pub(super) const ISOLATED_READ_CHECKED: &str = "aimed-isolated-read-checked";
pub(super) const REFUSED_BY_STOP: &str = "aimed-write-refused-by-stop";

/// Each keyspace has two keys, on either side of any split.
pub(super) const KEYS: usize = 2 * KEYSPACES;
const CONNECTIONS_PER_NODE: usize = 48;
/// Writes take only the first connections of a node, so that a node that holds them all still gets reads.
const WRITING_CONNECTIONS: usize = 16;
/// The chance of a write at each poll, without any cue.
const UNPROMPTED_PPM: u32 = 4_000;
const MAX_STALENESS_MS: u64 = 300;
/// The writes that surround a fault are spread over this time.
const VOLLEY_MS: u64 = 30;

pub(super) fn key_name(stage: &Stage, key: usize) -> String {
    let site = stage.site(key / 2);
    // The keys of a keyspace take the first and the last position, so any split separates them.
    let position = 3 * (key as u64 % 2);
    stage.stem(site, position, &format!("aimed{key}"))
}

#[derive(Clone, Debug)]
struct Probe {
    form: Form,
    keys: [usize; 2],
    /// The write that it makes or repeats, or that its session token covers.
    id: Option<usize>,
    word: String,
    is_repeat: bool,
    is_at_isolated_node: bool,
}

impl Probe {
    fn new(form: Form, key: usize, random: &mut Random) -> Probe {
        let other = (key + 1 + random.index(KEYS - 1)) % KEYS;
        Probe {
            form,
            keys: [key, other],
            id: None,
            word: String::new(),
            is_repeat: false,
            is_at_isolated_node: false,
        }
    }
}

#[derive(Clone, Default)]
struct Connection {
    /// What it is about to send, or has in flight.
    probe: Option<Probe>,
    acknowledged: Vec<usize>,
}

/// The last client watches the cues. The others are the connections, node by node.
pub(super) struct Probes {
    stage: Shared,
    ledger: Ledger,
    connections: Vec<Connection>,
    next_cue: usize,
    /// The writes with `ONCE`.
    repeatable: Vec<Probe>,
    /// The keyspace that is to get a `MAXSTALENESS`, and since when it has one.
    bounded_keyspace: Option<usize>,
    bounded_since_ns: Option<u64>,
    /// The keys that need a final read.
    unread: BTreeSet<usize>,
    /// The node that was last isolated, with each key whose next write it has yet to be asked for.
    isolated: BTreeSet<(NodeId, usize)>,
    /// Whether writes within one partition must also keep the property `no-early-uncertain` of [`Resends`].
    checks_uncertainty: bool,
}

impl Probes {
    pub(super) fn new(stage: Shared, random: &mut Random) -> Probes {
        let connections = vec![Connection::default(); stage.borrow().nodes as usize * CONNECTIONS_PER_NODE];
        Probes {
            stage,
            ledger: Ledger::default(),
            connections,
            next_cue: 0,
            repeatable: Vec::new(),
            bounded_keyspace: random.chance(500_000).then(|| random.index(KEYSPACES)),
            bounded_since_ns: None,
            unread: (0..KEYS).collect(),
            isolated: BTreeSet::new(),
            checks_uncertainty: false,
        }
    }

    pub(super) fn checking_uncertainty(self) -> Probes {
        Probes { checks_uncertainty: true, ..self }
    }

    fn any_node(&self, random: &mut Random) -> NodeId {
        NodeId(random.between(1, self.stage.borrow().nodes))
    }

    /// Has an idle connection send the probe at a random time within `within_ms`. Without one, the probe is left out.
    fn schedule(&mut self, client: &mut Client<'_>, node: NodeId, probe: Probe, within_ms: u64) {
        let first = (node.0 as usize - 1) * CONNECTIONS_PER_NODE;
        let count = if probe.form.has("$id") { WRITING_CONNECTIONS } else { CONNECTIONS_PER_NODE };
        if let Some(index) = (first..first + count).find(|index| self.connections[*index].probe.is_none()) {
            self.connections[index].probe = Some(probe);
            let at_ns = client.now_ns + client.random.between(1, 1 + within_ms * MILLISECOND_NS);
            client.wake(index, at_ns);
        }
    }

    fn read(&mut self, client: &mut Client<'_>, node: NodeId, key: usize, within_ms: u64) {
        let form = if client.random.chance(600_000) { forms::GET } else { client.random.pick(forms::READS) };
        let probe = Probe::new(form, key, client.random);
        self.schedule(client, node, probe, within_ms);
    }

    fn write(&mut self, client: &mut Client<'_>, node: NodeId, key: usize, within_ms: u64) {
        let form =
            if client.random.chance(250_000) { forms::APPEND } else { client.random.pick(forms::WRITES) };
        let probe = Probe::new(form, key, client.random);
        self.schedule(client, node, probe, within_ms);
    }

    /// Writes every key at the other nodes.
    fn write_without(&mut self, client: &mut Client<'_>, isolated: NodeId) {
        let nodes = (1..=self.stage.borrow().nodes).map(NodeId);
        let others: Vec<NodeId> = nodes.filter(|node| *node != isolated).collect();
        self.isolated = (0..KEYS).map(|key| (isolated, key)).collect();
        for key in 0..KEYS {
            let node = client.random.pick(&others);
            self.write(client, node, key, VOLLEY_MS);
        }
    }

    /// Reads the key with each other one, because an isolated node can answer only if it has led the partitions of both.
    fn read_at_isolated(&mut self, client: &mut Client<'_>, node: NodeId, key: usize) {
        for other in (0..KEYS).filter(|other| *other != key) {
            let form = client.random.pick(forms::SNAPSHOTS);
            let read = Probe::new(form, key, client.random);
            self.schedule(client, node, Probe { keys: [key, other], is_at_isolated_node: true, ..read }, 0);
        }
    }

    /// Writes both keys of a keyspace twice at every node.
    fn write_everywhere(&mut self, client: &mut Client<'_>, keyspace: usize) {
        let nodes = self.stage.borrow().nodes;
        for node in (1..=nodes).map(NodeId) {
            for side in [0, 0, 1, 1] {
                self.write(client, node, 2 * keyspace + side, VOLLEY_MS);
            }
        }
    }

    fn follow(&mut self, client: &mut Client<'_>, Cue { event, node, keyspace }: Cue) {
        let key = 2 * keyspace + client.random.index(2);
        let (reads_within_ms, writes_within_ms): (&[u64], &[u64]) = match event {
            Event::Leads => (&[0, 3], &[0, 15]),
            Event::EndsChain => (&[3, 6, 12], &[20]),
            Event::Relocates => (&[0], &[2]),
            Event::Struck => (&[], &[2, 2]),
            Event::Follows => (&[0], &[]),
            Event::Prepared => return,
            Event::Isolated => return self.write_without(client, node),
            Event::Panics => return self.write_everywhere(client, keyspace),
        };
        for within_ms in reads_within_ms {
            let key = 2 * keyspace + client.random.index(2);
            self.read(client, node, key, *within_ms);
        }
        let is_local = matches!(event, Event::Leads | Event::Relocates);
        for within_ms in writes_within_ms {
            let node = if is_local { node } else { self.any_node(client.random) };
            self.write(client, node, key, *within_ms);
        }
        if is_local && let Some(repeat) = self.repeatable.iter().rfind(|probe| probe.keys[0] == key) {
            self.schedule(client, node, repeat.clone(), 5);
        }
    }

    fn poll(&mut self, client: &mut Client<'_>) {
        if client.is_healed() {
            if self.connections.iter().all(|connection| connection.probe.is_none()) {
                for key in self.unread.clone() {
                    let node = self.any_node(client.random);
                    self.read(client, node, key, 20);
                }
            }
            return;
        }
        if let Some(keyspace) = self.bounded_keyspace
            && self.bounded_since_ns.is_none()
        {
            let stage = self.stage.borrow();
            let request =
                format!("KEYSPACE ALTER {} MAXSTALENESS {MAX_STALENESS_MS}", stage.keyspaces[keyspace].name);
            return stage.call(client, 0, (), &[request], 0);
        }
        let cues = take_new_cues(&self.stage.borrow(), &mut self.next_cue);
        for cue in cues {
            self.follow(client, cue);
        }
        if client.random.chance(UNPROMPTED_PPM) {
            let node = self.any_node(client.random);
            let key = client.random.index(KEYS);
            self.write(client, node, key, 0);
        }
    }

    fn send(&mut self, client: &mut Client<'_>, mut probe: Probe) {
        if client.node().is_none() {
            client.connect(NodeId((client.index / CONNECTIONS_PER_NODE + 1) as u64));
            self.connections[client.index].acknowledged.clear();
        }
        if probe.form.has("$id") && !probe.is_repeat {
            let written = (0..2).filter(|at| probe.form.words.contains(&Word::Length(*at)));
            probe.id = Some(self.ledger.begin(written.map(|at| probe.keys[at]), client.now_ns));
            if probe.form.has("ONCE") {
                self.repeatable.push(Probe { is_repeat: true, ..probe.clone() });
            }
            // This read may reveal the write while some replicas or partitions still lack it.
            let node = self.any_node(client.random);
            let within_ms = if probe.form.has("$b") { 12 } else { 4 };
            self.read(client, node, probe.keys[0], within_ms);
        }
        let stage = self.stage.borrow();
        let [a, b] = probe.keys.map(|key| key_name(&stage, key));
        let id = format!("{:0ID_BYTES$}", probe.id.unwrap_or(0));
        let commands =
            expand(probe.form.template, &[("$a", &a), ("$b", &b), ("$id", &id), ("$word", &probe.word)]);
        stage.call(client, 0, (), &commands, COMMAND_TIMEOUT_MS);
        self.connections[client.index].probe = Some(probe);
    }

    /// Reads a write's keys at every node, if this is the first reply to show it.
    fn spread(&mut self, client: &mut Client<'_>, id: usize) {
        let nodes = self.stage.borrow().nodes;
        for key in self.ledger.make_known(id, client.now_ns) {
            self.unread.insert(key);
            for node in (1..=nodes).map(NodeId) {
                self.read(client, node, key, 0);
                if self.isolated.remove(&(node, key)) {
                    self.read_at_isolated(client, node, key);
                }
            }
        }
    }

    fn check_read(
        &mut self,
        client: &mut Client<'_>,
        form: Form,
        key: usize,
        value: &str,
        sent_ns: u64,
    ) -> Result<Vec<usize>, Violation> {
        let is_linearizable = !form.has("READONLY") || form.has("LATEST");
        let is_bounded = self.bounded_keyspace == Some(key / 2)
            && self.bounded_since_ns.is_some_and(|at_ns| at_ns < sent_ns);
        let promise = Promise {
            known_before_ns: if is_linearizable { sent_ns } else { 0 },
            acknowledged_before_ns: if is_bounded {
                sent_ns.saturating_sub(MAX_STALENESS_MS * MILLISECOND_NS)
            } else {
                0
            },
            own: &self.connections[client.index].acknowledged,
        };
        let ids = self.ledger.read(key, value, &promise)?;
        let counter = if is_linearizable { READ_CHECKED } else { FOLLOWER_READ_CHECKED };
        self.stage.borrow_mut().counters.add(counter, 1);
        if is_linearizable {
            // This comes first, because a write that the read reveals makes its keys unread again.
            if client.is_healed() {
                self.unread.remove(&key);
            }
            for id in &ids {
                self.spread(client, *id);
            }
        }
        Ok(ids)
    }

    /// Checks an answer without errors, and schedules the probes that it makes possible.
    fn check(&mut self, client: &mut Client<'_>, probe: &Probe, answer: &Answer) -> Result<(), Violation> {
        let Probe { form, keys, id, .. } = *probe;
        let words = words(&answer.replies);
        require(words.len() == form.words.len(), "expected-reply", || {
            "the number of values is wrong".to_owned()
        })?;
        if let Some(id) = id
            && form.has("SESSION SET")
        {
            // The token obliges this connection to show the write, as if it had made it.
            self.connections[client.index].acknowledged.push(id);
        }
        let mut contents = [None, None];
        for (meaning, word) in form.words.iter().zip(words) {
            match *meaning {
                Word::Length(at) => {
                    let id = id.expect("a write has a number");
                    let is_early = contents[at].as_ref().is_some_and(|ids: &Vec<usize>| ids.contains(&id));
                    require(!is_early, "connection-order", || "a read shows the write behind it".to_owned())?;
                    self.ledger.acknowledge(id, keys[at], &word, client.now_ns)?;
                    self.connections[client.index].acknowledged.push(id);
                    self.spread(client, id);
                }
                Word::Contents(at) => {
                    contents[at] = Some(self.check_read(client, form, keys[at], &word, answer.sent_ns)?)
                }
                Word::Token => {
                    let nodes = self.stage.borrow().nodes;
                    let read = Probe { form: forms::SESSION_READ, word, ..probe.clone() };
                    for node in (1..=nodes).map(NodeId) {
                        self.schedule(client, node, read.clone(), 0);
                    }
                }
                Word::Popped if word != "nil" => {
                    let node = self.any_node(client.random);
                    self.schedule(client, node, Probe { form: forms::ADD_AGAIN, word, ..probe.clone() }, 0);
                }
                Word::Added => {
                    require(word == "1", "fresh-read", || "a set still has a popped member".to_owned())?
                }
                Word::Popped | Word::Unchecked => {}
            }
        }
        self.stage.borrow_mut().counters.add(REPEAT_CHECKED, probe.is_repeat.into());
        self.stage.borrow_mut().counters.add(ISOLATED_READ_CHECKED, probe.is_at_isolated_node.into());
        match &contents {
            [Some(a), Some(b)] => self.ledger.check_snapshot(keys, [a, b]),
            _ => Ok(()),
        }
    }

    /// Takes the answer to the request for a `MAXSTALENESS`.
    fn take_staleness_answer(&mut self, answer: &Answer, now_ns: u64) {
        let is_accepted = answer.last().is_ok();
        if !is_accepted {
            // Another change of the keyspace may have been in the way.
            self.bounded_keyspace = None;
        }
        self.bounded_since_ns = Some(now_ns);
        self.stage.borrow_mut().counters.add(STALENESS_BOUNDED, is_accepted.into());
    }

    fn take_failure(&mut self, client: &mut Client<'_>, probe: &Probe, answer: &Answer) {
        let Some((id, index)) = probe.id.zip(probe.form.write_index()) else { return };
        let reply = &answer.replies[index];
        if probe.form.has("ONCE") {
            // Another copy may be applied, whatever became of this one.
            let node = self.any_node(client.random);
            self.schedule(client, node, Probe { is_repeat: true, ..probe.clone() }, 50);
        } else if let Value::Error(error) = reply
            && !is_uncertain(reply)
        {
            self.ledger.refuse(id);
            self.stage
                .borrow_mut()
                .counters
                .add(REFUSED_BY_STOP, error.message.starts_with("STOPPED").into());
        }
    }
}

impl Workload for Probes {
    type Purpose = ();

    fn clients(&self) -> usize {
        self.connections.len() + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        match self.connections.get(client.index) {
            Some(connection) => {
                let probe = connection.probe.clone().expect("only a probe wakes a connection");
                self.send(client, probe);
            }
            None => self.poll(client),
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), mut answer: Answer) -> Result<(), Violation> {
        let Some(probe) = self.connections.get(client.index).and_then(|connection| connection.probe.clone())
        else {
            self.take_staleness_answer(&answer, client.now_ns);
            return Ok(());
        };
        if self.checks_uncertainty && !probe.form.has("$b") {
            Resends::check_errors(&self.stage.borrow(), &answer)?;
        }
        let has_succeeded = self.stage.borrow().screen(&[], &mut answer)?;
        if has_succeeded {
            self.check(client, &probe, &answer).map_err(|Violation { property, detail }| {
                Violation::new(property, format!("{detail}; {probe:?} got {:?}", words(&answer.replies)))
            })?;
        } else {
            self.take_failure(client, &probe, &answer);
        }
        self.connections[client.index].probe = None;
        if probe.form.has("SESSION SET") || (!has_succeeded && probe.form.has("READONLY")) {
            // The next probe must not inherit the connection's mode.
            client.disconnect();
        } else if has_succeeded && probe.form.has("$id") {
            let read = Probe::new(forms::FOLLOWER_READ, probe.keys[0], client.random);
            self.send(client, read);
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (client.index == self.connections.len()).then_some(POLL_NS)
    }

    fn unfinished(&self) -> Option<String> {
        let probe = self.connections.iter().find_map(|connection| connection.probe.as_ref());
        (probe.is_some() || !self.unread.is_empty())
            .then(|| format!("{probe:?}, or a read of the keys {:?}", self.unread))
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        self.stage.borrow_mut().counters.add("history-checked", KEYS as u64);
        self.ledger.judge()
    }
}
