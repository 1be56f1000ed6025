//! Blocked clients at a partition's leader.
//!
//! The leader only decides whom to wake; the client's node then makes an attempt, which is an ordinary command. It wakes as many waiters
//! as there are elements for, on all nodes at once, and lets their attempts enter the log oldest first ([`table`]).
//!
//! Nothing here is logged or replicated: the clients' nodes renew their registrations, and repeat them at a new leader. Work that grows
//! with the number of waiters is spread over turns by the node's [`Allowance`](keypact_shared::resources::budgets::Allowance).

mod queues;
mod table;

use keypact_data::internal::{Demand, Supplier};
use keypact_data::{Command, Partition};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::env::completion::Origin;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::ids::SessionId;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::Frame;
use keypact_shared::wire::session::{Message, Position, RENEW_NS, Ticket};
use keypact_support::units::MS;
use table::{Entry, Table};

use super::locks::LockQueue;
use crate::replica::Core;

/// A new leader wakes no waiter for this long, so that all have registered again and the oldest comes first.
const RECOVERY_NS: u64 = 150 * MS;
/// It also waits for a pause of this length in those registrations, but no longer than [`RENEW_NS`] in all.
const RECOVERY_PAUSE_NS: u64 = 50 * MS;
/// A command that would take more elements is not tried out before it is queued.
const TRIAL_ELEMENTS_MAX: u64 = 128;

/// A connection at some node.
pub(crate) type Client = (NodeId, SessionId);

/// Whether a command may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    Now,
    /// Its stream is resumed later. For example, it is a woken waiter's attempt, and an older waiter's comes first.
    Later,
    /// It is the attempt of a waiter that has left. Answer it with [`attempt_withdrawn`](keypact_shared::errors::attempt_withdrawn).
    Withdrawn,
}

#[derive(Default)]
pub struct Waiters {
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

    pub(crate) fn assert_invariants(&self) {
        if let Some(table) = &self.table {
            table.assert_invariants();
        }
    }

    pub fn has_any(&self) -> bool {
        self.table.is_some()
    }

    /// This must be the last check before a write starts. `is_resend` means that an earlier copy may have been applied.
    #[inline]
    pub(crate) fn turn_of(
        &mut self,
        client: Client,
        origin: Origin,
        command: &Command,
        is_resend: bool,
        env: &mut Env<'_>,
    ) -> Turn {
        match &mut self.table {
            Some(table) if command.spec().is_write() => {
                table.turn_of(client, origin, command, is_resend, env)
            }
            _ => Turn::Now,
        }
    }

