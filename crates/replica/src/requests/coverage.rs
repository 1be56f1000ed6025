//! How recent a catalog must be to route a command that covers a whole database, such as `FLUSHDB` or `KEYS`.
//!
//! A command with keys is turned away by a partition that does not own them. One without keys would succeed in every partition that
//! its node knows, and silently miss the others. For example, node 4 has missed `KEYSPACE CREATE orders`, and sends `FLUSHDB` to
//! `default` alone. So a replica refuses such a command if it was routed before keys may have appeared in a new group. Its node
//! then waits for a newer catalog.
//!
//! - A range partition takes care of its splits.
//! - `default` takes care of new keyspaces, because it is part of every command that can miss one.
//!
//! A node that knows of a creation but not of its end passes this check, so it confirms its catalog first (`router: connection/mod.rs`,
//! `features: transaction/driver.rs`).

use keypact_catalog::{Catalog, DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceId, Span};
use keypact_data::Partition;

#[derive(Debug)]
pub(crate) struct Coverage {
    /// The revision at which this process saw the last change, which is no earlier than that change.
    revision: u64,
    newest_keyspace: KeyspaceId,
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage { revision: 0, newest_keyspace: DEFAULT_KEYSPACE }
    }
}

impl Coverage {
    /// Takes the group's descriptor that the replica had before, and the catalog's.
    pub(crate) fn follow(
        &mut self,
        catalog: &Catalog,
        before: Option<&GroupDescriptor>,
        now: &GroupDescriptor,
    ) {
        let has_new_range =
            matches!(now.span, Span::Range { .. }) && before.is_none_or(|before| before.span != now.span);
        let newest = catalog.topology().newest_keyspace();
        let has_new_keyspace = core::mem::replace(&mut self.newest_keyspace, newest) != newest;
        if has_new_range || (has_new_keyspace && now.keyspace == DEFAULT_KEYSPACE) {
            self.revision = catalog.revision();
        }
    }

    /// The earliest revision that will do. The partition's log may have a new prefix before this node's catalog does.
    #[inline]
    pub(crate) fn revision(&self, partition: Option<&Partition>) -> u64 {
        self.revision.max(partition.map_or(0, Partition::prefix_revision))
    }
}
