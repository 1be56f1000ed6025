//! Sends the catalog to the nodes that have no vote in it.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;

use super::nodes::Nodes;
use crate::controller::{SECOND_NS, heartbeat_interval_ns};
use crate::message::{Message, send_catalog};

/// How long an update may stay unacknowledged before it is sent again. A snapshot gets this much per chunk.
const RESEND_NS: u64 = SECOND_NS / 2;

/// The update that a subscriber has yet to acknowledge.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    index: u64,
    resend: Retry,
}

#[derive(Debug, Default)]
pub(super) struct Subscribers {
    in_flight: SortedMap<NodeId, InFlight>,
    announcement: Retry,
}

impl Subscribers {
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, term: u64, nodes: &Nodes) {
        let members = cx.catalog().nodes().iter().map(|member| member.node_id());
        let subscribers: Vec<NodeId> = members.filter(|node| !cx.catalog().is_voter(*node)).collect();
        let now_ns = cx.now_ns();
        let index = cx.catalog().applied_index();
        if self.announcement.poll(now_ns, heartbeat_interval_ns(cx)) {
            // A new edge node ignores Raft, and counts as a voter until its first heartbeat says what it is.
            let members = cx.catalog().nodes().iter().map(|member| member.node_id());
            let is_unknown =
                |node: &NodeId| nodes.location(*node).is_none() && cx.catalog().supports(Feature::Regions);
            let told: Vec<NodeId> =
                members.filter(|node| subscribers.contains(node) || is_unknown(node)).collect();
            told.into_iter().for_each(|node| Message::Leader { term }.send(cx, node));
        }
        self.in_flight.retain(|node, sent| {
            !sent.resend.is_due(now_ns) && nodes.catalog_index(*node).is_some_and(|has| has < sent.index)
        });
        let mut snapshot = None;
        for node in subscribers {
            let Some(has) =
                nodes.catalog_index(node).filter(|has| *has < index && !self.in_flight.contains_key(&node))
            else {
                continue;
            };
            let count = send_catalog(cx, node, has, &mut snapshot);
            let resend = Retry::at(now_ns + u64::from(count) * RESEND_NS);
            self.in_flight.insert(node, InFlight { index, resend });
        }
    }
}
