//! The backoff of those who delay work to gather a batch: Raft's group commit, and the rounds of a node's
//! front end.

/// How long gathering pauses after a wait that ended before its batch was complete.
///
/// Each such miss quadruples the pause, within `MIN..=MAX`, and each complete batch halves it. So a workload
/// that does not arrive in batches rarely pays for a wait. The caller chooses the unit.
#[derive(Debug, Default)]
pub struct BatchBackoff<const MIN: u64, const MAX: u64> {
    /// The last pause, halved for each complete batch since. It may be below `MIN`.
    pause: u64,
}

impl<const MIN: u64, const MAX: u64> BatchBackoff<MIN, MAX> {
    /// Records a wait that ended in vain, and returns the pause before the next one.
    #[inline]
    pub fn on_miss(&mut self) -> u64 {
        self.pause = self.pause.saturating_mul(4).clamp(MIN, MAX);
        self.pause
    }

    /// Records a wait that got its whole batch.
    #[inline]
    pub fn on_complete_batch(&mut self) {
        self.pause /= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_miss_quadruples_the_pause_and_a_complete_batch_halves_it() {
        let mut backoff = BatchBackoff::<10, 1_000>::default();
        // The complete batches before a miss, and the pause after it.
        let steps =
            [(0, 10), (0, 40), (0, 160), (0, 640), (0, 1_000), (2, 1_000), (3, 500), (3, 248), (9, 10)];
        for (step, (batches, pause)) in steps.into_iter().enumerate() {
            for _ in 0..batches {
                backoff.on_complete_batch();
            }
            assert_eq!(backoff.on_miss(), pause, "step {step}");
        }
    }
}
