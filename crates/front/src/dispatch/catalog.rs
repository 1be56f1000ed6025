//! Holds commands back while the node's catalog may lack an acknowledged change.
//!
//! The node [decides](CatalogCheck). The check is made here because users are in the catalog too, so it must precede logins and permissions.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::sorted::SortedSet;
use keypact_node::internal::{CatalogCheck, CatalogVerdict};

use crate::access::Access;
use crate::host::Host;
use crate::users::permissions::check;

/// Without a lease, the waiting commands are judged again at most this often. The node's own timers cause enough batches.
const REVIEW_NS: u64 = 20_000_000;

#[derive(Default)]
pub(super) struct CatalogGate {
    /// Whether the commands of this batch need no check.
    is_open: bool,
    /// The connections that were accepted without a lease and have run no command. `default` may have had a password by then.
    provisional: SortedSet<SessionId>,
    review_at_ns: u64,
}

impl CatalogGate {
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Takes a new connection on the client port.
    pub(super) fn connected(&mut self, host: &Host, id: SessionId, now_ns: u64) {
        if !CatalogCheck(&host.node).passes_all(now_ns) {
            self.provisional.insert(id);
            self.is_open = false;
        }
    }

    /// Follows the node's lease. `access` must have the node's current users.
    #[inline]
    pub(super) fn follow(&mut self, host: &mut Host, access: &Access) {
        let is_open = CatalogCheck(&host.node).passes_all(host.context.now_ns);
        if !(is_open && self.is_open) {
            self.is_open = is_open;
            self.review(host, access);
        }
    }

    #[cold]
    fn review(&mut self, host: &mut Host, access: &Access) {
        if !self.is_open && host.context.now_ns < self.review_at_ns {
            return;
        }
        self.review_at_ns = host.context.now_ns + REVIEW_NS;
        let clients = &mut host.world.clients;
        self.provisional.retain(|id| clients.get(*id).is_some());
        let mut waiting = std::mem::take(&mut clients.awaiting_catalog);
        waiting.retain(|id, _| clients.get(*id).is_some());
        waiting.keys().for_each(|id| clients.schedule(*id));
        if self.is_open {
            for id in std::mem::take(&mut self.provisional) {
                access.set_account(host, id, access.users.anonymous());
            }
        } else {
            clients.awaiting_catalog = waiting;
        }
    }

    /// Judges a connection's next command. After [`CatalogVerdict::Wait`] the connection must hold it, and is scheduled again later.
    pub(super) fn judge(
        &mut self,
        host: &mut Host,
        access: &Access,
        id: SessionId,
        command: &Command,
    ) -> CatalogVerdict {
        let clients = &mut host.world.clients;
        // That port has users of its own, and must answer during elections. A transfer has passed the check when it began.
        if clients.is_on_sentinel_port(id) || clients.current(id).rdb_transfer.is_some() {
            return CatalogVerdict::Run;
        }
        let arrived_ns = clients.awaiting_catalog.remove(&id).unwrap_or(host.context.now_ns);
        let database = clients.current(id).next_database();
        let verdict = CatalogCheck(&host.node).judge(id, database, command, arrived_ns);
        if CatalogCheck(&host.node).trusts_users(arrived_ns) {
            if self.provisional.remove(&id) {
                access.set_account(host, id, access.users.anonymous());
            }
            // A command that is going to be denied has nothing to wait for.
            let account = host.world.clients.current(id).profile.account.as_ref();
            if verdict != CatalogVerdict::Run
                && account.is_none_or(|account| check(&host.node, account, database, command).is_err())
            {
                return CatalogVerdict::Run;
            }
        }
        if verdict == CatalogVerdict::Wait {
            host.world.clients.awaiting_catalog.insert(id, arrived_ns);
        }
        verdict
    }
}
