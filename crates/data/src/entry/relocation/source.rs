//! The replicated state of a source: its fence, and the keys that it has given up but not yet deleted.

use bytes::Bytes;
use keypact_resp::{Arguments, ErrorReply, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::command::Request;
use super::{Fence, Selection};
use crate::Command;
use crate::arguments::Reply;
use crate::command::context::Write;
use crate::command::cost::weights::{FREED_BYTE, KEY, SCANNED_KEY, TREE_WRITE};
use crate::command::cost::{Estimate, Meter};
use crate::commands::internal::UNWATCH;
use crate::commands::relocation::{FENCE, TRIM, UNFENCE};
use crate::entry::range::{TRIMMED_PER_ENTRY, leaving};
use crate::entry::{self, MALFORMED, script};
use crate::store::scope::key_at;
use crate::store::slot::Slot;
use crate::store::{Location, Store};

/// One entry looks at this many keys for leftovers. Like the other bounds, this is part of the log format.
const SCANNED_PER_ENTRY: usize = 8192;
/// It stops once the strings that it deletes reach this size. Collections are freed later.
const FREED_PER_ENTRY: u64 = 16 << 20;

const STALE: ErrorReply = ErrorReply::fixed("STALE", "the epoch of the fence has ended");
const PREPARED: ErrorReply = ErrorReply::fixed("TRYAGAIN", "the partition has prepared transactions");
const UNTRIMMED: ErrorReply =
    ErrorReply::fixed("TRYAGAIN", "the partition still holds keys that it has given up");

/// A partition's state as the source of a relocation.
#[derive(Default, PartialEq, Eq)]
pub struct Source {
    pub(crate) fence: Option<(Fence, Selection)>,
    pub(crate) leftovers: Option<Leftovers>,
    /// No fence up to this epoch is accepted.
    pub(super) closed_epoch: u64,
    /// The highest epoch whose trim has finished.
    pub(super) trimmed_epoch: u64,
    pub(super) routed_since: u64,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Leftovers {
    pub(crate) selection: Selection,
    /// Of the trim; 0 for a repair.
    pub(super) epoch: u64,
    /// The rank of the first location that may have any. Unused for a range, which has the ordered index.
    pub(super) cursor: u64,
}

impl Source {
    /// Whether it has neither a fence nor leftovers.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.fence.is_none() && self.leftovers.is_none()
    }

    /// Whether the fence stops a command whatever its keys are.
    pub(crate) fn refuses(&self, command: &Command) -> bool {
        let fence =
            self.fence.as_ref().filter(|_| !keypact_protocol::Bug::RelocationFenceIgnored.is_planted());
        fence.is_some_and(|(_, selection)| {
            command.covers_keyspace()
                || command.reads_undeclared_keys()
                || script::is_call(command)
                || (*selection == Selection::All && entry::can_evaluate(command) && command.id() != UNWATCH)
        })
    }

    /// The fence, from [`super::fence`] until [`super::unfence`] or the first [`super::trim`].
    #[inline]
    pub fn fence(&self) -> Option<Fence> {
        self.fence.as_ref().map(|(fence, _)| *fence)
    }

    /// The highest revision of any [`super::trim`] or [`super::require_revision`], or 0.
    #[inline]
    pub fn routed_since(&self) -> u64 {
        self.routed_since
    }

    /// Whether it may hold keys that it has given up, until a [`super::trim`] replies with 0.
    #[inline]
    pub fn has_leftovers(&self) -> bool {
        self.leftovers.is_some()
    }

    /// The command that deletes the next leftovers, if there are any.
    pub fn unfinished_trim(&self) -> Option<Command> {
        let Leftovers { epoch, selection, .. } = self.leftovers.as_ref()?;
        Some(super::command::continued_trim(*epoch, selection))
    }
}

pub(crate) fn apply_fence(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Fence { epoch, selection }) = Request::of_arguments(FENCE, arguments) else {
        return Err(MALFORMED);
    };
    let store = &mut *write.store;
    let source = &mut store.scope.source;
    match &source.fence {
        Some((fence, _)) if fence.epoch == epoch => return Ok(Value::Integer(fence.mark as i64)),
        Some((fence, _)) if fence.epoch > epoch => return Err(STALE),
        _ if epoch <= source.closed_epoch => return Err(STALE),
        _ if source.leftovers.is_some() || store.scope.splitting => return Err(UNTRIMMED),
        _ if store.transactions.has_prepared() => return Err(PREPARED),
        _ => {}
    }
    let entry = [write.index, write.stamp_ms, store.local.random.get()].map(u64::to_be_bytes);
    let mark = xxh3_64(entry.as_flattened()) >> 1;
    source.fence = Some((Fence { epoch, mark }, selection));
    store.scope_narrowed();
    store.record_fence(epoch);
    Ok(Value::Integer(mark as i64))
}

