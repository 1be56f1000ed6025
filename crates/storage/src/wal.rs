//! The write-ahead log: one per node, for all groups.
//!
//! [`Wal::write`] and [`Wal::sync`] are separate, so that a simulator can crash between them. Invariants:
//!
//! - A segment gets its first frame only once its predecessor is durable, so a gap before a segment with
//!   frames is corruption.
//! - A segment gets its final name only once its header is durable, so a bad header is corruption.
//! - Every write begins and ends at a page boundary, so a torn write cannot affect a synced frame.
//! - Segments are recycled in order, and only after a durable frame states that their records are no longer
//!   needed.

use std::collections::VecDeque;
use std::io;

use keypact_protocol::Lsn;

use crate::batch::{Batch, seal_frame};
use crate::disk::{Disk, File};
use crate::error::StorageError;
use crate::extent::Extent;
use crate::growth::Allocation;
use crate::layout::{FRAME_HEADER_BYTES, FrameHeader, PAGE_BYTES, SECTOR_BYTES, padded};
use crate::segments::{Preparation, Spares, promote, segment_name};

/// Options for [`Wal::recover`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// The size of a segment in bytes: a multiple of [`SECTOR_BYTES`], and at least 4,096. A larger frame
    /// gets an oversized segment. The first segment's file grows to this size as it is used.
    pub segment_bytes: u64,
    /// The maximum size of a frame in bytes, at least [`SECTOR_BYTES`]. It bounds the data per sync, but a
    /// single record may exceed it.
    pub frame_bytes_max: usize,
    /// The maximum number of dropped segment files kept for reuse. The log can double in size during a large
    /// checkpoint, and a new file costs an extra write of every byte for zero-filling.
    pub spares_max: usize,
    /// The seed from which segment salts are derived. Any value works; prefer a different one for each
    /// directory.
    pub seed: u64,
    /// An LSN that the caller knows from another source to have been durable. A log that ends before it is
    /// reported as damaged. Usually [`Lsn::ZERO`].
    pub durable_at_least: Lsn,
    /// Whether the directory must already contain a log. If so, a missing log is reported as damage instead
    /// of being created. See [`crate::Folder::expect_log`].
    pub had_log: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            frame_bytes_max: 1 << 20,
            spares_max: 8,
            seed: 0,
            durable_at_least: Lsn::ZERO,
            had_log: false,
        }
    }
}

impl WalOptions {
    pub(crate) fn assert_valid(&self) {
        assert!(self.segment_bytes >= 4096, "a segment holds at least eight sectors");
        assert_eq!(self.segment_bytes % SECTOR_BYTES as u64, 0, "segments are whole sectors");
        assert!(self.frame_bytes_max >= SECTOR_BYTES, "a frame holds at least a sector");
    }
}

/// A segment that has frames or will receive the next one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    /// The LSN of its last record; for an empty segment, the last LSN before it.
    pub(crate) last: Lsn,
}

/// The segment being written.
#[derive(Debug)]
pub(crate) struct Current<F> {
    pub(crate) file: F,
    pub(crate) sequence: u64,
    pub(crate) salt: u64,
    /// The offset of the next frame.
    pub(crate) offset: u64,
    pub(crate) allocation: Allocation,
}

/// A physical position in the log: a segment's sequence number and a byte offset in it.
pub(crate) type LogOffset = (u64, u64);

/// The writer of a node's write-ahead log, created by [`Wal::recover`]. After any error, all further I/O
/// returns [`StorageError::Failed`].
#[derive(Debug)]
pub struct Wal<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: WalOptions,
    pub(crate) current: Current<D::File>,
    /// The live segments, oldest first. The last is `current`.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) preparation: Preparation<D>,
    pub(crate) spares: Spares,
    /// See [`Wal::preallocate_fully`].
    pub(crate) is_preallocating_fully: bool,
    /// Segments before this one are deleted instead of recycled.
    pub(crate) recycled_from: u64,
    pub(crate) written: Lsn,
    pub(crate) durable: Lsn,
    /// The highest durable LSN recorded in a synced frame.
    pub(crate) claimed: Lsn,
    /// The highest durable LSN recorded in a written frame.
    claimed_written: Lsn,
    /// The first LSN that is still needed; see [`Wal::drop_before`].
    kept_from: Lsn,
    /// The value of `kept_from` recorded in synced frames.
    kept_durable: Lsn,
    kept_written: Lsn,
    /// Whether `current` has bytes that are not synced.
    dirty: bool,
    /// The end of the last non-empty frame. `durable_end` is the same for synced frames, and `provable_end`
    /// for frames that a later synced frame records as durable.
    records_end: LogOffset,
    durable_end: LogOffset,
    provable_end: LogOffset,
    failed: bool,
}

