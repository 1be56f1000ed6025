//! Which nodes a publisher waits for.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_router::Services;

/// With more than this queued for another region or a gateway, publishers wait for it, so that they do not overrun the link.
const CONGESTED_BYTES: usize = 1 << 20;

fn is_edge(cx: &Services<'_>, node: NodeId) -> bool {
    cx.catalog().supports(Feature::RegionalWork) && cx.catalog().locations().is_edge(node)
}

/// Whether the node is an edge or a gateway.
pub(super) fn may_be_absent(cx: &Services<'_>, node: NodeId) -> bool {
    is_edge(cx, node) || cx.catalog().topology().is_gateway(node)
}

/// Whether the peer is in another region, or one of the two nodes is an edge.
fn is_distant(cx: &Services<'_>, peer: NodeId) -> bool {
    let catalog = cx.catalog();
    let topology = cx.catalog().topology();
    if cx.options().gateway {
        // The catalog has no location for it. A region without data nodes would leave it nobody to wait for.
        let own = cx.options().location.region();
        let is_local =
            |node: NodeId| catalog.locations().region_of(node) == own && !catalog.locations().is_edge(node);
        return topology.locations().get(peer).is_some()
            && !is_local(peer)
            && (catalog.locations().is_edge(peer)
                || catalog.data_nodes().any(|member| is_local(member.node_id())));
    }
    if peer == cx.id() || !catalog.supports(Feature::RegionalWork) {
        return false;
    }
    let Some(here) = topology.locations().get(cx.id()) else { return false };
    let Some(there) = topology.locations().get(peer) else { return false };
    here.is_edge() || there.is_edge() || here.region() != there.region()
}

/// Whether this node and the peer tell each other of their subscriptions, because one of them may not wait for the other.
pub(super) fn shares_census(cx: &Services<'_>, peer: NodeId) -> bool {
    is_distant(cx, peer)
        || cx.catalog().topology().is_gateway(cx.id())
        || cx.catalog().topology().is_gateway(peer)
}

/// Whether the reply to a publish waits for this node's count of receivers.
pub(super) fn is_awaited(cx: &Services<'_>, node: NodeId) -> bool {
    let is_other_gateway = node != cx.id() && cx.catalog().topology().is_gateway(node);
    !(is_distant(cx, node) || is_other_gateway)
        || (cx.queued_bytes(node) > CONGESTED_BYTES && cx.peers().is_alive(node) && !is_edge(cx, node))
}

/// Whether this node has distant peers, and reaches none of them except edges.
pub(super) fn is_isolated(cx: &Services<'_>) -> bool {
    let mut distant =
        cx.peers().others().filter(|peer| is_distant(cx, *peer) && !is_edge(cx, *peer)).peekable();
    distant.peek().is_some() && !distant.any(|peer| cx.peers().is_alive(peer))
}
