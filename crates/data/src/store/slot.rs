//! One entry of the key table: key, typed value, deadline and access information in 48 bytes.

use core::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::Arc;

use bytes::Bytes;

use crate::types::Kind;
use crate::types::collection::{Collection, Stored};
use crate::types::text::{PagedText, Text};

/// Keys of this length or more have their length in the four bytes before them.
const LONG_KEY: u32 = 0x7f;
const KIND_SHIFT: u32 = 7;
const ACCESS_SHIFT: u32 = 10;
pub(super) const ACCESS_BITS: u32 = 32 - ACCESS_SHIFT;
/// The fixed allocations of a paged collection.
const PAGED_BYTES: usize = 512;

pub(crate) struct Slot {
    payload: Payload,
    /// Stamp time in milliseconds; 0 for none.
    deadline_ms: u64,
    tag: u32,
    /// From the low bits: key length, kind, access information. Reads update the last, through a shared reference.
    meta: AtomicU32,
}

const _: () = assert!(size_of::<Slot>() == 48);

#[derive(Clone)]
enum Payload {
    /// The key, then a string or a packed collection, in one allocation.
    Inline(Bytes),
    /// `None` marks a vacant slot. A third variant would make every slot 8 bytes larger.
    Paged(Option<Arc<(Bytes, Paged)>>),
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

/// Loads the slots' allocations into the processor's cache, overlapping the misses.
pub(crate) fn prefetch(slots: &[&Slot]) {
    let ends = slots
        .iter()
        .map(|slot| slot.parts())
        .map(|(key, value)| key.first().unwrap_or(&0) ^ value.last().unwrap_or(&0));
    // An entry that has been read has its reference count in another allocation.
    let counted =
        slots.iter().filter(|slot| matches!(&slot.payload, Payload::Inline(data) if data.is_unique()));
    core::hint::black_box((ends.fold(0, |sum, byte| sum ^ byte), counted.count()));
}

impl Slot {
    /// Its tag is the greatest, so that a probe stops at it.
    pub(super) fn vacant() -> Slot {
        Slot { payload: Payload::Paged(None), deadline_ms: 0, tag: u32::MAX, meta: 0.into() }
    }

    /// Copies key and value, since a slice of the command would keep its whole buffer alive.
    pub(crate) fn inline(key: &[u8], kind: Kind, parts: &[&[u8]]) -> Slot {
        let key_len = u32::try_from(key.len()).expect("an argument has less than 4 GiB");
        let length: &[u8] = if key_len < LONG_KEY { &[] } else { &key_len.to_le_bytes() };
        // With the exact capacity, the conversion to `Bytes` does not allocate.
        let mut data =
            Vec::with_capacity(length.len() + key.len() + parts.iter().map(|part| part.len()).sum::<usize>());
        [length, key].iter().chain(parts).for_each(|part| data.extend_from_slice(part));
        let meta = key_len.min(LONG_KEY) | (kind as u32) << KIND_SHIFT;
        Slot { payload: Payload::Inline(data.into()), deadline_ms: 0, tag: 0, meta: meta.into() }
    }

    pub(crate) fn of_paged(key: &[u8], value: Paged) -> Slot {
        let kind = match &value {
            Paged::Text(_) => Kind::String,
            Paged::Collection(collection) => collection.kind(),
        };
        let payload = Payload::Paged(Some(Arc::new((Bytes::copy_from_slice(key), value))));
        Slot { payload, deadline_ms: 0, tag: 0, meta: ((kind as u32) << KIND_SHIFT).into() }
    }

    pub(crate) fn of_collection(key: &[u8], collection: Collection<'_>) -> Slot {
        let kind = collection.kind();
        match collection.into_stored() {
            Stored::Packed(count, items) => Slot::inline(key, kind, &[&count, &items]),
            Stored::Paged(collection) => Slot::of_paged(key, Paged::Collection(collection)),
        }
    }

    /// The same value and deadline under another key. Pages are shared.
    pub(crate) fn renamed(&self, key: &[u8]) -> Slot {
        let slot = match self.paged() {
            Some(value) => Slot::of_paged(key, value.clone()),
            None => Slot::inline(key, self.kind(), &[self.inline_value()]),
        };
        slot.with_deadline(self.deadline())
    }

    pub(crate) fn with_deadline(mut self, deadline: Option<u64>) -> Slot {
        self.set_deadline(deadline);
        self
    }

    pub(super) fn with_tag(self, tag: u32) -> Slot {
        Slot { tag, ..self }
    }

    #[inline]
    pub(super) fn is_vacant(&self) -> bool {
        matches!(self.payload, Payload::Paged(None))
    }

    #[inline]
    pub(crate) fn tag(&self) -> u32 {
        self.tag
    }

    #[inline]
    pub(crate) fn kind(&self) -> Kind {
        Kind::from_number((self.meta.load(Relaxed) >> KIND_SHIFT) as u8 & 7).expect("set from a kind")
    }

