//! The undo log of an evaluation. While one is open, writes reach neither walks nor subscribers.

use std::sync::Arc;

use super::contents::Contents;
use super::outcome::Tally;
use super::slot::Slot;
use super::walk::Saved;
use super::watches::Watches;
use super::{Location, Store};
use crate::containers::tree::Tree;
use crate::containment::injected;
use crate::entry::once::streams::Streams;
use crate::values::Kind;

/// The changes since a savepoint or a flush.
pub(super) struct Frame {
    pub(super) saved: Saved,
    pub(super) tally: Tally,
    watches: Watches,
    tokens: Tree,
    streams: Streams,
    /// What a flush removed just before this frame began.
    flushed: Option<Box<Contents>>,
}

impl Store {
    #[inline]
    pub(crate) fn is_evaluating(&self) -> bool {
        !self.journal.is_empty()
    }

    /// Starts a frame and returns the depth to which [`Store::undo`] must go to revert it.
    pub(crate) fn push_frame(&mut self, flushed: Option<Box<Contents>>) -> usize {
        self.journal.push(Frame {
            saved: Saved::default(),
            tally: Tally::default(),
            watches: self.watches.clone(),
            tokens: self.tokens.trial.clone(),
            streams: self.streams.clone(),
            flushed,
        });
        self.journal.len() - 1
    }

    /// The tags of the keys that the evaluation may have changed. `None` after a flush, or if there are more than `limit`.
    pub(crate) fn evaluated_tags(&self, limit: usize) -> Option<Vec<u32>> {
        let mut tags = Vec::with_capacity(self.journal.len().min(limit));
        for frame in &self.journal {
            if frame.flushed.is_some() || tags.len() + frame.saved.tags().len() > limit {
                return None;
            }
            tags.extend(frame.saved.tags());
        }
        Some(tags)
    }

    pub(super) fn evaluated_tally(&self) -> Tally {
        self.journal.iter().fold(Tally::default(), |sum, Frame { tally, .. }| Tally {
            changes: sum.changes + tally.changes,
            expired: sum.expired + tally.expired,
            expired_fields: sum.expired_fields + tally.expired_fields,
        })
    }

    pub(crate) fn undo(&mut self, depth: usize) {
        self.undo_into(depth, None);
    }

    /// Ends the frames from `depth` on with `undo`. If that fails, or could not be trusted, the store is in doubt and they are just dropped.
    #[inline]
    pub(crate) fn end_frames(&mut self, depth: usize, undo: impl FnOnce(&mut Store)) {
        self.attempt(undo);
        if self.is_in_doubt {
            self.journal.truncate(depth);
        }
    }

    /// Appends to `kept` what each key had before it was restored: a slot, and whether the key existed.
    pub(super) fn undo_into(&mut self, depth: usize, kept: Option<&mut Vec<(Location, Slot, bool)>>) {
        self.edit(|store| store.revert_frames(depth, kept));
    }

    fn revert_frames(&mut self, depth: usize, mut kept: Option<&mut Vec<(Location, Slot, bool)>>) {
        assert!(depth <= self.journal.len(), "a savepoint is not used after an earlier one");
        while self.journal.len() > depth
            && let Some(frame) = self.journal.pop()
        {
            self.watches = frame.watches;
            (self.tokens.trial, self.streams) = (frame.tokens, frame.streams);
            if let Some(flushed) = frame.flushed {
                assert!(kept.is_none(), "the outcome of a flush is not kept");
                self.garbage.add_contents(Arc::new(core::mem::replace(&mut self.contents, *flushed)));
                continue;
            }
            for (slot, existed) in frame.saved.into_entries() {
                let key = crate::containers::join(&[slot.key()]);
                injected::panic_on_key(&key, injected::IN_UNDO);
                let at = self.locate(&key);
                match (self.contents.swap(at, &key, existed.then_some(slot), self.scope.order), &mut kept) {
                    (Some(undone), Some(kept)) => kept.push((at, undone, true)),
                    (None, Some(kept)) => kept.push((at, Slot::inline(&key, Kind::String, &[]), false)),
                    (Some(undone), None) => self.garbage.add_slot(undone),
                    (None, None) => {}
                }
            }
        }
    }
}
