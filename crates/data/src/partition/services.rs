//! What a node asks of a partition besides commands: statistics, events, eviction, hashing and splitting.

use std::borrow::Cow;

use bytes::Bytes;
use keypact_partitioning::range::RangeKey;
use keypact_resp::Value;

use super::Partition;
use crate::command::context::View;
use crate::commands::keys::object::AccessFigure;
use crate::events::Class;
use crate::values::Kind;
use crate::{Command, EventClasses, EvictionPolicy, KeyEvent, entry};

/// Figures for `INFO`. The counters are those of this replica since it started or they were reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Statistics {
    /// Keys, including expired ones that are not yet removed.
    pub keys: u64,
    /// Keys with an expiry.
    pub expires: u64,
    /// Their mean remaining time at the last command.
    pub average_ttl_ms: u64,
    /// Lookups by reads that found the key.
    pub hits: u64,
    /// Lookups by reads that did not.
    pub misses: u64,
    /// Keys removed because they expired.
    pub expired: u64,
    /// Keys removed by eviction.
    pub evicted: u64,
    /// Changes to keys since the last snapshot began.
    pub changes: u64,
    /// Stored `ONCE` tokens.
    pub tokens: u64,
    /// Their size, as counted against the table's limit.
    pub token_bytes: u64,
    /// Hashes in which some field has an expiry.
    pub expiring_hashes: u64,
    /// Hash fields removed because they expired.
    pub expired_fields: u64,
}

impl Partition {
    /// The current figures. O(1).
    pub fn statistics(&self) -> Statistics {
        let (local, deadlines) = (&self.store.local, &self.store.contents.deadlines);
        let leftovers = if self.store.must_scan_leftovers() { 0 } else { self.store.count_leftovers() };
        Statistics {
            keys: self.len().saturating_sub(leftovers) as u64,
            expires: deadlines.len() as u64,
            average_ttl_ms: deadlines.mean().saturating_sub(local.access_ms.get()),
            hits: local.hits.get(),
            misses: local.misses.get(),
            expired: local.expired,
            evicted: local.evicted,
            changes: local.changes,
            tokens: self.store.tokens.records,
            token_bytes: self.store.tokens.bytes,
            expiring_hashes: self.store.contents.field_deadlines.len() as u64,
            expired_fields: local.expired_fields,
        }
    }

    /// Sets the counters of [`Statistics`] to zero.
    pub fn reset_statistics(&mut self) {
        let local = &mut self.store.local;
        (local.hits, local.misses, local.expired, local.expired_fields, local.evicted) = Default::default();
    }

    /// What to add to the wall clock to get stamp time, which every method of a partition uses. It is zero until an
    /// [`entry::rebase_clock`].
    #[inline]
    pub fn clock_offset_ms(&self) -> u64 {
        self.store.clock_offset_ms
    }

    /// The catalog revision at which the partition last gave up or regained a prefix; 0 if it never has.
    #[doc(hidden)]
    #[inline]
    pub fn prefix_revision(&self) -> u64 {
        self.store.scope.fence_epoch
    }

    /// Whether `key` is inside the partition's range and under no fenced prefix.
    pub fn owns(&self, key: &[u8]) -> bool {
        self.store.scope.owns(key)
    }

    /// The value of a string key. The lookup counts neither as a hit or miss nor as an access.
    #[doc(hidden)]
    pub fn peek_string(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        let slot = self.store.view(0).peek(key).filter(|slot| self.owns(key) && slot.is_string())?;
        Some(slot.text().whole())
    }

    /// The reply to an `SADD` whose members all exist at `wall_ms`; `None` for any other command.
    #[inline]
    pub fn reply_if_redundant(&self, command: &Command, wall_ms: u64) -> Option<Value> {
        if command.spec().name != "sadd" || self.storage().needs_disk(command) {
            return None;
        }
        let view = self.store.view(wall_ms);
        let view = View { at_ms: view.now_ms, ..view };
        self.store.local.observe_time(wall_ms);
        let set = view.collection(command.argument(1)?, Kind::Set).ok()?;
        let all_exist = command.arguments().iter().skip(2).all(|member| set.field(member).is_some());
        (all_exist && view.owns(command)).then_some(Value::Integer(0))
    }

    /// The number with which this replica would answer `OBJECT FREQ` or `OBJECT IDLETIME`, for comparing it with other replicas'.
    /// An idle time that only tells when the replica was loaded is left out.
    #[doc(hidden)]
    pub fn access_figure(&self, command: &Command, wall_ms: u64) -> Option<i64> {
        let figure = AccessFigure::asked_by(command)?;
        let Value::Integer(number) = self.read(wall_ms, command) else { return None };
        let local = &self.store.local;
        let loaded_seconds = (local.access_ms.get() / 1000).saturating_sub(local.loaded_ms / 1000);
        (figure == AccessFigure::Frequency || number.unsigned_abs() < loaded_seconds).then_some(number)
    }

