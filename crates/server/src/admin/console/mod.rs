//! The web console's data. The page itself is in `crates/server/console`.
//!
//! `routes` runs on the HTTP thread and passes each [`Request`] to the node's thread. That answers from `history`, gathers the
//! `reports` of all nodes, or runs read-only commands as a client would.

mod counts;
mod day;
pub(super) mod gather;
mod history;
pub(crate) mod json;
mod reports;
mod routes;
mod sampler;
mod sessions;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keypact_data::Command;
use keypact_node::internal::health::Health;
use keypact_node::{LogEvent, Node, SessionId};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use super::feeds::FeedFigures;
use super::messages::{Message, send};
use crate::access::Account;
use crate::platform::clock;
use crate::profile::{self, Asker};
use crate::regions::{self, RoundTrip};
use crate::runtime::{Engine, Host};
use day::Day;
use gather::{Gathered, Gathering};
pub(super) use history::History;
use reports::Question;
pub(crate) use routes::routes;
use sampler::Sampler;
pub(super) use sampler::{Cache, Reading, Resources, requests};
use sessions::{Batch, SESSION_BIT, Sessions};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Peers are polled at most this often, however many browsers watch.
const POLL_INTERVAL_NS: u64 = 400_000_000;

pub(crate) enum Request {
    /// Each node's history after the given sequence number.
    Cluster(BTreeMap<u64, u64>, oneshot::Sender<Overview>),
    Health(oneshot::Sender<Health>),
    Feeds(oneshot::Sender<FeedFigures>),
    Run(Batch, oneshot::Sender<Vec<Value>>),
    /// `OK` if the user may run the command, which does not run.
    Admit(Arc<Account>, Command, oneshot::Sender<Value>),
    Gather(Question, oneshot::Sender<Gathered>),
    /// `KEYSPACE PROFILE`, with the user whose key patterns apply.
    Profile(Command, Arc<Account>, oneshot::Sender<Value>),
}

#[derive(Serialize)]
pub(crate) struct Overview {
    cluster: String,
    version: &'static str,
    node: u64,
    now_ms: u64,
    nodes: Vec<NodeOverview>,
    round_trips: Vec<RoundTrip>,
    /// Whether `SCAN` covers only what this node leads.
    local_scans: bool,
}

#[derive(Serialize)]
struct NodeOverview {
    id: u64,
    address: String,
    alive: bool,
    region: String,
    edge: bool,
    gateway: bool,
    #[serde(flatten)]
    history: History,
}

pub(crate) struct Console {
    own: History,
    /// Copies of the peers' histories, kept current while a browser watches.
    peers: BTreeMap<NodeId, History>,
    polled_ns: u64,
    sampler: Sampler,
    day: Day,
    sessions: Sessions,
    gathering: Gathering,
}

impl Console {
    pub(crate) fn new() -> Console {
        // Both numbers must exceed those of this node's previous process.
        let start = clock::wall_ms() << 10;
        Console {
            own: History::starting_at(start),
            peers: BTreeMap::new(),
            polled_ns: 0,
            sampler: Sampler::new(),
            day: Day::new(),
            sessions: Sessions::starting_at(start),
            gathering: Gathering::default(),
        }
    }

    #[inline]
    pub(crate) fn owns(session: SessionId) -> bool {
        session.0 & SESSION_BIT != 0
    }

    #[cold]
    pub(crate) fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        self.sessions.reply(session, seq, value);
    }

    pub(crate) fn record(&mut self, event: &LogEvent) {
        self.own.add_event(clock::wall_ms(), event);
    }

    /// Adds the interval since the previous reading to this node's history.
    pub(super) fn add_reading(&mut self, reading: Reading) {
        if let Some((sample, totals)) = self.sampler.sample(reading) {
            self.day.add(clock::now_ns(), &sample, &totals);
            self.own.add_sample(clock::wall_ms(), sample);
        }
    }

    /// Takes the profile's counts after its tick, from which the next interval is measured.
    pub(super) fn rebase(&mut self, requests: BTreeMap<String, u64>) {
        self.sampler.rebase(requests);
    }

    /// The answer to a peer's poll, in the latest form that all nodes read.
    pub(super) fn answer_poll(&self, node: &Node, after: u64) -> Message {
        let (now_ms, mut history) = (clock::wall_ms(), self.own.after(after));
        let (resources, caches) = history.take_additions();
        let memory = history.take_memory();
        match node.shares_health() {
            true if node.shares_memory_uses() => {
                Message::HistoryWithMemory { now_ms, history, resources, caches, memory }
            }
            true if node.shares_console_reports() => {
                Message::HistoryWithCaches { now_ms, history, resources, caches }
            }
            true => Message::HistoryWithResources { now_ms, history, resources },
            false => Message::History { now_ms, history },
        }
    }

    /// Takes the history that a peer sent when its wall clock showed `now_ms`.
    pub(super) fn merge_history(&mut self, from: NodeId, now_ms: u64, history: History) {
        let skew_ms = clock::wall_ms().wrapping_sub(now_ms);
        self.peers.entry(from).or_default().merge(history, skew_ms);
    }
}

