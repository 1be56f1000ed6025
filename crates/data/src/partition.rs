//! One partition: the state that replicas agree on, and the two ways in.

pub(crate) mod borrowed;
mod components;
pub(crate) mod defragment;
pub(crate) mod detach;
pub(crate) mod evaluation;
pub(crate) mod loader;
mod provisional;
pub(crate) mod retired;
pub(crate) mod services;

use bytes::Bytes;
use keypact_resp::Value;

use crate::arguments::argument;
use crate::command::Command;
use crate::command::context::Write;
use crate::disk::damage::{self, naming};
use crate::limits::Limits;
use crate::store::Store;
use crate::store::listing::ListingId;
use crate::store::slot::Slot;
use crate::store::snapshot::{Snapshot, SnapshotMeta, records};
use crate::table::Flags;
use crate::values::hash::commands::named_fields;

/// Keys and values of one partition, at one index of its log.
///
/// Equal entries in equal order give equal state, wherever and whenever they are applied; so does loading a snapshot
/// and going on. A key with a deadline is gone for whoever asks at or after it, whether or not it was removed yet.
pub struct Partition {
    pub(crate) store: Store,
    evaluation: Option<evaluation::Evaluation>,
    finished_hash: Option<(u64, u64)>,
    /// What the snapshot before the last one said it had applied, for a planted bug.
    #[cfg(feature = "plant")]
    pub(crate) earlier_snapshot_index: u64,
}

impl Partition {
    /// An empty partition that has applied nothing. `hash_key` is drawn when the partition is created, and the same on
    /// all its replicas.
    pub fn new(hash_key: [u8; 16]) -> Partition {
        Partition::with_limits(hash_key, Limits::default())
    }

    /// The same with other limits, which must be the same on all replicas.
    ///
    /// # Panics
    /// If the limits are above what can be.
    pub fn with_limits(hash_key: [u8; 16], limits: Limits) -> Partition {
        assert!(limits.max_value_bytes <= Limits::MAX_VALUE_BYTES, "no value is longer than 512 MiB");
        Partition::restored(Store::new(hash_key, limits), 0, 0)
    }

    pub(crate) fn restored(mut store: Store, applied_index: u64, applied_stamp_ms: u64) -> Partition {
        store.local.changes = 0;
        store.applied_index = applied_index;
        store.applied_stamp_ms = applied_stamp_ms;
        Partition {
            store,
            evaluation: None,
            finished_hash: None,
            #[cfg(feature = "plant")]
            earlier_snapshot_index: 0,
        }
    }

    /// Applies the entry at `index`. `stamp_ms` is the entry's Unix time, `seed` its source of chance.
    ///
    /// A command that fails changes nothing but index and stamp. Removes some expired keys first.
    ///
    /// # Panics
    /// If the index does not rise or the stamp falls: the log would be broken. If the command is the node's own.
    #[inline]
    pub fn apply(&mut self, index: u64, stamp_ms: u64, seed: u64, command: &Command) -> Value {
        assert!(self.evaluation.is_none(), "nothing is applied during an evaluation");
        self.store.apply(index, stamp_ms, seed, command)
    }

    /// Executes an internal entry such as [`crate::entry::set_range`] without a log index. Every replica must do the
    /// same before its first entry.
    pub fn initialize(&mut self, command: &Command) -> Value {
        self.store.changed_index = Some(self.store.applied_index);
        let Store { applied_index, applied_stamp_ms, .. } = self.store;
        Write::new(&mut self.store, applied_index, applied_stamp_ms, 0).execute(command)
    }

