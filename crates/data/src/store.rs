//! A partition's keys, and the one path by which they change.
//!
//! A keyed hash places each key in one of [`BUCKETS`] buckets and gives it a 32-bit tag. Each bucket is a hash table
//! that grows alone, so a resize pauses for one bucket at most.
//!
//! Every write is a [`Store::replace`], a [`Store::modify`] or a [`Store::clear`]. These keep the indexes and memory
//! totals, save the old entry for walks or the undo log, invalidate watches and report ready and changed keys.
//! All but `modify` also describe their effect to the feed.

pub(crate) mod backup;
mod bucket;
pub(crate) mod contents;
pub(crate) mod deadlines;
mod doubt;
pub(crate) mod eviction;
pub(crate) mod expiry;
pub(crate) mod feed;
mod fields;
pub(crate) mod garbage;
mod growth;
pub(crate) mod image;
mod journal;
pub(crate) mod listing;
pub(crate) mod local;
mod outcome;
pub(crate) mod provisional;
pub(crate) mod residency;
pub(crate) mod scope;
pub(crate) mod slot;
pub(crate) mod snapshot;
pub(crate) mod spill;
pub(crate) mod stub;
pub(crate) mod trackers;
pub(crate) mod walk;
pub(crate) mod walks;
pub(crate) mod watches;

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;

use bytes::Bytes;
use keypact_protocol::Bug;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_secret;

use self::feed::{Cause, Feed, Operation};
use self::snapshot::records::Records;
use crate::account::meter;
use crate::containment::injected;
use crate::entry::once::streams::Streams;
use crate::entry::once::table::Tokens;
use crate::entry::staged::Staged;
use crate::entry::transaction::state::Transactions;
use crate::entry::{relocation, restore};
use crate::events::{Class, KeyEvent};
use crate::key_log::Extent;
use crate::limits::{Limits, PLAIN_VALUE_BYTES};
use crate::values::Kind;
use crate::values::spec::Waiters;
use contents::Contents;
use garbage::Garbage;
use local::Local;
use scope::Scope;
use slot::Slot;
use walk::Saved;
use walks::Walks;
use watches::Watches;

/// With ten million keys, a bucket has ten thousand.
pub(crate) const BUCKETS: usize = 1024;
/// XXH3 needs at least 136 bytes of secret.
const SECRET_BYTES: usize = 192;
/// An expiry pass removes this many fields for each key that it may remove.
const FIELDS_PER_KEY: usize = 4;
/// The number of entries whose cache misses are overlapped.
pub(crate) const PREFETCH: usize = 16;

/// Where a key belongs. Orders keys the same way on every replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Location {
    pub(crate) bucket: u16,
    pub(crate) tag: u32,
}

impl Location {
    /// As one number below 2^42.
    pub(crate) fn rank(self) -> u64 {
        u64::from(self.bucket) << 32 | u64::from(self.tag)
    }

    pub(crate) fn of_rank(rank: u64) -> Location {
        let bucket = rank >> 32;
        assert!(bucket < BUCKETS as u64, "a rank is below 2^42");
        Location { bucket: bucket as u16, tag: rank as u32 }
    }
}

/// The keyed hash function that places keys.
#[derive(Clone)]
pub(crate) struct KeyHasher(Arc<[u8; SECRET_BYTES]>);

impl KeyHasher {
    pub(crate) fn new(hash_key: [u8; 16]) -> KeyHasher {
        let (mut seed, mut secret) = ([0; 32], [0; SECRET_BYTES]);
        seed[..16].copy_from_slice(&hash_key);
        ChaCha8Rng::from_seed(seed).fill_bytes(&mut secret);
        KeyHasher(Arc::new(secret))
    }

    #[inline]
    pub(crate) fn locate(&self, key: &[u8]) -> Location {
        let hash = xxh3_64_with_secret(key, self.0.as_slice());
        Location { bucket: (hash >> 32) as u16 % BUCKETS as u16, tag: hash as u32 }
    }
}

/// The key table for a detached copy. Allocating one takes longer than most reads, so one copy passes it on to the next.
#[derive(Default)]
pub struct EmptyTable(Option<Contents>);

impl core::fmt::Debug for EmptyTable {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        out.write_str("EmptyTable")
    }
}

