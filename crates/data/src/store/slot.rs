//! One entry of the key table: 16 bytes that point at the key, its typed value and its deadline.
//!
//! ```text
//! small entry   [deadline] [key length] key value     one allocation, copied into replies and clones
//! large entry   deadline, pages ─▶ [key length] key [value]      reference-counted
//! ```
//! The parts in brackets are optional. A small entry has no reference count, which would add a third to its size.
//!
//! Three bits of the slot give the value's type. They cannot be widened without shortening the key length or the access clock, so their
//! values are:
//!
//! ```text
//! 0 to 5   the type of that number
//! 6        any later type; its value is always paged, and the collection knows the type
//! 7        the payload is a stub, which states the type
//! ```

mod forms;
mod payload;

use core::sync::atomic::AtomicU32;
use core::sync::atomic::Ordering::Relaxed;
use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use self::payload::Payload;
use crate::containers::text::{PagedText, Text};
use crate::prefetch;
use crate::values::Kind;
use crate::values::collection::{Collection, Stored};

/// Keys of this length or more have their length in the four bytes before them.
const LONG_KEY: u32 = 0x3f;
const HAS_DEADLINE: u32 = 0x40;
const KIND_SHIFT: u32 = 7;
const KIND_MASK: u32 = 7;
/// The number of types that a slot names by itself. It is also the code for all others.
pub(crate) const INLINE_KINDS: usize = 6;
const STUB: usize = 7;
const ACCESS_SHIFT: u32 = 10;
pub(super) const ACCESS_BITS: u32 = 32 - ACCESS_SHIFT;
/// The fixed allocations of a paged collection.
const PAGED_BYTES: usize = 512;
/// The largest key and value, together, that are copied rather than shared.
const SMALL_BYTES_MAX: usize = 1024;
const DEADLINE_BYTES: usize = size_of::<u64>();

/// A key with its deadline, and its value or a stub for it.
pub struct Slot {
    payload: Payload,
    tag: u32,
    /// From the low bits: key length, [`HAS_DEADLINE`], kind, access information. Reads update the last, through a shared reference.
    meta: AtomicU32,
}

const _: () = assert!(size_of::<Slot>() == 16);
const _: () = assert!(prefix_bytes(true, true) + SMALL_BYTES_MAX <= payload::LENGTH_MAX);

#[derive(Clone)]
struct Large {
    /// The key, then a string or a packed collection unless the value is paged.
    data: Bytes,
    deadline_ms: u64,
    /// Counted separately, so that a new deadline copies no list of pages.
    paged: Option<Arc<Paged>>,
}

#[derive(Clone)]
pub(crate) enum Paged {
    Text(PagedText),
    Collection(Collection<'static>),
}

impl Clone for Slot {
    fn clone(&self) -> Slot {
        Slot { payload: self.payload.clone(), meta: self.meta.load(Relaxed).into(), ..*self }
    }
}

#[inline(always)]
fn code_of(kind: Kind) -> usize {
    (kind as usize).min(INLINE_KINDS)
}

/// The size of the optional parts before the key.
#[inline]
const fn prefix_bytes(has_deadline: bool, has_long_key: bool) -> usize {
    has_deadline as usize * DEADLINE_BYTES + has_long_key as usize * size_of::<u32>()
}

/// Requests the slots' allocations for the processor's cache, so that the misses overlap.
#[inline]
pub(crate) fn prefetch(slots: &[&Slot]) {
    for slot in slots {
        prefetch::ends(slot.bytes());
    }
}

impl Slot {
    /// Its tag is the greatest, so that a probe stops at it.
    pub(super) fn vacant() -> Slot {
        Slot { payload: Payload::vacant(), tag: u32::MAX, meta: 0.into() }
    }

