//! The short path of a client's plain command, past the session layer and the router's planning.
//!
//! The node, the connection and each replica are checked once per [burst](keypact_shared::env::burst). A read is then answered at once, a write is
//! proposed, and a command for another node joins that node's batch. A feature that is in use only sends a command down the general path.

use keypact_data::Command;
use keypact_data::internal::ReadReply;
use keypact_features::{plain_envelope, select_behaviour};
use keypact_protocol::{Context, GroupId};
use keypact_replica::Candidate;
use keypact_shared::env::burst::is_plain;
use keypact_shared::ids::SessionId;

use super::Node;

/// The last connection that was found to need nothing from the session layer.
pub(super) struct Checked {
    burst: u64,
    session: SessionId,
    database: u8,
    /// The router has said that its reads have nothing to wait for.
    is_idle: bool,
}

impl Checked {
    pub(super) const NONE: Checked = Checked { burst: 0, session: SessionId(0), database: 0, is_idle: false };
}

impl Node {
    /// Answers a client's read of one key at once, if it has nothing to wait for. After `None`, the command must go to [`Node::step`].
    /// The reply is the one that `step` would give.
    #[doc(hidden)]
    #[must_use]
    pub fn read_now(
        &mut self,
        session: SessionId,
        command: &mut Command,
        context: Context,
    ) -> Option<ReadReply<'_>> {
        if command.spec().is_write() {
            return None;
        }
        let group = self.resolve_in_burst(session, command, context)?;
        if !self.checked.is_idle {
            self.checked.is_idle = self.plane.router.is_plain(session);
        }
        let replica = self.plane.groups.get_mut(group).filter(|_| self.checked.is_idle)?;
        let reply = replica.read_in_burst(Candidate { session, command, context }, &mut self.shared)?;
        self.shared.budgets.client_latency.record(context.now_ns, false, context);
        Some(reply)
    }

    /// The database and the group of a plain command, which must then go to the router. It replaces a `ONCE` by its envelope.
    #[inline(always)]
    pub(super) fn route_in_burst(
        &mut self,
        session: SessionId,
        command: &mut Command,
        context: Context,
    ) -> Option<(u8, GroupId)> {
        let group = match command.spec().name {
            "once" => self.wrap_in_burst(session, command, context)?,
            _ => self.resolve_in_burst(session, command, context)?,
        };
        self.checked.is_idle = false;
        Some((self.checked.database, group))
    }

    /// The group of a command's key, unless the command, its connection or the node needs the general path.
    #[inline(always)]
    fn resolve_in_burst(
        &mut self,
        session: SessionId,
        command: &mut Command,
        context: Context,
    ) -> Option<GroupId> {
        if !is_plain(command) {
            return None;
        }
        self.enter_burst(session, command, context)?;
        self.group_of(command, command.argument(1)?)
    }

    /// The same for a `ONCE`, which becomes its envelope unless the result is `None`.
    #[inline(never)]
    fn wrap_in_burst(&mut self, session: SessionId, once: &mut Command, context: Context) -> Option<GroupId> {
        self.enter_burst(session, once, context)?;
        let table_limit_bytes = self.shared.memory.token_table_bytes(&self.shared.options);
        let envelope = plain_envelope(once, table_limit_bytes)?;
        let group = self.group_of(&envelope, envelope.keys().next()?)?;
        *once = envelope;
        Some(group)
    }

    /// Checks the node and the connection, and selects the command's behaviour as the session layer would.
    #[inline(always)]
    fn enter_burst(&mut self, session: SessionId, command: &mut Command, context: Context) -> Option<()> {
        if !self.shared.enter_burst(context) {
            return None;
        }
        let burst = self.shared.burst.number();
        if (self.checked.burst, self.checked.session) != (burst, session) {
            self.checked =
                Checked { burst, session, database: self.sessions.plain_database(session)?, is_idle: false };
        }
        select_behaviour(command, &self.shared.catalog, &self.shared.options, self.shared.memory.budget());
        Some(())
    }

    #[inline(always)]
    fn group_of(&self, command: &Command, key: &[u8]) -> Option<GroupId> {
        let catalog = &self.shared.catalog;
        if catalog.cluster_version().awaited_by(command).is_some() {
            return None;
        }
        catalog.resolve(self.checked.database, key)
    }
}
