//! What an unfinished restore has closed to clients.
//!
//! It is derived from the restore's marker together with the routes, so no command is routed by a catalog with the marker and then admitted.

use super::{Table, Tables};
use crate::keyspaces::descriptor::KeyspaceId;
use crate::topology::Topology;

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

    pub(crate) fn stored_in(tables: &Tables, topology: &Topology) -> Restoring {
        let name = tables.rows(Table::Backup).find_map(|(key, _)| key.strip_prefix(Self::KEYSPACE_KEY));
        Restoring {
            is_cluster: tables.get(Table::Backup, Self::CLUSTER_KEY).is_some(),
            keyspace: name.and_then(|name| topology.user_keyspace(name)).map(|keyspace| keyspace.id),
        }
    }
}
