//! One partition's spill files: which is being appended to, which are unused, and which is worth compacting.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::containers::tree::runs::RunFiles;
use crate::disk::SpillArea;
use crate::disk::file::File;
use crate::store::residency::Residency;
use crate::store::stub::Position;

/// Files are compacted while over this fraction of their space is unused, and before any spill while over the second is.
pub(super) const WASTE_DIVISOR: u64 = 5;
pub(super) const URGENT_WASTE_DIVISOR: u64 = 4;
/// The second limit for the files of runs. It allows more, because a change to one item leaves a whole run unused.
pub(super) const URGENT_RUN_WASTE_DIVISOR: u64 = 3;

struct Entry {
    file: Arc<File>,
    /// Its size, without the padding that syncs have added in this run.
    bytes: u64,
    /// Values are written in the order of the table, so most of a file's keys closely follow this rank.
    first_rank: u64,
}

pub(crate) struct Files {
    pub(super) area: SpillArea,
    entries: BTreeMap<u32, Entry>,
    /// The file that the next values are appended to.
    open: Option<u32>,
    pub(super) is_writing: bool,
    /// The file for the values of the keys that are [given up](super::damage) next.
    lost: Option<u32>,
    /// The rank at which the search for cold values continues.
    pub(super) hand: u64,
    /// The file that is being compacted, and the rank at which the search for its values continues.
    pub(super) compaction: Option<(u32, u64)>,
    /// The values that commands have read by themselves since the node last asked, and their size.
    pub(super) blocking_reads: (u64, u64),
    /// The runs of large collections, which have files of their own.
    pub(crate) runs: Arc<RunFiles>,
    /// The key whose collection was last sealed, and may have much more to seal.
    pub(super) last_sealed: Option<Vec<u8>>,
}

impl Files {
    pub(super) fn new(area: SpillArea) -> Files {
        Files {
            runs: RunFiles::new(area.clone()),
            last_sealed: None,
            area,
            entries: BTreeMap::new(),
            open: None,
            is_writing: false,
            lost: None,
            hand: 0,
            compaction: None,
            blocking_reads: (0, 0),
        }
    }

    pub(crate) fn holds(&self, at: Position) -> bool {
        let end = u64::from(at.offset) + u64::from(at.length);
        // A file of an earlier run may have been cut short.
        self.get(at.file).is_some_and(|file| end <= file.len_bytes() || file.is_from_earlier_run())
    }

    /// Adds a file that a checkpoint refers to, at a key of this rank. Nothing is appended to it.
    pub(crate) fn adopt(&mut self, file: Arc<File>, rank: u64) {
        self.entries.entry(file.id).or_insert_with(|| Entry {
            bytes: file.len_bytes(),
            file,
            first_rank: rank,
        });
    }

