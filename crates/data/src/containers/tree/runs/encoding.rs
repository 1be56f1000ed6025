//! Turns the leaves of a run into bytes and back. No run outlives the process, so this layout can change freely.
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

/// The bytes must have passed their checksum.
pub(super) fn decode(mut bytes: &[u8]) -> Node {
    let mut leaves = Vec::new();
    while !bytes.is_empty() {
        let count = usize::from(bytes.get_u16_le());
        let length = bytes.get_u32_le() as usize;
        let (starts, rest) = bytes.split_at(count * size_of::<u16>());
        let starts = starts.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
        leaves.push(Subtree::new(Node::Leaf(Leaf { data: rest[..length].to_vec(), starts })));
        bytes = &rest[length..];
    }
    if Bug::RunReadBackwards.is_planted() {
        leaves.reverse();
    }
    Node::Branch(leaves)
}
