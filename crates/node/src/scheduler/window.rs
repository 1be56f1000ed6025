//! Limits what one tenant has in flight, and with that its part of every queue behind the scheduler: the write-ahead log, the peer
//! connections, and the turns in which leaders and followers apply entries.
//!
//! The right size is the product of throughput and latency, which a distant replica or a slow disk multiplies. So it follows the latency, as
//! in TCP Vegas (Brakmo and Peterson, 1995). A *round* lasts until the commands that were in flight at its start are answered. After a round in
//! which the window was full, it grows if the slowest reply met the goal, and otherwise shrinks. The goal is half as much again as the
//! lowest latency. That is measured anew at intervals with the smallest window, as in BBR, or the tenant's own queue would become part of it.
//!
//! The smallest window suits cheap commands, and is itself a long queue of expensive ones. So the floor is lowered while [`SlowReplies`] shows
//! such a queue, and the excess waits in the scheduler, where it can be shed.

use keypact_support::units::MS;

use super::slow_replies::{SLOW_NS, SlowReplies};

/// How tightly a window limits its tenant.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Mode {
    /// No other tenant is active. The window only keeps commands from reaching their deadlines in a queue.
    #[default]
    Sole,
    Contended,
}

impl Mode {
    /// The smallest window for cheap commands.
    pub(super) const fn floor(self) -> u32 {
        match self {
            Mode::Sole => 512,
            Mode::Contended => 256,
        }
    }

    /// A latency up to this always meets the goal.
    const fn goal_ns(self) -> u64 {
        match self {
            Mode::Sole => 100 * MS,
            Mode::Contended => 5 * MS,
        }
    }
}

const SIZE_MAX: u64 = 1 << 20;
/// The smallest window for expensive commands.
const LOW_FLOOR: u32 = 16;
/// A new window is this many times its floor, which admits the whole pipeline of one connection.
const INITIAL_FLOORS: u32 = 4;
/// Of this many full rounds, the last two use the smallest window: one drains the queue, and one measures.
const CYCLE_ROUNDS: u32 = 64;
const FIRST_PROBE_ROUND: u32 = CYCLE_ROUNDS - 2;
/// A round ends after four times the last latency, within these bounds, and its commands then stop counting. They wait for an election, a
/// lock or a job, and must not hold up the tenant's other partitions.
const PATIENCE_NS: (u64, u64) = (50 * MS, 1_000 * MS);

#[derive(Debug)]
pub(super) struct Window {
    mode: Mode,
    size: u32,
    has_low_floor: bool,
    slow_replies: SlowReplies,
    /// Whether it still doubles in each round.
    is_starting: bool,
    /// The lowest latency of a round since the last probe.
    base_ns: u64,
    /// The position in the cycle.
    full_rounds: u32,
    round: u32,
    /// The weight in flight that began in this round, and in the one before.
    current: u32,
    previous: u32,
    /// What `previous` was at the start of the round.
    carried: u32,
    /// When this round is given up. `None` if it began with nothing in flight, and so measures nothing.
    deadline_ns: Option<u64>,
    patience_ns: u64,
    was_full: bool,
    /// The slowest reply of this round.
    latency_ns: Option<u64>,
}

impl Window {
    pub(super) fn new(mode: Mode) -> Window {
        Window {
            mode,
            size: INITIAL_FLOORS * mode.floor(),
            has_low_floor: false,
            slow_replies: SlowReplies::default(),
            is_starting: true,
            base_ns: u64::MAX,
            full_rounds: 0,
            round: 0,
            current: 0,
            previous: 0,
            carried: 0,
            deadline_ns: None,
            patience_ns: PATIENCE_NS.0,
            was_full: false,
            latency_ns: None,
        }
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        let limit = if self.full_rounds >= FIRST_PROBE_ROUND { self.floor() } else { self.size };
        self.current + self.previous >= limit
    }

    /// When [`Window::advance`] must be called if no reply arrives.
    pub(super) fn deadline_ns(&self) -> u64 {
        self.deadline_ns.filter(|_| self.previous > 0).unwrap_or(0)
    }

    /// Counts a command, and returns its round.
    #[inline]
    pub(super) fn begin(&mut self, weight: u32) -> u32 {
        self.current += weight;
        self.was_full |= self.is_full();
        self.round
    }

