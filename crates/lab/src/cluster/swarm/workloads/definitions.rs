//! One client makes a definition in the catalog, and then changes it, often while it has cut a node off. As soon as the change is
//! acknowledged, other clients use the definition at every node.
//!
//! | property | must hold |
//! |---|---|
//! | `definition-is-current` | no reply shows the old definition |
//!
//! The manual has two exceptions. An edge may lag, and a node that cannot reach the catalog keeps its definitions once its lease has ended.

pub(in crate::cluster::swarm) mod aimed;

use std::collections::BTreeMap;

use keypact_data::{Command, script};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, SECOND_NS, Violation};

use crate::clients::{self, Answer, Span, Workload, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, (Round, Step)>;

/// Every other client probes the node whose id is its index.
const ADMIN: usize = 0;
/// It outlasts the pauses of a node.
const TIMEOUT_NS: u64 = 6 * SECOND_NS;
/// It outlasts a lease.
const CUT_OFF_NS: u64 = 1_500 * MILLISECOND_NS;
/// The shortest leases on the catalog, by the manual.
const LEASE_NS: u64 = SECOND_NS;
const GATEWAY_LEASE_NS: u64 = SECOND_NS / 2;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Function,
    Alias,
    Index,
    Script,
    User,
    Topic,
    Keyspace,
}

const KINDS: [Kind; 7] =
    [Kind::Function, Kind::Alias, Kind::Index, Kind::Script, Kind::User, Kind::Topic, Kind::Keyspace];

/// Each round has names of its own, because a change with an uncertain outcome may take effect later.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) struct Round {
    kind: Kind,
    number: u64,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Define,
    Change,
    Probe,
}

impl Round {
    /// It occurs only in the old definition. As a rate, it is valid, but too high to delay any client.
    fn mark(self) -> u64 {
        98_765_000 + self.number
    }

    /// Commands are separated by `;`, and a `~` stands for a space within an argument.
    fn text(self, step: Step) -> String {
        let mark = self.mark();
        let name = format!("defined{}", self.number);
        let index = |index: &str| format!("FT.CREATE {index} PREFIX 1 default:defined SCHEMA n NUMERIC");
        let library = |result: u64| {
            let body = format!("redis.register_function('{name}',function()return({result})end)");
            format!("FUNCTION LOAD REPLACE #!lua~name={name}\n{body}")
        };
        let source = format!("return({mark})");
        match (self.kind, step) {
            (Kind::Function, Step::Define) => library(mark),
            (Kind::Function, Step::Change) => library(0),
            (Kind::Function, Step::Probe) => format!("FUNCTION LIST WITHCODE;FCALL {name} 0"),
            (Kind::Alias, Step::Define) => {
                format!("{};{};FT.ALIASADD a{name} {mark}", index(&mark.to_string()), index(&name))
            }
            (Kind::Alias, Step::Change) => format!("FT.ALIASUPDATE a{name} {name}"),
            (Kind::Alias, Step::Probe) => format!("READONLY;FT.INFO a{name}"),
            (Kind::Index, Step::Define) => index(&mark.to_string()),
            (Kind::Index, Step::Change) => format!("FT.DROPINDEX {mark}"),
            (Kind::Index, Step::Probe) => format!("READONLY;FT.INFO {mark}"),
            (Kind::Script, Step::Define) => format!("SCRIPT LOAD {source}"),
            (Kind::Script, Step::Change) => "SCRIPT FLUSH".to_owned(),
            (Kind::Script, Step::Probe) => {
                format!("EVALSHA {} 0", script::digest(source.as_bytes()).escape_ascii())
            }
            (Kind::User, Step::Define) => format!("ACL SETUSER {mark} on nopass +@all"),
            (Kind::User, Step::Change) => format!("ACL SETUSER {mark} off"),
            (Kind::User, Step::Probe) => format!("AUTH {mark} any;ACL WHOAMI"),
            (Kind::Topic, Step::Define) => format!("TOPIC CREATE {mark} ORDER fifo"),
            (Kind::Topic, Step::Change) => format!("TOPIC DROP {mark}"),
            (Kind::Topic, Step::Probe) => "TOPIC LIST".to_owned(),
            (Kind::Keyspace, Step::Define) => format!("KEYSPACE ALTER default RATE {mark}"),
            (Kind::Keyspace, Step::Change) => "KEYSPACE ALTER default RATE 1000000".to_owned(),
            (Kind::Keyspace, Step::Probe) => "KEYSPACE INFO default".to_owned(),
        }
    }

