//! Blocking commands at the client's node.
//!
//! Executing a blocking command on a partition is one attempt that never waits. If it finds nothing, this node
//! registers with the leader (`requests::waiters` in `keypact_replica`) and tries again when woken. Only this node makes attempts, so a
//! closed connection takes nothing, and a leader's death is harmless to an idle waiter.
//!
//! Before its first attempt, a command that takes elements asks the leader whether older waiters come first.

mod blocked;
mod delayed;
mod registrations;

use std::collections::{BTreeMap, VecDeque};

use blocked::{Blocked, Evidence, Phase, error_code};
use delayed::Delayed;
use keypact_data::{Command, Flags, blocking};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::{Routing, Services};
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::resources::budgets::Allowance;
use keypact_shared::wire::session::{Message, Position, Ticket};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use registrations::Registrations;

use super::route;
use crate::command::{Caller, Completion, Started, tag};

/// How often waiters look for a new leader.
const TICK_NS: u64 = 100 * MS;

/// Something that can happen to thousands of waiters at once, and so may have to wait for a later turn.
enum Step {
    Wake { key_is_gone: bool },
    Reply(Value),
    TimeOut,
    Register,
}

#[derive(Default)]
pub(super) struct Blocking {
    blocked: BTreeMap<u64, Box<Blocked>>,
    ids: SortedMap<SessionId, u64>,
    /// How many of them have had to wait.
    waited: usize,
    /// Woken waiters whose write is in flight.
    serving: SortedSet<u64>,
    steps: VecDeque<(u64, Step)>,
    allowance: Allowance,
    /// Waiters that register at the next tick.
    resting: Vec<u64>,
    registrations: Registrations,
    delayed: Delayed,
    issued: u64,
    /// When the next tick is due, if there is any need for one.
    tick_at_ns: Option<u64>,
}

impl Blocking {
    #[inline]
    pub(super) fn is_serving(&self) -> bool {
        self.delayed.is_active()
    }

    pub(super) fn id_of(&self, session: SessionId) -> Option<u64> {
        self.ids.get(&session).copied()
    }

