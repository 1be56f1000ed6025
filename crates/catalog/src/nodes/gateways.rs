//! Gateways: members that hold no data and no vote (`docs/decisions/0094-gateways.md`).

use keypact_protocol::NodeId;

use super::roster::Member;
use crate::catalog::Catalog;

impl Catalog {
    /// Whether the node is a gateway, or was one when it was removed.
    #[doc(hidden)]
    pub fn is_gateway(&self, node: NodeId) -> bool {
        self.topology.gateways().contains(&node.0)
    }

    /// Whether the node's absence is no fault: it is an edge node or a gateway.
    #[doc(hidden)]
    pub fn may_be_absent(&self, node: NodeId) -> bool {
        self.is_edge(node) || self.is_gateway(node)
    }

    /// The members that are not gateways.
    #[doc(hidden)]
    pub fn data_nodes(&self) -> impl Iterator<Item = &Member> + Clone {
        self.nodes().iter().filter(|member| !self.is_gateway(member.node_id()))
    }

    /// The members that are gateways.
    #[doc(hidden)]
    pub fn gateways(&self) -> impl Iterator<Item = &Member> {
        self.nodes().iter().filter(|member| self.is_gateway(member.node_id()))
    }
}
