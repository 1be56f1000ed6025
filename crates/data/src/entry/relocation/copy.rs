//! A replica's copy of the moving keys: one walk over the live table, then the tokens, then whatever has changed.
//!
//! The walk needs no point-in-time view. A key ahead of it is read later, and a write to a key behind it is recorded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_protocol::Bug;

use super::changes::Changes;
use super::output::{KEY_WORK, Output};
use super::transfer::{LARGE_BYTES, Transfer};
use super::{CopyError, CopyStatus, Format, Selection, Selector};
use crate::entry::once::table as tokens;
use crate::entry::once::table::Record as Token;
use crate::store::garbage::Garbage;
use crate::store::slot::{self, Slot};
use crate::store::spill::read_ahead::ReadAhead;
use crate::store::stub::Position;
use crate::store::walks::{Walker, Walks};
use crate::store::{BUCKETS, Location, PREFETCH, Store};

/// The rank after the last location.
const END: u64 = (BUCKETS as u64) << 32;
/// The changes may take this much memory, or as much as the partition.
const MIN_CHANGES_BYTES: u64 = 64 << 20;
/// What one edit of a large value is assumed to add to its patch.
const EDIT_BYTES: u64 = 256;
/// The time of one step in sealing a collection, as bytes.
const SEALING_WORK: usize = 64 << 10;

pub(crate) struct Copy {
    id: u64,
    selection: Selection,
    format: Format,
    /// The rank of the first location that the walk has not passed.
    cursor: u64,
    /// Keys whose [`Transfer`] is due but has not begun, each with the estimated size of its patch.
    deferred: VecDeque<(Bytes, u64)>,
    /// Keys that are due, and whose values are on disk.
    pub(crate) cold: ReadAhead,
    /// The segments of the token table at the end of the walk.
    segments: VecDeque<Bytes>,
    /// The tokens stored since then, encoded.
    new_tokens: VecDeque<Bytes>,
    new_token_bytes: u64,
    is_first_pass: bool,
    changes: Changes,
    /// What the targets have of each large value.
    sent: BTreeMap<Bytes, Slot>,
    transfer: Option<Transfer>,
    /// The estimated bytes that the transfer has yet to send.
    transfer_weight: u64,
    /// A key, and the rest of a record that a step has begun.
    unsent: Option<(Bytes, Bytes)>,
    keys: u64,
    bytes: u64,
}

impl Copy {
    fn is_moving(&self, store: &Store, key: &[u8]) -> bool {
        self.selection.contains(store.scope.order, key) && store.scope.holds(key)
    }

    fn memory_bytes(&self) -> u64 {
        self.changes.memory_bytes() + self.new_token_bytes
    }

    fn record(&mut self, store: &Store, at: Location, key: &[u8], is_edit: bool) {
        if at.rank() >= self.cursor || !self.is_moving(store, key) {
            return;
        }
        let slot = store.contents.find(at, key);
        let whole = KEY_WORK as u64 + slot.map_or(key.len() as u64, Slot::payload_bytes);
        let in_transfer = self.transfer.as_ref().map(Transfer::value).filter(|value| value.key() == key);
        let is_patch = is_edit && slot.is_some_and(|slot| slot.paged().is_some());
        match in_transfer.or_else(|| self.sent.get(key)).filter(|_| is_patch) {
            Some(sent) => {
                let growth = whole.saturating_sub(sent.payload_bytes());
                self.changes.insert(key, |weight| (weight + EDIT_BYTES).max(growth).min(whole));
            }
            None => self.changes.insert(key, |_| whole),
        }
    }

