//! What a streamed replica knows about the progress of its peers.

use alloc::collections::BTreeMap;

use keypact_ordering::clock::DotContext;
use keypact_protocol::NodeId;

/// Peers' versions, and the local version as it was one or two round intervals ago. Valid within one view.
#[derive(Debug, Default)]
pub(super) struct Progress {
    peers: BTreeMap<NodeId, DotContext>,
    overdue: DotContext,
    marked: DotContext,
    marked_ns: u64,
}

impl Progress {
    pub(super) fn new(version: &DotContext) -> Progress {
        Progress { peers: BTreeMap::new(), overdue: version.clone(), marked: version.clone(), marked_ns: 0 }
    }

    pub(super) fn record(&mut self, peer: NodeId, version: &DotContext) {
        self.peers.entry(peer).or_default().merge(version);
    }

    pub(super) fn peer(&self, peer: NodeId) -> Option<&DotContext> {
        self.peers.get(&peer)
    }

    /// Events applied here at least `interval_ns` ago. A peer that lacks newer ones probably has them in flight from their writer.
    pub(super) fn overdue(&mut self, version: &DotContext, now_ns: u64, interval_ns: u64) -> &DotContext {
        if now_ns.saturating_sub(self.marked_ns) >= interval_ns {
            self.overdue = core::mem::replace(&mut self.marked, version.clone());
            self.marked_ns = now_ns;
        }
        assert!(version.contains_all(&self.overdue), "a version only grows within a view");
        &self.overdue
    }
}
