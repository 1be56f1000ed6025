//! The part of the topology that follows from the setting `cores`: which nodes are cores, and which of those must leave.

use keypact_protocol::NodeId;

use super::Topology;
use crate::nodes::cores::Core;
use crate::nodes::location::Location;
use crate::nodes::roster::{Member, Roster};

impl Topology {
    pub(crate) fn core(&self, node: NodeId) -> Option<&Core> {
        self.location(node)?.core()
    }

    /// The first core's setting decides, because the others may never run again.
    pub(crate) fn is_surplus_core(&self, node: NodeId, roster: &Roster) -> bool {
        let Some(core) = self.core(node).filter(|core| !core.is_first()) else { return false };
        let Some(first) = roster.nodes().iter().find(|member| member.resp == core.shared_address) else {
            return true;
        };
        let count = |location: &Location| location.core().map_or(1, |first| first.count);
        self.location(first.node_id()).is_some_and(|location| count(location) < core.number)
    }

    /// Locates a new member that has the address of a service's core. Otherwise it would get a vote and replicas of its own until its
    /// first report.
    pub(super) fn locate_new_core(&mut self, member: &Member) {
        let sibling = |location: &Location| {
            let core = location.core().filter(|core| core.is_first())?.sibling_at(&member.resp)?;
            Some(location.clone().with_core(Some(core)))
        };
        if let Some(location) = self.locations.values().find_map(sibling) {
            self.locations.insert(member.id, location);
        }
    }

    /// Drains the cores that a change of the members or locations has made surplus, and takes back those that are wanted again.
    /// `before` has the surplus cores as they were.
    pub(super) fn drain_surplus_cores(&mut self, before: &[NodeId], roster: &Roster) {
        let surplus = self.surplus_cores(roster);
        for node in before.iter().filter(|node| !surplus.contains(node)) {
            self.draining.remove(&node.0);
        }
        for node in surplus {
            self.draining.insert(node.0);
            self.plan.retain(|_, nodes| !nodes.contains(&node));
        }
    }

    pub(super) fn surplus_cores(&self, roster: &Roster) -> Vec<NodeId> {
        let members = roster.nodes().iter().map(Member::node_id);
        members.filter(|node| self.is_surplus_core(*node, roster)).collect()
    }
}
