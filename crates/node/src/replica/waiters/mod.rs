//! Blocked clients at a partition's leader.
//!
//! The leader only decides whom to wake; the client's node then makes an attempt, which is an ordinary command. It wakes as many waiters
//! as there are elements for, on all nodes at once, and lets their attempts enter the log oldest first ([`table`]).
//!
//! Nothing here is logged or replicated: the clients' nodes renew their registrations, and repeat them at a new leader. Work that grows
//! with the number of waiters is spread over turns by the node's [`Allowance`](crate::budgets::Allowance).

mod queues;
mod table;

use keypact_data::internal::Demand;
use keypact_data::{Command, Partition};
use keypact_protocol::NodeId;

use self::table::{Entry, Table};
use super::Replica;
use super::requests::Origin;
use crate::env::{Env, MS};
use crate::notices::{Module, Notice};
use crate::timers::{ReplicaTimer, TimerKey};
use crate::wire::Frame;
use crate::wire::session::{Message, Position, RENEW_NS, Ticket};
use crate::{SessionId, Traffic};

/// A new leader wakes no waiter for this long, so that all have registered again and the oldest comes first.
const RECOVERY_NS: u64 = 150 * MS;
/// It also waits for a pause of this length in those registrations, but no longer than [`RENEW_NS`] in all.
const RECOVERY_PAUSE_NS: u64 = 50 * MS;
/// A command that would take more elements is not tried out before it is queued.
const TRIAL_ELEMENTS_MAX: u64 = 128;

/// A connection at some node.
pub(crate) type Client = (NodeId, SessionId);

/// Whether a write may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    Now,
    /// It is a woken waiter's attempt, and an older waiter's comes first. Its stream is resumed later.
    Later,
    /// It is the attempt of a waiter that has left. Answer it with [`attempt_withdrawn`](crate::errors::attempt_withdrawn).
    Withdrawn,
}

#[derive(Default)]
pub(super) struct Waiters {
    /// The term in which this replica leads.
    term: Option<u64>,
    led_since_ns: u64,
    /// Until then, waiters of the previous leader may still be missing.
    recovered_ns: u64,
    /// The highest sequence number of a position that this replica has assigned or seen.
    sequence: u64,
    /// The last turn in which the table was served.
    served_ns: u64,
    table: Option<Box<Table>>,
}

impl Waiters {
    fn next_position(&mut self, since_ms: u64) -> Position {
        self.sequence += 1;
        Position { since_ms, sequence: self.sequence }
    }

    pub(super) fn assert_invariants(&self) {
        if let Some(table) = &self.table {
            table.assert_invariants();
        }
    }
}

