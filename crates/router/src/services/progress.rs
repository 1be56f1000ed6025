//! Signs of progress on long work, from which deadlines count. Times are on this node's monotonic clock, and 0 means never.

use keypact_protocol::GroupId;
use keypact_shared::jobs::progress::{Cause, Times, round_ns};

use super::Services;

/// Work counts as current for this many rounds after its last sign.
const RECENT_ROUNDS: u64 = 3;

impl Services<'_> {
    pub fn progress(&self, group: GroupId) -> Times {
        self.env.shared.progress.of(group)
    }

    /// Whether work that showed progress at this time is probably still going on.
    pub fn is_recent(&self, progress_ns: u64) -> bool {
        progress_ns > 0 && self.now_ns() <= progress_ns + RECENT_ROUNDS * round_ns(self.options())
    }

    /// Reports long work in a local group other than its own jobs.
    pub fn note_progress(&mut self, group: GroupId, cause: Cause) {
        self.env.shared.note_progress(group, cause, self.env.context.now_ns);
    }
}
