//! The web console's data. The page itself is in `crates/server/console`.
//!
//! `routes` runs on the HTTP thread and passes each [`Request`] to the node's thread. That answers from `history`, gathers the
//! `reports` of all nodes, or runs read-only commands as a client would.

mod counts;
mod day;
mod gather;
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

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::internal::health::{Health, Observation};
use keypact_node::{LogEvent, PeerFrame, SessionId, Traffic};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::feeds::FeedFigures;
use crate::access::Account;
use crate::platform::clock;
use crate::profile::{self, Asker};
use crate::regions::{self, RoundTrip};
use crate::runtime::{Core, Engine};
use crate::sentinel::Announcement;
use day::Day;
use gather::{Gathered, Gathering};
use history::History;
use reports::Question;
pub(crate) use routes::routes;
use sampler::{Cache, Reading, Resources, Sampler};
use sessions::{Batch, SESSION_BIT, Sessions};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Peers are polled at most this often, however many browsers watch.
const POLL_INTERVAL_NS: u64 = 400_000_000;
/// Longer messages take the bulk connection, so that they delay no vote.
const CONTROL_BYTES_MAX: usize = 32 << 10;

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
    #[serde(flatten)]
    history: History,
}

/// Between the servers of two nodes. Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
enum Message {
    Poll {
        after: u64,
    },
    History {
        now_ms: u64,
        history: History,
    },
    /// Replaces `History` once [`Node::shares_health`](keypact_node::Node::shares_health). `resources` has an item for each sample.
    HistoryWithResources {
        now_ms: u64,
        history: History,
        resources: Vec<Option<Resources>>,
    },
    Observation(Observation),
    Announcement(Announcement),
    Clients(super::cluster_clients::Message),
    Redirects(super::redirects::Message),
    Profiles(profile::Message),
    /// Replaces `HistoryWithResources` once [`Node::shares_console_reports`](keypact_node::Node::shares_console_reports).
    HistoryWithCaches {
        now_ms: u64,
        history: History,
        resources: Vec<Option<Resources>>,
        caches: Vec<Option<Cache>>,
    },
    Reports(gather::Message),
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
            sessions::close_finished(core);
            match request {
                None => tick(core),
                Some(Request::Health(answer)) => _ = answer.send(core.health()),
                Some(Request::Feeds(answer)) => _ = answer.send(FeedFigures::of(&core.node)),
                Some(Request::Cluster(cursors, answer)) => _ = answer.send(overview(core, &cursors)),
                Some(Request::Run(batch, answer)) => sessions::submit(core, batch, answer),
                Some(Request::Admit(account, command, answer)) => {
                    _ = answer.send(
                        core.admit_reader(&account, &command).map_or_else(Value::Error, |()| Value::ok()),
                    );
                }
                Some(Request::Gather(question, answer)) => gather::start(core, &question, answer),
                Some(Request::Profile(command, account, answer)) => {
                    match profile::parse(core, &command, Some(account)) {
                        Ok(query) => profile::start(core, Asker::Console(answer), query),
                        Err(error) => _ = answer.send(error.into()),
                    }
                }
            }
            gather::finish(core);
            self.touch();
        }
    }
}

/// Runs once a second.
fn tick(core: &mut Core) {
    let reading = Reading::of(core);
    let console = &mut core.world.console;
    if let Some((sample, totals)) = console.sampler.sample(reading) {
        console.day.add(clock::now_ns(), &sample, &totals);
        console.own.add_sample(clock::wall_ms(), sample);
    }
    core.share_observation();
    core.tick_profile();
    let requests = sampler::requests(core);
    core.world.console.sampler.rebase(requests);
}

fn overview(core: &mut Core, cursors: &BTreeMap<u64, u64>) -> Overview {
    let status = core.node.status();
    core.world.console.peers.retain(|id, _| status.nodes.iter().any(|node| node.id == id.0));
    let now_ns = clock::now_ns();
    if core.node.has_keyspaces() && now_ns >= core.world.console.polled_ns + POLL_INTERVAL_NS {
        core.world.console.polled_ns = now_ns;
        for peer in status.nodes.iter().filter(|node| node.alive && node.id != status.node) {
            let after = core.world.console.peers.get(&NodeId(peer.id)).map_or(0, History::last_sequence);
            send(core, NodeId(peer.id), &Message::Poll { after });
        }
    }
    let console = &core.world.console;
    let nodes = status.nodes.into_iter().map(|node| {
        let history =
            if node.id == status.node { Some(&console.own) } else { console.peers.get(&NodeId(node.id)) };
        let cursor = cursors.get(&node.id).copied().unwrap_or(0);
        let history = history.map(|history| history.after(cursor)).unwrap_or_default();
        let (region, edge) =
            (core.node.region_of(NodeId(node.id)).to_owned(), core.node.is_edge(NodeId(node.id)));
        NodeOverview { id: node.id, address: node.resp, alive: node.alive, region, edge, history }
    });
    Overview {
        cluster: status.cluster,
        version: env!("CARGO_PKG_VERSION"),
        node: status.node,
        now_ms: clock::wall_ms(),
        nodes: nodes.collect(),
        round_trips: regions::round_trips(&core.node),
        local_scans: core.node.options().local_scans,
    }
}