pub(crate) fn apply_unfence(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Unfence { epoch, revision }) = Request::of_arguments(UNFENCE, arguments) else {
        return Err(MALFORMED);
    };
    let source = &mut write.store.scope.source;
    source.closed_epoch = source.closed_epoch.max(epoch);
    source.routed_since = source.routed_since.max(revision);
    write.store.changed |= source.fence.take_if(|(fence, _)| fence.epoch <= epoch).is_some();
    Ok(Value::ok())
}

pub(crate) fn apply_trim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Trim { epoch, revision, selection, keeps_prefix }) =
        Request::of_arguments(TRIM, arguments)
    else {
        return Err(MALFORMED);
    };
    let store = &mut *write.store;
    let source = &store.scope.source;
    let is_own = |leftovers: &Leftovers| leftovers.epoch == epoch && leftovers.selection == selection;
    if !source.leftovers.as_ref().is_some_and(is_own) {
        let is_closed = epoch > 0 && (epoch < source.closed_epoch || epoch <= source.trimmed_epoch);
        if is_closed || source.fence.as_ref().is_some_and(|(fence, _)| fence.epoch > epoch) {
            return Ok(Value::Integer(0));
        }
        if source.leftovers.is_some() {
            // Those of another trim go first.
            store.delete_leftovers();
            return Ok(Value::Integer(1));
        }
        give_up(store, epoch, revision, selection, keeps_prefix);
    }
    store.delete_leftovers();
    Ok(Value::Integer(store.scope.source.leftovers.is_some().into()))
}

/// Narrows the scope at once, so that a later change of the prefix fences is not undone when the trim ends.
fn give_up(store: &mut Store, epoch: u64, revision: u64, selection: Selection, keeps_prefix: bool) {
    let scope = &mut store.scope;
    let source = &mut scope.source;
    (source.closed_epoch, source.routed_since) =
        (source.closed_epoch.max(epoch), source.routed_since.max(revision));
    let fence = source.fence.take();
    let was_fenced = fence.as_ref().is_some_and(|(_, fenced)| *fenced == selection);
    let has_narrowed = match &selection {
        Selection::All => scope.slots.replace(0..0) != Some(0..0),
        Selection::From(start) => scope.lower_end(start),
        Selection::Prefix(prefix) if keeps_prefix => {
            scope.fence_epoch = scope.fence_epoch.max(revision);
            scope.fences.insert(prefix.clone())
        }
        Selection::Prefix(_) => false,
    };
    store.changed |= fence.is_some();
    store.begin_leftovers(epoch, selection);
    if has_narrowed || store.may_have_leftovers() {
        // A replica that lags may have begun the copy of a later relocation, with these keys.
        store.abort_copy();
        if !was_fenced {
            store.scope_narrowed();
        }
    }
}

impl Store {
    pub(super) fn begin_leftovers(&mut self, epoch: u64, selection: Selection) {
        self.scope.source.leftovers = Some(Leftovers { selection, epoch, cursor: 0 });
        self.local.leftover_count.set(0);
    }

    fn may_have_leftovers(&self) -> bool {
        match self.scope.source.leftovers.as_ref().map(|leftovers| &leftovers.selection) {
            None => false,
            Some(Selection::All) => self.contents.len() > 0,
            Some(Selection::From(_)) => !leaving(self).is_empty(),
            Some(Selection::Prefix(prefix)) => self.contents.may_have_prefix(prefix),
        }
    }

