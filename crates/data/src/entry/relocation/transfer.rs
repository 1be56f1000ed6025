//! Sends one paged or large value in bounded steps, from a clone. If the target has an earlier version, only the
//! differences are sent.

use bytes::{Bytes, BytesMut};

use super::output::{KEY_WORK, Output, Unsent};
use super::stream::{DEADLINE, Record, SPLICE_INDEX, SPLICE_ITEMS, SPLICE_LIST, WRITE_TEXT, shift_index};
use super::suitability::{self, COMMAND_BYTES};
use super::{CopyError, Format};
use crate::Command;
use crate::containers::text::{PAGE_BYTES, Text};
use crate::containers::tree::{Difference, Splice, Tree};
use crate::containers::{packed, tail};
use crate::store::garbage::Garbage;
use crate::store::slot::{Paged, Slot};
use crate::store::snapshot::records::{PAGED, STRING};
use crate::store::spill::read_ahead::ReadAhead;
use crate::values::collection::map::HASH_BYTES;
use crate::values::spec::{Index, Shape};

/// The source keeps a clone of a larger value, to send its changes as patches.
pub(super) const LARGE_BYTES: u64 = 16 << 10;
/// A contiguous string up to this size stays contiguous at the target, so that `GET` shares it.
const MAX_FLAT_BYTES: usize = 16 << 20;
/// The items of one record take about this much.
const RECORD_BYTES: usize = 16 << 10;
/// Differences within a page of a string are found in blocks of this size.
const BLOCK_BYTES: usize = 256;
/// The time to look at a node or an item, as bytes.
const VISIT_WORK: usize = 8;

pub(super) struct Transfer {
    /// What the target had.
    old: Option<Slot>,
    new: Slot,
    phase: Phase,
}

enum Phase {
    /// The next page of a string.
    Text(usize),
    /// The tag says which of the collection's trees it is. The splice is what remains of the latest one.
    Tree(u8, Difference, Splice),
    Done,
}

fn trees(slot: &Slot) -> Option<[&Tree; 2]> {
    let Some(Paged::Collection(collection)) = slot.paged() else { return None };
    collection.trees()
}

fn is_same_string(old: &Slot, new: &Slot) -> bool {
    old.paged().is_none() && new.paged().is_none() && core::ptr::eq(old.inline_value(), new.inline_value())
}

fn is_sent_flat(slot: &Slot) -> bool {
    slot.paged().is_none() && slot.inline_value().len() <= MAX_FLAT_BYTES
}

fn can_patch(old: &Slot, new: &Slot, out: &Output<'_>) -> bool {
    match out.format {
        _ if old.kind() != new.kind() => false,
        _ if !new.is_string() => true,
        _ if is_same_string(old, new) => true,
        Format::Convergent => false,
        Format::Logged => !is_sent_flat(new) && old.text().len() <= new.text().len(),
    }
}

impl Transfer {
    /// Whether the entry is too large, or may be, for [`Output::small_value`].
    pub(super) fn is_needed(slot: &Slot) -> bool {
        slot.paged().is_some() || slot.is_stub() || (slot.is_string() && slot.payload_bytes() > LARGE_BYTES)
    }

    /// Emits the first record. Takes `old` if `new` is sent as a patch to it.
    pub(super) fn begin(
        old: &mut Option<Slot>,
        new: Slot,
        out: &mut Output<'_>,
        unsent: &mut Unsent,
    ) -> Result<Transfer, CopyError> {
        if out.format == Format::Convergent {
            suitability::require(&new)?;
        }
        let old = old.take_if(|old| can_patch(old, &new, out));
        let key = new.key();
        let kind = new.kind();
        let is_patch = old.is_some();
        let head = |tag| Record { tag, key, value: &[], number: 0 };
        let number = out.deadline(&new);
        match out.format {
            Format::Logged if is_patch => out.record(Record { number, ..head(DEADLINE) }),
            Format::Logged if is_sent_flat(&new) => {
                *unsent = out.begin_record(Record { number, ..head(STRING) }, new.value());
            }
            Format::Logged => out.record(Record { number, ..head(PAGED | kind as u8) }),
            Format::Convergent if is_patch => {
                if new.deadline().is_none() && old.as_ref().is_some_and(|old| old.deadline().is_some()) {
                    out.command(&[b"PERSIST", key]);
                }
            }
            Format::Convergent if new.is_string() => *unsent = Some((new.key_bytes(), set_command(&new))),
            Format::Convergent => out.delete(key),
        }
        out.spend(KEY_WORK);
        let is_whole = out.format == Format::Convergent
            || is_sent_flat(&new)
            || old.as_ref().is_some_and(|old| is_same_string(old, &new));
        let mut transfer = Transfer { old, new, phase: Phase::Done };
        transfer.phase = match (transfer.new.is_string(), kind.spec().layout.index) {
            (true, _) if is_whole => Phase::Done,
            (true, _) => Phase::Text(0),
            // Commands address elements by name, so the tree that is ordered by names is compared.
            (_, Index::Names) if out.format == Format::Convergent => transfer.tree_phase(SPLICE_INDEX),
            _ => transfer.tree_phase(SPLICE_ITEMS),
        };
        Ok(transfer)
    }