    /// Takes a reply. An error has no latency, because it may be a timeout.
    #[inline]
    pub(super) fn end(&mut self, round: u32, weight: u32, latency_ns: Option<u64>) {
        match self.round.wrapping_sub(round) {
            0 => self.current = self.current.saturating_sub(weight),
            1 => self.previous = self.previous.saturating_sub(weight),
            _ => {}
        }
        self.latency_ns = self.latency_ns.max(latency_ns);
        self.slow_replies.count(weight, latency_ns);
    }

    /// Begins the next round if this one is over. Returns whether commands were given up as stuck.
    pub(super) fn advance(&mut self, mode: Mode, now_ns: u64) -> bool {
        if mode != self.mode {
            self.restart(mode);
        }
        if let Some(answered) = self.slow_replies.measure(now_ns) {
            self.lower_floor(answered);
        }
        self.was_full |= self.is_full();
        if now_ns < self.deadline_ns() {
            return false;
        }
        let mut is_stuck = self.previous > 0;
        if self.deadline_ns.is_some() {
            let was_full = core::mem::take(&mut self.was_full);
            if let Some(latency_ns) = self.latency_ns.take() {
                self.patience_ns = latency_ns.saturating_mul(4).clamp(PATIENCE_NS.0, PATIENCE_NS.1);
                if is_stuck && (latency_ns >= SLOW_NS || self.has_low_floor) {
                    // Replies do arrive, so the commands are in a long queue.
                    is_stuck = false;
                    self.size = (self.size / 2).max(self.floor());
                } else if !is_stuck && was_full {
                    self.resize(latency_ns.max(1));
                } else if latency_ns / 2 > self.goal_ns() && self.carried > self.floor() {
                    // The size was right for cheaper commands, and these would never reach it.
                    self.size = self.size.min(self.carried);
                }
            }
        }
        self.round = self.round.wrapping_add(1);
        self.previous = core::mem::take(&mut self.current);
        self.carried = self.previous;
        self.deadline_ns = (self.previous > 0).then_some(now_ns + self.patience_ns);
        is_stuck
    }

    /// Restores the usual floor once the tenant needs less than the low one. Call it while none of its connections waits.
    pub(super) fn restore_floor(&mut self) {
        if self.has_low_floor && self.current + self.previous < LOW_FLOOR {
            self.has_low_floor = false;
            self.restart(self.mode);
        }
    }

    #[inline]
    fn floor(&self) -> u32 {
        if self.has_low_floor { LOW_FLOOR } else { self.mode.floor() }
    }

    /// Shrinks the window to what a queue has `answered` in one period, if the usual floor would keep that queue long.
    fn lower_floor(&mut self, answered: u32) {
        let floor = self.mode.floor();
        if !self.has_low_floor && answered < floor && self.current + self.previous >= floor {
            self.has_low_floor = true;
            self.size = answered.max(LOW_FLOOR);
            // The lowest latency may have been measured with the queue in it.
            self.is_starting = false;
            self.full_rounds = FIRST_PROBE_ROUND;
        }
    }

    fn goal_ns(&self) -> u64 {
        self.base_ns.saturating_add(self.base_ns / 2).max(self.mode.goal_ns())
    }

    fn restart(&mut self, mode: Mode) {
        self.mode = mode;
        self.size = INITIAL_FLOORS * self.floor();
        self.is_starting = true;
        self.base_ns = u64::MAX;
        // The latency of what a larger window has admitted must not become the base.
        self.full_rounds = if self.current + self.previous > self.size { FIRST_PROBE_ROUND } else { 0 };
    }

    fn resize(&mut self, latency_ns: u64) {
        let position = self.full_rounds;
        self.full_rounds = (position + 1) % CYCLE_ROUNDS;
        if position >= FIRST_PROBE_ROUND {
            self.base_ns = latency_ns;
            return;
        }
        self.base_ns = self.base_ns.min(latency_ns);
        // The first window may already have had a queue, so a probe follows the start.
        if self.is_starting && latency_ns > (self.base_ns + self.base_ns / 4).max(self.mode.goal_ns() / 2) {
            self.is_starting = false;
            self.full_rounds = FIRST_PROBE_ROUND;
        }
        // A change shows only in the round after the next, so the size moves half of the way.
        let size = u64::from(self.size);
        let wanted = (size + size * self.goal_ns().min(2 * latency_ns) / latency_ns) / 2;
        let next = if self.is_starting { 2 * size } else { wanted };
        self.size = next.clamp(self.floor().into(), SIZE_MAX) as u32;
    }
}