/// The recovered state from which a [`Wal`] is built.
pub(crate) struct Start<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: WalOptions,
    pub(crate) current: Current<D::File>,
    pub(crate) records_end: u64,
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) spares: Spares,
    pub(crate) last: Lsn,
    pub(crate) claimed: Lsn,
    pub(crate) kept_from: Lsn,
}

impl<D: Disk> Wal<D> {
    pub(crate) fn start(start: Start<D>) -> Self {
        let place = (start.current.sequence, start.records_end);
        assert!(start.claimed <= start.last, "records that were claimed durable were recovered");
        Self {
            disk: start.disk,
            options: start.options,
            current: start.current,
            segments: start.segments,
            preparation: Preparation::None,
            spares: start.spares,
            is_preallocating_fully: false,
            recycled_from: 0,
            written: start.last,
            durable: start.last,
            claimed: start.claimed,
            claimed_written: start.claimed,
            kept_from: start.kept_from,
            kept_durable: start.kept_from,
            kept_written: start.kept_from,
            dirty: false,
            records_end: place,
            durable_end: place,
            provable_end: place,
            failed: false,
        }
    }

    /// Writes the batch's next frame, and returns the last LSN written so far. The frame is not durable until
    /// [`Wal::sync`]. Alternate the two calls until [`Batch::is_written`].
    ///
    /// If the frame does not fit in the current segment, this first syncs and switches to the next.
    ///
    /// # Panics
    /// If the frame's first LSN does not follow the last one written.
    pub fn write(&mut self, batch: &mut Batch) -> Result<Lsn, StorageError> {
        self.check_alive()?;
        let Some(frame) = batch.frame_to_write() else { return Ok(self.written) };
        assert_eq!(frame.first, self.written.next(), "batches are written in LSN order");
        self.fail_on_error(|wal| {
            let bytes = batch.bytes_to_write(wal.disk.page_bytes());
            wal.ensure_capacity(bytes.len() as u64)?;
            wal.write_frame(bytes, frame.bytes.len(), frame.count)
        })?;
        batch.frame_written();
        Ok(self.written)
    }

    /// Makes all written frames durable, and returns the last durable LSN.
    pub fn sync(&mut self) -> Result<Lsn, StorageError> {
        self.check_alive()?;
        self.fail_on_error(Self::sync_if_dirty)?;
        Ok(self.durable)
    }

    /// Writes an empty frame that records the durable LSN and the [`Wal::drop_before`] position, and returns
    /// whether it did. It does nothing if both are already recorded or records are unsynced.
    ///
    /// Call it when the log is idle. Without it, corruption of the last synced frame looks like a torn tail.
    /// The frame needs no sync, because losing it loses no data.
    pub fn note_durable(&mut self) -> Result<bool, StorageError> {
        self.check_alive()?;
        if self.claimed_written >= self.durable && self.kept_written >= self.kept_from {
            return Ok(false);
        }
        if self.written > self.durable {
            return Ok(false);
        }
        self.fail_on_error(Self::write_empty_frame)?;
        Ok(true)
    }

    pub(crate) fn write_empty_frame(&mut self) -> Result<(), StorageError> {
        let page_bytes = self.disk.page_bytes();
        self.ensure_capacity(page_bytes as u64)?;
        self.write_frame(&mut [0; PAGE_BYTES][..page_bytes], FRAME_HEADER_BYTES, 0)
    }

    /// Closes the log cleanly: syncs all written records and durably records that they are synced. Returns
    /// the last durable LSN.
    pub fn close(mut self) -> Result<Lsn, StorageError> {
        self.sync()?;
        self.note_durable()?;
        self.sync()?;
        self.raise_extent()?;
        Ok(self.durable)
    }

