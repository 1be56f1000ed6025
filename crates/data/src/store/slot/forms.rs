//! Changes how an entry is kept, but not what it holds: a value is replaced by a [stub](crate::store::stub) and back, or is moved in memory.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use super::{Large, Paged, Payload, STUB, Slot};
use crate::entry::relocation::suitability::may_exceed_gossip;
use crate::store::image;
use crate::store::stub::{Body, Position, Stub};
use crate::values::Kind;
use crate::values::collection::Collection;

/// A paged hash or a document up to this size is kept compact. Commands decode it, so it must be small.
const COMPACT_BYTES_MAX: usize = 512;
/// A larger allocation has pages of its own, which return to the system with it.
const MOVED_BYTES_MAX: usize = 256 << 10;

impl Slot {
    #[inline(always)]
    pub(crate) fn is_stub(&self) -> bool {
        self.kind_code() == STUB
    }

    #[inline(always)]
    pub(crate) fn stub(&self) -> Option<Stub<'_>> {
        self.is_stub().then(|| self.decode_stub())
    }

    #[cold]
    pub(super) fn decode_stub(&self) -> Stub<'_> {
        Stub::decode(self.parts().1)
    }

    /// Where the value is, if it is on disk.
    #[inline(always)]
    pub(crate) fn position(&self) -> Option<Position> {
        self.stub()?.position()
    }

    /// Whether the value is on disk. Every accessor of its contents then panics.
    #[inline(always)]
    pub fn is_cold(&self) -> bool {
        self.position().is_some()
    }

    /// The size of a stub in memory.
    pub fn stub_bytes(&self) -> usize {
        self.parts().1.len()
    }

    /// The encoding of a stub.
    pub(crate) fn stored_stub(&self) -> &[u8] {
        self.parts().1
    }

    /// The entry of a value on disk, from its [stored stub](Slot::stored_stub). Returns `None` if that is malformed.
    pub(crate) fn of_stored_stub(key: &[u8], stub: &[u8], deadline: Option<u64>) -> Option<Slot> {
        Stub::is_valid_on_disk(stub).then(|| Slot::new(key, STUB, &[stub], None, deadline))
    }

    /// The image of a stub, whose value must be in memory.
    #[cold]
    pub(super) fn inline_image(&self) -> &[u8] {
        let Body::Inline(image) = self.decode_stub().body else {
            panic!("a value is loaded before it is used")
        };
        image
    }

    #[cold]
    pub(super) fn decode_compact(&self) -> Collection<'static> {
        image::decode_trees(self.kind(), self.inline_image())
    }

    /// The same entry as a stub with this body.
    pub(crate) fn to_stub(&self, body: Body<'_>) -> Slot {
        let stub = Stub {
            kind: self.kind(),
            value_bytes: u32::try_from(self.value_bytes()).expect("a larger value gets no image"),
            items: if self.kind() == Kind::String { 0 } else { self.item_count() as u32 },
            first_field_deadline: self.first_field_deadline(),
            last_field_deadline: self.last_field_deadline(),
            may_exceed_gossip: may_exceed_gossip(self),
            body,
        };
        let (head, image) = stub.encode();
        Slot::new(self.key(), STUB, &[&head, image], None, self.deadline()).in_place_of(self)
    }

    /// The entry of a key that was [given up](crate::store::spill::damage). A collection has one item, since none is empty.
    pub(crate) fn lost(key: &[u8], kind: Kind, at: Position) -> Slot {
        let stub = Stub {
            kind,
            value_bytes: at.length,
            items: u32::from(kind != Kind::String),
            first_field_deadline: None,
            last_field_deadline: None,
            may_exceed_gossip: false,
            body: Body::OnDisk(at),
        };
        Slot::new(key, STUB, &[&stub.encode().0], None, None)
    }

    /// Takes over the deadline, the access information and the tag of another form of the same entry.
    pub(crate) fn in_place_of(self, other: &Slot) -> Slot {
        self.set_access(other.access());
        self.with_deadline(other.deadline()).with_tag(other.tag)
    }

    /// Ends an edit. It releases what that has borrowed from runs. It also makes the value compact if it is a small document, or a small
    /// paged hash, as a hash is once a field has had a deadline.
    #[inline]
    pub(crate) fn compact(&mut self) {
        let Some(Paged::Collection(collection)) = self.paged() else { return };
        if collection.has_used_runs() {
            self.release_runs();
        } else if matches!(collection.kind(), Kind::Hash | Kind::Json)
            && (1..=COMPACT_BYTES_MAX).contains(&collection.memory_bytes())
            && !collection.has_runs()
        {
            self.encode_compact();
        }
    }

    #[cold]
    fn release_runs(&mut self) {
        if let Some(Paged::Collection(collection)) = self.paged_mut() {
            collection.release_runs();
        }
    }

    #[cold]
    fn encode_compact(&mut self) {
        let mut image = Vec::with_capacity(COMPACT_BYTES_MAX);
        image::encode(self, &mut image);
        *self = self.to_stub(Body::Inline(&image));
    }

    /// The first item of a paged collection, which is not decoded if it is compact.
    pub(crate) fn first_paged_item(&self) -> Option<crate::containers::Item<'_>> {
        match self.paged() {
            Some(Paged::Collection(collection)) => collection.at(0),
            _ => image::first_item(self.inline_image()),
        }
    }

    /// The entry with its trees, if it is compact.
    #[inline]
    pub(crate) fn expanded(&self) -> Cow<'_, Slot> {
        match self.is_stub() {
            true => Cow::Owned(image::decode(self.key(), self.kind(), self.inline_image()).in_place_of(self)),
            false => Cow::Borrowed(self),
        }
    }

    /// Whether an entry still equals a clone of it. An entry that is shared with its clone is copied when it changes.
    pub(crate) fn is_unchanged_from(&self, clone: &Slot) -> bool {
        match (self.payload.as_large(), clone.payload.as_large()) {
            (Some(own), Some(other)) => core::ptr::eq(own, other),
            (None, None) => self.kind_code() == clone.kind_code() && self.parts() == clone.parts(),
            _ => false,
        }
    }

    /// Copies the entry into new allocations, unless more than `clones_max` clones share it. Returns the bytes that it has copied. Pages
    /// stay where they are.
    pub(crate) fn reallocate(&mut self, clones_max: usize) -> usize {
        if let Some(bytes) = self.payload.as_small().map(<[u8]>::len) {
            self.payload = self.payload.clone();
            return bytes;
        }
        let Some(large) = self.payload.as_large() else { return 0 };
        let bytes = large.data.len();
        if self.payload.owners() > Some(1 + clones_max) || bytes > MOVED_BYTES_MAX {
            return 0;
        }
        let paged = large.paged.as_ref().map(|paged| match &**paged {
            Paged::Collection(collection) => Arc::new(Paged::Collection(collection.clone())),
            Paged::Text(_) => Arc::clone(paged),
        });
        let copy = Large { data: Bytes::copy_from_slice(&large.data), paged, ..*large };
        self.payload = Payload::large(Arc::new(copy));
        bytes
    }

    /// A paged collection that no other entry shares.
    pub(crate) fn unshared_collection(&mut self) -> Option<&mut Collection<'static>> {
        let large = self.payload.unshared_large()?;
        let Paged::Collection(collection) = Arc::get_mut(large.paged.as_mut()?)? else {
            return None;
        };
        Some(collection)
    }
}
