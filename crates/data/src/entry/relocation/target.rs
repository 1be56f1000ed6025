//! The replicated state of a target, and the records that it imports.
//!
//! Patches address items by rank, so a target must hold exactly what its sources sent until it is activated. It therefore
//! removes nothing that expires. A seal only hides what had expired at the source, since a thaw may bring more patches.

use std::collections::BTreeMap;

use keypact_resp::{Arguments, ErrorReply, Value};

use super::Selection;
use super::command::Request;
use super::stream::*;
use crate::arguments::Reply;
use crate::command::context::Write;
use crate::command::cost::weights::{BYTE, FIELD_DEADLINE, LOADED_BYTE};
use crate::command::cost::{Estimate, Meter};
use crate::commands::relocation::{ACTIVATE, IMPORT, OPEN, SEAL};
use crate::containers::packed;
use crate::containers::text::PagedText;
use crate::containers::tree::MIN_BULK_ITEMS;
use crate::entry::once::table as tokens;
use crate::entry::range::leaving;
use crate::store::scope::prefix_of;
use crate::store::slot::{Paged, Slot};
use crate::store::snapshot::records::PAGED;
use crate::store::{Location, Store};

const BROKEN: ErrorReply = ErrorReply::fixed("RESTART", "an earlier part of the import failed");
const MISFIT: ErrorReply = ErrorReply::fixed("RESTART", "a patch does not fit the imported value");
const FOREIGN: ErrorReply = ErrorReply::fixed("RESTART", "an imported key belongs to another partition");
const TOO_LONG: ErrorReply = ErrorReply::fixed("RESTART", "an imported string exceeds the partition's limit");

/// A partition's state as the target of a relocation.
#[derive(Default, PartialEq, Eq)]
pub struct Target {
    pub(crate) is_importing: bool,
    /// A record failed, or the clock was rebased under the imported deadlines.
    pub(super) is_broken: bool,
    /// The latest time of a seal, as a stamp; 0 once activated. Commands run no earlier, so a slower clock revives no key.
    pub(crate) floor_ms: u64,
    /// By source.
    pub(super) inputs: BTreeMap<u64, Input>,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct Input {
    /// The number of the next import or seal.
    pub(super) next: u64,
    /// The epoch and the number of sources, if a seal came last. Otherwise zero.
    pub(super) seal: (u64, u64),
    pub(super) reader: Reader,
}

impl Store {
    /// Call before the clock offset changes: the deadlines that were imported with the old one are wrong.
    pub(crate) fn rebase_import(&mut self) {
        let target = &mut self.target;
        target.is_broken |= target.is_importing && (self.contents.len() > 0 || self.tokens.records > 0);
    }
}

pub(crate) fn apply_open(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Open { epoch, range_end, prefixes }) = Request::of_arguments(OPEN, arguments) else {
        return Err(crate::entry::MALFORMED);
    };
    if prefixes.iter().any(|prefix| prefix_of(prefix) != Some(prefix)) {
        return Err(crate::entry::MALFORMED);
    }
    let scope = &mut write.store.scope;
    let target = &mut write.store.target;
    if !scope.imported {
        target.is_importing = true;
        if scope.order.is_some() {
            scope.end = range_end.to_vec();
        }
        if epoch >= scope.fence_epoch {
            (scope.fence_epoch, scope.fences) = (epoch, prefixes.into_iter().map(<[u8]>::to_vec).collect());
        }
        write.store.changed = true;
        write.store.abort_copy();
    }
    Ok(Value::ok())
}

/// Runs `apply` if `number` is the source's next.
fn in_sequence(
    store: &mut Store,
    source: u64,
    number: u64,
    apply: impl FnOnce(&mut Store, &mut Input) -> Result<(), ErrorReply>,
) -> Reply {
    match store.target.inputs.get(&source).map_or(0, |input| input.next) {
        _ if store.target.is_broken => return Err(BROKEN),
        next if number < next => return Ok(Value::ok()),
        _ if store.scope.imported => return Err(ACTIVATED),
        next if number > next => return Err(GAP),
        _ => {}
    }
    // A replica that lags may have begun the copy of a later relocation, which would miss the imported tokens.
    store.abort_copy();
    let mut input = store.target.inputs.remove(&source).unwrap_or_default();
    let result = apply(store, &mut input);
    store.target.inputs.insert(source, Input { next: number + 1, ..input });
    (store.target.is_importing, store.target.is_broken, store.changed) = (true, result.is_err(), true);
    result.map(|()| Value::ok())
}