    fn step(&mut self, store: &mut Store, out: &mut Output<'_>) -> Result<(), CopyError> {
        if let Some(damage) = self.cold.damage() {
            return Err(CopyError::Unsupported(damage.to_string()));
        }
        // Waiting until the end of the walk sends each changed key only once, but the changes must not overflow.
        let is_crowded = self.memory_bytes() > limit_bytes(store) / 4;
        let reserved = if is_crowded { out.budget / 2 } else { usize::MAX };
        while out.budget > 0 {
            if self.unsent.is_some() {
                out.resume(&mut self.unsent);
            } else if self.cold.awaits_runs() {
                break;
            } else if self.transfer.is_some() {
                self.continue_transfer(store, out)?;
            } else if let Some((key, weight)) = self.deferred.pop_front() {
                self.send(store, &key, weight, None, out)?;
            } else if let Some((from, value)) = self.cold.pop() {
                self.send(store, &value.key_bytes(), 0, Some((from, value)), out)?;
            } else if self.cold.is_full() {
                break;
            } else if (!self.is_first_pass || out.budget > reserved)
                && let Some((key, weight)) = self.changes.pop()
            {
                self.send(store, &key, weight, None, out)?;
            } else if self.cursor < END {
                self.walk(store, out)?;
            } else if let Some(segment) = self.segments.pop_front() {
                out.spend(segment.len() / 4);
                let moving = tokens::records(&segment).filter(|(_, token)| self.is_moving(store, token.key));
                moving.for_each(|(_, token)| out.token(token));
            } else if !self.cold.is_empty() {
                if Bug::CopyEndsBeforeLoad.is_planted() {
                    self.cold = Default::default();
                }
                break;
            } else if self.is_first_pass {
                self.is_first_pass = false;
            } else if !self.send_new_token(out) {
                break;
            }
        }
        self.cold.unpin();
        // Tokens get a share even if keys change faster than they are sent.
        out.budget = out.step_bytes / 4;
        while out.budget > 0 && !self.is_first_pass && self.unsent.is_none() && self.send_new_token(out) {}
        Ok(())
    }

    fn send_new_token(&mut self, out: &mut Output<'_>) -> bool {
        let Some(encoded) = self.new_tokens.pop_front() else { return false };
        self.new_token_bytes -= (encoded.len() + KEY_WORK) as u64;
        assert!(!self.new_tokens.is_empty() || self.new_token_bytes == 0, "the bytes are those of the queue");
        tokens::records(&encoded).for_each(|(_, token)| out.token(token));
        true
    }

    /// Passes a few entries. Those at one location stay together, since the cursor cannot tell them apart.
    fn walk(&mut self, store: &Store, out: &mut Output<'_>) -> Result<(), CopyError> {
        let (mut slots, mut previous) = (smallvec::SmallVec::<[&Slot; PREFETCH]>::new(), None);
        assert!(self.deferred.is_empty(), "deferred keys are sent before the walk goes on");
        let start = Location::of_rank(core::mem::replace(&mut self.cursor, END));
        for (at, slot) in store.contents.iter_from(start) {
            if previous.replace(at) != Some(at) && slots.len() >= PREFETCH {
                self.cursor = at.rank();
                break;
            }
            slots.push(slot);
        }
        slot::prefetch(&slots);
        for slot in slots {
            if !self.is_moving(store, slot.key()) {
                out.spend(KEY_WORK / 4);
                continue;
            }
            (self.keys, self.bytes) = (self.keys + 1, self.bytes + slot.payload_bytes());
            if slot.is_cold() {
                self.cold.push(slot.clone());
                out.spend(KEY_WORK / 4);
            } else if Transfer::is_needed(slot) || out.budget == 0 {
                self.deferred.push_back((slot.key_bytes(), 0));
            } else {
                out.small_value(slot)?;
            }
        }
        if self.cursor == END && self.format == Format::Logged {
            self.segments = store.tokens.shared_segments().collect();
        }
        Ok(())
    }