    /// Declares that records before `lsn` are no longer needed. Once a later frame has durably recorded this,
    /// [`Wal::prepare_ahead`] recycles the segments that hold only such records.
    pub fn drop_before(&mut self, lsn: Lsn) {
        self.kept_from = self.kept_from.max(lsn.min(self.written.next()));
    }

    /// Does one step of background work, and returns `true` if none is left. It recycles dropped segments, or
    /// zero-fills up to `budget_bytes` of the growing current segment or of the next one, so that later syncs
    /// write no file metadata. Call it when the log is idle, with a budget of about 256 KiB.
    pub fn prepare_ahead(&mut self, budget_bytes: u64) -> Result<bool, StorageError> {
        self.check_alive()?;
        self.fail_on_error(|wal| wal.prepare_some(budget_bytes))
    }

    /// Like [`Wal::prepare_ahead`], for use between batches; returns `true` if no work is due now.
    /// Zero-filling halves a busy log's throughput, so the next segment waits until the current one is half
    /// full. By then the log may have been idle, or a dropped segment, which needs no filling, may be available.
    pub fn prepare_while_busy(&mut self, budget_bytes: u64) -> Result<bool, StorageError> {
        if self.is_half_empty() && self.droppable() == 0 && !self.is_growth_due() {
            self.check_alive()?;
            return Ok(true);
        }
        self.prepare_ahead(budget_bytes)
    }

    /// The LSN of the last record written, whether or not it is synced.
    #[must_use]
    pub fn written(&self) -> Lsn {
        self.written
    }