    /// Copies key and value, since a slice of the command would keep its whole buffer alive.
    #[inline(always)]
    fn new(
        key: &[u8],
        code: usize,
        parts: &[&[u8]],
        paged: Option<Arc<Paged>>,
        deadline: Option<u64>,
    ) -> Slot {
        assert!(deadline != Some(0), "in a snapshot, 0 stands for no deadline");
        let key_len = u32::try_from(key.len()).expect("an argument has less than 4 GiB");
        let bytes = parts.iter().fold(key.len(), |bytes, part| bytes + part.len());
        let (is_small, deadline_ms) = (paged.is_none() && bytes <= SMALL_BYTES_MAX, deadline.unwrap_or(0));
        let (has_header, is_long) = (is_small && deadline.is_some(), key_len >= LONG_KEY);
        // With the exact capacity, neither conversion allocates.
        let mut data = Vec::with_capacity(prefix_bytes(has_header, is_long) + bytes);
        if has_header {
            data.extend_from_slice(&deadline_ms.to_le_bytes());
        }
        if is_long {
            data.extend_from_slice(&key_len.to_le_bytes());
        }
        data.extend_from_slice(key);
        parts.iter().for_each(|part| data.extend_from_slice(part));
        let payload = match is_small {
            true => Payload::small(data.into()),
            false => Payload::large(Arc::new(Large { data: data.into(), deadline_ms, paged })),
        };
        let meta = key_len.min(LONG_KEY) | deadline.map_or(0, |_| HAS_DEADLINE) | (code as u32) << KIND_SHIFT;
        Slot { payload, tag: 0, meta: meta.into() }
    }

    pub(crate) fn inline(key: &[u8], kind: Kind, parts: &[&[u8]]) -> Slot {
        Slot::new(key, code_of(kind), parts, None, None)
    }

    pub(crate) fn of_string(key: &[u8], value: &[u8], deadline: Option<u64>) -> Slot {
        Slot::new(key, code_of(Kind::String), &[value], None, deadline)
    }

    /// A string that keeps `data`, which is its key followed by its value. It is copied only if the key is long.
    pub(crate) fn of_buffer(data: Bytes, key_len: usize) -> Slot {
        if key_len >= LONG_KEY as usize {
            return Slot::of_string(&data[..key_len], &data[key_len..], None);
        }
        let meta = key_len as u32 | (code_of(Kind::String) as u32) << KIND_SHIFT;
        Slot {
            payload: Payload::large(Arc::new(Large { data, deadline_ms: 0, paged: None })),
            tag: 0,
            meta: meta.into(),
        }
    }

    /// A copy of a paged string in one buffer, with the same deadline.
    pub(crate) fn flattened(&self) -> Slot {
        let (key, text) = (self.key(), self.text());
        let mut data = Vec::with_capacity(key.len() + text.len());
        data.extend_from_slice(key);
        text.append_to(&mut data);
        Slot::of_buffer(data.into(), key.len()).with_deadline(self.deadline())
    }

    pub(crate) fn of_paged(key: &[u8], value: Paged) -> Slot {
        let kind = match &value {
            Paged::Text(_) => Kind::String,
            Paged::Collection(collection) => collection.kind(),
        };
        Slot::new(key, code_of(kind), &[], Some(Arc::new(value)), None)
    }

    pub(crate) fn of_collection(key: &[u8], collection: Collection<'_>) -> Slot {
        let kind = collection.kind();
        match collection.into_stored() {
            Stored::Packed(count, items) => Slot::inline(key, kind, &[&count, &items]),
            Stored::Paged(mut collection) => {
                // What a command has borrowed from runs, or unsealed of them, must not pass to the next one.
                collection.release_runs();
                Slot::of_paged(key, Paged::Collection(collection))
            }
        }
    }

    /// The same value and deadline under another key. Pages are shared.
    pub(crate) fn renamed(&self, key: &[u8]) -> Slot {
        assert!(!self.is_cold(), "a value on disk belongs to one key");
        Slot::new(
            key,
            self.kind_code(),
            &[self.parts().1],
            self.paged().cloned().map(Arc::new),
            self.deadline(),
        )
    }

    pub(crate) fn with_deadline(mut self, deadline: Option<u64>) -> Slot {
        self.set_deadline(deadline);
        self
    }

    pub(super) fn with_tag(self, tag: u32) -> Slot {
        Slot { tag, ..self }
    }

    #[inline]
    pub(crate) fn is_vacant(&self) -> bool {
        self.payload.is_vacant()
    }

    /// Whether its value is copied rather than shared.
    #[inline]
    pub fn is_small(&self) -> bool {
        self.payload.as_small().is_some()
    }

    #[inline]
    pub(crate) fn tag(&self) -> u32 {
        self.tag
    }

