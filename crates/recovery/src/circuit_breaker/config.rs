//! Circuit breaker configuration.

use core::fmt;

use crate::{MILLISECOND_NS, SECOND_NS};

/// The sliding window over which a breaker measures its rates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WindowKind {
    /// A window of the most recent calls, regardless of their age.
    Count {
        /// The number of calls in a full window, 1 to 65,536.
        calls: u32,
    },
    /// A window of the calls that finished in the last `buckets * bucket_ns` nanoseconds. Buckets expire as a
    /// whole, so the window can be up to one bucket shorter.
    Time {
        /// The number of buckets, 1 to 65,536.
        buckets: u32,
        /// The length of a bucket in nanoseconds. Must not be 0.
        bucket_ns: u64,
    },
}

/// The thresholds and timing of a circuit breaker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Config {
    /// The percentage of failed calls at or above which the breaker opens, 1 to 100.
    pub error_rate_percent: u32,
    /// The percentage of slow calls at or above which the breaker opens, 1 to 100.
    pub slow_rate_percent: u32,
    /// The duration above which a call is slow, in nanoseconds. `None` disables slow-call tracking and its
    /// clock reads.
    pub slow_call_ns: Option<u64>,
    /// The sliding window over which both rates are measured.
    pub window: WindowKind,
    /// The number of calls that the window must hold before the breaker can open. At least 1, and at most the
    /// size of a count window.
    pub minimum_calls: u32,
    /// How long a rate must stay at or above its threshold before the breaker opens, in nanoseconds. With 0
    /// it opens immediately.
    pub duration_ns: u64,
    /// How long the breaker stays open before it admits probes, in nanoseconds.
    pub cool_down_ns: u64,
    /// The number of calls admitted while half-open, 1 to 65,536. Their combined rates decide whether the
    /// breaker closes.
    pub probes: u32,
    /// How long to wait for outstanding probes after the latest one was admitted, in nanoseconds. The first
    /// admission request after that reopens the breaker.
    pub probe_timeout_ns: u64,
    /// The capacity of the event queue. When it is full, the oldest event is discarded.
    pub events_max: usize,
}

impl Default for Config {
    /// Opens as soon as half of the last 100 calls have failed, stays open for a minute, and then admits one
    /// probe with a 10 s timeout.
    fn default() -> Self {
        Config {
            error_rate_percent: 50,
            slow_rate_percent: 100,
            slow_call_ns: None,
            window: WindowKind::Count { calls: 100 },
            minimum_calls: 100,
            duration_ns: 0,
            cool_down_ns: 60 * SECOND_NS,
            probes: 1,
            probe_timeout_ns: 10_000 * MILLISECOND_NS,
            events_max: 32,
        }
    }
}

/// The maximum number of calls or buckets in a window, and of probes.
pub(super) const WINDOW_MAX: u32 = 1 << 16;

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConfigError {
    /// A threshold is not in 1..=100.
    Threshold,
    /// The window has 0 or more than 65,536 calls or buckets, or its buckets have length 0.
    Window,
    /// `minimum_calls` is 0 or exceeds the size of a count window.
    MinimumCalls,
    /// `probes` is 0 or exceeds 65,536.
    Probes,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ConfigError::Threshold => "a rate's threshold is a percentage from 1 to 100",
            ConfigError::Window => "a window holds from 1 to 65,536 calls, or buckets of some length",
            ConfigError::MinimumCalls => {
                "the minimum of calls is at least 1 and at most what the window holds"
            }
            ConfigError::Probes => "a half-open breaker lets from 1 to 65,536 probes through",
        })
    }
}

impl core::error::Error for ConfigError {}

impl Config {
    /// Validates the configuration.
    ///
    /// # Errors
    /// [`ConfigError`] for the first setting that is out of range.
    pub fn check(&self) -> Result<(), ConfigError> {
        let percent = 1..=100;
        if !percent.contains(&self.error_rate_percent) || !percent.contains(&self.slow_rate_percent) {
            return Err(ConfigError::Threshold);
        }
        let sizes = 1..=WINDOW_MAX;
        let holds = match self.window {
            WindowKind::Count { calls } if sizes.contains(&calls) => calls,
            WindowKind::Time { buckets, bucket_ns } if sizes.contains(&buckets) && bucket_ns > 0 => u32::MAX,
            WindowKind::Count { .. } | WindowKind::Time { .. } => return Err(ConfigError::Window),
        };
        if self.minimum_calls == 0 || self.minimum_calls > holds {
            return Err(ConfigError::MinimumCalls);
        }
        if !sizes.contains(&self.probes) {
            return Err(ConfigError::Probes);
        }
        Ok(())
    }
}