    /// Whether a split or a relocation's fence is in progress, during which commands on the whole keyspace get `WRONGPARTITION`.
    pub fn is_splitting(&self) -> bool {
        self.store.scope.splitting || self.store.scope.source.fence.is_some()
    }

    /// Chooses the keyspace events that this replica collects. The caller must drain [`Partition::take_events`].
    pub fn set_notifications(&mut self, classes: EventClasses) {
        self.store.local.set_notifications(classes);
    }

    /// Whether this replica collects `expired` events, or `hexpired` events and has fields that expire.
    pub fn notifies_expiry(&self) -> bool {
        let classes = self.store.local.classes;
        classes.has(Class::Expired)
            || (classes.has(Class::Hash) && self.store.next_field_deadline().is_some())
    }

    /// Whether [`Partition::take_events`] has any.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.store.local.events.is_empty()
    }

    /// The events since the last call, in order.
    pub fn take_events(&mut self) -> Vec<KeyEvent> {
        core::mem::take(&mut self.store.local.events)
    }

    /// Turns the collection of ready keys on or off.
    pub fn track_ready_keys(&mut self, on: bool) {
        let local = &mut self.store.local;
        local.tracks_ready = on;
        if !on {
            (local.ready, local.all_ready) = Default::default();
        }
    }

    /// Whether [`Partition::take_ready_keys`] or [`Partition::take_all_ready`] has anything to report.
    #[inline]
    pub fn has_ready_keys(&self) -> bool {
        self.store.local.all_ready || !self.store.local.ready.is_empty()
    }

    /// The lists, sorted sets and streams changed since the last call, in order. A key may repeat.
    pub fn take_ready_keys(&mut self) -> Vec<Bytes> {
        core::mem::take(&mut self.store.local.ready)
    }

    /// Whether a flush, split, fence or snapshot since the last call may have affected any blocked client.
    pub fn take_all_ready(&mut self) -> bool {
        core::mem::take(&mut self.store.local.all_ready)
    }

    /// Sets how this replica tracks accesses and chooses victims.
    pub fn set_eviction_policy(&mut self, policy: EvictionPolicy) {
        self.store.local.policy = policy;
    }

    /// An entry that evicts up to 1,024 keys, stopping once [`Partition::memory_bytes`] is at most `target_bytes`.
    /// `None` if it is already, or if the policy allows no eviction.
    pub fn plan_eviction(&self, target_bytes: u64) -> Option<Command> {
        let excess = self.memory_bytes().checked_sub(target_bytes).filter(|excess| *excess > 0)?;
        let victims = self.store.victims(excess);
        (!victims.is_empty())
            .then(|| entry::evict(target_bytes, self.store.local.policy.is_volatile(), &victims))
    }

    /// Whether an [`entry::state_hash`] is waiting for [`Partition::continue_hashing`].
    pub fn is_hashing(&self) -> bool {
        self.store.walks.hashing.is_some()
    }

    /// Begins to hash the present state at this replica alone, which reads every value. Damage ends that without a result.
    #[doc(hidden)]
    pub fn begin_hashing(&mut self) {
        self.finished_hash = None;
        self.store.begin_hashing(self.store.applied_index);
    }

    /// Hashes about `bytes` more of the state as it was at the entry.
    pub fn continue_hashing(&mut self, bytes: usize) {
        let store = &mut self.store;
        let Some((index, records)) = store.walks.hashing.as_deref_mut() else { return };
        let mut done = 0;
        while done < bytes && records.can_step() {
            records.step(&store.contents, &mut store.garbage, &mut |record, _| done += record.encoded_len());
        }
        if records.is_finished() {
            self.finished_hash = Some((*index, records.hash_sum));
            store.walks.hashing = None;
        } else if records.walk.cold.damage().is_some() {
            records.walk.release(&mut store.garbage);
            store.walks.hashing = None;
        }
    }

    /// The index of the last [`entry::state_hash`] to finish, and [`Partition::state_hash`] at that index.
    pub fn finished_hash(&self) -> Option<(u64, u64)> {
        self.finished_hash
    }

    /// The median key of a range partition with at least two keys, as text for `KeyOrder::split_point`. O(log n).
    pub fn split_key(&self) -> Option<Vec<u8>> {
        entry::range::median(&self.store)
    }

    /// [`Partition::split_key`] as a position.
    pub fn split_point(&self) -> Option<RangeKey> {
        Some(self.store.scope.order?.split_point(&self.split_key()?))
    }

    /// Whether the command is a resent read, and a later write of its stream is applied. [`Partition::read`] then returns the kept reply.
    #[doc(hidden)]
    #[inline]
    pub fn has_passed(&self, read: &Command) -> bool {
        read.sequence.is_some_and(|sequence| self.store.sequences.has_passed(&sequence))
    }

    /// Whether it has applied the last page of an [`entry::import`], or has been activated as the target of a relocation.
    pub fn has_imported(&self) -> bool {
        self.store.scope.imported
    }
}