    /// The type of the value.
    #[inline]
    pub fn kind(&self) -> Kind {
        match self.kind_code() {
            code @ ..INLINE_KINDS => Kind::ALL[code],
            _ => self.indirect_kind(),
        }
    }

    #[inline]
    fn kind_code(&self) -> usize {
        (self.meta.load(Relaxed) >> KIND_SHIFT & KIND_MASK) as usize
    }

    #[cold]
    fn indirect_kind(&self) -> Kind {
        if let Some(stub) = self.stub() {
            return stub.kind;
        }
        let Some(Paged::Collection(collection)) = self.paged() else {
            panic!("a later type is always paged")
        };
        collection.kind()
    }

    /// Whether the value is a string in memory. Every other value in memory is a collection.
    #[inline]
    pub(crate) fn is_string(&self) -> bool {
        self.kind_code() == Kind::String as usize
    }

    /// The allocation that has the key.
    #[inline(always)]
    fn bytes(&self) -> &[u8] {
        self.payload.as_small().unwrap_or_else(|| self.payload.as_large().map_or(&[], |large| &large.data))
    }

    /// The key and the inline value; the latter is empty for a paged value.
    #[inline(always)]
    fn parts(&self) -> (&[u8], &[u8]) {
        let meta = self.meta.load(Relaxed);
        let data: &[u8] = match self.payload.as_small() {
            Some(data) => &data[if meta & HAS_DEADLINE == 0 { 0 } else { DEADLINE_BYTES }..],
            None => self.payload.as_large().map_or(&[], |large| &large.data),
        };
        match (meta & LONG_KEY, data.split_first_chunk()) {
            (LONG_KEY, Some((length, rest))) => rest.split_at(u32::from_le_bytes(*length) as usize),
            (length, _) => data.split_at(length as usize),
        }
    }

    /// The key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.parts().0
    }

    /// A copy of the key.
    pub(crate) fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    /// It is empty for a paged or compact value.
    #[inline]
    pub(crate) fn inline_value(&self) -> &[u8] {
        if self.is_stub() { &self.inline_image()[..0] } else { self.parts().1 }
    }

    /// The whole string. A large one is shared, unless it is paged.
    #[inline]
    pub(crate) fn value(&self) -> Bytes {
        match self.payload.as_large() {
            None => Bytes::copy_from_slice(self.inline_value()),
            Some(large) if large.paged.is_none() => large.data.slice_ref(self.inline_value()),
            Some(_) => self.text().whole().into_owned().into(),
        }
    }

