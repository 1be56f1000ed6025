//! `WATCH`. A registration is part of the partition's replicated state, so it survives a failover. It expires
//! unless the client's node renews it, and a transaction whose registration is missing aborts.

use std::collections::BTreeMap;

use keypact_data::{Command, entry};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};

use super::transaction::CROSS_PARTITION;
use super::{Caller, Started, route, tag};
use crate::SessionId;
use crate::services::{Routing, Services};

const TTL_MS: u64 = 120_000;
const RENEW_NS: u64 = 30_000_000_000;

pub(super) struct Watch {
    id: u128,
    database: u8,
    /// Locates the partition.
    first_key: Vec<u8>,
    is_registering: bool,
    /// Some key may not be watched, so the transaction must abort.
    is_incomplete: bool,
}

impl Watch {
    pub(super) fn id(&self) -> u128 {
        self.id
    }

    pub(super) fn database(&self) -> u8 {
        self.database
    }

    fn group(&self, cx: &Services<'_>) -> Option<GroupId> {
        cx.locate(self.database, &self.first_key)
    }

    fn covers(&self, cx: &Services<'_>, command: &Command) -> bool {
        let group = self.group(cx);
        command.keys().all(|key| cx.locate(self.database, key) == group)
    }

    /// The group that runs a transaction under this watch, or else the reply to `EXEC`.
    pub(super) fn group_for(&self, cx: &Services<'_>, commands: &[Command]) -> Result<GroupId, Value> {
        if !commands.iter().all(|command| self.covers(cx, command)) {
            return Err(CROSS_PARTITION.into());
        }
        self.group(cx).filter(|_| !self.is_incomplete).ok_or(Value::NullArray)
    }
}

#[derive(Default)]
pub(super) struct Watches {
    by_session: BTreeMap<SessionId, Watch>,
    issued: u64,
    has_timer: bool,
}

impl Watches {
    pub(super) fn get(&self, session: SessionId) -> Option<&Watch> {
        self.by_session.get(&session)
    }

    pub(super) fn watch(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        database: u8,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        let keys: Vec<&[u8]> = command.keys().collect();
        let is_first = !self.by_session.contains_key(&caller.session);
        self.issued += 1;
        let watch = self.by_session.entry(caller.session).or_insert_with(|| Watch {
            id: u128::from(cx.boot_id()) << 64 | u128::from(cx.id().0.reverse_bits() ^ self.issued),
            database,
            first_key: keys[0].to_vec(),
            is_registering: false,
            is_incomplete: false,
        });
        if watch.database != database || !watch.covers(cx, command) {
            watch.is_incomplete = true;
            return Err(CROSS_PARTITION);
        }
        watch.is_registering = true;
        if !std::mem::replace(&mut self.has_timer, true) {
            cx.set_timer(tag::WATCHES, cx.now_ns() + RENEW_NS);
        }
        let entry = entry::watch(watch.id, is_first, TTL_MS, &keys);
        Ok(route(cx, caller, entry, Routing { database, group: None, capture: true }))
    }

    /// Sees every captured reply of the connection.
    pub(super) fn replied(&mut self, session: SessionId, reply: &Value) {
        if let Some(watch) = self.by_session.get_mut(&session) {
            watch.is_incomplete |= std::mem::take(&mut watch.is_registering) && !reply.is_ok();
        }
    }

    /// The transaction's entry removes the registration.
    pub(super) fn consumed(&mut self, session: SessionId) {
        self.by_session.remove(&session);
    }

    pub(super) fn release(&mut self, cx: &mut Services<'_>, session: SessionId) {
        if let Some(watch) = self.by_session.remove(&session)
            && let Some(group) = watch.group(cx).filter(|_| cx.cluster_version() >= 2)
        {
            cx.submit(group, tag::WATCHES, entry::unwatch(watch.id));
        }
    }

    pub(super) fn renew(&mut self, cx: &mut Services<'_>) {
        for watch in self.by_session.values().filter(|watch| !watch.is_incomplete && !watch.is_registering) {
            if let Some(group) = watch.group(cx) {
                cx.submit(group, tag::WATCHES, entry::watch(watch.id, false, TTL_MS, &[]));
            }
        }
        self.has_timer = !self.by_session.is_empty();
        if self.has_timer {
            cx.set_timer(tag::WATCHES, cx.now_ns() + RENEW_NS);
        }
    }
}
