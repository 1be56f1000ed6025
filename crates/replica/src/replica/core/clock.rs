//! A replica's view of the cluster's time, and its part in a [provisional](keypact_data::internal::provisional) one.
//!
//! Invariant: a leader whose time is unconfirmed makes its partition's time provisional before it logs any write.

use core::cell::Cell;

use keypact_data::internal::provisional::LEAP_MS;
use keypact_protocol::{Context, GroupId};
use keypact_shared::env::Env;
use keypact_shared::peers::Peers;
use keypact_shared::peers::clock::TimeBase;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

/// A provisional time advances only with entries, so an idle leader logs a tick this often.
const TICK_NS: u64 = LEAP_MS / 2 * MS;

pub(crate) struct ReplicaClock {
    base: TimeBase,
    /// The revision of `base`.
    revision: u64,
    /// The last argument and result of [`ReplicaClock::unix_ms`]. All inputs of a batch have the same context.
    cached: Cell<Option<(Context, u64)>>,
    /// The last term in which this replica has proposed to make the time provisional.
    pub(crate) provisional_term: Option<u64>,
    next_tick_ns: u64,
    /// The last provisional time that a reader has applied, and when.
    applied: Option<(u64, u64)>,
}

impl ReplicaClock {
    pub(crate) fn new() -> ReplicaClock {
        ReplicaClock {
            base: TimeBase::UNKNOWN,
            revision: u64::MAX,
            cached: Cell::new(None),
            provisional_term: None,
            next_tick_ns: 0,
            applied: None,
        }
    }

    #[inline]
    pub(crate) fn refresh(&mut self, peers: &Peers) {
        if self.revision != peers.clock.revision() {
            self.revision = peers.clock.revision();
            self.base = peers.clock.base();
            self.cached.set(None);
        }
    }

    #[inline]
    pub(crate) fn unix_ms(&self, own: Context) -> u64 {
        match self.cached.get() {
            Some((context, unix_ms)) if context == own => unix_ms,
            _ => self.convert(own),
        }
    }

    #[inline(never)]
    fn convert(&self, own: Context) -> u64 {
        let unix_ms = self.base.unix_ms(own);
        self.cached.set(Some((own, unix_ms)));
        unix_ms
    }

    pub(crate) fn note_applied(&mut self, time_ms: u64, now_ns: u64) {
        self.applied = self.applied.filter(|(known_ms, _)| *known_ms == time_ms).or(Some((time_ms, now_ns)));
    }

    /// How far that time has run on. A reader that is cut off gets no ticks, but must still hide expired keys.
    pub(crate) fn run_on_ms(&self, now_ns: u64) -> u64 {
        self.applied.map_or(0, |(time_ms, at_ns)| time_ms + now_ns.saturating_sub(at_ns) / MS)
    }

    /// Whether a provisional time needs a tick now. Sets the timer for the next one.
    pub(crate) fn take_tick(&mut self, group: GroupId, env: &mut Env<'_>) -> bool {
        let is_due = env.now_ns() >= self.next_tick_ns;
        if is_due {
            self.next_tick_ns = env.now_ns() + TICK_NS;
        }
        env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), self.next_tick_ns);
        is_due
    }
}
