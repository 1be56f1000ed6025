//! What a backup takes from the catalog: the keyspaces, their partitions, and the record tables.

use bytes::BytesMut;
use keypact_catalog::{
    Catalog, ExpiryMark, KeyOrdering, KeyspaceDescriptor, Options, Partitioning, Policy, Replication,
    SPLIT_POINT_BYTES_MAX, Span, Table,
};
use keypact_data::backup::put_row;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_support::unknown_variant;

/// The tables in a backup, which names them by position: only append.
pub(super) const TABLES: [Table; 6] =
    [Table::Scripts, Table::Functions, Table::Settings, Table::Topics, Table::Users, Table::Indexes];

/// Names the rows of named readers. No backup's stream has them: a restore adds them for a cluster that lists its own in `BACKUP INFO`.
#[doc(hidden)]
pub const READERS_TABLE: u64 = 255;

/// A keyspace in a backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyspaceSummary {
    /// Its name.
    pub name: String,
    /// That of `default` if it owns a prefix.
    pub database: u8,
    /// Its policy, with the current range boundaries as split points.
    pub policy: Policy,
    /// Its keys, including expired ones that are not yet removed.
    pub keys: u64,
}

pub(super) fn keyspaces(catalog: &Catalog) -> impl Iterator<Item = &KeyspaceDescriptor> {
    catalog.topology().user_keyspaces().filter(|keyspace| keyspace.can_be_followed())
}

/// The groups that serve clients' keys. The list changes with every creation, drop and split.
pub(super) fn groups(catalog: &Catalog) -> Vec<GroupId> {
    Extent::Everything.groups(catalog)
}

/// The groups that a backup copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Extent {
    Everything,
    /// `NOFEED`: those of the keyspaces without a feed, and no catalog rows.
    WithoutFeed,
}

impl Extent {
    pub(super) fn groups(self, catalog: &Catalog) -> Vec<GroupId> {
        let wanted =
            keyspaces(catalog).filter(|it| self == Extent::Everything || it.policy.feed_bytes() == 0);
        wanted.flat_map(|keyspace| keyspace.groups.iter().copied()).collect()
    }
}

pub(super) fn database(catalog: &Catalog, group: GroupId) -> u8 {
    let keyspace = catalog.group(group).and_then(|group| catalog.keyspace(group.keyspace));
    keyspace.map_or(0, |keyspace| catalog.databases().number_of(keyspace))
}

pub(super) fn is_gossip(catalog: &Catalog, group: GroupId) -> bool {
    catalog.group(group).is_some_and(|group| group.keeps_own_state())
}

/// Names a group in a message.
pub(super) fn describe(catalog: &Catalog, group: GroupId) -> String {
    let found = keyspaces(catalog).find_map(|keyspace| {
        let index = keyspace.groups.iter().position(|other| *other == group)?;
        Some(format!("partition {index} of keyspace '{}'", keyspace.name))
    });
    found.unwrap_or_else(|| String::from("a partition of a dropped keyspace"))
}

pub(super) fn summaries(catalog: &Catalog, keys: &dyn Fn(GroupId) -> u64) -> Vec<KeyspaceSummary> {
    let summary = |keyspace: &KeyspaceDescriptor| KeyspaceSummary {
        name: keyspace.name.clone(),
        database: catalog.databases().number_of(keyspace),
        policy: portable_policy(catalog, keyspace),
        keys: keyspace.groups.iter().map(|group| keys(*group)).sum(),
    };
    keyspaces(catalog).map(summary).collect()
}

/// `KEYSPACE CREATE` cannot express a boundary between keys with the same integer, so such partitions are merged.
#[warn(clippy::wildcard_enum_match_arm)]
fn portable_policy(catalog: &Catalog, keyspace: &KeyspaceDescriptor) -> Policy {
    let mut policy = keyspace.policy.clone();
    if policy.replication == Replication::LeaderFollower {
        // The text of a policy omits a default ACKS, whose value depends on the cluster that created it.
        let acks = policy.acks.to_string();
        let explicit = Options::parse(&[b"ACKS", acks.as_bytes()]).and_then(|options| options.alter(&policy));
        policy = explicit.unwrap_or(policy);
    }
    if policy.partitioning == Partitioning::Range {
        let points = keyspace.groups.iter().skip(1).filter_map(|group| {
            let Span::Range { start, .. } = &catalog.group(*group)?.span else { return None };
            match policy.order {
                KeyOrdering::Bytes => {
                    Some(start.bytes().iter().copied().take(SPLIT_POINT_BYTES_MAX).collect())
                }
                KeyOrdering::Integer => Some(start.number()?.to_string().into_bytes()),
                _ => unknown_variant(),
            }
        });
        policy.split_points = points.collect();
        policy.split_points.dedup();
        policy.partitions = policy.split_points.len() as u32 + 1;
    }
    policy
}

pub(super) fn to_value(summaries: Vec<KeyspaceSummary>) -> Value {
    let rows = summaries.into_iter().map(|KeyspaceSummary { name, database, policy, keys }| {
        let database = Value::Integer(database.into());
        let keys = Value::Integer(keys as i64);
        Value::Array(vec![Value::bulk(name), database, Value::bulk(policy.to_string()), keys])
    });
    Value::Array(rows.collect())
}

/// Rises whenever the result of [`summaries`] or [`rows`] changes.
pub(super) fn revision(catalog: &Catalog) -> u64 {
    catalog.revision() + TABLES.iter().map(|table| catalog.tables().revision(*table)).sum::<u64>()
}

pub(super) fn rows(catalog: &Catalog) -> BytesMut {
    let mut out = BytesMut::new();
    for (number, table) in (0..).zip(TABLES) {
        let lasting = catalog.tables().rows(table).filter(|(key, _)| !ExpiryMark::is_row(table, key));
        lasting.for_each(|(key, value)| put_row(number, key, value, &mut out));
    }
    out
}