pub(crate) fn apply_import(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Import { source, number, bytes }) = Request::of_arguments(IMPORT, arguments) else {
        return Err(crate::entry::MALFORMED);
    };
    let index = write.index;
    in_sequence(write.store, source, number, |store, input| {
        // At time 0 nothing has expired. Subscribers know the keys already, and the prefix fences may be outdated.
        let now_ms = core::mem::take(&mut store.now_ms);
        let classes = core::mem::take(&mut store.local.classes);
        let fences = core::mem::take(&mut store.scope.fences);
        let mut write = Write::at(store, index, 0);
        let result = input.reader.read(bytes, &mut |records| {
            crate::store::Store::prefetch(
                records.iter().map(|record| record.key).map(|key| (&*write.store, key)),
            );
            records.iter().try_for_each(|record| load(&mut write, *record))
        });
        (store.now_ms, store.local.classes, store.scope.fences) = (now_ms, classes, fences);
        input.seal = (0, 0);
        result
    })
}

pub(crate) fn apply_seal(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Seal { source, number, epoch, sources, unix_ms }) =
        Request::of_arguments(SEAL, arguments)
    else {
        return Err(crate::entry::MALFORMED);
    };
    in_sequence(write.store, source, number, |store, input| {
        if !input.reader.is_at_boundary() {
            return Err(MALFORMED);
        }
        input.seal = (epoch, sources.into());
        store.target.floor_ms = store.target.floor_ms.max(unix_ms.saturating_add(store.clock_offset_ms));
        Ok(())
    })
}

pub(crate) fn apply_activate(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Some(Request::Activate { range_end }) = Request::of_arguments(ACTIVATE, arguments) else {
        return Err(crate::entry::MALFORMED);
    };
    let store = &mut *write.store;
    store.changed |= !core::mem::replace(&mut store.scope.imported, true);
    store.target.inputs.values_mut().for_each(|input| input.reader = Reader::default());
    store.target.is_importing = false;
    let floor_ms = core::mem::take(&mut store.target.floor_ms);
    let now_ms = store.now_ms;
    // Otherwise the log's own time has passed the seals, and ordinary expiry will do.
    if floor_ms > 0 && floor_ms >= now_ms {
        store.remove_expired(floor_ms, u32::MAX as usize);
    }
    // A fence or a trim in progress decides the end itself.
    if store.scope.source.is_idle() && store.scope.lower_end(range_end) {
        if !leaving(store).is_empty() {
            store.begin_leftovers(0, Selection::From(range_end.to_vec()));
            store.abort_copy();
        }
        store.scope_narrowed();
    }
    Ok(Value::ok())
}

fn load(write: &mut Write<'_>, record: Record<'_>) -> Result<(), ErrorReply> {
    if record.tag == COMMAND {
        return match write.execute(&parse_command(record.value)?) {
            Value::Error(error) => {
                Err(ErrorReply::new("RESTART", format!("an imported command failed: {error}")))
            }
            _ => Ok(()),
        };
    }
    let store = &mut *write.store;
    let key = record.key;
    if !store.scope.owns(key) {
        return Err(FOREIGN);
    }
    let at = store.locate(key);
    let offset_ms = store.clock_offset_ms;
    let deadline = (record.number > 0).then(|| record.number.saturating_add(offset_ms));
    if matches!(record.tag, SPLICE_ITEMS | SPLICE_INDEX | SPLICE_LIST | WRITE_TEXT) {
        store.load_key(key)?;
    }
    match record.tag {
        DELETE => _ = store.replace(at, key, None),
        SPLICE_ITEMS | SPLICE_INDEX => splice(store, at, record).ok_or(MISFIT)?,
        SPLICE_LIST => {
            ListSplice::decode(&record).and_then(|splice| splice.apply(write, key)).ok_or(MISFIT)?
        }
        WRITE_TEXT => write_text(store, at, record)?,
        DEADLINE => {
            store.contents.find(at, key).ok_or(MISFIT)?;
            store.set_deadline(at, key, deadline);
        }
        TOKEN => {
            let (_, token) = tokens::records(record.value).next().ok_or(MALFORMED)?;
            store.tokens.insert(token.with_deadline(token.deadline_ms.saturating_add(offset_ms)));
        }
        PAGED => _ = store.replace(at, key, Some(Slot::of_string(key, &[], deadline))),
        _ => {
            let slot = record.to_slot().ok_or(MALFORMED)?;
            if slot.is_string() && record.value.len() > store.limits.string_bytes(true) {
                return Err(TOO_LONG);
            }
            store.contents.reserve_like_previous(at);
            store.replace(at, key, Some(slot.with_deadline(deadline)));
        }
    }
    Ok(())
}

