//! Decides which commands a connection may run. Its user's permissions restrict them, and so does a full disk.
//!
//! The dispatcher calls `Access::admit` only if one of them applies, so other connections pay two comparisons.

pub mod exposure;
pub(crate) mod full_disk;
pub(crate) mod log;
pub mod login;

use std::rc::Rc;
use std::sync::Arc;

use keypact_data::acl::{Caller, DISK_FULL, Denial, Reason};
use keypact_data::{Command, Family, Flags, Place, once};
use keypact_node::internal::{CatalogCheck, CatalogVerdict};
use keypact_node::{Node, SessionId};
use keypact_resp::ErrorReply;

use self::exposure::Exposure;
use self::full_disk::{lacks_space, refusal_for, restricted_caller};
use self::log::{Event, Log};
use self::login::Certainty;
use crate::connection::registry::Clients;
use crate::disk::Refusal;
use crate::host::{Host, description};
use crate::platform::Platform;
use crate::setup::Options;
use crate::users::databases::used_by;
use crate::users::permissions::{changes_named_reader, check, is_keypact};
use crate::users::{Account, Knowledge, Users};

const NOT_JOINED: ErrorReply = ErrorReply::fixed(
    "CLUSTERDOWN",
    "NOQUORUM this node has not joined its cluster yet; nothing was applied",
);
/// As much of an unknown user's name as is logged.
const LOGGED_NAME_BYTES: usize = 256;

/// Returns the login's event for `ACL LOG`.
fn count_failed_login(host: &mut Host, command_name: &[u8], user_name: &[u8]) -> Event {
    host.world.clients.statistics.counters.failed_logins += 1;
    Event {
        reason: "auth".into(),
        context: "toplevel".into(),
        object: command_name.to_vec(),
        username: user_name[..user_name.len().min(LOGGED_NAME_BYTES)].to_vec(),
    }
}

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
    pub(crate) log: Log,
    pub exposure: Exposure,
    platform: Rc<dyn Platform>,
}

