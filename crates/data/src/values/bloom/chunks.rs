//! Copies a whole filter as a sequence of chunks. `BF.SCANDUMP`, `DUMP` and feeds all use it.
//!
//! ```text
//! cursor    chunk
//! 1         the header
//! above 1   packed blocks; the cursor is the key of the last one, plus 2
//! ```
//! Each chunk comes with the cursor that asks for the next. Loading a chunk only sets bits, so it can be repeated.

use keypact_resp::ErrorReply;

use super::filter::{self, Layers, blocks};
use super::sizing::Header;
use crate::Family;
use crate::arguments::error;
use crate::containers::packed;
use crate::store::feed::Operation;
use crate::store::feed::effects::{Edit, Progress};
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{self, Restore, Target};
use crate::values::spec::{Module, Rdb};

pub(super) const HEADER_CURSOR: u64 = 1;
/// A chunk ends with the block that reaches this size.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

const BAD_DATA: ErrorReply = error("received bad data");
pub(super) const EXISTS: ErrorReply = error("item exists");
pub(super) const NOT_FOUND: ErrorReply = error("not found");

/// The chunk after `cursor`, with its own cursor. A scan starts at 0.
pub(super) fn next(filter: &Collection<'_>, cursor: u64) -> Option<(u64, Vec<u8>)> {
    let Some(first) = cursor.checked_sub(HEADER_CURSOR) else {
        return Some((HEADER_CURSOR, filter::header(filter)?.encode().to_vec()));
    };
    let first = first.to_be_bytes();
    let (blocks, first_key) = (blocks(filter), first.strip_prefix(&[0, 0])?);
    let (mut chunk, mut last) = (Vec::new(), None);
    for (key, block) in blocks.range(blocks.search(first_key).0..blocks.len()) {
        packed::push(&mut chunk, (key, block));
        last = Some(key.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
        if chunk.len() >= CHUNK_BYTES {
            break;
        }
    }
    // The keys of a damaged backup could lead back to an earlier cursor.
    Some((last?.checked_add(1 + HEADER_CURSOR).filter(|next| *next > cursor)?, chunk))
}

/// Loads a chunk into a filter, or a header into the empty collection of a missing key. An error changes nothing.
pub(super) fn load(filter: &mut Collection<'_>, cursor: u64, chunk: &[u8]) -> Result<(), ErrorReply> {
    let existing = filter::header(filter);
    if cursor == HEADER_CURSOR {
        let holds_items = |header: &Header| header.layer_of(header.items.saturating_sub(1)).is_some();
        let header = Header::decode(chunk).filter(Header::is_feasible).filter(holds_items).ok_or(BAD_DATA)?;
        match existing {
            None => filter::set_header(filter, &header),
            Some(existing) if existing == header => {}
            Some(_) => return Err(EXISTS),
        }
        return Ok(());
    }
    load_blocks(filter, &Layers::new(existing.ok_or(NOT_FOUND)?), cursor, chunk)
}

fn load_blocks(
    filter: &mut Collection<'_>,
    layers: &Layers,
    cursor: u64,
    chunk: &[u8],
) -> Result<(), ErrorReply> {
    let fits = |(key, block): (&[u8], &[u8])| {
        layers.block_bytes(key) == Some(block.len()) && block.iter().any(|byte| *byte != 0)
    };
    if cursor <= HEADER_CURSOR || packed::count(chunk).is_none() || !packed::Reader(chunk).all(fits) {
        return Err(BAD_DATA);
    }
    for (key, block) in packed::Reader(chunk) {
        let merge = |bytes: &mut [u8]| bytes.iter_mut().zip(block).for_each(|(old, new)| *old |= new);
        filter::update_block(filter, key.try_into().expect("the key was checked"), block.len(), merge);
    }
    Ok(())
}

/// Describes the next chunk to a feed. Returns true, and adds nothing, after the last.
pub(super) fn describe(edit: &mut Edit<'_>, progress: &mut Progress) -> bool {
    let Some((cursor, chunk)) = next(edit.after, progress.key as u64) else { return true };
    edit.add(Operation::LoadFilterChunk, [cursor.to_string().as_bytes(), &chunk]);
    progress.key = cursor.into();
    false
}

const MODULE: Module = Module {
    name: "keypactBF",
    family: Family::Bloom,
    foreign_names: &["MBbloom--", "bloomfltr"],
    foreign_reason: "it is a Bloom filter of Redis or Valkey, whose format Keypact cannot read; add its items again",
};

pub(super) const RDB: Rdb = Rdb {
    dump: |slot, _| {
        let filter = slot.collection();
        let chunks = core::iter::successors(next(&filter, 0), |(cursor, _)| next(&filter, *cursor));
        rdb::module::dump(&MODULE, chunks)
    },
    dump_ns: rdb::scan_ns,
    restore: |part| {
        let builder = || Box::new(Builder { filter: Collection::new(Kind::Bloom), layers: None }) as _;
        matches!(part, Part::Chunk { kind: Kind::Bloom, .. }).then(builder)
    },
    module: Some(MODULE),
};

struct Builder {
    filter: Collection<'static>,
    /// `None` before the header. Deriving the layers for each chunk would make a payload of many small chunks slow.
    layers: Option<Layers>,
}

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::Chunk { cursor, bytes, .. } = *part else { return None };
        match &self.layers {
            Some(layers) => load_blocks(&mut self.filter, layers, cursor, bytes).ok()?,
            None => {
                load(&mut self.filter, cursor, bytes).ok()?;
                self.layers = filter::header(&self.filter).map(Layers::new);
            }
        }
        (self.filter.memory_bytes() <= target.max_bytes).then_some(())
    }

    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        Some(Some(Slot::of_collection(target.key, self.filter)))
    }
}
