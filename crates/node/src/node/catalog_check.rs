//! The one check of the catalog. The driver makes it before it looks at a command's user, or gives the command to the node.
//!
//! | the node | a command |
//! |---|---|
//! | holds a lease | runs |
//! | has just started, was stalled, or knows of a newer catalog | waits |
//! | cannot reach the catalog | runs by the last known definitions, unless it changes an index or its partitions are out of reach too |
//!
//! Once the node has had no lease for `hold_ms`, commands fail instead of waiting. Those such as `MULTI` and `AUTH` never do,
//! because the commands behind them would run in the wrong state. The driver ends their wait by closing their connection.
//!
//! No lease notices a pause in which both clocks stand still. So under `read-index` a command [needs a round trip](CatalogCheck::needs_round_trip)
//! instead: the catalog must have been confirmed after it arrived. If that still fails a second after the lease's end, the table applies again.

use keypact_catalog::{Feature, PlacementState, ReadPolicy, Reads, Replication, Table, index_coverage};
use keypact_data::{Command, Family, Flags, Place, once};
use keypact_protocol::{Context, GroupId};
use keypact_resp::ErrorReply;
use keypact_search::Gather;
use keypact_shared::api::io::NodeIo;
use keypact_shared::env::Shared;
use keypact_shared::ids::SessionId;
use keypact_support::plant::NodeBug;

use super::Node;

