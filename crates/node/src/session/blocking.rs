//! Blocking commands at the client's node.
//!
//! Executing a blocking command on a partition is one attempt that never waits. If it finds nothing, this node
//! registers with the leader's [`Waiters`](super::waiters::Waiters) and tries again when woken. Only this node
//! makes attempts, so a closed connection takes nothing, and a leader's death is harmless to an idle waiter.
//!
//! Before its first attempt, a command that takes elements asks the leader whether older waiters come first.

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::{Command, Flags, Partition, blocking, entry};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};

use super::message::{Message, Position, Ticket};
use super::{Caller, Completion, Started, route, tag};
use crate::SessionId;
use crate::services::{Routing, Services};

/// How often waiters look for a new leader.
pub(super) const TICK_NS: u64 = 100_000_000;
/// How often a registration is repeated. This also repairs lost messages.
pub(super) const RENEW_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waiting for the answer to [`Message::Arrive`].
    Arriving {
        since_ns: u64,
    },
    /// Reading the last id of the stream whose id argument, at this index, is `$`.
    Resolving(usize),
    Attempting {
        since_ns: u64,
    },
    Waiting,
}

struct Blocked {
    caller: Caller,
    ticket: Ticket,
    position: Option<Position>,
    command: Command,
    routing: Routing,
    phase: Phase,
    has_attempted: bool,
    has_waited: bool,
    registered: Option<(GroupId, NodeId)>,
    renew_at_ns: u64,
    key_is_gone: bool,
    was_refused: bool,
    /// The reply if the attempt in flight finds nothing.
    cancelled: Option<Value>,
}

impl Blocked {
    fn start(&mut self, cx: &mut Services<'_>) {
        let group = self.group(cx).filter(|_| self.command.spec().is_write());
        // The router refuses a command whose keys are in several partitions.
        let group = group.filter(|_| {
            self.command.keys().skip(1).all(|key| cx.locate(self.routing.database, key) == group)
        });
        self.registered = group.and_then(|group| Some((group, cx.leader_of(group)?)));
        let Some((group, leader)) = self.registered else { return self.attempt(cx) };
        self.phase = Phase::Arriving { since_ns: cx.now_ns() };
        Message::Arrive { group, ticket: self.ticket }.send(cx, &[leader], Some(&self.command));
    }

    fn attempt(&mut self, cx: &mut Services<'_>) {
        self.has_attempted = true;
        let command = match unresolved_stream(&self.command) {
            Some((index, query)) => {
                self.phase = Phase::Resolving(index);
                query
            }
            None => {
                self.phase = Phase::Attempting { since_ns: cx.now_ns() };
                self.command.clone()
            }
        };
        route(cx, self.caller, command, self.routing);
    }

    fn group(&self, cx: &Services<'_>) -> Option<GroupId> {
        cx.locate(self.routing.database, self.command.keys().next()?)
    }

    fn has_lost_leader(&self, cx: &Services<'_>) -> bool {
        self.registered.is_none_or(|(_, node)| node != cx.id() && !cx.is_reachable(node))
    }

    fn register(&mut self, cx: &mut Services<'_>) {
        let leader = self.group(cx).and_then(|group| Some((group, cx.leader_of(group)?)));
        if leader != self.registered {
            self.leave(cx);
        } else if cx.now_ns() < self.renew_at_ns {
            return;
        }
        (self.registered, self.renew_at_ns) = (leader, cx.now_ns() + RENEW_NS);
        if let Some((group, node)) = leader {
            Message::Wait { group, ticket: self.ticket, position: self.position }.send(
                cx,
                &[node],
                Some(&self.command),
            );
        }
    }

    fn leave(&mut self, cx: &mut Services<'_>) {
        if let Some((group, node)) = self.registered.take() {
            Message::Leave { group, ticket: self.ticket }.send(cx, &[node], None);
        }
    }

    /// Returns its group if this node must search for that group's leader.
    fn tick(&mut self, cx: &mut Services<'_>) -> Option<GroupId> {
        let was_refused = std::mem::take(&mut self.was_refused);
        let is_lost = was_refused || self.has_lost_leader(cx);
        if was_refused {
            self.renew_at_ns = 0;
        }
        self.register(cx);
        self.group(cx).filter(|group| is_lost && cx.view(*group).is_none())
    }

