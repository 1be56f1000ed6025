//! `WATCH`. A connection has one registration in each partition where it watches keys. A registration is part of the
//! partition's replicated state, so it survives a failover. It expires unless the client's node renews it, and a
//! transaction whose registration is missing aborts.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature};
use keypact_data::transaction::Watch;
use keypact_data::{Command, entry};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::{Routing, Services};
use keypact_shared::ids::SessionId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::route;
use crate::command::{Caller, Started, tag};

const TTL_MS: u64 = 120_000;
const RENEW_NS: u64 = 30_000_000_000;
/// One connection's watched keys, counting [`KEY_OVERHEAD_BYTES`] more for each.
const MAX_BYTES: usize = 32 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

struct Registration {
    id: u128,
    keys: BTreeSet<Bytes>,
    /// The catalog's when it began.
    revision: u64,
}

#[derive(Default)]
struct Watcher {
    /// By database, and by the group at the time; `None` if the database did not exist.
    registrations: SortedMap<(u8, Option<GroupId>), Registration>,
    bytes: usize,
    /// Replies that the running `WATCH` waits for.
    awaited: usize,
    /// The first error among them.
    error: Option<Value>,
    /// Some key may not be watched, so the transaction must abort.
    is_incomplete: bool,
}

impl Watcher {
    fn key_count(&self) -> usize {
        self.registrations.values().map(|registration| registration.keys.len()).sum()
    }

    /// Sends an entry to each registration's partition.
    fn submit(&self, cx: &mut Services<'_>, entry: fn(u128) -> Command) {
        for ((database, _), Registration { id, keys, .. }) in &self.registrations {
            if let Some(group) = keys.first().and_then(|key| cx.catalog().resolve(*database, key)) {
                cx.submit(group, tag::WATCHES, entry(*id));
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Watches {
    by_session: SortedMap<SessionId, Watcher>,
    issued: u64,
    has_timer: bool,
}

impl Watches {
    pub(super) fn key_count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, Watcher::key_count)
    }

    /// The number of a connection's keys, and the bytes of their names.
    pub(super) fn size_of(&self, session: SessionId) -> (usize, usize) {
        let Some(watcher) = self.by_session.get(&session) else { return (0, 0) };
        let count = watcher.key_count();
        (count, watcher.bytes - count * KEY_OVERHEAD_BYTES)
    }

    /// A `WATCH` was refused, so the connection's next transaction must abort.
    pub(super) fn refuse(&mut self, session: SessionId) {
        self.by_session.entry(session).or_default().is_incomplete = true;
    }

    /// The watching connections, and their keys.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.by_session.len(), self.by_session.values().map(Watcher::key_count).sum())
    }

    /// The connection's registrations; `None` if one of them failed, its database was swapped, or its keys have moved.
    pub(super) fn of(&self, session: SessionId, catalog: &Catalog) -> Option<Vec<Watch>> {
        let Some(watcher) = self.by_session.get(&session) else { return Some(Vec::new()) };
        let watches = watcher.registrations.iter().map(|((database, _), registration)| {
            let mut watch = Watch::default();
            watch.id = registration.id;
            watch.database = *database;
            watch.keys.extend(registration.keys.iter().cloned());
            watch
        });
        let is_lost = watcher.registrations.iter().any(|(&(database, group), it)| {
            let has_moved = |key: &Bytes| group.is_some() && catalog.resolve(database, key) != group;
            catalog.databases().is_swapped_since(database, it.revision)
                || it.keys.first().is_some_and(has_moved)
        });
        (!watcher.is_incomplete && !is_lost).then(|| watches.collect())
    }

    pub(super) fn watch(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        database: u8,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        let watcher = self.by_session.entry(caller.session).or_default();
        if watcher.bytes + command.keys().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>() > MAX_BYTES
        {
            watcher.is_incomplete = true;
            return Err(ErrorReply::err("watched keys exceed the limit of 32 MiB per connection"));
        }
        let mut shares: SortedMap<Option<GroupId>, Vec<&[u8]>> = SortedMap::new();
        command
            .keys()
            .for_each(|key| shares.entry(cx.catalog().resolve(database, key)).or_default().push(key));
        watcher.awaited = shares.len();
        for (group, keys) in shares {
            self.issued += 1;
            let id = u128::from(cx.boot_id()) << 64 | u128::from(cx.id().0.reverse_bits() ^ self.issued);
            let registration = watcher.registrations.entry((database, group)).or_insert(Registration {
                id,
                keys: BTreeSet::new(),
                revision: cx.catalog().revision(),
            });
            for key in &keys {
                let is_new = registration.keys.insert(Bytes::copy_from_slice(key));
                if is_new {
                    watcher.bytes += key.len() + KEY_OVERHEAD_BYTES;
                }
            }
            let entry = entry::watch(registration.id, registration.id == id, TTL_MS, &keys);
            route(cx, caller, entry, Routing { database, group: None, capture: true });
        }
        if !self.has_timer {
            self.has_timer = true;
            cx.set_timer(tag::WATCHES, cx.now_ns() + RENEW_NS);
        }
        Ok(Started::Pending)
    }

    /// Sees every captured reply of the connection. Returns the reply for the client, once it is complete.
    pub(super) fn replied(&mut self, session: SessionId, reply: Value) -> Option<Value> {
        let Some(watcher) = self.by_session.get_mut(&session).filter(|watcher| watcher.awaited > 0) else {
            return Some(reply);
        };
        watcher.awaited -= 1;
        watcher.is_incomplete |= !reply.is_ok();
        // A split has separated the keys. Like any other change, that only makes the transaction abort.
        if !reply.is_ok() && !keypact_shared::errors::has_code(&reply, "CROSSSLOT") {
            watcher.error.get_or_insert(reply);
        }
        (watcher.awaited == 0).then(|| watcher.error.take().unwrap_or(Value::ok()))
    }

    /// The transaction's entry removes the registration.
    pub(super) fn consumed(&mut self, session: SessionId) {
        self.by_session.remove(&session);
    }

    pub(super) fn release(&mut self, cx: &mut Services<'_>, session: SessionId) {
        if let Some(watcher) =
            self.by_session.remove(&session).filter(|_| cx.catalog().supports(Feature::Sessions))
        {
            watcher.submit(cx, entry::unwatch);
        }
    }

    pub(super) fn renew(&mut self, cx: &mut Services<'_>) {
        for watcher in
            self.by_session.values().filter(|watcher| !watcher.is_incomplete && watcher.awaited == 0)
        {
            watcher.submit(cx, |id| entry::watch(id, false, TTL_MS, &[]));
        }
        self.has_timer = !self.by_session.is_empty();
        if self.has_timer && !NodeBug::WatchRenewedOnce.is_planted() {
            cx.set_timer(tag::WATCHES, cx.now_ns() + RENEW_NS);
        }
    }
}