pub(crate) struct Store {
    pub(crate) hash_key: [u8; 16],
    pub(crate) limits: Limits,
    pub(crate) hasher: KeyHasher,
    pub(crate) applied_index: u64,
    pub(crate) applied_stamp_ms: u64,
    pub(crate) contents: Contents,
    pub(crate) tokens: Tokens,
    pub(crate) streams: Streams,
    pub(crate) sequences: crate::entry::sequence::table::Table,
    pub(crate) transactions: Transactions,
    pub(crate) scope: Scope,
    pub(crate) watches: Watches,
    /// Stamp time minus Unix time. Deadlines are in stamp time.
    pub(crate) clock_offset_ms: u64,
    pub(crate) provisional: Option<Box<provisional::ProvisionalTime>>,
    /// The index of the last entry that changed anything. `None` until the first version 2 entry, since version 1
    /// snapshots do not have it.
    pub(crate) changed_index: Option<u64>,
    /// Whether anything has changed since this was last reset.
    pub(crate) changed: bool,
    /// The time of the write in progress.
    pub(crate) now_ms: u64,
    pub(crate) walks: Walks,
    pub(crate) restore: restore::Progress,
    /// The state as the target of a relocation.
    pub(crate) target: relocation::target::Target,
    /// Script effects that wait for their last entry.
    pub(crate) staged: Option<Box<Staged>>,
    pub(crate) feed: Feed,
    /// What the local search indexes have yet to learn.
    pub(crate) trackers: trackers::Trackers,
    journal: Vec<journal::Frame>,
    /// A panic has left the store in a state that no undo is known to repair. See [`doubt`].
    pub(crate) is_in_doubt: bool,
    /// The results of this leader's evaluations whose entries are not applied yet, oldest first.
    outcomes: VecDeque<outcome::Outcome>,
    pub(crate) garbage: Garbage,
    pub(crate) local: Local,
    /// What a metered evaluation has brought into memory.
    pub(crate) growth: growth::Growth,
    /// It is present if values may be on disk.
    pub(crate) spill: Option<Box<crate::store::spill::files::Files>>,
}

impl Store {
    pub(crate) fn new(hash_key: [u8; 16], limits: Limits) -> Store {
        Store::with_hasher(hash_key, KeyHasher::new(hash_key), limits, Contents::default())
    }

    /// Returns a function that builds an empty store which owns every key, and otherwise answers reads as this one does now.
    pub(crate) fn empty_copier(&self) -> impl Fn(EmptyTable) -> Store + Send + use<> {
        let (&Store { hash_key, limits, clock_offset_ms, .. }, hasher) = (self, self.hasher.clone());
        let (policy, access_ms, random) =
            (self.local.policy, self.local.access_ms.get(), self.local.random.get());
        move |EmptyTable(contents)| {
            let mut copy = Store::with_hasher(hash_key, hasher.clone(), limits, contents.unwrap_or_default());
            (copy.clock_offset_ms, copy.local.policy) = (clock_offset_ms, policy);
            copy.local.access_ms.set(access_ms);
            copy.local.random.set(random);
            copy
        }
    }

