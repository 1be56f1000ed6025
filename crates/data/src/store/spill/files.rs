//! One partition's spill files: which is being appended to, which are unused, and which is worth compacting.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::containers::tree::runs::RunFiles;
use crate::disk::area::{File, SpillArea};
use crate::store::residency::Residency;
use crate::store::stub::Position;

struct Entry {
    file: Arc<File>,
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
    /// The rank at which the search for cold values continues.
    pub(super) hand: u64,
    /// The file that is being compacted, and the rank at which the search for its values continues.
    pub(super) compaction: Option<(u32, u64)>,
    /// The values that commands have read by themselves since the node last asked, and their size.
    pub(super) blocking_reads: (u64, u64),
    /// The runs of large collections, which have files of their own.
    pub(super) runs: Arc<RunFiles>,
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
            hand: 0,
            compaction: None,
            blocking_reads: (0, 0),
        }
    }

    pub(crate) fn holds(&self, at: Position) -> bool {
        self.entries
            .get(&at.file)
            .is_some_and(|entry| u64::from(at.offset) + u64::from(at.length) <= entry.bytes)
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

    /// Returns the file and the offset for values that begin at `rank`.
    pub(super) fn begin_write(&mut self, rank: u64) -> (Arc<File>, u64) {
        assert!(!core::mem::replace(&mut self.is_writing, true), "a partition has one write at a time");
        let id = *self.open.get_or_insert_with(|| {
            let file = self.area.new_file();
            let id = file.id;
            self.entries.insert(id, Entry { file, bytes: 0, first_rank: rank });
            id
        });
        (Arc::clone(&self.entries[&id].file), self.entries[&id].bytes)
    }

    /// Takes the file's new size, or `None` if the write has failed. Returns false if the write was that of another partition.
    pub(super) fn end_write(&mut self, file: &File, bytes: Option<u64>) -> bool {
        let Some(entry) = self.entries.get_mut(&file.id) else { return false };
        (entry.bytes, self.is_writing) = (bytes.unwrap_or(entry.bytes), false);
        if bytes.is_none_or(|bytes| bytes >= self.area.full_file_bytes(self.total_bytes())) {
            self.open = None;
        }
        true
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
        self.entries.extract_if(.., |id, _| is_unused(*id)).map(|(_, entry)| entry.file).collect()
    }

    /// Whether over `1 / divisor` of the files' space is unused.
    pub(super) fn is_wasteful(&self, divisor: u64, residency: &Residency) -> bool {
        let total = self.total_bytes();
        total - residency.live_bytes.values().sum::<u64>() > (total / divisor).max(self.area.file_bytes_min())
    }

    /// The file to compact, and where to look for its values. A compaction continues until its file is unused.
    pub(super) fn next_compaction(&mut self, residency: &Residency) -> Option<(u32, u64)> {
        if self.compaction.is_none() && self.is_wasteful(3, residency) {
            let used = |(id, entry): &(&u32, &Entry)| {
                (residency.live_bytes.get(id).unwrap_or(&0) << 10) / entry.bytes.max(1)
            };
            let (id, entry) = self.entries.iter().min_by_key(used)?;
            self.open.take_if(|open| open == id);
            self.compaction = Some((*id, entry.first_rank));
        }
        self.compaction
    }
}
