//! Tells the other nodes how far the local replicas have [built their indexes](keypact_shared::peers::builds). A node without indexes sends nothing.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::peers::builds::BuildReport;

use crate::controller::SECOND_NS;
use crate::message::Message;

/// An unchanged report is repeated after this long, since frames can be lost.
const REFRESH_NS: u64 = SECOND_NS;

#[derive(Default)]
pub(crate) struct BuildReporter {
    sent_ns: u64,
}

impl BuildReporter {
    pub(crate) fn tick(&mut self, cx: &mut Services<'_>) {
        let now_ns = cx.now_ns();
        cx.builds_mut().expire(now_ns);
        if !cx.catalog().supports(Feature::BuildReports)
            || !(cx.builds_mut().take_change() || self.is_refresh_due(cx))
        {
            return;
        }
        self.sent_ns = now_ns;
        let message = Message::Builds(cx.peers().builds.local().clone());
        let receivers: Vec<NodeId> = receivers(cx).chain([cx.id()]).collect();
        for node in receivers {
            message.send(cx, node);
        }
    }

    fn is_refresh_due(&self, cx: &Services<'_>) -> bool {
        let is_new = |node| cx.peers().connected_ns(node) >= Some(self.sent_ns);
        !cx.peers().builds.local().is_empty()
            && (cx.now_ns() >= self.sent_ns + REFRESH_NS || receivers(cx).any(is_new))
    }
}

fn receivers(cx: &Services<'_>) -> impl Iterator<Item = NodeId> {
    cx.peers()
        .others()
        .filter(|node| cx.peers().is_reachable(*node) && !cx.catalog().topology().is_gateway(*node))
}

pub(crate) fn take_report(cx: &mut Services<'_>, from: NodeId, report: BuildReport) {
    let now_ns = cx.now_ns();
    cx.builds_mut().record(from, report, now_ns);
}