    /// Redis's errors for a consumer whose stream or group was removed while it waited.
    fn translate(&self, reply: Value) -> Value {
        match error_code(&reply).filter(|_| self.has_waited && self.command.spec().name == "xreadgroup") {
            Some("NOGROUP" | "WRONGTYPE") if self.key_is_gone => {
                Value::error("UNBLOCKED", "the stream key no longer exists")
            }
            Some("NOGROUP") => {
                Value::error("NOGROUP", "the consumer group this client was blocked on no longer exists")
            }
            _ => reply,
        }
    }
}

struct Delayed {
    caller: Caller,
    command: Command,
    routing: Routing,
    until_ns: u64,
}

#[derive(Default)]
pub(super) struct Blocking {
    blocked: BTreeMap<u64, Blocked>,
    ids: BTreeMap<SessionId, u64>,
    /// Woken waiters whose write is in flight.
    serving: BTreeSet<u64>,
    /// Reads and pops of their keys. As in Redis, a client that pushes and then reads sees the element already taken.
    delayed: Vec<Delayed>,
    /// A woken move ended in this batch. The waiters of its destination are woken only at the batch's end.
    has_moved: bool,
    issued: u64,
    has_timer: bool,
}

impl Blocking {
    #[inline]
    pub(super) fn is_serving(&self) -> bool {
        !self.serving.is_empty() || self.has_moved
    }

    pub(super) fn id_of(&self, session: SessionId) -> Option<u64> {
        self.ids.get(&session).copied()
    }

    pub(super) fn blocked_count(&self) -> usize {
        self.blocked.values().filter(|blocked| blocked.has_waited).count() - self.serving.len()
    }

    /// Routes any command, and keeps those that may block.
    pub(super) fn command(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
        routing: Routing,
    ) -> Result<Started, ErrorReply> {
        let captured = Routing { capture: true, ..routing };
        // The partition reports bad arguments, in Redis's order.
        let timeout_ms =
            command.spec().flags.contains(Flags::BLOCKING).then(|| blocking::timeout_ms(&command));
        let Some(Ok(Some(timeout_ms))) = timeout_ms else {
            if self.reads_served_key(&command, routing.database)
                || (self.has_moved && command.spec().flags.contains(Flags::READONLY))
            {
                self.delayed.push(Delayed {
                    caller,
                    command,
                    routing: captured,
                    until_ns: cx.now_ns() + TICK_NS,
                });
                return Ok(Started::Pending);
            }
            return Ok(route(cx, caller, command, routing));
        };
        super::require_upgrade(cx)?;
        let id = tag::FIRST_FREE + self.issued;
        self.issued += 1;
        if timeout_ms > 0 {
            cx.set_timer(id, cx.now_ns().saturating_add(timeout_ms.saturating_mul(1_000_000)));
        }
        if !std::mem::replace(&mut self.has_timer, true) {
            cx.set_timer(tag::BLOCKING, cx.now_ns() + TICK_NS);
        }
        let mut blocked = Blocked {
            caller,
            ticket: Ticket { since_ms: cx.wall_ms(), node: cx.id(), id },
            position: None,
            command,
            routing: captured,
            phase: Phase::Waiting,
            has_attempted: false,
            has_waited: false,
            registered: None,
            renew_at_ns: 0,
            key_is_gone: false,
            was_refused: false,
            cancelled: None,
        };
        blocked.start(cx);
        self.blocked.insert(id, blocked);
        assert!(
            self.ids.insert(caller.session, id).is_none(),
            "a connection blocks on one command at a time"
        );
        Ok(Started::Pending)
    }

    fn reads_served_key(&self, command: &Command, database: u8) -> bool {
        let reads = !command.spec().is_write() || command.spec().key_flags.ends_with(&["access", "delete"]);
        let Some(key) = command.keys().next().filter(|_| reads) else { return false };
        let mut served = self.serving.iter().map(|id| &self.blocked[id]);
        served.any(|blocked| {
            blocked.routing.database == database && blocked.command.keys().any(|own| own == key)
        })
    }

