//! Decides when a silent core counts as hung.

use std::fs;
use std::time::Duration;

/// A core that is silent for this long is killed, unless it has waited for its disk meanwhile.
pub(super) const HANG_LIMIT: Duration = Duration::from_secs(20);
/// The limit in any case.
const DISK_WAIT_LIMIT: Duration = Duration::from_secs(300);
/// A shorter silence is the usual gap between heartbeats.
const SUSPICIOUS_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Watchdog {
    /// How long the present silence had lasted when the core was last seen waiting for its disk.
    excused: Duration,
}

impl Watchdog {
    pub(super) fn is_hung(&mut self, silence: Duration, waits_for_disk: impl FnOnce() -> bool) -> bool {
        if silence < SUSPICIOUS_AFTER {
            self.excused = Duration::ZERO;
        } else if waits_for_disk() {
            self.excused = silence;
        }
        silence >= (self.excused + HANG_LIMIT).min(DISK_WAIT_LIMIT)
    }
}

/// Whether the main thread of a process is in an uninterruptible wait, as for a page of its code or for swap. Only Linux tells.
pub(super) fn waits_for_disk(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:\tD"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_postpones_the_verdict_but_not_for_ever() {
        // Each step has the seconds of silence, whether the core waits for its disk, and the verdict.
        let histories: [&[(u64, bool, bool)]; 4] = [
            &[(19, false, false), (20, false, true)],
            &[(60, true, false), (79, false, false), (80, false, true)],
            &[(60, true, false), (0, false, false), (20, false, true)],
            &[(299, true, false), (300, true, true)],
        ];
        for history in histories {
            let mut watchdog = Watchdog::default();
            for &(seconds, waits, is_hung) in history {
                assert_eq!(watchdog.is_hung(Duration::from_secs(seconds), || waits), is_hung, "{history:?}");
            }
        }
    }
}
