//! Notices that the process has stood still, so that the frames which it reads next may have waited in its sockets for all that time.

use keypact_protocol::Context;
use keypact_support::units::MS;

/// A round of pings that is later than this shows a pause.
const PAUSE_MS: u64 = 1_000;
/// The running time after a pause in which the node reads its old control frames.
const READING_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub struct Backlog {
    /// The node's own clocks when the next round is due.
    due: Option<Context>,
    /// What is left of [`READING_MS`]. Only rounds reduce it, so a further stall does not count as running time.
    remaining_ms: u64,
}

impl Backlog {
    /// Records a round of pings at this reading of the node's own clocks.
    pub fn record_round(&mut self, own: Context, interval_ns: u64) {
        let interval_ms = interval_ns.div_ceil(MS);
        self.remaining_ms = if self.is_round_overdue(own) {
            READING_MS
        } else {
            self.remaining_ms.saturating_sub(interval_ms)
        };
        self.due = Some(Context {
            now_ns: own.now_ns + interval_ns,
            wall_ms: own.wall_ms.saturating_add(interval_ms),
        });
    }

    /// Whether a frame that is read now may be as old as a pause. Such frames can come before the late round.
    pub fn may_have_old_frames(&self, own: Context) -> bool {
        self.remaining_ms > 0 || self.is_round_overdue(own)
    }

    /// Only the wall clock shows that the machine was suspended.
    fn is_round_overdue(&self, own: Context) -> bool {
        self.due.is_some_and(|due| {
            own.now_ns.saturating_sub(due.now_ns) > PAUSE_MS * MS
                || own.wall_ms.saturating_sub(due.wall_ms) > PAUSE_MS
        })
    }
}
