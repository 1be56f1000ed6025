//! Spreads work on many blocked clients over turns of the main thread.

/// The units of one turn. A unit is about one search in an ordered map, so all of them take a millisecond or two.
const TURN_UNITS: usize = 2_048;
/// The cost of a waiter's step apart from its keys: a message or a reply.
const WAITER_UNITS: usize = 7;

/// What is left of this turn. Whoever finds no room sets a timer for the next nanosecond, which fires in the next turn.
#[derive(Debug, Default)]
pub struct Allowance {
    turn_ns: u64,
    used: usize,
    /// The units of all turns, for tests.
    pub total: usize,
}

impl Allowance {
    /// Starts afresh in each turn. The clock is sampled once in a turn, so it tells them apart.
    pub fn at(&mut self, now_ns: u64) -> &mut Allowance {
        if self.turn_ns != now_ns {
            self.turn_ns = now_ns;
            self.used = 0;
        }
        self
    }

    pub fn has_room(&self) -> bool {
        self.used < TURN_UNITS
    }

    pub fn spend(&mut self, units: usize) {
        self.used += units;
        self.total = self.total.wrapping_add(units);
    }

    pub fn spend_on_waiter(&mut self, keys: usize) {
        self.spend(WAITER_UNITS + keys);
    }

    /// Leaves room for a waiter or two, so that a burst in one partition does not stop the others.
    pub fn ensure_minimum(&mut self) {
        self.used = self.used.min(TURN_UNITS - 4 * WAITER_UNITS);
    }
}
