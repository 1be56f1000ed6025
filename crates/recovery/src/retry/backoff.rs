//! Backoff delays and jitter.

use crate::plant::{Plant, planted};

/// How a backoff delay is randomized, so that clients that failed together do not retry together.
///
/// Below, `exponential` is `min(max, base * 2^attempt)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Jitter {
    /// The delay is `exponential + random(0, jitter_ns)`, so it can exceed the cap.
    Added {
        /// The largest random addition, in nanoseconds. 0 disables jitter.
        jitter_ns: u64,
    },
    /// The delay is `random(0, exponential)`. This spreads retries best, but one may follow immediately.
    Full,
    /// The delay is `exponential / 2 + random(0, exponential / 2)`.
    Equal,
    /// The delay is `min(max, random(base, 3 * previous))`: it grows from the previous delay, not the attempt
    /// number.
    Decorrelated,
}

/// Returns `min(max_ns, base_ns * 2^attempt)`, without overflow for any `attempt`.
#[must_use]
#[inline]
pub fn capped_exponential(base_ns: u64, max_ns: u64, attempt: u32) -> u64 {
    if planted(Plant::OverflowAtAttempt64) {
        return base_ns.wrapping_shl(attempt).min(max_ns);
    }
    if base_ns == 0 {
        return 0;
    }
    // A shift by more than the leading zeros would overflow.
    if attempt > base_ns.leading_zeros() {
        return max_ns;
    }
    let exponential_ns = base_ns << attempt;
    assert!(exponential_ns >> attempt == base_ns, "no bit was lost");
    assert!(attempt == 0 || exponential_ns > base_ns, "the delay grows with each attempt");
    exponential_ns.min(max_ns)
}

/// Scales 64 uniformly random bits to a number in `low..=high`.
///
/// # Panics
/// If `high < low`.
#[must_use]
#[inline]
pub fn draw(low: u64, high: u64, random: u64) -> u64 {
    assert!(low <= high, "low must not exceed high");
    let span = u128::from(high - low) + 1;
    let drawn = low + ((u128::from(random) * span) >> 64) as u64;
    assert!((low..=high).contains(&drawn), "the result is within the inclusive range");
    drawn
}

/// Returns the delay before retry `attempt`, counted from 0. `previous_ns` is the preceding delay, initially
/// the base.
pub(super) fn wait_ns(
    jitter: Jitter,
    base_ns: u64,
    max_ns: u64,
    attempt: u32,
    previous_ns: u64,
    random: u64,
) -> u64 {
    let exponential_ns = capped_exponential(base_ns, max_ns, attempt);
    assert!(exponential_ns <= max_ns, "the delay is capped");
    match jitter {
        Jitter::Added { jitter_ns } => exponential_ns.saturating_add(draw(0, jitter_ns, random)),
        Jitter::Full => draw(0, exponential_ns, random),
        Jitter::Equal => {
            let half_ns = exponential_ns / 2;
            let wait_ns = exponential_ns - half_ns + draw(0, half_ns, random);
            assert!(
                (half_ns..=exponential_ns).contains(&wait_ns),
                "equal jitter keeps at least half of the delay"
            );
            wait_ns
        }
        Jitter::Decorrelated => {
            let top_ns = previous_ns.saturating_mul(3).max(base_ns);
            assert!(top_ns >= base_ns, "the range does not shrink below the base");
            draw(base_ns, top_ns, random).min(max_ns)
        }
    }
}