    /// The version that is being sent.
    pub(super) fn value(&self) -> &Slot {
        &self.new
    }

    fn tree_phase(&self, tag: u8) -> Phase {
        let which = usize::from(tag == SPLICE_INDEX);
        let empty = Tree::default();
        let [old, new] = [self.old.as_ref(), Some(&self.new)]
            .map(|slot| slot.and_then(trees).map_or(&empty, |trees| trees[which]));
        Phase::Tree(tag, Difference::new(old, new), Splice::default())
    }

    /// Does bounded work. Returns false once everything is emitted.
    pub(super) fn step(
        &mut self,
        out: &mut Output<'_>,
        unsent: &mut Unsent,
        cold: &mut ReadAhead,
    ) -> Result<bool, CopyError> {
        match &mut self.phase {
            Phase::Done => {
                if out.format == Format::Convergent {
                    out.expire(&self.new);
                }
                return Ok(false);
            }
            Phase::Text(page) if *page * PAGE_BYTES >= self.new.text().len() => self.phase = Phase::Done,
            Phase::Text(page) => {
                send_page(self.old.as_ref().map(Slot::text).unwrap_or_default(), &self.new, *page, out);
                *page += 1;
            }
            Phase::Tree(tag, difference, splice) if splice.is_empty() => match difference.step() {
                Some((next, visited)) => {
                    *splice = next;
                    out.spend(visited * VISIT_WORK);
                }
                None if *tag == SPLICE_ITEMS && out.format == Format::Logged => {
                    self.phase = self.tree_phase(SPLICE_INDEX);
                }
                None => self.phase = Phase::Done,
            },
            Phase::Tree(tag, difference, splice) => {
                // The clones release the runs that they read.
                let trees = difference.trees().clone();
                let mut rest = splice.clone();
                let has_runs = trees.iter().any(Tree::has_runs);
                if let Some(sent) = cold
                    .attempt(self.new.key(), has_runs, || send_part(&self.new, *tag, &trees, &mut rest, out))
                {
                    *unsent = sent?;
                    *splice = rest;
                }
            }
        }
        Ok(true)
    }

    /// Returns the new version, and hands the old one to `garbage`.
    pub(super) fn finish(self, garbage: &mut Garbage) -> Slot {
        let Transfer { old, new, phase } = self;
        // While the phase shares the trees, dropping it could free them whole.
        drop(phase);
        old.into_iter().for_each(|old| garbage.add_clone(old));
        new
    }
}

/// Sends a part of a splice from the old to the new tree. Nothing is emitted before the last lookup, so a miss can end it.
fn send_part(
    slot: &Slot,
    tag: u8,
    trees: &[Tree; 2],
    splice: &mut Splice,
    out: &mut Output<'_>,
) -> Result<Unsent, CopyError> {
    let [_, new] = trees;
    match out.format {
        Format::Logged => return Ok(send_items(slot, tag, new, splice, out)),
        Format::Convergent if slot.kind().commands().shape == Shape::Sequence => {
            // A large element is always the first of its record.
            let first_bytes = new.range(splice.new.clone()).next().map_or(0, |(element, _)| element.len());
            suitability::require_element(slot.key(), first_bytes)?;
            return Ok(send_items(slot, SPLICE_LIST, new, splice, out));
        }
        Format::Convergent if splice.old.is_empty() => add_fields(slot, trees, splice, out)?,
        Format::Convergent => remove_fields(slot, trees, splice, out),
    }
    Ok(None)
}

/// The record that sets a string in a gossip keyspace.
fn set_command(slot: &Slot) -> Bytes {
    let command =
        Command::from_parts(&[b"SET", slot.key(), &slot.text().whole()]).expect("SET has its arity");
    let mut record = BytesMut::new();
    crate::store::backup::put_command(&command, &mut record);
    record.freeze()
}

