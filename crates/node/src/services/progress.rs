//! Signs of progress on long work, from which deadlines count. Times are on this node's monotonic clock, and 0 means never.

use keypact_protocol::GroupId;

use super::Services;
use crate::SessionId;
use crate::progress::{Cause, round_ns};

/// Work counts as current for this many rounds after its last sign.
const RECENT_ROUNDS: u64 = 3;

impl Services<'_> {
    /// When the group's leader last had jobs, or locks of a transaction that waits for jobs.
    pub(crate) fn progress_ns(&self, group: GroupId) -> u64 {
        self.env.shared.progress.of(group).leader_ns
    }

    /// When the group's leader last had jobs.
    pub(crate) fn job_progress_ns(&self, group: GroupId) -> u64 {
        self.env.shared.progress.of(group).leader_jobs_ns
    }

    /// Whether work that showed progress at this time is probably still going on.
    pub(crate) fn is_recent(&self, progress_ns: u64) -> bool {
        progress_ns > 0 && self.now_ns() <= progress_ns + RECENT_ROUNDS * round_ns(self.options())
    }

    /// Reports long work in a local group other than its own jobs.
    pub(crate) fn note_progress(&mut self, group: GroupId, cause: Cause) {
        self.env.shared.note_progress(group, cause, self.env.context.now_ns);
    }

    /// Extends the deadlines of the connection's commands that wait behind the one that this module runs.
    pub(crate) fn note_connection_progress(&mut self, session: SessionId, at_ns: u64) {
        self.plane.router.note_progress(session, at_ns);
    }
}