impl Access {
    pub(crate) fn new(options: &Options, node: &Node, platform: Rc<dyn Platform>) -> Access {
        let initial = Users::new(options.password.as_deref(), options.operator_password.clone());
        Access {
            users: Arc::new(initial.reloaded(node, knowledge_of(node))),
            sentinel_users: Users::new(options.sentinel.password.as_deref(), None),
            seen_index: 0,
            seen_revision: node.users_revision(),
            seen_swap: node.catalog().databases().swap_revision(),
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
        host.world.clients.current(id).set_account(account, &host.node, self.is_joining());
    }

    /// Whether the users may deny a login that arrives now.
    pub fn certainty(&self, node: &Node) -> Certainty {
        Certainty::of(node, &self.users, CatalogCheck(node).arrival_ns(self.platform.context()))
    }

    fn is_joining(&self) -> bool {
        self.users.knowledge == Knowledge::Joining
    }

    /// Gives a connection that was accepted while the users were in doubt the account that it would get now. Such a connection can have
    /// logged in only as the operator, or with the password of the node's settings.
    pub(crate) fn confirm_account(&self, host: &mut Host, id: SessionId) {
        let profile = &host.world.clients.current(id).profile;
        let is_valid = |account: &&Arc<Account>| {
            account.is_operator() || self.users.configured.is_some_and(|hash| account.user.accepts(&hash))
        };
        let named = if profile.has_logged_in { profile.account.as_ref() } else { None };
        let kept = named.and_then(|account| self.users.get(&account.name)).filter(is_valid).cloned();
        self.set_account(host, id, kept.or_else(|| self.users.anonymous()));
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
        if self.is_joining() && !is_served_while_joining(command) {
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
        if lacks_space(&host.node, refusal, database, command)
            || lacks_space(&host.node, refusal, database, effective)
        {
            return Err(DISK_FULL);
        }
        let is_script = effective.spec().family() == Family::Scripting;
        attach_caller(&host.node, id, &account, database, command, is_script, refusal);
        Ok(())
    }

    /// Refuses a command of the console while the node does not know the users. It would wait for the catalog, and then run unchecked.
    pub fn require_users(&self) -> Result<(), ErrorReply> {
        if self.users.knowledge == Knowledge::Known { Ok(()) } else { Err(NOT_JOINED) }
    }

    /// Decides as `Access::admit` does, for a read that the console makes on a user's behalf.
    pub fn admit_console(
        &self,
        node: &Node,
        account: &Account,
        database: u8,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        self.require_users()?;
        // The console's reads have no session yet, and do not wait.
        let arrived_ns = CatalogCheck(node).arrival_ns(self.platform.context());
        if CatalogCheck(node).judge(SessionId(0), database, command, arrived_ns) != CatalogVerdict::Run {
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
        match denial.reason.name() {
            "key" => counters.denied_keys += 1,
            "channel" => counters.denied_channels += 1,
            _ => {}
        }
        if denial.reason == Reason::Database {
            counters.denied_databases += 1;
        }
        let Some(connection) = host.world.clients.get(id) else { return };
        let event = Event {
            reason: denial.reason.name().into(),
            context: context.into(),
            object: denial.object,
            username: connection.profile.user_name().to_vec(),
        };
        self.log_event(host, id, event);
    }

    pub(crate) fn log_failed_login(
        &mut self,
        host: &mut Host,
        id: SessionId,
        command: &Command,
        name: &[u8],
    ) {
        let event = count_failed_login(host, command.argument(0).unwrap_or_default(), name);
        self.log_event(host, id, event);
    }

    /// The same for a request to the HTTP port, which has no connection among the clients.
    pub fn log_failed_http_login(&mut self, host: &mut Host, name: &[u8]) {
        let event = count_failed_login(host, b"HTTP", name);
        self.log.record(event, String::new(), host.context);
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
        if index == self.seen_index {
            return false;
        }
        self.seen_index = index;
        let were_unknown = self.users.knowledge != Knowledge::Known;
        let knowledge = if were_unknown { knowledge_of(&host.node) } else { Knowledge::Known };
        let revision = host.node.users_revision();
        let has_changed = revision != self.seen_revision;
        self.seen_revision = revision;
        let swap = host.node.catalog().databases().swap_revision();
        let is_swapped = swap != self.seen_swap;
        self.seen_swap = swap;
        if !has_changed && !is_swapped && knowledge == self.users.knowledge {
            return false;
        }
        self.users = Arc::new(self.users.reloaded(&host.node, knowledge));
        self.exposure.review(&self.users);
        host.world.driver.users_changed(&self.users);
        for id in host.world.clients.ids() {
            self.update_connection(host, id, were_unknown, is_swapped);
        }
        true
    }

    fn update_connection(&mut self, host: &mut Host, id: SessionId, were_unknown: bool, is_swapped: bool) {
        if host.world.clients.is_on_sentinel_port(id) {
            return;
        }
        let is_waiting = host.world.clients.awaiting_catalog.contains_key(&id);
        let connection = host.world.clients.current(id);
        // Such a client may be about to log in, and has not relied on an open `default`.
        let is_undecided =
            were_unknown && !connection.profile.has_logged_in && (is_waiting || connection.answered() == 0);
        let old = match &connection.profile.account {
            Some(account) if !is_undecided => Arc::clone(account),
            _ => return self.set_account(host, id, self.users.anonymous()),
        };
        // The account comes from users that may never have been current.
        let is_same = |new: &&Arc<Account>| {
            new.user.generation() == old.user.generation() && (!were_unknown || new.user == old.user)
        };
        if let Some(new) = self.users.get(&old.name).filter(is_same).cloned() {
            // `SWAPDB` can take a keyspace out of a user's databases.
            let is_affected = new.user != old.user || (is_swapped && new.has_database_rules());
            let stays_open = if !is_affected {
                true
            } else if may_continue(host, id, &new) {
                self.review_wait(host, id, &old, &new, is_swapped)
            } else {
                false
            };
            if stays_open {
                return self.set_account(host, id, Some(new));
            }
        }
        let connection = host.world.clients.current(id);
        // A client that deletes or replaces its own user gets the reply first.
        let changes_users =
            matches!(connection.last_command, "acl|setuser" | "acl|deluser" | "backup|finish");
        if changes_users && connection.in_flight() > 0 {
            connection.close_after_replies();
        } else {
            host.close(id);
        }
    }

    /// Ends the connection's blocking command with `NOPERM` if its user may no longer run it. Returns whether the connection may stay open.
    fn review_wait(
        &mut self,
        host: &mut Host,
        id: SessionId,
        old: &Account,
        new: &Account,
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

/// Gives a script, a query or the reader of a feed the restrictions that apply inside it. Other commands need none.
fn attach_caller(
    node: &Node,
    id: SessionId,
    account: &Account,
    database: u8,
    command: &mut Command,
    is_script: bool,
    refusal: Refusal,
) {
    let spec = command.spec();
    let finds_keys = matches!(spec.name, "feed|read" | "feed|scan") || spec.family() == Family::Search;
    let changes_reader = changes_named_reader(spec);
    if !is_script && !finds_keys && !changes_reader {
        return;
    }
    let permissions = account.user.permissions();
    let narrowed = finds_keys.then(|| permissions.within(used_by(node, command, database)));
    let mut caller =
        restricted_caller((node.id().0, id.0), narrowed.as_ref().unwrap_or(permissions), refusal);
    if changes_reader {
        caller = caller.named(account.name.as_ref());
    }
    command.set_caller(caller);
}

fn knowledge_of(node: &Node) -> Knowledge {
    let config = node.config();
    let roster = node.catalog().roster();
    let is_listed = roster.node(config.id).is_some_and(|member| member.incarnation >= config.incarnation.0);
    if !config.founder && !is_listed && !roster.is_gone(config.id, config.incarnation) {
        Knowledge::Joining
    } else if CatalogCheck(node).is_unfounded() {
        Knowledge::Unfounded
    } else {
        Knowledge::Known
    }
}

/// Whether the command only reports on this node.
pub(crate) fn describes_node(command: &Command) -> bool {
    matches!(command.spec().name, "ping" | "info" | "metrics") || is_keypact(command, "status")
}

/// Not `KEYPACT NODE`, which reveals the join token. If `MULTI` were refused, the rest of its pipeline could run outside a transaction once
/// the node has joined.
pub(crate) fn is_served_while_joining(command: &Command) -> bool {
    let spec = command.spec();
    (spec.family() == Family::Connection && !spec.flags.contains(Flags::ADMIN))
        || matches!(spec.name, "multi" | "discard")
        || describes_node(command)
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
