//! Turns the leaves of a run into bytes and back. This is a stored format.
//!
//! ```text
//! each leaf   items u16, length u32, the offset of each item u16, the packed items
//! ```

use bytes::{Buf, BufMut};
use keypact_protocol::Bug;

use crate::containers::tree::leaf::Leaf;
use crate::containers::tree::{Node, Subtree};

pub(super) fn encode(pages: &Node, out: &mut Vec<u8>) {
    for Leaf { data, starts } in pages.children().iter().map(Subtree::leaf) {
        out.put_u16_le(u16::try_from(starts.len()).expect("an item takes two bytes of a page"));
        out.put_u32_le(u32::try_from(data.len()).expect("an item has less than 4 GiB"));
        starts.iter().for_each(|start| out.put_u16_le(*start));
        out.extend_from_slice(data);
    }
}

/// The offsets and the packed items of each leaf. The bytes must have passed their checksum.
fn leaves_in(mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    core::iter::from_fn(move || {
        let count = usize::from(bytes.try_get_u16_le().ok()?);
        let length = bytes.get_u32_le() as usize;
        let starts = bytes.split_off(..count * size_of::<u16>());
        Some(starts.zip(bytes.split_off(..length)).expect("a leaf is whole"))
    })
}

pub(super) fn decode(bytes: &[u8]) -> Node {
    let decode_leaf = |(starts, data): (&[u8], &[u8])| {
        let starts = starts.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
        Subtree::new(Node::Leaf(Leaf { data: data.to_vec(), starts }))
    };
    let mut leaves: Vec<Subtree> = leaves_in(bytes).map(decode_leaf).collect();
    if Bug::RunReadBackwards.is_planted() {
        leaves.reverse();
    }
    Node::Branch(leaves)
}

/// Appends the packed items of all leaves to `out`.
pub(super) fn push_items(bytes: &[u8], out: &mut Vec<u8>) {
    out.reserve(bytes.len());
    leaves_in(bytes).for_each(|(_, data)| out.extend_from_slice(data));
}
