//! What happens when a read of *kept* bytes fails. A restart would not write those again, so the node continues without them.
//!
//! The failure is noted in the area's [`Findings`], where the replica sees it, and it interrupts the reader with a [`Damage`]. To
//! [`contain`](crate::containment::contain) that is a failure like a panic, so every caller that can discard its work already handles it.
//!
//! A note never stops a read. Each reader tries the disk again, and one that succeeds removes the note.

use core::fmt;
use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_resp::ErrorReply;

use super::area::SpillArea;
use super::lock::{Lock, lock};
use crate::interruption::{catch_interruption, interrupt};

/// The code of the errors about damaged values.
pub const DAMAGED: &str = "DAMAGED";
/// A file that is gone can have a million values. The latest few are enough to report it, and to repair its replica.
const NOTES_PER_FILE_MAX: usize = 16;
/// One [`SpillArea::plan_recheck`] reads so many places, in steps of this size.
const RECHECKED_MAX: usize = 64;
const RECHECK_STEP_BYTES: u64 = 1 << 20;
/// Messages show this much of a key.
pub(crate) const SHOWN_KEY_BYTES: usize = 80;

/// A key for a message: escaped, and cut if it is long.
pub fn shown_key(key: &[u8]) -> String {
    match key.len() > SHOWN_KEY_BYTES {
        true => format!("{}...", key[..SHOWN_KEY_BYTES].escape_ascii()),
        false => key.escape_ascii().to_string(),
    }
}

/// Where a value or a run begins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Place {
    pub(crate) file: u32,
    pub(crate) offset: u64,
}

/// How sure it is that some bytes are lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Certainty {
    /// The disk has returned an error, which may not last.
    Suspected,
    /// It has done so again, some time later.
    Repeated,
    /// The checksum is wrong, or the file is too short or gone.
    Definite,
}

#[derive(Clone, Debug)]
pub(crate) struct Note {
    pub(crate) length: u64,
    pub(crate) certainty: Certainty,
    pub(crate) reason: String,
    /// The reader of a run may not know it.
    pub(crate) key: Option<Bytes>,
}

/// The places in a node's spill files whose last read has failed.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    files: Lock<BTreeMap<u32, BTreeMap<u64, Note>>>,
    file_count: AtomicUsize,
    repaired_files: AtomicU64,
    is_rechecking: AtomicBool,
}

impl Findings {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.file_count.load(Relaxed) == 0
    }

    pub(crate) fn has_file(&self, file: u32) -> bool {
        !self.is_empty() && lock(&self.files).contains_key(&file)
    }

    /// The number of files that have notes, and of those that no longer have any.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.file_count.load(Relaxed) as u64, self.repaired_files.load(Relaxed))
    }

    pub(crate) fn notes_of(&self, file: u32) -> Vec<(Place, Note)> {
        let files = lock(&self.files);
        let notes = files.get(&file).into_iter().flatten();
        notes.map(|(offset, note)| (Place { file, offset: *offset }, note.clone())).collect()
    }

    pub(crate) fn add(&self, place: Place, mut note: Note) {
        let mut files = lock(&self.files);
        let notes = files.entry(place.file).or_default();
        if let Some(earlier) = notes.remove(&place.offset) {
            note.certainty = note.certainty.max(earlier.certainty);
            note.key = note.key.or(earlier.key);
        }
        if notes.len() == NOTES_PER_FILE_MAX {
            notes.pop_last();
        }
        notes.insert(place.offset, note);
        self.file_count.store(files.len(), Relaxed);
    }

    /// Changes a note, if it is still there.
    fn update<T>(&self, place: Place, change: impl FnOnce(&mut Note) -> T) -> Option<T> {
        lock(&self.files).get_mut(&place.file)?.get_mut(&place.offset).map(change)
    }

    /// The bytes can be read again, or nothing needs them any more.
    #[inline]
    pub(crate) fn forget(&self, place: Place) {
        if !self.is_empty() {
            self.remove(place.file, |offset| offset == place.offset);
        }
    }

    pub(crate) fn forget_file(&self, file: u32) {
        if !self.is_empty() {
            self.remove(file, |_| true);
        }
    }

    #[cold]
    fn remove(&self, file: u32, is_removed: impl Fn(u64) -> bool) {
        let mut files = lock(&self.files);
        let Some(notes) = files.get_mut(&file) else { return };
        notes.retain(|offset, _| !is_removed(*offset));
        if notes.is_empty() {
            files.remove(&file);
            self.file_count.store(files.len(), Relaxed);
            self.repaired_files.fetch_add(1, Relaxed);
        }
    }

    /// The places whose error may have gone away, each with its length. Those that were read only once come first.
    fn doubtful(&self) -> Vec<(Place, u64)> {
        let files = lock(&self.files);
        let with = |certainty: Certainty| {
            files.iter().flat_map(move |(&file, notes)| {
                let chosen = notes.iter().filter(move |(_, note)| note.certainty == certainty);
                chosen.map(move |(&offset, note)| (Place { file, offset }, note.length))
            })
        };
        with(Certainty::Suspected).chain(with(Certainty::Repeated)).take(RECHECKED_MAX).collect()
    }
}

