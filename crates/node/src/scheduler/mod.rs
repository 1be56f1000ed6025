//! Decides whose commands a node takes next, so that tenants share it fairly however many connections they open.
//!
//! A [`Tenant`] is a keyspace together with a user. The driver asks [`Scheduler::admit`] before each command, which runs if its tenant has
//!
//! - time left in this turn of the event loop, which is divided by deficit round robin (Shreedhar and Varghese, 1995),
//! - capacity in its [`window`] of commands in flight,
//! - tokens in the [`quotas`] of its keyspace and its user, and
//! - no connection that has been waiting longer.
//!
//! Otherwise the connection joins its tenant's queue, and is not read until [`Scheduler::resume`] returns it. Only a long queue that stays slow
//! is [shed](shedding). The limits are tight only while [several tenants](activity) are active in the cluster.
//!
//! The scheduler reads no clock and holds no command. See `docs/decisions/0097-fair-shares.md`.

mod activity;
mod demand;
mod quotas;
mod shedding;
mod slow_replies;
#[cfg(test)]
mod tests;
mod window;

use std::collections::VecDeque;

use activity::Activity;
use keypact_shared::ids::SessionId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use quotas::Quotas;
use serde::{Deserialize, Serialize};
use shedding::Shedding;
use window::{Mode, Window};

/// The time for which a turn takes the commands of the only active tenant.
const SOLE_SLICE_NS: u64 = 3 * MS / 2;
/// The time that the waiting tenants divide if several are active, and the least that each gets.
const CONTENDED_TURN_NS: u64 = MS;
const SLICE_NS_MIN: u64 = MS / 10;
/// A tenant makes up for a long command in at most this many turns. The thread may only have been preempted.
const DEBT_SLICES_MAX: u64 = 8;
/// One pass over a tenant's queue admits about this many commands, and one connection's part of them is within these bounds.
const PASS_COMMANDS: usize = 16_384;
const QUANTUM: (usize, usize) = (4, 128);
/// A command weighs one, and one more for this many bytes.
const WEIGHT_BYTES: usize = 1 << 10;
/// Idle tenants are forgotten at this interval.
const SWEEP_NS: u64 = 60_000 * MS;

/// Whom a command is charged to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Tenant {
    /// The keyspace's id.
    pub keyspace: u32,
    /// A number that stands for the user at all nodes.
    pub user: u64,
}

/// What a command asks for.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// Whom it is charged to.
    pub tenant: Tenant,
    /// The keyspace's quota in commands a second. With 0, the command does not count against it.
    pub keyspace_rate: u32,
    /// The same for the user.
    pub user_rate: u32,
    /// Its part of the window; see [`weight`]. With 0 it gets no ticket, which suits a command that may block.
    pub weight: u32,
    /// Whether it may be refused under overload.
    pub may_shed: bool,
}

/// The weight of commands with this many bytes in all. It is capped, so that a large command does not fill a window alone.
#[must_use]
#[inline]
pub fn weight(commands: usize, bytes: usize) -> u32 {
    (commands + bytes / WEIGHT_BYTES).min(Mode::Contended.floor() as usize / 2) as u32
}

/// Stands for a command in flight. One that is never returned stops counting after a while.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    share: u32,
    round: u32,
    weight: u32,
}

/// Why a command does not run now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denied {
    /// Its connection is queued. Ask again once [`Scheduler::resume`] has returned it.
    Wait,
    /// It gets an error.
    Shed,
}

/// What the scheduler has done, for metrics.
#[derive(Clone, Copy, Default, Debug)]
pub struct Figures {
    /// Connections in the queues.
    pub waiting: u64,
    /// Times that a connection was queued with its quota exhausted.
    pub quota_waits: u64,
    /// Times that one was queued for another reason.
    pub share_waits: u64,
    /// Commands that were refused.
    pub shed: u64,
}

/// The state of one tenant.
#[derive(Debug)]
struct Share {
    tenant: Tenant,
    /// The number and time of the last turn in which it had commands.
    turn: u64,
    active_ns: u64,
    /// The time that it has used in that turn, with its debt from earlier ones.
    used_ns: u64,
    window: Window,
    /// Connections, each with the time at which it was queued.
    waiting: VecDeque<(SessionId, u64)>,
    shedding: Shedding,
}

/// Lets the connection that was just resumed overtake the queues, also those of other tenants that its pipeline uses.
#[derive(Clone, Copy, Debug)]
struct Pass {
    session: SessionId,
    commands: usize,
    /// Its next command should be shed.
    is_late: bool,
}

