//! Adaptive group commit: the leader briefly delays new entries, for fewer, larger messages and fewer syncs.
//!
//! Clients that were answered together tend to send their next requests together. After a commit, the leader
//! therefore expects as many new entries as it committed, and sends them once the last has arrived. Otherwise
//! the first would be sent alone and the rest one sync later. If the workload does not behave like this, the
//! leader backs off: each unsuccessful wait quadruples the number of commits skipped before the next.
//!
//! While [`Overlap`] divides the clients, each batch is followed at once by a wait for the next half.

use super::overlap::Overlap;
use crate::backoff::BatchBackoff;

/// The maximum number of entries to wait for. A batch of this size already amortizes a sync.
pub(super) const EXPECTED_MAX: u64 = 64;
/// The extra wait per expected entry, in nanoseconds: roughly its processing time on the leader and the
/// client.
const ENTRY_NS: u64 = 20_000;
/// The maximum number of commits skipped between two waits.
const SKIPS_MAX: u64 = 1 << 10;
/// The backoff counts in quarters of a commit, so that halving a short pause loses nothing to rounding.
const UNITS_PER_SKIP: u64 = 4;

/// The leader's prediction of the next batch of entries, with its backoff state.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The host has turned it off.
    is_off: bool,
    /// New entries wait until the log reaches this index; 0 if no wait is active.
    until_index: u64,
    /// The number of entries expected.
    expected: u64,
    /// The wait's deadline; `None` until the first `waits_until` after the commit.
    until_ns: Option<u64>,
    /// The number of commits to skip before the next wait.
    skips: u64,
    backoff: BatchBackoff<UNITS_PER_SKIP, { SKIPS_MAX * UNITS_PER_SKIP }>,
    overlap: Overlap,
}

impl GroupCommit {
    /// A change ends any wait, and forgets all measurements.
    #[inline]
    pub(super) fn switch(&mut self, is_on: bool) {
        if self.is_off == is_on {
            *self = GroupCommit { is_off: !is_on, ..GroupCommit::default() };
        }
    }

    /// Records that `entries` entries were committed together, and expects as many after `last_index`, unless
    /// backing off.
    pub(super) fn committed(&mut self, entries: u64, last_index: u64) {
        assert!(entries > 0 && entries <= last_index, "committed entries are in the log");
        if self.is_off {
            return;
        }
        if self.overlaps() {
            // The rest of the awaited half may be among the clients that are answered only now.
            self.until_ns = None;
            return;
        }
        if self.skips > 0 {
            self.skips -= 1;
            return;
        }
        self.expected = entries.min(EXPECTED_MAX);
        self.until_index = last_index + self.expected;
        self.until_ns = None;
    }

    /// Whether a complete batch is sent although the one before it is unanswered.
    pub(super) fn overlaps(&self) -> bool {
        self.overlap.half().is_some()
    }

    /// The number of entries that the active wait still expects.
    pub(super) fn awaited(&self, last_index: u64) -> u64 {
        self.until_index.saturating_sub(last_index)
    }

    /// The deadline until which new entries should wait, given that the log ends at `last_index`. Returns
    /// `None` if they should be sent now: no wait is active, the batch is complete, the deadline has passed,
    /// or `gather_ns` is 0.
    pub(super) fn waits_until(&mut self, last_index: u64, now_ns: u64, gather_ns: u64) -> Option<u64> {
        if self.until_index == 0 || gather_ns == 0 {
            return None;
        }
        assert!(self.skips == 0, "no wait is active during backoff");
        let wait_ns = gather_ns.saturating_add(self.expected * ENTRY_NS);
        let until_ns = *self.until_ns.get_or_insert(now_ns.saturating_add(wait_ns));
        if last_index < self.until_index && now_ns < until_ns {
            return Some(until_ns);
        }
        if last_index < self.until_index {
            self.skips = self.backoff.on_miss() / UNITS_PER_SKIP;
            self.overlap.interrupt();
        } else {
            self.backoff.on_complete_batch();
            self.overlap.on_batch(self.expected, last_index, now_ns);
        }
        assert!(self.skips <= SKIPS_MAX, "backoff is bounded");
        self.until_index = 0;
        if let Some(half) = self.overlap.half() {
            (self.expected, self.until_index, self.until_ns) = (half, last_index + half, None);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_wait_for_as_many_as_were_committed() {
        let mut group_commit = GroupCommit::default();
        assert_eq!(group_commit.waits_until(5, 0, 1_000), None, "nothing was committed yet");
        group_commit.committed(3, 5);
        assert_eq!(group_commit.waits_until(6, 100, 0), None, "a delay of 0 disables waiting");
        let until_ns = 1_100 + 3 * ENTRY_NS;
        assert_eq!(group_commit.waits_until(6, 100, 1_000), Some(until_ns));
        assert_eq!(group_commit.waits_until(7, 900, 1_000), Some(until_ns));
        assert_eq!(group_commit.waits_until(8, 950, 1_000), None, "all three have arrived");
        assert_eq!(group_commit.waits_until(9, 960, 1_000), None, "no wait until the next commit");
        group_commit.committed(1_000, 2_000);
        assert_eq!(
            group_commit.waits_until(2_000 + EXPECTED_MAX, 990, 1_000),
            None,
            "the batch size is capped"
        );
    }

    #[test]
    fn nothing_waits_while_it_is_off() {
        let mut group_commit = GroupCommit::default();
        group_commit.committed(3, 5);
        group_commit.switch(true);
        assert!(group_commit.waits_until(6, 0, 1_000).is_some(), "it was on already");
        group_commit.switch(false);
        assert_eq!(group_commit.waits_until(6, 0, 1_000), None, "the wait has ended");
        group_commit.committed(3, 8);
        assert_eq!(group_commit.waits_until(9, 0, 1_000), None, "no wait begins");
        group_commit.switch(true);
        group_commit.committed(3, 11);
        assert!(group_commit.waits_until(12, 0, 1_000).is_some());
    }

    #[test]
    fn unsuccessful_waits_back_off() {
        let mut group_commit = GroupCommit::default();
        let mut waited = 0;
        for commit in 0..10_000 {
            let now_ns = commit * 1_000_000;
            group_commit.committed(2, 2);
            if group_commit.waits_until(3, now_ns, 1_000).is_some() {
                waited += 1;
                let over_ns = now_ns + 1_000 + 2 * ENTRY_NS;
                assert_eq!(group_commit.waits_until(3, over_ns, 1_000), None, "the deadline has passed");
            }
        }
        assert!((10..=20).contains(&waited), "{waited} of 10,000");
        // Waiting soon resumes once clients arrive in batches again.
        let mut waited = 0;
        for commit in 0..2_000 {
            group_commit.committed(2, commit + 2);
            waited += u32::from(group_commit.waits_until(commit + 3, 0, 1_000).is_some());
            assert_eq!(group_commit.waits_until(commit + 4, 0, 1_000), None);
        }
        assert!(waited > 900, "{waited} of 2,000");
    }
}
