//! Count-based and time-based sliding windows of call results.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

use super::config::WindowKind;
use crate::plant::{Plant, planted};

/// The call counts from which a breaker computes its error rate and slow-call rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    /// The total number of calls, successful or failed.
    pub calls: u32,
    /// The number of failed calls.
    pub errors: u32,
    /// The number of slow calls, successful or failed.
    pub slow: u32,
}

impl Rates {
    /// Returns whether at least `percent` percent of the calls failed, without rounding. `false` if there are
    /// no calls.
    #[must_use]
    #[inline]
    pub fn errors_reach(&self, percent: u32) -> bool {
        self.calls > 0 && u64::from(self.errors) * 100 >= u64::from(percent) * u64::from(self.calls)
    }

    /// Returns whether at least `percent` percent of the calls were slow. `false` if there are no calls.
    #[must_use]
    #[inline]
    pub fn slowness_reaches(&self, percent: u32) -> bool {
        self.calls > 0 && u64::from(self.slow) * 100 >= u64::from(percent) * u64::from(self.calls)
    }

    #[inline]
    pub(super) fn add(&mut self, error: bool, slow: bool) {
        self.calls += 1;
        self.errors += u32::from(error);
        self.slow += u32::from(slow);
    }

    fn take(&mut self, other: Rates) {
        assert!(
            other.calls <= self.calls && other.errors <= self.errors && other.slow <= self.slow,
            "expired calls were in the window"
        );
        self.calls -= other.calls;
        self.errors -= other.errors;
        self.slow -= other.slow;
    }
}

impl fmt::Display for Rates {
    /// Formats as `errors 2/4 50.0%, slow 0/4 0.0%`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let calls = self.calls;
        let percent = |of: u32| f64::from(of) * 100.0 / f64::from(calls.max(1));
        write!(
            f,
            "errors {}/{calls} {:.1}%, slow {}/{calls} {:.1}%",
            self.errors,
            percent(self.errors),
            self.slow,
            percent(self.slow)
        )
    }
}

/// A sliding window of call results with running totals.
#[derive(Clone, Debug)]
pub(super) struct Window {
    totals: Rates,
    ring: Ring,
}

#[derive(Clone, Debug)]
enum Ring {
    /// A ring buffer of two bits per call (error, slow), 32 calls to a word. `next` is the position to
    /// overwrite.
    Count { bits: Vec<u64>, size: u32, next: u32 },
    /// A ring buffer of per-bucket counts. `head` is the number of the current bucket, counted from time 0.
    Time { sums: Vec<Rates>, bucket_ns: u64, head: u64 },
}

const CALLS_PER_WORD: u32 = 32;
/// The mask of a word's error bits. The other bits mark slow calls.
#[cfg(feature = "std")]
const ERRORS: u64 = 0x5555_5555_5555_5555;

impl Window {
    pub(super) fn new(kind: WindowKind) -> Window {
        let ring = match kind {
            WindowKind::Count { calls } => {
                let words = calls.div_ceil(CALLS_PER_WORD) as usize;
                Ring::Count { bits: vec![0; words], size: calls, next: 0 }
            }
            WindowKind::Time { buckets, bucket_ns } => {
                Ring::Time { sums: vec![Rates::default(); buckets as usize], bucket_ns, head: 0 }
            }
        };
        let window = Window { totals: Rates::default(), ring };
        window.assert_invariants();
        window
    }

    /// Adds a call that finished at `now_ns`. Amortized O(1).
    #[inline]
    pub(super) fn add(&mut self, now_ns: u64, error: bool, slow: bool) {
        self.advance(now_ns);
        if let Ring::Time { sums, head, .. } = &mut self.ring {
            let at = (*head % sums.len() as u64) as usize;
            sums[at].add(error, slow);
            self.totals.add(error, slow);
        } else {
            self.add_call(error, slow);
        }
    }

