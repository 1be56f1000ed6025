//! One spill file. It only grows, and is deleted once nothing in memory refers to it and no checkpoint names it.

use core::ops::Range;
use core::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::area::SpillArea;
use super::damage::{Certainty, Damage, Note, Place};
use super::lock::{Lock, lock};
use crate::interruption::interrupt;

/// Why a read has failed.
#[derive(Debug)]
pub(crate) enum ReadFailed {
    /// The node must restart, which writes the bytes again. [`SpillArea::failure`] is set.
    Rebuildable,
    Damaged(Box<Damage>),
}

impl ReadFailed {
    pub(crate) fn of_key(self, key: &[u8]) -> ReadFailed {
        match self {
            ReadFailed::Rebuildable => self,
            ReadFailed::Damaged(damage) => ReadFailed::Damaged(Box::new(damage.of_key(key))),
        }
    }

    /// Unwinds if it is damage. The node takes no result after any other failure, so the caller may then go on as it likes.
    pub(crate) fn unless_damage(self) -> ReadFailed {
        match self {
            ReadFailed::Rebuildable => self,
            ReadFailed::Damaged(damage) => damage.raise(),
        }
    }

    /// Unwinds in either case.
    pub(crate) fn raise(self) -> ! {
        interrupt(self.unless_damage())
    }
}

/// The synced length of a file of an earlier run. Nothing is added to such a file, and any part of it may be named.
const FROM_EARLIER_RUN: u64 = u64::MAX;

pub(crate) struct File {
    pub(crate) id: u32,
    area: SpillArea,
    /// Where the next bytes go. The lock is held during a write or a sync, so the main thread never takes it.
    end: Lock<u64>,
    /// A copy of `end` that any thread may read.
    bytes: AtomicU64,
    synced_bytes: AtomicU64,
    /// The number of checkpoints that name it, and that are or may be durable.
    names: AtomicU32,
    /// Whether its values must move to other files, however little of it is unused.
    is_condemned: AtomicBool,
    /// Whether it holds the values of keys that were [given up](crate::store::spill::damage), which no restart makes readable.
    holds_lost_values: AtomicBool,
}

impl File {
    /// A file that its first write creates.
    pub(super) fn new(id: u32, area: SpillArea) -> File {
        File {
            id,
            area,
            end: Lock::default(),
            bytes: AtomicU64::new(0),
            synced_bytes: AtomicU64::new(0),
            names: AtomicU32::new(0),
            is_condemned: AtomicBool::new(false),
            holds_lost_values: AtomicBool::new(false),
        }
    }