    /// Sends the key's present state, or begins to. `loaded` is what the key had at some position on disk.
    fn send(
        &mut self,
        store: &mut Store,
        key: &[u8],
        weight: u64,
        loaded: Option<(Position, Slot)>,
        out: &mut Output<'_>,
    ) -> Result<(), CopyError> {
        assert!(self.transfer.is_none(), "one value is sent at a time");
        assert!(self.unsent.is_none(), "nothing is emitted inside another record");
        if !store.seal_for_clone(key) {
            self.deferred.push_front((Bytes::copy_from_slice(key), weight));
            out.spend(SEALING_WORK);
            return Ok(());
        }
        let mut old = self.sent.remove(key);
        let current = store.find(key).filter(|slot| out.is_wanted(slot));
        let loaded = loaded.zip(current).filter(|((from, _), stub)| stub.position() == Some(*from));
        let loaded = loaded.map(|((_, value), stub)| value.in_place_of(stub));
        let result = match loaded.as_ref().or(current) {
            Some(stub) if stub.is_cold() => {
                self.cold.push(stub.clone());
                out.spend(KEY_WORK / 4);
                Ok(())
            }
            None => {
                out.delete(key);
                Ok(())
            }
            Some(slot) if !Transfer::is_needed(slot) => out.small_value(slot),
            Some(slot) => Transfer::begin(&mut old, slot.expanded().into_owned(), out, &mut self.unsent).map(
                |transfer| {
                    (self.transfer, self.transfer_weight) = (Some(transfer), weight);
                },
            ),
        };
        old.into_iter().for_each(|old| store.garbage.add_clone(old));
        result
    }

    fn continue_transfer(&mut self, store: &mut Store, out: &mut Output<'_>) -> Result<(), CopyError> {
        let (Some(transfer), before) = (&mut self.transfer, out.budget) else { return Ok(()) };
        let has_more = transfer.step(out, &mut self.unsent, &mut self.cold)?;
        self.transfer_weight = self.transfer_weight.saturating_sub((before - out.budget) as u64);
        if let Some(transfer) = self.transfer.take_if(|_| !has_more) {
            let value = transfer.finish(&mut store.garbage);
            self.transfer_weight = 0;
            self.cold.release_runs();
            let has_left_memory = |now: &Slot| now.is_cold() || (now.has_runs() && !value.has_runs());
            if store.has_cold() && store.find(value.key()).is_none_or(has_left_memory) {
                store.garbage.add_clone(value);
                return Ok(());
            }
            // Gossip writes each element separately, so a patch pays for any paged collection.
            if value.payload_bytes() > LARGE_BYTES || out.format == Format::Convergent {
                self.sent.insert(value.key_bytes(), value);
            }
        }
        Ok(())
    }

    /// Gives up the version of a value that is leaving memory. Its next change is sent whole.
    pub(crate) fn forget_sent(&mut self, key: &[u8], garbage: &mut Garbage) {
        self.sent.remove(key).into_iter().for_each(|value| garbage.add_clone(value));
    }

    fn status(&self, unix_ms: u64) -> CopyStatus {
        assert!(self.is_first_pass || self.cursor == END, "the first pass includes the whole walk");
        let is_sending = self.transfer.is_some() || self.unsent.is_some();
        let unsent =
            self.unsent.as_ref().map_or(0, |(_, rest)| rest.len()) + usize::from(is_sending) * KEY_WORK;
        CopyStatus {
            keys: self.keys,
            bytes: self.bytes,
            walked_permille: if self.is_first_pass { (self.cursor * 999 / END) as u32 } else { 1000 },
            backlog_bytes: self.changes.total_weight()
                + self.new_token_bytes
                + if self.is_first_pass { 0 } else { self.cold.bytes() }
                + self.deferred.iter().map(|(_, weight)| weight).sum::<u64>()
                + self.transfer_weight.max(unsent as u64),
            is_drained: !self.is_first_pass
                && !is_sending
                && self.deferred.is_empty()
                && self.changes.is_empty()
                && self.cold.is_empty()
                && self.new_tokens.is_empty(),
            unix_ms,
        }
    }

    /// Hands everything that may be large to `garbage`.
    pub(crate) fn release(self: Box<Self>, garbage: &mut Garbage) {
        self.changes.release(garbage);
        garbage.add_each(self.sent.into_values().map(Some));
        garbage.add_each(self.segments.into_iter().chain(self.new_tokens).map(|_| None));
        if let Some(transfer) = self.transfer {
            let value = transfer.finish(garbage);
            garbage.add_clone(value);
        }
    }
}

fn limit_bytes(store: &Store) -> u64 {
    MIN_CHANGES_BYTES.max(store.contents.memory_bytes() + store.tokens.bytes)
}

impl Store {
    /// Tells the copy, if there is one, that a key may have changed: in place if `is_edit`.
    #[inline]
    pub(crate) fn record_for_copy(&mut self, at: Location, key: &[u8], is_edit: bool) {
        if self.walks.copy.is_some() && !(is_edit && Bug::ChangedKeyForgotten.is_planted()) {
            self.update_copy(&|copy, store| copy.record(store, at, key, is_edit));
        }
    }

