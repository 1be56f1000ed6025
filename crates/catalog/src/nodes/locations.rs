//! Where each member runs, as far as it has reported that.

use keypact_protocol::NodeId;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use super::cores::{Core, CoreRow, Service, core_address};
use super::location::{Location, OwnPort};
use super::roster::{Member, Roster};
use crate::keyspaces::descriptor::GroupDescriptor;

/// The locations of the members, by id.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locations(SortedMap<u64, Location>);

impl Locations {
    pub fn get(&self, node: NodeId) -> Option<&Location> {
        self.0.get(&node.0)
    }

    /// The nodes that have a location.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &u64> {
        self.0.keys()
    }

    /// Returns the node's former location.
    pub(crate) fn insert(&mut self, node: NodeId, location: Location) -> Option<Location> {
        self.0.insert(node.0, location)
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node.0);
    }

    /// A member's region; empty if it has none, or has not reported it yet.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.get(node).map_or("", Location::region)
    }

    /// Whether any node has a region. O(nodes).
    pub fn has_regions(&self) -> bool {
        self.0.values().any(|location| !location.region().is_empty())
    }

    /// Whether the group has a `HOME`, and the node is elsewhere.
    pub fn is_outside_home(&self, group: &GroupDescriptor, node: NodeId) -> bool {
        group.policy.home().is_some_and(|home| self.region_of(node) != home)
    }

    pub fn is_edge(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(Location::is_edge)
    }

    pub fn core_of(&self, node: NodeId) -> Option<&Core> {
        self.get(node)?.core()
    }

    /// The members that are cores, by id.
    pub fn core_rows(&self) -> Vec<CoreRow> {
        let row =
            |(&node, location): (&u64, &Location)| Some(CoreRow { node, core: location.core()?.clone() });
        self.0.iter().filter_map(row).collect()
    }

    pub fn service_of(&self, node: NodeId) -> Service<'_> {
        Service::of(node, self.get(node))
    }

    /// Whether these are two cores of one service.
    pub fn are_siblings(&self, a: NodeId, b: NodeId) -> bool {
        a != b && self.service_of(a) == self.service_of(b)
    }

    /// The number of services that these members belong to.
    pub fn count_services<'a>(&self, members: impl Iterator<Item = &'a Member>) -> usize {
        members.map(|member| self.service_of(member.node_id())).collect::<SortedSet<_>>().len()
    }

    /// How many copies these nodes add to the one on `holder`. The cores of a service fail together, so they are one copy.
    pub fn count_further_copies(&self, holder: NodeId, nodes: impl Iterator<Item = NodeId>) -> usize {
        let mut services: SortedSet<_> = nodes.map(|node| self.service_of(node)).collect();
        services.remove(&self.service_of(holder));
        services.len()
    }

    /// The client address that reaches this member and no other.
    pub fn own_address(&self, member: &Member) -> String {
        self.core_of(member.node_id()).and_then(Core::own_address).unwrap_or_else(|| member.resp.clone())
    }

    /// The address that users configure for this member's host. It lists all keys.
    pub fn configured_address<'a>(&'a self, member: &'a Member) -> &'a str {
        self.core_of(member.node_id()).map_or(&member.resp, |core| &core.shared_address)
    }

    /// The address of this member's own port, if it has one. It lists only the member's share of the keys.
    pub fn listing_address(&self, member: &Member) -> Option<String> {
        let location = self.get(member.node_id())?;
        match location.core() {
            Some(core) => core.own_address(),
            None => core_address(&member.resp, 1).filter(|_| location.own_port() == OwnPort::Open),
        }
    }

    /// Whether a member is a core that its service no longer has. O(nodes) for a core.
    ///
    /// The first core's setting decides, because the others may never run again.
    pub fn is_surplus_core(&self, node: NodeId, roster: &Roster) -> bool {
        let Some(core) = self.core_of(node).filter(|core| !core.is_first()) else { return false };
        let Some(first) = roster.nodes().iter().find(|member| member.resp == core.shared_address) else {
            return true;
        };
        let count = |location: &Location| location.core().map_or(1, |first| first.count);
        self.get(first.node_id()).is_some_and(|location| count(location) < core.number)
    }

    pub(crate) fn surplus_cores(&self, roster: &Roster) -> Vec<NodeId> {
        let members = roster.nodes().iter().map(Member::node_id);
        members.filter(|node| self.is_surplus_core(*node, roster)).collect()
    }

    /// Locates a new member that has the address of a service's core. Otherwise it would get a vote and replicas of its own until its
    /// first report.
    pub(crate) fn locate_new_core(&mut self, member: &Member) {
        let sibling = |location: &Location| {
            let core = location.core().filter(|core| core.is_first())?.sibling_at(&member.resp)?;
            Some(location.clone().with_core(Some(core)))
        };
        if let Some(location) = self.0.values().find_map(sibling) {
            self.0.insert(member.id, location);
        }
    }
}