    /// Deletes a bounded number of leftovers, and ends the trim if they were the last.
    pub(crate) fn delete_leftovers(&mut self) {
        let (keys, next) = if self.may_have_leftovers() { self.next_leftovers() } else { (Vec::new(), None) };
        keys.iter().for_each(|key| self.discard(self.locate(key), key));
        let next = next.filter(|_| self.may_have_leftovers());
        let source = &mut self.scope.source;
        match (next, &mut source.leftovers) {
            (Some(cursor), Some(leftovers)) => leftovers.cursor = cursor,
            _ => {
                source.trimmed_epoch =
                    source.trimmed_epoch.max(source.leftovers.take().map_or(0, |all| all.epoch))
            }
        }
    }

    /// The keys that one entry deletes, and the cursor after them unless the table ends there.
    fn next_leftovers(&self) -> (Vec<Bytes>, Option<u64>) {
        let mut keys = Vec::new();
        let mut freed = 0;
        let Some(leftovers) = &self.scope.source.leftovers else { return (keys, None) };
        // Returns whether the entry is full.
        let mut add = |slot: &Slot| {
            freed += if slot.is_string() { slot.payload_bytes() } else { 0 };
            keys.push(slot.key_bytes());
            keys.len() >= TRIMMED_PER_ENTRY || freed >= FREED_PER_ENTRY
        };
        if let Selection::From(_) = leftovers.selection {
            let positions = self.contents.ordered.range(leaving(self)).rev();
            let is_full = positions.filter_map(|(position, _)| self.find(key_at(position))).any(add);
            return (keys, is_full.then_some(0));
        }
        let mut previous = None;
        let mut is_full = false;
        for (scanned, (at, slot)) in self.contents.iter_from(Location::of_rank(leftovers.cursor)).enumerate()
        {
            if previous.replace(at) != Some(at) && (is_full || scanned >= SCANNED_PER_ENTRY) {
                return (keys, Some(at.rank()));
            }
            is_full |= self.scope.is_leftover(slot.key()) && add(slot);
        }
        (keys, None)
    }

    /// Whether [`Store::count_leftovers`] has to scan the table.
    pub(crate) fn must_scan_leftovers(&self) -> bool {
        let has_prefix = |leftovers: &Leftovers| !matches!(leftovers.selection, Selection::From(_));
        self.scope.source.leftovers.as_ref().is_some_and(has_prefix)
            && (self.local.leftover_count.get() == 0 || self.is_evaluating())
    }

    /// The number of leftovers. The first call during the trim of a prefix is O(n).
    pub(crate) fn count_leftovers(&self) -> usize {
        match &self.scope.source.leftovers {
            None => 0,
            Some(Leftovers { selection: Selection::From(_), .. }) => leaving(self).len(),
            Some(_) if !self.must_scan_leftovers() => self.local.leftover_count.get() as usize - 1,
            Some(_) => {
                let count = self.contents.iter().filter(|slot| self.scope.is_leftover(slot.key())).count();
                if !self.is_evaluating() {
                    self.local.leftover_count.set(count as u64 + 1);
                }
                count
            }
        }
    }
}

pub(crate) fn trim_cost(meter: &Meter<'_>) -> Estimate {
    let store = meter.store;
    let contents = &meter.store.contents;
    let is_due = match Selection::decode(meter.argument(2)) {
        Some(Selection::Prefix(prefix)) => contents.may_have_prefix(&prefix),
        Some(Selection::From(start)) => contents.ordered.search(&start).0 < contents.ordered.len(),
        _ => true,
    };
    Ok(meter.watches_ns()
        + if is_due || store.scope.source.leftovers.is_some() { deletion_ns(store) } else { 0.0 })
}

/// The time of [`Store::delete_leftovers`].
pub(crate) fn deletion_ns(store: &Store) -> f64 {
    let contents = &store.contents;
    let len = contents.len();
    let largest = contents.large_element_bytes().min(store.limits.max_value_bytes.into());
    len.min(SCANNED_PER_ENTRY) as f64 * SCANNED_KEY
        + len.min(TRIMMED_PER_ENTRY) as f64 * (KEY + TREE_WRITE)
        + (contents.memory_bytes().min(FREED_PER_ENTRY) + largest) as f64 * FREED_BYTE
}