impl Engine {
    /// Samples this node's figures and answers the HTTP thread.
    pub(crate) async fn serve_console(self: Rc<Self>, mut requests: mpsc::Receiver<Request>) {
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            let request = tokio::select! {
                _ = ticks.tick() => None,
                Some(request) = requests.recv() => Some(request),
            };
            let core = &mut *self.core.borrow_mut();
            core.host.world.console.sessions.close_finished(&mut core.host.inbox);
            match request {
                None => core.tick(),
                Some(Request::Health(answer)) => {
                    _ = answer.send(core.health.assess(&core.host.node, core.vitals()))
                }
                Some(Request::Feeds(answer)) => _ = answer.send(FeedFigures::of(&core.host.node)),
                Some(Request::Cluster(cursors, answer)) => {
                    _ = answer.send(overview(&mut core.host, &cursors))
                }
                Some(Request::Run(batch, answer)) => {
                    let Host { node, world, inbox, .. } = &mut core.host;
                    world.console.sessions.submit(batch, answer, node, &core.access, inbox);
                }
                Some(Request::Admit(account, command, answer)) => {
                    let verdict = core.access.admit_console(&core.host.node, &account, 0, &command);
                    _ = answer.send(verdict.map_or_else(Value::Error, |()| Value::ok()));
                }
                Some(Request::Gather(question, answer)) => gather::start(&mut core.host, &question, answer),
                Some(Request::Profile(command, account, answer)) => {
                    match profile::parse(&mut core.host, &command, Some(account)) {
                        Ok(query) => {
                            profile::start(&mut core.host, &mut core.tasks, Asker::Console(answer), query)
                        }
                        Err(error) => _ = answer.send(error.into()),
                    }
                }
            }
            core.host.world.console.gathering.finish(&core.host.node);
            self.touch();
        }
    }
}

fn overview(host: &mut Host, cursors: &BTreeMap<u64, u64>) -> Overview {
    let mut status = host.node.status();
    // Their samples count the commands and connections of their clients.
    status.nodes.extend(host.node.gateways().into_iter().filter(|gateway| gateway.id != status.node));
    host.world.console.peers.retain(|id, _| status.nodes.iter().any(|node| node.id == id.0));
    let now_ns = clock::now_ns();
    if host.node.has_keyspaces() && now_ns >= host.world.console.polled_ns + POLL_INTERVAL_NS {
        host.world.console.polled_ns = now_ns;
        for peer in status.nodes.iter().filter(|node| node.alive && node.id != status.node) {
            let after = host.world.console.peers.get(&NodeId(peer.id)).map_or(0, History::last_sequence);
            send(host, NodeId(peer.id), &Message::Poll { after });
        }
    }
    let console = &host.world.console;
    let nodes = status.nodes.into_iter().map(|node| {
        let history =
            if node.id == status.node { Some(&console.own) } else { console.peers.get(&NodeId(node.id)) };
        let cursor = cursors.get(&node.id).copied().unwrap_or(0);
        let history = history.map(|history| history.after(cursor)).unwrap_or_default();
        let (region, edge) =
            (host.node.region_of(NodeId(node.id)).to_owned(), host.node.is_edge(NodeId(node.id)));
        let gateway = host.node.is_gateway(NodeId(node.id));
        NodeOverview { id: node.id, address: node.resp, alive: node.alive, region, edge, gateway, history }
    });
    Overview {
        cluster: status.cluster,
        version: env!("CARGO_PKG_VERSION"),
        node: status.node,
        now_ms: clock::wall_ms(),
        nodes: nodes.collect(),
        round_trips: regions::round_trips(&host.node),
        local_scans: host.node.options().local_scans,
    }
}
