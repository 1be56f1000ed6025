//! Cluster members, with the weights and failure domains that placement uses.

use keypact_protocol::NodeId;

/// A node's failure domain. Host numbers are local to a zone: equal numbers in different zones are different
/// hosts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Domain {
    /// A group of hosts that can fail together, such as a rack or a data centre.
    pub zone: u32,
    /// The machine within the zone.
    pub host: u32,
}

/// A node that may hold replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Member {
    /// The node's identifier.
    pub node: NodeId,
    /// The node's capacity relative to other members. Placement drains a node of weight 0; a ring rejects it.
    pub weight: u32,
    /// The node's zone and host.
    pub domain: Domain,
}

impl Member {
    /// Returns a member of weight 1 in zone 0, whose host number is its node number (capped at `u32::MAX`).
    #[must_use]
    pub fn alone(node: NodeId) -> Member {
        let host = u32::try_from(node.0).unwrap_or(u32::MAX);
        Member { node, weight: 1, domain: Domain { zone: 0, host } }
    }

    /// Returns this member with the given weight.
    #[must_use]
    pub fn with_weight(self, weight: u32) -> Member {
        Member { weight, ..self }
    }

    /// Returns this member located in `zone` on `host`.
    #[must_use]
    pub fn at(self, zone: u32, host: u32) -> Member {
        Member { domain: Domain { zone, host }, ..self }
    }
}
