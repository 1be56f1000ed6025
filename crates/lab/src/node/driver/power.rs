//! Cuts a machine's power at a chosen step of writing, keeping or deleting a spill file, which a random crash would seldom hit.

use std::sync::{Mutex, MutexGuard, PoisonError};

use keypact_simulator::Random;
use keypact_storage::MemoryDisk;

use crate::node::disk::WALL_START_MS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// That of a spill or a compaction.
    Write,
    /// The next two come before a checkpoint is finished.
    Sync,
    Rename,
    /// It follows a compaction or the replacement of a checkpoint.
    Removal,
}

/// The coverage counter of each step, in the order of their declaration.
pub(crate) const COUNTERS: [&str; 4] = [
    "power-lost-in-spill-write",
    "power-lost-in-spill-sync",
    "power-lost-in-spill-rename",
    "power-lost-in-spill-removal",
];

#[derive(Debug)]
struct Plan {
    step: Step,
    /// So many of those steps succeed first.
    steps_before: u64,
    /// So many more changes reach the disk once the step has begun.
    changes: u64,
    /// The plan is given up at this Unix time.
    until_ms: u64,
    /// It is not set while the node starts.
    is_armed: bool,
    has_failed: bool,
}

/// The power supply during one boot.
#[derive(Debug)]
pub(super) struct Power {
    disk: MemoryDisk,
    plan: Mutex<Plan>,
}

impl Power {
    /// The power can fail in the first `lasting_ms` of the run.
    pub(super) fn new(disk: MemoryDisk, lasting_ms: u64, seed: u64) -> Power {
        let mut random = Random::new(seed);
        let step = random.pick(&[Step::Write, Step::Sync, Step::Rename, Step::Removal]);
        let plan = Plan {
            step,
            steps_before: random.below(if step == Step::Write { 200 } else { 12 }),
            changes: random.below(3),
            until_ms: if lasting_ms == 0 { 0 } else { WALL_START_MS + lasting_ms },
            is_armed: false,
            has_failed: false,
        };
        Power { disk, plan: Mutex::new(plan) }
    }

    fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn before(&self, step: Step) {
        let mut plan = self.plan();
        if !plan.is_armed || plan.has_failed || plan.step != step {
            return;
        }
        if plan.steps_before > 0 {
            plan.steps_before -= 1;
        } else {
            plan.has_failed = true;
            self.disk.clone().stop_after(plan.changes);
        }
    }

    /// Call it after each batch.
    pub(super) fn follow_time(&self, wall_ms: u64) {
        let mut plan = self.plan();
        plan.is_armed = wall_ms < plan.until_ms;
    }

    /// The counter of the step at which the power has failed, if it has. The process must then crash.
    pub(super) fn failure(&self) -> Option<&'static str> {
        let plan = self.plan();
        plan.has_failed.then_some(COUNTERS[plan.step as usize])
    }
}