fn encode(message: &Message) -> Bytes {
    postcard::to_allocvec(message).expect("a vector takes any length").into()
}

fn send(core: &mut Core, to: NodeId, message: &Message) {
    core.node.send_to_peer(to, Traffic::Bulk, PeerFrame::for_driver(encode(message)), &mut core.world);
}

pub(super) fn send_to_clients(core: &mut Core, to: NodeId, message: super::cluster_clients::Message) {
    send(core, to, &Message::Clients(message));
}

pub(super) fn send_to_redirects(core: &mut Core, to: NodeId, message: super::redirects::Message) {
    send(core, to, &Message::Redirects(message));
}

pub(crate) fn send_to_profiles(core: &mut Core, to: NodeId, message: profile::Message) {
    send(core, to, &Message::Profiles(message));
}

pub(super) fn broadcast_observation(core: &mut Core, observation: &Observation) {
    let bytes = encode(&Message::Observation(observation.clone()));
    // The bulk connection may be busy with the very snapshot that the observation is about.
    let traffic = if bytes.len() <= CONTROL_BYTES_MAX { Traffic::Control } else { Traffic::Bulk };
    let peers = core.node.roster().nodes().iter().filter(|member| member.node_id() != core.node.id());
    for peer in peers.filter(|member| !observation.unreachable.contains(&member.id)) {
        core.node.send_to_peer(
            peer.node_id(),
            traffic,
            PeerFrame::for_driver(bytes.clone()),
            &mut core.world,
        );
    }
}

pub(crate) fn broadcast_announcement(core: &mut Core, announcement: Announcement) {
    let bytes = encode(&Message::Announcement(announcement));
    let members = core.node.roster().nodes().iter().map(|member| member.node_id());
    for peer in members.filter(|peer| *peer != core.node.id() && core.node.is_alive(*peer)) {
        core.node.send_to_peer(peer, Traffic::Control, PeerFrame::for_driver(bytes.clone()), &mut core.world);
    }
}

/// Takes a message from a peer's server.
#[cold]
pub(crate) fn receive(core: &mut Core, from: NodeId, payload: &[u8]) {
    let (now_ms, history) = match postcard::from_bytes(payload) {
        Ok(Message::Poll { after }) => {
            let (now_ms, mut history) = (clock::wall_ms(), core.world.console.own.after(after));
            let (resources, caches) = history.take_additions();
            let reply = match core.node.shares_health() {
                true if core.node.shares_console_reports() => {
                    Message::HistoryWithCaches { now_ms, history, resources, caches }
                }
                true => Message::HistoryWithResources { now_ms, history, resources },
                false => Message::History { now_ms, history },
            };
            return send(core, from, &reply);
        }
        Ok(Message::History { now_ms, history }) => (now_ms, history),
        Ok(Message::HistoryWithResources { now_ms, history, resources }) => {
            (now_ms, history.with_additions(resources, Vec::new()))
        }
        Ok(Message::HistoryWithCaches { now_ms, history, resources, caches }) => {
            (now_ms, history.with_additions(resources, caches))
        }
        Ok(Message::Reports(message)) => return gather::receive(core, from, message),
        Ok(Message::Observation(observation)) => return core.health.receive(from, observation),
        Ok(Message::Announcement(announcement)) => return core.sentinel.receive(from, announcement),
        Ok(Message::Redirects(message)) => return super::redirects::receive(core, from, message),
        Ok(Message::Profiles(message)) => return profile::receive(core, from, message),
        Ok(Message::Clients(message)) => return super::cluster_clients::receive(core, from, message),
        Err(error) => return tracing::debug!(peer = from.0, %error, "ignored a console message"),
    };
    let skew_ms = clock::wall_ms().wrapping_sub(now_ms);
    core.world.console.peers.entry(from).or_default().merge(history, skew_ms);
}