    fn send(self, client: &mut Client<'_>, step: Step) {
        let parse = |text: &str| {
            let words: Vec<String> = text.split(' ').map(|word| word.replace('~', " ")).collect();
            let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
            Command::from_parts(&words).expect("the workload's commands are valid")
        };
        let commands = self.text(step).split(';').map(parse).collect();
        client.call_in(0, (self, step), commands, TIMEOUT_NS);
    }
}

pub(in crate::cluster::swarm) struct Definitions {
    stage: Shared,
    /// It includes a gateway.
    nodes: u64,
    rounds: u64,
    /// The round whose definition is acknowledged, and is to be changed next.
    defined: Option<Round>,
    /// The last round whose change is acknowledged.
    changed: Option<Round>,
    /// By round, when its acknowledged change was sent.
    change_sent_ns: BTreeMap<u64, u64>,
}

impl Definitions {
    /// The acknowledged changes of each [`Kind`], in its order. A round that fails is skipped, so these show that each kind can succeed.
    pub(in crate::cluster::swarm) const COUNTERS: [&str; KINDS.len()] = [
        "function-changed",
        "alias-changed",
        "index-changed",
        "script-changed",
        "user-changed",
        "topic-changed",
        "keyspace-changed",
    ];

    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Definitions {
        let mut nodes = stage.borrow().nodes;
        if stage.borrow().has(Feature::Gateways) {
            nodes += 1;
        }
        Definitions { stage, nodes, rounds: 0, defined: None, changed: None, change_sent_ns: BTreeMap::new() }
    }

    fn check(&self, node: NodeId, round: Round, answer: &Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let is_edge = stage.geography.as_ref().is_some_and(|geography| geography.location(node).is_edge());
        let lease_ns = if node.0 > stage.nodes { GATEWAY_LEASE_NS } else { LEASE_NS };
        let change_ns = self.change_sent_ns[&round.number];
        let may_lack_catalog = |now_ns| {
            stage.faults.may_lack_catalog(node, lease_ns, change_ns, Span { now_ns, ..answer.span() })
        };
        stage.counters.add("definition-checked", u64::from(!is_edge && !may_lack_catalog(answer.now_ns)));
        let mark = round.mark().to_string();
        let replies = answer.replies.iter().zip(&answer.returned_ns);
        for (reply, &returned_ns) in replies.filter(|(reply, _)| !matches!(reply, Value::Error(_))) {
            let is_allowed = !format!("{reply:?}").contains(&mark)
                || Exemption::LaggingEdge.applies(is_edge)
                || Exemption::WithoutCatalog.applies(may_lack_catalog(returned_ns));
            require(is_allowed, "definition-is-current", || {
                format!("after {:?} was acknowledged, {node} replied {reply:?}", round.text(Step::Change))
            })?;
        }
        Ok(())
    }
}

impl Workload for Definitions {
    type Purpose = (Round, Step);

    fn clients(&self) -> usize {
        1 + self.nodes as usize
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index != ADMIN {
            client.connect(NodeId(client.index as u64));
            self.changed.expect("a change wakes the probes").send(client, Step::Probe);
        } else if let Some(round) = self.defined.take() {
            // A gateway is the last node, and the one for which changes wait least.
            let victim = NodeId(client.random.between(1, self.nodes + 2).min(self.nodes));
            // The clients count as healed only once all changes of keyspaces have ended, which further cuts could prevent.
            let may_cut = !self.stage.borrow().have_faults_ended;
            if client.node() != Some(victim) && may_cut && client.random.chance(500_000) {
                client.controls.outage_at(client.now_ns, Outage::CutOff, vec![victim], CUT_OFF_NS);
            }
            round.send(client, Step::Change);
        } else {
            self.rounds += 1;
            client.connect_anywhere(500_000);
            let round = Round { kind: client.random.pick(&KINDS), number: self.rounds };
            round.send(client, Step::Define);
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (round, step): (Round, Step),
        answer: Answer,
    ) -> Result<(), Violation> {
        match step {
            Step::Probe => return self.check(NodeId(client.index as u64), round, &answer),
            _ if answer.error().is_some() => {}
            Step::Define => self.defined = Some(round),
            Step::Change => {
                self.stage.borrow_mut().counters.add(Self::COUNTERS[round.kind as usize], 1);
                self.changed = Some(round);
                self.change_sent_ns.insert(round.number, answer.sent_ns);
                for index in 1..self.clients() {
                    client.wake(index, client.now_ns);
                }
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 200).filter(|_| client.index == ADMIN && !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
