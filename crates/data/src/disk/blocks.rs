//! Blocks: immutable buffers that move to spill files when a node has too many of them in memory.
//!
//! The clones of a block share its state. So a block leaves memory for all its holders: a feed, a checkpoint in progress, a queue, or a
//! partition that is lent. The area lists the blocks in memory by age, and [`SpillArea::spill_blocks`] writes the oldest.
//!
//! Invariant: where a block is affects only the time that it takes to read.

use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::area::SpillArea;
use super::file::File;
use super::lock::{Lock, lock};

/// A stream begins another file at this size. A file is deleted with its last block.
const FILE_BYTES: u64 = 4 << 20;

/// What the blocks of a stream hold.
#[derive(Clone, Copy, Debug)]
pub enum BlockUse {
    /// The records of a change feed.
    Feed,
    /// A copy of keys, for a backup, a scan or a repair.
    Copy,
}

/// The blocks of one area that are in memory.
#[derive(Debug, Default)]
pub(super) struct Pool {
    /// By number, which is also by age. A block that is being written is not listed.
    listed: Lock<BTreeMap<u64, Weak<Movable>>>,
    next_number: AtomicU64,
    /// By [`BlockUse`].
    bytes: [AtomicU64; 2],
}

struct Stream {
    area: SpillArea,
    purpose: BlockUse,
    /// The file that is being appended to. Only writers lock it.
    open: Lock<Weak<File>>,
}

impl Stream {
    fn resident_bytes(&self) -> &AtomicU64 {
        &self.area.pool().bytes[self.purpose as usize]
    }

    fn append(&self, bytes: &[u8]) -> Result<Extent, String> {
        let mut open = lock(&self.open);
        // After a failure, the next write begins another file.
        let file = core::mem::take(&mut *open).upgrade().filter(|file| file.len_bytes() < FILE_BYTES);
        let file = file.unwrap_or_else(|| self.area.new_file());
        let offset = file.append(bytes)?;
        *open = Arc::downgrade(&file);
        Ok(Extent { file, offset, checksum: xxh3_64(bytes) })
    }
}

/// Makes blocks that share files, and should therefore be dropped in about the order of their creation. Those of the default stream
/// stay in memory.
#[derive(Clone, Default)]
pub struct BlockStream(Option<Arc<Stream>>);

impl BlockStream {
    /// A stream whose blocks may move to `area`.
    #[must_use]
    pub fn new(area: Option<&SpillArea>, purpose: BlockUse) -> BlockStream {
        BlockStream(area.map(|area| Arc::new(Stream { area: area.clone(), purpose, open: Lock::default() })))
    }

    #[inline]
    pub(crate) fn area(&self) -> Option<&SpillArea> {
        self.0.as_ref().map(|stream| &stream.area)
    }

    /// Makes a block. Nothing else should share the allocation of `bytes`.
    #[must_use]
    pub fn add(&self, bytes: Bytes) -> Block {
        let Some(stream) = self.0.as_ref().filter(|_| !bytes.is_empty()) else { return bytes.into() };
        let pool = stream.area.pool();
        stream.resident_bytes().fetch_add(bytes.len() as u64, Relaxed);
        let block = Arc::new(Movable {
            stream: Arc::clone(stream),
            number: pool.next_number.fetch_add(1, Relaxed),
            length: bytes.len(),
            state: Lock::new(BlockLocation { place: Place::Memory(bytes), pinned: Weak::new() }),
        });
        lock(&pool.listed).insert(block.number, Arc::downgrade(&block));
        Block(Form::Movable(block))
    }
}

#[derive(Clone)]
struct Extent {
    file: Arc<File>,
    offset: u64,
    checksum: u64,
}

#[derive(Clone)]
enum Place {
    Memory(Bytes),
    Disk(Extent),
}

struct BlockLocation {
    place: Place,
    pinned: Weak<Bytes>,
}

struct Movable {
    stream: Arc<Stream>,
    number: u64,
    length: usize,
    state: Lock<BlockLocation>,
}

impl Movable {
    /// Where it can be read fastest.
    fn place(&self) -> Place {
        let state = lock(&self.state);
        state.pinned.upgrade().map_or_else(|| state.place.clone(), |bytes| Place::Memory((*bytes).clone()))
    }

