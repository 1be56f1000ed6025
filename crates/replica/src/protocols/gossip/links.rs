//! Tells the protocol where the members are, and which of them can be reached.

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_replication::gossip::{Link, Member};
use keypact_shared::wire::capacity::DiskSpace;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::CompactSort;
use keypact_support::units::MS;

use super::GossipAdapter;
use crate::protocols::adapter::Effects;

/// Links are described again after this long, and in each new view.
const REFRESH_NS: u64 = 50 * MS;
/// Stands for a round trip that has not been measured.
const UNKNOWN_ROUND_TRIP_NS: u64 = 400 * MS;

impl GossipAdapter {
    /// During a move, two cores of a service can be members. They fail together, so they acknowledge as one.
    fn follow_services(&mut self, fx: &Effects<'_>) {
        let protocol = self.host.protocol();
        let current = (protocol.view().number, fx.shared.catalog.revision());
        if core::mem::replace(&mut self.services_as_of, current) == current {
            return;
        }
        let locations = fx.shared.catalog.locations();
        let members = || protocol.view().members.iter().map(|row| row.node);
        let is_core = |node: &NodeId| locations.core_of(*node).is_some();
        let cores = members().filter(|node| is_core(node) && !NodeBug::SiblingAcknowledges.is_planted());
        let with_first_sibling = |core: NodeId| {
            let sibling = members().find(|other| locations.are_siblings(core, *other))?;
            Some((core, sibling.min(core)))
        };
        let domains: Vec<(NodeId, NodeId)> = cores.filter_map(with_first_sibling).collect();
        let own = protocol.config().id;
        self.peers.set_siblings(members().filter(|node| locations.are_siblings(own, *node)).collect());
        self.host.protocol_mut().set_failure_domains(domains);
    }

    pub(super) fn follow_links(&mut self, fx: &Effects<'_>) {
        self.follow_services(fx);
        let protocol = self.host.protocol();
        let shared = &*fx.shared;
        let view = protocol.view();
        let catalog = &shared.catalog;
        let period = (view.number, fx.context().now_ns / REFRESH_NS);
        if core::mem::replace(&mut self.links_period, period) == period
            || !catalog.supports(Feature::GossipRelays)
        {
            return;
        }
        let mut regions: Vec<&str> =
            view.members.iter().map(|row| catalog.locations().region_of(row.node)).collect();
        regions.compact_sort();
        let link = |&Member { node, .. }: &Member| Link {
            node,
            region: regions.partition_point(|name| *name < catalog.locations().region_of(node)),
            is_edge: catalog.locations().is_edge(node),
            is_up: node == protocol.config().id || shared.peers.is_alive(node),
            is_full: shared.disk_space(node) != DiskSpace::Ample,
            round_trip_ns: shared.peers.round_trip_ns(node).unwrap_or(UNKNOWN_ROUND_TRIP_NS),
        };
        let links: Vec<Link> = view.members.iter().map(link).collect();
        self.peers.follow_links(&links, fx.context().now_ns);
        self.host.protocol_mut().set_links(links);
    }
}
