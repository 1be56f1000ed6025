//! The messages that the servers of two nodes exchange, for the console, health, Sentinel and commands that cover all nodes.
//!
//! They travel inside the node's frames, but the node does not read them. `routing` gives each to its component when it arrives.

use bytes::Bytes;
use keypact_node::internal::health::Observation;
use keypact_node::internal::scheduler::Tenant;
use keypact_node::{PeerFrame, Traffic};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::console::{Cache, History, Resources, gather};
use super::memory::MemoryUses;
use super::{cluster_clients, redirects};
use crate::client::claims;
use crate::profile;
use crate::runtime::Host;
use crate::sentinel::Announcement;

/// Longer messages take the bulk connection, so that they delay no vote.
const CONTROL_BYTES_MAX: usize = 32 << 10;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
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
    Clients(cluster_clients::Message),
    Redirects(redirects::Message),
    Profiles(profile::Message),
    /// Replaces `HistoryWithResources` once [`Node::shares_console_reports`](keypact_node::Node::shares_console_reports).
    HistoryWithCaches {
        now_ms: u64,
        history: History,
        resources: Vec<Option<Resources>>,
        caches: Vec<Option<Cache>>,
    },
    Reports(gather::Message),
    /// Some of the tenants that the sender's clients have used in the last second.
    Tenants(Vec<Tenant>),
    /// An observation as JSON. Its positional form leaves out empty lists, and so cannot tell its last ones apart.
    NamedObservation(String),
    Claims(claims::Announcement),
    /// Replaces `HistoryWithCaches` once [`Node::shares_memory_uses`](keypact_node::Node::shares_memory_uses).
    HistoryWithMemory {
        now_ms: u64,
        history: History,
        resources: Vec<Option<Resources>>,
        caches: Vec<Option<Cache>>,
        memory: Vec<Option<MemoryUses>>,
    },
}

fn encode(message: &Message) -> Bytes {
    postcard::to_allocvec(message).expect("a vector takes any length").into()
}

pub(super) fn send(host: &mut Host, to: NodeId, message: &Message) {
    host.node.send_to_peer(to, Traffic::Bulk, PeerFrame::for_driver(encode(message)), &mut host.world);
}

pub(super) fn send_to_clients(host: &mut Host, to: NodeId, message: cluster_clients::Message) {
    send(host, to, &Message::Clients(message));
}

pub(super) fn send_to_redirects(host: &mut Host, to: NodeId, message: redirects::Message) {
    send(host, to, &Message::Redirects(message));
}

pub(crate) fn send_to_profiles(host: &mut Host, to: NodeId, message: profile::Message) {
    send(host, to, &Message::Profiles(message));
}

/// The bulk connection may be busy with the write that a claim is for.
pub(crate) fn send_claims(host: &mut Host, to: NodeId, announcement: claims::Announcement) {
    let frame = PeerFrame::for_driver(encode(&Message::Claims(announcement)));
    host.node.send_to_peer(to, Traffic::Control, frame, &mut host.world);
}

pub(super) fn broadcast_observation(host: &mut Host, observation: &Observation) {
    let has_later_lists =
        !observation.slow.is_empty() || !observation.damaged.is_empty() || !observation.stopped.is_empty();
    let bytes = encode(&match has_later_lists && host.node.shares_damage() {
        true => Message::NamedObservation(serde_json::to_string(observation).expect("it has no map")),
        false => Message::Observation(Observation {
            slow: Vec::new(),
            damaged: Vec::new(),
            stopped: Vec::new(),
            ..observation.clone()
        }),
    });
    // The bulk connection may be busy with the very snapshot that the observation is about.
    let traffic = if bytes.len() <= CONTROL_BYTES_MAX { Traffic::Control } else { Traffic::Bulk };
    for peer in host.node.live_peers() {
        host.node.send_to_peer(peer, traffic, PeerFrame::for_driver(bytes.clone()), &mut host.world);
    }
}

pub(crate) fn broadcast_announcement(host: &mut Host, announcement: Announcement) {
    broadcast(host, &Message::Announcement(announcement));
}

/// Without `has_users` or a second keyspace, all clients are one tenant, and nothing is sent.
pub(super) fn broadcast_tenants(host: &mut Host, has_users: bool) {
    let tenants = host.world.clients.scheduler.take_report();
    let may_differ = has_users || host.node.catalog().keyspaces().len() > 1;
    if may_differ && !tenants.is_empty() && host.node.shares_tenants() {
        broadcast(host, &Message::Tenants(tenants));
    }
}

fn broadcast(host: &mut Host, message: &Message) {
    let bytes = encode(message);
    for peer in host.node.live_peers() {
        host.node.send_to_peer(peer, Traffic::Control, PeerFrame::for_driver(bytes.clone()), &mut host.world);
    }
}
