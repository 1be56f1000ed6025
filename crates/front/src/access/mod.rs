//! Decides which commands a connection may run. Its user's permissions restrict them, and so does a full disk.
//!
//! The dispatcher calls `Access::admit` only if one of them applies, so other connections pay two comparisons.

pub mod exposure;
pub(crate) mod full_disk;
mod log;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::acl::{Caller, DISK_FULL, Denial, Reason};
use keypact_data::{Command, Family, Flags, Place, once};
use keypact_node::internal::{CatalogCheck, CatalogVerdict};
use keypact_node::{Node, SessionId};
use keypact_resp::ErrorReply;

use self::exposure::Exposure;
use self::full_disk::{lacks_space, refusal_for};
use self::log::{Event, Log};
use crate::connection::registry::Clients;
use crate::disk::Refusal;
use crate::host::{Host, description};
use crate::platform::Platform;
use crate::setup::SentinelOptions;
use crate::users::databases::used_by;
use crate::users::permissions::{changes_named_reader, check, is_keypact};
use crate::users::{Account, Users};

const NOT_JOINED: ErrorReply = ErrorReply::fixed(
    "CLUSTERDOWN",
    "NOQUORUM this node has not joined its cluster yet; nothing was applied",
);
/// As much of an unknown user's name as is logged.
const LOGGED_NAME_BYTES: usize = 256;

pub struct Access {
    pub users: Arc<Users>,
    /// The users that may log in on the Sentinel port.
    sentinel_users: Users,
    /// The catalog's applied index when the users were last compared.
    seen_index: u64,
    /// The revision of the users at that time.
    seen_revision: u64,
    /// The revision of the last `SWAPDB` at that time.
    seen_swap: u64,
    /// A joining node does not know the users until it has the catalog.
    is_joining: bool,
    pub(crate) log: Log,
    pub exposure: Exposure,
    platform: Rc<dyn Platform>,
}

impl Access {
    pub(crate) fn new(
        initial: &Users,
        sentinel: &SentinelOptions,
        node: &Node,
        platform: Rc<dyn Platform>,
    ) -> Access {
        let users = Arc::new(initial.reloaded(node));

        Access {
            users,
            sentinel_users: Users::new(sentinel.password.as_deref(), None),
            seen_index: 0,
            seen_revision: node.users_revision(),
            seen_swap: node.catalog().swap_revision(),
            is_joining: is_joining(node),
            log: Log::new(),
            exposure: Exposure::default(),
            platform,
        }
    }

    /// The users that a connection may log in as.
    pub(crate) fn users_for(&self, clients: &Clients, id: SessionId) -> &Users {
        if clients.is_on_sentinel_port(id) { &self.sentinel_users } else { &self.users }
    }

    /// Logs a connection in as this account, or out.
    pub(crate) fn set_account(&self, host: &mut Host, id: SessionId, account: Option<Arc<Account>>) {
        host.world.clients.current(id).set_account(account, &host.node, self.is_joining);
    }

    /// Decides whether a connection's command may run. A script, or the reader of a feed, gets the restrictions that apply inside it.
    pub(crate) fn admit(
        &mut self,
        host: &mut Host,
        id: SessionId,
        command: &mut Command,
    ) -> Result<(), ErrorReply> {
        let connection = host.world.clients.current(id);
        let Some(account) = connection.profile.account.clone() else { return Ok(()) };
        let database = connection.next_database();
        let verdict = connection.take_verdict(&account, database);
        let context = if connection.queued().is_some() { "multi" } else { "toplevel" };
        if self.is_joining && !is_served_while_joining(command) {
            return Err(NOT_JOINED);
        }
        if let Err(denial) = verdict.unwrap_or_else(|| check(&host.node, &account, database, command)) {
            let error = denial.error();
            self.log_denial(host, id, denial, context);
            return Err(error);
        }
        let inner = once::inner(command);
        let effective = inner.as_ref().unwrap_or(command);
        let mut refusal = refusal_for(host, database, effective);
        let connection = host.world.clients.current(id);
        if command.spec().name == "exec" {
            refusal = connection.queued_refusal().unwrap_or(refusal);
        } else if effective.spec().place() == Place::Partition
            || effective.spec().family() == Family::Scripting
        {
            connection.note_refusal(refusal);
        }
        let is_disk_full = refusal != Refusal::Nothing;
        if lacks_space(&host.node, refusal, command) || lacks_space(&host.node, refusal, effective) {
            return Err(DISK_FULL);
        }
        let finds_keys = matches!(command.spec().name, "feed|read" | "feed|scan")
            || command.spec().family() == Family::Search;
        let changes_reader = changes_named_reader(command.spec());
        if effective.spec().family() == Family::Scripting || finds_keys || changes_reader {
            let permissions = account.user.permissions();
            let narrowed = finds_keys.then(|| permissions.within(used_by(&host.node, command, database)));
            let caller =
                Caller::new((host.node.id().0, id.0), narrowed.as_ref().unwrap_or(permissions), is_disk_full);
            command.set_caller(if changes_reader { caller.named(account.name.as_ref()) } else { caller });
        }
        Ok(())
    }

