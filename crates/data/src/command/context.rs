//! What command handlers work with: [`View`] for reads, [`Write`] for writes.

use core::ops::Range;

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};

use super::allowance::{self, Allowance, Tally};
use crate::account::meter;
use crate::arguments::WRONG_TYPE;
use crate::command::Command;
use crate::containers::text::{PAGE_BYTES, PagedText, Text};
use crate::containment::contain;
use crate::events::Class;
use crate::store::Store;
use crate::store::feed::effects::Edit;
use crate::store::slot::{Paged, Slot};
use crate::store::spill::touch_reach;
use crate::table::{self, Handler};
use crate::values::Kind;
use crate::values::collection::Collection;

/// The most that one reply may copy out of the store, counting `ELEMENT_BYTES` more per element.
pub const MAX_REPLY_BYTES: u64 = 512 * 1024 * 1024;
pub(crate) const ELEMENT_BYTES: u64 = 48;
/// A reply exists this many times while it is encoded.
pub(crate) const REPLY_COPIES: usize = 2;
/// The meter is charged whenever a reply passes a multiple of this size.
const REPLY_STEP_BYTES: u64 = 16 << 10;

/// The reply in place of one that exceeds [`MAX_REPLY_BYTES`].
pub const REPLY_TOO_LARGE: ErrorReply =
    ErrorReply::fixed("ERR", "the result would exceed the limit of 512 MiB");
pub(crate) const WRONG_PARTITION: ErrorReply =
    ErrorReply::fixed("WRONGPARTITION", "the key has moved to another partition; nothing was executed");
pub(crate) const TOO_LONG: ErrorReply =
    ErrorReply::fixed("ERR", "string exceeds maximum allowed size (proto-max-bulk-len)");

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) store: &'a Store,
    /// Decides which keys have expired.
    pub(crate) at_ms: u64,
    /// Remaining and idle times count from here; not before `at_ms`.
    pub(crate) now_ms: u64,
    pub(crate) resp3: bool,
    /// Whether the command is [revised](crate::command::revision).
    pub(crate) revised: bool,
    /// Whether lookups count as keyspace hits and misses.
    pub(crate) counted: bool,
    pub(crate) allowance: Allowance<'a>,
}

#[inline]
pub(crate) fn typed(slot: Option<&Slot>, kind: Kind) -> Result<Option<&Slot>, ErrorReply> {
    if slot.is_some_and(|slot| slot.kind() != kind) { Err(WRONG_TYPE) } else { Ok(slot) }
}

/// What a finished reply counts towards [`MAX_REPLY_BYTES`]. Error texts are left out: replicas may differ in them.
pub(crate) fn counted_bytes(reply: &Value) -> u64 {
    let content: u64 = match reply {
        Value::Bulk(text) => text.len() as u64,
        Value::Array(items) | Value::Set(items) => items.iter().map(counted_bytes).sum(),
        Value::Map(pairs) => pairs.iter().map(|(key, value)| counted_bytes(key) + counted_bytes(value)).sum(),
        _ => 0,
    };
    ELEMENT_BYTES + content
}

#[cold]
fn charge_reply_steps(total_bytes: u64, added_bytes: u64) {
    if total_bytes <= MAX_REPLY_BYTES {
        let steps = total_bytes / REPLY_STEP_BYTES - (total_bytes - added_bytes) / REPLY_STEP_BYTES;
        meter::charge(REPLY_COPIES * (steps * REPLY_STEP_BYTES) as usize);
    }
}

impl Store {
    #[inline]
    pub(crate) fn read(&self, wall_ms: u64, command: &Command) -> Value {
        self.local.observe_time(wall_ms);
        self.local.reply_bytes.set(0);
        if let Some(sequence) = &command.sequence
            && let Some(reply) = self.sequences.reply_if_passed(sequence, command)
        {
            return reply;
        }
        self.read_view(wall_ms).execute(command)
    }

    #[inline]
    pub(crate) fn read_stamp_ms(&self, wall_ms: u64) -> u64 {
        self.applied_stamp_ms.max(if self.local.expires_by_clock { wall_ms } else { 0 })
    }

