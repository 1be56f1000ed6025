//! Entries as records: the unit of snapshots, state hashes and range transfers.
//!
//! ```text
//! record: tag u8, key length u32, value length u32, number u64, key, value
//!
//! tag          value                 number
//! 1            a string              deadline (0: none)
//! 0x10 + kind  a packed collection   deadline
//! 0x20 + kind  empty                 deadline; starts a paged collection
//! 2, 3         packed items          rank of the first, in the collection's items (2) or index (3)
//! 4            a section             section tag
//! 5            packed items          as for 3, in a hash: its field deadlines, which need cluster version 3
//! ```
//! Items are cut into records by size alone, so equal values give equal records on every replica.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use keypact_protocol::Bug;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::linked::LinkWriter;
use crate::containers::{packed, tail};
use crate::store::contents::{Contents, entry_bytes, is_huge};
use crate::store::garbage::Garbage;
use crate::store::residency::cold_bytes;
use crate::store::slot::{self, Paged, Slot};
use crate::store::spill::read_ahead::is_large;
use crate::store::walk::Walk;
use crate::store::{PREFETCH, Store};
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::hash::deadlines::shift_deadlines;
use crate::values::spec::Index;

pub(crate) const HEADER_BYTES: usize = 17;
pub(crate) const STRING: u8 = 1;
pub(super) const ITEMS: u8 = 2;
pub(crate) const INDEX: u8 = 3;
pub(crate) const SECTION: u8 = 4;
pub(crate) const FIELD_DEADLINES: u8 = 5;
pub(crate) const PACKED: u8 = 0x10;
pub(crate) const PAGED: u8 = 0x20;

/// A record of items ends with the first item that reaches this size, or the size of the key that it repeats.
pub(super) const ITEMS_BYTES: usize = 32 * 1024;
/// Larger entries are encoded one record at a time, after the rest of their bucket.
const SMALL_ENTRY_BYTES: u64 = 1024;

#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) tag: u8,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) number: u64,
}

impl<'a> Record<'a> {
    /// The record at the start of `bytes`, if it is complete.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Record<'a>> {
        let (mut header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        let tag = header.get_u8();
        let (key, rest) = rest.split_at_checked(header.get_u32_le() as usize)?;
        let value = rest.get(..header.get_u32_le() as usize)?;
        Some(Record { tag, key, value, number: header.get_u64_le() })
    }

    /// The length of the record that `bytes` starts, or of its header while that is incomplete.
    pub(crate) fn needed_bytes(bytes: &[u8]) -> usize {
        let Some(mut lengths) = bytes.get(1..HEADER_BYTES) else { return HEADER_BYTES };
        HEADER_BYTES + lengths.get_u32_le() as usize + lengths.get_u32_le() as usize
    }

    pub(crate) fn encoded_len(self) -> usize {
        HEADER_BYTES + self.key.len() + self.value.len()
    }

    pub(crate) fn encode(self, out: &mut BytesMut) {
        self.encode_without_value(out);
        out.extend_from_slice(self.value);
    }

    pub(crate) fn encode_without_value(self, out: &mut BytesMut) {
        self.encode_head(self.value.len(), out);
    }

    /// Encodes all that precedes a value of this length.
    pub(super) fn encode_head(self, value_bytes: usize, out: &mut BytesMut) {
        out.put_u8(self.tag);
        out.put_u32_le(u32::try_from(self.key.len()).expect("a key has less than 4 GiB"));
        out.put_u32_le(u32::try_from(value_bytes).expect("an element has less than 4 GiB"));
        out.put_u64_le(self.number);
        out.extend_from_slice(self.key);
    }

    /// The state hash is the sum of these. For a string it is the hash that version 1 snapshots end with.
    pub(crate) fn hash(self) -> u64 {
        xxh3_64_with_seed(self.value, self.hash_seed())
    }

    /// The seed with which the value is hashed.
    pub(super) fn hash_seed(self) -> u64 {
        let seed = xxh3_64_with_seed(self.key, self.number.wrapping_add(u64::from(self.number != 0)));
        seed ^ u64::from(self.tag ^ STRING)
    }