    /// Decides as `Access::admit` does, for a read that the console makes on a user's behalf.
    pub fn admit_console(
        &self,
        node: &Node,
        account: &Account,
        database: u8,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        if self.is_joining {
            return Err(NOT_JOINED);
        }
        // The console's reads have no session yet, and do not wait.
        if CatalogCheck(node).judge(SessionId(0), database, command, self.platform.now_ns())
            != CatalogVerdict::Run
        {
            return Err(CatalogCheck::REFUSAL);
        }
        check(node, account, database, command).map_err(|denial| denial.error())
    }

    /// Limits a query of the console to the keys that its user may read.
    pub fn restrict_query(
        node: &Node,
        id: SessionId,
        account: &Account,
        database: u8,
        command: &mut Command,
    ) {
        if command.spec().family() == Family::Search {
            let permissions = account.user.permissions().within(used_by(node, command, database));
            command.set_caller(Caller::new((node.id().0, id.0), &permissions, false));
        }
    }

    fn log_denial(&mut self, host: &mut Host, id: SessionId, denial: Denial, context: &'static str) {
        let counters = &mut host.world.clients.statistics.counters;
        counters.denied_commands += 1;
        counters.denied_keys += u64::from(denial.reason.name() == "key");
        counters.denied_channels += u64::from(denial.reason.name() == "channel");
        counters.denied_databases += u64::from(denial.reason == Reason::Database);
        let Some(connection) = host.world.clients.get(id) else { return };
        let username = Bytes::copy_from_slice(connection.profile.user_name());
        self.log_event(
            host,
            id,
            Event { reason: denial.reason.name(), context, object: denial.object.into(), username },
        );
    }

    pub(crate) fn log_failed_login(
        &mut self,
        host: &mut Host,
        id: SessionId,
        command: &Command,
        name: &[u8],
    ) {
        host.world.clients.statistics.counters.failed_logins += 1;
        let username = Bytes::copy_from_slice(&name[..name.len().min(LOGGED_NAME_BYTES)]);
        let object = Bytes::copy_from_slice(command.argument(0).unwrap_or_default());
        self.log_event(host, id, Event { reason: "auth", context: "toplevel", object, username });
    }

    fn log_event(&mut self, host: &mut Host, id: SessionId, event: Event) {
        let client = host.world.clients.get(id).map(|connection| description::describe(host, connection));
        self.log.record(event, client.unwrap_or_default(), host.context);
    }

    /// Applies changes of the users to open connections, and logs what scripts were denied. Returns whether the
    /// connections were reviewed, which may have closed or unblocked some.
    pub(crate) fn follow_users(&mut self, host: &mut Host) -> bool {
        while let Some((id, denial)) = host.node.pop_script_denial() {
            self.log_denial(host, id, denial, "lua");
        }
        let index = host.node.catalog().applied_index();
        if std::mem::replace(&mut self.seen_index, index) == index {
            return false;
        }
        let was_joining = self.is_joining;
        let revision = host.node.users_revision();
        self.is_joining = was_joining && is_joining(&host.node);
        let has_changed = std::mem::replace(&mut self.seen_revision, revision) != revision;
        let swap = host.node.catalog().swap_revision();
        let is_swapped = std::mem::replace(&mut self.seen_swap, swap) != swap;
        if !has_changed && !is_swapped && self.is_joining == was_joining {
            return false;
        }
        self.users = Arc::new(self.users.reloaded(&host.node));
        self.exposure.review(&self.users);
        host.world.driver.users_changed(&self.users);
        for id in host.world.clients.ids() {
            self.update_connection(host, id, was_joining, is_swapped);
        }
        true
    }