    #[inline]
    pub(crate) fn read_view(&self, wall_ms: u64) -> View<'_> {
        let view = self.view(wall_ms);
        View { at_ms: view.at_ms.max(self.read_stamp_ms(wall_ms)), ..view }
    }

    #[inline]
    pub(crate) fn view(&self, wall_ms: u64) -> View<'_> {
        let at_ms = self.applied_stamp_ms.max(self.target.floor_ms);
        View {
            store: self,
            at_ms,
            now_ms: wall_ms.max(at_ms),
            resp3: false,
            revised: false,
            counted: false,
            allowance: Allowance::UNLIMITED,
        }
    }
}

impl<'a> View<'a> {
    /// Whether the command has the [version 5 mark](crate::command::revision).
    pub(crate) fn is_version_5(&self) -> bool {
        self.allowance.is_limited()
    }

    /// Whether the partition owns everything that `command` touches.
    #[inline]
    pub(crate) fn owns(&self, command: &Command) -> bool {
        self.store.scope.owns_everything() || self.scope_has_keys_of(command)
    }

    #[inline(never)]
    fn scope_has_keys_of(&self, command: &Command) -> bool {
        let scope = &self.store.scope;
        let is_refused =
            || scope.source.refuses(command) || (scope.splitting && command.spec().is_keyspace_wide());
        let owns_keys = || match command.sole_key() {
            Some(key) => scope.owns(key),
            None => command.keys().all(|key| scope.owns(key)),
        };
        !is_refused() && owns_keys()
    }

    #[inline]
    pub(crate) fn execute(&self, command: &Command) -> Value {
        let Handler::Read(handler) = command.spec().handler else {
            panic!("{:?} is not a read", command.spec());
        };
        if !self.owns(command) {
            return WRONG_PARTITION.into();
        }
        if command.is_version_5() && !self.allowance.is_limited() {
            return allowance::execute_alone(&mut { *self }, command);
        }
        if !self.reply_fits(0) {
            return REPLY_TOO_LARGE.into();
        }
        self.store.local.no_touch.set(command.last_mark.into());
        let view = View { resp3: command.is_resp3(), revised: command.is_revised(), counted: true, ..*self };
        // A read changes nothing, so its panic leaves nothing in doubt.
        let reply = contain(|| handler(&view, command.arguments()))
            .unwrap_or_else(|panic| Err(self.store.reply_to_failed_read(panic, command)));
        self.store.local.no_touch.set(0);
        if self.reply_fits(0) { table::reply(reply) } else { REPLY_TOO_LARGE.into() }
    }

