//! Linked checkpoints: snapshots of version 3, which refer to the values in spill files. Writing or loading one reads none of those.
//!
//! They have three more kinds of [records](super::records):
//!
//! ```text
//! tag     value                                                   number
//! 6       the stub of a value on disk                             deadline (0: none)
//! 7, 8    a list with runs, in the items (7) or index (8)         rank of the first item
//! ```
//! Such a checkpoint never leaves its node. A peer gets its [expansion](super::expand).

use std::sync::Arc;

use super::records::{ITEMS, ITEMS_BYTES, Record, index_tag};
use crate::containers::packed;
use crate::containers::tree::runs::links::{LinkedRun, Piece, RunLoader, split_list};
use crate::disk::SpillArea;
use crate::disk::file::File;
use crate::disk::linked::LinkedFiles;
use crate::store::Store;
use crate::store::slot::{Paged, Slot};

pub(super) const STUB: u8 = 6;
pub(super) const ITEM_RUNS: u8 = 7;
pub(super) const INDEX_RUNS: u8 = 8;

impl Record<'_> {
    /// Whether it refers to a spill file.
    pub(crate) fn is_link(self) -> bool {
        matches!(self.tag, STUB | ITEM_RUNS | INDEX_RUNS)
    }

    /// Whether it is a link that adds to an entry which an earlier record started.
    pub(crate) fn has_runs(self) -> bool {
        matches!(self.tag, ITEM_RUNS | INDEX_RUNS)
    }

    /// The entry of a stub's record. Returns `None` if it is malformed.
    pub(super) fn to_cold_slot(self) -> Option<Slot> {
        Slot::of_stored_stub(self.key, self.value, (self.number != 0).then_some(self.number))
    }
}

/// Encodes the links of one checkpoint, and collects their files.
pub(crate) struct LinkWriter {
    area: SpillArea,
    pub(super) files: LinkedFiles,
}

impl LinkWriter {
    pub(super) fn new(area: SpillArea) -> LinkWriter {
        LinkWriter { area, files: LinkedFiles::default() }
    }

    pub(super) fn emit_stub(&mut self, slot: &Slot, emit: &mut dyn FnMut(Record<'_>)) {
        let id = slot.position().expect("the value is on disk").file;
        if self.files.get(id).is_none() {
            self.files.insert(&self.area.file(id).expect("a file is kept while a stub refers to it"));
        }
        emit(Record {
            tag: STUB,
            key: slot.key(),
            value: slot.stored_stub(),
            number: slot.deadline().unwrap_or(0),
        });
    }

    /// [`emit_record`](super::records::emit_record) for an offset after the first, without reading the disk.
    pub(super) fn emit_stretch(
        &mut self,
        slot: &Slot,
        offset: usize,
        emit: &mut dyn FnMut(Record<'_>),
    ) -> Option<usize> {
        let Some(Paged::Collection(collection)) = slot.paged() else { return None };
        let [items, index] = collection.trees()?;
        let (tree, rank, plain_tag, linked_tag) = match (offset - 1).checked_sub(items.len()) {
            None => (items, offset - 1, ITEMS, ITEM_RUNS),
            Some(rank) => (index, rank, index_tag(slot.kind()), INDEX_RUNS),
        };
        // Each record repeats the key, so it should not be shorter than that.
        let key_bytes = slot.key().len();
        let stretch = tree.stretch_from(rank, key_bytes, ITEMS_BYTES.max(key_bytes), &mut self.files);
        let tag = if stretch.is_linked { linked_tag } else { plain_tag };
        emit(Record { tag, key: slot.key(), value: &stretch.bytes, number: rank as u64 });
        Some(offset + stretch.items).filter(|next| *next <= items.len() + index.len())
    }
}

/// A piece of a list that is ready for its tree.
enum Addition<'a> {
    Run(LinkedRun),
    Items(&'a [u8]),
}

/// Loads the links of one checkpoint, and collects their files.
#[derive(Default)]
pub(crate) struct LinkLoader {
    /// Without it, only a checkpoint that has no links can be loaded.
    area: Option<SpillArea>,
    pub(crate) files: LinkedFiles,
    runs: RunLoader,
}

impl LinkLoader {
    pub(crate) fn new(area: Option<SpillArea>) -> LinkLoader {
        LinkLoader { area, ..LinkLoader::default() }
    }

    /// Adds a link to a store. Returns `None` if it is malformed or out of place, or if its file cannot be used.
    pub(crate) fn load(&mut self, record: Record<'_>, store: &mut Store) -> Option<()> {
        store.allow_spills(self.area.as_ref()?);
        if record.has_runs() { self.load_runs(record, store) } else { self.load_stub(record, store) }
    }

    fn file(&mut self, id: u32) -> Option<Arc<File>> {
        if self.files.get(id).is_none() {
            self.files.insert(&self.area.as_ref()?.named_file(id)?);
        }
        self.files.get(id).cloned()
    }

    fn load_stub(&mut self, record: Record<'_>, store: &mut Store) -> Option<()> {
        let slot = record.to_cold_slot()?;
        let file = self.file(slot.position()?.file)?;
        let at = store.locate(record.key);
        if store.contents.find(at, record.key).is_some() {
            return None;
        }
        store.spill.as_mut()?.adopt(file, at.rank());
        store.replace(at, record.key, Some(slot));
        Some(())
    }

    fn load_runs(&mut self, record: Record<'_>, store: &mut Store) -> Option<()> {
        let run_files = Arc::clone(&store.spill.as_ref()?.runs);
        let (largest_bytes, mut pieces) = split_list(record.value)?;
        let mut additions = Vec::new();
        while !pieces.is_empty() {
            additions.push(match Piece::take(&mut pieces)? {
                Piece::Run(link) => {
                    let file = self.file(link.file)?;
                    Addition::Run(self.runs.load(&link, &file, &run_files))
                }
                Piece::Items(items, _) => Addition::Items(items),
            });
        }
        let append = |slot: &mut Slot| {
            let Some(Paged::Collection(collection)) = slot.paged_mut() else { return false };
            let Some([items, index]) = collection.trees_mut() else { return false };
            let tree = if record.tag == ITEM_RUNS { items } else { index };
            if tree.len() as u64 != record.number {
                return false;
            }
            for addition in additions {
                match addition {
                    Addition::Run(run) => tree.append_run(run, largest_bytes),
                    Addition::Items(items) => tree.extend(packed::Reader(items), false),
                }
            }
            true
        };
        store.find(record.key).filter(|slot| !slot.is_cold())?;
        store.modify(store.locate(record.key), record.key, append).then_some(())
    }
}
