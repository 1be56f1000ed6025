//! A simulated node's worker threads. A job runs at the moment it completes, after a seeded delay, and a crash loses it.

use std::collections::BTreeMap;

use keypact_node::NodeOptions;
use keypact_node::internal::Job;
use keypact_simulator::{Counters, FaultKind, MICROSECOND_NS, MILLISECOND_NS, Random, SECOND_NS, Swarm};

use crate::node::disk::NodeDisk;

/// One job in fifty of an uneven seed takes up to this long, so that later jobs overtake it.
const STRAGGLER_NS: u64 = 20 * MILLISECOND_NS;
/// The steps of an index's build are estimated to take this long.
const LONG_NS: u64 = 8 * MILLISECOND_NS;

/// How a machine's jobs are scheduled, and how long they take. The default leaves the options alone and adds no delay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WorkerModel {
    inline_budget_ns: Option<u64>,
    workers: Option<usize>,
    job_timeout_ms: Option<u64>,
    entry_part_bytes: Option<usize>,
    /// The longest delay of an ordinary job, beyond its estimate.
    spread_ns: u64,
    straggler_ppm: u32,
    /// The further delay of a job whose estimate is at least [`LONG_NS`].
    long_delay_ns: u64,
    /// The longest stall, and the longest time between two. A stall delays one job.
    stall_max_ns: u64,
    stall_gap_ns: u64,
    /// The running time for which stalls go on. They are faults, so they end with the others.
    stalls_left_ns: u64,
}

impl WorkerModel {
    /// In half of the seeds only long commands become jobs, as on a server. In the others most or all commands do.
    pub(crate) fn draw(swarm: &Swarm, random: &mut Random) -> WorkerModel {
        let small_ns = random.pick(&[1_000, 4_000, 16_000]);
        // A replica with an overdue job leaves its chain, which then has fewer copies than a lost disk needs.
        let loses_disks = swarm.faults.has(FaultKind::DiskLost) || swarm.faults.has(FaultKind::BitRot);
        WorkerModel {
            inline_budget_ns: random.pick(&[None, None, Some(small_ns), Some(0)]),
            workers: Some(random.pick(&[1, 2, 4])),
            job_timeout_ms: random.pick(&[None, None, Some(500)]).filter(|_| !loses_disks),
            entry_part_bytes: random.pick(&[None, Some(16), Some(48)]),
            spread_ns: random.pick(&[10, 10, 100, 1_000]) * MICROSECOND_NS,
            straggler_ppm: random.pick(&[0, 20_000]),
            long_delay_ns: 0,
            // The longest exceeds every election timeout and lease.
            stall_max_ns: random.pick(&[0, 100, 600, 3_000]) * MILLISECOND_NS,
            stall_gap_ns: random.pick(&[1, 4]) * SECOND_NS,
            stalls_left_ns: swarm.safety_ns,
        }
    }

    /// An index is built in steps of 4 keys, each of which takes `step_ns`. Other jobs are punctual.
    pub(crate) fn with_slow_builds(step_ns: u64) -> WorkerModel {
        WorkerModel {
            inline_budget_ns: Some(1_000),
            workers: Some(4),
            long_delay_ns: step_ns - LONG_NS,
            ..WorkerModel::default()
        }
    }

    /// The same, with a budget that fits a single short command.
    pub(crate) fn with_inline_reads(self) -> WorkerModel {
        WorkerModel { inline_budget_ns: self.inline_budget_ns.map(|budget_ns| budget_ns.max(4_000)), ..self }
    }

    /// The same, with most commands in jobs, and a stall during about 40 % of the time.
    pub(crate) fn with_frequent_stalls(self, random: &mut Random) -> WorkerModel {
        let inline_budget_ns = Some(random.pick(&[0, 1_000, 2_000]));
        WorkerModel {
            inline_budget_ns,
            stall_max_ns: 1_500 * MILLISECOND_NS,
            stall_gap_ns: 2 * SECOND_NS,
            ..self
        }
    }

    /// The same, with hardly any time between two stalls. Short reads still run inline.
    pub(crate) fn with_constant_stalls(self, random: &mut Random) -> WorkerModel {
        WorkerModel {
            stall_gap_ns: 100 * MILLISECOND_NS,
            ..self.with_frequent_stalls(random).with_inline_reads()
        }
    }

    /// The same, with every command in a job that takes about as long as a step of a two-phase commit.
    pub(crate) fn with_slow_jobs(self) -> WorkerModel {
        WorkerModel { inline_budget_ns: Some(0), spread_ns: 2_000 * MICROSECOND_NS, ..self }
    }

    /// The same, but no job takes much longer than a millisecond beyond its estimate.
    pub(crate) fn punctual(self) -> WorkerModel {
        WorkerModel { straggler_ppm: 0, stall_max_ns: 0, ..self }
    }