/// `None`, with no change, if the splice does not fit.
fn splice(store: &mut Store, at: Location, record: Record<'_>) -> Option<()> {
    let (removed, items) = record.value.split_first_chunk()?;
    let start = usize::try_from(record.number).ok()?;
    let which = usize::from(record.tag == SPLICE_INDEX);
    let end = start.checked_add(u64::from_be_bytes(*removed).try_into().ok()?)?;
    let slot = store.contents.find(at, record.key)?.expanded();
    let Paged::Collection(collection) = slot.paged()? else { return None };
    let tree = collection.trees()?[which];
    packed::count(items).filter(|_| end <= tree.len())?;
    let shift_ms = if record.tag == SPLICE_INDEX { store.clock_offset_ms.cast_signed() } else { 0 };
    let items = shift_index(collection.kind(), items, shift_ms);
    // The clone keeps the removed pages, so that they are freed a few at a time.
    let removed = (end - start >= 16 * MIN_BULK_ITEMS).then(|| tree.clone());
    store.modify(at, record.key, |slot| {
        let Some(Paged::Collection(collection)) = slot.paged_mut() else { return false };
        let Some(tree) = collection.trees_mut().and_then(|trees| trees.into_iter().nth(which)) else {
            return false;
        };
        tree.remove(start..end);
        if start == tree.len() && (start == 0 || items.len() >= 16 * MIN_BULK_ITEMS) {
            tree.extend(packed::Reader(&items), false);
        } else {
            packed::Reader(&items).zip(start..).for_each(|(item, rank)| tree.insert(rank, item));
        }
        slot.compact();
        true
    });
    removed.into_iter().for_each(|tree| store.garbage.add_tree(tree));
    Some(())
}

fn write_text(store: &mut Store, at: Location, record: Record<'_>) -> Result<(), ErrorReply> {
    let slot = store.contents.find(at, record.key).filter(|slot| slot.is_string()).ok_or(MISFIT)?;
    if record.number.saturating_add(record.value.len() as u64) > store.limits.string_bytes(true) as u64 {
        return Err(TOO_LONG);
    }
    // A snapshot does not keep the form of a string.
    if slot.paged().is_none() {
        let mut text = PagedText::default();
        text.write(0, slot.inline_value());
        let paged = Slot::of_paged(record.key, Paged::Text(text)).with_deadline(slot.deadline());
        store.replace(at, record.key, Some(paged));
    }
    store.modify(at, record.key, |slot| {
        let Some(Paged::Text(text)) = slot.paged_mut() else { return false };
        text.write(record.number as usize, record.value);
        true
    });
    Ok(())
}

/// Completing a record copies it, and a patch may move a large string into pages or replace it.
pub(crate) fn import_cost(meter: &Meter<'_>) -> Estimate {
    let store = meter.store;
    let source = crate::containers::u64_at(meter.argument(1), 0);
    let incomplete = store.target.inputs.get(&source).map_or(0, |input| input.reader.rest.len());
    let largest = store.contents.large_element_bytes().min(store.limits.max_value_bytes.into());
    Ok(meter.argument(2).len() as f64 * LOADED_BYTE + (incomplete as u64 + largest) as f64 * BYTE)
}

pub(crate) fn activate_cost(meter: &Meter<'_>) -> Estimate {
    let contents = &meter.store.contents;
    let floor_ms = meter.store.target.floor_ms;
    let is_ahead = floor_ms > 0 && floor_ms >= meter.at_ms;
    let has_fields = is_ahead && contents.field_deadlines.first_until(floor_ms).is_some();
    let keys = match contents.deadlines.count_until(floor_ms, crate::command::cost::PROBED) {
        _ if !is_ahead => 0,
        crate::command::cost::PROBED.. => contents.deadlines.len(),
        count => count,
    };
    // A field with a deadline takes at least this much memory.
    let fields = if has_fields { contents.memory_bytes() as usize / 32 } else { 0 };
    Ok((keys + fields) as f64 * FIELD_DEADLINE + meter.watches_ns())
}

impl Target {
    /// Whether it is a target that has not been activated.
    pub fn is_importing(&self) -> bool {
        self.is_importing
    }

    /// The epoch at which the last thing received from every source was a seal, or 0.
    pub fn sealed_epoch(&self) -> u64 {
        let Target { inputs, is_broken, .. } = self;
        let Some(&Input { seal: (epoch, _), .. }) = inputs.values().next() else { return 0 };
        let is_sealed = inputs.values().all(|input| input.seal == (epoch, inputs.len() as u64));
        if is_sealed && !is_broken { epoch } else { 0 }
    }
}