    /// The LSN of the last synced record.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// The number of live segments, including the current one and excluding spares.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// The configured segment size, in bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// The approximate size of the log in bytes, excluding spares and the unused part of the current segment.
    /// O(1).
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        let whole = self.segments.len().saturating_sub(1) as u64;
        whole * self.options.segment_bytes + self.current.offset
    }

    /// The segment file name and offset before which corruption is certain to be detected, because a later
    /// synced frame records that data as durable. All earlier segments are covered too. Intended for fault
    /// injection.
    #[must_use]
    pub fn provable_end(&self) -> (String, u64) {
        (segment_name(self.provable_end.0), self.provable_end.1)
    }

    /// Whether less than half of the current segment is used.
    pub(crate) fn is_half_empty(&self) -> bool {
        self.current.offset < self.options.segment_bytes / 2
    }

    pub(crate) fn check_alive(&self) -> Result<(), StorageError> {
        if self.failed { Err(StorageError::Failed) } else { Ok(()) }
    }

    /// Runs `step`, and marks the log as failed if it returns an error.
    pub(crate) fn fail_on_error<T>(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        assert!(!self.failed, "a failed log writes nothing");
        let result = step(self);
        self.failed = result.is_err();
        result
    }

    /// Records the log's current length in a separate file.
    pub(crate) fn write_extent(&self) -> Result<(), StorageError> {
        assert!(!self.dirty, "the log is synced");
        let Current { file, sequence, offset, .. } = &self.current;
        let file_bytes = file.len().map_err(|e| self.current_error("read the length of", e))?;
        Extent { sequence: *sequence, file_bytes, synced_bytes: *offset, durable: self.durable }
            .write(&self.disk)
    }

    /// Records how far the log is synced, like `write_extent`, but ignores a full disk. The log can continue
    /// on recycled files, and the earlier record remains a valid lower bound.
    pub(crate) fn raise_extent(&self) -> Result<(), StorageError> {
        match self.write_extent() {
            Err(StorageError::NoSpace { .. }) => Ok(()),
            other => other,
        }
    }

    /// Syncs the log and records its length again, in place of a damaged file.
    #[doc(hidden)]
    pub fn rewrite_extent(&mut self) -> Result<(), StorageError> {
        self.sync()?;
        self.raise_extent()
    }

    /// Durably pads the page in which the recovered log ends.
    pub(crate) fn pad_last_page(&mut self) -> Result<(), StorageError> {
        let offset = self.current.offset;
        let rest = offset.next_multiple_of(self.disk.page_bytes() as u64) - offset;
        if rest > 0 {
            self.write_frame(&mut [0; PAGE_BYTES][..rest as usize], FRAME_HEADER_BYTES, 0)?;
            self.sync_current()?;
        }
        Ok(())
    }

    /// Seals and writes a frame. `bytes` holds its `unpadded` bytes, followed by zeros up to a page boundary.
    fn write_frame(&mut self, bytes: &mut [u8], unpadded: usize, count: u32) -> Result<(), StorageError> {
        let end = self.current.offset + bytes.len() as u64;
        assert_eq!(end % self.disk.page_bytes() as u64, 0, "a write ends at a page boundary");
        assert_eq!(self.current.offset % SECTOR_BYTES as u64, 0, "frames start at a sector");
        let header = FrameHeader {
            bytes: u32::try_from(unpadded).expect("a frame is shorter than 4 GiB"),
            count,
            first: self.written.next(),
            durable: self.durable,
            kept_from: self.kept_from,
            records_checksum: 0,
            offset: self.current.offset,
        };
        seal_frame(bytes, header, self.current.salt);
        let frame_end = header.offset + header.padded_bytes();
        FrameHeader::empty(header.last(), self.durable, self.kept_from, frame_end)
            .pad(self.current.salt, &mut bytes[padded(unpadded)..]);
        self.current
            .file
            .write_uncached_at(self.current.offset, bytes)
            .map_err(|e| self.current_error("write to", e))?;
        self.dirty = true;
        self.current.offset = end;
        if count > 0 {
            self.records_end = (self.current.sequence, frame_end);
        }
        self.written = header.last();
        self.claimed_written = header.durable;
        self.kept_written = header.kept_from;
        self.segments.back_mut().expect("there is always a current segment").last = self.written;
        Ok(())
    }

    pub(crate) fn sync_if_dirty(&mut self) -> Result<(), StorageError> {
        if self.dirty { self.sync_current() } else { Ok(()) }
    }

    /// Syncs the current segment and advances the durable positions.
    fn sync_current(&mut self) -> Result<(), StorageError> {
        self.current.file.sync().map_err(|e| self.current_error("sync", e))?;
        self.dirty = false;
        assert!(self.durable <= self.written, "durable records were written");
        self.durable = self.written;
        self.claimed = self.claimed_written;
        self.kept_durable = self.kept_written;
        // The frames just synced were written after the previous sync, and record it.
        self.provable_end = self.durable_end;
        self.durable_end = self.records_end;
        Ok(())
    }

    /// Switches to the next segment if `bytes` more don't fit. A frame longer than a segment goes to an empty
    /// one, which grows.
    fn ensure_capacity(&mut self, bytes: u64) -> Result<(), StorageError> {
        if !self.is_segment_empty() && self.current.offset + bytes > self.options.segment_bytes {
            self.switch_segment()?;
        }
        self.grow_for_frame(self.current.offset + bytes)
    }

    pub(crate) fn is_segment_empty(&self) -> bool {
        self.current.offset == self.disk.page_bytes() as u64
    }

    pub(crate) fn switch_segment(&mut self) -> Result<(), StorageError> {
        assert!(!self.is_segment_empty(), "only the last segment can be without frames");
        self.sync_if_dirty()?;
        assert_eq!(self.durable, self.written, "the previous segment is durable");
        let (name, file) = self.take_spare()?;
        let sequence = self.current.sequence + 1;
        self.current =
            promote(&self.disk, &name, file, sequence, self.options.seed, self.durable, self.kept_durable)?;
        self.segments.push_back(Segment { sequence, last: self.written });
        self.raise_extent()
    }

    /// The number of oldest segments that a synced frame records as no longer needed. O(result).
    pub(crate) fn droppable(&self) -> usize {
        let is_dropped = |segment: &&Segment| {
            segment.sequence != self.current.sequence && segment.last < self.kept_durable
        };
        self.segments.iter().take_while(is_dropped).count()
    }

    pub(crate) fn current_error(&self, operation: &'static str, source: io::Error) -> StorageError {
        StorageError::io(operation, self.disk.describe(&segment_name(self.current.sequence)), source)
    }
}
