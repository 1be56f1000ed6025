//! Preallocation of log segments, and recycling of dropped ones.

use std::io;

use keypact_protocol::Lsn;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::disk::{Disk, File};
use crate::error::StorageError;
use crate::growth::Allocation;
use crate::layout::{FrameHeader, PAGE_BYTES, SECTOR_BYTES, SegmentHeader};
use crate::wal::{Current, Wal};

/// Zero-filling writes end at multiples of this many bytes, so that no page is written in two parts.
const ZEROS_BYTES: usize = 256 << 10;
static ZEROS: [u8; ZEROS_BYTES] = [0; ZEROS_BYTES];

/// The spare files, which can become future segments.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    names: Vec<String>,
    /// The number of the next spare file. Numbers never repeat while the process runs, so a rename never
    /// replaces a spare.
    next_number: u64,
}

impl Spares {
    /// Adopts up to `limit` spare files from an earlier run, and returns the names of the rest.
    pub(crate) fn adopt(names: &[String], limit: usize) -> (Self, Vec<String>) {
        let mut found: Vec<String> = names.iter().filter(|n| spare_number(n).is_some()).cloned().collect();
        let surplus = found.split_off(found.len().min(limit));
        let highest = names.iter().filter_map(|name| spare_number(name)).max();
        let next_number = highest.map_or(1, |n| n.saturating_add(1));
        (Self { names: found, next_number }, surplus)
    }

    /// Renames a segment's file to a spare. The caller syncs the directory.
    pub(crate) fn recycle(&mut self, disk: &impl Disk, name: &str) -> Result<(), StorageError> {
        let spare = self.new_name();
        disk.rename(name, &spare).map_err(|e| StorageError::io("rename", disk.describe(name), e))?;
        self.names.push(spare);
        Ok(())
    }

    pub(crate) fn new_name(&mut self) -> String {
        let name = format!("spare-{:016x}.log", self.next_number);
        self.next_number += 1;
        name
    }
}

/// The state of the next segment's preparation.
#[derive(Debug)]
pub(crate) enum Preparation<D: Disk> {
    /// No file has been chosen yet.
    None,
    /// A spare file whose first `filled` bytes are known to have been written.
    Filling { name: String, file: D::File, filled: u64 },
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("wal-{sequence:016x}.log")
}

/// Parses the sequence number from a segment's file name.
pub(crate) fn segment_sequence(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("wal-")?.strip_suffix(".log")?;
    let lower_hex = digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if digits.len() != 16 || !lower_hex {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Parses the number from a spare file's name.
fn spare_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("spare-")?.strip_suffix(".log")?;
    u64::from_str_radix(digits, 16).ok()
}

/// The salt of a segment. It is unique within the directory, because sequence numbers never repeat.
pub(crate) fn salt_of(seed: u64, sequence: u64) -> u64 {
    xxh3_64_with_seed(&sequence.to_le_bytes(), seed)
}

/// Turns a spare file into a segment. The header is synced before the rename, so a segment always has one.
/// The header's page is padded with empty frames that follow LSN `last`.
pub(crate) fn promote<D: Disk>(
    disk: &D,
    spare: &str,
    file: D::File,
    sequence: u64,
    seed: u64,
    last: Lsn,
    kept_from: Lsn,
) -> Result<Current<D::File>, StorageError> {
    let error = |operation, name: &str| {
        let name = disk.describe(name);
        move |e: io::Error| StorageError::io(operation, name, e)
    };
    let salt = salt_of(seed, sequence);
    let mut page = SegmentHeader { sequence, salt }.encode().to_vec();
    page.resize(disk.page_bytes(), 0);
    FrameHeader::empty(last, last, kept_from, SECTOR_BYTES as u64).pad(salt, &mut page[SECTOR_BYTES..]);
    file.write_uncached_at(0, &page).map_err(error("write to", spare))?;
    file.sync().map_err(error("sync", spare))?;
    disk.rename(spare, &segment_name(sequence)).map_err(error("rename", spare))?;
    disk.sync_directory().map_err(error("sync the directory of", &segment_name(sequence)))?;
    let allocation = Allocation::of(&file).map_err(error("read the length of", &segment_name(sequence)))?;
    Ok(Current { file, sequence, salt, offset: page.len() as u64, allocation })
}

/// Zero-fills `from..to` and syncs the file. It writes small, uncached pieces, so that the log's syncs never
/// queue behind many megabytes of dirty pages.
pub(crate) fn fill(file: &impl File, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let piece = (to - at).min(ZEROS_BYTES as u64 - at % ZEROS_BYTES as u64);
        file.write_uncached_at(at, &ZEROS[..usize::try_from(piece).expect("at limit 256 KiB")])?;
        at += piece;
    }
    file.sync()
}

impl<D: Disk> Wal<D> {
    fn named_error(&self, operation: &'static str, name: &str, source: io::Error) -> StorageError {
        StorageError::io(operation, self.disk.describe(name), source)
    }

    /// Does one bounded step of dropping, growing or preparing segments. Returns whether no work is left.
    pub(crate) fn prepare_some(&mut self, budget_bytes: u64) -> Result<bool, StorageError> {
        let droppable = self.droppable();
        if droppable > 0 {
            // The current segment may become the oldest, in which recovery needs a frame.
            self.sync_if_dirty()?;
            // Drop a quarter: all of them would stall the log, and one at a time might not keep up.
            (0..droppable.div_ceil(4)).try_for_each(|_| self.drop_oldest())?;
            return Ok(false);
        }
        if self.is_growth_due() {
            let has_room = self.grow_some(budget_bytes.max(1))?;
            return Ok(!has_room);
        }
        if !self.is_fully_grown() {
            return Ok(true);
        }
        // An old segment may still be dropped and recycled before the next one is needed.
        let has_time = self.segments.len() > 1 && self.spares.names.is_empty() && self.is_half_empty();
        match self.preparation {
            Preparation::None if has_time => Ok(true),
            Preparation::None => {
                let begun = self.begin_spare(self.options.segment_bytes);
                self.unless_full(begun)
            }
            Preparation::Filling { filled, .. } if filled < self.options.segment_bytes => {
                let step = self.fill_spare(budget_bytes.max(1));
                self.unless_full(step)
            }
            Preparation::Filling { .. } => Ok(true),
        }
    }

