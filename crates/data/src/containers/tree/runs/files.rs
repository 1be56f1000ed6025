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
use crate::disk::damage;
use crate::disk::file::{File, ReadFailed};
use crate::disk::linked::RetiredFiles;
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
    retired: RetiredFiles,
}

pub(super) struct Segment {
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
        self.totals.retired.add(&self.file);
    }
}

/// Where some bytes are. It keeps their file.
#[derive(Clone)]
pub(super) struct Address {
    segment: Arc<Segment>,
    pub(super) offset: u64,
    pub(super) length: usize,
    pub(super) checksum: u64,
}

impl Address {
    pub(super) fn file(&self) -> &Arc<File> {
        &self.segment.file
    }

    /// It blocks.
    pub(super) fn read(&self) -> Result<Bytes, ReadFailed> {
        self.segment.file.read_checked(self.offset, self.length, self.checksum)
    }
}

/// An address whose bytes count as live.
pub(super) struct Extent(Address);

impl Extent {
    pub(super) fn at(segment: &Arc<Segment>, offset: u64, length: usize, checksum: u64) -> Extent {
        for live_bytes in [&segment.live_bytes, &segment.totals.live_bytes] {
            live_bytes.fetch_add(length as u64, Relaxed);
        }
        Extent(Address { segment: Arc::clone(segment), offset, length, checksum })
    }

    pub(super) fn place(&self) -> damage::Place {
        damage::Place { file: self.0.segment.file.id, offset: self.0.offset }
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
    /// Takes runs from a queue until it is full. It ends before one that cannot be read.
    fn take_from(queue: &Lock<VecDeque<Weak<Run>>>) -> Batch {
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
                let Ok(bytes) = address.read() else {
                    lock(queue).push_front(next);
                    break;
                };
                batch.bytes.extend_from_slice(&bytes);
            }
            batch.runs.push((run, batch.bytes.len()));
        }
        batch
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

    /// Adds a run that is already in `segment`.
    pub(super) fn add_written(&self, run: &Arc<Run>, segment: &Segment) {
        self.stub_bytes.fetch_add(run.stub_bytes(), Relaxed);
        lock(&segment.runs).push_back(Arc::downgrade(run));
    }

    /// The files that the partition no longer uses, whether they held runs or whole values.
    pub(crate) fn retired(&self) -> &RetiredFiles {
        &self.totals.retired
    }

    fn segments(&self) -> Vec<Arc<Segment>> {
        // Dropping a segment takes the lock of the list.
        let listed: Vec<Weak<Segment>> = lock(&self.totals.segments).values().cloned().collect();
        listed.iter().filter_map(Weak::upgrade).collect()
    }

    /// The files that hold runs.
    pub(crate) fn files(&self) -> impl Iterator<Item = Arc<File>> + use<> {
        self.segments().into_iter().map(|segment| Arc::clone(&segment.file))
    }

    /// Whether a [condemned](File::condemn) file still holds runs.
    pub(crate) fn has_condemned(&self) -> bool {
        self.area.has_condemned_files() && self.files().any(|file| file.is_condemned())
    }

    /// The same for a file that a compaction can empty.
    pub(crate) fn has_movable_condemned(&self) -> bool {
        self.area.has_condemned_files() && self.files().any(|file| file.is_condemned() && !file.has_damage())
    }

    /// Whether a run is at this place. It takes time in proportion to the runs of that file.
    pub(crate) fn has_run_at(&self, place: damage::Place) -> bool {
        let listed = lock(&self.totals.segments).get(&place.file).cloned();
        let Some(segment) = listed.and_then(|segment| segment.upgrade()) else { return false };
        let runs = lock(&segment.runs).clone();
        runs.iter().filter_map(Weak::upgrade).any(|run| run.is_at(place))
    }

    /// The unused space of the files that no compaction can empty.
    fn stuck_bytes(&self) -> u64 {
        if !self.area.has_damage() {
            return 0;
        }
        let damaged = self.segments().into_iter().filter(|segment| segment.file.has_damage());
        damaged.map(|it| it.bytes.load(Relaxed).saturating_sub(it.live_bytes.load(Relaxed))).sum()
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
        total.saturating_sub(self.totals.live_bytes.load(Relaxed) + self.stuck_bytes())
            > (total / divisor).max(self.area.file_bytes_min())
    }

    /// Moves some runs out of a condemned file, or else the sparsest. It blocks.
    ///
    /// # Errors
    /// The text of a failed write, whose runs stay where they are.
    pub(crate) fn compact(&self) -> Result<(), String> {
        let mut open = lock(&self.open);
        let order = |segment: &Arc<Segment>| {
            let used_share = (segment.live_bytes.load(Relaxed) << 10) / segment.bytes.load(Relaxed).max(1);
            (!segment.file.is_condemned(), used_share)
        };
        let Some(sparsest) = self.segments().into_iter().filter(|it| !it.file.has_damage()).min_by_key(order)
        else {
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
        let batch = Batch::take_from(queue);
        if batch.runs.is_empty() {
            return Ok(false);
        }
        // After a failure, the next write begins another file.
        let segment = self.writable_segment(&core::mem::take(open));
        let offset = match segment.file.append(&batch.bytes) {
            Ok(offset) => offset,
            Err(error) => {
                batch.return_to(queue);
                return Err(error);
            }
        };
        *open = Arc::downgrade(&segment);
        let mut extents = Vec::with_capacity(batch.runs.len());
        let mut start = 0;
        for (_, end) in &batch.runs {
            let bytes = &batch.bytes[start..*end];
            extents.push(Extent::at(&segment, offset + start as u64, bytes.len(), xxh3_64(bytes)));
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
        let has_room =
            |segment: &Arc<Segment>| segment.bytes.load(Relaxed) < full_bytes && !segment.file.is_condemned();
        open.upgrade().filter(has_room).unwrap_or_else(|| self.add_segment(self.area.new_file()))
    }

    /// Makes a segment of a file, none of whose bytes are in use yet.
    pub(super) fn add_segment(&self, file: Arc<File>) -> Arc<Segment> {
        let bytes = file.len_bytes();
        self.totals.file_bytes.fetch_add(bytes, Relaxed);
        let segment = Arc::new(Segment {
            file,
            totals: Arc::clone(&self.totals),
            bytes: AtomicU64::new(bytes),
            live_bytes: AtomicU64::new(0),
            runs: Lock::default(),
        });
        lock(&self.totals.segments).insert(segment.file.id, Arc::downgrade(&segment));
        segment
    }
}
