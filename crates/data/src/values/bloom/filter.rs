//! Sets and tests the bits of a filter.
//!
//! The collection's index holds the [`Header`], and its items are the blocks of bits:
//!
//! ```text
//! key                      value
//! layer u16, block u32     the block's bytes, of which at least one is not zero
//! ```
//! A block that has no bit set is not stored. Reserving a large filter therefore takes no time, and its memory grows as it fills.
//!
//! An item's hashes are divided into groups of eight, and all bits of a group lie in one block (Putze, Sanders and Singler, "Cache-,
//! Hash- and Space-Efficient Bloom Filters", 2007). With 10 hashes, an item has eight bits in one block and two in another. So a
//! layer costs a lookup one search of the tree for most absent items, instead of one search for each hash.

use keypact_protocol::Bug;
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::sizing::{BLOCK_BYTES_MAX, Header, Layer};
use crate::containers::tree::Tree;
use crate::values::collection::Collection;

const HEADER_KEY: &[u8] = b"h";
pub(super) const GROUP_HASHES: u32 = 8;

/// Identifies a block, and orders the blocks of all layers.
pub(super) type BlockKey = [u8; 6];

pub(super) fn block_key(layer: u16, block: u32) -> BlockKey {
    let mut key = [0; 6];
    key[..2].copy_from_slice(&layer.to_be_bytes());
    key[2..].copy_from_slice(&block.to_be_bytes());
    key
}

/// The bits of one group of an item's hashes.
struct Group {
    key: BlockKey,
    /// The state of a SplitMix64 generator, which yields the positions.
    state: u64,
    hashes: u32,
    block_bits: u64,
}

/// Maps a uniform 64-bit number to one below `bound`.
fn below(bound: u64, random: u64) -> u64 {
    ((u128::from(random) * u128::from(bound)) >> 64) as u64
}

impl Group {
    /// The groups of the item with this hash in one layer. They are independent of each other and of those in other layers.
    fn all(hash: u128, layer: Layer) -> impl Iterator<Item = Group> {
        (0..layer.hashes.div_ceil(GROUP_HASHES)).map(move |number| {
            let state =
                xxh3_64_with_seed(&hash.to_le_bytes(), u64::from(layer.number) << 32 | u64::from(number));
            Group {
                key: block_key(layer.number, below(layer.blocks.into(), state) as u32),
                state,
                hashes: GROUP_HASHES.min(layer.hashes - number * GROUP_HASHES),
                block_bits: 8 * layer.block_bytes as u64,
            }
        })
    }

    /// The index of each bit's byte in the block, and its mask there.
    fn bits(&self) -> impl Iterator<Item = (usize, u8)> {
        (1..=u64::from(self.hashes)).map(|step| {
            let mut random = self.state.wrapping_add(step.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            random = (random ^ random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            random = (random ^ random >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            let bit = below(self.block_bits, random ^ random >> 31);
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }
}

pub(super) fn blocks<'c>(filter: &'c Collection<'_>) -> &'c Tree {
    filter.trees().expect("a filter is paged")[0]
}

/// `None` for the empty collection that stands for a missing key.
pub(super) fn header(filter: &Collection<'_>) -> Option<Header> {
    Header::decode(filter.trees()?[1].get(HEADER_KEY)?)
}

pub(super) fn set_header(filter: &mut Collection<'_>, header: &Header) {
    filter.trees_mut().expect("a filter is paged")[1].put(HEADER_KEY, &header.encode());
    filter.mark_changed();
}

/// Lets `change` set bits in a block of `len` bytes, which is created if it is missing.
pub(super) fn update_block(
    filter: &mut Collection<'_>,
    key: &BlockKey,
    len: usize,
    change: impl FnOnce(&mut [u8]),
) {
    let (rank, old) = blocks(filter).search(key);
    let mut bytes: SmallVec<[u8; 256]> = SmallVec::from_slice(old.unwrap_or_default());
    bytes.resize(len, 0);
    change(&mut bytes);
    match old {
        Some(old) if *old == *bytes => {}
        Some(_) => filter.replace(rank, (key, &bytes)),
        None => filter.insert(rank, (key, &bytes)),
    }
}

/// An upper bound on the bytes of the blocks that so many further items allocate.
pub(super) fn growth_bytes_max(filter: &Collection<'_>, header: &Header, items: u64) -> u64 {
    let layers = Header { items: header.items.saturating_add(items), ..*header }.layers();
    let (all_blocks, hashes) =
        layers.fold((0, 0), |(sum, _), layer| (sum + u64::from(layer.blocks), layer.hashes));
    let missing_blocks = all_blocks.saturating_sub(filter.len() as u64);
    missing_blocks.min(items * u64::from(hashes.div_ceil(GROUP_HASHES))) * BLOCK_BYTES_MAX
}

/// A filter's header with its layers, which are computed once for all items of a command.
pub(super) struct Layers {
    pub(super) header: Header,
    layers: SmallVec<[Layer; 8]>,
}

/// The filter holds its capacity and cannot grow.
pub(super) struct Full;

impl Layers {
    pub(super) fn new(header: Header) -> Layers {
        Layers { header, layers: header.layers().collect() }
    }

    pub(super) fn contains(&self, filter: &Collection<'_>, item: &[u8]) -> bool {
        self.contains_hash(blocks(filter), xxh3_128(item))
    }

    fn contains_hash(&self, blocks: &Tree, hash: u128) -> bool {
        let is_set = |group: Group| {
            let block = blocks.get(&group.key).unwrap_or_default();
            group.bits().all(|(at, mask)| block.get(at).is_some_and(|byte| byte & mask != 0))
        };
        // The newest layer holds the most items.
        let count = if Bug::FullFilterLayerForgotten.is_planted() { 1 } else { self.layers.len() };
        self.layers.iter().rev().take(count).any(|layer| Group::all(hash, *layer).all(is_set))
    }

    /// Returns false, with no change, if the item seems to exist. The caller stores the header afterwards.
    pub(super) fn add(&mut self, filter: &mut Collection<'_>, item: &[u8]) -> Result<bool, Full> {
        let hash = xxh3_128(item);
        if self.contains_hash(blocks(filter), hash) {
            return Ok(false);
        }
        let mut layer = *self.layers.last().expect("a filter has a layer");
        if self.header.items >= layer.items_before + layer.capacity {
            layer = self.header.layer_of(self.header.items).ok_or(Full)?;
            self.layers.push(layer);
        }
        for group in Group::all(hash, layer) {
            let set = |block: &mut [u8]| group.bits().for_each(|(at, mask)| block[at] |= mask);
            update_block(filter, &group.key, layer.block_bytes, set);
        }
        self.header.items += 1;
        Ok(true)
    }

    /// The size that the block with this key must have. `None` if the filter has no such block.
    pub(super) fn block_bytes(&self, key: &[u8]) -> Option<usize> {
        let (number, block) = key.split_first_chunk()?;
        let layer = self.layers.get(usize::from(u16::from_be_bytes(*number)))?;
        (u32::from_be_bytes(block.try_into().ok()?) < layer.blocks).then_some(layer.block_bytes)
    }
}

/// A restore or a transaction loads the blocks before the header, so a filter without a header is still incomplete.
pub(super) fn assert_invariants(filter: &Collection<'_>) {
    let Some(layers) = header(filter).map(Layers::new) else { return };
    for (key, block) in blocks(filter).iter() {
        assert!(layers.block_bytes(key) == Some(block.len()), "a block belongs to a layer and has its size");
        assert!(block.iter().any(|byte| *byte != 0), "an empty block is not stored");
    }
}