    /// The same, but no job stalls or becomes overdue.
    pub(crate) fn without_stalls(self) -> WorkerModel {
        WorkerModel { stall_max_ns: 0, job_timeout_ms: None, ..self }
    }

    /// The same, but short writes fit one entry, as they do on a server.
    pub(crate) fn with_whole_entries(self) -> WorkerModel {
        WorkerModel { entry_part_bytes: None, ..self }
    }

    /// The same, but the parts of a staged write hold at least this many bytes.
    pub(crate) fn with_parts_of_at_least(self, bytes: usize) -> WorkerModel {
        WorkerModel { entry_part_bytes: self.entry_part_bytes.map(|drawn| drawn.max(bytes)), ..self }
    }

    pub(crate) fn install(self, disks: &mut [NodeDisk]) {
        for disk in disks {
            disk.workers = self;
        }
    }

    pub(crate) fn configure(&self, options: &mut NodeOptions) {
        options.inline_budget_ns = self.inline_budget_ns.unwrap_or(options.inline_budget_ns);
        options.workers = self.workers.unwrap_or(options.workers);
        options.job_timeout_ms = self.job_timeout_ms.unwrap_or(options.job_timeout_ms);
        options.entry_part_bytes = self.entry_part_bytes.unwrap_or(options.entry_part_bytes);
    }
}

/// The jobs of one incarnation. All times are on the node's monotonic clock.
pub(crate) struct Workers {
    model: WorkerModel,
    random: Random,
    /// By completion time and serial number.
    running: BTreeMap<(u64, u64), Job>,
    started: u64,
    started_ns: u64,
    next_stall_ns: u64,
    /// The end of the last job that was delayed by more than a straggler is.
    stalled_until_ns: u64,
    pub(super) coverage: Counters,
}

impl Workers {
    pub(super) fn new(model: WorkerModel, seed: u64, now_ns: u64) -> Workers {
        let mut random = Random::new(!seed);
        Workers {
            model,
            next_stall_ns: now_ns + random.below(model.stall_gap_ns + 1),
            stalled_until_ns: 0,
            random,
            running: BTreeMap::new(),
            started: 0,
            started_ns: now_ns,
            coverage: Counters::default(),
        }
    }

    /// The model for the next incarnation, if this one ends now.
    pub(super) fn remaining_model(&self, now_ns: u64) -> WorkerModel {
        let stalls_left_ns = self.model.stalls_left_ns.saturating_sub(now_ns - self.started_ns);
        WorkerModel { stalls_left_ns, ..self.model }
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn is_stalled(&self, now_ns: u64) -> bool {
        now_ns <= self.stalled_until_ns
    }

    pub(super) fn start(&mut self, job: Job, now_ns: u64) {
        let long_delay_ns = if job.cost_ns() >= LONG_NS { self.model.long_delay_ns } else { 0 };
        let delay_ns = self.draw_delay_ns(now_ns);
        let done_ns = now_ns + job.cost_ns() + long_delay_ns + delay_ns;
        if long_delay_ns + delay_ns > STRAGGLER_NS {
            self.stalled_until_ns = self.stalled_until_ns.max(done_ns);
        }
        self.started += 1;
        self.running.insert((done_ns, self.started), job);
    }

    fn draw_delay_ns(&mut self, now_ns: u64) -> u64 {
        let model = self.remaining_model(now_ns);
        let stall_max_ns = model.stall_max_ns.min(model.stalls_left_ns);
        // Not always the first job, which would mostly be one that ends an idle period.
        if stall_max_ns > 0 && now_ns >= self.next_stall_ns && self.random.chance(250_000) {
            let stall_ns = self.random.below(stall_max_ns);
            self.next_stall_ns = now_ns + stall_ns + self.random.below(model.stall_gap_ns);
            self.coverage.add("job-stalled", 1);
            return stall_ns;
        }
        let longest_ns = if self.random.chance(model.straggler_ppm) { STRAGGLER_NS } else { model.spread_ns };
        self.random.below(longest_ns + 1)
    }

    /// When the next job completes; `u64::MAX` if none is running.
    pub(super) fn next_done_ns(&self) -> u64 {
        self.running.first_key_value().map_or(u64::MAX, |((done_ns, _), _)| *done_ns)
    }

    pub(super) fn pop_done(&mut self, now_ns: u64) -> Option<Job> {
        if self.next_done_ns() > now_ns {
            return None;
        }
        let ((_, serial), job) = self.running.pop_first()?;
        self.coverage.add("job-completed", 1);
        if self.running.keys().any(|(_, other)| *other < serial) {
            self.coverage.add("job-out-of-order", 1);
        }
        Some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minimum_changes_only_smaller_parts() {
        for (drawn, expected) in [(None, None), (Some(16), Some(48)), (Some(256), Some(256))] {
            let model = WorkerModel { entry_part_bytes: drawn, ..WorkerModel::default() };
            assert_eq!(model.with_parts_of_at_least(48).entry_part_bytes, expected);
        }
    }
}
