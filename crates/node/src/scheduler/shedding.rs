//! Decides when a queue of connections is overloaded. As in CoDel (Nichols and Jacobson, 2012), a burst is not: only a wait that stays
//! above the target for a whole interval counts.

use keypact_support::units::MS;

pub(super) const TARGET_NS: u64 = 500 * MS;
const INTERVAL_NS: u64 = 1_000 * MS;
/// A shorter queue is never shed. It is an application's pool of connections, which slows down by itself as its commands wait.
pub(super) const CONNECTIONS_MIN: usize = 512;

#[derive(Default, Debug)]
pub(super) struct Shedding {
    /// Since when every wait has exceeded the target.
    late_since_ns: Option<u64>,
    /// Shedding brings the waits below the target, which must not end it while the overload lasts.
    continues_until_ns: u64,
}

impl Shedding {
    /// Takes the wait of the connection that leaves a queue of `connections`. Returns whether its command should be refused.
    pub(super) fn is_due(&mut self, wait_ns: u64, connections: usize, now_ns: u64) -> bool {
        if wait_ns < TARGET_NS || connections < CONNECTIONS_MIN {
            self.late_since_ns = None;
            return false;
        }
        let since_ns = *self.late_since_ns.get_or_insert(now_ns);
        let is_due = now_ns < self.continues_until_ns || now_ns >= since_ns + INTERVAL_NS;
        if is_due {
            self.continues_until_ns = now_ns + INTERVAL_NS;
        }
        is_due
    }
}