/// Divides a node among its clients' tenants. All times are nanoseconds on one monotonic clock.
#[derive(Default, Debug)]
pub struct Scheduler {
    shares: Vec<Share>,
    /// Each tenant's position in `shares`. The other positions are `free`.
    positions: SortedMap<Tenant, usize>,
    free: Vec<usize>,
    /// The shares with waiting connections. The one that was served last is at the back.
    backlog: VecDeque<usize>,
    quotas: Quotas,
    /// The tenants of the whole cluster, and those of this node since its last report.
    activity: Activity,
    unreported: Activity,
    turn: u64,
    slice_ns: u64,
    mode: Mode,
    /// The share that is charged for the time since `charged_ns`.
    running: Option<usize>,
    charged_ns: u64,
    pass: Option<Pass>,
    sweep_ns: u64,
    figures: Figures,
}

impl Scheduler {
    /// Begins a turn, which gives every tenant its slice of time. O(tenants with waiting connections).
    pub fn begin_turn(&mut self, now_ns: u64) {
        self.turn += 1;
        self.running = None;
        self.charged_ns = now_ns;
        self.pass = None;
        (self.slice_ns, self.mode) = match self.activity.is_contended(now_ns) {
            true => {
                ((CONTENDED_TURN_NS / self.backlog.len().max(1) as u64).max(SLICE_NS_MIN), Mode::Contended)
            }
            false => (SOLE_SLICE_NS, Mode::Sole),
        };
        for position in 0..self.backlog.len() {
            self.refresh(self.backlog[position], now_ns);
        }
        if now_ns >= self.sweep_ns {
            self.sweep(now_ns);
        }
    }