impl SpillArea {
    /// Whether some kept bytes of any partition are known to be unreadable.
    #[inline]
    pub fn has_damage(&self) -> bool {
        !self.findings().is_empty()
    }

    /// A job that reads again where the disk has returned an error. Returns `None` if there is no such place, or a job is in progress.
    pub fn plan_recheck(&self) -> Option<impl FnOnce() + Send + use<>> {
        let places = self.findings().doubtful();
        if places.is_empty() || self.findings().is_rechecking.swap(true, Relaxed) {
            return None;
        }
        let area = self.clone();
        Some(move || {
            for (place, length) in places {
                area.recheck(place, length);
            }
            area.findings().is_rechecking.store(false, Relaxed);
        })
    }

    /// It leaves the checksum to the next reader, who knows it.
    fn recheck(&self, place: Place, length: u64) {
        let mut buffer = Vec::new();
        let is_readable = (0..length).step_by(RECHECK_STEP_BYTES as usize).all(|done| {
            buffer.resize((length - done).min(RECHECK_STEP_BYTES) as usize, 0);
            self.disk().read(place.file, place.offset + done, &mut buffer).is_ok()
        });
        if is_readable {
            self.findings().forget(place);
        } else {
            self.findings().update(place, |note| note.certainty = note.certainty.max(Certainty::Repeated));
        }
    }
}

/// Some work has needed kept bytes that cannot be read.
#[derive(Clone, Debug)]
pub struct Damage {
    area: SpillArea,
    pub(crate) place: Place,
    is_definite: bool,
    key: Option<Bytes>,
}

impl Damage {
    /// Notes a failed read.
    pub(super) fn found(area: &SpillArea, place: Place, note: Note) -> Damage {
        let is_definite = note.certainty == Certainty::Definite;
        area.findings().add(place, note);
        Damage { area: area.clone(), place, is_definite, key: None }
    }

    /// Whether another read cannot be expected to succeed.
    pub fn is_definite(&self) -> bool {
        self.is_definite
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// The key whose value it is, as this reader or an earlier one has named it.
    pub(crate) fn key(&self) -> Option<Bytes> {
        self.key.clone().or_else(|| self.area.findings().update(self.place, |note| note.key.clone())?)
    }

    /// Names the key, unless a caller nearer to the read has.
    #[must_use]
    pub fn of_key(mut self, key: &[u8]) -> Damage {
        if self.key.is_none() {
            self.key = Some(Bytes::copy_from_slice(key));
            self.area.findings().update(self.place, |note| note.key.clone_from(&self.key));
        }
        self
    }

    /// What is damaged, as a part of a sentence.
    pub fn subject(&self) -> String {
        match self.key() {
            Some(key) => format!("the value of key '{}'", shown_key(&key)),
            None => String::from("the value of a large collection"),
        }
    }

    /// The reply to a request that has changed nothing.
    pub fn reply(&self) -> ErrorReply {
        let advice = "try again if another replica has it, and otherwise set or delete the key";
        ErrorReply::new(DAMAGED, format!("{self}; nothing was applied; {advice}"))
    }

    /// Unwinds to the nearest [`catch`] or [`contain`](crate::containment::contain).
    pub(crate) fn raise(self) -> ! {
        interrupt(self)
    }

    /// Has the node restart, because the reader has no way to end.
    pub(crate) fn escalate(&self) {
        self.area.set_failure(|| self.to_string());
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} is damaged on disk", self.subject())
    }
}

/// Runs work that may read the disk.
///
/// # Errors
/// If it meets damage. The caller must then discard everything that `work` could change.
#[inline]
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Damage> {
    catch_interruption(work)
}

/// Runs work on the value of one key, so that any damage that it meets names that key.
#[inline]
pub fn naming<T>(key: &[u8], work: impl FnOnce() -> T) -> T {
    catch(work).unwrap_or_else(|damage| damage.of_key(key).raise())
}