    pub(super) fn get(&self, id: u32) -> Option<&Arc<File>> {
        self.entries.get(&id).map(|entry| &entry.file)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<File>> {
        self.entries.values().map(|entry| &entry.file)
    }

    fn total_bytes(&self) -> u64 {
        self.entries.values().map(|entry| entry.bytes).sum()
    }

    /// Returns the file for values that begin at `rank`.
    pub(super) fn begin_write(&mut self, rank: u64) -> Arc<File> {
        assert!(!core::mem::replace(&mut self.is_writing, true), "a partition has one write at a time");
        self.open.take_if(|id| self.entries[id].file.is_condemned());
        let id = *self.open.get_or_insert_with(|| {
            let file = self.area.new_file();
            let id = file.id;
            self.entries.insert(id, Entry { file, bytes: 0, first_rank: rank });
            id
        });
        Arc::clone(&self.entries[&id].file)
    }

    /// Takes the size of a write, or `None` if it has failed. Returns false if the write was that of another partition.
    pub(super) fn end_write(&mut self, file: &File, written_bytes: Option<u64>) -> bool {
        let is_own = self.is_writing && self.open == Some(file.id);
        let Some(entry) = self.entries.get_mut(&file.id).filter(|_| is_own) else { return false };
        self.is_writing = false;
        entry.bytes += written_bytes.unwrap_or(0);
        let bytes = entry.bytes;
        if written_bytes.is_none() || bytes >= self.area.full_file_bytes(self.total_bytes()) {
            self.open = None;
        }
        true
    }

    /// Writes a value that cannot be read. It blocks, and returns `None` if the write fails.
    pub(super) fn append_lost(&mut self, bytes: &[u8]) -> Option<Position> {
        let earlier = self.lost.take().and_then(|id| self.get(id).cloned());
        let file = earlier.unwrap_or_else(|| self.area.new_file());
        file.dedicate_to_lost_values();
        let offset = u32::try_from(file.append(bytes).ok()?).ok()?;
        let id = *self.lost.insert(file.id);
        self.entries.entry(id).or_insert(Entry { file, bytes: 0, first_rank: 0 }).bytes += bytes.len() as u64;
        Some(Position { file: id, offset, length: bytes.len() as u32 })
    }

    /// Removes the files that the table does not refer to. It takes O(1) time if there are none.
    pub(super) fn take_unused(&mut self, residency: &Residency) -> Vec<Arc<File>> {
        if self.entries.len() == residency.live_bytes.len() {
            return Vec::new();
        }
        let written = self.open.filter(|_| self.is_writing);
        let is_unused = |id: u32| !residency.live_bytes.contains_key(&id) && written != Some(id);
        self.open.take_if(|id| is_unused(*id));
        self.compaction.take_if(|(id, _)| is_unused(*id));
        let unused = self.entries.extract_if(.., |id, _| is_unused(*id)).map(|(_, entry)| entry.file);
        unused.inspect(|file| self.runs.retired().add(file)).collect()
    }

    /// Whether over `1 / divisor` of the files' space is unused.
    pub(super) fn is_wasteful(&self, divisor: u64, residency: &Residency) -> bool {
        let total = self.total_bytes();
        total.saturating_sub(residency.live_bytes.values().sum::<u64>() + self.stuck_bytes(residency))
            > (total / divisor).max(self.area.file_bytes_min())
    }

    /// Whether a [condemned](File::condemn) file still holds whole values.
    pub(super) fn has_condemned(&self) -> bool {
        self.area.has_condemned_files() && self.all().any(|file| file.is_condemned())
    }

    /// The same for a file that a compaction can empty.
    pub(super) fn has_movable_condemned(&self) -> bool {
        self.area.has_condemned_files() && self.all().any(|file| file.is_condemned() && !file.has_damage())
    }

    /// The unused space of the files that no compaction can empty.
    fn stuck_bytes(&self, residency: &Residency) -> u64 {
        if !self.area.has_damage() {
            return 0;
        }
        let damaged = self.entries.iter().filter(|(_, entry)| entry.file.has_damage());
        damaged
            .map(|(id, entry)| entry.bytes.saturating_sub(*residency.live_bytes.get(id).unwrap_or(&0)))
            .sum()
    }

    /// Has all files rewritten, and those that only a checkpoint keeps deleted.
    pub(super) fn condemn_all(&self) {
        let others = self.runs.files().chain(self.runs.retired().existing());
        self.all().cloned().chain(others).for_each(|file| file.condemn());
    }

    /// The file to compact, and where to look for its values. A compaction continues until its file is unused or damaged.
    pub(super) fn next_compaction(&mut self, residency: &Residency) -> Option<(u32, u64)> {
        self.compaction.take_if(|(id, _)| self.area.findings().has_file(*id));
        if self.compaction.is_none()
            && (self.is_wasteful(WASTE_DIVISOR, residency) || self.has_movable_condemned())
        {
            let order = |(id, entry): &(&u32, &Entry)| {
                let used_share = (residency.live_bytes.get(id).unwrap_or(&0) << 10) / entry.bytes.max(1);
                (!entry.file.is_condemned(), used_share)
            };
            let (id, entry) =
                self.entries.iter().filter(|(_, entry)| !entry.file.has_damage()).min_by_key(order)?;
            self.open.take_if(|open| open == id);
            self.compaction = Some((*id, entry.first_rank));
        }
        self.compaction
    }
}