    /// Looks a key up without marking it as used.
    #[inline(always)]
    pub(crate) fn peek(&self, key: &[u8]) -> Option<&'a Slot> {
        let slot = self.store.visible(self.store.locate(key), key, self.at_ms);
        let local = &self.store.local;
        if slot.is_some() { &local.hits } else { &local.misses }.add(self.counted.into());
        slot
    }

    #[inline]
    pub(crate) fn slot(&self, key: &[u8]) -> Option<&'a Slot> {
        let found = self.peek(key);
        let local = &self.store.local;
        found.filter(|_| local.no_touch.get() == 0).inspect(|slot| local.touch(slot, Some(slot)));
        found
    }

    #[inline]
    pub(crate) fn string(&self, key: &[u8]) -> Result<Option<&'a Slot>, ErrorReply> {
        typed(self.slot(key), Kind::String)
    }

    /// A string; empty if the key is missing.
    pub(crate) fn text(&self, key: &[u8]) -> Result<Text<'a>, ErrorReply> {
        Ok(self.string(key)?.map(Slot::text).unwrap_or_default())
    }

    /// A collection; empty if the key is missing.
    pub(crate) fn collection(&self, key: &[u8], kind: Kind) -> Result<Collection<'a>, ErrorReply> {
        Ok(typed(self.slot(key), kind)?.map_or_else(|| Collection::new(kind), Slot::collection))
    }

    /// A random number below `bound`. Within an entry, it depends only on the entry's seed.
    pub(crate) fn draw(&self, bound: usize) -> usize {
        self.store.local.random.draw(bound)
    }

    /// Whether the reply can grow by `bytes`.
    #[inline]
    pub(crate) fn reply_fits(&self, bytes: u64) -> bool {
        self.store.local.reply_bytes.get().saturating_add(bytes) <= MAX_REPLY_BYTES
    }

    /// The same for bytes that are about to be built, which a meter must be able to cover.
    pub(crate) fn may_build(&self, bytes: u64) -> bool {
        let fits = self.reply_fits(bytes);
        if fits {
            meter::require(bytes as usize);
        }
        fits
    }

    /// Fails if elements of these lengths would not fit in the reply, or in memory. Returns what they would add.
    pub(crate) fn check_reply_size(
        &self,
        mut lengths: impl Iterator<Item = usize>,
    ) -> Result<usize, ErrorReply> {
        let add = |sum: usize, len| {
            Some(sum + len + ELEMENT_BYTES as usize).filter(|sum| self.reply_fits(*sum as u64))
        };
        lengths.try_fold(0, add).inspect(|bytes| meter::require(*bytes)).ok_or(REPLY_TOO_LARGE)
    }

    /// The same for items of a collection. O(1) unless the whole collection is too large.
    pub(crate) fn check_range(
        &self,
        collection: &Collection<'_>,
        ranks: Range<usize>,
    ) -> Result<(), ErrorReply> {
        collection.require_room_for(ranks.clone());
        if !self.reply_fits(collection.memory_bytes() as u64 + ranks.len() as u64 * ELEMENT_BYTES) {
            self.check_reply_size(
                collection.range(ranks, false).map(|(key, value)| key.len() + value.len()),
            )?;
        }
        Ok(())
    }

    /// [`View::check_range`] for items that a write takes out of the collection, and so copies without a charge that could end it.
    pub(crate) fn check_taken(
        &self,
        collection: &Collection<'_>,
        ranks: Range<usize>,
    ) -> Result<(), ErrorReply> {
        self.check_range(collection, ranks.clone())?;
        if meter::is_in_command() {
            // The copies exist beside the elements, which may have been read from disk.
            let elements = collection.range(ranks, false);
            meter::require(elements.map(|(key, value)| key.len() + value.len()).sum());
        }
        Ok(())
    }

    /// Counts one element towards the reply limit. Past the limit, a read's reply is replaced by an error.
    pub(crate) fn charge(&self, bytes: usize) -> bool {
        let added_bytes = bytes as u64 + ELEMENT_BYTES;
        let total_bytes = self.store.local.reply_bytes.add(added_bytes);
        if total_bytes % REPLY_STEP_BYTES < added_bytes {
            charge_reply_steps(total_bytes, added_bytes);
        }
        total_bytes <= MAX_REPLY_BYTES
    }

    /// Copies an element into the reply. A write must call [`View::check_reply_size`] first.
    pub(crate) fn bulk(&self, bytes: &[u8]) -> Value {
        if self.charge(bytes.len()) { Value::Bulk(Bytes::copy_from_slice(bytes)) } else { Value::Null }
    }

    /// A whole string in a read's reply.
    #[inline]
    pub(crate) fn value(&self, slot: Option<&Slot>) -> Value {
        match slot {
            Some(slot) if !slot.is_small() => self.large_value(slot),
            Some(slot) if self.charge(slot.inline_value().len()) => {
                Value::Bulk(self.store.local.reply_buffer.copy(slot.inline_value()))
            }
            _ => Value::Null,
        }
    }

    fn large_value(&self, slot: &Slot) -> Value {
        // The longest string fits a reply of its own.
        let bytes = (slot.text().len() as u64 + ELEMENT_BYTES).min(MAX_REPLY_BYTES);
        if self.store.local.reply_bytes.add(bytes) > MAX_REPLY_BYTES {
            return Value::Null;
        }
        // The reply shares a string that is not in pages, so only its encoding takes memory.
        let copies = if slot.paged().is_some() { REPLY_COPIES } else { 1 };
        meter::charge(copies * bytes as usize);
        Value::Bulk(slot.value())
    }

    pub(crate) fn unix_ms(&self, stamp_ms: u64) -> u64 {
        stamp_ms.saturating_sub(self.store.clock_offset_ms)
    }
}

