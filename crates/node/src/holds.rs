//! What a backup, a restore or the reader of a feed asks the rest of the node to put off.

use keypact_protocol::GroupId;

use crate::catalog::KeyspaceId;
use crate::notices::Module;
use crate::{Catalog, SessionId};

/// The deadlines are advisory and expire by themselves. A backup checks afterwards that nothing interfered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holds {
    /// No cross-partition transaction starts before this.
    pub(crate) transactions_until_ns: u64,
    /// No automatic split starts before this.
    pub(crate) splits_until_ns: u64,
    /// No move drops a replica before this.
    pub(crate) moves_until_ns: u64,
    /// The same for scans.
    pub(crate) scans_until_ns: u64,
    /// At the last survey, a named reader had yet to read changes of a closed keyspace.
    pub(crate) has_unread_closed_feed: bool,
    /// Clients' data commands are refused with `LOADING`.
    pub(crate) is_restoring: bool,
    /// Only those for this keyspace are.
    pub(crate) restoring_keyspace: Option<KeyspaceId>,
}

impl Holds {
    /// No replica that a backup or a scan may be reading is dropped before this.
    pub(crate) fn replicas_until_ns(&self) -> u64 {
        self.moves_until_ns.max(self.scans_until_ns)
    }

    /// Whether a restore of the cluster, or of the group's keyspace, is unfinished.
    #[inline]
    pub(crate) fn restores(&self, catalog: &Catalog, group: GroupId) -> bool {
        let has_group = |id| catalog.group(group).is_some_and(|group| group.keyspace == id);
        self.is_restoring || self.restoring_keyspace.is_some_and(has_group)
    }

    /// Whether a restore forbids the data commands of this router connection. Those of `Transactions` are clients' too.
    #[inline]
    pub(crate) fn refuses(&self, session: SessionId, catalog: &Catalog, group: GroupId) -> bool {
        self.restores(catalog, group)
            && ![Module::Session, Module::Controller, Module::Backup].map(Module::session).contains(&session)
    }
}
