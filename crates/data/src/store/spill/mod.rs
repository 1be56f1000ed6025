//! Keeps cold values on disk. Their keys stay in memory, each with a stub that says where the value is.
//!
//! ```text
//!            Spill: a job appends the least recently used values
//!   memory  ─────────────────────────────────────────────────────▶  spill files ──┐ Spill: a job rewrites what
//!           ◀─────────────────────────────────────────────────────               ◀┘ is left in sparse files
//!            Load: a job reads what a command or a walk needs
//! ```
//! A [linked checkpoint](crate::store::snapshot::linked) refers to the files, which are then the only copy of their values on the node.
//! Each job is planned from the partition, runs without it, and is installed only for the entries that have not changed.
//!
//! A large collection has no stub. It stays in the table, and its pages leave in [runs](crate::containers::tree::runs).
//!
//! A command that meets a stub or a run reads the disk by itself, so its result never depends on a [`Load`]. The node asks
//! [`Storage::needs_disk`] to keep such commands off its main thread.
//!
//! Invariant: residency affects no reply and no replicated state.
//!
//! Invariant: a failed read is either [damage](crate::disk::damage), or it sets [`SpillArea::failure`]. The caller must then discard
//! whatever the partitions have produced since.

pub(crate) mod copy_ahead;
pub(crate) mod damage;
pub(crate) mod files;
mod load;
mod needs;
mod probe;
pub(crate) mod read_ahead;
mod rehearsal;
mod runs;
mod string_reader;
mod sweep;
mod write;

use self::files::Files;
pub(crate) use self::load::UNREADABLE;
pub use self::load::{Load, Loaded, PinnedFiles};
pub use self::needs::Needs;
pub(crate) use self::rehearsal::touch_reach;
pub(crate) use self::string_reader::StringReader;
pub(crate) use self::sweep::Arrivals;
pub use self::write::{Spill, Spilled};
use crate::containers::tree::runs::RunFiles;
use crate::disk::SpillArea;
use crate::store::Store;
use crate::store::residency::Residency;

/// Where a replica's data is. Sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Occupancy {
    /// The memory that keys, stubs and values take.
    pub resident_bytes: u64,
    /// The part of it that could be written to disk.
    pub spillable_bytes: u64,
    /// How much more memory the values on disk would take.
    pub cold_bytes: u64,
    /// The keys whose values are on disk, whole or in part.
    pub cold_keys: u64,
    /// The memory of pending entries, consumers and field deadlines, which cannot be written to disk.
    pub bookkeeping_bytes: u64,
}

impl Occupancy {
    /// Adds the memory that runs take although they are sealed.
    fn with_runs(self, runs: &RunFiles) -> Occupancy {
        let unwritten_bytes = runs.unwritten_bytes();
        let bytes = unwritten_bytes + runs.stub_bytes();
        Occupancy {
            resident_bytes: self.resident_bytes + bytes,
            spillable_bytes: self.spillable_bytes + unwritten_bytes,
            cold_bytes: self.cold_bytes.saturating_sub(bytes),
            ..self
        }
    }
}

/// Reports how much a partition stores, and what is on disk.
pub struct Storage<'a> {
    pub(crate) store: &'a Store,
}

/// Plans the jobs that move a partition's values to disk and back, and takes their results.
pub struct Spiller<'a> {
    pub(crate) store: &'a mut Store,
}

impl Store {
    pub(crate) fn allow_spills(&mut self, area: &SpillArea) {
        if self.spill.is_none() {
            self.spill = Some(Box::new(Files::new(area.clone())));
            if self.contents.residency.spill_bytes_min != area.value_bytes_min() {
                self.contents.residency = Residency::of(self.contents.iter(), area.value_bytes_min());
            }
        }
    }

    /// A snapshot begins, whose checkpoint will free the files that are unused now.
    pub(crate) fn forget_retired_files(&mut self) {
        self.spill.iter().for_each(|files| files.runs.retired().clear());
    }

    #[inline(always)]
    pub(crate) fn storage(&self) -> Storage<'_> {
        Storage { store: self }
    }
}

impl<'a> Storage<'a> {
    /// Whether it has or may get spill files.
    #[inline]
    pub fn has_spill_area(&self) -> bool {
        self.store.spill.is_some()
    }

    /// See [`SpillArea::failure`].
    pub fn spill_failure(&self) -> Option<&'a str> {
        self.store.spill.as_ref()?.area.failure()
    }

    /// The size of the files that it has stopped using since its last snapshot began, and that still exist.
    pub fn retired_file_bytes(&self) -> u64 {
        self.store.spill.as_ref().map_or(0, |files| files.runs.retired().bytes())
    }

    /// Whether one of those files is [condemned](Spiller::condemn_files), and no condemned file is still in use.
    pub fn has_retired_all_condemned(&self) -> bool {
        self.store.spill.as_ref().is_some_and(|files| {
            files.area.has_condemned_files()
                && !files.has_condemned()
                && !files.runs.has_condemned()
                && files.runs.retired().existing().iter().any(|file| file.is_condemned())
        })
    }

    /// Whether any value is on disk.
    #[inline(always)]
    pub fn has_cold_values(&self) -> bool {
        self.store.has_cold()
    }

    /// Where the data is. It takes O(1) time.
    #[inline]
    pub fn occupancy(&self) -> Occupancy {
        let Residency { spillable_bytes, saved_bytes, cold_bytes, cold_keys, bookkeeping_bytes, .. } =
            self.store.contents.residency;
        let resident_bytes = self.store.contents.memory_bytes().saturating_sub_signed(saved_bytes);
        let occupancy = Occupancy {
            resident_bytes,
            spillable_bytes,
            cold_bytes: cold_bytes.cast_unsigned(),
            cold_keys,
            bookkeeping_bytes,
        };
        self.store.spill.as_ref().map_or(occupancy, |files| occupancy.with_runs(&files.runs))
    }

    /// The memory of the clients' tokens and their replies.
    #[inline]
    pub fn token_bytes(&self) -> u64 {
        self.store.tokens.bytes
    }

    /// The size of the replies that are kept in case their commands are resent.
    #[inline]
    pub fn kept_reply_bytes(&self) -> u64 {
        self.store.sequences.bytes() as u64
    }

    /// The size of the staged parts of large writes and transactions. A snapshot includes them, but
    /// [`crate::Partition::memory_bytes`] does not.
    #[inline]
    pub fn staged_bytes(&self) -> u64 {
        self.store.staged.as_ref().map_or(0, |staged| staged.bytes)
            + self.store.transactions.staged.total_bytes()
    }
}

impl Spiller<'_> {
    /// Lets values be written to `area`, unless the partition has one already.
    pub fn allow_spills(&mut self, area: &SpillArea) {
        self.store.allow_spills(area);
    }

    /// Has compactions move all values to new files, so that the deleted ones leave the disk with the old files.
    pub fn condemn_files(&mut self) {
        self.store.spill.iter().for_each(|files| files.condemn_all());
    }

    /// Gives up the files that no key refers to, once the walks in progress have ended. Returns whether there were any.
    pub fn release_spill_files(&mut self) -> bool {
        let store = &mut *self.store;
        assert!(!store.is_evaluating(), "an undo log may refer to any file");
        let Some(files) = &mut store.spill else { return false };
        let unused = files.take_unused(&store.contents.residency);
        if !unused.is_empty() {
            store.for_each_read_ahead(|queue| queue.pin(&unused));
        }
        !unused.is_empty()
    }
}
