//! Work that a node hands to its driver, to be run outside the thread that handles events.

use core::fmt;

/// Identifies a [`Job`] within one boot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct JobId(pub(crate) u64);

impl JobId {
    /// Later jobs have higher numbers.
    #[doc(hidden)]
    #[must_use]
    pub fn number(self) -> u64 {
        self.0
    }
}

/// A computation that owns its inputs and uses no files but spill files. It may run on any thread, at any later time.
pub struct Job {
    pub id: JobId,
    pub(crate) cost_ns: u64,
    pub(crate) work: Box<dyn FnOnce() + Send>,
}

impl Job {
    /// The estimated running time.
    #[must_use]
    pub fn cost_ns(&self) -> u64 {
        self.cost_ns
    }

    /// Does the work. Give the result to the node as `Event::JobDone`.
    #[must_use]
    pub fn run(self) -> JobId {
        (self.work)();
        self.id
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Job({}, about {} ns)", self.id.0, self.cost_ns)
    }
}
