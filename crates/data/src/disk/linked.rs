//! The spill files that a checkpoint refers to, and the steps that make them last as long as it does.
//!
//! ```text
//! sync -> name -> the checkpoint becomes durable -> release those of the checkpoint before it
//! ```
//! Invariant: a file that a durable checkpoint may refer to is synced, has its lasting name, and is not deleted.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::area::SpillArea;
use super::file::File;
use super::lock::{Lock, lock};

/// The files of one checkpoint. They stay readable as long as this exists.
#[derive(Clone, Default)]
pub struct LinkedFiles(BTreeMap<u32, Arc<File>>);

impl core::fmt::Debug for LinkedFiles {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(out, "LinkedFiles({} files)", self.0.len())
    }
}

impl LinkedFiles {
    pub(crate) fn insert(&mut self, file: &Arc<File>) {
        self.0.entry(file.id).or_insert_with(|| Arc::clone(file));
    }

    pub(crate) fn get(&self, id: u32) -> Option<&Arc<File>> {
        self.0.get(&id)
    }

    /// Makes the contents of the files durable. It blocks.
    ///
    /// # Errors
    /// The text of a failed write or sync. The checkpoint must then not be finished.
    pub fn sync(&self) -> Result<(), String> {
        self.0.values().try_for_each(|file| file.sync())
    }

    /// Makes the files outlast the process, until they are [released](NamedFiles::release). It blocks.
    ///
    /// # Errors
    /// As [`LinkedFiles::sync`].
    pub fn name(self, area: &SpillArea) -> Result<NamedFiles, String> {
        let ids: Vec<u32> =
            self.0.values().filter(|file| !file.is_from_earlier_run()).map(|file| file.id).collect();
        area.disk().keep(&ids)?;
        Ok(self.into_named())
    }

    /// [`LinkedFiles::name`] for the files of a checkpoint that was durable at the start.
    pub fn into_named(self) -> NamedFiles {
        self.0.values().for_each(|file| file.add_name());
        NamedFiles(Arc::new(self))
    }
}

/// Files that a checkpoint names. If this is merely dropped, as when the node stops, they stay on disk.
#[derive(Debug)]
pub struct NamedFiles(Arc<LinkedFiles>);

impl NamedFiles {
    /// The files, for a reader of the checkpoint.
    pub fn files(&self) -> &Arc<LinkedFiles> {
        &self.0
    }

    /// Lets the files be deleted. The checkpoint's replacement or removal must be durable.
    pub fn release(self) {
        self.0.0.values().for_each(|file| file.remove_name());
    }
}

/// The files that earlier runs have left. All stay on disk until it is known which of them the checkpoints name.
#[derive(Debug)]
pub struct FoundFiles {
    pub(super) area: SpillArea,
    pub(super) files: NamedFiles,
}

impl FoundFiles {
    /// Ends the start, and deletes the files that have got no name.
    pub fn release(self) {
        self.area.end_start();
        self.files.release();
    }
}

/// The files that a partition has stopped using since its last checkpoint began, with their sizes. Only a new checkpoint frees those that
/// the last one names.
#[derive(Default)]
pub(crate) struct RetiredFiles(Lock<Vec<(Weak<File>, u64)>>);

impl RetiredFiles {
    pub(crate) fn add(&self, file: &Arc<File>) {
        let mut files = lock(&self.0);
        files.retain(|(other, _)| other.strong_count() > 0);
        files.push((Arc::downgrade(file), file.len_bytes()));
    }

    pub(crate) fn clear(&self) {
        lock(&self.0).clear();
    }

    /// The size of those that still exist.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.0).iter().filter(|(file, _)| file.strong_count() > 0).map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn existing(&self) -> Vec<Arc<File>> {
        lock(&self.0).iter().filter_map(|(file, _)| file.upgrade()).collect()
    }
}
