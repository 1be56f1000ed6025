//! What an unfinished restore has closed to clients.
//!
//! It is derived from the restore's marker together with the routes, so no command is routed by a catalog with the marker and then admitted.

use keypact_protocol::GroupId;

use super::Table;
use crate::catalog::Catalog;
use crate::keyspaces::descriptor::KeyspaceId;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Restoring {
    /// All data commands of clients are refused with `LOADING`.
    pub is_cluster: bool,
    /// Only those for this keyspace are.
    pub keyspace: Option<KeyspaceId>,
}

impl Restoring {
    /// The key of the marker in [`Table::Backup`] for the whole cluster.
    pub const CLUSTER_KEY: &[u8] = b"restore";
    /// The same for one keyspace, whose name follows.
    pub const KEYSPACE_KEY: &[u8] = b"restore/";

    pub(crate) fn stored_in(catalog: &Catalog) -> Restoring {
        let name = catalog.records(Table::Backup).find_map(|(key, _)| key.strip_prefix(Self::KEYSPACE_KEY));
        Restoring {
            is_cluster: catalog.record(Table::Backup, Self::CLUSTER_KEY).is_some(),
            keyspace: name.and_then(|name| catalog.keyspace_named(name)).map(|keyspace| keyspace.id),
        }
    }
}

impl Catalog {
    #[inline]
    #[doc(hidden)]
    pub fn restoring(&self) -> Restoring {
        self.routes.restoring
    }

    /// Whether a restore of the cluster, or of the group's keyspace, is unfinished.
    #[inline]
    #[doc(hidden)]
    pub fn restores(&self, group: GroupId) -> bool {
        let has_group = |id| self.group(group).is_some_and(|group| group.keyspace == id);
        self.restoring().is_cluster || self.restoring().keyspace.is_some_and(has_group)
    }
}
