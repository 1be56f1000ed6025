//! The leases on the catalog that nodes may hold.
//!
//! A confirmation includes every change that the leader has applied. So a change is in force at a node once the node has reported it, or
//! once the leases that began before it have expired. Three things wait for that: the reply to a change, the activation of a database that
//! nodes may take for unused, and a swap with such a database.

use keypact_catalog::CatalogLease;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

const MILLION: u64 = 1_000_000;

/// A time at which the leader had applied a change, and its catalog's index then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Announcement {
    pub(super) index: u64,
    pub(super) at_ns: u64,
}

impl Announcement {
    pub(super) fn now(cx: &Services<'_>) -> Announcement {
        Announcement { index: cx.catalog().applied_index(), at_ns: cx.now_ns() }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    /// The latest time at which its lease can have begun.
    granted_ns: u64,
    /// The highest index that it has reported. A restart may lower its index, but also ends its lease.
    index: u64,
}

#[derive(Debug)]
pub(super) struct Leases(SortedMap<NodeId, Holder>);

impl Leases {
    /// Any member may hold a lease from an earlier leader.
    pub(super) fn new(cx: &Services<'_>) -> Leases {
        let granted_ns = if NodeBug::InheritedLeasesForgotten.is_planted() { 0 } else { cx.now_ns() };
        let holder = Holder { granted_ns, index: 0 };
        Leases(cx.peers().roster().nodes().iter().map(|member| (member.node_id(), holder)).collect())
    }

    pub(super) fn grant(&mut self, cx: &Services<'_>, node: NodeId) {
        self.0.entry(node).or_default().granted_ns = cx.now_ns();
    }

    pub(super) fn report(&mut self, node: NodeId, index: u64) {
        let holder = self.0.entry(node).or_default();
        holder.index = holder.index.max(index);
    }

    /// Whether no node still holds a lease on a catalog without the announced change.
    pub(super) fn is_in_force(&self, cx: &Services<'_>, announcement: Announcement) -> bool {
        // The holder's clock may be slow, and this one fast.
        let drift_ppm = cx.options().config.drift_bound_ppm;
        let longest_ns = |lease_ns: u64| (lease_ns * (MILLION + drift_ppm)).div_ceil(MILLION - drift_ppm);
        self.0.iter().filter(|(_, holder)| holder.index < announcement.index).all(|(node, holder)| {
            let began_ns = announcement.at_ns.min(holder.granted_ns);
            CatalogLease::length_ns(cx.catalog(), *node)
                .is_none_or(|lease_ns| cx.now_ns() >= began_ns + longest_ns(lease_ns))
        })
    }
}