    /// Takes the name and file for the next segment as they are, without further filling, because a write is
    /// waiting.
    pub(crate) fn take_spare(&mut self) -> Result<(String, D::File), StorageError> {
        loop {
            match core::mem::replace(&mut self.preparation, Preparation::None) {
                Preparation::None => self.begin_spare(self.options.segment_bytes)?,
                Preparation::Filling { name, file, .. } => return Ok((name, file)),
            }
        }
    }

    /// Durably deletes all spare files, including the one in preparation.
    pub(crate) fn delete_spares(&mut self) -> Result<(), StorageError> {
        if let Preparation::Filling { name, .. } =
            core::mem::replace(&mut self.preparation, Preparation::None)
        {
            self.spares.names.push(name);
        }
        while let Some(name) = self.spares.names.pop() {
            let file = self.disk.open(&name).map_err(|e| self.named_error("open", &name, e))?;
            self.disk.remove(&name).map_err(|e| self.named_error("remove", &name, e))?;
            self.disk.sync_directory().map_err(|e| self.named_error("sync the directory of", &name, e))?;
            file.retire();
        }
        Ok(())
    }

    /// Starts preparing the next segment, and allocates its first pages. Returns whether the disk had room.
    pub(crate) fn prepare_first_pages(&mut self) -> Result<bool, StorageError> {
        let step =
            self.begin_spare(self.initial_bytes()).and_then(|()| self.fill_spare(4 * PAGE_BYTES as u64));
        Ok(!self.unless_full(step)?)
    }

    /// Zero-fills up to `bytes` more of the file in preparation.
    fn fill_spare(&mut self, bytes: u64) -> Result<(), StorageError> {
        let Preparation::Filling { name, file, filled } = &mut self.preparation else {
            unreachable!("a file is in preparation")
        };
        let to = filled.saturating_add(bytes).min(self.options.segment_bytes);
        fill(file, core::mem::replace(filled, to), to)
            .map_err(|e| StorageError::io("fill", self.disk.describe(name), e))
    }

    /// Starts preparing a recycled file, or a new one of `new_bytes` if there is none.
    fn begin_spare(&mut self, new_bytes: u64) -> Result<(), StorageError> {
        if let Some(name) = self.spares.names.pop() {
            let file = self.disk.open(&name).map_err(|e| self.named_error("open", &name, e))?;
            let filled = file.len().map_err(|e| self.named_error("read the length of", &name, e))?;
            self.preparation = Preparation::Filling { name, file, filled };
            return Ok(());
        }
        let name = self.spares.new_name();
        let file = self.disk.create(&name).map_err(|e| self.named_error("create", &name, e))?;
        if let Err(error) = file.reserve(new_bytes) {
            // Otherwise the file would later be mistaken for a preallocated spare.
            let _ = self.disk.remove(&name);
            return Err(self.named_error("reserve space for", &name, error));
        }
        self.preparation = Preparation::Filling { name, file, filled: 0 };
        Ok(())
    }

    /// Handles the result of a preparation step. On a full disk it deletes the partial file and reports no
    /// work left, because a checkpoint may free space before the next segment is needed.
    fn unless_full(&mut self, step: Result<(), StorageError>) -> Result<bool, StorageError> {
        match step {
            Ok(()) => Ok(false),
            Err(StorageError::NoSpace { .. }) => {
                if let Preparation::Filling { name, .. } =
                    core::mem::replace(&mut self.preparation, Preparation::None)
                {
                    self.disk.remove(&name).map_err(|e| self.named_error("remove", &name, e))?;
                }
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the oldest segment, keeping its file as a spare unless it is purged or oversized, or there are enough.
    /// The directory is synced each time, because recovery requires consecutive segments.
    pub(crate) fn drop_oldest(&mut self) -> Result<(), StorageError> {
        let sequence = self.segments.front().expect("there is always a current segment").sequence;
        let name = segment_name(sequence);
        assert!(sequence < self.current.sequence, "the current segment is never dropped");
        let file = match self.disk.open(&name) {
            // A purge also replaces a file that has disappeared.
            Err(error) if error.kind() == io::ErrorKind::NotFound && sequence < self.recycled_from => {
                self.segments.pop_front();
                return Ok(());
            }
            result => result.map_err(|e| self.named_error("open", &name, e))?,
        };
        let len = file.len().map_err(|e| self.named_error("read the length of", &name, e))?;
        let is_recycled = sequence >= self.recycled_from
            && len <= self.options.segment_bytes
            && self.spares.names.len() < self.options.spares_max;
        if is_recycled {
            self.spares.recycle(&self.disk, &name)?;
        } else {
            self.disk.remove(&name).map_err(|e| self.named_error("remove", &name, e))?;
        }
        self.disk.sync_directory().map_err(|e| self.named_error("sync the directory of", &name, e))?;
        if !is_recycled {
            file.retire();
        }
        let dropped = self.segments.pop_front().expect("the oldest segment was found");
        assert_eq!(dropped.sequence, sequence, "segments are dropped in order");
        Ok(())
    }
}
