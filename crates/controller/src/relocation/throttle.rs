//! Decides when a copy has caught up with its source's writers, and how much to slow them until it does.

use crate::controller::MILLISECOND_NS;

/// How often the backlog is compared with the one before.
const REVIEW_NS: u64 = 250 * MILLISECOND_NS;
/// A backlog must shrink by this fraction in that time.
const SHRINK_DIVISOR: u64 = 50;
/// Writers pause for a time in this range, which doubles until the backlog shrinks.
pub(crate) const PAUSE_NS_MAX: u64 = 64 * MILLISECOND_NS;
const PAUSE_NS_MIN: u64 = 4 * MILLISECOND_NS;
/// They run for this long between pauses.
const GAP_NS: u64 = 8 * MILLISECOND_NS;
/// A copy counts as caught up until its backlog is this multiple of the limit.
const HYSTERESIS: u64 = 4;
/// Writers are never slowed for a backlog of this size.
pub(super) const BACKLOG_BYTES_MIN: u64 = 8 << 10;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    is_caught_up: bool,
    /// The time, backlog and imported bytes of the last review.
    reviewed: Option<(u64, u64, u64)>,
    pause_ns: u64,
    next_pause_ns: u64,
    /// The copy has waited for the allowance since the last review, so it could be faster without slowing anyone.
    has_yielded: bool,
    /// The backlog at the start of the current fence.
    fenced_backlog: Option<u64>,
    /// How much backlog the copy removed during the last fence, if that was lifted before the copy could finish.
    fence_capacity: Option<u64>,
}

impl Throttle {
    pub(super) fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    pub(super) fn is_slowing(&self) -> bool {
        self.pause_ns > 0
    }

    pub(super) fn note_yield(&mut self) {
        self.has_yielded = true;
    }

    /// Learns how much backlog a fence can take. Over a slow link, that is far less than the limit at which one begins.
    pub(super) fn follow_fence(&mut self, is_fenced: bool, backlog: u64) {
        if is_fenced {
            self.fenced_backlog.get_or_insert(backlog);
        } else if let Some(first) = self.fenced_backlog.take() {
            let was_too_slow = (BACKLOG_BYTES_MIN..first).contains(&backlog);
            self.fence_capacity = was_too_slow.then(|| (first - backlog).max(BACKLOG_BYTES_MIN));
        }
    }

    /// Takes the figures of a copy after its first pass. Returns a pause that is to begin now.
    pub(super) fn observe(&mut self, now_ns: u64, backlog: u64, limit: u64, imported: u64) -> Option<u64> {
        self.is_caught_up = backlog <= limit * if self.is_caught_up { HYSTERESIS } else { 1 };
        let (at_ns, earlier_backlog, earlier_imported) =
            *self.reviewed.get_or_insert((now_ns, backlog, imported));
        if now_ns >= at_ns + REVIEW_NS {
            self.reviewed = Some((now_ns, backlog, imported));
            // The capacity does not delay the next fence, which may last longer, because pauses cannot slow every writer enough.
            let is_behind = !self.is_caught_up || self.fence_capacity.is_some();
            let may_slow = is_behind && !self.has_yielded;
            self.has_yielded = false;
            if imported == earlier_imported {
                // A target is unavailable, which slower writers would not cure.
                self.pause_ns = 0;
            } else if backlog <= self.fence_capacity.unwrap_or(limit).min(limit) {
                self.pause_ns = Some(self.pause_ns / 2).filter(|half| *half >= PAUSE_NS_MIN).unwrap_or(0);
            } else if may_slow && backlog > earlier_backlog - earlier_backlog / SHRINK_DIVISOR {
                self.pause_ns = (self.pause_ns * 2).clamp(PAUSE_NS_MIN, PAUSE_NS_MAX);
            }
        }
        (self.is_slowing() && now_ns >= self.next_pause_ns).then(|| {
            self.next_pause_ns = now_ns + self.pause_ns + GAP_NS;
            self.pause_ns
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs writers and a copy at these bytes per millisecond. Returns when the copy caught up, and how long writers paused.
    fn run(written: u64, copied: u64) -> (Option<u64>, u64) {
        let mut throttle = Throttle::default();
        let mut backlog = 100_000;
        let mut imported = 0;
        let mut paused_until = 0;
        let mut paused_ms = 0;
        for now_ms in 0..20_000 {
            let now_ns = now_ms * MILLISECOND_NS;
            paused_ms += u64::from(now_ns < paused_until);
            backlog += if now_ns < paused_until { 0 } else { written };
            backlog = backlog.saturating_sub(copied);
            imported += copied;
            if let Some(pause_ns) = throttle.observe(now_ns, backlog, 1_000, imported) {
                paused_until = now_ns + pause_ns;
            }
            if throttle.is_caught_up() {
                return (Some(now_ms), paused_ms);
            }
        }
        (None, paused_ms)
    }

    #[test]
    fn writers_are_slowed_only_if_that_lets_the_copy_catch_up() {
        assert!(matches!(run(50, 100), (Some(_), 0)));
        assert!(matches!(run(400, 100), (Some(_), 1..)));
        assert_eq!(run(400, 0), (None, 0));
    }

    /// Found by `swarm`: each fence held the clients twice as long as the last, and none was long enough.
    #[test]
    fn writers_are_slowed_after_a_fence_that_was_too_short_for_the_backlog() {
        let is_slowing = |after_fence: u64, later: u64| {
            let mut throttle = Throttle::default();
            throttle.follow_fence(true, 100_000);
            throttle.follow_fence(false, after_fence);
            for review in 0..3 {
                throttle.observe(review * REVIEW_NS, later, 256_000, review);
            }
            assert!(throttle.is_caught_up());
            throttle.is_slowing()
        };
        assert!(is_slowing(85_000, 90_000));
        assert!(!is_slowing(85_000, 15_000), "the next fence can take this backlog");
        assert!(!is_slowing(0, 90_000), "the fence waited for something else");
        assert!(!is_slowing(100_000, 90_000), "a target was unavailable");
    }
}
