//! A token bucket that limits the retries of many operations together.

use crate::plant::{Plant, planted};
use crate::{Now, SECOND_NS};

/// The cost of one retry. The bucket counts millionths of a retry.
const RETRY: u64 = 1_000_000;

/// The refill rates and capacity of a [`Budget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BudgetConfig {
    /// The retries earned per million first attempts. For example, 200,000 allows one retry per five
    /// operations.
    pub ratio_ppm: u32,
    /// Additional retries earned per second, so that a caller with little traffic can still retry.
    pub minimum_per_s: u32,
    /// The maximum number of retries that can accumulate. At least 1.
    pub capacity: u32,
}

impl Default for BudgetConfig {
    /// One retry per five operations plus one per second, accumulating up to 100.
    fn default() -> Self {
        BudgetConfig { ratio_ppm: 200_000, minimum_per_s: 1, capacity: 100 }
    }
}

/// Cumulative statistics of a [`Budget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BudgetCounts {
    /// First attempts reported through [`Budget::first_try`].
    pub first_tries: u64,
    /// Retries granted.
    pub retries: u64,
    /// Retries refused because the budget was empty.
    pub refused: u64,
}

/// A token bucket that limits the retries of all operations from one caller to one service.
///
/// Starting from [`Budget::new`], `retries <= ratio * first_tries + minimum_per_s * elapsed seconds` always
/// holds.
#[derive(Clone, Debug)]
pub struct Budget {
    config: BudgetConfig,
    /// The balance, in millionths of a retry.
    level: u64,
    /// The time up to which `minimum_per_s` has been credited.
    refilled_ns: u64,
    counts: BudgetCounts,
}

impl Budget {
    /// Creates an empty budget that starts to refill at `now_ns`.
    ///
    /// # Panics
    /// If `config.capacity` is 0.
    #[must_use]
    pub fn new(config: BudgetConfig, now_ns: u64) -> Budget {
        assert!(config.capacity > 0, "a budget can hold at least one retry");
        Budget { config, level: 0, refilled_ns: now_ns, counts: BudgetCounts::default() }
    }

    /// A budget that starts with its whole capacity, which adds that many retries to the bound.
    ///
    /// # Panics
    /// As [`Budget::new`].
    #[must_use]
    pub fn full(config: BudgetConfig, now_ns: u64) -> Budget {
        Budget { level: u64::from(config.capacity) * RETRY, ..Budget::new(config, now_ns) }
    }

    /// Credits the budget with [`BudgetConfig::ratio_ppm`] millionths of a retry. Call this once per
    /// operation, at its first attempt.
    #[inline]
    pub fn first_try(&mut self) {
        self.counts.first_tries += 1;
        self.credit(u64::from(self.config.ratio_ppm));
    }

    /// Credits the elapsed time, then spends one retry if the balance allows. Returns whether the retry is
    /// granted.
    #[must_use = "a retry that was not granted may not be made"]
    pub fn withdraw(&mut self, now: impl Now) -> bool {
        self.refill(now.now_ns());
        if self.level < RETRY {
            self.counts.refused += 1;
            return false;
        }
        self.level -= RETRY;
        self.counts.retries += 1;
        assert!(
            self.level <= u64::from(self.config.capacity - 1) * RETRY,
            "a withdrawal frees one retry of capacity"
        );
        true
    }

    /// Returns the statistics since the budget was created.
    #[must_use]
    pub fn counts(&self) -> BudgetCounts {
        self.counts
    }

    /// Returns the balance in whole retries. Time since the last [`Budget::withdraw`] is not yet credited.
    #[must_use]
    pub fn level(&self) -> u64 {
        self.level / RETRY
    }

    fn credit(&mut self, amount: u64) {
        if planted(Plant::BudgetNeverRefilled) {
            return;
        }
        self.level = (self.level + amount).min(u64::from(self.config.capacity) * RETRY);
        assert!(self.level <= u64::from(self.config.capacity) * RETRY, "the bucket does not overflow");
    }

    /// Credits the time since the last refill, rounded down. A clock that went backwards credits nothing.
    fn refill(&mut self, now_ns: u64) {
        let rate = u128::from(self.config.minimum_per_s) * u128::from(RETRY);
        let elapsed_ns = u128::from(now_ns.saturating_sub(self.refilled_ns));
        let gained = elapsed_ns * rate / u128::from(SECOND_NS);
        if gained == 0 {
            // Keep the old refill time, so that fractions of a unit accumulate.
            return;
        }
        assert!(now_ns > self.refilled_ns, "no interval is credited twice");
        self.refilled_ns = now_ns;
        self.credit(u64::try_from(gained).unwrap_or(u64::MAX / 2));
    }
}
