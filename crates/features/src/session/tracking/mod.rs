//! `CLIENT TRACKING`: tells clients when keys that they have cached change.
//!
//! The table of read keys is at the client's node. While a node has tracking clients, every leader reports its changed keys to it
//! ([`keypact_shared::transport::tracking`]). A value cannot stay cached after it has changed, because:
//!
//! 1. A key enters the table before it is read, and the driver holds an invalidation until the replies before it are sent.
//! 2. The replica that answers a read either knows that it is up to date, or itself reports to this node. Any other read is
//!    invalidated at once, as is a read of a group that nobody reports, and one under `ONCE`, whose reply may be an old one.
//! 3. Wherever a report may have been missed, the clients that have read from the group lose their whole cache. They get a null, and
//!    then the [names](naming) of their keys.

mod naming;
pub(crate) mod options;
mod subscription;
mod table;

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_data::internal::Location;
use keypact_data::{Command, Flags, blocking, once};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::api::invalidation::{Cause, Invalidation};
use keypact_shared::env::notices::Notice;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::tracking::{Event, Report, Writer};
use keypact_support::blob::Blob;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use naming::Naming;
pub(crate) use options::TrackingOptions;
use subscription::{Losses, Subscription};
use table::{KeyTable, PrefixTable};

use super::scripts;
use super::transaction::Transaction;
use crate::command::{Caller, Completion, Started, require_upgrade, tag};

const TICK_NS: u64 = 250 * MS;
/// How long `CLIENT TRACKING ON` waits for the leaders' first reports.
const START_NS: u64 = 1_000 * MS;
/// The default of `tracking-table-max-keys`, as in Redis.
const TABLE_KEYS: usize = 1_000_000;
/// Recording more keys for one command would take too long. The cache is invalidated instead.
const COMMAND_KEYS_MAX: usize = 16_384;
/// Keys evicted in one turn after the limit was lowered.
const EVICTIONS_PER_TURN: usize = 1_024;

/// Figures for `INFO`.
#[derive(Clone, Copy, Debug)]
pub struct TrackingStats {
    /// Connections with tracking on.
    pub clients: usize,
    /// Keys in the table.
    pub keys: usize,
    /// Pairs of key and connection.
    pub items: usize,
    /// Prefixes of `BCAST` connections.
    pub prefixes: usize,
    /// `tracking-table-max-keys`.
    pub keys_max: usize,
    /// How often a client's whole cache was invalidated.
    pub flushes: u64,
}

/// A connection with tracking on.
#[derive(Default)]
struct Client {
    options: TrackingOptions,
    /// The memory that its prefixes take.
    prefix_bytes: usize,
    /// The number of a `CLIENT CACHING` that no other command has followed yet.
    mark: Option<u64>,
    /// Whether the reads of the open transaction are tracked.
    tracks_transaction: bool,
    /// A script was tracked. Reports do not say which script read a key, so all later ones are.
    tracks_scripts: bool,
    /// An invalidation cannot wait for the reply to a blocking read, so its keys are invalidated after that.
    blocked_read: Option<Command>,
    /// What it has read from since the last loss that affected it.
    groups: SortedSet<GroupId>,
    databases: SortedSet<u8>,
}

impl Client {
    fn invalidate(&self, cx: &mut Services<'_>, session: SessionId, keys: Option<Vec<Bytes>>) {
        self.send(cx, session, keys, Cause::Change);
    }

    fn send(&self, cx: &mut Services<'_>, session: SessionId, keys: Option<Vec<Bytes>>, cause: Cause) {
        let TrackingOptions { redirect, is_broadcast, .. } = self.options;
        cx.client(session).invalidate(Invalidation { keys, cause, redirect, is_broadcast });
    }

    /// Keeps the client from caching the reply to this command.
    fn reject(&self, cx: &mut Services<'_>, session: SessionId, command: &Command) {
        let is_listed = command.keys().nth(COMMAND_KEYS_MAX).is_none();
        // A script may read more keys than it declares.
        if !is_listed || scripts::is_invocation(command) {
            self.send(cx, session, None, Cause::UnnamedLoss);
        }
        self.invalidate_keys_of(cx, session, command);
    }

    /// Invalidates the keys that a command names, unless they are too many.
    fn invalidate_keys_of(&self, cx: &mut Services<'_>, session: SessionId, command: &Command) {
        if command.keys().next().is_some() && command.keys().nth(COMMAND_KEYS_MAX).is_none() {
            self.invalidate(cx, session, Some(command.keys().map(Bytes::copy_from_slice).collect()));
        }
    }

