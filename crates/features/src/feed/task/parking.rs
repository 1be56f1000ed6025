//! A task as a parked consumer or as a [shared read](crate::feed::shared_reads).

use keypact_router::Services;
use keypact_support::units::MS;

use super::{POLL_NS, Phase, Purpose, Task};
use crate::feed::cursor::Cursor;
use crate::feed::link::Link;
use crate::feed::request::{Filter, Options, Origin, Selection};

/// A shared read that has caught up asks at most once in each such period. Writes then share its questions, and shared reads get the same answers and so meet.
const ROUND_NS: u64 = 5 * MS;

/// When a shared read may ask next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    next_round_ns: u64,
    is_waiting: bool,
}

impl Pace {
    pub(super) fn resume_ns(self) -> Option<u64> {
        self.is_waiting.then_some(self.next_round_ns)
    }
}

impl Task {
    pub(in crate::feed) fn shared_read(
        cx: &Services<'_>,
        id: u64,
        selection: Selection,
        cursor: Cursor,
    ) -> Task {
        let options = Options { block_ms: Some(0), ..Options::default() };
        let task = Task::new(cx, id, Purpose::Read, selection, Origin::At(cursor), options);
        Task { pace: Some(Pace::default()), ..task }
    }

    /// Whether it is a shared read that has asked in this round, and has all that the answers told of.
    pub(super) fn must_pause(&mut self, now_ns: u64) -> bool {
        let (Some(pace), Some(merge)) = (&mut self.pace, &self.merge) else { return false };
        let is_behind = merge.plan.lanes.iter().any(|lane| lane.is_starved() || lane.wanted.is_some());
        pace.is_waiting = now_ns < pace.next_round_ns && !is_behind;
        pace.next_round_ns = (now_ns / ROUND_NS + 1) * ROUND_NS;
        pace.is_waiting
    }

    /// Stops reading if it has caught up, may wait, and has found only changes that it does not want. Returns what its shared read needs.
    pub(in crate::feed) fn park(
        &mut self,
        cx: &Services<'_>,
        link: &mut Link,
    ) -> Option<(Selection, Cursor, Filter)> {
        let merge = self.merge.as_ref().filter(|it| it.output.has_filtered && it.is_caught_up())?;
        if self.phase != Phase::Merging || self.has_changes() || self.is_block_over(cx) {
            return None;
        }
        let cursor = merge.plan.cursor();
        self.start_over(cx, link);
        Some((self.selection.clone(), cursor, self.options.filter.clone()))
    }

    /// Continues from a shared read's cursor.
    pub(in crate::feed) fn resume(&mut self, cx: &Services<'_>, link: &mut Link, cursor: Cursor) {
        self.start_over(cx, link);
        self.origin = Origin::At(cursor);
        self.progress_ns = cx.now_ns();
        self.poll_ns = cx.now_ns() + POLL_NS;
    }

    /// A shared read's cursor, and the consumers for which it has stopped there. `None` while it plans, or while a job has its merge.
    pub(in crate::feed) fn take_progress(&mut self) -> Option<(Cursor, Vec<u64>)> {
        let merge = self.merge.as_mut()?;
        self.is_dirty |= !merge.concerned.is_empty();
        Some((merge.plan.cursor(), core::mem::take(&mut merge.concerned)))
    }
}
