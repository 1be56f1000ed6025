//! The one check of the catalog. The driver makes it before it looks at a command's user, or gives the command to the node.
//!
//! | the node | a command |
//! |---|---|
//! | holds a [lease](crate::catalog::CatalogLease) | runs |
//! | has just started, was stalled, or knows of a newer catalog | waits |
//! | cannot reach the catalog | waits if it uses an index or a function, and otherwise runs by the last known definitions |
//!
//! Once the node has had no lease for `hold_ms`, commands fail instead of waiting. Those such as `MULTI` and `AUTH` never do,
//! because the commands behind them would run in the wrong state.

use keypact_data::{Command, Family, Flags, Place, once};
use keypact_resp::ErrorReply;

use super::Node;
use crate::SessionId;
use crate::catalog::{Feature, ReadPolicy, Replication, Table};
use crate::plant::NodeBug;

/// What the driver must do with a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CatalogVerdict {
    /// Go on to its permissions.
    Run,
    /// Ask again after a later batch.
    Wait,
    /// Answer with [`CatalogCheck::REFUSAL`].
    Refuse,
}

/// Decides whether a node's catalog is recent enough for a client's command.
#[derive(Clone, Copy)]
pub struct CatalogCheck<'a>(pub &'a Node);

impl CatalogCheck<'_> {
    /// The reply to a refused command.
    pub const REFUSAL: ErrorReply = ErrorReply::fixed(
        "CLUSTERDOWN",
        "NOQUORUM this node cannot confirm that its catalog is current; nothing was applied",
    );

    /// Whether every command that has arrived by this time may run.
    #[inline]
    #[must_use]
    pub fn passes_all(self, arrived_ns: u64) -> bool {
        arrived_ns < self.0.shared.catalog_lease.until_ns || self.is_exempt()
    }

    /// Whether the node would go on without a lease, if it got no renewal.
    #[must_use]
    pub fn may_fall_back(self) -> bool {
        let lease = &self.0.shared.catalog_lease;
        lease.fallback_until_ns > lease.until_ns
    }

    /// Judges a command that had arrived by `arrived_ns`.
    #[must_use]
    pub fn judge(
        self,
        session: SessionId,
        database: u8,
        command: &Command,
        arrived_ns: u64,
    ) -> CatalogVerdict {
        let lease = &self.0.shared.catalog_lease;
        let can_fall_back = || {
            arrived_ns < lease.fallback_until_ns
                && !self.needs_lease(session, command)
                && !self.would_outwait_user(session, database, command)
        };
        if self.passes_all(arrived_ns) || can_fall_back() {
            CatalogVerdict::Run
        } else if arrived_ns < lease.refusing_until_ns
            && (!may_change_connection(command) || self.needs_lease(session, command))
        {
            CatalogVerdict::Refuse
        } else {
            CatalogVerdict::Wait
        }
    }

    #[cold]
    fn is_exempt(self) -> bool {
        let shared = &self.0.shared;
        !shared.catalog.supports(Feature::CatalogLeases)
            || shared.options.location.is_edge()
            || shared.catalog.is_edge(self.0.id())
            || NodeBug::CatalogLeaseNeverEnds.is_planted()
    }

    fn needs_lease(self, session: SessionId, command: &Command) -> bool {
        if command.spec().name == "exec" {
            return self.0.sessions.unexecuted_commands(session).any(uses_replaceable_definition);
        }
        uses_replaceable_definition(command)
    }

    /// Whether the command's partition is out of reach too. It would then wait in the router until the network is back, and run with
    /// permissions that may be gone.
    fn would_outwait_user(self, session: SessionId, database: u8, command: &Command) -> bool {
        let shared = &self.0.shared;
        let catalog = &shared.catalog;
        let key =
            command.keys().next().filter(|_| uses_data(command) && catalog.table_revision(Table::Users) > 0);
        let Some(group) = key.and_then(|key| catalog.group(catalog.resolve(database, key)?)) else {
            return false;
        };
        let is_stale_read = command.spec().flags.contains(Flags::READONLY)
            && (group.policy.reads == ReadPolicy::Stale || self.0.plane.router.allows_stale_reads(session));
        if is_stale_read || group.policy.replication == Replication::Gossip || group.is_moving() {
            return false;
        }
        let is_reached =
            |node| self.0.members().is_alive(node) && !shared.catalog_lease.silent.contains(&node);
        let reached = group.replicas.iter().filter(|placement| is_reached(placement.node)).count();
        2 * reached <= group.replicas.len()
    }
}

fn may_change_connection(command: &Command) -> bool {
    let spec = command.spec();
    matches!(spec.family(), Family::Connection | Family::Transactions)
        && !matches!(spec.name, "ping" | "once")
}

fn uses_data(command: &Command) -> bool {
    let spec = command.spec();
    spec.place() == Place::Partition || spec.family() == Family::Scripting || spec.name == "once"
}

/// Whether the command names an index, an alias or a function. A script is named by its digest, so its name never gets another meaning.
fn uses_replaceable_definition(command: &Command) -> bool {
    let spec = command.spec();
    match spec.name {
        "fcall" | "fcall_ro" => true,
        "function|kill" | "function|stats" | "function|help" => false,
        "once" => once::inner(command).is_some_and(|inner| uses_replaceable_definition(&inner)),
        _ => spec.family() == Family::Search || spec.container() == Some("function"),
    }
}
