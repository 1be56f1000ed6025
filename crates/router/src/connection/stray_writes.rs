//! Keeps a forwarded write that was given up from taking effect after a later transaction of its connection.
//!
//! A later write in the same stream makes the leader ignore the stray one (`inbound.rs`). A transaction across partitions does not travel in
//! the connection's streams, so an empty write goes ahead of it.

use keypact_catalog::Catalog;
use keypact_data::internal::transaction_covers_keyspace;
use keypact_data::{Command, entry, transaction};
use keypact_protocol::GroupId;
use keypact_support::plant::NodeBug;

use super::{Connection, Plan, offload};
use crate::connection::queue::{Header, Recipient, Request};
use crate::router::Scope;

impl Connection {
    /// Whether some transaction would need a fence.
    pub(super) fn has_stray_writes(&self) -> bool {
        self.streams.iter().any(|stream| stream.has_stray_write)
    }

    /// Starts the fences that the first unrouted command must wait for, and returns whether there are any.
    pub(super) fn fence_stray_writes(&mut self, plan: Plan, scope: &mut Scope<'_, '_>) -> bool {
        let Request { header, command } = &self.queue.unrouted[0].request;
        // A flush ends in a transaction where a keyspace has a change feed.
        let is_transaction = matches!(plan, Plan::Transaction) || command.spec().is_keyspace_wide();
        if !header.is_write || !is_transaction || NodeBug::DelayedWriteAccepted.is_planted() {
            return false;
        }
        let catalog = &scope.env.shared.catalog;
        let strays = self.streams.iter().filter(|stream| stream.has_stray_write).map(|stream| stream.group());
        let groups: Vec<GroupId> =
            strays.filter(|group| may_write_to(*group, command, header.database, catalog)).collect();
        let header =
            Header { routed_ns: scope.env.now_ns(), recipient: Recipient::Fence, is_pinned: true, ..*header };
        for &group in &groups {
            // It changes nothing: no watch has this id.
            let request = Request { header, command: entry::unwatch(0) };
            self.streams.of(group).push(request, &mut self.queue, scope);
        }
        !groups.is_empty()
    }
}

/// Whether the command may write to the group's log. An unavailable group must not delay transactions on other keys.
fn may_write_to(group: GroupId, command: &Command, database: u8, catalog: &Catalog) -> bool {
    let has_unlisted_keys = command.covers_keyspace()
        || transaction_covers_keyspace(command)
        || transaction::names_database(command)
        || offload::has_many_keys(command);
    catalog.group(group).is_some_and(|group| !group.keeps_own_state())
        && catalog.is_routed(group)
        && (has_unlisted_keys || command.keys().any(|key| catalog.resolve(database, key) == Some(group)))
}