/// Only so many keys of a command are looked up, because a waiting command is judged repeatedly on the main thread.
const KEYS_MAX: usize = 256;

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
        arrived_ns < self.0.shared.leases.catalog.until_ns || self.is_exempt()
    }

    /// From when the node would go on without a lease, if it got no renewal.
    #[must_use]
    pub fn fallback_from_ns(self) -> Option<u64> {
        let lease = &self.0.shared.leases.catalog;
        (lease.fallback_until_ns > lease.until_ns).then_some(lease.until_ns)
    }

    /// Whether the node's users decide on a command that has arrived by this time, even if it must wait for another reason.
    #[must_use]
    pub fn trusts_users(self, arrived_ns: u64) -> bool {
        self.passes_all(arrived_ns) || arrived_ns < self.0.shared.leases.catalog.fallback_until_ns
    }

    /// Whether the node has been without a lease for so long that commands no longer wait for one.
    #[must_use]
    pub fn has_stopped_waiting(self, arrived_ns: u64) -> bool {
        arrived_ns < self.0.shared.leases.catalog.refusing_until_ns
    }

    /// Whether the node has not learned how the cluster was founded, which may have been long ago.
    #[must_use]
    pub fn is_unfounded(self) -> bool {
        self.0.shared.awaits_catalog()
    }

    /// Whether the node is an edge, which takes no lease, and hears only other edges.
    #[must_use]
    pub fn is_offline_edge(self) -> bool {
        let catalog = &self.0.shared.catalog;
        let is_source = |node| !catalog.locations().is_edge(node) && self.0.members().is_alive(node);
        catalog.locations().is_edge(self.0.id())
            && !catalog.data_nodes().any(|member| is_source(member.node_id()))
    }

    /// Whether the commands behind this one would run in the wrong state if it failed.
    #[must_use]
    pub fn may_change_connection(command: &Command) -> bool {
        may_change_connection(command)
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
        if self.passes_all(arrived_ns) {
            return CatalogVerdict::Run;
        }
        self.judge_without_lease(session, database, command, arrived_ns)
    }

    /// The time by which to judge something that arrives between batches. It is later than the monotonic clock if that has missed a
    /// pause since the last batch.
    #[must_use]
    pub fn arrival_ns(self, context: Context) -> u64 {
        context.now_ns + self.0.shared.leases.clock.uncounted_ns(context)
    }

    /// Whether any command may [need a round trip](CatalogCheck::needs_round_trip).
    #[inline]
    #[must_use]
    pub fn has_round_trips(self) -> bool {
        self.0.shared.leases.catalog.has_round_trips
    }

    /// Whether every command does, so that no login rests on the lease either.
    #[must_use]
    pub fn has_only_round_trips(self) -> bool {
        self.has_round_trips() && self.0.config().reads == Reads::ReadIndex
    }

    /// Whether a lease is not enough for this command, because its node or one of its keyspaces has `read-index`.
    #[must_use]
    pub fn needs_round_trip(self, session: SessionId, database: u8, command: &Command) -> bool {
        if !self.has_round_trips() {
            false
        } else if self.has_only_round_trips() {
            true
        } else if command.spec().name == "exec" {
            let mut queued = self.0.sessions.unexecuted_commands(session);
            queued.any(|it| it.spec().name == "select" || self.may_use_read_index(database, it))
        } else {
            self.may_use_read_index(database, command)
        }
    }

    /// A round trip has shown that the catalog has every change that was acknowledged before this time.
    #[must_use]
    pub fn confirmed_ns(self) -> Option<u64> {
        self.0.shared.leases.catalog_confirmed_ns().max(self.0.shared.leases.catalog.compared_ns)
    }

    /// [`CatalogCheck::trusts_users`] for a command that needs a round trip.
    #[must_use]
    pub fn trusts_users_after_round_trip(self, arrived_ns: u64) -> bool {
        let lease = &self.0.shared.leases.catalog;
        self.confirmed_ns() >= Some(arrived_ns)
            || (lease.is_long_over && arrived_ns < lease.fallback_until_ns)
    }

    /// [`CatalogCheck::judge`] for such a command. If it must wait, the driver calls [`Node::confirm_catalog`].
    #[must_use]
    pub fn judge_after_round_trip(
        self,
        session: SessionId,
        database: u8,
        command: &Command,
        arrived_ns: u64,
    ) -> CatalogVerdict {
        if self.confirmed_ns() >= Some(arrived_ns) {
            CatalogVerdict::Run
        } else if self.0.shared.leases.catalog.is_long_over {
            self.judge_without_lease(session, database, command, arrived_ns)
        } else {
            CatalogVerdict::Wait
        }
    }

    /// Whether the command may use a keyspace with `READS read-index`. One without keys, such as `SCAN`, may use any of its database.
    fn may_use_read_index(self, database: u8, command: &Command) -> bool {
        if let Some(inner) = once::inner(command) {
            return self.may_use_read_index(database, &inner);
        }
        let catalog = &self.0.shared.catalog;
        if let Some(names) = command.named_keyspaces() {
            let has_read_index = |name: &[u8]| {
                name == b"*"
                    || catalog
                        .topology()
                        .user_keyspace(name)
                        .is_some_and(|it| catalog.topology().has_read_index(it))
            };
            return names.split(|byte| *byte == b',').any(has_read_index);
        }
        let spec = command.spec();
        let mut keys = command.keys();
        let mut is_keyless = true;
        for key in keys.by_ref().take(KEYS_MAX) {
            if catalog.keyspace_of(database, key).is_some_and(|it| catalog.topology().has_read_index(it)) {
                return true;
            }
            is_keyless = false;
        }
        let uses_data = spec.place() == Place::Partition
            || spec.is_write()
            || command.covers_keyspace()
            || matches!(spec.family(), Family::Scripting | Family::Search);
        let has_unknown_keys = (is_keyless && uses_data) || keys.next().is_some();
        let spans_databases = matches!(spec.name, "flushall" | "swapdb" | "move" | "copy");
        let is_in_database = |group| catalog.routes().groups(database).contains(group);
        spans_databases
            || (has_unknown_keys
                && catalog
                    .topology()
                    .read_index_keyspaces()
                    .any(|it| it.groups.first().is_some_and(is_in_database)))
    }

    fn judge_without_lease(
        self,
        session: SessionId,
        database: u8,
        command: &Command,
        arrived_ns: u64,
    ) -> CatalogVerdict {
        let lease = &self.0.shared.leases.catalog;
        let needs_lease = if command.spec().name == "exec" {
            self.0.sessions.unexecuted_commands(session).any(|it| self.needs_lease(session, database, it))
        } else {
            self.needs_lease(session, database, command)
        };
        if arrived_ns < lease.fallback_until_ns && !needs_lease {
            CatalogVerdict::Run
        } else if arrived_ns < lease.refusing_until_ns && (needs_lease || !may_change_connection(command)) {
            CatalogVerdict::Refuse
        } else {
            CatalogVerdict::Wait
        }
    }

    #[cold]
    fn is_exempt(self) -> bool {
        is_exempt(&self.0.shared)
    }

    /// Whether the command must not run by the last known definitions. One for a partition that is out of reach would wait in the router
    /// until the network is back, and then use an index, a function or permissions that may be gone.
    fn needs_lease(self, session: SessionId, database: u8, command: &Command) -> bool {
        if let Some(inner) = once::inner(command) {
            return self.needs_lease(session, database, &inner);
        }
        let shared = &self.0.shared;
        let catalog = &shared.catalog;
        let spec = command.spec();
        let is_out_of_reach = |group| !self.reaches(group, session, command);
        if spec.family() == Family::Search {
            let name = Gather::index_name(command).filter(|_| Gather::answers(command) && !spec.is_write());
            let Some(index) = name.and_then(|name| shared.indexes.find(database, name)) else { return true };
            return index_coverage::groups(catalog, database, index)
                .is_ok_and(|groups| groups.into_iter().any(is_out_of_reach));
        }
        // A script is named by its digest, so its name never gets another meaning.
        let is_function = matches!(spec.name, "fcall" | "fcall_ro");
        let uses_data = spec.place() == Place::Partition || spec.family() == Family::Scripting;
        let depends_on_user = uses_data && catalog.tables().revision(Table::Users) > 0;
        let implied_key = (is_function && command.keys().next().is_none()).then_some(&b""[..]);
        let keys = command.keys().take(KEYS_MAX).chain(implied_key);
        (is_function || depends_on_user)
            && keys.filter_map(|key| catalog.resolve(database, key)).any(is_out_of_reach)
    }

    /// Whether this node hears enough of the group's replicas for the command.
    fn reaches(self, group: GroupId, session: SessionId, command: &Command) -> bool {
        let shared = &self.0.shared;
        let Some(group) = shared.catalog.group(group) else { return false };
        let is_heard =
            |node| self.0.members().is_alive(node) && !shared.leases.catalog.silent.contains(&node);
        let is_stale_read = command.spec().flags.contains(Flags::READONLY)
            && (group.policy.reads == ReadPolicy::Stale || self.0.plane.router.allows_stale_reads(session));
        if is_stale_read || group.policy.replication == Replication::Gossip {
            return group.copies().any(|copy| is_heard(copy.node));
        }
        // During a move, the voters may be the old replicas, the new ones, or all.
        [Some(PlacementState::Joining), Some(PlacementState::Leaving), None].into_iter().any(|excluded| {
            let voters = || group.replicas.iter().filter(|placement| Some(placement.state) != excluded);
            2 * voters().filter(|placement| is_heard(placement.node)).count() > voters().count()
        })
    }
}

impl Node {
    /// Has this batch ask the catalog's leader for a confirmation, unless one is on its way.
    #[doc(hidden)]
    pub fn confirm_catalog(&mut self, context: Context, io: &mut dyn NodeIo) {
        self.with_controller(context, io, |controller, cx| controller.confirm_catalog(cx));
    }
}

fn is_exempt(shared: &Shared) -> bool {
    !shared.catalog.supports(Feature::CatalogLeases)
        || shared.options.location.is_edge()
        || shared.catalog.locations().is_edge(shared.options.config.id)
}

/// The value of [`CatalogCheck::has_round_trips`] for the present catalog. O(keyspaces).
pub(super) fn has_round_trips(shared: &Shared) -> bool {
    let is_asked_for = shared.options.config.reads == Reads::ReadIndex
        || shared.catalog.topology().read_index_keyspaces().next().is_some();
    is_asked_for && !is_exempt(shared) && !NodeBug::ReadIndexTrustsCatalogLease.is_planted()
}

fn may_change_connection(command: &Command) -> bool {
    let spec = command.spec();
    matches!(spec.family(), Family::Connection | Family::Transactions)
        && !matches!(spec.name, "ping" | "once")
}
