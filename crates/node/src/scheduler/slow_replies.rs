//! Measures the rate at which a long queue drains. A stall ends in one burst of slow replies, whereas a queue keeps producing them.

use keypact_support::units::MS;

/// A reply is slow from this latency on.
pub(super) const SLOW_NS: u64 = 250 * MS;
/// A measurement lasts from one slow reply to the first that arrives this much later.
const PERIOD_NS: u64 = 200 * MS;

#[derive(Default, Debug)]
pub(super) struct SlowReplies {
    /// Whether one has arrived since the last call of [`SlowReplies::measure`].
    has_recent: bool,
    period_start_ns: Option<u64>,
    /// The weight of all replies since then. Fast ones count too, or one distant partition would look like a queue of the whole tenant.
    answered: u32,
}

impl SlowReplies {
    #[inline]
    pub(super) fn count(&mut self, weight: u32, latency_ns: Option<u64>) {
        self.has_recent |= latency_ns >= Some(SLOW_NS);
        self.answered = self.answered.saturating_add(weight);
    }

    /// Returns the weight that was answered in a period, if one has just ended.
    pub(super) fn measure(&mut self, now_ns: u64) -> Option<u32> {
        let elapsed_ns = self.period_start_ns.map_or(u64::MAX, |start_ns| now_ns.saturating_sub(start_ns));
        if !core::mem::take(&mut self.has_recent) || elapsed_ns < PERIOD_NS {
            return None;
        }
        self.period_start_ns = Some(now_ns);
        let answered = core::mem::take(&mut self.answered);
        (elapsed_ns < 2 * PERIOD_NS).then_some(answered)
    }
}