    /// The key and the inline value; the latter is empty for a paged value.
    #[inline]
    fn parts(&self) -> (&[u8], &[u8]) {
        match &self.payload {
            Payload::Inline(data) => match (self.meta.load(Relaxed) & LONG_KEY, data.split_first_chunk()) {
                (LONG_KEY, Some((length, rest))) => rest.split_at(u32::from_le_bytes(*length) as usize),
                (length, _) => data.split_at(length as usize),
            },
            Payload::Paged(paged) => (paged.as_ref().map_or(&[], |paged| &paged.0), &[]),
        }
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.parts().0
    }

    /// A copy of the key. Sharing it would add a reference count to the entry for good.
    pub(crate) fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    #[inline]
    pub(crate) fn inline_value(&self) -> &[u8] {
        self.parts().1
    }

    /// The whole string, without a copy unless it is paged.
    #[inline]
    pub(crate) fn value(&self) -> Bytes {
        match &self.payload {
            Payload::Inline(data) => data.slice(data.len() - self.inline_value().len()..),
            Payload::Paged(_) => self.text().whole().into_owned().into(),
        }
    }

    pub(crate) fn text(&self) -> Text<'_> {
        match self.paged() {
            Some(Paged::Text(text)) => Text::Paged(text),
            _ => Text::Flat(self.inline_value()),
        }
    }

    pub(crate) fn collection(&self) -> Collection<'_> {
        match self.paged() {
            Some(Paged::Collection(collection)) => collection.clone(),
            _ => Collection::packed(self.kind(), self.inline_value()),
        }
    }

    #[inline]
    pub(crate) fn paged(&self) -> Option<&Paged> {
        let Payload::Paged(Some(paged)) = &self.payload else { return None };
        Some(&paged.1)
    }

    pub(crate) fn paged_mut(&mut self) -> Option<&mut Paged> {
        let Payload::Paged(Some(paged)) = &mut self.payload else { return None };
        Some(&mut Arc::make_mut(paged).1)
    }

    /// The paged value, if no other slot shares it.
    pub(super) fn into_paged(self) -> Option<Paged> {
        let Payload::Paged(paged) = self.payload else { return None };
        Some(Arc::into_inner(paged?)?.1)
    }

    /// Overwrites part of an inline value: in place, unless a reply or snapshot shares it.
    pub(crate) fn overwrite(&mut self, offset: usize, bytes: &[u8]) {
        let value_len = self.inline_value().len();
        let Payload::Inline(data) = &mut self.payload else { panic!("the value is inline") };
        let start = data.len() - value_len + offset;
        let mut owned = bytes::BytesMut::from(core::mem::take(data));
        owned[start..start + bytes.len()].copy_from_slice(bytes);
        *data = owned.freeze();
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Option<u64> {
        (self.deadline_ms != 0).then_some(self.deadline_ms)
    }

    pub(crate) fn set_deadline(&mut self, deadline: Option<u64>) {
        assert!(deadline != Some(0), "0 stands for no deadline");
        self.deadline_ms = deadline.unwrap_or(0);
    }

    /// The value, if it is a hash in which some field has a deadline.
    #[inline]
    pub(crate) fn expiring_hash(&self) -> Option<&Collection<'static>> {
        match self.paged().filter(|_| self.kind() == Kind::Hash)? {
            Paged::Collection(hash) if hash.deadline_count() > 0 => Some(hash),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn first_field_deadline(&self) -> Option<u64> {
        self.expiring_hash()?.nth_deadline(0)
    }

    /// When the key is gone: at its deadline, or when its last field expires.
    #[inline]
    pub(crate) fn end_ms(&self) -> Option<u64> {
        match self.expiring_hash().and_then(Collection::last_field_deadline) {
            None => self.deadline(),
            Some(last_ms) => Some(self.deadline().map_or(last_ms, |own_ms| own_ms.min(last_ms))),
        }
    }

    #[inline]
    pub(crate) fn is_visible(&self, at_ms: u64) -> bool {
        self.end_ms().is_none_or(|end_ms| at_ms < end_ms)
    }

    /// The first time after `at_ms` at which the key or one of its fields expires.
    pub(crate) fn deadline_after(&self, at_ms: u64) -> Option<u64> {
        let of_field = self.expiring_hash().and_then(|hash| hash.deadline_after(at_ms));
        of_field.into_iter().chain(self.deadline()).min().filter(|_| self.is_visible(at_ms))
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

    /// The size of key and value; the same on all replicas.
    #[inline]
    pub(crate) fn payload_bytes(&self) -> u64 {
        let value_bytes = match self.paged() {
            None => self.inline_value().len(),
            Some(Paged::Text(text)) => Text::Paged(text).len(),
            Some(Paged::Collection(collection)) => PAGED_BYTES + collection.memory_bytes(),
        };
        (self.key().len() + value_bytes) as u64
    }
}
