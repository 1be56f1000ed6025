//! While this node has background work, asks all nodes how their clients fare. The work also runs at other nodes than this one, and
//! their clients wait for this one too.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::resources::budgets::{LatencyReport, Load};

use crate::message::Message;

pub(crate) fn tick(cx: &mut Services<'_>) {
    let now_ns = cx.now_ns();
    cx.client_latency().tick(now_ns);
    let is_asking = cx.background().tick(now_ns);
    let load = cx.background().reviewed_load();
    let is_light = reports_as_light(cx, load);
    // The other nodes learn it from the next question.
    if is_light {
        cx.client_latency().on_light_cluster(now_ns);
    }
    if is_asking {
        let asks_peers = cx.catalog().supports(Feature::LatencyReports);
        let question = if is_light { Message::AskLatencyUnderLightLoad } else { Message::AskLatency };
        let peers = cx.peers().others().filter(|node| asks_peers && cx.peers().is_alive(*node));
        for node in peers.chain([cx.id()]).collect::<Vec<_>>() {
            question.send(cx, node);
        }
    }
}

pub(crate) fn answer(cx: &mut Services<'_>, asker: NodeId, cluster_load: Load) {
    let now_ns = cx.now_ns();
    if cluster_load == Load::Light {
        cx.client_latency().on_light_cluster(now_ns);
    }
    let (report, load) = cx.client_latency().report_to(asker, now_ns);
    if reports_as_light(cx, load) {
        Message::LatencyUnderLightLoad(report).send(cx, asker);
    } else {
        Message::Latency(report).send(cx, asker);
    }
}

pub(crate) fn take_report(cx: &mut Services<'_>, report: LatencyReport, load: Load) {
    let now_ns = cx.now_ns();
    cx.background().on_report(report, load, now_ns);
}

fn reports_as_light(cx: &Services<'_>, load: Load) -> bool {
    load == Load::Light && cx.catalog().supports(Feature::LightLoadReports)
}
