//! Growth of the current segment's file, so that a log takes disk space in proportion to its use.
//!
//! A new log's file is short. It doubles whenever half of it is used, until it has the size of a segment.
//! Invariants:
//!
//! - A new length is durable and recorded before a frame is written beyond the old one, so truncation is
//!   detected as in a file that was long from the start. Only a full disk can leave the record behind.
//! - Zeros are written only behind the last frame's page.

use std::io;

use keypact_protocol::Bug;

use crate::disk::{Disk, File};
use crate::error::StorageError;
use crate::segments::fill;
use crate::wal::Wal;

/// The length of a new log's file. It holds a few hundred syncs, and keeps an empty directory under 2 MiB.
pub(crate) const INITIAL_BYTES: u64 = 1_536 << 10;

/// How much of the current segment's file is ready for frames.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allocation {
    /// The file's durable length.
    file_bytes: u64,
    /// The offset from which zero-filling continues.
    filled_bytes: u64,
}

impl Allocation {
    /// Takes a file as it is. A part that was never filled only makes its syncs slower.
    pub(crate) fn of(file: &impl File) -> io::Result<Allocation> {
        let file_bytes = file.len()?;
        Ok(Allocation { file_bytes, filled_bytes: file_bytes })
    }
}

impl<D: Disk> Wal<D> {
    /// Makes [`Wal::prepare_ahead`] allocate the whole current segment and the next one, however little is
    /// used. Call it when the disk may soon be full, so that the log keeps room for votes and deletions.
    #[doc(hidden)]
    pub fn preallocate_fully(&mut self) {
        self.is_preallocating_fully = true;
    }

    /// The length of a file that replaces all others.
    pub(crate) fn initial_bytes(&self) -> u64 {
        if self.is_preallocating_fully {
            return self.options.segment_bytes;
        }
        self.disk.initial_log_bytes().min(self.options.segment_bytes)
    }

    /// Segments that are no longer than a new log's file are reserved whole.
    pub(crate) fn is_fully_grown(&self) -> bool {
        self.options.segment_bytes <= self.current.allocation.file_bytes.max(self.disk.initial_log_bytes())
    }

    /// Whether [`Wal::grow_some`] has work to do.
    pub(crate) fn is_growth_due(&self) -> bool {
        let file_bytes = self.current.allocation.file_bytes;
        let is_too_short = !self.is_fully_grown() && self.wanted_bytes(self.current.offset) > file_bytes;
        is_too_short || self.unfilled_from() < file_bytes
    }

    /// Zero-fills up to `budget_bytes` of the file, or else extends it. Returns whether the disk had room.
    pub(crate) fn grow_some(&mut self, budget_bytes: u64) -> Result<bool, StorageError> {
        let mut from = self.unfilled_from();
        let file_bytes = self.current.allocation.file_bytes;
        if from >= file_bytes {
            return self.extend(self.wanted_bytes(self.current.offset));
        }
        if Bug::GrowthErasesLastPage.is_planted() {
            from = self.current.offset.saturating_sub(self.disk.page_bytes() as u64);
        }
        let to = from.saturating_add(budget_bytes).min(file_bytes);
        let has_room = self.allocate(|file| fill(file, from, to))?;
        if has_room {
            self.current.allocation.filled_bytes = to;
        }
        Ok(has_room)
    }

    /// Extends the file for a frame that ends at `end`, if the background work has not kept up. If the disk
    /// has no room for that, it may still have room for the frame.
    pub(crate) fn grow_for_frame(&mut self, end: u64) -> Result<(), StorageError> {
        if end > self.current.allocation.file_bytes && !self.is_fully_grown() {
            self.extend(self.wanted_bytes(end))?;
        }
        Ok(())
    }

    /// The length that the file should have when `used_bytes` of it are used.
    fn wanted_bytes(&self, used_bytes: u64) -> u64 {
        let mut bytes = self.current.allocation.file_bytes.max(self.initial_bytes());
        while bytes / 2 < used_bytes {
            bytes *= 2;
        }
        bytes.min(self.options.segment_bytes)
    }

    /// Frames may have overtaken the zeros.
    fn unfilled_from(&self) -> u64 {
        self.current.allocation.filled_bytes.max(self.current.offset)
    }

    /// Durably extends the file to `bytes`, and records that. Returns whether the disk had room.
    fn extend(&mut self, bytes: u64) -> Result<bool, StorageError> {
        assert!(bytes > self.current.allocation.file_bytes, "a segment's file never shrinks");
        // Writing the last page sets the length where `reserve` does not.
        let last_page = bytes.saturating_sub(self.disk.page_bytes() as u64).max(self.current.offset);
        let has_room = self.allocate(|file| {
            file.reserve(bytes)?;
            fill(file, last_page, bytes)
        })?;
        if has_room {
            self.current.allocation.file_bytes = bytes;
            self.raise_extent()?;
        }
        Ok(has_room)
    }

    /// Runs a step that allocates space in the file and syncs it. Returns whether the disk had room.
    fn allocate(&mut self, step: impl FnOnce(&D::File) -> io::Result<()>) -> Result<bool, StorageError> {
        // The log goes on after a step that found no room, so that step's sync must cover no frame.
        self.sync_if_dirty()?;
        match step(&self.current.file).map_err(|error| self.current_error("extend", error)) {
            Ok(()) => Ok(true),
            Err(StorageError::NoSpace { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