    /// Takes any captured reply. One that is not an attempt's is passed on.
    pub(super) fn replied(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        reply: Value,
    ) -> Option<Completion> {
        let Some(id) = self.id_of(caller.session) else { return Some((caller, reply)) };
        let was_serving = self.serving.remove(&id);
        let blocked = self.blocked.get_mut(&id)?;
        self.has_moved |= was_serving && matches!(blocked.command.spec().name, "blmove" | "brpoplpush");
        let code = error_code(&reply);
        if let (Phase::Resolving(index), None | Some("ERR" | "WRONGTYPE")) = (blocked.phase, code) {
            blocked.command = with_argument(&blocked.command, index, last_stream_id(&reply));
            blocked.attempt(cx);
            return None;
        }
        let keeps_waiting =
            reply.is_null() || (blocked.has_waited && matches!(code, Some("CLUSTERDOWN" | "TRYAGAIN")));
        if let Some(reply) =
            if keeps_waiting { blocked.cancelled.take() } else { Some(blocked.translate(reply)) }
        {
            return self.finish(cx, id, reply);
        }
        // Waking and failing within one batch could repeat for ever; the next tick registers instead.
        let could_spin = blocked.has_waited && blocked.phase == Phase::Attempting { since_ns: cx.now_ns() };
        (blocked.phase, blocked.has_waited, blocked.renew_at_ns) = (Phase::Waiting, true, 0);
        if !could_spin {
            blocked.register(cx);
        }
        None
    }

    pub(super) fn arrived(
        &mut self,
        cx: &mut Services<'_>,
        ticket: Ticket,
        position: Position,
        is_queued: bool,
    ) {
        let Some(blocked) = self.blocked.get_mut(&ticket.id).filter(|blocked| blocked.ticket == ticket)
        else {
            return;
        };
        blocked.position = Some(position);
        match blocked.phase {
            Phase::Arriving { .. } if is_queued => {
                assert!(!blocked.has_attempted, "a command arrives before its first attempt");
                (blocked.phase, blocked.has_waited) = (Phase::Waiting, true);
                blocked.renew_at_ns = cx.now_ns() + RENEW_NS;
            }
            Phase::Arriving { .. } => {
                blocked.registered = None;
                blocked.attempt(cx);
            }
            _ => {}
        }
    }

    pub(super) fn wake(&mut self, cx: &mut Services<'_>, ticket: Ticket, key_is_gone: bool) {
        if let Some(blocked) = self.blocked.get_mut(&ticket.id)
            && (blocked.ticket, blocked.phase) == (ticket, Phase::Waiting)
        {
            assert!(blocked.has_waited && blocked.cancelled.is_none(), "a cancelled waiter is never woken");
            blocked.key_is_gone = key_is_gone;
            blocked.attempt(cx);
            if blocked.command.spec().is_write() {
                self.serving.insert(ticket.id);
            }
        }
    }

    pub(super) fn refused(&mut self, ticket: Ticket) {
        if let Some(blocked) = self.blocked.get_mut(&ticket.id) {
            blocked.was_refused = true;
        }
    }

    pub(super) fn time_out(&mut self, cx: &mut Services<'_>, id: u64) -> Option<Completion> {
        // Only an attempt shows that there is nothing to take.
        if let Some(blocked) = self.blocked.get_mut(&id).filter(|blocked| !blocked.has_attempted) {
            blocked.attempt(cx);
        }
        self.cancel(cx, id, Value::NullArray)
    }

    /// Ends the wait. An attempt in flight is awaited, because it may have taken an element.
    pub(super) fn cancel(&mut self, cx: &mut Services<'_>, id: u64, reply: Value) -> Option<Completion> {
        let blocked = self.blocked.get_mut(&id)?;
        if matches!(blocked.phase, Phase::Waiting | Phase::Arriving { .. }) {
            return self.finish(cx, id, reply);
        }
        blocked.cancelled = Some(reply);
        None
    }

