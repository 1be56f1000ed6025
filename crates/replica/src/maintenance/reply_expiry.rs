//! Decides when the replies that a partition keeps for resent commands may expire.
//!
//! A router resends a command only within its timeout of a moment when it was not yet applied, by its monotonic clock.
//! So the leader notes the latest reply, and waits that long by its own monotonic clock. Wall clocks play no part.

use keypact_support::units::MS;

/// A late timer counts as one step only, because resends may be waiting in the sockets of a process that was paused.
const STEP_MS: u64 = 5_000;

#[derive(Debug)]
struct Countdown {
    /// In another term, a serial number may belong to a later reply.
    term: u64,
    through: u64,
    left_ms: u64,
    step_ends_ns: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ReplyExpiry(Option<Countdown>);

impl ReplyExpiry {
    /// Takes the partition's `kept_replies`, and returns when to call it next.
    #[inline]
    pub(crate) fn advance(&mut self, kept: Option<(u64, u64)>, term: u64, now_ns: u64) -> Option<u64> {
        self.0.take_if(|countdown| kept.is_none() || countdown.term != term);
        let (through, left_ms) = kept?;
        let step_ends_ns = now_ns + STEP_MS * MS;
        let countdown = self.0.get_or_insert(Countdown { term, through, left_ms, step_ends_ns });
        if now_ns >= countdown.step_ends_ns {
            countdown.left_ms = countdown.left_ms.saturating_sub(STEP_MS);
            countdown.step_ends_ns = step_ends_ns;
        }
        Some(countdown.step_ends_ns)
    }

    /// The serial number up to which replies may now expire.
    #[inline]
    pub(crate) fn take_due(&mut self) -> Option<u64> {
        self.0.take_if(|countdown| countdown.left_ms == 0).map(|countdown| countdown.through)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row is a time in seconds, a term, the latest serial number, and what is then due.
    fn check(rows: &[(u64, u64, u64, Option<u64>)]) {
        let mut expiry = ReplyExpiry::default();
        for &(seconds, term, latest, due) in rows {
            expiry.advance(Some((latest, 10_000)), term, seconds * 1000 * MS);
            assert_eq!(expiry.take_due(), due, "at {seconds} s");
        }
    }

    #[test]
    fn only_the_replies_from_before_the_wait_expire() {
        check(&[(0, 1, 7, None), (5, 1, 8, None), (9, 1, 9, None), (10, 1, 9, Some(7)), (11, 1, 9, None)]);
    }

    #[test]
    fn a_pause_counts_as_one_step() {
        check(&[(0, 1, 7, None), (600, 1, 7, None), (604, 1, 7, None), (605, 1, 7, Some(7))]);
    }

    #[test]
    fn a_new_term_restarts_the_wait() {
        check(&[(0, 1, 7, None), (5, 1, 7, None), (10, 3, 5, None), (15, 3, 5, None), (20, 3, 6, Some(5))]);
    }
}
