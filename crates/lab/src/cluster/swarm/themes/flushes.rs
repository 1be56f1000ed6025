//! One client flushes, while another writes a document and then creates its index.
//!
//! | property | must hold |
//! |---|---|
//! | `flush-keeps-new-index` | if the document has outlasted the flush, so has the index that was created after it |
//! | `flush-drops-old-indexes` | the flush drops the indexes that existed before it |

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Swarm, Violation};

use super::Theme;
use super::availability::configure_calm;
use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::items;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

type Client<'a> = clients::Client<'a, ()>;

const NODES: u64 = 3;
const ROUNDS: u32 = 16;
const TIMEOUT_NS: u64 = 10 * SECOND_NS;
const FLUSHER: usize = 0;
const CREATOR: usize = 1;
/// The rounds in which the document was written after the flush had passed, and the index was created before the flush had ended.
const COUNTER: &str = "index-created-during-flush";

pub(super) struct Flushes;

impl Theme for Flushes {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        swarm.nodes = NODES as usize;
        swarm.safety_ns = SECOND_NS;
        stage.keyspaces.truncate(3);
        stage.first_replications = [(1, Replication::Chain), (2, Replication::Chain)].into();
        stage.running_operations += 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, _: &mut Random) {
        let races =
            Races { stage: Shared::clone(stage), round: 0, phase: Phase::Preparing, has_begun: false };
        add(clients, Some(races));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![COUNTER]
    }
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Preparing,
    /// It names the client that has had its answer, if one has.
    Racing(Option<usize>),
    Checking {
        was_created_first: bool,
    },
}

struct Races {
    stage: Shared,
    round: u32,
    phase: Phase,
    has_begun: bool,
}

/// The flush of a chain then waits for that node, while a majority of `default` and of the catalog does not.
fn slow_down_one_node(client: &mut Client<'_>) {
    let slow = NodeId(client.random.between(1, NODES));
    for from in (1..=NODES).map(NodeId) {
        for to in (1..=NODES).map(NodeId).filter(|to| *to != from) {
            let delay_ns = if from == slow || to == slow { 15 * MILLISECOND_NS } else { MILLISECOND_NS / 4 };
            client.controls.set_link_delay(from, to, (delay_ns, delay_ns + MILLISECOND_NS / 4));
        }
    }
}

impl Races {
    fn create(&self, name: &str) -> String {
        format!("FT.CREATE {name}{} PREFIX 1 document SCHEMA n NUMERIC", self.round)
    }

    fn check(&self, answer: &Answer, was_created_first: bool) -> Result<(), Violation> {
        let has_document = answer.replies[0] == Value::Integer(1);
        let names = items(answer.last()).ok_or_else(|| unexpected(answer.last()))?;
        let new = format!("new{}", self.round);
        let is_new = |name: &Value| name.as_bytes() == Some(new.as_bytes());
        require(names.iter().all(is_new), "flush-drops-old-indexes", || format!("a flush left {names:?}"))?;
        require(!has_document || names.iter().any(is_new), "flush-keeps-new-index", || {
            format!("a flush dropped index {new}, but not the document that was written before it")
        })?;
        self.stage.borrow_mut().counters.add(COUNTER, u64::from(has_document && was_created_first));
        Ok(())
    }
}

impl Workload for Races {
    type Purpose = ();

    fn clients(&self) -> usize {
        CREATOR + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let commands = match (self.phase, client.index) {
            (Phase::Preparing, _) => vec![self.create("old")],
            (Phase::Racing(_), FLUSHER) => vec![client.random.pick(&["FLUSHDB", "FLUSHALL"]).to_owned()],
            (Phase::Racing(_), _) => vec![format!("HSET document{} n 1", self.round), self.create("new")],
            (Phase::Checking { .. }, _) => {
                vec![format!("EXISTS document{}", self.round), "FT._LIST".to_owned()]
            }
        };
        self.has_begun = true;
        client.connect_anywhere(500_000);
        client.call((), &commands, TIMEOUT_NS);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        if let Some(error) = answer.error() {
            return Err(unexpected(error));
        }
        let next_ns = client.now_ns + MILLISECOND_NS;
        match self.phase {
            Phase::Preparing => {
                self.phase = Phase::Racing(None);
                slow_down_one_node(client);
                let delay_ns = client.random.below(5 * MILLISECOND_NS);
                client.wake(CREATOR, next_ns + delay_ns);
            }
            Phase::Racing(None) => {
                self.phase = Phase::Racing(Some(client.index));
                return Ok(());
            }
            Phase::Racing(Some(first)) => {
                self.phase = Phase::Checking { was_created_first: first == CREATOR }
            }
            Phase::Checking { was_created_first } => {
                self.check(&answer, was_created_first)?;
                self.phase = Phase::Preparing;
                self.round += 1;
            }
        }
        if self.round < ROUNDS {
            client.wake(FLUSHER, next_ns);
        } else {
            self.stage.borrow_mut().running_operations -= 1;
        }
        Ok(())
    }

    /// Only the first step needs a pause, because each answer wakes the clients of the next one.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (client.index == FLUSHER && !self.has_begun).then_some(MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        (self.round < ROUNDS).then(|| format!("flush {}, in the phase {:?}", self.round, self.phase))
    }
}
