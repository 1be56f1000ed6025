//! Which nodes a publisher waits for.

use keypact_protocol::NodeId;

use crate::catalog::Feature;
use crate::services::Services;

/// With more than this queued for another region, publishers wait for it, so that they do not overrun the link.
const CONGESTED_BYTES: usize = 1 << 20;

pub(super) fn is_edge(cx: &Services<'_>, node: NodeId) -> bool {
    cx.catalog().supports(Feature::RegionalWork) && cx.catalog().is_edge(node)
}

/// Whether the peer is in another region, or one of the two nodes is an edge.
pub(super) fn is_distant(cx: &Services<'_>, peer: NodeId) -> bool {
    let (catalog, topology) = (cx.catalog(), cx.catalog().topology());
    peer != cx.id()
        && catalog.supports(Feature::RegionalWork)
        && topology
            .location(cx.id())
            .zip(topology.location(peer))
            .is_some_and(|(here, there)| here.is_edge() || there.is_edge() || here.region() != there.region())
}

/// Whether the reply to a publish waits for this node's count of receivers.
pub(super) fn is_awaited(cx: &Services<'_>, node: NodeId) -> bool {
    !is_distant(cx, node)
        || (cx.queued_bytes(node) > CONGESTED_BYTES && cx.is_alive(node) && !is_edge(cx, node))
}

/// Whether this node has distant peers, and reaches none of them except edges.
pub(super) fn is_isolated(cx: &Services<'_>) -> bool {
    let mut distant =
        cx.peers().others().filter(|peer| is_distant(cx, *peer) && !is_edge(cx, *peer)).peekable();
    distant.peek().is_some() && !distant.any(|peer| cx.is_alive(peer))
}