    /// Whether the command with this number is tracked. The node does not see every command, so doubt means yes.
    fn take_mark(&mut self, seq: u64) -> bool {
        let mark = self.mark.take();
        let is_excluded = self.options.is_opt_out && mark.is_some_and(|mark| mark + 1 == seq);
        !is_excluded && (!self.options.is_opt_in || mark.is_some())
    }

    fn is_affected(&self, losses: &Losses) -> bool {
        // A `BCAST` client may cache what other connections read.
        losses.is_total
            || self.options.is_broadcast
            || !self.groups.is_disjoint(&losses.groups)
            || !self.databases.is_disjoint(&losses.databases)
    }
}

pub(super) struct Tracking {
    clients: SortedMap<SessionId, Client>,
    keys: KeyTable,
    prefixes: PrefixTable,
    naming: Naming,
    keys_max: usize,
    flushes: u64,
    subscription: Subscription,
    /// While the subscription is new: until when it is waited for, and by which commands.
    starting: Option<(u64, SortedMap<SessionId, Caller>)>,
}

impl Default for Tracking {
    fn default() -> Tracking {
        let (clients, keys, prefixes, naming, subscription) = Default::default();
        Tracking {
            clients,
            keys,
            prefixes,
            naming,
            keys_max: TABLE_KEYS,
            flushes: 0,
            subscription,
            starting: None,
        }
    }
}

/// Commands and settings.
impl Tracking {
    #[inline]
    pub(super) fn is_used(&self) -> bool {
        !self.clients.is_empty()
    }

    /// A connection's options, and whether `CLIENT CACHING` is in effect.
    pub(super) fn options_of(&self, session: SessionId) -> Option<(&TrackingOptions, bool)> {
        self.clients.get(&session).map(|client| (&client.options, client.mark.is_some()))
    }

    pub(super) fn stats(&self) -> TrackingStats {
        TrackingStats {
            clients: self.clients.len(),
            keys: self.keys.len(),
            items: self.keys.items(),
            prefixes: self.prefixes.len(),
            keys_max: self.keys_max,
            flushes: self.flushes,
        }
    }

    #[inline]
    pub(super) fn prefix_bytes(&self, session: SessionId) -> usize {
        self.clients.get(&session).map_or(0, |client| client.prefix_bytes)
    }

    pub(super) fn table_bytes(&self) -> usize {
        self.keys.bytes()
    }

    pub(super) fn set_keys_max(&mut self, keys_max: usize) {
        self.keys_max = keys_max;
    }

    /// Returns whether the client should [wait](Tracking::await_start) before it reads.
    pub(super) fn enable(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        options: TrackingOptions,
    ) -> Result<bool, ErrorReply> {
        let options = options.after(self.clients.get(&session).map(|client| &client.options))?;
        require_upgrade(cx)?;
        let is_imminent = !cx.catalog().is_founded() || Feature::Tracking.is_in(cx.peers().common_version());
        if !cx.catalog().supports(Feature::Tracking)
            && !is_imminent
            && let Value::Error(error) = errors::needs_upgrade()
        {
            return Err(error);
        }
        options.prefixes.iter().for_each(|prefix| self.prefixes.insert(prefix, session));
        let client = self.clients.entry(session).or_default();
        client.prefix_bytes = options.prefix_bytes();
        client.options = options;
        if !cx.tracking().is_subscribed {
            self.starting = Some((cx.now_ns() + START_NS, SortedMap::new()));
            self.subscription.start(cx);
            cx.set_timer_no_later(tag::TRACKING, cx.now_ns() + TICK_NS);
        }
        Ok(self.starting.is_some())
    }

    pub(super) fn disable(&mut self, session: SessionId) {
        if let Some(client) = self.clients.remove(&session) {
            client.options.prefixes.iter().for_each(|prefix| self.prefixes.remove(prefix, session));
        }
    }

    /// Answers `CLIENT TRACKING` once the leaders report to this node, so that the first reads can be cached.
    pub(super) fn await_start(&mut self, caller: Caller) -> Started {
        let Some((_, waiting)) = &mut self.starting else { return Started::Answered(Value::ok()) };
        waiting.insert(caller.session, caller);
        Started::Pending
    }