    fn update_connection(&mut self, host: &mut Host, id: SessionId, was_joining: bool, is_swapped: bool) {
        if host.world.clients.is_on_sentinel_port(id) {
            return;
        }
        let Some(old) = host.world.clients.current(id).profile.account.clone() else {
            return self.set_account(host, id, self.users.anonymous());
        };
        // A login at a joining node was checked against users that may never have been current.
        let is_same = |new: &&Arc<Account>| {
            new.user.generation() == old.user.generation() && (!was_joining || new.user == old.user)
        };
        let new = self.users.get(&old.name).filter(is_same).cloned();
        // `SWAPDB` can take a keyspace out of a user's databases.
        let is_affected = |new: &Account| new.user != old.user || (is_swapped && new.has_database_rules());
        let new = new.filter(|new| {
            !is_affected(new)
                || (may_continue(host, id, new) && self.review_wait(host, id, [&old, new], is_swapped))
        });
        let connection = host.world.clients.get(id).expect("it was just found");
        match new {
            Some(new) => self.set_account(host, id, Some(new)),
            // A client that deletes or replaces its own user gets the reply first.
            _ if matches!(connection.last_command, "acl|setuser" | "acl|deluser" | "backup|finish")
                && connection.in_flight() > 0 =>
            {
                host.world.clients.current(id).close_after_replies();
            }
            _ => host.close(id),
        }
    }

    /// Ends the connection's blocking command with `NOPERM` if its user may no longer run it. Returns whether the connection may stay open.
    fn review_wait(
        &mut self,
        host: &mut Host,
        id: SessionId,
        [old, new]: [&Account; 2],
        is_swapped: bool,
    ) -> bool {
        let connection = host.world.clients.current(id);
        let database = connection.profile.database;
        let Some(command) = connection.blocking_command() else {
            return true;
        };
        match (command.spec().name, check(&host.node, new, database, &command)) {
            // These return no data, and Redis lets them finish too.
            ("wait" | "waitaof", _) => true,
            (_, Err(denial)) => {
                let error = denial.error();
                self.log_denial(host, id, denial, "toplevel");
                host.node.unblock_with(id, Some(error), host.context, &mut host.world)
            }
            // A feed's reader filters by the patterns that it began with, which were those for its databases at that time.
            ("feed|read", Ok(())) => {
                let used = used_by(&host.node, &command, database);
                let patterns =
                    |account: &Account| account.user.permissions().within(used).readable_patterns(&command);
                patterns(old) == patterns(new) && !(is_swapped && old.has_database_rules())
            }
            (_, Ok(())) => true,
        }
    }
}

fn is_joining(node: &Node) -> bool {
    let config = node.config();
    let roster = node.catalog().roster();
    let is_listed = roster.node(config.id).is_some_and(|member| member.incarnation >= config.incarnation.0);
    !config.founder && !is_listed && !roster.is_gone(config.id, config.incarnation)
}

/// Not `KEYPACT NODE`, which reveals the join token. If `MULTI` were refused, the rest of its pipeline could run outside a transaction once
/// the node has joined.
fn is_served_while_joining(command: &Command) -> bool {
    let spec = command.spec();
    (spec.family() == Family::Connection && !spec.flags.contains(Flags::ADMIN))
        || matches!(spec.name, "info" | "metrics" | "multi" | "discard")
        || is_keypact(command, "status")
        || is_keypact(command, "join")
}

/// Whether the user may still receive what the connection has subscribed to, monitors, or tracks with `BCAST`.
fn may_continue(host: &Host, id: SessionId, account: &Account) -> bool {
    let node = &host.node;
    let permissions = account.user.permissions();
    let allows =
        |words: &[&[u8]]| permissions.check(&Command::from_parts(words).expect("it is in the table"), b"");
    let is_monitor = host.world.clients.get(id).is_some_and(|connection| connection.profile.is_monitor);
    // Its invalidations name no database, so they would stop without notice.
    let loses_broadcasts = account.has_database_rules()
        && node.tracking(id).is_some_and(|(options, _)| options.is_broadcast)
        && allows(&[b"CLIENT", b"TRACKING", b"ON", b"BCAST"]).is_err();
    !loses_broadcasts
        && (!is_monitor || allows(&[b"MONITOR"]).is_ok())
        && node.subscriptions(id).all(|(name, is_pattern)| permissions.allows_channel(name, is_pattern))
}
