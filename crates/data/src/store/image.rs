//! Turns a value into one string of bytes, its *image*, and back. The result has the same items in the same order, and the same size.
//!
//! ```text
//! 0, a string or a packed collection
//! 1, length of the items u32, packed items, packed index
//! ```
//! Spill files hold images, so this is a stored format.

use bytes::Buf;

use super::slot::{Paged, Slot};
use super::stub::{Body, Stub};
use crate::containers::packed;
use crate::values::Kind;
use crate::values::collection::Collection;

const FLAT: u8 = 0;
const TREES: u8 = 1;
/// Where a string begins in its image.
pub(super) const STRING_OFFSET: usize = 1;

/// Appends the image of a value that is in memory.
pub(crate) fn encode(slot: &Slot, out: &mut Vec<u8>) {
    if let Some(Stub { body: Body::Inline(image), .. }) = slot.stub() {
        out.extend_from_slice(image);
    } else if let Some(Paged::Collection(collection)) = slot.paged() {
        let [items, index] = collection.trees().expect("the collection is paged");
        let items_bytes =
            u32::try_from(items.bytes_before(items.len())).expect("a larger value gets no image");
        out.push(TREES);
        out.extend_from_slice(&items_bytes.to_le_bytes());
        items.iter().chain(index.iter()).for_each(|item| packed::push(out, item));
    } else {
        out.push(FLAT);
        slot.text().append_to(out);
    }
}

/// Returns an entry without a deadline.
pub(crate) fn decode(key: &[u8], kind: Kind, image: &[u8]) -> Slot {
    match image {
        [FLAT, value @ ..] => Slot::inline(key, kind, &[value]),
        _ => Slot::of_paged(key, Paged::Collection(decode_trees(kind, image))),
    }
}

/// The string that an image holds.
pub(super) fn string_in(image: &[u8]) -> &[u8] {
    image.strip_prefix(&[FLAT]).expect("the image is that of a string")
}

pub(super) fn decode_trees(kind: Kind, mut image: &[u8]) -> Collection<'static> {
    assert!(image.get_u8() == TREES, "the image is that of a paged collection");
    let items_bytes = image.get_u32_le() as usize;
    let (parts, mut collection) = (<[&[u8]; 2]>::from(image.split_at(items_bytes)), Collection::paged(kind));
    for (tree, items) in
        collection.trees_mut().into_iter().flatten().zip(parts).filter(|(_, items)| !items.is_empty())
    {
        tree.extend(packed::Reader(items), false);
    }
    collection
}

/// The first item in the image of a paged collection that has items.
pub(super) fn first_item(image: &[u8]) -> Option<crate::containers::Item<'_>> {
    packed::Reader(image.get(1 + size_of::<u32>()..)?).next()
}
