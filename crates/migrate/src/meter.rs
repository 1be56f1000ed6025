//! How much of a source has been read, for lines of progress.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::host::Instant;

const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Counts a file's bytes or a server's keys. Its clones share the counts.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<Counts>);

#[derive(Default)]
struct Counts {
    done: AtomicU64,
    total: AtomicU64,
}

impl Meter {
    /// Adds to the total.
    pub(super) fn expect(&self, amount: u64) {
        self.0.total.fetch_add(amount, Relaxed);
    }

    pub(super) fn advance(&self, amount: u64) {
        self.0.done.fetch_add(amount, Relaxed);
    }

    pub(super) fn remaining(&self) -> u64 {
        self.0.total.load(Relaxed).saturating_sub(self.0.done.load(Relaxed))
    }

    /// `None` without a total. Never 100, because a running source can grow and a scan can repeat keys.
    pub(super) fn percent(&self) -> Option<u64> {
        let percent = self.0.done.load(Relaxed).saturating_mul(100).checked_div(self.0.total.load(Relaxed));
        percent.map(|percent| percent.min(99))
    }
}

/// The start of a line of progress: `37%: `, or nothing.
pub(super) fn lead(percent: Option<u64>) -> String {
    percent.map(|percent| format!("{percent}%: ")).unwrap_or_default()
}

/// Spaces lines of progress. Short work gets none.
pub(super) struct Pace(Instant);

impl Pace {
    pub(super) fn new() -> Pace {
        Pace(Instant::now())
    }

    pub(super) fn is_due(&mut self) -> bool {
        let is_due = self.0.elapsed() >= LINE_INTERVAL;
        if is_due {
            self.0 = Instant::now();
        }
        is_due
    }
}

/// A reader, and a function that gets the length of each read.
pub(super) struct Observed<R, F>(pub(super) R, pub(super) F);

impl<R: Read, F: FnMut(u64)> Read for Observed<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|length| (self.1)(*length as u64))
    }
}