    /// Adds a call to a count window and returns the number of calls in it.
    #[inline]
    pub(super) fn add_call(&mut self, error: bool, slow: bool) -> u32 {
        let Ring::Count { bits, size, next } = &mut self.ring else {
            unreachable!("only a count window takes calls without a time")
        };
        let word = &mut bits[(*next / CALLS_PER_WORD) as usize];
        let shift = *next % CALLS_PER_WORD * 2;
        // The bits of the call being evicted; zero if the position is unused.
        let old = if planted(Plant::WindowNeverEvicts) { 0 } else { (*word >> shift & 3) as u32 };
        *word = *word & !(3 << shift) | (u64::from(error) | u64::from(slow) << 1) << shift;
        *next = if *next + 1 == *size { 0 } else { *next + 1 };
        let before = self.totals;
        assert!(old & 1 <= before.errors && old >> 1 <= before.slow, "the evicted call was in the window");
        let full = before.calls == *size && !planted(Plant::WindowNeverEvicts);
        self.totals = Rates {
            calls: before.calls + u32::from(!full),
            errors: before.errors - (old & 1) + u32::from(error),
            slow: before.slow - (old >> 1) + u32::from(slow),
        };
        self.totals.calls
    }

    /// Adds `successes` successful calls to a count window, one word at a time.
    #[cfg(feature = "std")]
    pub(super) fn add_successes(&mut self, successes: u32) {
        if planted(Plant::WindowNeverEvicts) {
            return (0..successes).for_each(|_| _ = self.add_call(false, false));
        }
        let Ring::Count { bits, size, next } = &mut self.ring else {
            unreachable!("only a count window takes calls without a time")
        };
        // Successes beyond the window's size change nothing.
        let mut missing = successes.min(*size);
        while missing > 0 {
            let at = *next % CALLS_PER_WORD;
            let run = missing.min(CALLS_PER_WORD - at).min(*size - *next);
            let mask = u64::MAX >> (64 - 2 * run) << (2 * at);
            let word = &mut bits[(*next / CALLS_PER_WORD) as usize];
            let old = *word & mask;
            if old != 0 {
                *word &= !mask;
                self.totals.errors -= (old & ERRORS).count_ones();
                self.totals.slow -= (old & !ERRORS).count_ones();
            }
            self.totals.calls = (self.totals.calls + run).min(*size);
            *next = if *next + run == *size { 0 } else { *next + run };
            missing -= run;
        }
    }

    /// Expires all buckets that are too old at `now_ns`.
    #[inline]
    fn advance(&mut self, now_ns: u64) {
        while self.step(now_ns) {}
    }

    /// Advances a time window by one bucket towards `now_ns`, so that the caller can observe intermediate
    /// rates. Returns `false` if it is up to date. A long gap is skipped, so catching up takes at most one
    /// step per bucket.
    #[inline]
    pub(super) fn step(&mut self, now_ns: u64) -> bool {
        let Ring::Time { sums, bucket_ns, head } = &mut self.ring else { return false };
        let now = now_ns / *bucket_ns;
        if now <= *head {
            return false;
        }
        let len = sums.len() as u64;
        *head = (*head + 1).max((now + 1).saturating_sub(len));
        assert!(*head <= now, "the window does not pass the current time");
        let left = core::mem::take(&mut sums[(*head % len) as usize]);
        if !planted(Plant::WindowNeverEvicts) {
            self.totals.take(left);
        }
        true
    }

    #[inline]
    pub(super) fn rates(&self) -> Rates {
        self.totals
    }

    /// Forgets all calls.
    pub(super) fn clear(&mut self) {
        self.totals = Rates::default();
        match &mut self.ring {
            Ring::Count { bits, next, .. } => {
                bits.fill(0);
                *next = 0;
            }
            Ring::Time { sums, .. } => sums.fill(Rates::default()),
        }
        assert!(self.totals.calls == 0, "the window is empty");
    }

    pub(super) fn assert_invariants(&self) {
        let Rates { calls, errors, slow } = self.totals;
        assert!(errors <= calls && slow <= calls, "errors and slow calls are subsets of the calls");
        match &self.ring {
            Ring::Count { bits, size, next } => {
                assert!(*next < *size, "the next position is inside the ring");
                assert!(
                    bits.len() * CALLS_PER_WORD as usize >= *size as usize,
                    "the ring has bits for every call"
                );
                assert!(
                    calls <= *size || planted(Plant::WindowNeverEvicts),
                    "the window does not exceed its size"
                );
            }
            Ring::Time { sums, bucket_ns, .. } => {
                assert!(!sums.is_empty() && *bucket_ns > 0, "a time window has buckets of nonzero length");
            }
        }
    }
}
