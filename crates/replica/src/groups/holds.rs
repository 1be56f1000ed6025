//! What a backup, a restore or the consumer of a feed asks the rest of the node to put off.

use keypact_catalog::{Catalog, GroupDescriptor, Relocation};
use keypact_protocol::GroupId;
use keypact_shared::env::notices::Module;
use keypact_shared::ids::SessionId;

/// The deadlines are advisory and expire by themselves. A backup checks afterwards that nothing interfered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Holds {
    /// No cross-partition transaction starts before this.
    pub transactions_until_ns: u64,
    /// No automatic split starts before this.
    pub splits_until_ns: u64,
    /// No move drops a replica before this, unless it is a repair or a drain.
    pub moves_until_ns: u64,
    /// The same for scans.
    pub scans_until_ns: u64,
    /// At the last survey, a named consumer had yet to read changes of a closed keyspace.
    pub has_unread_closed_feed: bool,
    /// A feed file may still have values of a keyspace whose `REGIONS` exclude this node, so no purge begins.
    pub may_have_excluded_feed: bool,
}

impl Holds {
    /// What may be reading the group's replicas, so that none should be dropped now. Nothing holds up a drain.
    pub fn holder_of(&self, catalog: &Catalog, group: &GroupDescriptor, now_ns: u64) -> Option<&'static str> {
        let holders = [(self.moves_until_ns, "a backup"), (self.scans_until_ns, "a FEED SCAN")];
        let (_, holder) = holders.into_iter().find(|(until_ns, _)| now_ns < *until_ns)?;
        let is_drained =
            group.replicas.iter().any(|placement| catalog.topology().is_draining(placement.node));
        (!is_drained).then_some(holder)
    }

    /// Whether the retired sources of a relocation stay for such a holder.
    pub fn keeps_sources(&self, catalog: &Catalog, relocation: &Relocation, now_ns: u64) -> bool {
        let mut sources = relocation.sources.iter().filter_map(|group| catalog.group(*group)).peekable();
        sources.peek().is_some() && sources.all(|group| self.holder_of(catalog, group, now_ns).is_some())
    }
}

/// Whether a restore forbids the data commands of this router connection. Those of `Transactions` are clients' too.
#[inline]
pub fn restore_refuses(session: SessionId, catalog: &Catalog, group: GroupId) -> bool {
    catalog.restores(group)
        && ![Module::Session, Module::Controller, Module::Backup].map(Module::session).contains(&session)
}