impl Replica {
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.table.is_some()
    }

    /// Must be the last check before a write starts. `is_resend`: an earlier copy may have been applied.
    #[inline]
    pub(crate) fn turn_of(
        &mut self,
        client: Client,
        origin: Origin,
        command: &Command,
        is_resend: bool,
        env: &mut Env<'_>,
    ) -> Turn {
        match &mut self.waiters.table {
            Some(table) if command.spec().is_write() => {
                table.turn_of(client, origin, command, is_resend, env)
            }
            _ => Turn::Now,
        }
    }

    /// Takes a message from a client's node, with the command that it carries.
    pub(crate) fn receive_from_waiter(
        &mut self,
        message: Message,
        command: Option<Command>,
        env: &mut Env<'_>,
    ) {
        self.follow_term(env.now_ns());
        match (message, command, &mut self.waiters.table) {
            (Message::Leave { ticket, .. }, _, Some(table)) => table.remove(ticket, env),
            (Message::Withdraw { ticket, .. }, _, Some(table)) => table.withdraw(ticket, env),
            (message, ..) if self.waiters.term.is_none() => refuse(&message, env),
            (Message::Arrive { ticket, .. }, Some(command), _) => self.arrive(ticket, None, command, env),
            (Message::Enter { ticket, session, .. }, Some(command), _) => {
                self.arrive(ticket, Some(SessionId(session)), command, env)
            }
            (Message::Wait { ticket, position, .. }, Some(command), _) => {
                self.register(ticket, position, None, &command, env)
            }
            (Message::Register { ticket, position, session, .. }, Some(command), _) => {
                self.register(ticket, position, Some(SessionId(session)), &command, env)
            }
            (Message::Renew { mut idle, attempting, .. }, _, table) => {
                if let Some(table) = table {
                    attempting.into_iter().for_each(|ticket| _ = table.renew(ticket, env.now_ns()));
                    idle.retain(|ticket| !table.renew_idle(*ticket, env));
                }
                if let Some(node) = idle.first().map(|ticket| ticket.node) {
                    send(env, node, &Message::Unknown { tickets: idle });
                }
            }
            _ => {}
        }
    }

    /// Queues a new command if an older one waits, or may be about to register, for one of its keys.
    fn arrive(&mut self, ticket: Ticket, session: Option<SessionId>, command: Command, env: &mut Env<'_>) {
        if let (Some(table), Some(session)) = (&mut self.waiters.table, session) {
            table.forget_withdrawal((ticket.node, session));
        }
        let table = self.waiters.table.as_deref();
        // A repeated message.
        if table.is_some_and(|table| table.contains(ticket)) {
            return;
        }
        let is_recovering = env.now_ns() < self.waiters.recovered_ns;
        let demand = (is_recovering || table.is_some()).then(|| Demand::of(&command)).flatten();
        let demand =
            demand.filter(|demand| is_recovering || table.is_some_and(|table| table.has_starved(demand)));
        // It is the youngest, even if its node's clock is behind.
        let since_ms = ticket.since_ms.max(table.map_or(0, |table| table.last_ms));
        let position = self.waiters.next_position(since_ms);
        let demand = demand.filter(|demand| {
            // A gossip store cannot try a command out.
            self.partition.exists()
                && self.partition_mut().is_none_or(|partition| may_queue(partition, &command, demand.count))
        });
        let Some(demand) = demand else {
            return send(env, ticket.node, &Message::Arrived { ticket, position, is_queued: false });
        };
        let may_report = session.is_some() && self.is_up_to_date();
        let answer = match self.partition() {
            Some(partition) if may_report && !partition.can_serve(&command) => {
                Message::Empty { ticket, position }
            }
            _ => Message::Arrived { ticket, position, is_queued: true },
        };
        send(env, ticket.node, &answer);
        let (is_lent, now_ns) = (self.is_lent(), env.now_ns());
        let table = self.waiter_table(now_ns);
        table.insert(
            Entry { ticket, position, session, demand, is_write: true, has_attempted: false },
            now_ns,
        );
        table.unchecked.extend(is_lent.then_some((ticket, command)));
    }

    /// Whether this leader has applied all acknowledged writes, including those of earlier terms.
    fn is_up_to_date(&mut self) -> bool {
        self.follow_leadership();
        let applied = self.applied_index();
        !self.is_recovering()
            && !self.has_backlog()
            && self.raft().is_none_or(|raft| raft.term_start().is_some_and(|start| applied >= start))
    }

    /// Registers a waiter whose attempt found nothing. One without a position is placed by its node's clock.
    fn register(
        &mut self,
        ticket: Ticket,
        position: Option<Position>,
        session: Option<SessionId>,
        command: &Command,
        env: &mut Env<'_>,
    ) {
        let (waiters, now_ns) = (&mut self.waiters, env.now_ns());
        if waiters.table.as_mut().is_some_and(|table| table.register_again(ticket, session, env)) {
            return;
        }
        let Some(demand) = Demand::of(command) else {
            return send(env, ticket.node, &Message::Wake { ticket, key_is_gone: false });
        };
        if now_ns < waiters.recovered_ns && position.is_some() {
            let extended_ns = (now_ns + RECOVERY_PAUSE_NS).min(waiters.led_since_ns + RENEW_NS);
            waiters.recovered_ns = waiters.recovered_ns.max(extended_ns);
        }
        let position = position.unwrap_or_else(|| waiters.next_position(ticket.since_ms));
        waiters.sequence = waiters.sequence.max(position.sequence);
        let is_write = command.spec().is_write();
        self.waiter_table(now_ns)
            .insert(Entry { ticket, position, session, demand, is_write, has_attempted: true }, now_ns);
    }

    fn waiter_table(&mut self, now_ns: u64) -> &mut Table {
        self.waiters.table.get_or_insert_with(|| Box::new(Table::new(self.group, now_ns)))
    }

    /// Ends the registrations of a node whose connection was lost.
    pub(crate) fn lose_waiters_of(&mut self, node: NodeId) {
        if let Some(table) = &mut self.waiters.table {
            table.lose(node);
        }
    }

    #[inline]
    fn follow_term(&mut self, now_ns: u64) {
        let has_keys = self.partition.exists() || self.adapter.own_state().is_some();
        let term = (self.leads() && has_keys).then_some(self.view.term);
        if core::mem::replace(&mut self.waiters.term, term) != term && term > Some(1) {
            (self.waiters.led_since_ns, self.waiters.recovered_ns) = (now_ns, now_ns + RECOVERY_NS);
        }
    }

    /// Wakes the waiters that the entries applied so far can serve, and does what else is due.
    #[inline]
    pub(crate) fn serve_waiters(&mut self, env: &mut Env<'_>) {
        self.follow_term(env.now_ns());
        if self.has_waiters() {
            self.serve_table(env);
        }
    }

    fn serve_table(&mut self, env: &mut Env<'_>) {
        let wall_ms = self.context(env.context).wall_ms;
        let (is_lent, waiters, now_ns) = (self.is_lent(), &mut self.waiters, env.now_ns());
        let (Some(table), leads) = (&mut waiters.table, waiters.term.is_some()) else { return };
        if core::mem::replace(&mut waiters.served_ns, now_ns) != now_ns {
            env.waiter_allowance().ensure_minimum();
        }
        let timer = TimerKey::Replica(self.group, ReplicaTimer::Waiters);
        // Held attempts go ahead of new wake-ups, and those ahead of the search for expired waiters.
        table.advance_turns(is_lent, env);
        if let Some(partition) = self.partition.here_mut().filter(|_| leads) {
            table.serve(partition, now_ns >= waiters.recovered_ns, wall_ms, env);
        } else if let Some(state) = self.adapter.own_state_mut().filter(|_| leads) {
            state.with_store(&mut |store| table.serve(store, now_ns >= waiters.recovered_ns, wall_ms, env));
        }
        table.sweep(leads, env);
        if table.is_empty() {
            waiters.table = None;
            env.shared.timers.cancel(timer);
            if let Some(state) = self.adapter.own_state_mut() {
                state.with_store(&mut |store| store.stop_tracking_ready_keys());
            }
            return self.adjust(|partition| partition.track_ready_keys(false));
        }
        let due_ns = table.due_ns((leads && !is_lent).then_some(waiters.recovered_ns));
        env.shared.timers.set_no_later(timer, due_ns.max(now_ns + 1));
    }
}

