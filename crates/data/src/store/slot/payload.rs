//! The owning pointer of a [slot](super), in one word.
//!
//! A `Box<[u8]>` takes two words, although a small entry's length needs only 11 bits. So the length shares a word with the address:
//!
//! ```text
//! small    address of the bytes     their length
//! large    address of the `Large`   all ones
//! vacant   0                        all ones
//! ```
//! That leaves 53 bits for the address. A process gets a higher one only if it asks the kernel for it.

#![allow(unsafe_code, reason = "keeps a length in the unused bits of a pointer")]

use core::marker::PhantomData;
use core::mem::ManuallyDrop;
use core::num::NonZeroU64;
use core::ptr;
use std::sync::Arc;

use super::Large;

const LENGTH_BITS: u32 = 11;
/// In place of a length, it marks a payload that is not small.
const NOT_SMALL: usize = (1 << LENGTH_BITS) - 1;
/// The most bytes that a small payload can have.
pub(super) const LENGTH_MAX: usize = NOT_SMALL - 1;

/// Owns a `Box<[u8]>`, an `Arc<Large>` or nothing.
///
/// Invariant: unless it is vacant, its address came from `Box::into_raw` or `Arc::into_raw`, and it has not given up that ownership.
pub(super) struct Payload {
    word: NonZeroU64,
    /// It can be sent to and shared with other threads only if these can.
    owned: PhantomData<(Box<[u8]>, Arc<Large>)>,
}

impl Payload {
    #[inline]
    pub(super) fn vacant() -> Payload {
        Payload::pack(0, NOT_SMALL)
    }

    #[inline]
    pub(super) fn small(bytes: Box<[u8]>) -> Payload {
        let length = bytes.len();
        assert!(length <= LENGTH_MAX, "a longer entry is large");
        Payload::pack(Box::into_raw(bytes).expose_provenance(), length)
    }

    #[inline]
    pub(super) fn large(large: Arc<Large>) -> Payload {
        Payload::pack(Arc::into_raw(large).expose_provenance(), NOT_SMALL)
    }

    #[inline(always)]
    fn pack(address: usize, length: usize) -> Payload {
        let address = address as u64;
        assert!(address.leading_zeros() >= LENGTH_BITS, "an address has at most 53 bits");
        let word = NonZeroU64::new(address << LENGTH_BITS | length as u64);
        Payload { word: word.expect("a box is never at address 0"), owned: PhantomData }
    }

    #[inline(always)]
    fn address(&self) -> usize {
        (self.word.get() >> LENGTH_BITS) as usize
    }

    #[inline(always)]
    fn length(&self) -> usize {
        self.word.get() as usize & NOT_SMALL
    }

    #[inline(always)]
    pub(super) fn is_vacant(&self) -> bool {
        self.word.get() == NOT_SMALL as u64
    }

    #[inline(always)]
    fn small_pointer(&self) -> Option<*mut [u8]> {
        let start = ptr::with_exposed_provenance_mut(self.address());
        (self.length() != NOT_SMALL).then_some(ptr::slice_from_raw_parts_mut(start, self.length()))
    }

    #[inline(always)]
    fn large_pointer(&self) -> Option<*mut Large> {
        let is_large = self.length() == NOT_SMALL && !self.is_vacant();
        is_large.then_some(ptr::with_exposed_provenance_mut(self.address()))
    }

    #[inline(always)]
    pub(super) fn as_small(&self) -> Option<&[u8]> {
        // SAFETY: by the invariant, the box lives as long as the payload.
        self.small_pointer().map(|bytes| unsafe { &*bytes })
    }

    #[inline(always)]
    pub(super) fn as_small_mut(&mut self) -> Option<&mut [u8]> {
        // SAFETY: by the invariant, the payload is the only owner of the box.
        self.small_pointer().map(|bytes| unsafe { &mut *bytes })
    }

    #[inline(always)]
    pub(super) fn as_large(&self) -> Option<&Large> {
        // SAFETY: by the invariant, the payload's reference keeps the entry alive. A shared entry never changes.
        self.large_pointer().map(|large| unsafe { &*large })
    }

    /// A large entry that no clone shares.
    #[inline]
    pub(super) fn unshared_large(&mut self) -> Option<&mut Large> {
        let is_unique = Arc::get_mut(&mut *self.borrow_arc()?).is_some();
        // SAFETY: no other reference exists, and none can be made while the payload is borrowed.
        self.large_pointer().filter(|_| is_unique).map(|large| unsafe { &mut *large })
    }

