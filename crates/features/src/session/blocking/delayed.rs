//! Delays reads and pops of the keys that woken waiters are taking from. As in Redis, a client that pushes and then reads sees the
//! element already taken.

use std::hash::BuildHasher;

use keypact_data::{Command, Flags, Partition};
use keypact_router::{Routing, Services};
use keypact_shared::ids::SessionId;
use keypact_support::table::Table;

use super::TICK_NS;
use crate::command::Caller;
use crate::session::route;

struct Held {
    caller: Caller,
    command: Command,
    routing: Routing,
    until_ns: u64,
}

#[derive(Default)]
pub(super) struct Delayed {
    /// How many attempts in flight name each key, by the key's hash. A collision only delays a command.
    served: Table<u64, usize>,
    commands: Vec<Held>,
    /// A woken move ended in this batch. The waiters of its destination are woken only at the batch's end.
    has_moved: bool,
}

fn hash(database: u8, key: &[u8]) -> u64 {
    foldhash::fast::FixedState::default().hash_one((database, key))
}

impl Delayed {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !self.served.is_empty() || self.has_moved
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(super) fn begin_attempt(&mut self, command: &Command, database: u8) {
        command.keys().for_each(|key| *self.served.entry(hash(database, key)).or_default() += 1);
    }

    pub(super) fn end_attempt(&mut self, command: &Command, database: u8) {
        self.has_moved |= matches!(command.spec().name, "blmove" | "brpoplpush");
        for hash in command.keys().map(|key| hash(database, key)) {
            let count = self.served.get_mut(&hash).expect("an attempt ends once");
            *count -= 1;
            if *count == 0 {
                self.served.remove(&hash);
            }
        }
    }

    fn reads_served_key(&self, command: &Command, database: u8) -> bool {
        let reads = !command.spec().is_write() || command.spec().key_flags.ends_with(&["access", "delete"]);
        reads && command.keys().next().is_some_and(|key| self.served.contains_key(&hash(database, key)))
    }

    pub(super) fn applies_to(&self, command: &Command, database: u8) -> bool {
        self.reads_served_key(command, database)
            || (self.has_moved && command.spec().flags.contains(Flags::READONLY))
    }

    pub(super) fn push(&mut self, cx: &Services<'_>, caller: Caller, command: Command, routing: Routing) {
        self.commands.push(Held { caller, command, routing, until_ns: cx.now_ns() + TICK_NS });
    }

    pub(super) fn close(&mut self, session: SessionId) {
        self.commands.retain(|held| held.caller.session != session);
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>) {
        self.has_moved = false;
        for held in std::mem::take(&mut self.commands) {
            let command = &held.command;
            let database = held.routing.database;
            // A move that has just been applied may be about to wake the next waiter.
            let group = command.keys().next().and_then(|key| cx.catalog().resolve(database, key));
            let may_wake = group.and_then(|group| cx.partition(group)).is_some_and(Partition::has_ready_keys);
            if cx.now_ns() < held.until_ns && (may_wake || self.reads_served_key(command, database)) {
                self.commands.push(held);
            } else {
                route(cx, held.caller, held.command, held.routing);
            }
        }
    }
}
