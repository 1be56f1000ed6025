//! Per-replica settings, counters and outboxes. None of this is replicated or part of a snapshot.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::{Bytes, BytesMut};
use crossbeam_utils::atomic::AtomicCell;

use super::eviction::EvictionPolicy;
use super::expiry::FailedExpiry;
use crate::command::bookkeeping::BookkeepingLimit;
use crate::disk::damage::Damage;
use crate::events::{EventClasses, KeyEvent};
use crate::key_log::ChangedKeys;
use crate::values::string::sketch::Estimates;

/// A number that reads update. One thread uses it; it is atomic only so that [`crate::Loader`] is `Sync`.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    #[inline]
    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    #[inline]
    pub(crate) fn add(&self, amount: u64) -> u64 {
        let sum = self.get().wrapping_add(amount);
        self.set(sum);
        sum
    }

    /// The next number below `bound` of the pseudo-random sequence at whose position the counter stands.
    pub(crate) fn draw(&self, bound: usize) -> usize {
        let random = xxhash_rust::xxh3::xxh3_64(&self.add(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        ((u128::from(random) * bound as u128) >> 64) as usize
    }
}

/// Holds the copies of small values in replies, so that a read allocates nothing. Its memory is used again once they are dropped.
/// It is atomic for the same reason as a [`Counter`].
#[derive(Default)]
pub(crate) struct ReplyBuffer(AtomicCell<Option<Box<BytesMut>>>);

impl ReplyBuffer {
    /// Also the most that one waiting reply keeps in memory.
    const BYTES: usize = 1024;

    #[inline]
    pub(crate) fn copy(&self, bytes: &[u8]) -> Bytes {
        let mut buffer = self.0.take().unwrap_or_default();
        if !buffer.try_reclaim(bytes.len()) {
            *buffer = BytesMut::with_capacity(ReplyBuffer::BYTES);
        }
        buffer.extend_from_slice(bytes);
        let copy = buffer.split().freeze();
        self.0.store(Some(buffer));
        copy
    }
}

#[derive(Default)]
pub(crate) struct Local {
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) expired: u64,
    pub(crate) expired_fields: u64,
    pub(crate) evicted: u64,
    /// Changes to keys since the last snapshot began.
    pub(crate) changes: u64,
    /// One more than the number of leftovers of a prefix; 0 until they are counted.
    pub(crate) leftover_count: Counter,
    /// The last entry that an [injected](crate::containment::injected) panic has struck, or that was replayed.
    pub(crate) repeated_index: u64,
    /// It is set from the panic until the state is discarded.
    pub(crate) failed_expiry: Option<Box<FailedExpiry>>,
    /// The damage behind the error of the latest read that has met some.
    pub(crate) read_damage: AtomicCell<Option<Box<Damage>>>,
    /// Whether an entry may [give keys up](super::spill::damage).
    pub(crate) is_only_member: bool,
    /// The [ranks](super::Location::rank) of the keys that have a [plain expiry](super::expiry).
    pub(crate) plain_expiries: Vec<u64>,
    /// An empty buffer for encoding replies.
    pub(crate) scratch: Vec<u8>,
    /// The random source of commands, reseeded by every entry.
    pub(crate) random: Counter,
    /// The random source of eviction, which must not disturb the other.
    pub(super) sampling: Counter,
    /// The latest time of any read or write.
    pub(crate) access_ms: Counter,
    /// The time of the snapshot that the store was loaded from. Its keys count as accessed then.
    pub(crate) loaded_ms: u64,
    /// 1 during a read of a client with `CLIENT NO-TOUCH`.
    pub(crate) no_touch: Counter,
    /// Bytes in the reply being built.
    pub(crate) reply_bytes: Counter,
    pub(crate) reply_buffer: ReplyBuffer,
    /// The buffer of the staged write that is being applied. Unlike that of a command, it is known to hold nothing else if it is long.
    pub(crate) staged_write: Option<Bytes>,
    pub(crate) estimates: Estimates,
    pub(crate) policy: EvictionPolicy,
    pub(crate) bookkeeping_limit: Option<BookkeepingLimit>,
    pub(crate) classes: EventClasses,
    pub(crate) events: Vec<KeyEvent>,
    pub(crate) changed_keys: ChangedKeys,
    /// See [`crate::Partition::set_expiry_by_clock`].
    pub(crate) expires_by_clock: bool,
    pub(crate) tracks_ready: bool,
    pub(crate) ready: Vec<Bytes>,
    pub(crate) all_ready: bool,
    /// See [`crate::internal::Changes::has_stream_reset`].
    pub(crate) has_stream_reset: bool,
}

impl Local {
    pub(crate) fn set_notifications(&mut self, classes: EventClasses) {
        let published = classes.keyspace() || classes.keyevent();
        self.classes = if published { classes } else { EventClasses::default() };
    }
}
