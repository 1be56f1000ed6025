//! The waiters of one partition: whom to wake, and in which order their attempts may start.
//!
//! ```text
//!            an element is free        its attempt arrives         it is first in all of its queues
//!   asleep ─────────────────────▶ expected ─────────────────▶ held ────────────────────────────────▶ started
//!      ▲                                                                                                │
//!      └──────────────────────────────── the attempt found nothing ─────────────────────────────────────┘
//! ```
//! Each step costs O(the waiter's keys × log waiters).

use std::collections::{BTreeMap, VecDeque};

use keypact_data::internal::{Demand, Supplier, Supply};
use keypact_data::{Command, blocking, once};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Resume};
use keypact_shared::ids::SessionId;
use keypact_shared::wire::session::{Message, Position, RENEW_NS, Ticket};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::queues::{QueueId, Queues, Rank, Tally};
use super::{Client, Turn, send};

/// A registration ends this long after its last renewal, and a turn this long after the wake-up.
const EXPIRY_NS: u64 = 2 * RENEW_NS;
/// The most waiters that one queue has awake. It bounds how long an attempt is held behind the others.
const AWAKE_MAX: usize = 4_096;

const IS_REGISTERED: &str = "a member of a queue is registered";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Expected,
    Held(Origin),
    Started,
}

#[derive(Clone, Copy)]
struct Awake {
    /// The queue that woke it, and the elements set aside there.
    claim: (QueueId, u64),
    woken_ns: u64,
    key_is_gone: bool,
    attempt: Attempt,
}

struct Waiter {
    position: Position,
    /// The connection by which its attempt is recognized. Nodes do not name it below cluster version 3.
    session: Option<SessionId>,
    queues: Vec<QueueId>,
    count: u64,
    is_write: bool,
    /// When it was queued without an attempt.
    queued_ns: Option<u64>,
    renewed_ns: u64,
    /// [`Table::losses`] at its last renewal.
    losses: u64,
    awake: Option<Awake>,
}

/// A waiter to be added.
pub(super) struct Entry {
    pub(super) ticket: Ticket,
    pub(super) position: Position,
    pub(super) session: Option<SessionId>,
    pub(super) demand: Demand,
    pub(super) is_write: bool,
    pub(super) has_attempted: bool,
}

pub(super) struct Table {
    group: GroupId,
    waiters: BTreeMap<Ticket, Waiter>,
    queues: Queues,
    /// No waiter's position has a later time.
    pub(super) last_ms: u64,
    /// The woken waiters whose attempts are expected or held.
    clients: SortedMap<Client, Ticket>,
    /// Attempts that must take nothing, and until when they may still come.
    withdrawn: SortedMap<Client, u64>,
    /// Held attempts that may have become first, but exceeded the allowance.
    releasable: VecDeque<Ticket>,
    /// Wake-ups of writers, in order of time.
    wakes: VecDeque<(u64, Ticket)>,
    /// Commands that were queued while the partition was lent. They may turn out to be invalid.
    pub(super) unchecked: VecDeque<(Ticket, Command)>,
    /// Counts lost connections to peers, and has each peer's latest.
    losses: u64,
    lost: SortedMap<NodeId, u64>,
    /// When the partition was last seen lent, during which no attempt can start.
    lent_ns: u64,
    /// The next waiter that the search for expired ones visits, and when the next search begins.
    sweep_from: Option<Ticket>,
    sweep_at_ns: u64,
}