    /// A file of an earlier run.
    pub(super) fn found(id: u32, bytes: u64, area: SpillArea) -> File {
        let file = File::new(id, area);
        file.grow(&mut lock(&file.end), bytes);
        file.synced_bytes.store(FROM_EARLIER_RUN, Relaxed);
        file
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Whether a checkpoint may refer to the bytes at `offset`, so that a restart would not rebuild them.
    pub(crate) fn is_kept(&self, offset: u64) -> bool {
        offset < self.synced_bytes.load(Relaxed)
    }

    pub(crate) fn is_from_earlier_run(&self) -> bool {
        self.synced_bytes.load(Relaxed) == FROM_EARLIER_RUN
    }

    fn grow(&self, end: &mut u64, bytes: u64) {
        *end += bytes;
        self.bytes.store(*end, Relaxed);
        self.area.counters().file_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the offset of the bytes. After an error, nothing more may be appended.
    pub(crate) fn append(&self, bytes: &[u8]) -> Result<u64, String> {
        self.append_with(|_| bytes)
    }

    /// [`File::append`] for bytes that depend on their offset.
    pub(crate) fn append_with<'a>(&self, bytes_at: impl FnOnce(u64) -> &'a [u8]) -> Result<u64, String> {
        let mut end = lock(&self.end);
        let offset = *end;
        let bytes = bytes_at(offset);
        self.area.disk().write(self.id, offset, bytes)?;
        self.grow(&mut end, bytes.len() as u64);
        self.area.counters().written_bytes.fetch_add(bytes.len() as u64, Relaxed);
        Ok(offset)
    }

    /// Makes all that was appended durable. Later bytes begin in a new page, so a torn write cannot damage these.
    pub(super) fn sync(&self) -> Result<(), String> {
        let mut end = lock(&self.end);
        if self.synced_bytes.load(Relaxed) < *end {
            let padding_bytes = self.area.disk().sync(self.id, *end)?;
            self.grow(&mut end, padding_bytes);
            self.synced_bytes.store(*end, Relaxed);
        }
        Ok(())
    }

    pub(super) fn add_name(&self) {
        self.names.fetch_add(1, AcqRel);
    }

    pub(super) fn remove_name(&self) {
        assert!(self.names.fetch_sub(1, AcqRel) > 0, "a name is removed once");
    }

    pub(crate) fn condemn(&self) {
        if !self.is_condemned.swap(true, Relaxed) {
            self.area.counters().condemned_files.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn is_condemned(&self) -> bool {
        self.is_condemned.load(Relaxed)
    }

    pub(crate) fn dedicate_to_lost_values(&self) {
        self.holds_lost_values.store(true, Relaxed);
    }

    /// Whether some of it is known to be [damaged](super::damage), so that a compaction could not empty it.
    pub(crate) fn has_damage(&self) -> bool {
        self.area.findings().has_file(self.id)
    }

    /// Reads several values at once. After a failure, only their single reads show which of them are concerned.
    pub(crate) fn try_read(&self, offset: u64, into: &mut [u8]) -> Result<(), String> {
        self.area.counters().read_bytes.fetch_add(into.len() as u64, Relaxed);
        self.area.disk().read(self.id, offset, into)
    }

    /// Reads one value or run.
    pub(crate) fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), ReadFailed> {
        self.read_part(offset..offset + into.len() as u64, offset, into)
    }

    /// Reads a part of the value at `whole`.
    pub(crate) fn read_part(
        &self,
        whole: Range<u64>,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), ReadFailed> {
        self.try_read(offset, into).map_err(|reason| {
            let is_cut = self.area.disk().is_shorter(self.id, whole.end);
            self.fail(whole, if is_cut { Certainty::Definite } else { Certainty::Suspected }, reason)
        })
    }

    /// Takes the result of checking the value or run at `whole`, which has just been read.
    pub(crate) fn confirm(&self, whole: Range<u64>, has_checksum: bool) -> Result<(), ReadFailed> {
        if !has_checksum {
            return Err(self.fail(whole, Certainty::Definite, String::from("the checksum is wrong")));
        }
        self.area.findings().forget(Place { file: self.id, offset: whole.start });
        Ok(())
    }

    /// Reads bytes whose XXH3 hash is `checksum`.
    pub(crate) fn read_checked(
        &self,
        offset: u64,
        length: usize,
        checksum: u64,
    ) -> Result<Bytes, ReadFailed> {
        let mut bytes = vec![0; length];
        self.read(offset, &mut bytes)?;
        self.confirm(offset..offset + length as u64, xxh3_64(&bytes) == checksum)?;
        Ok(bytes.into())
    }

    #[cold]
    fn fail(&self, whole: Range<u64>, certainty: Certainty, reason: String) -> ReadFailed {
        let offset = whole.start;
        if self.is_kept(offset) || self.holds_lost_values.load(Relaxed) {
            let note = Note { length: whole.end - offset, certainty, reason, key: None };
            return ReadFailed::Damaged(Box::new(Damage::found(
                &self.area,
                Place { file: self.id, offset },
                note,
            )));
        }
        self.area.set_failure(|| format!("cannot read spill file {:x} at byte {offset}: {reason}", self.id));
        ReadFailed::Rebuildable
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let counters = self.area.counters();
        counters.file_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
        // A file still has a name when the node stops.
        if self.names.load(Acquire) == 0 {
            self.area.disk().remove(self.id);
        }
        counters.condemned_files.fetch_sub(self.is_condemned().into(), Relaxed);
        self.area.findings().forget_file(self.id);
        self.area.forget_file(self.id);
    }
}