/// Sends the part of a page that differs. The target pads with zero bytes, so only the last of those is needed.
fn send_page(old: Text<'_>, slot: &Slot, page: usize, out: &mut Output<'_>) {
    let new = slot.text();
    let start = page * PAGE_BYTES;
    let sets_length = new.len() > old.len() && new.len() <= start + PAGE_BYTES;
    if old.shares_page(new, page) && !sets_length {
        return out.spend(1);
    }
    let mut before = old.read(start..start + PAGE_BYTES);
    let after = new.read(start..start + PAGE_BYTES);
    if before.len() < after.len() {
        before.to_mut().resize(after.len(), 0);
    }
    out.spend(PAGE_BYTES / 16);
    let blocks = before.chunks(BLOCK_BYTES).zip(after.chunks(BLOCK_BYTES));
    let mut differs: Vec<bool> = blocks.map(|(before, after)| before != after).collect();
    if let Some(last) = differs.last_mut() {
        *last |= sets_length;
    }
    let mut offset = 0;
    for run in differs.chunk_by(|a, b| a == b) {
        let end = (offset + run.len() * BLOCK_BYTES).min(after.len());
        if run[0] {
            let value = &after[offset..end];
            let number = (start + offset) as u64;
            out.record(Record { tag: WRITE_TEXT, key: slot.key(), value, number });
        }
        offset = end;
    }
}

/// Sends one record of a splice. The target's items before it are already those of `tree`.
fn send_items(slot: &Slot, tag: u8, tree: &Tree, splice: &mut Splice, out: &mut Output<'_>) -> Unsent {
    let key = slot.key();
    let rank = splice.new.start;
    let removed = (splice.old.len() as u64).to_be_bytes();
    let record = Record { tag, key, value: &removed, number: rank as u64 };
    let shift_ms = if tag == SPLICE_INDEX { -out.clock_offset_ms.cast_signed() } else { 0 };
    let mut items = Vec::new();
    let limit = RECORD_BYTES.max(key.len());
    splice.old = 0..0;
    for item in tree.range(splice.new.clone()) {
        if !items.is_empty() && items.len() + packed::size(item) > limit {
            break;
        }
        splice.new.start += 1;
        if packed::size(item) > limit
            && shift_ms == 0
            && let Some(shared) = tree.shared_item(rank)
        {
            return out.begin_record(record, shared);
        }
        packed::push(&mut items, item);
    }
    let value = [&removed[..], &shift_index(slot.kind(), &items, shift_ms)].concat();
    out.record(Record { value: &value, ..record });
    None
}

/// Removes some of the splice's old fields, unless the new version has them elsewhere.
fn remove_fields(slot: &Slot, [old, new]: &[Tree; 2], splice: &mut Splice, out: &mut Output<'_>) {
    let mut bytes = 0;
    let named = slot.kind().commands().named().expect("a sequence is sent in splices");
    let mut parts = vec![named.remove.as_bytes(), slot.key()];
    for (key, _) in old.range(splice.old.clone()) {
        bytes += key.len() + KEY_WORK;
        if bytes > COMMAND_BYTES && bytes > key.len() + KEY_WORK {
            break;
        }
        splice.old.start += 1;
        out.spend(KEY_WORK / 4);
        parts.extend(new.get(key).is_none().then(|| tail(key, HASH_BYTES)));
    }
    if parts.len() > 2 {
        out.command(&parts);
    }
}

/// Adds some of the splice's new fields, unless the old version has them with the same value.
fn add_fields(
    slot: &Slot,
    [old, new]: &[Tree; 2],
    splice: &mut Splice,
    out: &mut Output<'_>,
) -> Result<(), CopyError> {
    let mut bytes = 0;
    let mut fields = Vec::new();
    for (key, value) in new.range(splice.new.clone()) {
        suitability::require_element(slot.key(), key.len() + value.len())?;
        let size = slot.key().len() + key.len() + value.len() + KEY_WORK;
        bytes += size;
        if bytes > COMMAND_BYTES && bytes > size {
            break;
        }
        splice.new.start += 1;
        out.spend(KEY_WORK / 4);
        fields.extend((old.get(key) != Some(value)).then(|| (tail(key, HASH_BYTES), value)));
    }
    out.add_fields(slot, &fields);
    Ok(())
}