    /// `CLIENT CACHING`. Inside a transaction it has had its effect already.
    pub(super) fn mark(
        &mut self,
        caller: Caller,
        command: &Command,
        is_queued: bool,
    ) -> Result<(), ErrorReply> {
        let client = self.clients.get_mut(&caller.session).ok_or(ErrorReply::err(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ))?;
        check_mark(&client.options, command)?;
        client.mark = (!is_queued).then_some(caller.seq);
        Ok(())
    }
}

fn check_mark(options: &TrackingOptions, command: &Command) -> Result<(), ErrorReply> {
    let is =
        |word: &str| command.argument(2).is_some_and(|given| given.eq_ignore_ascii_case(word.as_bytes()));
    let refusal = match (is("yes"), is("no")) {
        (true, _) if !options.is_opt_in => {
            "CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
        }
        (_, true) if !options.is_opt_out => {
            "CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
        }
        (false, false) => return Err(options::SYNTAX),
        _ => return Ok(()),
    };
    Err(ErrorReply::err(refusal))
}

/// Reads.
impl Tracking {
    /// Called before a command starts, unless a transaction queues it.
    pub(super) fn observe(&mut self, cx: &mut Services<'_>, caller: Caller, database: u8, command: &Command) {
        let Some(client) = self.clients.get_mut(&caller.session) else { return };
        let spec = command.spec();
        let is_tracked = client.take_mark(caller.seq);
        match spec.name {
            "multi" => client.tracks_transaction = is_tracked,
            _ if !is_tracked => {}
            "xread" if matches!(blocking::timeout_ms(command), Ok(Some(_))) => {
                client.blocked_read = (!client.options.is_broadcast).then(|| command.clone())
            }
            "once" => {
                if let Some(read) = once::inner(command).filter(is_read) {
                    client.invalidate_keys_of(cx, caller.session, &read);
                    self.record(cx, caller.session, database, &read);
                }
            }
            _ => self.record(cx, caller.session, database, command),
        }
    }

    /// Called before `EXEC` runs the queued commands. Returns whether the keys that a script reads must be reported.
    pub(super) fn observe_transaction(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        mut database: u8,
        transaction: &Transaction,
    ) -> bool {
        let Some(client) = self.clients.get(&session) else { return false };
        let is_broadcast = client.options.is_broadcast;
        let mut has_script = false;
        let mut is_tracked = client.tracks_transaction;
        let mut budget = COMMAND_KEYS_MAX;
        for command in transaction.commands() {
            let options = &self.clients[&session].options;
            match command.spec().name {
                "select" => database = command.selected_database().unwrap_or(database),
                "client|caching" if check_mark(options, command).is_ok() => is_tracked = options.is_opt_in,
                _ if is_tracked && is_read(command) => {
                    let Some(left) = budget.checked_sub(command.keys().take(budget + 1).count()) else {
                        self.flush_cache(cx, session);
                        return false;
                    };
                    budget = left;
                    has_script |= scripts::is_invocation(command);
                    if transaction.has_token() {
                        self.clients[&session].invalidate_keys_of(cx, session, command);
                    }
                    self.record(cx, session, database, command);
                }
                _ => {}
            }
        }
        has_script && !is_broadcast
    }

    /// Called before a script runs again in other partitions. `sole_location` is set if the request is that script, in one partition.
    pub(super) fn observe_redirect(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        sole_location: Option<&Location>,
    ) {
        let Some(client) = self.clients.get_mut(&session).filter(|client| client.tracks_scripts) else {
            return;
        };
        let Some(Location { database, key }) = sole_location else {
            // In a transaction across partitions, nobody reports which keys a script reads.
            return self.flush_cache(cx, session);
        };
        let group = cx.catalog().resolve(*database, key.as_deref().unwrap_or_default());
        client.groups.extend(group);
        client.databases.insert(*database);
        if !group.is_some_and(|group| self.subscription.covers(cx, group)) {
            self.flush_cache(cx, session);
        }
    }

    fn record(&mut self, cx: &mut Services<'_>, session: SessionId, database: u8, command: &Command) {
        let Some(client) = self.clients.get_mut(&session).filter(|_| is_read(command)) else { return };
        if command.keys().nth(COMMAND_KEYS_MAX).is_some() {
            return self.flush_cache(cx, session);
        }
        let is_script = scripts::is_invocation(command);
        let mut is_covered = true;
        let mut last = None;
        // A script without keys runs in the partition of the empty key.
        let keyless = (is_script && command.keys().next().is_none()).then_some(&b""[..]);
        // A database that does not exist yet is as reachable as that of `default`.
        let locate = |key: &[u8]| {
            cx.catalog()
                .resolve(database, key)
                .or_else(|| cx.catalog().resolve(cx.catalog().databases().default_number(), key))
        };
        for group in command.keys().chain(keyless).filter_map(locate) {
            if last != Some(group) {
                last = Some(group);
                is_covered &= self.subscription.covers(cx, group);
                client.groups.insert(group);
                client.databases.insert(database);
            }
        }
        client.tracks_scripts |= is_script;
        if !is_covered {
            client.reject(cx, session, command);
        } else if !client.options.is_broadcast && !is_script {
            // A script's leader reports what it reads.
            command.keys().for_each(|key| self.insert(cx, session, key));
        }
    }

