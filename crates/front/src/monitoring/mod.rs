//! What the console shows: each node's recent samples and events, and the reports that it gathers from all nodes.

pub mod counts;
mod day;
pub mod gather;
pub(crate) mod history;
pub mod reports;
pub(crate) mod sampler;

use std::collections::BTreeMap;

use keypact_node::internal::Feature;
use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::NodeId;
use serde::Serialize;

use self::day::Day;
use self::gather::Gathering;
use self::history::History;
use self::sampler::{Reading, Sampler};
use crate::host::Host;
use crate::host::messages::{Malformed, MessageKind};
use crate::platform::Platform;
use crate::regions::{self, RoundTrip};
use crate::users::viewer::Viewer;

/// Peers are polled at most this often, however many browsers watch.
const POLL_INTERVAL_NS: u64 = 400_000_000;

#[derive(Serialize)]
pub struct Overview {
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
    host: String,
    /// Its number in a service that uses several.
    core: Option<u8>,
    region: String,
    edge: bool,
    gateway: bool,
    #[serde(flatten)]
    history: History,
}

pub struct Monitoring {
    own: History,
    /// Copies of the peers' histories, kept current while a browser watches.
    peers: SortedMap<NodeId, History>,
    polled_ns: u64,
    /// Whether each node answered at the last tick. One that has never answered is left out, since it may still be starting.
    liveness: SortedMap<NodeId, bool>,
    pub(crate) sampler: Sampler,
    day: Day,
    pub(crate) gathering: Gathering,
}

impl Monitoring {
    pub(crate) fn new(platform: &dyn Platform) -> Monitoring {
        // The numbers must exceed those of this node's previous process.
        let own = History::starting_at(platform.wall_ms() << 10);
        Monitoring {
            own,
            peers: SortedMap::new(),
            polled_ns: 0,
            liveness: SortedMap::new(),
            sampler: Sampler::new(platform),
            day: Day::new(),
            gathering: Gathering::default(),
        }
    }

    /// Takes what the node has logged.
    #[cold]
    pub(crate) fn record_events(&mut self, host: &mut Host) {
        for event in host.world.events.drain(..) {
            self.own.add_event(host.context.wall_ms, &event);
        }
    }

    /// Adds an event for each node that has gone or returned. Gateways do that with every deployment, so they get none.
    pub(crate) fn record_liveness(&mut self, host: &Host) {
        let members = host.node.members();
        let before = std::mem::take(&mut self.liveness);
        for member in members.data_nodes() {
            let id = member.node_id();
            let is_alive = members.is_alive(id);
            if is_alive || before.contains_key(&id) {
                self.liveness.insert(id, is_alive);
            }
            if before.get(&id).is_some_and(|was_alive| *was_alive != is_alive) {
                let change = if is_alive { "answers again" } else { "does not answer" };
                let is_fault = !is_alive && !members.may_be_absent(id);
                self.own.add_node_event(host.platform.wall_ms(), format!("node {} {change}", id.0), is_fault);
            }
        }
    }

    pub(crate) fn add_reading(&mut self, reading: Reading, platform: &dyn Platform) {
        if let Some((sample, totals)) = self.sampler.sample(reading) {
            self.day.add(platform.now_ns(), &sample, &totals);
            self.own.add_sample(platform.wall_ms(), sample);
        }
    }

    /// Sends a peer the history after this number, in the newest form that all nodes read. Each later form adds a list with an item for each sample.
    pub(crate) fn answer_poll(&self, host: &mut Host, to: NodeId, after: u64) {
        let now_ms = host.platform.wall_ms();
        let mut history = self.own.after(after);
        let (resources, caches) = history.take_additions();
        let memory = history.take_memory();
        if !host.node.supports(Feature::HealthReports) {
            host.send(to, MessageKind::History, &(now_ms, history));
        } else if host.node.supports(Feature::MemoryUses) {
            host.send(to, MessageKind::HistoryWithMemory, &(now_ms, history, resources, caches, memory));
        } else if host.node.supports(Feature::ConsoleReports) {
            host.send(to, MessageKind::HistoryWithCaches, &(now_ms, history, resources, caches));
        } else {
            host.send(to, MessageKind::HistoryWithResources, &(now_ms, history, resources));
        }
    }

    /// Takes a peer's answer to a poll, in any of its forms.
    pub(crate) fn merge_history(&mut self, from: NodeId, body: &[u8], wall_ms: u64) -> Result<(), Malformed> {
        let ((sent_ms, history), rest) = postcard::take_from_bytes::<(u64, History)>(body)?;
        let (resources, rest) = take_list(rest)?;
        let (caches, rest) = take_list(rest)?;
        let (memory, _) = take_list(rest)?;
        let history = history.with_additions(resources, caches).with_memory(memory);
        self.peers.entry(from).or_default().merge(history, wall_ms.wrapping_sub(sent_ms));
        Ok(())
    }

    pub fn overview(
        &mut self,
        host: &mut Host,
        cursors: &BTreeMap<u64, u64>,
        viewer: &dyn Viewer,
    ) -> Overview {
        let mut status = host.node.status();
        // Their samples count the commands and connections of their clients.
        let gateways = host.node.members().gateways();
        status.nodes.extend(gateways.into_iter().filter(|gateway| gateway.id != status.node));
        self.peers.retain(|id, _| status.nodes.iter().any(|node| node.id == id.0));
        let now_ns = host.platform.now_ns();
        if host.node.supports(Feature::Keyspaces) && now_ns >= self.polled_ns + POLL_INTERVAL_NS {
            self.polled_ns = now_ns;
            for peer in status.nodes.iter().filter(|node| node.alive && node.id != status.node) {
                let after = self.peers.get(&NodeId(peer.id)).map_or(0, History::last_sequence);
                host.send(NodeId(peer.id), MessageKind::Poll, &after);
            }
        }
        let members = host.node.members();
        let nodes = status.nodes.into_iter().map(|node| {
            let id = NodeId(node.id);
            let history = if node.id == status.node { Some(&self.own) } else { self.peers.get(&id) };
            let cursor = cursors.get(&node.id).copied().unwrap_or(0);
            NodeOverview {
                id: node.id,
                address: node.resp,
                alive: node.alive,
                host: members.host_of(id).to_owned(),
                core: members.core_of(id).map(|core| core.number),
                region: members.region_of(id).to_owned(),
                edge: members.is_edge(id),
                gateway: members.is_gateway(id),
                history: history.map(|history| history.shown_after(cursor, viewer)).unwrap_or_default(),
            }
        });
        Overview {
            cluster: status.cluster,
            version: env!("CARGO_PKG_VERSION"),
            node: status.node,
            now_ms: host.platform.wall_ms(),
            nodes: nodes.collect(),
            round_trips: regions::round_trips(&host.node),
            local_scans: host.node.options().local_scans,
        }
    }
}

/// Decodes a list that the message may end without.
fn take_list<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<(Vec<T>, &[u8]), Malformed> {
    if bytes.is_empty() { Ok((Vec::new(), bytes)) } else { postcard::take_from_bytes(bytes) }
}
