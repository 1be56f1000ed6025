//! Writes one partition's runs to spill files, and moves them out of files that are mostly unused.
//!
//! Each run owns an *extent* of a *segment*, which is one file. A segment is deleted with its last extent, so removing items reads nothing,
//! and the files of a queue disappear in the order in which they were written.

use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{Place, Run, encoding};
use crate::disk::SpillArea;
use crate::disk::area::File;
use crate::disk::lock::{Lock, lock};

/// One write, or one step of a compaction, has about this size.
const WRITE_BYTES: usize = 2 << 20;

/// One partition's runs, and their files.
pub(crate) struct RunFiles {
    area: SpillArea,
    /// The runs that wait to be written, oldest first.
    unwritten: Lock<VecDeque<Weak<Run>>>,
    /// The segment that is being appended to. Its lock is held during a write, so the main thread never takes it.
    open: Lock<Weak<Segment>>,
    totals: Arc<Totals>,
    unwritten_bytes: AtomicU64,
    stub_bytes: AtomicU64,
    /// The reads that entries have waited for since the node last asked, and their size.
    blocking_reads: [AtomicU64; 2],
}

/// What the segments keep up to date.
#[derive(Default)]
struct Totals {
    /// By the id of the file.
    segments: Lock<BTreeMap<u32, Weak<Segment>>>,
    file_bytes: AtomicU64,
    live_bytes: AtomicU64,
}

struct Segment {
    file: Arc<File>,
    totals: Arc<Totals>,
    bytes: AtomicU64,
    live_bytes: AtomicU64,
    /// The runs that were written to it, and that no compaction has moved.
    runs: Lock<VecDeque<Weak<Run>>>,
}

impl Drop for Segment {
    fn drop(&mut self) {
        lock(&self.totals.segments).remove(&self.file.id);
        self.totals.file_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
    }
}

/// Where some bytes are. It keeps their file.
#[derive(Clone)]
pub(super) struct Address {
    segment: Arc<Segment>,
    offset: u64,
    length: usize,
    checksum: u64,
}

impl Address {
    /// It blocks, and returns `None` after a failure.
    pub(super) fn read(&self) -> Option<Bytes> {
        self.segment.file.read_checked(self.offset, self.length, self.checksum)
    }
}

/// An address whose bytes count as live.
pub(super) struct Extent(Address);

impl Extent {
    fn new(address: Address) -> Extent {
        for live_bytes in [&address.segment.live_bytes, &address.segment.totals.live_bytes] {
            live_bytes.fetch_add(address.length as u64, Relaxed);
        }
        Extent(address)
    }

    pub(super) fn address(&self) -> Address {
        self.0.clone()
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        let Address { segment, length, .. } = &self.0;
        for live_bytes in [&segment.live_bytes, &segment.totals.live_bytes] {
            live_bytes.fetch_sub(*length as u64, Relaxed);
        }
    }
}

/// The runs of one write, each with the end of its bytes.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    runs: Vec<(Arc<Run>, usize)>,
}

impl Batch {
    /// Takes runs from a queue until it is full. Returns `None` if a read has failed.
    fn take_from(queue: &Lock<VecDeque<Weak<Run>>>) -> Option<Batch> {
        let mut batch = Batch::default();
        while batch.bytes.len() < WRITE_BYTES {
            let Some(next) = lock(queue).pop_front() else { break };
            let Some(run) = next.upgrade() else { continue };
            // The main thread needs the run's lock, so the work is done without it.
            let (pages, address) = match &lock(&run.state).place {
                Place::Memory(pages) => (Some(Arc::clone(pages)), None),
                Place::Disk(extent) => (None, Some(extent.address())),
            };
            if let Some(pages) = pages {
                encoding::encode(&pages, &mut batch.bytes);
            }
            if let Some(address) = address {
                batch.bytes.extend_from_slice(&address.read()?);
            }
            batch.runs.push((run, batch.bytes.len()));
        }
        Some(batch)
    }

    fn return_to(self, queue: &Lock<VecDeque<Weak<Run>>>) {
        let mut queue = lock(queue);
        self.runs.iter().rev().for_each(|(run, _)| queue.push_front(Arc::downgrade(run)));
    }
}

impl RunFiles {
    pub(crate) fn new(area: SpillArea) -> Arc<RunFiles> {
        Arc::new(RunFiles {
            area,
            unwritten: Lock::default(),
            open: Lock::default(),
            totals: Arc::default(),
            unwritten_bytes: AtomicU64::new(0),
            stub_bytes: AtomicU64::new(0),
            blocking_reads: Default::default(),
        })
    }

    #[inline]
    pub(crate) fn area(&self) -> &SpillArea {
        &self.area
    }