    /// Takes a message from a client's node, with the command that it carries. `has_backlog` is whether work waits for a job.
    pub fn receive(
        &mut self,
        message: Message,
        command: Option<Command>,
        core: &mut Core,
        locks: &mut LockQueue,
        has_backlog: bool,
        env: &mut Env<'_>,
    ) {
        self.follow_term(core, env.now_ns());
        let is_up_to_date = |core: &Core| is_up_to_date(core, locks, has_backlog);
        match (message, command, &mut self.table) {
            (Message::Leave { ticket, .. }, _, Some(table)) => table.remove(ticket, env),
            (Message::Withdraw { ticket, .. }, _, Some(table)) => table.withdraw(ticket, env),
            (message, ..) if self.term.is_none() => refuse_waiter(&message, env),
            (Message::Arrive { ticket, .. }, Some(command), _) => {
                self.arrive(ticket, None, command, core, is_up_to_date, env)
            }
            (Message::Enter { ticket, session, .. }, Some(command), _) => {
                self.arrive(ticket, Some(SessionId(session)), command, core, is_up_to_date, env)
            }
            (Message::Wait { ticket, position, .. }, Some(command), _) => {
                self.register(ticket, position, None, &command, core.group, env)
            }
            (Message::Register { ticket, position, session, .. }, Some(command), _) => {
                self.register(ticket, position, Some(SessionId(session)), &command, core.group, env)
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

    /// The position of a new command, if this replica leads and no other waiter can come first.
    pub fn arrive_alone(&mut self, ticket: Ticket, core: &Core, now_ns: u64) -> Option<Position> {
        self.follow_term(core, now_ns);
        (self.term.is_some() && self.table.is_none() && now_ns >= self.recovered_ns)
            .then(|| self.next_position(ticket.since_ms))
    }

    /// Queues a new command if an older one waits, or may be about to register, for one of its keys.
    fn arrive(
        &mut self,
        ticket: Ticket,
        session: Option<SessionId>,
        command: Command,
        core: &mut Core,
        is_up_to_date: impl FnOnce(&Core) -> bool,
        env: &mut Env<'_>,
    ) {
        if let (Some(table), Some(session)) = (&mut self.table, session) {
            table.forget_withdrawal((ticket.node, session));
        }
        let table = self.table.as_deref();
        // The message is a repeated one.
        if table.is_some_and(|table| table.contains(ticket)) {
            return;
        }
        let is_recovering = env.now_ns() < self.recovered_ns;
        let demand = (is_recovering || table.is_some()).then(|| Demand::of(&command)).flatten();
        let demand =
            demand.filter(|demand| is_recovering || table.is_some_and(|table| table.has_starved(demand)));
        // It is the youngest, even if its node's clock is behind.
        let since_ms = ticket.since_ms.max(table.map_or(0, |table| table.last_ms));
        let position = self.next_position(since_ms);
        let demand = demand.filter(|demand| {
            // A gossip store cannot try a command out.
            core.partition.exists()
                && core.partition_mut().is_none_or(|partition| may_queue(partition, &command, demand.count))
        });
        let Some(demand) = demand else {
            return send(env, ticket.node, &Message::Arrived { ticket, position, is_queued: false });
        };
        let may_report = session.is_some() && is_up_to_date(core);
        let answer = match core.partition() {
            Some(partition) if may_report && !partition.can_serve(&command) => {
                Message::Empty { ticket, position }
            }
            _ => Message::Arrived { ticket, position, is_queued: true },
        };
        send(env, ticket.node, &answer);
        let is_lent = core.is_lent();
        let now_ns = env.now_ns();
        let table = self.table_mut(core.group, now_ns);
        table.insert(
            Entry { ticket, position, session, demand, is_write: true, has_attempted: false },
            now_ns,
        );
        if is_lent {
            table.unchecked.push_back((ticket, command));
        }
    }

    /// Registers a waiter whose attempt found nothing. One without a position is placed by its node's clock.
    fn register(
        &mut self,
        ticket: Ticket,
        position: Option<Position>,
        session: Option<SessionId>,
        command: &Command,
        group: GroupId,
        env: &mut Env<'_>,
    ) {
        let now_ns = env.now_ns();
        if self.table.as_mut().is_some_and(|table| table.register_again(ticket, session, env)) {
            return;
        }
        let Some(demand) = Demand::of(command) else {
            return send(env, ticket.node, &Message::Wake { ticket, key_is_gone: false });
        };
        if now_ns < self.recovered_ns && position.is_some() {
            let extended_ns = (now_ns + RECOVERY_PAUSE_NS).min(self.led_since_ns + RENEW_NS);
            self.recovered_ns = self.recovered_ns.max(extended_ns);
        }
        let position = position.unwrap_or_else(|| self.next_position(ticket.since_ms));
        self.sequence = self.sequence.max(position.sequence);
        let is_write = command.spec().is_write();
        self.table_mut(group, now_ns)
            .insert(Entry { ticket, position, session, demand, is_write, has_attempted: true }, now_ns);
    }

    fn table_mut(&mut self, group: GroupId, now_ns: u64) -> &mut Table {
        self.table.get_or_insert_with(|| Box::new(Table::new(group, now_ns)))
    }

    /// Ends the registrations of a node whose connection was lost.
    pub fn lose(&mut self, node: NodeId) {
        if let Some(table) = &mut self.table {
            table.lose(node);
        }
    }

    #[inline]
    fn follow_term(&mut self, core: &Core, now_ns: u64) {
        let has_keys = core.partition.exists() || core.adapter.own_state().is_some();
        let term = (core.leads() && has_keys).then_some(core.view.term);
        let has_changed = self.term != term;
        self.term = term;
        if has_changed && term > Some(1) {
            self.led_since_ns = now_ns;
            self.recovered_ns = now_ns + RECOVERY_NS;
        }
    }

    /// Wakes the waiters that the entries applied so far can serve, and does what else is due.
    #[inline(always)]
    pub fn serve(&mut self, core: &mut Core, env: &mut Env<'_>) {
        self.follow_term(core, env.now_ns());
        if self.has_any() {
            self.serve_table(core, env);
        }
    }

    #[inline(never)]
    fn serve_table(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let wall_ms = core.context(env.context).wall_ms;
        let is_lent = core.is_lent();
        let now_ns = env.now_ns();
        let leads = self.term.is_some();
        let Some(table) = &mut self.table else { return };
        if self.served_ns != now_ns {
            self.served_ns = now_ns;
            env.waiter_allowance().ensure_minimum();
        }
        let timer = TimerKey::Replica(core.group, ReplicaTimer::Waiters);
        // Held attempts go ahead of new wake-ups, and those ahead of the search for expired waiters.
        table.advance_turns(is_lent, env);
        if let Some(partition) = core.partition.here_mut().filter(|_| leads) {
            table.serve(partition, now_ns >= self.recovered_ns, wall_ms, env);
        } else if let Some(state) = core.adapter.own_state_mut().filter(|_| leads) {
            state.with_store(&mut |store| table.serve(store, now_ns >= self.recovered_ns, wall_ms, env));
        }
        table.sweep(leads, env);
        if table.is_empty() {
            self.table = None;
            env.shared.timers.cancel(timer);
            if let Some(state) = core.adapter.own_state_mut() {
                state.with_store(&mut |store| store.stop_tracking_ready_keys());
            }
            return core.partition.adjust(|partition| partition.track_ready_keys(false));
        }
        let due_ns = table.due_ns((leads && !is_lent).then_some(self.recovered_ns));
        env.shared.timers.set_no_later(timer, due_ns.max(now_ns + 1));
    }
}

/// Whether this leader has applied all acknowledged writes, including those of earlier terms.
fn is_up_to_date(core: &Core, locks: &mut LockQueue, has_backlog: bool) -> bool {
    locks.follow_leadership(core);
    let applied = core.applied_index();
    !locks.is_recovering()
        && !has_backlog
        && core.raft().is_none_or(|raft| raft.term_start().is_some_and(|start| applied >= start))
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
pub fn refuse_waiter(message: &Message, env: &mut Env<'_>) {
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