    /// The same for a new token.
    #[inline]
    pub(crate) fn record_token_for_copy(&mut self, token: Token<'_>) {
        if self.walks.copy.is_none() {
            return;
        }
        self.update_copy(&|copy, store| {
            if copy.cursor == END && copy.format == Format::Logged && copy.is_moving(store, token.key) {
                let mut encoded = Vec::new();
                token.encode(&mut encoded);
                copy.new_token_bytes += (encoded.len() + KEY_WORK) as u64;
                copy.new_tokens.push_back(encoded.into());
            }
        });
    }

    #[cold]
    fn update_copy(&mut self, update: &dyn Fn(&mut Copy, &Store)) {
        let is_real = !self.is_evaluating();
        let Some(mut copy) = self.walks.copy.take_if(|_| is_real) else { return };
        update(&mut copy, self);
        if copy.memory_bytes() > limit_bytes(self) {
            copy.release(&mut self.garbage);
        } else {
            self.walks.copy = Some(copy);
        }
    }

    /// Ends the copy, whose next step fails with [`CopyError::Lost`].
    pub(crate) fn abort_copy(&mut self) {
        if let Some(copy) = self.walks.copy.take() {
            copy.release(&mut self.garbage);
        }
    }
}

impl Walks {
    /// Whether the copy can do nothing until values arrive from disk.
    pub fn copy_awaits_disk(&self) -> bool {
        let is_idle =
            |copy: &Copy| copy.transfer.is_none() && copy.unsent.is_none() && copy.deferred.is_empty();
        let awaits_values = |copy: &Copy| is_idle(copy) && copy.cold.is_full() && !copy.cold.has_ready();
        let copy = self.copy.as_ref().filter(|copy| copy.cold.damage().is_none());
        copy.is_some_and(|copy| copy.cold.awaits_runs() || awaits_values(copy))
    }
}

impl Walker<'_> {
    /// Starts a copy of the selected keys on this replica, in place of any other. O(1).
    pub fn begin_copy(&mut self, id: u64, selector: Selector, format: Format) {
        self.store.abort_copy();
        self.store.walks.copy = Some(Box::new(Copy {
            id,
            selection: (&selector).into(),
            format,
            cursor: 0,
            deferred: VecDeque::new(),
            cold: ReadAhead::default(),
            segments: VecDeque::new(),
            new_tokens: VecDeque::new(),
            new_token_bytes: 0,
            is_first_pass: true,
            changes: Changes::default(),
            sent: BTreeMap::new(),
            transfer: None,
            transfer_weight: 0,
            unsent: None,
            keys: 0,
            bytes: 0,
        }));
    }

    /// Ends the copy with this id, if there is one.
    pub fn end_copy(&mut self, id: u64) {
        if self.store.walks.copy.as_ref().is_some_and(|copy| copy.id == id) {
            self.store.abort_copy();
        }
    }

    /// Emits about `max_bytes`, or spends as long on skipping. `emit(key, bytes)` must append `bytes` to the stream of
    /// the target that owns `key`. With 0 bytes it only reports the status.
    ///
    /// # Errors
    /// [`CopyError`]; the copy has ended.
    ///
    /// # Panics
    /// During an evaluation.
    pub fn copy_step(
        &mut self,
        id: u64,
        max_bytes: usize,
        emit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<CopyStatus, CopyError> {
        let store = &mut *self.store;
        assert!(!store.is_evaluating(), "a copy must not see evaluated writes");
        let mut copy = store.walks.copy.take_if(|copy| copy.id == id).ok_or(CopyError::Lost)?;
        let mut out =
            Output::new(copy.format, store.applied_stamp_ms, store.clock_offset_ms, max_bytes, emit);
        let result = copy.step(store, &mut out);
        let status = copy.status(store.applied_stamp_ms.saturating_sub(store.clock_offset_ms));
        store.walks.copy = Some(copy);
        result.inspect_err(|_| store.abort_copy()).map(|()| status)
    }
}