    /// The memory that writing all runs would free.
    #[inline]
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Relaxed)
    }

    /// The memory that the runs take when all are on disk.
    #[inline]
    pub(crate) fn stub_bytes(&self) -> u64 {
        self.stub_bytes.load(Relaxed)
    }

    /// The number and the size of the reads that entries have waited for since the last call.
    pub(crate) fn take_blocking_reads(&self) -> [u64; 2] {
        self.blocking_reads.each_ref().map(|counter| counter.swap(0, Relaxed))
    }

    pub(super) fn count_blocking_read(&self, bytes: u64) {
        self.blocking_reads[0].fetch_add(1, Relaxed);
        self.blocking_reads[1].fetch_add(bytes, Relaxed);
    }

    pub(super) fn add(&self, run: &Arc<Run>) {
        self.stub_bytes.fetch_add(run.stub_bytes(), Relaxed);
        self.unwritten_bytes.fetch_add(run.memory_bytes - run.stub_bytes(), Relaxed);
        lock(&self.unwritten).push_back(Arc::downgrade(run));
    }

    pub(super) fn remove(&self, run: &Run, is_unwritten: bool) {
        self.stub_bytes.fetch_sub(run.stub_bytes(), Relaxed);
        if is_unwritten {
            self.unwritten_bytes.fetch_sub(run.memory_bytes - run.stub_bytes(), Relaxed);
        }
    }

    /// Whether some run waits to be written.
    pub(crate) fn has_unwritten(&self) -> bool {
        !lock(&self.unwritten).is_empty()
    }

    /// Writes the runs that wait for that, and frees their pages. It blocks.
    ///
    /// # Errors
    /// The text of a failed write, whose runs stay in memory.
    pub(crate) fn write(&self) -> Result<(), String> {
        let mut open = lock(&self.open);
        while self.write_from(&self.unwritten, &mut open)? {}
        Ok(())
    }

    /// Whether over `1 / divisor` of the files' space is unused.
    pub(crate) fn is_wasteful(&self, divisor: u64) -> bool {
        let total = self.totals.file_bytes.load(Relaxed);
        total.saturating_sub(self.totals.live_bytes.load(Relaxed))
            > (total / divisor).max(self.area.file_bytes_min())
    }

    /// Moves some runs out of the sparsest file. It blocks.
    ///
    /// # Errors
    /// The text of a failed write, whose runs stay where they are.
    pub(crate) fn compact(&self) -> Result<(), String> {
        let mut open = lock(&self.open);
        // Dropping a segment takes the lock of the list.
        let listed: Vec<Weak<Segment>> = lock(&self.totals.segments).values().cloned().collect();
        let used_share = |segment: &Arc<Segment>| {
            (segment.live_bytes.load(Relaxed) << 10) / segment.bytes.load(Relaxed).max(1)
        };
        let Some(sparsest) = listed.iter().filter_map(Weak::upgrade).min_by_key(used_share) else {
            return Ok(());
        };
        if open.as_ptr() == Arc::as_ptr(&sparsest) {
            *open = Weak::new();
        }
        self.write_from(&sparsest.runs, &mut open).map(drop)
    }

    /// Writes the next runs of a queue. Returns whether there were any.
    fn write_from(
        &self,
        queue: &Lock<VecDeque<Weak<Run>>>,
        open: &mut Weak<Segment>,
    ) -> Result<bool, String> {
        let Some(batch) = Batch::take_from(queue).filter(|batch| !batch.runs.is_empty()) else {
            return Ok(false);
        };
        // After a failure, the next write begins another file.
        let segment = self.writable_segment(&core::mem::take(open));
        let offset = segment.bytes.load(Relaxed);
        if let Err(error) = segment.file.append(offset, &batch.bytes) {
            batch.return_to(queue);
            return Err(error);
        }
        *open = Arc::downgrade(&segment);
        let mut extents = Vec::with_capacity(batch.runs.len());
        let mut start = 0;
        for (_, end) in &batch.runs {
            let bytes = &batch.bytes[start..*end];
            extents.push(Extent::new(Address {
                segment: Arc::clone(&segment),
                offset: offset + start as u64,
                length: bytes.len(),
                checksum: xxh3_64(bytes),
            }));
            start = *end;
        }
        // The file grows only now, so that it never seems wasteful because of these runs.
        for bytes in [&segment.bytes, &self.totals.file_bytes] {
            bytes.fetch_add(batch.bytes.len() as u64, Relaxed);
        }
        for ((run, _), extent) in batch.runs.iter().zip(extents) {
            lock(&segment.runs).push_back(Arc::downgrade(run));
            let old = core::mem::replace(&mut lock(&run.state).place, Place::Disk(extent));
            if matches!(old, Place::Memory(_)) {
                self.unwritten_bytes.fetch_sub(run.memory_bytes - run.stub_bytes(), Relaxed);
            }
        }
        Ok(true)
    }

    /// The open segment, or a new one if that is full or gone.
    fn writable_segment(&self, open: &Weak<Segment>) -> Arc<Segment> {
        let full_bytes = self.area.full_file_bytes(self.totals.file_bytes.load(Relaxed));
        open.upgrade().filter(|segment| segment.bytes.load(Relaxed) < full_bytes).unwrap_or_else(|| {
            let segment = Arc::new(Segment {
                file: self.area.new_file(),
                totals: Arc::clone(&self.totals),
                bytes: AtomicU64::new(0),
                live_bytes: AtomicU64::new(0),
                runs: Lock::default(),
            });
            lock(&self.totals.segments).insert(segment.file.id, Arc::downgrade(&segment));
            segment
        })
    }
}
