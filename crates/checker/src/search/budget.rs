//! Step, time and memory limits of a search.

use std::time::{Duration, Instant};

/// Why a search gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exhausted {
    Steps,
    Time,
    Memory,
}

/// The remaining allowance, shared by all searches of one check.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    pub(crate) steps: u64,
    pub(crate) deadline: Option<Instant>,
    /// The estimated memory limit of each individual search, in bytes.
    pub(crate) memory_bytes: usize,
    pub(crate) steps_spent: u64,
}

/// The clock is read only this often, because a read costs more than a step.
const STEPS_PER_CLOCK_READ: u64 = 1024;

impl Budget {
    pub(super) fn step(&mut self) -> Result<(), Exhausted> {
        if self.steps == 0 {
            return Err(Exhausted::Steps);
        }
        self.steps -= 1;
        self.steps_spent += 1;
        if self.steps_spent.is_multiple_of(STEPS_PER_CLOCK_READ) {
            self.check_deadline()?;
        }
        Ok(())
    }

    pub(crate) fn check_deadline(&self) -> Result<(), Exhausted> {
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(Exhausted::Time),
            _ => Ok(()),
        }
    }

    /// A budget for one phase of explaining a known violation, in proportion to the key's operations. It is independent of what the
    /// verdict took, and continues this one's count of steps.
    pub(crate) fn to_explain(&self, operations: usize) -> Budget {
        const TIME: Duration = Duration::from_secs(2);
        let steps = (50_000 + 500 * operations as u64).min(10_000_000);
        let deadline = self.deadline.and_then(|_| Instant::now().checked_add(TIME));
        Budget { steps, deadline, memory_bytes: self.memory_bytes, steps_spent: self.steps_spent }
    }

    /// Runs `search` with at most `steps` of this budget, keeping the remainder.
    pub(crate) fn within<T>(&mut self, steps: u64, search: impl FnOnce(&mut Budget) -> T) -> T {
        let granted = steps.min(self.steps);
        let kept = self.steps - granted;
        self.steps = granted;
        let result = search(self);
        self.steps += kept;
        result
    }
}