/// Whether a command that takes up to `count` elements may wait without a first attempt.
fn may_queue(partition: &mut Partition, command: &Command, count: u64) -> bool {
    // `can_serve` also holds if a stream or group is missing, which a first attempt must report.
    let has_all_sources = |demand: Demand| {
        demand.sources.iter().all(|(key, wanted)| partition.supply(key, wanted, 0).elements.is_some())
    };
    let skips_trial = count > TRIAL_ELEMENTS_MAX
        && partition.can_serve(command)
        && Demand::of(command).is_some_and(has_all_sources);
    skips_trial || partition.can_defer(command)
}

/// Answers a message for a group that this node does not lead.
pub(crate) fn refuse(message: &Message, env: &mut Env<'_>) {
    match *message {
        Message::Arrive { ticket, .. } | Message::Enter { ticket, .. } => {
            // The router finds the leader.
            let position = Position { since_ms: ticket.since_ms, sequence: 0 };
            send(env, ticket.node, &Message::Arrived { ticket, position, is_queued: false });
        }
        Message::Wait { ticket, .. } | Message::Register { ticket, .. } => {
            send(env, ticket.node, &Message::NotLeader { ticket })
        }
        Message::Renew { ref idle, .. } => {
            idle.iter().for_each(|&ticket| send(env, ticket.node, &Message::NotLeader { ticket }))
        }
        _ => {}
    }
}

/// The receiver has sent a session message before, so it understands the answer.
fn send(env: &mut Env<'_>, to: NodeId, message: &Message) {
    let bytes = message.encode(None);
    if to == env.id() {
        env.notify(Module::Session, Notice::Message { from: to, bytes });
    } else {
        env.send(to, Traffic::Bulk, Frame::Module { module: Module::Session, bytes });
    }
}
