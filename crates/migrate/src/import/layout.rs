//! What the target's keyspaces and limits allow.

use std::io;

use keypact_node::internal::sorted::CompactSort;
use keypact_partitioning::hash::tag;

use super::state::state_key;
use crate::link::{Link, bytes, error_in, field, integer, item, items, number, text, value_limit_in};

const DEFAULT_ARGUMENT_BYTES: usize = 16 << 20;
pub(crate) const DATABASES: u64 = 16;

struct Keyspace {
    database: u64,
    /// Empty for the keyspace of a whole database.
    prefix: Vec<u8>,
    has_transactions: bool,
    is_partitioned: bool,
    is_by_range: bool,
}

pub(crate) struct Layout {
    /// The longest prefixes first.
    keyspaces: Vec<Keyspace>,
    /// Whether the keyspace of the stored position has transactions. If not, no key can be written together with it.
    pub(super) has_transactions: bool,
    pub(crate) is_all_transactional: bool,
    pub(crate) max_argument_bytes: usize,
    /// The same limit, unless it is only assumed.
    pub(crate) max_string_bytes: Option<usize>,
}

impl Layout {
    pub(crate) fn read(target: &mut Link, state_database: u64) -> io::Result<Layout> {
        // A user who may not list keyspaces learns of their limits from refused transactions.
        let list = target.call(&[b"KEYSPACE", b"LIST"])?;
        let describe = |policy| Keyspace {
            database: integer(field(policy, "database")).unwrap_or(0) as u64,
            prefix: bytes(field(policy, "prefix")).to_vec(),
            is_partitioned: integer(field(policy, "partitions")) != Some(1),
            is_by_range: bytes(field(policy, "partitioning")) == b"range",
            has_transactions: match bytes(field(policy, "replication")) {
                b"gossip" => false,
                b"leader-follower" => {
                    integer(field(policy, "acks")) != Some(0)
                        && bytes(field(policy, "durability")) == b"always"
                }
                _ => true,
            },
        };
        let mut keyspaces: Vec<Keyspace> = items(&list).iter().map(describe).collect();
        keyspaces.compact_sort_by_key(|keyspace| std::cmp::Reverse(keyspace.prefix.len()));
        let limit = target.call(&[b"CONFIG", b"GET", b"proto-max-bulk-len"])?;
        let max_string_bytes = match error_in(&limit) {
            None => number(bytes(item(&limit, 1))),
            Some(_) => value_limit_in(&text(&target.call(&[b"INFO", b"server"])?)),
        };
        let mut layout = Layout {
            has_transactions: true,
            is_all_transactional: keyspaces.iter().all(|keyspace| keyspace.has_transactions),
            max_string_bytes,
            max_argument_bytes: max_string_bytes.unwrap_or(DEFAULT_ARGUMENT_BYTES),
            keyspaces,
        };
        layout.has_transactions = layout.is_transactional(state_database, &state_key(0));
        Ok(layout)
    }

    /// Whether the key can be written in one transaction with the stored position.
    pub(crate) fn is_transactional(&self, database: u64, key: &[u8]) -> bool {
        self.is_all_transactional
            || (self.has_transactions && self.owner(database, key).is_none_or(|owner| owner.has_transactions))
    }

    /// Whether two keys may be in different partitions.
    pub(super) fn may_separate(&self, database: u64, first: &[u8], second: &[u8]) -> bool {
        match (self.owner(database, first), self.owner(database, second)) {
            (Some(owner), Some(other)) if owner.prefix != other.prefix => true,
            (Some(owner), _) if owner.is_by_range => first != second,
            (Some(owner), _) if !owner.is_partitioned => false,
            _ => tag(first) != tag(second),
        }
    }

    fn owner(&self, database: u64, key: &[u8]) -> Option<&Keyspace> {
        self.keyspaces
            .iter()
            .find(|keyspace| keyspace.database == database && key.starts_with(&keyspace.prefix))
    }
}