    /// Decides whether a connection's next command runs now. Give its ticket to [`Scheduler::complete`].
    ///
    /// # Errors
    /// [`Denied`] states what happens to the command instead.
    #[inline(always)]
    pub fn admit(
        &mut self,
        session: SessionId,
        demand: &Demand,
        now_ns: u64,
    ) -> Result<Option<Ticket>, Denied> {
        self.charge(now_ns);
        let at = match self.running {
            Some(at) if self.shares[at].tenant == demand.tenant => at,
            _ => self.switch_to(demand.tenant, now_ns),
        };
        let mut has_pass = false;
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.session == session && pass.commands > 0) {
            pass.commands -= 1;
            has_pass = true;
            let is_late = core::mem::take(&mut pass.is_late);
            if is_late && demand.may_shed {
                self.figures.shed += 1;
                return Err(Denied::Shed);
            }
        }
        let has_quota = self.quotas.opens_ns(demand.tenant) <= now_ns
            || (has_pass && NodeBug::ResumedWithoutQuota.is_planted());
        let share = &mut self.shares[at];
        // A connection without a pass must not overtake those in its tenant's queue.
        let is_next = has_pass || share.waiting.is_empty();
        if !has_quota || !share.has_capacity(self.slice_ns) || !is_next {
            self.enqueue(at, session, has_quota, now_ns);
            return Err(Denied::Wait);
        }
        if demand.keyspace_rate > 0 || demand.user_rate > 0 {
            self.quotas.take(demand, now_ns);
        }
        let round = share.window.begin(demand.weight);
        let weight = demand.weight;
        Ok((weight > 0).then_some(Ticket { share: at as u32, round, weight }))
    }

    /// Takes the end of a command. `latency_ns` is `None` if it failed.
    #[inline]
    pub fn complete(&mut self, ticket: Ticket, latency_ns: Option<u64>) {
        self.shares[ticket.share as usize].window.end(ticket.round, ticket.weight, latency_ns);
    }

    /// Takes the next connection that may continue out of its queue. It may have been closed. O(tenants with waiting connections).
    pub fn resume(&mut self, now_ns: u64) -> Option<SessionId> {
        self.charge(now_ns);
        self.pass = None;
        let position = self.backlog.iter().position(|at| {
            let share = &self.shares[*at];
            share.has_capacity(self.slice_ns) && self.quotas.opens_ns(share.tenant) <= now_ns
        })?;
        let at = self.backlog.remove(position).expect("its position was just found");
        let share = &mut self.shares[at];
        let connections = share.waiting.len();
        let (session, since_ns) = share.waiting.pop_front().expect("a share in the backlog has a connection");
        if connections > 1 {
            self.backlog.push_back(at);
        }
        // A wait for a quota is intended, and no sign of overload.
        let since_ns = since_ns.max(self.quotas.opens_ns(share.tenant));
        let is_late = share.shedding.is_due(now_ns.saturating_sub(since_ns), connections, now_ns);
        let commands = (PASS_COMMANDS / connections).clamp(QUANTUM.0, QUANTUM.1);
        self.pass = Some(Pass { session, commands, is_late });
        self.running = Some(at);
        self.figures.waiting -= 1;
        Some(session)
    }

    /// Charges the time of the turn's last commands.
    pub fn end_turn(&mut self, now_ns: u64) {
        self.charge(now_ns);
    }

    /// Whether one of the tenant's quotas is used up, or was so a moment ago.
    #[must_use]
    pub fn lacks_quota(&self, tenant: Tenant, now_ns: u64) -> bool {
        const MOMENT_NS: u64 = 100 * MS;
        self.quotas.opens_ns(tenant) > now_ns.saturating_sub(MOMENT_NS)
    }

    /// Whether any connection waits.
    #[must_use]
    #[inline]
    pub fn has_waiting(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// When the next turn is needed, unless a reply comes first; `u64::MAX` for never. O(tenants with waiting connections).
    #[must_use]
    #[inline]
    pub fn next_turn_ns(&self) -> u64 {
        let ready_ns = |share: &Share| {
            let window_ns = if share.window.is_full() { share.window.deadline_ns() } else { 0 };
            window_ns.max(self.quotas.opens_ns(share.tenant))
        };
        self.backlog.iter().map(|at| ready_ns(&self.shares[*at])).min().unwrap_or(u64::MAX)
    }

    /// Up to two of the tenants that had commands since the last call. Other nodes need them: a flood there delays the clients here.
    pub fn take_report(&mut self) -> Vec<Tenant> {
        core::mem::take(&mut self.unreported).into_tenants()
    }

    /// Takes another node's [report](Scheduler::take_report).
    pub fn receive_report(&mut self, tenants: &[Tenant], now_ns: u64) {
        tenants.iter().for_each(|tenant| self.activity.note(*tenant, now_ns));
    }

    /// Its counts since the start.
    #[must_use]
    pub fn figures(&self) -> Figures {
        self.figures
    }

    #[inline]
    fn charge(&mut self, now_ns: u64) {
        if now_ns > self.charged_ns {
            let elapsed_ns = now_ns - core::mem::replace(&mut self.charged_ns, now_ns);
            if let Some(at) = self.running {
                self.shares[at].used_ns += elapsed_ns;
            }
        }
    }

    fn switch_to(&mut self, tenant: Tenant, now_ns: u64) -> usize {
        let at = self.positions.get(&tenant).copied().unwrap_or_else(|| self.insert(tenant));
        if self.shares[at].turn != self.turn {
            self.refresh(at, now_ns);
        }
        self.running = Some(at);
        at
    }

    fn insert(&mut self, tenant: Tenant) -> usize {
        let window = Window::new(self.mode);
        let waiting = VecDeque::new();
        let shedding = Shedding::default();
        let share = Share { tenant, turn: 0, active_ns: 0, used_ns: 0, window, waiting, shedding };
        let at = self.free.pop().unwrap_or(self.shares.len());
        match self.shares.get_mut(at) {
            Some(unused) => *unused = share,
            None => self.shares.push(share),
        }
        self.positions.insert(tenant, at);
        at
    }

    /// Prepares a share for this turn.
    fn refresh(&mut self, at: usize, now_ns: u64) {
        let share = &mut self.shares[at];
        let debt_ns = share.used_ns.saturating_sub(self.slice_ns).min(DEBT_SLICES_MAX * self.slice_ns);
        share.used_ns = if share.waiting.is_empty() { 0 } else { debt_ns };
        share.turn = self.turn;
        share.active_ns = now_ns;
        if share.waiting.is_empty() {
            share.window.restore_floor();
        }
        // A queue behind a partition without a leader is no overload either.
        if share.window.advance(self.mode, now_ns) {
            share.shedding = Shedding::default();
        }
        self.activity.note(share.tenant, now_ns);
        self.unreported.note(share.tenant, now_ns);
    }

    #[cold]
    fn enqueue(&mut self, at: usize, session: SessionId, has_quota: bool, now_ns: u64) {
        let waiting = &mut self.shares[at].waiting;
        if waiting.is_empty() {
            self.backlog.push_back(at);
        }
        waiting.push_back((session, now_ns));
        self.figures.waiting += 1;
        self.figures.quota_waits += u64::from(!has_quota);
        self.figures.share_waits += u64::from(has_quota);
    }

    /// Forgets idle tenants, and full buckets. O(tenants).
    fn sweep(&mut self, now_ns: u64) {
        self.sweep_ns = now_ns + SWEEP_NS;
        self.quotas.forget_full(now_ns);
        let shares = &self.shares;
        let free = &mut self.free;
        self.positions.retain(|_, at| {
            let is_idle = shares[*at].active_ns + SWEEP_NS <= now_ns;
            free.extend(is_idle.then_some(*at));
            !is_idle
        });
    }
}

impl Share {
    #[inline]
    fn has_capacity(&self, slice_ns: u64) -> bool {
        self.used_ns < slice_ns && !self.window.is_full()
    }
}