impl Table {
    pub(super) fn new(group: GroupId, now_ns: u64) -> Table {
        Table {
            group,
            waiters: BTreeMap::new(),
            queues: Queues::default(),
            last_ms: 0,
            clients: SortedMap::new(),
            withdrawn: SortedMap::new(),
            releasable: VecDeque::new(),
            wakes: VecDeque::new(),
            unchecked: VecDeque::new(),
            losses: 0,
            lost: SortedMap::new(),
            lent_ns: 0,
            sweep_from: None,
            sweep_at_ns: now_ns + RENEW_NS,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.withdrawn.is_empty()
    }

    pub(super) fn contains(&self, ticket: Ticket) -> bool {
        self.waiters.contains_key(&ticket)
    }

    /// Whether a new command would overtake a waiter for which there was no element. It does not queue behind those that were woken
    /// as they arrived: a busy key's queue would never empty, and the slowest node would set the pace for all.
    pub(super) fn has_starved(&self, demand: &Demand) -> bool {
        let was_starved = |(_, ticket): &Rank| {
            let waiter = &self.waiters[ticket];
            waiter.queued_ns != waiter.awake.map(|awake| awake.woken_ns)
        };
        let mut queues = demand.sources.iter().filter_map(|source| self.queues.find(source));
        queues.any(|queue| !queue.asleep.is_empty() || queue.turns.first().is_some_and(was_starved))
    }

    pub(super) fn insert(&mut self, entry: Entry, now_ns: u64) {
        let Entry { ticket, position, session, demand, is_write, has_attempted } = entry;
        let queues = demand.sources.into_iter();
        let waiter = Waiter {
            position,
            session,
            queues: queues.filter_map(|source| self.queues.join(source, (position, ticket))).collect(),
            count: demand.count,
            is_write,
            queued_ns: (!has_attempted).then_some(now_ns),
            renewed_ns: now_ns,
            losses: self.losses,
            awake: None,
        };
        self.last_ms = self.last_ms.max(position.since_ms);
        assert!(self.waiters.insert(ticket, waiter).is_none(), "a waiter is registered once");
    }

    /// Extends a registration. Returns whether there is one.
    pub(super) fn renew(&mut self, ticket: Ticket, now_ns: u64) -> bool {
        let waiter = self.waiters.get_mut(&ticket);
        waiter.map(|waiter| (waiter.renewed_ns, waiter.losses) = (now_ns, self.losses)).is_some()
    }

    /// The same for a waiter that has no attempt in flight. If it was woken, a message has been lost or is still on its way.
    pub(super) fn renew_idle(&mut self, ticket: Ticket, env: &mut Env<'_>) -> bool {
        let Some(waiter) = self.waiters.get_mut(&ticket) else { return false };
        waiter.renewed_ns = env.now_ns();
        waiter.losses = self.losses;
        match waiter.awake {
            Some(Awake { attempt: Attempt::Expected, key_is_gone, .. }) => {
                send(env, ticket.node, &Message::Wake { ticket, key_is_gone })
            }
            Some(_) => self.put_to_sleep(ticket, env),
            None => {}
        }
        true
    }

    /// Takes a known waiter's registration, which follows an attempt that found nothing. Returns whether it is known.
    pub(super) fn register_again(
        &mut self,
        ticket: Ticket,
        session: Option<SessionId>,
        env: &mut Env<'_>,
    ) -> bool {
        if !self.renew(ticket, env.now_ns()) {
            return false;
        }
        self.put_to_sleep(ticket, env);
        let waiter = self.waiters.get_mut(&ticket).expect(IS_REGISTERED);
        // Without a session, it may have been left asleep behind another node's waiters.
        if core::mem::replace(&mut waiter.session, session) != session {
            waiter.queues.iter().for_each(|&id| self.queues.mark(id));
        }
        true
    }

    pub(super) fn remove(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        let claim = self.end_attempt(ticket, env);
        let Some(waiter) = self.waiters.remove(&ticket) else { return };
        for id in waiter.queues {
            // Below cluster version 3, the waiters of other nodes have had to wait for this one in all of its queues.
            if claim.is_some_and(|claim| claim == id || waiter.session.is_none()) {
                self.queues.mark(id);
            }
            self.queues.leave(id, &(waiter.position, ticket));
        }
    }

    /// Removes a waiter whose attempt is on its way. Unless that has started, it takes nothing.
    pub(super) fn withdraw(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        if let Some(Waiter { session: Some(session), awake: Some(awake), .. }) = self.waiters.get(&ticket)
            && awake.attempt == Attempt::Expected
        {
            self.refuse_attempt((ticket.node, *session), env);
        }
        self.remove(ticket, env);
    }

    fn refuse_attempt(&mut self, client: Client, env: &Env<'_>) {
        self.withdrawn.insert(client, env.now_ns() + env.shared.options.command_timeout_ms * MS);
    }

    /// The client has begun another command, so the attempt that it withdrew has ended.
    pub(super) fn forget_withdrawal(&mut self, client: Client) {
        self.withdrawn.remove(&client);
    }

    fn put_to_sleep(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        if self.end_attempt(ticket, env).is_some() {
            let waiter = self.waiters.get_mut(&ticket).expect(IS_REGISTERED);
            waiter.queued_ns = None;
            for &id in &waiter.queues {
                self.queues.get_mut(id).asleep.insert((waiter.position, ticket));
                self.queues.mark(id);
            }
        }
    }

    /// Gives up a woken waiter's turn and claim. Returns the queue that woke it.
    fn end_attempt(&mut self, ticket: Ticket, env: &mut Env<'_>) -> Option<QueueId> {
        let waiter = self.waiters.get_mut(&ticket)?;
        let Awake { claim: (id, elements), attempt, .. } = waiter.awake.take()?;
        let queue = self.queues.get_mut(id);
        debug_assert!(
            queue.awake > 0 && queue.claimed >= elements,
            "a queue counts the claims of the waiters that it woke"
        );
        queue.awake -= 1;
        queue.claimed -= elements;
        if let (Attempt::Held(origin), Some(session)) = (attempt, waiter.session) {
            // Nobody would receive what it took.
            self.refuse_attempt((ticket.node, session), env);
            env.shared.resumes.push_back(Resume::Stream(self.group, origin));
        }
        if attempt != Attempt::Started {
            self.end_turn(ticket, env);
        }
        Some(id)
    }

    fn end_turn(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        let waiter = &self.waiters[&ticket];
        if let Some(client) = waiter.session.map(|session| (ticket.node, session))
            && self.clients.get(&client) == Some(&ticket)
        {
            self.clients.remove(&client);
        }
        let mut successors: Vec<Ticket> = Vec::new();
        for &id in &waiter.queues {
            let turns = &mut self.queues.get_mut(id).turns;
            if turns.remove(&(waiter.position, ticket)) {
                successors.extend(turns.first().map(|(_, next)| *next));
            }
        }
        successors.sort_unstable();
        successors.dedup();
        successors.into_iter().for_each(|next| self.release(next, env));
    }

    fn is_first(&self, ticket: Ticket) -> bool {
        let waiter = &self.waiters[&ticket];
        waiter.queues.iter().all(|id| self.queues.get(*id).turns.first() == Some(&(waiter.position, ticket)))
    }

    /// Resumes a held attempt if its turn has come.
    fn release(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        let Some(waiter @ Waiter { awake: Some(Awake { attempt: Attempt::Held(origin), .. }), .. }) =
            self.waiters.get(&ticket)
        else {
            return;
        };
        let allowance = env.waiter_allowance();
        if !allowance.has_room() {
            return self.releasable.push_back(ticket);
        }
        allowance.spend_on_waiter(waiter.queues.len());
        if self.is_first(ticket) {
            env.shared.resumes.push_back(Resume::Stream(self.group, *origin));
        }
    }

    /// See [`Waiters::turn_of`](super::Waiters::turn_of).
    pub(super) fn turn_of(
        &mut self,
        client: Client,
        origin: Origin,
        command: &Command,
        is_resend: bool,
        env: &mut Env<'_>,
    ) -> Turn {
        let ticket = self.clients.get(&client).copied();
        let is_blocking = |command: &Command| matches!(blocking::timeout_ms(command), Ok(Some(_)));
        let is_attempt =
            || is_blocking(command) || once::unwrap(command).is_some_and(|(_, inner)| is_blocking(&inner));
        if (ticket.is_none() && !self.withdrawn.contains_key(&client)) || !is_attempt() {
            return Turn::Now;
        }
        // Only the partition knows whether the first copy of a resent attempt has taken something.
        let is_resend = is_resend || once::is_resend(command);
        let was_withdrawn = self.withdrawn.remove(&client).is_some();
        let Some(ticket) = ticket else {
            return if was_withdrawn && !is_resend { Turn::Withdrawn } else { Turn::Now };
        };
        let starts = is_resend || self.is_first(ticket);
        let awake = self.waiters.get_mut(&ticket).and_then(|waiter| waiter.awake.as_mut());
        awake.expect("only woken waiters are listed").attempt =
            if starts { Attempt::Started } else { Attempt::Held(origin) };
        if !starts {
            return Turn::Later;
        }
        self.end_turn(ticket, env);
        Turn::Now
    }

    /// Follows the partition's changes. With `may_wake`, wakes as many waiters as the allowance permits.
    pub(super) fn serve(
        &mut self,
        partition: &mut dyn Supplier,
        may_wake: bool,
        wall_ms: u64,
        env: &mut Env<'_>,
    ) {
        self.queues.follow(partition, env.now_ns());
        while !self.unchecked.is_empty() && env.waiter_allowance().has_room() {
            let (ticket, command) = self.unchecked.pop_front().expect("it is not empty");
            let Some(waiter) = self.waiters.get(&ticket) else { continue };
            env.waiter_allowance().spend_on_waiter(waiter.queues.len());
            if !partition.partition().is_some_and(|it| super::may_queue(it, &command, waiter.count)) {
                self.remove(ticket, env);
                send(env, ticket.node, &Message::Wake { ticket, key_is_gone: false });
            }
        }
        while may_wake
            && let Some((id, supply)) = self.queues.next_dirty(partition, wall_ms, env.waiter_allowance())
        {
            self.serve_queue(id, supply, env);
        }
    }

    fn serve_queue(&mut self, id: QueueId, supply: Supply, env: &mut Env<'_>) {
        while self.queues.exists(id) {
            let queue = self.queues.get(id);
            let free = supply.elements.map(|elements| elements.saturating_sub(queue.claimed));
            let Some(&(_, ticket)) =
                queue.asleep.first().filter(|_| free != Some(0) && queue.awake < AWAKE_MAX)
            else {
                return;
            };
            let waiter = &self.waiters[&ticket];
            // An attempt that cannot be recognized cannot be held either, and keeps its order only among those of its own node.
            if waiter.session.is_none()
                && queue.turns.last().is_some_and(|(_, last)| last.node != ticket.node)
            {
                return;
            }
            if !env.waiter_allowance().has_room() {
                return self.queues.mark(id);
            }
            env.waiter_allowance().spend_on_waiter(waiter.queues.len());
            if self.is_expired(ticket, waiter, env.now_ns()) {
                self.remove(ticket, env);
            } else {
                self.wake(ticket, (id, waiter.count.min(free.unwrap_or(0))), supply.last_id.is_none(), env);
            }
        }
    }

    fn wake(&mut self, ticket: Ticket, claim: (QueueId, u64), key_is_gone: bool, env: &mut Env<'_>) {
        let waiter = self.waiters.get_mut(&ticket).expect(IS_REGISTERED);
        let awake = Awake { claim, woken_ns: env.now_ns(), key_is_gone, attempt: Attempt::Expected };
        assert!(waiter.awake.is_none(), "a waiter is asleep in all of its queues or in none");
        waiter.awake = Some(awake);
        for &id in &waiter.queues {
            let queue = self.queues.get_mut(id);
            queue.asleep.remove(&(waiter.position, ticket));
            if waiter.is_write {
                queue.turns.insert((waiter.position, ticket));
            }
        }
        let (woken_by, elements) = claim;
        let queue = self.queues.get_mut(woken_by);
        queue.awake += 1;
        queue.claimed += elements;
        if let Some(session) = waiter.session.filter(|_| waiter.is_write) {
            self.clients.insert((ticket.node, session), ticket);
            self.wakes.push_back((awake.woken_ns, ticket));
        }
        send(env, ticket.node, &Message::Wake { ticket, key_is_gone });
    }

    fn is_expired(&self, ticket: Ticket, waiter: &Waiter, now_ns: u64) -> bool {
        now_ns >= waiter.renewed_ns + EXPIRY_NS
            || self.lost.get(&ticket.node).is_some_and(|loss| *loss > waiter.losses)
    }

    /// Ends the registrations of a node whose connection was lost.
    pub(super) fn lose(&mut self, node: NodeId) {
        self.losses += 1;
        self.lost.insert(node, self.losses);
        self.sweep_from = Some(Ticket::FIRST);
    }

    /// Releases held attempts, and stops waiting for those that are overdue.
    pub(super) fn advance_turns(&mut self, is_lent: bool, env: &mut Env<'_>) {
        let now_ns = env.now_ns();
        self.lent_ns = if is_lent { now_ns } else { self.lent_ns };
        while env.waiter_allowance().has_room()
            && let Some(ticket) = self.releasable.pop_front()
        {
            self.release(ticket, env);
        }
        while let Some(&(woken_ns, ticket)) = self.wakes.front().filter(|_| env.waiter_allowance().has_room())
        {
            let awake = self.waiters.get(&ticket).and_then(|waiter| waiter.awake);
            let is_missing =
                awake.is_some_and(|awake| (awake.woken_ns, awake.attempt) == (woken_ns, Attempt::Expected));
            if is_missing && now_ns < woken_ns.max(self.lent_ns) + EXPIRY_NS {
                break;
            }
            env.waiter_allowance().spend(1);
            self.wakes.pop_front();
            if is_missing {
                self.expire(ticket, env);
            }
        }
    }

    /// Removes the waiters of silent nodes. Without `leads` it removes all, and tells their nodes.
    pub(super) fn sweep(&mut self, leads: bool, env: &mut Env<'_>) {
        let now_ns = env.now_ns();
        if !leads || (self.sweep_from.is_none() && now_ns >= self.sweep_at_ns) {
            self.sweep_from = Some(Ticket::FIRST);
            self.sweep_at_ns = now_ns + RENEW_NS;
            self.withdrawn.retain(|_, until_ns| leads && now_ns < (self.lent_ns + EXPIRY_NS).max(*until_ns));
        }
        while let Some(from) = self.sweep_from.filter(|_| env.waiter_allowance().has_room()) {
            let mut visited = self.waiters.range(from..);
            let stop = visited.find(|(ticket, waiter)| {
                env.waiter_allowance().spend(1);
                !leads || self.is_expired(**ticket, waiter, now_ns) || !env.waiter_allowance().has_room()
            });
            self.sweep_from = visited.next().map(|(ticket, _)| *ticket);
            let Some((&ticket, waiter)) = stop else { break };
            if !leads {
                send(env, ticket.node, &Message::NotLeader { ticket });
            }
            if !leads || self.is_expired(ticket, waiter, now_ns) {
                self.expire(ticket, env);
            }
        }
    }

    /// Its attempt may be waiting for a lent partition, with no client left to receive what it takes.
    fn expire(&mut self, ticket: Ticket, env: &mut Env<'_>) {
        env.waiter_allowance().spend_on_waiter(self.waiters[&ticket].queues.len());
        self.withdraw(ticket, env);
    }

    /// When there is more to do without any input. Waiters can be woken from `wakes_from_ns` on.
    pub(super) fn due_ns(&self, wakes_from_ns: Option<u64>) -> u64 {
        let has_rest = !self.releasable.is_empty() || self.sweep_from.is_some();
        let serve_ns = wakes_from_ns.filter(|_| self.queues.has_dirty() || !self.unchecked.is_empty());
        let turn_ns = self.wakes.front().map(|(woken_ns, _)| self.lent_ns.max(*woken_ns) + EXPIRY_NS);
        let poll_ns =
            wakes_from_ns.zip(self.queues.poll_due_ns()).map(|(from_ns, due_ns)| from_ns.max(due_ns));
        [has_rest.then_some(0), serve_ns, turn_ns, poll_ns]
            .into_iter()
            .flatten()
            .fold(self.sweep_at_ns, u64::min)
    }

    pub(super) fn assert_invariants(&self) {
        let mut expected: SortedMap<QueueId, Tally> = SortedMap::new();
        for (ticket, waiter) in &self.waiters {
            assert!(waiter.position.since_ms <= self.last_ms, "a new waiter can be placed behind all others");
            let rank = (waiter.position, *ticket);
            let awaits_turn =
                waiter.is_write && waiter.awake.is_some_and(|it| it.attempt != Attempt::Started);
            for &id in &waiter.queues {
                let queue = self.queues.get(id);
                let tally = expected.entry(id).or_default();
                assert!(
                    queue.asleep.contains(&rank) == waiter.awake.is_none(),
                    "a waiter is asleep in all of its queues or in none"
                );
                assert!(
                    queue.turns.contains(&rank) == awaits_turn,
                    "a woken writer has a turn until it starts"
                );
                tally.members += 1;
                tally.asleep += usize::from(waiter.awake.is_none());
                tally.turns += usize::from(awaits_turn);
            }
            if let Some(Awake { claim: (id, elements), .. }) = waiter.awake {
                assert!(waiter.queues.contains(&id), "a waiter is woken by one of its own queues");
                let tally = expected.entry(id).or_default();
                tally.awake += 1;
                tally.claimed += elements;
            }
        }
        self.queues.assert_invariants(&expected);
        for ticket in self.clients.values() {
            let awake = self.waiters.get(ticket).and_then(|waiter| waiter.awake);
            assert!(
                awake.is_some_and(|awake| awake.attempt != Attempt::Started),
                "a connection is listed only while its attempt is expected or held"
            );
        }
    }
}
