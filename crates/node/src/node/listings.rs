//! What the front end needs to know about the keys that an address covers (`docs/decisions/0158-scope-of-an-address.md`).

use core::ops::Range;

use keypact_catalog::{OwnPort, Share};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::ids::SessionId;

use super::Node;

/// The number of databases for clients.
const CLIENT_DATABASES: u8 = keypact_catalog::SYSTEM_DATABASE;

/// A partition that serves clients' keys.
pub struct ServedPartition {
    /// The group's id.
    pub group: GroupId,
    /// The number by which clients select its database.
    pub database: u8,
    /// The slots that its keys can have. It is `None` at cluster version 1.
    pub slots: Option<Range<u16>>,
    /// The nodes that have a replica.
    pub holders: Vec<NodeId>,
}

impl Node {
    /// The partitions of all databases, as far as this node's catalog knows them. O(groups).
    #[doc(hidden)]
    #[must_use]
    pub fn served_partitions(&self) -> Vec<ServedPartition> {
        let catalog = &self.shared.catalog;
        let mut partitions = Vec::new();
        for database in 0..CLIENT_DATABASES {
            for &group in catalog.routes().groups(database) {
                let descriptor = catalog.group(group);
                let replicas = descriptor.into_iter().flat_map(|descriptor| &descriptor.replicas);
                partitions.push(ServedPartition {
                    group,
                    database,
                    slots: descriptor.map(|descriptor| descriptor.span.slots()),
                    holders: replicas.map(|replica| replica.node).collect(),
                });
            }
        }
        partitions
    }

    /// Records that a connection has arrived at this node's own port.
    #[doc(hidden)]
    pub fn mark_own_port(&mut self, session: SessionId) {
        self.plane.router.mark_own_port(session);
    }

    /// The slots that a connection at this node's own port lists. `None` stands for all keys.
    #[doc(hidden)]
    #[must_use]
    pub fn share_at_own_port(&self, session: SessionId) -> Option<Share> {
        let lists_all = self.shared.options.local_scans || self.plane.router.reads_latest(session);
        self.shared.catalog.tables().share_of(self.id()).filter(|_| !lists_all)
    }

    /// Whether cluster clients of this cluster are, or are about to be, sent to the nodes' own ports for their shares of the keys.
    #[doc(hidden)]
    #[must_use]
    pub fn uses_own_ports(&self) -> bool {
        self.shared.uses_own_ports()
    }

    /// Whether a node with one core should listen on its own port now. With a single primary, `CLUSTER` names none.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_own_port(&self) -> bool {
        self.shared.needs_own_ports()
    }

    /// Lets `CLUSTER` name this node's own port, on which the driver now listens.
    #[doc(hidden)]
    pub fn announce_own_port(&mut self) {
        let location = &mut self.shared.options.location;
        *location = location.clone().with_own_port(OwnPort::Open);
    }
}