    /// Ends every wait on a removed node, which no leader will wake again.
    fn cancel_if_removed(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        if !cx.is_removed() {
            return Vec::new();
        }
        let reply =
            Value::error("UNBLOCKED", "this node was removed from the cluster; connect to another node");
        let ids: Vec<u64> = self.blocked.keys().copied().collect();
        ids.into_iter().filter_map(|id| self.cancel(cx, id, reply.clone())).collect()
    }

    pub(super) fn close(&mut self, cx: &mut Services<'_>, session: SessionId) {
        self.delayed.retain(|delayed| delayed.caller.session != session);
        if let Some(id) = self.id_of(session) {
            self.finish(cx, id, Value::NullArray);
        }
    }

    fn finish(&mut self, cx: &mut Services<'_>, id: u64, reply: Value) -> Option<Completion> {
        let mut blocked = self.blocked.remove(&id)?;
        self.ids.remove(&blocked.caller.session);
        self.serving.remove(&id);
        cx.cancel_timer(id);
        blocked.leave(cx);
        Some((blocked.caller, reply))
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        let done = self.cancel_if_removed(cx);
        let mut leaderless = BTreeSet::new();
        for blocked in self.blocked.values_mut() {
            match blocked.phase {
                Phase::Waiting => leaderless.extend(blocked.tick(cx)),
                // The leader may be gone; the router finds the next.
                Phase::Arriving { since_ns }
                    if cx.now_ns() >= since_ns + RENEW_NS || blocked.has_lost_leader(cx) =>
                {
                    blocked.attempt(cx)
                }
                _ => {}
            }
        }
        // A node without a replica finds a new leader by routing a write. An attempt would overtake older waiters.
        for group in leaderless {
            cx.submit(group, tag::BLOCKING, entry::unwatch(0));
        }
        self.has_timer = !self.blocked.is_empty() || !self.delayed.is_empty();
        if self.has_timer {
            cx.set_timer(tag::BLOCKING, cx.now_ns() + TICK_NS);
        }
        done
    }

    /// The search for a leader has ended.
    pub(super) fn register_all(&mut self, cx: &mut Services<'_>) {
        let waiting = self.blocked.values_mut().filter(|blocked| blocked.phase == Phase::Waiting);
        waiting.for_each(|blocked| blocked.register(cx));
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>) {
        self.has_moved = false;
        for delayed in std::mem::take(&mut self.delayed) {
            let (command, database) = (&delayed.command, delayed.routing.database);
            // A move that has just been applied may be about to wake the next waiter.
            let group = command.keys().next().and_then(|key| cx.locate(database, key));
            let may_wake = group.and_then(|group| cx.partition(group)).is_some_and(Partition::has_ready_keys);
            if cx.now_ns() < delayed.until_ns && (may_wake || self.reads_served_key(command, database)) {
                self.delayed.push(delayed);
            } else {
                route(cx, delayed.caller, delayed.command, delayed.routing);
            }
        }
    }
}

fn error_code(reply: &Value) -> Option<&str> {
    if let Value::Error(error) = reply { Some(&error.code) } else { None }
}

/// The index of the first `$` of an `XREAD`, and the command that finds the id it stands for.
fn unresolved_stream(command: &Command) -> Option<(usize, Command)> {
    let streams = (command.spec().name == "xread").then(|| command.key_indices().count())?;
    let key = command.key_indices().find(|key| command.argument(key + streams) == Some(b"$"))?;
    Some((key + streams, Command::from_parts(&[b"xinfo", b"stream", command.argument(key)?]).ok()?))
}

fn last_stream_id(info: &Value) -> &[u8] {
    let fields = if let Value::Map(fields) = info { &fields[..] } else { &[] };
    let field = fields.iter().find(|(name, _)| name.as_bytes() == Some(b"last-generated-id"));
    field.and_then(|(_, id)| id.as_bytes()).unwrap_or(b"0-0")
}

fn with_argument(command: &Command, index: usize, argument: &[u8]) -> Command {
    let mut parts: Vec<&[u8]> = command.arguments().iter().collect();
    (parts[0], parts[index]) = (command.spec().name.as_bytes(), argument);
    let mut changed =
        Command::from_parts(&parts).expect("the name and the number of arguments are unchanged");
    changed.set_resp3(command.is_resp3());
    changed
}