    /// A large entry, which is copied first if a clone shares it.
    #[inline]
    pub(super) fn large_mut(&mut self) -> Option<&mut Large> {
        if self.owners()? > 1 {
            *self = Payload::large(Arc::new(self.as_large()?.clone()));
        }
        self.unshared_large()
    }

    /// The number of payloads that share a large entry.
    #[inline]
    pub(super) fn owners(&self) -> Option<usize> {
        self.borrow_arc().map(|large| Arc::strong_count(&large))
    }

    #[inline]
    pub(super) fn into_large(self) -> Option<Arc<Large>> {
        let large = self.borrow_arc()?;
        // The result takes over the payload's reference.
        core::mem::forget(self);
        Some(ManuallyDrop::into_inner(large))
    }

    /// The payload's own reference, which it keeps.
    #[inline(always)]
    fn borrow_arc(&self) -> Option<ManuallyDrop<Arc<Large>>> {
        // SAFETY: by the invariant. The callers in this file drop the result only in place of the payload, and otherwise do not keep it.
        self.large_pointer().map(|large| ManuallyDrop::new(unsafe { Arc::from_raw(large) }))
    }
}

impl Clone for Payload {
    #[inline]
    fn clone(&self) -> Payload {
        match self.as_small() {
            Some(bytes) => Payload::small(bytes.into()),
            None => {
                self.borrow_arc().map_or_else(Payload::vacant, |large| Payload::large(Arc::clone(&large)))
            }
        }
    }
}

impl Drop for Payload {
    #[inline]
    fn drop(&mut self) {
        match self.small_pointer() {
            // SAFETY: by the invariant. The payload is not used again.
            Some(bytes) => drop(unsafe { Box::from_raw(bytes) }),
            None => drop(self.borrow_arc().map(ManuallyDrop::into_inner)),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn large(deadline_ms: u64) -> Arc<Large> {
        Arc::new(Large { data: Bytes::from_static(b"key"), deadline_ms, paged: None })
    }

    #[test]
    fn a_small_payload_of_every_length_keeps_its_bytes_apart_from_its_clone() {
        for length in 0..=LENGTH_MAX {
            let bytes: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let mut payload = Payload::small(bytes.clone().into());
            let clone = payload.clone();
            payload.as_small_mut().unwrap().fill(7);
            assert_eq!(payload.as_small(), Some(&vec![7; length][..]));
            assert_eq!(clone.as_small(), Some(&bytes[..]));
            assert!(!payload.is_vacant() && payload.as_large().is_none() && payload.large_mut().is_none());
            assert!(payload.into_large().is_none());
        }
    }

    #[test]
    #[should_panic(expected = "a longer entry is large")]
    fn a_length_that_would_mark_a_large_payload_is_refused() {
        Payload::small(vec![0; LENGTH_MAX + 1].into());
    }

    #[test]
    fn a_vacant_payload_has_no_entry() {
        let mut clone = Payload::vacant().clone();
        assert!(clone.is_vacant() && clone.as_small().is_none() && clone.as_large().is_none());
        assert!(clone.owners().is_none() && clone.large_mut().is_none());
        assert!(clone.into_large().is_none());
    }

    #[test]
    fn each_large_payload_holds_one_reference() {
        let entry = large(1);
        let payload = Payload::large(Arc::clone(&entry));
        let clone = payload.clone();
        assert_eq!(payload.owners(), Some(3));
        drop(clone);
        assert_eq!(Arc::strong_count(&entry), 2);
        let taken = payload.into_large().unwrap();
        assert!(Arc::ptr_eq(&taken, &entry) && Arc::strong_count(&entry) == 2);
    }

    #[test]
    fn a_large_payload_is_copied_for_a_change_only_while_it_is_shared() {
        let address = |payload: &Payload| ptr::from_ref(payload.as_large().unwrap());
        let mut payload = Payload::large(large(1));
        let mut clone = payload.clone();
        assert!(payload.unshared_large().is_none());
        payload.large_mut().unwrap().deadline_ms = 2;
        assert_eq!(clone.unshared_large().unwrap().deadline_ms, 1);
        let before = address(&payload);
        payload.large_mut().unwrap().deadline_ms += 1;
        assert_eq!((address(&payload), payload.as_large().unwrap().deadline_ms), (before, 3));
    }
}