pub(crate) struct Write<'a> {
    pub(crate) store: &'a mut Store,
    pub(crate) stamp_ms: u64,
    /// The log index of the entry.
    pub(crate) index: u64,
    pub(crate) resp3: bool,
    pub(crate) revised: bool,
    /// Whether the command is [extended](crate::command::revision).
    pub(crate) extended: bool,
    pub(crate) allowance: Allowance<'a>,
}

impl<'a> Write<'a> {
    #[inline]
    pub(crate) fn new(store: &'a mut Store, index: u64, stamp_ms: u64, seed: u64) -> Write<'a> {
        let stamp_ms = stamp_ms.max(store.target.floor_ms);
        store.now_ms = stamp_ms;
        store.local.observe_time(stamp_ms);
        store.local.random.set(seed);
        store.local.reply_bytes.set(0);
        Write::at(store, index, stamp_ms)
    }

    /// Unlike [`Write::new`], it leaves the store's time and random source alone.
    #[inline]
    pub(crate) fn at(store: &'a mut Store, index: u64, stamp_ms: u64) -> Write<'a> {
        let allowance = Allowance::UNLIMITED;
        Write { store, stamp_ms, index, resp3: false, revised: false, extended: false, allowance }
    }

    /// Executes a read or a write that shares its limits with no other.
    #[inline]
    pub(crate) fn execute(&mut self, command: &Command) -> Value {
        if self.needs_allowance(command) {
            allowance::execute_alone(self, command)
        } else {
            self.dispatch(command)
        }
    }

    /// Executes a write that an evaluation has accepted.
    #[inline]
    pub(crate) fn repeat(&mut self, command: &Command) -> Value {
        if self.needs_allowance(command) { allowance::repeat(self, command) } else { self.dispatch(command) }
    }

    /// A command whose keys have moved must be routed again, and not refused for their former size.
    #[inline(always)]
    fn needs_allowance(&self, command: &Command) -> bool {
        command.is_version_5() && self.view().owns(command)
    }

    /// Entries, batches and scripts all come through here.
    #[inline]
    pub(super) fn dispatch(&mut self, command: &Command) -> Value {
        if self.store.has_cold() { self.load_and_execute(command) } else { self.execute_in_memory(command) }
    }

    #[inline(never)]
    fn load_and_execute(&mut self, command: &Command) -> Value {
        self.minding_damage(command, |write| write.execute_with_disk(command))
    }

    #[inline]
    fn execute_with_disk(&mut self, command: &Command) -> Value {
        if meter::is_in_command() && self.store.has_feed() && command.carried().is_none() {
            // An evaluation records nothing, so only the reach shows what the feed will need of the runs.
            touch_reach(command, command.keys().filter_map(|key| self.store.find(key)), true);
            self.store.check_copied_runs(command);
        }
        match self.store.load_for(command) {
            Ok(stubs) => {
                let reply = self.execute_in_memory(command);
                self.store.unload(stubs);
                reply
            }
            Err(failure) => ErrorReply::from(failure.unless_damage()).into(),
        }
    }

    #[inline(always)]
    fn execute_in_memory(&mut self, command: &Command) -> Value {
        match command.spec().handler {
            Handler::Mutate(_) if !self.view().owns(command) => WRONG_PARTITION.into(),
            Handler::Mutate(handler) => {
                (self.resp3, self.revised) = (command.is_resp3(), command.is_revised());
                self.extended = command.last_mark;
                table::reply(handler(self, command.arguments()))
            }
            Handler::Read(_) => self.view().execute(command),
            Handler::Node => panic!("{:?} belongs to the node, not to a log", command.spec()),
        }
    }

    /// Executes one of several commands that share the limits.
    #[inline]
    pub(crate) fn execute_part(&mut self, command: &Command, tally: &mut Tally) -> Value {
        if meter::is_in_command() {
            self.execute_metered(command, tally)
        } else {
            self.execute_counted(command, tally)
        }
    }

    #[inline(never)]
    fn execute_metered(&mut self, command: &Command, tally: &mut Tally) -> Value {
        self.store.charge_growth();
        let execute = || match command.spec().is_write() {
            true => self.execute_counted(command, tally),
            false => meter::retaining_nothing(|| self.execute_counted(command, tally)),
        };
        let (reply, kept_bytes) = meter::part_of_command(execute, |reply| {
            let bytes = counted_bytes(reply) as usize;
            // A string may be shared with the store, whereas an element of a collection is always a copy.
            let is_copied = crate::entry::once::takes_elements(command.spec());
            let copies_min = if is_copied { REPLY_COPIES } else { 1 };
            copies_min * bytes..=REPLY_COPIES * bytes
        });
        tally.kept_bytes += kept_bytes;
        // A job has the time to free what the command has dropped.
        self.store.garbage.free(usize::MAX);
        reply
    }

    fn execute_counted(&mut self, command: &Command, tally: &mut Tally) -> Value {
        self.store.local.reply_bytes.set(tally.reply_bytes);
        let reply =
            if self.needs_allowance(command) { tally.execute(self, command) } else { self.dispatch(command) };
        // A read that was refused halfway stays counted, or each later one could copy as much again.
        tally.reply_bytes = self.store.local.reply_bytes.get().max(tally.reply_bytes + counted_bytes(&reply));
        reply
    }

    #[inline]
    pub(crate) fn view(&self) -> View<'_> {
        View {
            store: self.store,
            at_ms: self.stamp_ms,
            now_ms: self.stamp_ms,
            resp3: self.resp3,
            revised: self.revised,
            counted: false,
            allowance: self.allowance,
        }
    }

    /// Refuses a string over the limit.
    pub(crate) fn check_length(&self, bytes: usize) -> Result<(), ErrorReply> {
        if bytes > self.store.limits.max_value_bytes as usize
            && bytes > self.store.limits.string_bytes(self.extended)
        {
            Err(TOO_LONG)
        } else {
            Ok(())
        }
    }

    /// Charges an evaluation for members that it removes, if a feed will record them. The evaluation itself records nothing.
    #[inline]
    pub(crate) fn charge_recorded(&self, bytes: impl FnOnce(&View<'_>) -> usize) {
        if meter::is_in_command() && self.store.has_feed() {
            // A record is built, and then copied into the feed.
            meter::retain(2 * bytes(&self.view()));
            meter::require(0);
        }
    }

    /// Refuses to pop more elements than a reply can hold.
    pub(crate) fn check_pop(
        &self,
        key: &[u8],
        kind: Kind,
        count: usize,
        from_tail: bool,
    ) -> Result<(), ErrorReply> {
        let largest = self.store.contents.large_element_bytes().max(self.store.limits.max_value_bytes.into());
        if count <= 1 && self.view().reply_fits(largest + ELEMENT_BYTES) {
            return Ok(());
        }
        let collection = self.view().collection(key, kind)?;
        self.view().check_taken(&collection, collection.end(count, from_tail))
    }

    /// Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        let existed = self.store.replace(self.store.locate(key), key, None);
        if existed {
            self.store.notify(Class::Generic, "del", key);
        }
        existed
    }

    /// Edits the collection at `key`, which starts empty if the key is missing and is deleted if it ends empty.
    /// If anything changed, `event` is reported, unless it is empty, and `describe` tells the feed what.
    /// `change` must fail before it changes anything.
    pub(crate) fn edit_described<T>(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        change: impl FnOnce(&mut Collection<'_>) -> Result<T, ErrorReply>,
        describe: impl FnOnce(&mut Edit<'_>, &T),
    ) -> Result<T, ErrorReply> {
        let mut change = Some(change);
        let mut result = None;
        let changed = self.edit_with(key, kind, event, &mut |collection| {
            result = change.take().map(|change| change(collection))
        })?;
        let result = result.expect("the change runs exactly once")?;
        if changed {
            self.store.record_edit(key, kind, |edit| describe(edit, &result));
        }
        Ok(result)
    }

    /// [`Write::edit_described`] without a description. The feed gets the whole value.
    pub(crate) fn edit<T>(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        change: impl FnOnce(&mut Collection<'_>) -> Result<T, ErrorReply>,
    ) -> Result<T, ErrorReply> {
        let had_value = self.store.is_recording() && self.view().peek(key).is_some();
        let mut is_changed = false;
        let result = self.edit_described(key, kind, event, change, |_, _| is_changed = true);
        if is_changed {
            self.store
                .record(|store, out| out.replacement(key, store.find(key), had_value, store.clock_offset_ms));
        }
        result
    }

    /// Returns whether anything changed.
    fn edit_with(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        change: &mut dyn FnMut(&mut Collection<'_>),
    ) -> Result<bool, ErrorReply> {
        let at = self.store.locate(key);
        let slot = typed(self.store.visible(at, key, self.stamp_ms), kind)?;
        let (changed, mut exists);
        if slot.is_some_and(|slot| slot.paged().is_some()) {
            exists = true;
            changed = self.store.modify(at, key, |slot| {
                let Some(Paged::Collection(collection)) = slot.paged_mut() else { return false };
                change(collection);
                exists = collection.exists();
                let changed = collection.take_changed();
                slot.compact();
                changed
            });
        } else {
            let mut collection = slot.map_or_else(|| Collection::new(kind), Slot::collection);
            change(&mut collection);
            (changed, exists) = (collection.take_changed(), collection.exists());
            if changed && exists {
                let mut new =
                    Slot::of_collection(key, collection).with_deadline(slot.and_then(Slot::deadline));
                new.compact();
                self.store.replace_undescribed(at, key, Some(new));
            }
        }
        if changed && !event.is_empty() {
            self.store.notify(kind.spec().events, event, key);
        }
        if changed && !exists && self.store.replace_undescribed(at, key, None) {
            self.store.notify(Class::Generic, "del", key);
        }
        Ok(changed)
    }

    /// Replaces `key` with a command's result, or deletes it if that is empty. Returns the result's length.
    pub(crate) fn store_result(&mut self, key: &[u8], event: &'static str, result: Collection<'_>) -> Value {
        let len = result.len();
        let kind = result.kind();
        if len == 0 {
            self.delete(key);
        } else {
            self.store.replace(self.store.locate(key), key, Some(Slot::of_collection(key, result)));
            self.store.notify(kind.spec().events, event, key);
        }
        Value::Integer(len as i64)
    }

    /// Overwrites part of a string, creating it or padding it with zero bytes as needed. Returns the new length.
    pub(crate) fn patch(&mut self, key: &[u8], offset: usize, bytes: &[u8]) -> Result<usize, ErrorReply> {
        let at = self.store.locate(key);
        let slot = typed(self.store.visible(at, key, self.stamp_ms), Kind::String)?;
        let old_len = slot.map_or(0, |slot| slot.text().len());
        let end = offset.saturating_add(bytes.len());
        self.check_length(end)?;
        self.allowance.require_bytes(offset.saturating_sub(old_len))?;
        let len = old_len.max(end);
        let existing_len = slot.map(|_| old_len);
        if slot.is_some_and(|slot| slot.paged().is_some() || (len == old_len && len <= PAGE_BYTES)) {
            self.store.modify(at, key, |slot| {
                match slot.paged_mut() {
                    Some(Paged::Text(text)) => text.write(offset, bytes),
                    _ => slot.overwrite(offset, bytes),
                }
                true
            });
            self.store.record_patch(key, offset..end, existing_len);
            return Ok(len);
        }
        let old = slot.map_or(&[][..], Slot::inline_value);
        let new = if len <= PAGE_BYTES {
            let kept = offset.min(old_len);
            Slot::inline(key, Kind::String, &[&old[..kept], &vec![0; offset - kept], bytes])
        } else {
            let mut text = PagedText::default();
            text.write(0, old);
            text.write(offset, bytes);
            Slot::of_paged(key, Paged::Text(text))
        };
        self.store.replace_undescribed(at, key, Some(new.with_deadline(slot.and_then(Slot::deadline))));
        self.store.record_patch(key, offset..end, existing_len);
        Ok(len)
    }
}