    /// Whether this adds items to an entry that an earlier record started.
    pub(crate) fn is_continuation(self) -> bool {
        matches!(self.tag, ITEMS | INDEX | FIELD_DEADLINES)
    }

    /// The type of the paged collection that the record starts, if it starts one.
    pub(crate) fn paged_kind(self) -> Option<Kind> {
        Kind::from_number(self.tag ^ PAGED)
    }

    /// Passes the record on with `delta_ms` added to the field deadlines in it, if it has any.
    pub(crate) fn with_shifted_fields<T>(self, delta_ms: i64, then: impl FnOnce(Record<'_>) -> T) -> T {
        if self.tag == FIELD_DEADLINES && delta_ms != 0 {
            then(Record { value: &shift_deadlines(self.value, delta_ms), ..self })
        } else {
            then(self)
        }
    }

    /// Adds the record to a store. Returns false, with no change, if it is malformed or out of place.
    pub(crate) fn load(self, store: &mut Store) -> bool {
        let Record { key, value, number, .. } = self;
        let at = store.locate(key);
        if self.is_continuation() {
            return packed::count(value).is_some()
                && store.load_key(key).is_ok()
                && store.modify(at, key, |slot| self.append_items(slot));
        }
        let Some(slot) = self.to_slot() else { return false };
        let is_new = store.contents.find(at, key).is_none();
        if is_new {
            store.replace(at, key, Some(slot.with_deadline((number != 0).then_some(number))));
        }
        is_new
    }

    /// The entry that the record starts, without its deadline. `None` if it is malformed or starts none.
    pub(crate) fn to_slot(self) -> Option<Slot> {
        let Record { tag, key, value, .. } = self;
        Some(match (tag & 0xf0, Kind::from_number(tag & 0x0f)) {
            _ if tag == STRING => Slot::of_string(key, value, None),
            (_, Some(Kind::String)) => return None,
            (PACKED, Some(kind)) if kind.spec().layout.packed_bytes_max == 0 => return None,
            (PACKED, Some(kind))
                if packed::count(tail(value, 2)) == Some(Collection::packed(kind, value).len()) =>
            {
                Slot::inline(key, kind, &[value])
            }
            (PAGED, Some(kind)) => Slot::of_collection(key, Collection::paged(kind)),
            _ => return None,
        })
    }

    fn append_items(self, slot: &mut Slot) -> bool {
        let Some(Paged::Collection(collection)) = slot.paged_mut() else { return false };
        let index_tag = index_tag(collection.kind());
        let Some([items, index]) = collection.trees_mut() else { return false };
        let tree = if self.tag == ITEMS { items } else { index };
        let follows = tree.len() as u64 == self.number && [ITEMS, index_tag].contains(&self.tag);
        if follows {
            tree.extend(packed::Reader(self.value), false);
        }
        slot.compact();
        follows
    }
}

/// Makes room for the whole of a huge record that `start` begins, and for what arrives with its end. Growing would copy it several times.
pub(crate) fn reserve_for_huge(start: &mut BytesMut) {
    const SPARE_BYTES: usize = 4 << 20;
    let bytes = Record::needed_bytes(start);
    // A damaged header must not cause a large allocation, so some of the record must have arrived.
    if start.len() > SPARE_BYTES
        && (start.capacity()..2 * crate::Limits::MAX_VALUE_BYTES as usize).contains(&bytes)
    {
        start.reserve(bytes - start.len() + SPARE_BYTES);
    }
}

/// The tag of the one record that holds a string or a packed collection.
pub(crate) fn whole_tag(slot: &Slot) -> u8 {
    if slot.is_string() { STRING } else { PACKED | slot.kind() as u8 }
}

/// The tag of the records that hold a collection's index.
pub(super) fn index_tag(kind: Kind) -> u8 {
    if kind.spec().layout.index == Index::Deadlines { FIELD_DEADLINES } else { INDEX }
}

/// Emits the record of an entry at `offset`, which starts at 0. Returns the offset of the next, if there is one.
pub(crate) fn emit_record(slot: &Slot, offset: usize, emit: &mut dyn FnMut(Record<'_>)) -> Option<usize> {
    let slot = &*slot.expanded();
    let key = slot.key();
    let number = slot.deadline().unwrap_or(0);
    let kind = slot.kind();
    let Some(Paged::Collection(collection)) = slot.paged() else {
        emit(Record { tag: whole_tag(slot), key, value: &slot.text().whole(), number });
        return None;
    };
    let [items, index] = collection.trees()?;
    let mut next = offset;
    if offset == 0 {
        emit(Record { tag: PAGED | kind as u8, key, value: &[], number });
        next = 1;
    } else {
        let (tag, tree, rank) = match (offset - 1).checked_sub(items.len()) {
            None => (ITEMS, items, offset - 1),
            Some(rank) => (index_tag(kind), index, rank),
        };
        // The clone releases the runs that it reads.
        let tree = tree.clone();
        let mut value = Vec::new();
        for item in tree.range(rank..tree.len()) {
            packed::push(&mut value, item);
            next += 1;
            if value.len() >= ITEMS_BYTES.max(key.len()) {
                break;
            }
        }
        emit(Record { tag, key, value: &value, number: rank as u64 });
    }
    (next <= items.len() + index.len()).then_some(next)
}

/// The sum of the hashes of an entry's records.
pub(crate) fn entry_hash(slot: &Slot) -> u64 {
    let mut sum = 0u64;
    let mut next = Some(0);
    while let Some(offset) = next {
        next = emit_record(slot, offset, &mut |record| sum = sum.wrapping_add(record.hash()));
    }
    sum
}

/// What an entry counts in the progress of a snapshot. A linked one does not write what is on disk.
fn weight_bytes(slot: &Slot, is_linked: bool) -> u64 {
    entry_bytes(slot).saturating_sub_signed(if is_linked { cold_bytes(slot) } else { 0 })
}

/// Produces the records of one point in time, in bounded steps.
#[derive(Default)]
pub(crate) struct Records {
    pub(crate) walk: Walk,
    /// Large entries of the last bucket, each with the offset of its next record.
    large: Vec<(Slot, usize)>,
    /// Entries completed.
    pub(super) entries: usize,
    /// What those count in the size of the data.
    completed_bytes: u64,
    /// The size of the records so far of the large entry that has begun.
    partial_bytes: u64,
    pub(crate) hash_sum: u64,
    /// If it is set, the records refer to the values on disk.
    pub(super) links: Option<LinkWriter>,
}

impl Records {
    pub(crate) fn is_finished(&self) -> bool {
        self.walk.is_finished() && self.large.is_empty() && self.walk.cold.is_empty()
    }

    /// How much of the size of the data is encoded. It advances within a large entry too.
    pub(super) fn encoded_bytes(&self) -> u64 {
        let begun = self.large.last().map_or(0, |(slot, _)| weight_bytes(slot, self.links.is_some()));
        self.completed_bytes + self.partial_bytes.min(begun)
    }

    pub(crate) fn can_step(&self) -> bool {
        let has_work = !self.large.is_empty() || self.walk.cold.has_ready() || self.walk.can_step();
        has_work && !self.walk.cold.awaits_runs()
    }

    /// The key of the next step's entry, if that step may take too long for the main thread.
    pub(crate) fn next_huge_key(&self) -> Option<&[u8]> {
        let loaded = || self.walk.cold.peek().filter(|_| !self.walk.can_step());
        self.large.last().map(|(slot, _)| slot).or_else(loaded).filter(|slot| is_huge(slot)).map(Slot::key)
    }

    pub(crate) fn old_value_bytes(&self, store: &Store) -> u64 {
        self.walk.old_value_bytes() + store.outdated_bytes(self.large.iter().map(|(slot, _)| slot))
    }

    /// The size of the large values that it has reached but not finished, and that the table no longer has in memory.
    ///
    /// A changed collection shares its pages with the table's, so only what it has lost counts. Otherwise one push to a huge list would
    /// seem to double it. Pages that writes replace are not included, because a checkpoint estimates those from its log.
    pub(crate) fn pending_bytes(&self, store: &Store) -> u64 {
        let is_collection = |slot: &Slot| matches!(slot.paged(), Some(Paged::Collection(_)));
        let unshared_bytes = |clone: &Slot| {
            let live = store.find(clone.key()).filter(|live| is_collection(live) && is_collection(clone));
            let shared_bytes = live.map_or(0, |live| live.payload_bytes() - live.sealed_bytes());
            store.outdated_bytes([clone].into_iter()).saturating_sub(shared_bytes)
        };
        self.large.iter().map(|(clone, _)| unshared_bytes(clone)).sum()
    }

    pub(crate) fn awaits_disk(&self) -> bool {
        !self.can_step() && !self.is_finished()
    }

    /// Emits one record of a large entry, or the small entries of one bucket. A large inline value also comes as
    /// shared bytes, so that it need not be copied.
    pub(crate) fn step(
        &mut self,
        live: &Contents,
        garbage: &mut Garbage,
        emit: &mut dyn FnMut(Record<'_>, Option<Bytes>),
    ) {
        let mut emit = |record: Record<'_>, shared| {
            self.hash_sum = self.hash_sum.wrapping_add(record.hash());
            emit(record, shared);
        };
        // The walk goes on before the values that are ready, so that the next ones are read while these are encoded.
        let loaded = || (!self.walk.can_step()).then(|| Some((self.walk.cold.pop()?.1, 0))).flatten();
        if let Some((mut slot, offset)) = self.large.pop().or_else(loaded) {
            if slot.is_stub() {
                slot = slot.expanded().into_owned();
            } else if matches!(slot.paged(), Some(Paged::Text(_))) && is_large(slot.value_bytes()) {
                // Its record can then share this copy, instead of making a second one.
                let flat = slot.flattened();
                garbage.add_clone(core::mem::replace(&mut slot, flat));
            }
            let shared = || (slot.paged().is_none() && !slot.is_small()).then(|| slot.value());
            let links = self.links.as_mut().filter(|_| offset > 0 && slot.has_runs());
            let mut emit_part = |record: Record<'_>, shared| {
                self.partial_bytes += record.encoded_len() as u64;
                emit(record, shared);
            };
            let step = || match links {
                Some(links) => links.emit_stretch(&slot, offset, &mut |record| emit_part(record, None)),
                None => emit_record(&slot, offset, &mut |record| emit_part(record, shared())),
            };
            // A step that waits for runs is repeated.
            let repeated = (!Bug::WalkSkipsRun.is_planted()).then_some(offset);
            match self.walk.cold.attempt(slot.key(), slot.has_runs(), step).unwrap_or(repeated) {
                Some(next) => {
                    self.walk.cold.set_paused(is_large(slot.value_bytes()));
                    self.large.push((slot, next));
                }
                None => {
                    self.entries += 1;
                    self.completed_bytes += weight_bytes(&slot, self.links.is_some());
                    self.partial_bytes = 0;
                    self.walk.cold.set_paused(false);
                    self.walk.cold.release_runs();
                    garbage.add_slot(slot);
                }
            }
            return;
        }
        let mut stubs = Vec::new();
        self.walk.step(live, garbage, &mut |slots| {
            for &slot in slots.chunks(PREFETCH).inspect(|slots| slot::prefetch(slots)).flatten() {
                if let Some(links) = self.links.as_mut().filter(|_| slot.is_cold()) {
                    links.emit_stub(slot, &mut |record| emit(record, None));
                    self.entries += 1;
                    self.completed_bytes += weight_bytes(slot, true);
                } else if slot.is_cold() {
                    stubs.push(slot.clone());
                } else if slot.paged().is_some() || slot.is_stub() || slot.payload_bytes() > SMALL_ENTRY_BYTES
                {
                    self.large.push((slot.clone(), 0));
                } else {
                    emit_record(slot, 0, &mut |record| emit(record, None));
                    self.entries += 1;
                    self.completed_bytes += entry_bytes(slot);
                }
            }
        });
        stubs.into_iter().for_each(|stub| self.walk.cold.push(stub));
    }
}
