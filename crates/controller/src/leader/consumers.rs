//! What the named consumers of change feeds mean for creating and dropping keyspaces (`docs/decisions/0085`).

use keypact_catalog::{
    Catalog, DEFAULT_KEYSPACE, Feature, InheritedCursor, KeyspaceDescriptor, KeyspaceState, Policy,
    Replication, Table,
};

/// The size of a new feed if no keyspace has one.
const FEED_BYTES_DEFAULT: u64 = 64 << 20;

/// The keyspaces that named consumers follow, with `*` for all. None count during a restore, which must reproduce the backup's policies.
fn followed(catalog: &Catalog) -> impl Iterator<Item = &[u8]> {
    let is_restoring = catalog.tables().rows(Table::Backup).next().is_some();
    let rows = catalog.tables().rows(Table::FeedReaders).filter(move |_| !is_restoring);
    // The reader of an earlier cluster needs a new copy in any case, and may never come.
    let rows = rows.filter(|(_, value)| !InheritedCursor::is_in_row(value));
    // A row's key begins with the consumer's name.
    rows.flat_map(|(key, _)| key.split(|byte| b" ,".contains(byte)).skip(1))
}

/// Gives a new keyspace a feed if a named consumer follows all keyspaces. It has the size of that of `default`, or else of the largest.
pub(super) fn add_feed(catalog: &Catalog, policy: &mut Policy) {
    if policy.replication == Replication::Gossip || followed(catalog).all(|name| name != b"*") {
        return;
    }
    let size = |keyspace: &KeyspaceDescriptor| Some(keyspace.policy.feed_bytes()).filter(|bytes| *bytes > 0);
    let largest = || catalog.topology().user_keyspaces().filter_map(size).max();
    let bytes = catalog.keyspace(DEFAULT_KEYSPACE).and_then(size).or_else(largest);
    policy.set_feed_bytes(bytes.unwrap_or(FEED_BYTES_DEFAULT));
}

/// Whether a drop must first close the keyspace, so that named consumers can finish its feed.
pub(super) fn must_close(catalog: &Catalog, keyspace: &KeyspaceDescriptor) -> bool {
    catalog.supports(Feature::ClosedKeyspaces)
        && keyspace.state == KeyspaceState::Active
        && keyspace.policy.feed_bytes() > 0
        && followed(catalog).any(|name| name == b"*" || name == keyspace.name.as_bytes())
}