    /// Looks at what the next few commands will change, given their first keys: together this waits for memory once where one after the other would
    /// each time. It changes nothing, and nobody has to call it. With two million keys a node's work for a `SET` is a tenth less.
    pub fn look_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        Partition::look_ahead_across(keys.map(|key| (self, key)));
    }

    /// [`Partition::look_ahead`] for keys of several partitions.
    #[doc(hidden)]
    pub fn look_ahead_across<'a, 'k>(keys: impl Iterator<Item = (&'a Partition, &'k [u8])>) {
        Store::prefetch(keys.map(|(partition, key)| (&partition.store, key)));
    }

    /// [`Partition::look_ahead`] for the kept replies that these encoded commands will replace.
    #[doc(hidden)]
    #[inline]
    pub fn look_ahead_at_streams<'a>(&self, commands: impl Iterator<Item = &'a [u8]>) {
        self.store.sequences.prefetch(commands.filter_map(Command::encoded_stream));
    }

    /// [`Partition::look_ahead`] for encoded commands, which covers the keys and tokens of `ONCE` envelopes too.
    #[doc(hidden)]
    pub fn look_ahead_at_entries<'a>(&self, entries: impl Iterator<Item = &'a [u8]>) {
        self.store.prefetch_entries(entries);
    }

    /// Takes note of an entry without a command: a no-op, or a tick that moves time on.
    ///
    /// # Panics
    /// As [`Partition::apply`].
    #[inline]
    pub fn skip(&mut self, index: u64, stamp_ms: u64) {
        assert!(self.evaluation.is_none(), "nothing is applied during an evaluation");
        self.store.skip(index, stamp_ms)
    }

    /// Answers a read from all that is applied. Which keys are there the last stamp decides, so that no later reader with another clock sees
    /// one again (for a strong read see [`Partition::read_meets_deadline`]); how long they have left is counted from `wall_ms`, as stamps stand
    /// still while nothing is written. Allocates nothing for `GET`.
    ///
    /// # Panics
    /// If the command is not a read.
    #[inline]
    pub fn read(&self, wall_ms: u64, command: &Command) -> Value {
        self.store.read(wall_ms, command)
    }

    /// Makes reads hide the keys that have expired by their own `wall_ms`. For a replica that gets no entries, and so no stamps, for a long
    /// time. It changes no replicated state.
    #[doc(hidden)]
    pub fn set_expiry_by_clock(&mut self, is_on: bool) {
        self.store.local.expires_by_clock = is_on;
    }

    /// The time by which a read at `wall_ms` decides what has expired.
    #[doc(hidden)]
    #[inline]
    pub fn read_stamp_ms(&self, wall_ms: u64) -> u64 {
        self.store.read_stamp_ms(wall_ms)
    }

    /// Begins to answer a `KEYS` as of `at_ms` and of this moment, in slices ([`Partition::go_on_listing`]), whatever is
    /// written meanwhile. `None` during a split, or if four are under way: each keeps what writes change.
    ///
    /// # Panics
    /// If the command is another one ([`is_listing`]).
    pub fn begin_listing(&mut self, at_ms: u64, command: &Command) -> Option<ListingId> {
        assert!(is_listing(command), "{:?} lists no keys", command.spec());
        if self.is_splitting() {
            return None;
        }
        let at_ms = at_ms.max(self.store.target.floor_ms);
        self.store.walks.listings.begin(argument(command.arguments(), 1), at_ms, &self.store.scope)
    }

    /// Goes on with the oldest listing, until it has looked at so many `entries` and the rest of a bucket; its answer if
    /// it has all.
    pub fn go_on_listing(&mut self, entries: usize) -> Option<(ListingId, Value)> {
        self.store.walks.listings.advance(entries, &self.store.contents, &mut self.store.garbage)
    }

    /// Whether a listing is under way. O(1).
    pub fn is_listing(&self) -> bool {
        !self.store.walks.listings.is_empty()
    }

    /// Whether a deadline of a key that this read touches lies after the applied stamp, at or before `wall_ms`. A strong
    /// read must then first commit a tick, or a reader whose clock is behind could see the key again.
    /// O(log n) if nothing expires up to `wall_ms`, which is nearly always.
    pub fn read_meets_deadline(&self, command: &Command, wall_ms: u64) -> bool {
        if !self.has_unapplied_deadline(wall_ms) {
            return false;
        }
        if command.spec().flags.contains(Flags::KEYSPACE) || command.reads_undeclared_keys() {
            return true;
        }
        let is_unapplied = |at_ms: u64| self.store.applied_stamp_ms < at_ms && at_ms <= wall_ms;
        command.keys().filter_map(|key| self.store.find(key)).any(|slot| {
            slot.end_ms().is_some_and(is_unapplied)
                || match named_fields(command).filter(|_| !slot.is_cold()) {
                    Some(mut fields) => slot.expiring_hash().is_some_and(|hash| {
                        fields.any(|field| hash.field_deadline(field).is_some_and(is_unapplied))
                    }),
                    None => slot.field_deadline_after(self.store.applied_stamp_ms).is_some_and(is_unapplied),
                }
        })
    }

    /// Whether any deadline may lie after the applied stamp, at or before `wall_ms`. O(log n).
    #[doc(hidden)]
    pub fn has_unapplied_deadline(&self, wall_ms: u64) -> bool {
        let contents = &self.store.contents;
        // Only a hash's first deadline is indexed, and it may hide later ones.
        self.store.applied_stamp_ms < wall_ms
            && (contents.deadlines.any_in(self.store.applied_stamp_ms + 1, wall_ms)
                || contents.field_deadlines.first_until(wall_ms).is_some())
    }

    /// Whether some key, removed or not, has a deadline at or before `at_ms`. O(1) in practice.
    pub fn has_deadline_at_or_before(&self, at_ms: u64) -> bool {
        self.next_deadline_ms().is_some_and(|deadline| deadline <= at_ms)
    }

    /// The earliest deadline among keys, fields and tokens that are not yet removed. The node commits a tick when it has passed and nothing
    /// else is proposed; each tick removes up to 256 expired keys and 1,024 fields.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let store = &self.store;
        let of_key = store.contents.deadlines.first().filter(|_| !store.is_expiry_paused());
        [of_key, store.next_field_deadline(), store.tokens.next_deadline_ms()].into_iter().flatten().min()
    }

    /// Index of the last applied entry; 0 before the first.
    #[inline]
    pub fn applied_index(&self) -> u64 {
        self.store.applied_index
    }

    /// Stamp of the last applied entry.
    #[inline]
    pub fn applied_stamp_ms(&self) -> u64 {
        self.store.applied_stamp_ms
    }

    /// Number of keys, with those that have expired but are not yet removed.
    pub fn len(&self) -> usize {
        self.store.contents.len()
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.store.contents.len() == 0
    }

    /// Roughly what keys, values and their tables take, in bytes. O(1). The same on all replicas.
    #[inline]
    pub fn memory_bytes(&self) -> u64 {
        self.store.contents.memory_bytes()
    }

    /// A hash of all keys, values and deadlines, whatever their order. O(n) in bytes. Index and stamp are not in it.
    pub fn state_hash(&self) -> u64 {
        let read = |slot| self.store.read_through(slot).map_or(0, |slot| records::entry_hash(&slot));
        // A value that cannot be read is left out, so that the hash differs from those of the other replicas.
        let hash = |slot| damage::catch(|| naming(Slot::key(slot), || read(slot))).unwrap_or(0);
        self.store.contents.iter().map(hash).fold(0, u64::wrapping_add)
    }

    /// Takes the place of another state: that one's memory is freed bit by bit, as after `FLUSHALL`. At once it would stop
    /// the world for about a second with two million keys. Local settings and statistics carry over.
    pub fn replace(&mut self, old: Partition) {
        self.store.inherit(old.store);
    }

    /// Frees up to `entries` entries of what `FLUSHALL` has thrown away; whether there are more. `apply` does this too;
    /// an idle node may call it.
    #[inline]
    pub fn reclaim(&mut self, entries: usize) -> bool {
        self.store.reclaim(entries)
    }

    /// Takes the values that [`Partition::reclaim`] would free, so that another thread can drop them at once.
    #[doc(hidden)]
    pub fn take_discarded(&mut self) -> Option<impl Send + use<>> {
        (!self.store.garbage.is_empty()).then(|| core::mem::take(&mut self.store.garbage))
    }

    /// Whether [`Partition::reclaim`] has something to free. O(1).
    pub fn has_discarded(&self) -> bool {
        !self.store.garbage.is_empty() || self.store.tokens.has_expired()
    }

    /// Starts a snapshot of the state as it is now. Reads and writes go on; what they change is kept aside until it has
    /// been encoded.
    ///
    /// # Panics
    /// If one is already under way.
    pub fn begin_snapshot(&mut self) -> SnapshotMeta {
        let applied_index = self.store.applied_index;
        // The injected bug stores newer data under the index of the snapshot before.
        #[cfg(feature = "plant")]
        let applied_index = match core::mem::replace(&mut self.earlier_snapshot_index, applied_index) {
            earlier if keypact_protocol::planted(keypact_protocol::Plant::AppliedIndexNotStored) => earlier,
            _ => applied_index,
        };
        let meta = SnapshotMeta {
            applied_index,
            applied_stamp_ms: self.store.applied_stamp_ms,
            hash_key: self.store.hash_key,
            limits: self.store.limits,
        };
        assert!(self.store.walks.snapshot.is_none(), "one snapshot at a time");
        self.store.local.changes = 0;
        self.store.forget_retired_files();
        self.store.walks.snapshot = Some(Box::new(Snapshot::new(meta, &self.store)));
        meta
    }

    /// The next chunk of the snapshot, at most `max_bytes` (and at most [`crate::MAX_CHUNK_BYTES`]) long; `None` after
    /// the last one, or if there is no snapshot.
    pub fn next_chunk(&mut self, max_bytes: usize) -> Option<Bytes> {
        assert!(self.evaluation.is_none(), "a snapshot must not see evaluated writes");
        let store = &mut self.store;
        let chunk = store.walks.snapshot.as_mut()?.next_chunk(max_bytes, &store.contents, &mut store.garbage);
        if let Some(snapshot) = store.walks.snapshot.take_if(|snapshot| snapshot.is_finished()) {
            store.walks.linked_files = snapshot.into_linked_files();
        }
        Some(chunk)
    }

    /// Gives the snapshot up.
    pub fn abort_snapshot(&mut self) {
        self.store.abort_snapshot();
    }

    /// How many entries of the snapshot under way are encoded, and how many it will have; `None` if there is none. O(1).
    pub fn snapshot_progress(&self) -> Option<(u64, u64)> {
        self.store.walks.snapshot.as_ref().map(|snapshot| snapshot.progress())
    }

    /// The same in bytes of the data, so that it also advances within a large value. It counts only what is in chunks. O(1).
    #[doc(hidden)]
    pub fn snapshot_progress_bytes(&self) -> Option<(u64, u64)> {
        self.store.walks.snapshot.as_ref().map(|snapshot| snapshot.progress_bytes())
    }

    /// Checks what must hold between the parts of the state. O(n): for tests and simulators.
    ///
    /// # Panics
    /// If something does not hold.
    pub fn assert_invariants(&self) {
        self.store.assert_invariants();
    }
}

/// Whether this is the command that [`Partition::begin_listing`] answers.
pub fn is_listing(command: &Command) -> bool {
    command.spec().name == "keys"
}

#[cfg(test)]
mod tests;