    fn insert(&mut self, cx: &mut Services<'_>, session: SessionId, key: &[u8]) {
        self.keys.insert(key, session, |session| self.clients.contains_key(&session));
        self.evict(cx, 2);
    }

    /// Called after the reply to a command that was pending.
    pub(super) fn on_reply(&mut self, cx: &mut Services<'_>, session: SessionId) {
        if let Some(client) = self.clients.get_mut(&session)
            && let Some(command) = client.blocked_read.take()
        {
            client.reject(cx, session, &command);
        }
    }
}

fn is_read(command: &Command) -> bool {
    command.spec().flags.contains(Flags::READONLY) || scripts::is_invocation(command)
}

/// Invalidations.
impl Tracking {
    /// Sees every notice of the session module.
    pub(super) fn notice(&mut self, cx: &mut Services<'_>, notice: &Notice) {
        match notice {
            Notice::Closed(session) => self.disable(*session),
            Notice::Timer(tag::TRACKING) => self.tick(cx),
            Notice::Unreachable(node) if *node != cx.id() => self.subscription.break_stream(cx, *node),
            Notice::CatalogChanged if cx.tracking().is_subscribed => self.subscription.follow_catalog(cx),
            Notice::UnreportedRead { session, group, command } => {
                if let Some(source) = cx.reporters().source_of(*group) {
                    cx.learn_leader(*group, source, Some(source));
                }
                self.clients.get(session).into_iter().for_each(|client| client.reject(cx, *session, command));
            }
            _ => {}
        }
    }

    /// Another node has tracking clients.
    pub(super) fn on_subscribe(cx: &mut Services<'_>, from: NodeId, id: u64) {
        cx.tracking_mut().renew(from, id);
        cx.set_timer_no_later(tag::TRACKING, cx.now_ns() + TICK_NS);
    }

    fn tick(&mut self, cx: &mut Services<'_>) {
        if self.is_used() {
            self.subscription.renew(cx);
        } else if cx.tracking().is_subscribed {
            self.subscription.stop(cx);
            (self.starting, self.naming) = Default::default();
            cx.jobs_mut().discard(core::mem::take(&mut self.keys));
        }
        cx.tracking_mut().expire(None);
        if self.is_used() || cx.tracking().has_subscribers() {
            cx.set_timer(tag::TRACKING, cx.now_ns() + TICK_NS);
        }
    }

    pub(super) fn on_report(&mut self, cx: &mut Services<'_>, from: NodeId, report: Report) {
        let group = GroupId(report.group);
        match self.subscription.receive(cx, from, report) {
            Some(Event::Changed(keys)) => self.on_changed(cx, keys),
            Some(Event::Read { session, keys }) => {
                let session = SessionId(session);
                let client = self.clients.get_mut(&session);
                if let Some(client) = client.filter(|it| it.tracks_scripts && !it.options.is_broadcast) {
                    client.groups.insert(group);
                    keys.iter().for_each(|Blob(key)| self.insert(cx, session, key));
                }
            }
            _ => {}
        }
    }