    pub(super) fn blocked_count(&self) -> usize {
        self.waited - self.serving.len()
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
            if self.delayed.applies_to(&command, routing.database) {
                self.delayed.push(cx, caller, command, captured);
                self.ensure_tick(cx);
                return Ok(Started::Pending);
            }
            return Ok(route(cx, caller, command, routing));
        };
        crate::command::require_upgrade(cx)?;
        let id = tag::FIRST_FREE + self.issued;
        self.issued += 1;
        if timeout_ms > 0 {
            cx.set_timer(id, cx.now_ns().saturating_add(timeout_ms.saturating_mul(MS)));
        }
        self.ensure_tick(cx);
        let blocked = Blocked::start(cx, id, caller, command, captured);
        self.registrations.watch(blocked.registered.map(|(group, leader)| (group, Some(leader))));
        self.blocked.insert(id, Box::new(blocked));
        assert!(
            self.ids.insert(caller.session, id).is_none(),
            "a connection blocks on one command at a time"
        );
        Ok(Started::Pending)
    }

    fn ensure_tick(&mut self, cx: &mut Services<'_>) {
        if self.tick_at_ns.is_none() {
            self.tick_at_ns = Some(cx.now_ns() + TICK_NS);
            self.set_timer(cx);
        }
    }

    fn set_timer(&self, cx: &mut Services<'_>) {
        let due = [(!self.steps.is_empty()).then_some(0), self.registrations.due_ns(), self.tick_at_ns];
        if let Some(at_ns) = due.into_iter().flatten().min() {
            cx.set_timer(tag::BLOCKING, at_ns.max(cx.now_ns() + 1));
        }
    }

    /// Takes any captured reply. One that is not an attempt's is passed on.
    pub(super) fn replied(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        reply: Value,
    ) -> Option<Completion> {
        let Some(id) = self.id_of(caller.session) else { return Some((caller, reply)) };
        if self.blocked[&id].has_waited {
            self.schedule(cx, id, Step::Reply(reply))
        } else {
            self.on_reply(cx, id, reply)
        }
    }

    pub(super) fn time_out(&mut self, cx: &mut Services<'_>, id: u64) -> Option<Completion> {
        self.schedule(cx, id, Step::TimeOut)
    }

    /// Takes a message from a leader.
    pub(super) fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, message: Message) {
        match message {
            Message::Arrived { ticket, position, is_queued } => {
                _ = self.arrived(cx, ticket, position, is_queued)
            }
            Message::Empty { ticket, position } => {
                let queued = self.arrived(cx, ticket, position, true).filter(|blocked| blocked.began_alone);
                queued
                    .into_iter()
                    .for_each(|blocked| blocked.evidence = Evidence::Reported { at_ns: cx.now_ns() });
            }
            Message::Wake { ticket, key_is_gone } if self.find(ticket).is_some() => {
                self.schedule(cx, ticket.id, Step::Wake { key_is_gone });
            }
            Message::NotLeader { ticket } => {
                if let Some(group) = self.mark_unknown(ticket, from) {
                    self.registrations.note_refusal(group);
                }
            }
            Message::Unknown { tickets } => {
                for ticket in tickets {
                    if self.mark_unknown(ticket, from).is_some() {
                        self.schedule(cx, ticket.id, Step::Register);
                    }
                }
            }
            _ => {}
        }
    }

    fn find(&mut self, ticket: Ticket) -> Option<&mut Blocked> {
        self.blocked.get_mut(&ticket.id).map(Box::as_mut).filter(|blocked| blocked.ticket == ticket)
    }

    /// Returns the waiter's group, unless it has left that node.
    fn mark_unknown(&mut self, ticket: Ticket, node: NodeId) -> Option<GroupId> {
        let blocked = self.find(ticket)?;
        let (group, _) = blocked.registered.filter(|(_, leader)| *leader == node)?;
        blocked.is_unknown = true;
        Some(group)
    }

    /// Returns the waiter if it is queued now.
    fn arrived(
        &mut self,
        cx: &mut Services<'_>,
        ticket: Ticket,
        position: Position,
        is_queued: bool,
    ) -> Option<&mut Blocked> {
        let blocked = self.blocked.get_mut(&ticket.id).filter(|blocked| blocked.ticket == ticket)?;
        blocked.position = Some(position);
        match blocked.phase {
            Phase::Arriving { .. } if is_queued => {
                blocked.phase = Phase::Waiting;
                blocked.has_waited = true;
                self.waited += 1;
                return Some(blocked);
            }
            Phase::Arriving { .. } => {
                blocked.registered = None;
                blocked.attempt(cx);
            }
            _ => {}
        }
        None
    }

    /// Takes a step now if this turn has room for it, and otherwise later, in order.
    fn schedule(&mut self, cx: &mut Services<'_>, id: u64, step: Step) -> Option<Completion> {
        if self.steps.is_empty() && self.allowance.at(cx.now_ns()).has_room() {
            return self.take(cx, id, step);
        }
        self.steps.push_back((id, step));
        if self.steps.len() == 1 {
            self.set_timer(cx);
        }
        None
    }

    fn take(&mut self, cx: &mut Services<'_>, id: u64, step: Step) -> Option<Completion> {
        let blocked = self.blocked.get_mut(&id)?;
        self.allowance.spend_on_waiter(blocked.command.key_indices().count());
        match step {
            Step::Reply(reply) => return self.on_reply(cx, id, reply),
            Step::TimeOut => return self.on_timeout(cx, id),
            _ if blocked.phase != Phase::Waiting => {}
            Step::Register => self.registrations.register(cx, blocked),
            // The router would hold the attempt, and the leader those behind it, for which the swap waits. It registers again afterwards.
            Step::Wake { .. } if cx.catalog().databases().is_being_swapped(blocked.routing.database) => {
                blocked.leave(cx)
            }
            Step::Wake { key_is_gone } => {
                assert!(
                    blocked.has_waited && blocked.cancelled.is_none(),
                    "a cancelled waiter is never woken"
                );
                blocked.key_is_gone = key_is_gone;
                blocked.attempt(cx);
                if blocked.command.spec().is_write() {
                    self.serving.insert(id);
                    self.delayed.begin_attempt(&blocked.command, blocked.routing.database);
                }
            }
        }
        None
    }

    fn on_reply(&mut self, cx: &mut Services<'_>, id: u64, reply: Value) -> Option<Completion> {
        let blocked = self.blocked.get_mut(&id)?;
        if self.serving.remove(&id) {
            self.delayed.end_attempt(&blocked.command, blocked.routing.database);
        }
        let code = error_code(&reply);
        if let (Phase::Resolving(index), None | Some("ERR" | "WRONGTYPE")) = (blocked.phase, code) {
            blocked.resolve(cx, index, &reply);
            return None;
        }
        let is_withdrawn = code == Some("TRYAGAIN") && reply == errors::attempt_withdrawn();
        if is_withdrawn && blocked.needs_last_attempt {
            // The leader no longer knows the waiter, so this attempt waits for no turn.
            blocked.attempt(cx);
            return None;
        }
        let keeps_waiting = reply.is_null()
            || is_withdrawn
            || (blocked.has_waited && matches!(code, Some("CLUSTERDOWN" | "TRYAGAIN")))
            || (NodeBug::TimeoutDropsElement.is_planted() && blocked.cancelled.is_some());
        if let Some(reply) =
            if keeps_waiting { blocked.cancelled.take() } else { Some(blocked.translate(reply)) }
        {
            return self.finish(cx, id, reply);
        }
        // Waking and failing within one batch could repeat for ever; the next tick registers instead.
        if blocked.has_waited && blocked.phase == (Phase::Attempting { since_ns: cx.now_ns() }) {
            self.resting.push(id);
        } else {
            self.registrations.register(cx, blocked);
        }
        self.waited += usize::from(!blocked.has_waited);
        blocked.phase = Phase::Waiting;
        blocked.has_waited = true;
        if !is_withdrawn {
            blocked.evidence = Evidence::Attempt;
        }
        None
    }

    fn on_timeout(&mut self, cx: &mut Services<'_>, id: u64) -> Option<Completion> {
        let blocked = self.blocked.get_mut(&id)?;
        if blocked.has_found_nothing(cx) {
            return self.cancel(cx, id, Value::NullArray);
        }
        if matches!(blocked.phase, Phase::Waiting | Phase::Arriving { .. }) {
            blocked.attempt(cx);
        } else if self.serving.contains(&id) {
            // The attempt may be held behind that of a waiter whose node is cut off.
            blocked.withdraw(cx);
        }
        blocked.needs_last_attempt = blocked.cancelled.is_none();
        blocked.cancelled.get_or_insert(Value::NullArray);
        None
    }

    /// Ends the wait. An attempt in flight is awaited, because it may have taken an element.
    pub(super) fn cancel(&mut self, cx: &mut Services<'_>, id: u64, reply: Value) -> Option<Completion> {
        let blocked = self.blocked.get_mut(&id)?;
        if matches!(blocked.phase, Phase::Waiting | Phase::Arriving { .. }) {
            return self.finish(cx, id, reply);
        }
        blocked.cancelled = Some(reply);
        blocked.needs_last_attempt = false;
        if self.serving.contains(&id) {
            blocked.withdraw(cx);
        }
        None
    }

    pub(super) fn close(&mut self, cx: &mut Services<'_>, session: SessionId) {
        self.delayed.close(session);
        if let Some(id) = self.id_of(session) {
            self.finish(cx, id, Value::NullArray);
        }
    }

    fn finish(&mut self, cx: &mut Services<'_>, id: u64, reply: Value) -> Option<Completion> {
        let mut blocked = self.blocked.remove(&id)?;
        self.ids.remove(&blocked.caller.session);
        self.waited -= usize::from(blocked.has_waited);
        if self.serving.remove(&id) {
            self.delayed.end_attempt(&blocked.command, blocked.routing.database);
            blocked.withdraw(cx);
        }
        cx.cancel_timer(id);
        blocked.leave(cx);
        Some((blocked.caller, reply))
    }

    pub(super) fn on_timer(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        if self.tick_at_ns.is_some_and(|at_ns| at_ns <= cx.now_ns()) {
            self.steps.extend(self.resting.drain(..).map(|id| (id, Step::Register)));
            self.registrations.tick(cx);
            let is_needed = !self.blocked.is_empty() || !self.delayed.is_empty();
            self.tick_at_ns = is_needed.then(|| cx.now_ns() + TICK_NS);
        }
        let mut done = Vec::new();
        while self.allowance.at(cx.now_ns()).has_room()
            && let Some((id, step)) = self.steps.pop_front()
        {
            done.extend(self.take(cx, id, step));
        }
        for id in self.registrations.advance(cx, &mut self.blocked) {
            let reason = "this node was removed from the cluster; connect to another node";
            done.extend(self.cancel(cx, id, Value::error("UNBLOCKED", reason)));
        }
        self.set_timer(cx);
        done
    }

    /// The leader of this group, or of any, may have changed.
    pub(super) fn follow_leader(&mut self, cx: &mut Services<'_>, group: Option<GroupId>) {
        self.registrations.follow_leader(cx, group);
        self.set_timer(cx);
    }

    /// Keys may have moved to other groups.
    pub(super) fn catalog_changed(&mut self, cx: &mut Services<'_>) {
        self.registrations.follow_catalog(cx);
        if !self.blocked.is_empty() {
            self.registrations.begin_pass_if_due(cx);
            self.set_timer(cx);
        }
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>) {
        self.delayed.flush(cx);
    }
}
