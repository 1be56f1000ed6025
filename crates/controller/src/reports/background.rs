//! While this node has background work, asks all nodes how their clients fare. The work also runs at other nodes than this one, and
//! their clients wait for this one too.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::resources::budgets::LatencyReport;

use crate::message::Message;

pub(crate) fn tick(cx: &mut Services<'_>) {
    let now_ns = cx.now_ns();
    cx.client_latency().tick(now_ns);
    if cx.background().tick(now_ns) {
        let asks_peers = cx.catalog().supports(Feature::LatencyReports);
        let peers = cx.peers().others().filter(|node| asks_peers && cx.peers().is_alive(*node));
        for node in peers.chain([cx.id()]).collect::<Vec<_>>() {
            Message::AskLatency.send(cx, node);
        }
    }
}

pub(crate) fn answer(cx: &mut Services<'_>, asker: NodeId) {
    let now_ns = cx.now_ns();
    Message::Latency(cx.client_latency().report_to(asker, now_ns)).send(cx, asker);
}

pub(crate) fn take_report(cx: &mut Services<'_>, report: LatencyReport) {
    let now_ns = cx.now_ns();
    cx.background().on_report(report, now_ns);
}
