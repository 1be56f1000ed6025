//! A node's spill files, on its simulated disk. It checks that the node never waits for them on its main thread.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use keypact_data::internal::spill::{Expander, FoundFiles, SpillArea, SpillDisk};
use keypact_node::NodeOptions;
use keypact_node::internal::CheckpointLinks;
use keypact_storage::{Checkpoints, MemoryDisk, SpillFiles, StorageError};

use super::power::{Power, Step};

/// One write in so many fails once the node runs, after half of its bytes.
const WRITES_PER_FAILURE: u64 = 61;

/// Which part of a node the simulator is running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Thread {
    /// A node is recovering, or a checker is looking at it.
    Neither,
    Main,
    Worker,
}

thread_local! {
    static CURRENT: Cell<Thread> = const { Cell::new(Thread::Neither) };
    /// The writes of the running job.
    static JOB_WRITES: Cell<u64> = const { Cell::new(0) };
}

impl Thread {
    pub(super) fn run<T>(self, work: impl FnOnce() -> T) -> T {
        JOB_WRITES.set(0);
        let outer = CURRENT.replace(self);
        let result = work();
        CURRENT.set(outer);
        result
    }
}

#[derive(Debug)]
struct Files {
    files: SpillFiles<MemoryDisk>,
    writes: AtomicU64,
    power: Arc<Power>,
}

/// Gives the node a spill area if its options or its directory call for one, and returns the files of earlier boots.
pub(super) fn configure(
    options: &mut NodeOptions,
    disk: &MemoryDisk,
    power: Arc<Power>,
    seed: u64,
) -> Result<Option<FoundFiles>, StorageError> {
    // An earlier seed may have panicked on this thread.
    CURRENT.set(Thread::Neither);
    let (files, kept) = SpillFiles::open(disk.clone(), seed)?;
    let spills = options.resident_value_bytes.is_some()
        || options.resident_buffer_bytes.is_some()
        || options.spooled_part_bytes.is_some()
        || !kept.is_empty();
    let files = Files { files, writes: AtomicU64::new(seed % WRITES_PER_FAILURE), power };
    options.spill_area = spills.then(|| SpillArea::new(Box::new(files), true));
    Ok(options.spill_area.as_ref().map(|area| area.begin_start(kept, seed as u32)))
}

/// Reads every value that the checkpoints refer to. A crash must have lost none, whether or not a client would ask for it.
pub(super) fn assert_links_are_intact(checkpoints: &Checkpoints<MemoryDisk>, links: &CheckpointLinks) {
    for group in checkpoints.groups() {
        let Some((files, reader)) = links.files(group).zip(checkpoints.newest(group)) else { continue };
        let mut expander = Expander::new(Arc::clone(files), usize::MAX);
        while !expander.is_finished() {
            if let Err(error) = expander.next_chunk(&mut |index| reader.chunk(index).map(Some)) {
                panic!("the checkpoint of {group} refers to a value that a crash has lost: {error:?}");
            }
        }
    }
}

impl Files {
    /// Counts a worker's write, and returns whether it must fail.
    fn is_failure_due(&self) -> bool {
        if CURRENT.get() != Thread::Worker {
            return false;
        }
        let earlier_writes = self.writes.fetch_add(1, Relaxed);
        // A long job fails only near its start. Otherwise no attempt to reload a large replica could succeed.
        earlier_writes.is_multiple_of(WRITES_PER_FAILURE) && JOB_WRITES.get() < WRITES_PER_FAILURE
    }
}

impl SpillDisk for Files {
    fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> Result<(), String> {
        assert!(CURRENT.get() != Thread::Main, "the main thread never writes a spill file");
        JOB_WRITES.set(JOB_WRITES.get() + 1);
        self.power.before(Step::Write);
        if self.is_failure_due() {
            self.files.write(file, offset, &bytes[..bytes.len() / 2]).map_err(|error| error.to_string())?;
            return Err("no space is left".to_owned());
        }
        self.files.write(file, offset, bytes).map_err(|error| error.to_string())
    }

    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String> {
        assert!(CURRENT.get() != Thread::Main, "the main thread never reads a spill file");
        self.files.read(file, offset, into).map_err(|error| error.to_string())
    }

    fn sync(&self, file: u32, length: u64) -> Result<u64, String> {
        assert!(CURRENT.get() != Thread::Main, "the main thread never syncs a spill file");
        self.power.before(Step::Sync);
        self.files.sync(file, length).map_err(|error| error.to_string())
    }

    fn keep(&self, files: &[u32]) -> Result<(), String> {
        self.power.before(Step::Rename);
        self.files.keep(files).map_err(|error| error.to_string())
    }

    fn is_shorter(&self, file: u32, length: u64) -> bool {
        self.files.is_shorter(file, length)
    }

    fn remove(&self, file: u32) {
        self.power.before(Step::Removal);
        // Its first write may not have run.
        let _ = self.files.remove(file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_job_succeeds_when_it_is_repeated() {
        let files = Files {
            files: SpillFiles::open(MemoryDisk::new(), 1).unwrap().0,
            writes: AtomicU64::new(7),
            power: Arc::new(Power::new(MemoryDisk::new(), 0, 1)),
        };
        let job = |file| (0..3 * WRITES_PER_FAILURE).all(|at| files.write(file, 2 * at, b"ab").is_ok());
        assert_eq!([1, 2].map(|file| Thread::Worker.run(|| job(file))), [false, true]);
    }
}