    /// Empties a copy that has no other keys than these.
    pub(crate) fn into_empty_table<'a>(mut self, keys: impl Iterator<Item = &'a [u8]>) -> EmptyTable {
        keys.for_each(|key| _ = self.contents.swap(self.locate(key), key, None, None));
        assert!(self.contents.len() == 0, "a copy has only the keys of its command");
        EmptyTable(Some(self.contents))
    }

    /// Adds another store's entry with its access information, sharing its value. This is not a write.
    pub(crate) fn share_entry(&mut self, slot: &Slot) {
        self.contents.swap(self.locate(slot.key()), slot.key(), Some(slot.clone()), None);
    }

    fn with_hasher(hash_key: [u8; 16], hasher: KeyHasher, limits: Limits, contents: Contents) -> Store {
        Store {
            hash_key,
            limits,
            tokens: Tokens::new(hasher.clone()),
            streams: Streams::default(),
            sequences: Default::default(),
            transactions: Transactions::default(),
            hasher,
            applied_index: 0,
            applied_stamp_ms: 0,
            contents,
            scope: Scope::default(),
            watches: Watches::default(),
            clock_offset_ms: 0,
            provisional: None,
            changed_index: None,
            changed: false,
            now_ms: 0,
            walks: Walks::default(),
            restore: restore::Progress::default(),
            target: relocation::target::Target::default(),
            staged: None,
            feed: Feed::default(),
            trackers: Default::default(),
            journal: Vec::new(),
            is_in_doubt: false,
            outcomes: VecDeque::new(),
            garbage: Garbage::default(),
            local: Local::default(),
            growth: growth::Growth::default(),
            spill: None,
        }
    }

    #[inline]
    pub(crate) fn locate(&self, key: &[u8]) -> Location {
        self.hasher.locate(key)
    }

    /// The entry of `key`, expired or not.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&Slot> {
        self.contents.find(self.locate(key), key)
    }

    /// The entry of `key`, unless it has expired at `at_ms`.
    #[inline]
    pub(crate) fn visible(&self, at: Location, key: &[u8], at_ms: u64) -> Option<&Slot> {
        self.contents.find(at, key).filter(|slot| slot.is_visible(at_ms))
    }

    /// Loads these keys' entries into the processor's cache, one level at a time, so that the misses overlap.
    #[inline]
    pub(crate) fn prefetch<'a, 'k>(keys: impl Iterator<Item = (&'a Store, &'k [u8])>) {
        let locate = |(store, key): (&'a Store, _)| {
            let at = store.locate(key);
            (store.contents.bucket(at.bucket.into()), at.tag)
        };
        let buckets: SmallVec<[_; PREFETCH]> = keys.map(locate).collect();
        core::hint::black_box(buckets.iter().fold(0, |sum, (bucket, _)| sum ^ bucket.len()));
        core::hint::black_box(buckets.iter().fold(0, |sum, (bucket, tag)| sum ^ bucket.prefetch(*tag)));
        let slots: SmallVec<[&Slot; PREFETCH]> =
            buckets.iter().filter_map(|(bucket, tag)| bucket.first_with(*tag)).collect();
        slot::prefetch(&slots);
    }

    /// Sets a key to a string. A value of the old length is written in place.
    pub(crate) fn set(&mut self, at: Location, key: &[u8], value: &[u8], deadline: Option<u64>) {
        let now_ms = self.now_ms;
        let overwrite = |slot: &mut Slot| {
            let fits = slot.is_string()
                && slot.paged().is_none()
                && slot.inline_value().len() == value.len()
                && slot.is_visible(now_ms);
            if fits {
                slot.overwrite(0, value);
                slot.set_deadline(deadline);
            }
            fits
        };
        if value.len() > PLAIN_VALUE_BYTES {
            self.set_huge(at, key, value, deadline);
        } else if self.must_save(at, key) || !self.modify(at, key, overwrite) {
            self.replace_undescribed(at, key, Some(Slot::of_string(key, value, deadline)));
        }
        self.record(|store, out| out.string(key, value, deadline, store.clock_offset_ms));
    }

    /// The string keeps the buffer of its staged write if that has little else, and has the key just before the value.
    #[cold]
    fn set_huge(&mut self, at: Location, key: &[u8], value: &[u8], deadline: Option<u64>) {
        const WASTED_BYTES_MAX: usize = 64 << 10;
        let buffer = self.local.staged_write.as_ref().filter(|it| it.len() <= value.len() + WASTED_BYTES_MAX);
        let shared = buffer.and_then(|buffer| {
            let offset = value.as_ptr().addr().checked_sub(buffer.as_ptr().addr())?;
            let range = offset.checked_sub(key.len())?..offset + value.len();
            buffer.get(range.clone())?.starts_with(key).then(|| buffer.slice(range))
        });
        let slot = match shared {
            Some(data) => Slot::of_buffer(data, key.len()).with_deadline(deadline),
            None => Slot::of_string(key, value, deadline),
        };
        self.replace_undescribed(at, key, Some(slot));
    }

    pub(crate) fn set_deadline(&mut self, at: Location, key: &[u8], deadline: Option<u64>) {
        let exists = self.modify(at, key, |slot| {
            slot.set_deadline(deadline);
            true
        });
        if exists {
            self.record(|store, out| out.deadline(key, deadline, store.clock_offset_ms));
        }
    }

    /// Inserts, replaces or removes an entry. Returns whether the key existed and had not expired.
    #[inline]
    pub(crate) fn replace(&mut self, at: Location, key: &[u8], new: Option<Slot>) -> bool {
        let existed = self.replace_undescribed(at, key, new);
        self.record(|store, out| {
            out.replacement(key, store.contents.find(at, key), existed, store.clock_offset_ms)
        });
        existed
    }

    /// [`Store::replace`] for a caller that describes the change to the feed. The removal of an expired entry is recorded here.
    pub(crate) fn replace_undescribed(&mut self, at: Location, key: &[u8], new: Option<Slot>) -> bool {
        self.edit(|store| store.swap_and_report(at, key, new))
    }

    #[inline(always)]
    fn swap_and_report(&mut self, at: Location, key: &[u8], new: Option<Slot>) -> bool {
        if let Some(slot) = &new {
            let previous = if self.local.policy.is_lfu() { self.contents.find(at, key) } else { None };
            self.local.touch(slot, previous);
        }
        let kind = new.as_ref().map(Slot::kind);
        let old = self.contents.swap(at, key, new, self.scope.order);
        if old.is_none() && kind.is_none() {
            return false;
        }
        let existed = old.as_ref().is_some_and(|old| old.is_visible(self.now_ms));
        if let Some(old) = old.as_ref().filter(|_| !existed) {
            if !self.expires_plainly(at) {
                self.report_expired(old);
            }
            if !Bug::FeedExpiryUnrecorded.is_planted() {
                self.with_cause(Cause::Expired, |store| {
                    store.record(|_, out| _ = out.add(Operation::Delete, key))
                });
            }
        }
        if kind.is_some() && !existed {
            self.notify(Class::New, "new", key);
        }
        let is_reset = |kind: &Kind| kind.spec().waiters == Waiters::ElementsOrReplacement;
        let reset = old.as_ref().map(Slot::kind).filter(is_reset).or(kind.filter(is_reset));
        self.local.has_stream_reset |= reset.is_some();
        self.mark_changed(key, reset.or(kind));
        self.record_for_copy(at, key, false);
        self.save(at, key, old);
        existed
    }

    /// Whether any value is on disk, whole or in part.
    #[inline(always)]
    pub(crate) fn has_cold(&self) -> bool {
        self.contents.residency.cold_keys > 0
    }

    /// Replaces an entry by another form of its value, if `is_current` accepts the present one. This is not a write.
    pub(crate) fn change_form(&mut self, new: Slot, is_current: impl FnOnce(&Slot) -> bool) {
        let (key, is_load) = (crate::containers::join(&[new.key()]), !new.is_cold());
        let at = self.locate(&key);
        let Some(current) = self.contents.find(at, &key).filter(|slot| is_current(slot)) else {
            return self.garbage.add_clone(new);
        };
        let new = new.in_place_of(current);
        let old = self.edit(|store| store.contents.swap(at, &key, Some(new), None));
        let old = old.expect("the entry was just found");
        self.trackers.note(&key, trackers::Note::Moved);
        if !is_load && let Some(copy) = &mut self.walks.copy {
            copy.forget_sent(&key, &mut self.garbage);
        }
        // A value is often loaded to be changed. The walks keep its stub, so that they need not keep the value.
        if is_load && self.journal.iter().all(|frame| !frame.saved.contains(at.tag, &key)) {
            for saved in self.walks.iter_mut().filter_map(|walk| walk.wants(at, &key)) {
                saved.insert(at.tag, &key, Some(old.clone()));
            }
        }
        self.garbage.add_clone(old);
    }

    /// Removes a leftover. The key lives on elsewhere, so nothing is announced or counted as expired.
    pub(crate) fn discard(&mut self, at: Location, key: &[u8]) {
        self.edit(|store| {
            let Some(old) = store.contents.swap(at, key, None, store.scope.order) else { return };
            store.local.leftover_count.set(store.local.leftover_count.get().saturating_sub(1));
            store.local.changes += 1;
            store.trackers.note(key, trackers::Note::Removed);
            store.changed = true;
            store.save(at, key, Some(old));
        });
    }

    /// Whether expired keys and fields must stay, because a relocation depends on exactly what is stored.
    #[inline]
    pub(crate) fn is_expiry_paused(&self) -> bool {
        self.target.is_importing || self.scope.source.fence.is_some()
    }

    /// Edits an entry in place. `change` returns whether it changed anything, and so does this.
    #[inline]
    pub(crate) fn modify(
        &mut self,
        at: Location,
        key: &[u8],
        change: impl FnOnce(&mut Slot) -> bool,
    ) -> bool {
        // A panic in `change` is the command's, and the edit around it is completed.
        self.edit(|store| store.modify_and_report(at, key, change))
            .unwrap_or_else(|panic| resume_unwind(panic))
    }

    #[inline(always)]
    fn modify_and_report(
        &mut self,
        at: Location,
        key: &[u8],
        change: impl FnOnce(&mut Slot) -> bool,
    ) -> Result<bool, contents::Payload> {
        if self.must_save(at, key) {
            self.offer_to_savers(at, key, self.contents.find(at, key).cloned());
        }
        let changed = self.contents.modify(at, key, |slot| {
            change(slot).then(|| {
                self.local.touch(slot, Some(slot));
                slot.kind()
            })
        })?;
        self.record_for_copy(at, key, true);
        let Some(kind @ Some(_)) = changed else { return Ok(false) };
        self.mark_changed(key, kind);
        Ok(true)
    }

    /// Removes everything. O(buckets): the memory is freed later.
    pub(crate) fn clear(&mut self) {
        self.edit(Store::replace_contents);
    }

    fn replace_contents(&mut self) {
        if !self.is_evaluating() {
            self.local.changed_keys.widen(Extent::Flushed);
        }
        self.record(|_, out| _ = out.add(Operation::Flush, &[]));
        if self.contents.len() == 0 {
            // Readers expect a flush from every partition, so an evaluation must keep it.
            self.changed |= self.has_feed();
            return;
        }
        let flushed = core::mem::take(&mut self.contents);
        self.contents.residency.spill_bytes_min = flushed.residency.spill_bytes_min;
        self.watches.invalidate_where(&|key| flushed.find(self.hasher.locate(key), key).is_some());
        self.changed = true;
        if self.is_evaluating() {
            self.push_frame(Some(Box::new(flushed)));
            return;
        }
        self.abort_copy();
        if !Bug::IndexMissesFlush.is_planted() {
            self.trackers.note_flush();
        }
        self.local.leftover_count.set(0);
        self.local.all_ready = self.local.tracks_ready;
        self.local.changes += flushed.len() as u64;
        let flushed = Arc::new(flushed);
        self.walks.iter_mut().for_each(|walk| walk.keep_flushed(&flushed));
        self.garbage.add_contents(flushed);
    }

    /// Call after the partition has given up keys: their watches and blocked clients cannot stay.
    pub(crate) fn scope_narrowed(&mut self) {
        self.watches.invalidate_where(&|key| !self.scope.owns(key));
        self.local.changed_keys.widen(Extent::Unknown);
        self.local.all_ready = self.local.tracks_ready;
        self.changed = true;
    }

    /// The counter to which a change is added now: the evaluation's, or else the replica's.
    #[inline(always)]
    pub(crate) fn change_count(&mut self) -> &mut u64 {
        self.journal.last_mut().map_or(&mut self.local.changes, |frame| &mut frame.tally.changes)
    }

    #[inline(always)]
    fn mark_changed(&mut self, key: &[u8], kind: Option<Kind>) {
        self.changed = true;
        *self.change_count() += 1;
        if self.local.changed_keys.is_enabled()
            || !self.watches.0.is_empty()
            || self.local.tracks_ready
            || !self.trackers.is_empty()
        {
            self.report_change(key, kind);
        }
    }

    #[inline(never)]
    fn report_change(&mut self, key: &[u8], kind: Option<Kind>) {
        self.trackers.note(key, kind.map_or(trackers::Note::Removed, |_| trackers::Note::Written));
        if self.local.changed_keys.is_enabled() && !self.is_evaluating() {
            self.local.changed_keys.record(key);
        }
        if !self.watches.0.is_empty() && (kind.is_some() || !Bug::DeleteKeepsWatch.is_planted()) {
            self.watches.invalidate(key);
        }
        if self.local.tracks_ready
            && kind.is_some_and(|kind| kind.spec().waiters != Waiters::None)
            && !self.is_evaluating()
            && self.local.ready.last().is_none_or(|last| last != key)
        {
            self.local.ready.push(Bytes::copy_from_slice(key));
        }
    }

    /// Reports a keyspace event, if its class is wanted.
    #[inline]
    pub(crate) fn notify(&mut self, class: Class, name: &'static str, key: &[u8]) {
        if self.local.classes.has(class) && !self.is_evaluating() {
            self.local.events.push(KeyEvent { name, key: Bytes::copy_from_slice(key) });
        }
    }

    /// The undo frame, or the walks, that still need the current entry of `key`.
    fn savers(&mut self, at: Location, key: &[u8]) -> SmallVec<[&mut Saved; 2]> {
        if !self.is_evaluating() {
            return self.walks.iter_mut().filter_map(|walk| walk.wants(at, key)).collect();
        }
        injected::panic_on_key(key, injected::IN_EDIT);
        let saved = self.journal.last_mut().map(|frame| &mut frame.saved);
        saved.into_iter().filter(|saved| !saved.contains(at.tag, key)).collect()
    }

    #[inline]
    fn has_savers(&self) -> bool {
        self.walks.keep_old_values() || self.is_evaluating()
    }

    #[inline(always)]
    fn must_save(&mut self, at: Location, key: &[u8]) -> bool {
        self.has_savers() && self.is_unsaved(at, key)
    }

    #[inline(never)]
    fn is_unsaved(&mut self, at: Location, key: &[u8]) -> bool {
        match self.journal.last() {
            Some(frame) => !frame.saved.contains(at.tag, key),
            None => !self.savers(at, key).is_empty(),
        }
    }

    #[inline]
    fn save(&mut self, at: Location, key: &[u8], old: Option<Slot>) {
        if self.has_savers() {
            if meter::is_in_command() {
                self.note_replaced(at, key, old.as_ref());
            }
            self.offer_to_savers(at, key, old);
        } else if let Some(old) = old {
            self.garbage.add_slot(old);
        }
    }

    #[inline(never)]
    fn offer_to_savers(&mut self, at: Location, key: &[u8], old: Option<Slot>) {
        if let Some((last, others)) = self.savers(at, key).split_last_mut() {
            others.iter_mut().for_each(|saved| saved.insert(at.tag, key, old.clone()));
            last.insert(at.tag, key, old);
        } else if let Some(old) = old {
            self.garbage.add_slot(old);
        }
    }

    /// About how many fields [`Store::remove_expired`] would remove.
    #[inline]
    pub(crate) fn fields_to_remove(&self, stamp_ms: u64, limit: usize) -> usize {
        match self.contents.field_deadlines.len() {
            0 => 0,
            _ => self.due_fields(stamp_ms, limit * FIELDS_PER_KEY),
        }
    }

    /// Takes over the local settings of the store that this one replaces, and its memory, to be freed later.
    pub(crate) fn inherit(&mut self, mut old: Store) {
        old.abort_copy();
        old.expire_outcomes(u64::MAX);
        old.local.leftover_count.set(0);
        old.walks.iter_mut().for_each(|walk| walk.release(&mut self.garbage));
        self.garbage.add_contents(Arc::new(old.contents));
        self.garbage.add_buffers(old.feed.buffers());
        self.garbage.append(old.garbage);
        old.local.observe_time(self.local.access_ms.get());
        self.local =
            Local { all_ready: old.local.tracks_ready, loaded_ms: self.local.loaded_ms, ..old.local };
        self.local.changed_keys.widen(Extent::Unknown);
    }

    pub(crate) fn abort_snapshot(&mut self) {
        if let Some(mut snapshot) = self.walks.snapshot.take() {
            snapshot.records.walk.release(&mut self.garbage);
        }
    }

    pub(crate) fn begin_hashing(&mut self, index: u64) {
        if let Some(mut old) = self.walks.hashing.replace(Box::new((index, Records::default()))) {
            old.1.walk.release(&mut self.garbage);
        }
    }

    pub(crate) fn assert_invariants(&self) {
        // A pass over the buckets costs more than the checks of a small partition, so there is only one.
        let mut entries = Vec::with_capacity(self.contents.len());
        self.contents.iter_from(Location::of_rank(0)).for_each(|(at, slot)| {
            entries.push(slot);
            assert!(self.locate(slot.key()) == at, "an entry is at its key's location");
            assert!(self.contents.find(at, slot.key()).is_some(), "an entry can be found");
            let indexed = |deadline| self.contents.deadlines.contains(deadline, at);
            assert!(slot.deadline().is_none_or(indexed), "a deadline is in the index");
            let indexed = |deadline| self.contents.field_deadlines.contains(deadline, at);
            assert!(slot.first_field_deadline().is_none_or(indexed), "a field deadline is in the index");
            let is_kept = |at: stub::Position| self.spill.as_ref().is_some_and(|files| files.holds(at));
            assert!(slot.position().is_none_or(is_kept), "the file of a value on disk is kept");
            // An imported value may be between two patches.
            if self.target.is_importing || slot.is_cold() {
                return;
            }
            // A check that needs the disk ends there.
            let _ =
                crate::containers::tree::runs::access::probe(|| (slot.kind().spec().assert_invariants)(slot));
        });
        let ordered = self.scope.order.map_or(0, |_| self.contents.len());
        assert!(self.contents.ordered.len() == ordered, "a range partition indexes every key");
        self.contents.assert_totals(&entries);
        self.sequences.assert_invariants();
    }
}