    fn on_changed(&mut self, cx: &mut Services<'_>, keys: Vec<(Blob, Option<Writer>)>) {
        let mut by_prefix: SortedMap<&Bytes, (&SortedSet<SessionId>, Vec<_>)> = SortedMap::new();
        let skips = |session: SessionId, writer: Option<SessionId>| {
            writer == Some(session)
                && self.clients.get(&session).is_some_and(|it| it.options.skips_own_writes)
        };
        // After an uncertain write, a client cannot know when its own write happens.
        let own = |(node, session): Writer| {
            Some(SessionId(session))
                .filter(|session| node == cx.id().0 && !cx.connections().has_uncertain_write(*session))
        };
        let keys: Vec<_> = keys.into_iter().map(|(Blob(key), writer)| (key, writer.and_then(own))).collect();
        for (key, writer) in &keys {
            for (prefix, sessions) in self.prefixes.matches(key) {
                by_prefix.entry(prefix).or_insert((sessions, Vec::new())).1.push((key, *writer));
            }
            for session in self.keys.remove(key).into_iter().flat_map(|(_, clients)| clients) {
                if skips(session, *writer) {
                    // A read behind the write in its pipeline depends on the same entry.
                    self.keys.insert(key, session, |_| true);
                } else if let Some(client) = self.clients.get(&session).filter(|it| !it.options.is_broadcast)
                {
                    client.invalidate(cx, session, Some(vec![key.clone()]));
                }
            }
        }
        for (sessions, mut changed) in by_prefix.into_values() {
            changed.sort_unstable();
            for &session in sessions {
                let wanted = changed.iter().filter(|(_, writer)| !skips(session, *writer));
                let mut keys: Vec<Bytes> = wanted.map(|(key, _)| Bytes::clone(key)).collect();
                keys.dedup();
                if !keys.is_empty() {
                    self.clients[&session].invalidate(cx, session, Some(keys));
                }
            }
        }
    }

    /// Invalidates up to `count` keys while the table is too large.
    fn evict(&mut self, cx: &mut Services<'_>, count: usize) {
        for _ in 0..count {
            let evicted =
                self.keys.is_over_limit(self.keys_max, cx.memory().budget()).then(|| self.keys.evict());
            let Some((key, sessions)) = evicted.flatten() else { return };
            for (session, client) in sessions.iter().filter_map(|session| self.clients.get_key_value(session))
            {
                client.invalidate(cx, *session, Some(vec![key.clone()]));
            }
        }
    }

    /// Invalidates a client's whole cache, because it reads keys that are not recorded.
    pub(super) fn flush_cache(&mut self, cx: &mut Services<'_>, session: SessionId) {
        let Some(client) = self.clients.get(&session) else { return };
        client.send(cx, session, None, Cause::UnnamedLoss);
        self.flushes += 1;
    }

    /// Invalidates a client's whole cache after a flush, or because changes may have been missed.
    fn lose_cache(&mut self, cx: &mut Services<'_>, session: SessionId, is_flush: bool) {
        let Some(client) = self.clients.get_mut(&session) else { return };
        (client.groups, client.databases) = Default::default();
        // The report of a script's reads may be among what was missed.
        let cause = match (is_flush, client.options.is_broadcast || client.tracks_scripts) {
            (true, _) => Cause::Change,
            (false, false) => Cause::Loss,
            (false, true) => Cause::UnnamedLoss,
        };
        client.send(cx, session, None, cause);
        if !is_flush && !client.options.is_broadcast && !NodeBug::LostKeysUnnamed.is_planted() {
            self.naming.request(session);
        }
        self.flushes += 1;
    }

    /// Ends a batch. Its losses are handled together, so that a failed node costs each client one message.
    #[inline]
    pub(super) fn flush(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        if cx.tracking().is_subscribed { self.settle(cx) } else { Vec::new() }
    }

    fn settle(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        if let Some(losses) = self.subscription.losses.take() {
            let is_waiting =
                |session| self.starting.as_ref().is_some_and(|(_, waiting)| waiting.contains_key(session));
            let affected = self.clients.iter().filter(|(session, client)| {
                client.is_affected(&losses) && !(is_waiting(*session) && client.groups.is_empty())
            });
            for session in affected.map(|(session, _)| *session).collect::<Vec<_>>() {
                self.lose_cache(cx, session, losses.is_total);
            }
            if losses.is_total && self.keys.len() > 0 {
                cx.jobs_mut().discard(core::mem::take(&mut self.keys));
            }
        }
        for (key, session) in self.naming.step(&mut self.keys) {
            if let Some(client) = self.clients.get(&session).filter(|it| !it.options.is_broadcast) {
                client.invalidate(cx, session, Some(vec![key]));
            }
        }
        self.evict(cx, EVICTIONS_PER_TURN);
        if self.naming.is_active() || self.keys.is_over_limit(self.keys_max, cx.memory().budget()) {
            cx.set_timer_no_later(tag::EVICTIONS, cx.now_ns() + MS);
        }
        let started = self
            .starting
            .take_if(|(until_ns, _)| cx.now_ns() >= *until_ns || self.subscription.covers_all(cx));
        started
            .into_iter()
            .flat_map(|(_, waiting)| waiting.into_values())
            .map(|caller| (caller, Value::ok()))
            .collect()
    }
}
