//! Frees the keys of a relocation's sources at a limited rate (`docs/decisions/0098-background-work-yields.md`).
//!
//! All nodes drop a source at the same moment. Freeing it at once occupies a core of each for seconds, and a virtual machine that returns
//! so much memory to its host can stall its disk for hundreds of milliseconds.

use std::collections::VecDeque;

use keypact_data::internal::RetiredTable;
use keypact_support::units::MS;

use crate::jobs::{Jobs, Lane, Output, Owner};
use crate::timers::{TimerKey, Timers};

/// Smaller partitions are freed at once.
pub const RETIRED_BYTES_MIN: u64 = 16 << 20;
/// The pause between two jobs.
const PAUSE_NS: u64 = 50 * MS;
/// A job frees this much, or this fraction of the largest backlog if that is more.
const STEP_BYTES: u64 = 1_280 << 10;
const BACKLOG_DIVISOR: u64 = 2_000;

/// At most one table is with a job.
#[derive(Debug, Default)]
pub struct RetiredTables {
    waiting: VecDeque<RetiredTable>,
    /// The original size of the table that a job has.
    lent_bytes: Option<u64>,
    /// The largest backlog since there was none.
    peak_bytes: u64,
}

impl RetiredTables {
    /// The original size of all tables that are not completely freed.
    pub fn backlog_bytes(&self) -> u64 {
        self.waiting.iter().map(RetiredTable::memory_bytes).chain(self.lent_bytes).sum()
    }

    pub fn push(&mut self, table: RetiredTable, timers: &mut Timers, now_ns: u64) {
        self.waiting.push_back(table);
        self.peak_bytes = self.peak_bytes.max(self.backlog_bytes());
        timers.set_no_later(TimerKey::RetiredTables, now_ns);
    }

    /// Starts the next job. If the node `needs_memory`, everything is freed without pauses.
    pub(crate) fn on_timer(&mut self, needs_memory: bool, jobs: &mut Jobs) {
        if needs_memory {
            self.waiting.drain(..).for_each(|table| jobs.discard(table));
        }
        if self.backlog_bytes() == 0 {
            self.peak_bytes = 0;
        } else if self.lent_bytes.is_none()
            && let Some(table) = self.waiting.pop_front()
        {
            let bytes = STEP_BYTES.max(self.peak_bytes / BACKLOG_DIVISOR);
            self.lent_bytes = Some(table.memory_bytes());
            jobs.submit(Owner::RetiredTables, Lane::Freeing, 0, move || table.free(bytes));
        }
    }

    pub fn on_job_done(&mut self, output: Output, timers: &mut Timers, now_ns: u64) {
        assert!(self.lent_bytes.is_some(), "a job had a table");
        self.lent_bytes = None;
        if let Some(rest) = output.take::<Option<RetiredTable>>() {
            self.waiting.push_front(rest);
        }
        timers.set_no_later(TimerKey::RetiredTables, now_ns + PAUSE_NS);
    }
}