    fn is_on_disk(&self) -> bool {
        matches!(lock(&self.state).place, Place::Disk(_))
    }

    fn spill(&self) -> Result<(), String> {
        let Place::Memory(bytes) = self.place() else { unreachable!("a listed block is in memory") };
        let extent = self.stream.append(&bytes)?;
        lock(&self.state).place = Place::Disk(extent);
        self.stream.resident_bytes().fetch_sub(self.length as u64, Relaxed);
        Ok(())
    }
}

impl Drop for Movable {
    fn drop(&mut self) {
        if !self.is_on_disk() {
            lock(&self.stream.area.pool().listed).remove(&self.number);
            self.stream.resident_bytes().fetch_sub(self.length as u64, Relaxed);
        }
    }
}

#[derive(Clone)]
enum Form {
    Fixed(Bytes),
    Movable(Arc<Movable>),
}

/// An immutable buffer, in memory or in a spill file.
#[derive(Clone)]
pub struct Block(Form);

/// Keeps a block readable without the disk.
pub struct PinnedBlock {
    _bytes: Arc<Bytes>,
}

impl From<Bytes> for Block {
    fn from(bytes: Bytes) -> Block {
        Block(Form::Fixed(bytes))
    }
}

impl core::fmt::Debug for Block {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(out, "Block({} bytes)", self.len_bytes())
    }
}

impl Block {
    /// Its size, wherever it is.
    pub fn len_bytes(&self) -> u64 {
        match &self.0 {
            Form::Fixed(bytes) => bytes.len() as u64,
            Form::Movable(block) => block.length as u64,
        }
    }

    fn place(&self) -> Place {
        match &self.0 {
            Form::Fixed(bytes) => Place::Memory(bytes.clone()),
            Form::Movable(block) => block.place(),
        }
    }

    /// Its bytes, if they are in memory. A worker may spill a block at any time, unless it is [pinned](Block::pin).
    pub fn resident(&self) -> Option<Bytes> {
        if let Place::Memory(bytes) = self.place() { Some(bytes) } else { None }
    }

    /// Its bytes. It may block, and returns `None` after a failed read, which sets [`SpillArea::failure`].
    pub fn read(&self) -> Option<Bytes> {
        match self.place() {
            Place::Memory(bytes) => Some(bytes),
            Place::Disk(Extent { file, offset, checksum }) => {
                file.read_checked(offset, self.len_bytes() as usize, checksum).ok()
            }
        }
    }

    /// [Reads](Block::read) the block, which is then resident until the result is dropped.
    pub fn pin(&self) -> Option<PinnedBlock> {
        let mut bytes = Arc::new(self.read()?);
        if let Form::Movable(block) = &self.0 {
            let mut state = lock(&block.state);
            bytes = state.pinned.upgrade().unwrap_or(bytes);
            state.pinned = Arc::downgrade(&bytes);
        }
        Some(PinnedBlock { _bytes: bytes })
    }
}

impl SpillArea {
    /// The size of the blocks in memory that have this use.
    #[inline]
    pub fn block_bytes_for(&self, purpose: BlockUse) -> u64 {
        self.pool().bytes[purpose as usize].load(Relaxed)
    }

    /// The size of all blocks in memory.
    #[inline]
    pub fn block_bytes(&self) -> u64 {
        self.block_bytes_for(BlockUse::Feed) + self.block_bytes_for(BlockUse::Copy)
    }

    /// Writes the oldest blocks, until `kept_bytes` are left in memory or about `max_bytes` are written. It blocks.
    ///
    /// # Errors
    /// The text of a failed write, whose block stays in memory.
    pub fn spill_blocks(&self, kept_bytes: u64, max_bytes: u64) -> Result<(), String> {
        let mut written_bytes = 0;
        while self.block_bytes() > kept_bytes && written_bytes < max_bytes {
            let Some((number, listed)) = lock(&self.pool().listed).pop_first() else { break };
            let Some(block) = listed.upgrade() else { continue };
            block.spill().inspect_err(|_| _ = lock(&self.pool().listed).insert(number, listed))?;
            written_bytes += block.length as u64;
        }
        Ok(())
    }
}