    #[inline]
    pub(crate) fn text(&self) -> Text<'_> {
        match self.paged() {
            Some(Paged::Text(text)) => Text::Paged(text),
            _ => Text::Flat(self.inline_value()),
        }
    }

    /// The value, which must be a collection in memory.
    #[inline]
    pub fn collection(&self) -> Collection<'_> {
        match self.paged() {
            Some(Paged::Collection(collection)) => collection.clone(),
            _ if self.is_stub() => self.decode_compact(),
            _ => Collection::packed(self.kind(), self.parts().1),
        }
    }

    /// The length of a collection, wherever it is.
    pub(crate) fn item_count(&self) -> usize {
        self.stub().map_or_else(|| self.collection().len(), |stub| stub.items as usize)
    }

    #[inline]
    pub(crate) fn paged(&self) -> Option<&Paged> {
        self.payload.as_large()?.paged.as_deref()
    }

    /// A compact value is expanded for this, and stays so until [`Slot::compact`].
    pub(crate) fn paged_mut(&mut self) -> Option<&mut Paged> {
        if self.is_stub() {
            *self = self.expanded().into_owned();
        }
        self.payload.large_mut()?.paged.as_mut().map(Arc::make_mut)
    }

    /// The paged value, if no other slot shares it.
    pub(super) fn into_paged(self) -> Option<Paged> {
        Arc::into_inner(Arc::into_inner(self.payload.into_large()?)?.paged?)
    }

    /// Overwrites part of an inline value: in place, unless a reply or snapshot shares it.
    pub(crate) fn overwrite(&mut self, offset: usize, bytes: &[u8]) {
        assert!(self.paged().is_none(), "the value is inline");
        let value_len = self.inline_value().len();
        let write = |data: &mut [u8]| {
            let start = data.len() - value_len + offset;
            data[start..start + bytes.len()].copy_from_slice(bytes);
        };
        if let Some(data) = self.payload.as_small_mut() {
            write(data);
        } else if let Some(large) = self.payload.large_mut() {
            let mut owned = bytes::BytesMut::from(core::mem::take(&mut large.data));
            write(&mut owned);
            large.data = owned.freeze();
        }
    }

    /// Stamp time in milliseconds. A key without a deadline costs no access to its allocation.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<u64> {
        match self.payload.as_small() {
            _ if self.meta.load(Relaxed) & HAS_DEADLINE == 0 => None,
            Some(data) => data.first_chunk().copied().map(u64::from_le_bytes),
            None => self.payload.as_large().map(|large| large.deadline_ms),
        }
    }

    /// Adding or removing a deadline copies a small entry.
    #[inline]
    pub(crate) fn set_deadline(&mut self, deadline: Option<u64>) {
        assert!(deadline != Some(0), "in a snapshot, 0 stands for no deadline");
        let old = self.deadline();
        if old == deadline {
            return;
        }
        if let Some(data) = self.payload.as_small_mut() {
            match (old, deadline.map(u64::to_le_bytes)) {
                (Some(_), Some(header)) => data[..DEADLINE_BYTES].copy_from_slice(&header),
                (None, Some(header)) => self.payload = Payload::small([&header[..], data].concat().into()),
                (_, None) => self.payload = Payload::small(data[DEADLINE_BYTES..].into()),
            }
        } else if let Some(large) = self.payload.large_mut() {
            large.deadline_ms = deadline.unwrap_or(0);
        }
        let meta = self.meta.get_mut();
        *meta = *meta & !HAS_DEADLINE | deadline.map_or(0, |_| HAS_DEADLINE);
    }

    /// The value, if it is a hash in which some field has a deadline.
    #[inline]
    pub(crate) fn expiring_hash(&self) -> Option<Cow<'_, Collection<'static>>> {
        match self.stub() {
            Some(stub) => stub.first_field_deadline.map(|_| Cow::Owned(self.decode_compact())),
            // What a lookup borrows from a run stays pinned for as long as its clone of the collection exists.
            None if self.has_runs() => self.paged_expiring_hash().cloned().map(Cow::Owned),
            None => self.paged_expiring_hash().map(Cow::Borrowed),
        }
    }

    #[inline]
    fn paged_expiring_hash(&self) -> Option<&Collection<'static>> {
        match self.paged()? {
            Paged::Collection(hash) if hash.deadline_count() > 0 => Some(hash),
            _ => None,
        }
    }

    /// The earliest deadline among the fields of a hash.
    #[inline(always)]
    pub fn first_field_deadline(&self) -> Option<u64> {
        match self.stub() {
            Some(stub) => stub.first_field_deadline,
            None => self.paged_expiring_hash()?.nth_deadline(0),
        }
    }

    /// When the last field expires, if all do.
    #[inline(always)]
    fn last_field_deadline(&self) -> Option<u64> {
        match self.stub() {
            Some(stub) => stub.last_field_deadline,
            None => self.paged_expiring_hash()?.last_field_deadline(),
        }
    }

    /// When the key is gone: at its deadline, or when its last field expires.
    #[inline]
    pub(crate) fn end_ms(&self) -> Option<u64> {
        match self.last_field_deadline() {
            None => self.deadline(),
            Some(last_ms) => Some(self.deadline().map_or(last_ms, |own_ms| own_ms.min(last_ms))),
        }
    }

    /// Whether the key has not expired at `at_ms`.
    #[inline]
    pub fn is_visible(&self, at_ms: u64) -> bool {
        self.end_ms().is_none_or(|end_ms| at_ms < end_ms)
    }

    /// The first time after `at_ms` at which the key or one of its fields expires.
    pub(crate) fn deadline_after(&self, at_ms: u64) -> Option<u64> {
        self.field_deadline_after(at_ms)
            .into_iter()
            .chain(self.deadline())
            .min()
            .filter(|_| self.is_visible(at_ms))
    }

    /// The first time after `at_ms` at which a field expires. For a hash on disk that has an expired field, it is only a lower bound.
    pub(crate) fn field_deadline_after(&self, at_ms: u64) -> Option<u64> {
        match self.first_field_deadline()? {
            first_ms if first_ms > at_ms || self.is_cold() => Some(first_ms.max(at_ms + 1)),
            _ => self.expiring_hash()?.deadline_after(at_ms),
        }
    }

    #[inline]
    pub(crate) fn access(&self) -> u32 {
        self.meta.load(Relaxed) >> ACCESS_SHIFT
    }

    #[inline]
    pub(super) fn set_access(&self, access: u32) {
        let old = self.meta.load(Relaxed);
        let new = old & ((1 << ACCESS_SHIFT) - 1) | access << ACCESS_SHIFT;
        if new != old {
            self.meta.store(new, Relaxed);
        }
    }

    /// [`Slot::payload_bytes`] and [`Slot::value_bytes`], if they are known without an access to the entry's allocation.
    #[inline]
    pub(super) fn small_bytes(&self) -> Option<(u64, u64)> {
        let data = self.payload.as_small()?;
        let meta = self.meta.load(Relaxed);
        let bytes = (data.len() - prefix_bytes(meta & HAS_DEADLINE != 0, false)) as u64;
        let is_plain = meta & LONG_KEY != LONG_KEY && (meta >> KIND_SHIFT & KIND_MASK) as usize != STUB;
        is_plain.then(|| (bytes, bytes - u64::from(meta & LONG_KEY)))
    }

    /// The size of key and value; the same on all replicas.
    #[inline(always)]
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.key().len() as u64 + self.value_bytes()
    }

    /// The size of the value, in whichever form it is kept.
    #[inline(always)]
    pub fn value_bytes(&self) -> u64 {
        let bytes = match self.paged() {
            None => self.stub().map_or(self.parts().1.len(), |stub| stub.value_bytes as usize),
            Some(Paged::Text(text)) => Text::Paged(text).len(),
            Some(Paged::Collection(collection)) => PAGED_BYTES + collection.memory_bytes(),
        };
        bytes as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_layout_keeps_its_parts_and_leaves_clones_and_replies_alone() {
        let sizes = [0, 1, 62, 63, 64, 1_023, 1_024, 1_025];
        for (key_len, value_len) in sizes.into_iter().flat_map(|key| sizes.map(|value| (key, value))) {
            let (key, mut value) = (vec![b'k'; key_len], vec![0; value_len]);
            let mut slot = Slot::of_string(&key, &value, Some(5));
            slot.set_access(77);
            for (step, deadline) in (1..).zip([Some(u64::MAX), None, None, Some(9)]) {
                let (clone, reply, before) = (slot.clone(), slot.value(), (value.clone(), slot.deadline()));
                value[value_len / 2..].fill(step);
                slot.overwrite(value_len / 2, &value[value_len / 2..]);
                slot.set_deadline(deadline);
                assert_eq!((slot.parts(), slot.deadline()), ((&key[..], &value[..]), deadline));
                assert_eq!(
                    slot.small_bytes(),
                    (slot.is_small() && key_len < 63).then_some((slot.payload_bytes(), value_len as u64))
                );
                assert!(slot.kind() == Kind::String && slot.access() == 77 && !slot.is_vacant());
                assert_eq!((clone.value().to_vec(), clone.deadline()), before);
                assert_eq!(reply, before.0);
                let renamed = slot.renamed(b"r");
                assert_eq!((renamed.parts(), renamed.deadline()), ((&b"r"[..], &value[..]), deadline));
            }
        }
    }

    #[test]
    fn large_values_are_shared_with_replies_and_across_deadlines() {
        let flat = Slot::of_string(b"k", &[1; SMALL_BYTES_MAX], None);
        assert_eq!(flat.clone().with_deadline(Some(1)).value().as_ptr(), flat.inline_value().as_ptr());
        let paged = Slot::of_paged(&[b'k'; 100], Paged::Text(PagedText::default()));
        let expiring = paged.clone().with_deadline(Some(1));
        assert_eq!((expiring.parts(), paged.deadline()), ((&[b'k'; 100][..], &[][..]), None));
        assert!(expiring.into_paged().is_none() && paged.into_paged().is_some());
    }
}
