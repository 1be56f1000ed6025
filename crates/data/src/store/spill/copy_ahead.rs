//! Lets a backup or a scan run ahead of its reader, so that its walk need not keep old values.
//!
//! A walk keeps the old value of each key that changes before the walk has passed it, and a slow reader gives all keys time to change.
//! When that takes too much memory, jobs continue the walk by themselves. Its output waits in [blocks](crate::disk::blocks), which can move
//! to disk. Only the reader knows which keys it wants, so each piece of output has a label.
//!
//! ```text
//! label   count, length of the piece, length of the key, key
//! ```

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use crate::disk::SpillArea;
use crate::disk::blocks::{Block, BlockStream, BlockUse};
use crate::integer::{put_number, take_number};
use crate::store::Store;
use crate::store::slot::Slot;
use crate::store::spill::Storage;
use crate::store::walks::{Walker, Walks};

/// A smaller value that a walk has taken and not yet encoded is not worth a lookup.
const NOTABLE_BYTES: u64 = 1 << 20;

/// Some of a walk's output for one key.
pub(crate) struct Piece {
    pub(crate) key: Bytes,
    /// What it adds to the reader's count of keys or changes.
    pub(crate) count: u64,
    pub(crate) bytes: Bytes,
}

#[derive(Default)]
pub(crate) struct Labels(Vec<u8>);

impl Labels {
    pub(crate) fn push(&mut self, key: &[u8], count: usize, length: usize) {
        [count, length, key.len()].into_iter().for_each(|number| put_number(&mut self.0, number as u64));
        self.0.extend_from_slice(key);
    }
}

#[derive(Default)]
pub(crate) struct CopyAhead {
    /// How much the next job should copy; 0 while the walk follows its reader.
    pub(crate) step_bytes: usize,
    stream: BlockStream,
    /// The labels and the pieces of each step.
    steps: VecDeque<[Block; 2]>,
    /// The rest of the step that is being read.
    labels: Bytes,
    pieces: Bytes,
    /// Whether the reader has found the next step on disk.
    is_awaited: bool,
    copied_bytes: u64,
}

impl CopyAhead {
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.steps.is_empty()
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    pub(crate) fn push(&mut self, Labels(labels): Labels, pieces: Vec<u8>) {
        if !labels.is_empty() {
            self.copied_bytes += pieces.len() as u64;
            self.steps.push_back([labels, pieces].map(|it| self.stream.add(it.into_boxed_slice().into())));
        }
    }

    fn begin_step(&mut self, read: fn(&Block) -> Option<Bytes>) -> Option<()> {
        let [labels, pieces] = self.steps.front()?;
        self.is_awaited = true;
        (self.labels, self.pieces) = read(labels).zip(read(pieces))?;
        self.is_awaited = false;
        self.steps.pop_front().map(drop)
    }

    /// Reads the step that the reader waits for, if there is one. It blocks.
    pub(crate) fn load(&mut self) {
        if self.is_awaited {
            self.begin_step(Block::read);
        }
    }

    /// The next piece, unless there is none or a job must [load](CopyAhead::load) it.
    pub(crate) fn pop(&mut self) -> Option<Piece> {
        if self.labels.is_empty() {
            self.begin_step(Block::resident)?;
        }
        let mut rest = &self.labels[..];
        let [count, length, key_length] = [(); 3].map(|()| take_number(&mut rest).expect("a label is whole"));
        self.labels.advance(self.labels.len() - rest.len());
        let key = self.labels.split_to(key_length as usize);
        Some(Piece { key, count, bytes: self.pieces.split_to(length as usize) })
    }
}

impl Store {
    /// The size of the large ones among these clones whose keys have changed since.
    pub(crate) fn outdated_bytes<'a>(&self, clones: impl Iterator<Item = &'a Slot>) -> u64 {
        let is_outdated = |clone: &&Slot| {
            clone.payload_bytes() >= NOTABLE_BYTES
                && !self.find(clone.key()).is_some_and(|live| live.is_unchanged_from(clone))
        };
        clones.filter(is_outdated).map(|clone| clone.payload_bytes() - clone.sealed_bytes()).sum()
    }
}

impl Walker<'_> {
    /// Has each [long step](Walker::take_long_steps) copy `step_bytes` ahead of their readers, or nothing for 0. Returns the
    /// size of what was copied since the last call.
    pub fn copy_ahead(&mut self, area: &SpillArea, step_bytes: usize) -> u64 {
        let Walks { exports, scans, .. } = &mut self.store.walks;
        let exports = exports.iter_mut().map(|export| &mut export.ahead);
        let mut copied_bytes = 0;
        for ahead in exports.chain(scans.iter_mut().map(|scan| &mut scan.ahead)) {
            if ahead.stream.area().is_none() {
                ahead.stream = BlockStream::new(Some(area), BlockUse::Copy);
            }
            ahead.step_bytes = step_bytes;
            copied_bytes += core::mem::take(&mut ahead.copied_bytes);
        }
        copied_bytes
    }
}

impl<'a> Storage<'a> {
    /// The size of the large values that stay in memory only until the snapshot has encoded them.
    pub fn snapshot_pending_bytes(&self) -> u64 {
        self.store.walks.snapshot.as_ref().map_or(0, |snapshot| snapshot.pending_bytes(self.store))
    }

    /// The size of the old values that exports and scans keep. All of a collection that is in memory counts, although it may share pages with its new value.
    pub fn old_value_bytes(&self) -> u64 {
        let store = self.store;
        let exports = store.walks.exports.iter().map(|export| export.records.old_value_bytes(store));
        exports.chain(store.walks.scans.iter().map(|scan| scan.old_value_bytes(store))).sum()
    }
}
