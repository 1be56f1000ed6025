//! Checkpoint files: the newest durable state of each group, in chunks that can be streamed to a peer.
//!
//! A checkpoint is written under a temporary name, synced and renamed, and then the directory is synced. Only
//! then is its predecessor removed. Existing readers of the predecessor continue through their open file.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use keypact_protocol::GroupId;

use crate::checkpoint_layout::{
    CheckpointLayout, ChunkEntry, HEADER_BYTES, encode_footer, encode_header, read_layout,
};
use crate::disk::{Disk, File, read_full};
use crate::error::StorageError;
use crate::inventory;

/// The maximum size of a checkpoint chunk in bytes, which is what one network frame carries.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a checkpoint's metadata, in bytes.
pub const META_BYTES_MAX: usize = 1 << 20;
/// A checkpoint is synced each time it grows by this many bytes. A single sync at the end would occupy the
/// disk and stall the log for its whole duration.
const SYNC_BYTES: u64 = 1 << 20;
/// The maximum number of a group's superseded checkpoints that `read_chunk` can still find.
const OLD_READERS_MAX: usize = 16;

pub(crate) fn checkpoint_name(group: GroupId, id: u64) -> String {
    format!("checkpoint-{:016x}-{id:016x}.snap", group.0)
}

fn parse_name(name: &str) -> Option<(GroupId, u64)> {
    let (group, id) = name.strip_prefix("checkpoint-")?.strip_suffix(".snap")?.split_once('-')?;
    if group.len() != 16 || id.len() != 16 {
        return None;
    }
    Some((GroupId(u64::from_str_radix(group, 16).ok()?), u64::from_str_radix(id, 16).ok()?))
}

/// Whether `name` is the temporary file of an unfinished checkpoint.
fn is_leftover(name: &str) -> bool {
    name.starts_with("checkpoint-") && name.ends_with(".tmp")
}

/// The checkpoints in one data directory. It keeps the newest complete checkpoint of each group.
#[derive(Debug)]
pub struct Checkpoints<D: Disk> {
    disk: D,
    groups: BTreeMap<GroupId, Group<D::File>>,
    next_id: u64,
}

/// A group's newest checkpoint, and weak references to superseded ones that may still have readers.
#[derive(Debug)]
struct Group<F> {
    newest: CheckpointReader<F>,
    old: Vec<Weak<Inner<F>>>,
}

impl<D: Disk> Checkpoints<D> {
    /// Opens each group's newest checkpoint, and removes unfinished and superseded ones. It verifies headers,
    /// metadata and chunk tables, but does not read the chunks.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if a checkpoint is missing, corrupt, or older than the last one written.
    pub fn open(disk: D) -> Result<Self, StorageError> {
        let names = disk.list().map_err(|e| StorageError::io("list", disk.describe(""), e))?;
        let mut newest: BTreeMap<GroupId, u64> = BTreeMap::new();
        let found: Vec<_> = names.iter().filter_map(|name| parse_name(name)).collect();
        for &(group, id) in &found {
            let best = newest.entry(group).or_insert(id);
            *best = id.max(*best);
        }
        let listed = inventory::read(&disk)?;
        for &(group, id) in listed.iter().flatten() {
            if newest.get(&group).is_none_or(|found| *found < id) {
                let missing = disk.describe(&checkpoint_name(group, id));
                return Err(StorageError::damaged(missing, 0, "the file is missing"));
            }
        }
        let next_id = newest.values().max().map_or(1, |id| id.saturating_add(1));
        let mut checkpoints = Self { disk, groups: BTreeMap::new(), next_id };
        for (&group, &id) in &newest {
            let newest = CheckpointReader::open(&checkpoints.disk, group, id)?;
            checkpoints.groups.insert(group, Group { newest, old: Vec::new() });
        }
        // A killed process may have left a name that is not durable yet.
        checkpoints.sync_directory()?;
        if listed != Some(checkpoints.list()) {
            checkpoints.write_inventory()?;
        }
        // Remove old checkpoints only after the newest have been verified.
        let superseded = found.iter().filter(|(group, id)| newest[group] != *id);
        let superseded = superseded.map(|&(group, id)| checkpoint_name(group, id));
        for name in superseded.chain(names.iter().filter(|name| is_leftover(name)).cloned()) {
            checkpoints.remove(&name)?;
        }
        checkpoints.sync_directory()?;
        Ok(checkpoints)
    }

    /// The groups that have a checkpoint, in ascending order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    /// A reader for the group's newest checkpoint; `None` if it has none. The reader remains valid after a
    /// newer checkpoint replaces this one.
    #[must_use]
    pub fn newest(&self, group: GroupId) -> Option<CheckpointReader<D::File>> {
        self.groups.get(&group).map(|g| g.newest.clone())
    }

    /// The metadata of the group's newest checkpoint; `None` if it has none.
    #[must_use]
    pub fn read_meta(&self, group: GroupId) -> Option<Bytes> {
        self.groups.get(&group).map(|g| g.newest.meta())
    }

    /// Reads and verifies chunk `index` of checkpoint `id`. That must be the group's newest checkpoint, or a
    /// recently superseded one that still has a reader.
    ///
    /// # Errors
    /// [`StorageError::NoCheckpoint`] if the checkpoint is unavailable; otherwise as
    /// [`CheckpointReader::chunk`].
    pub fn read_chunk(&self, group: GroupId, id: u64, index: u32) -> Result<Bytes, StorageError> {
        let gone = StorageError::NoCheckpoint { group, id };
        let Some(found) = self.groups.get(&group) else { return Err(gone) };
        if found.newest.id() == id {
            return found.newest.chunk(index);
        }
        let old = found.old.iter().filter_map(Weak::upgrade).find(|inner| inner.id == id);
        old.map_or(Err(gone), |inner| CheckpointReader { inner }.chunk(index))
    }

    /// Starts a new checkpoint of `group` with the metadata `meta`. It is invisible until
    /// [`Checkpoints::finish`]. The writer does not borrow `self`, so it can move to another thread.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if `meta` exceeds [`META_BYTES_MAX`], or an I/O error.
    pub fn begin(&mut self, group: GroupId, meta: &[u8]) -> Result<CheckpointWriter<D>, StorageError> {
        if meta.len() > META_BYTES_MAX {
            let what = format!("metadata of {} bytes, at most {META_BYTES_MAX} are allowed", meta.len());
            return Err(StorageError::BadChunk { group, what });
        }
        let id = self.next_id;
        self.next_id += 1;
        let temporary = format!("{}.tmp", checkpoint_name(group, id));
        let described = self.disk.describe(&temporary);
        let error = |operation| {
            let described = described.clone();
            move |e: io::Error| StorageError::io(operation, described, e)
        };
        let file = self.disk.create(&temporary).map_err(error("create"))?;
        let header = encode_header(group, id, meta);
        file.write_at(0, &header).map_err(error("write to"))?;
        Ok(CheckpointWriter {
            disk: self.disk.clone(),
            file: Some(file),
            temporary,
            group,
            id,
            meta: Bytes::copy_from_slice(meta),
            offset: header.len() as u64,
            synced: 0,
            chunks: Vec::new(),
            failed: false,
        })
    }

    /// The same as [`Checkpoints::begin`], for a snapshot received from a peer. Add its chunks with
    /// [`CheckpointWriter::chunk_at`], which checks their order.
    pub fn begin_incoming(
        &mut self,
        group: GroupId,
        meta: &[u8],
    ) -> Result<CheckpointWriter<D>, StorageError> {
        self.begin(group, meta)
    }

    /// Makes the checkpoint durable, replaces the group's previous one with it, and returns its id. If a
    /// checkpoint that was started later has already finished, this one is discarded and the later one's id
    /// is returned.
    pub fn finish(&mut self, mut writer: CheckpointWriter<D>) -> Result<u64, StorageError> {
        let group = writer.group;
        if let Some(newest) = self.groups.get(&group).map(|g| g.newest.id()).filter(|id| *id > writer.id) {
            return Ok(newest);
        }
        let (file, layout) = writer.end()?;
        let name = checkpoint_name(group, writer.id);
        let described = self.disk.describe(&name);
        let error = |operation| {
            let described = described.clone();
            move |e: io::Error| StorageError::io(operation, described, e)
        };
        self.disk.rename(&writer.temporary, &name).map_err(error("rename"))?;
        writer.temporary.clear();
        self.disk.sync_directory().map_err(error("sync the directory of"))?;
        let inner = Arc::new(Inner { file, name: described, group, id: writer.id, layout });
        self.replace(CheckpointReader { inner })?;
        Ok(writer.id)
    }

    /// Makes `newest` its group's checkpoint, removes the previous file and updates the inventory.
    fn replace(&mut self, newest: CheckpointReader<D::File>) -> Result<(), StorageError> {
        let (group, id) = (newest.group(), newest.id());
        let Some(found) = self.groups.get_mut(&group) else {
            self.groups.insert(group, Group { newest, old: Vec::new() });
            return self.write_inventory();
        };
        let before = core::mem::replace(&mut found.newest, newest);
        assert!(before.id() < id, "a checkpoint is replaced by a newer one only");
        found.old.retain(|old| old.strong_count() > 0);
        if found.old.len() == OLD_READERS_MAX {
            found.old.remove(0);
        }
        found.old.push(Arc::downgrade(&before.inner));
        self.remove(&checkpoint_name(group, before.id()))?;
        self.write_inventory()?;
        before.inner.file.retire();
        Ok(())
    }

    /// Durably removes the group's checkpoint, if it has one.
    pub fn forget(&mut self, group: GroupId) -> Result<(), StorageError> {
        let Some(found) = self.groups.remove(&group) else { return Ok(()) };
        self.write_inventory()?;
        self.remove(&checkpoint_name(group, found.newest.id()))?;
        self.sync_directory()?;
        found.newest.inner.file.retire();
        Ok(())
    }

    /// Each group with the id of its newest checkpoint.
    fn list(&self) -> Vec<(GroupId, u64)> {
        self.groups.iter().map(|(group, found)| (*group, found.newest.id())).collect()
    }

    /// Writes the list of checkpoints that must exist. This also syncs the directory.
    #[doc(hidden)]
    pub fn write_inventory(&self) -> Result<(), StorageError> {
        inventory::write(&self.disk, &self.list())
    }

    fn remove(&self, name: &str) -> Result<(), StorageError> {
        crate::small::remove_if_present(&self.disk, name)
    }

    fn sync_directory(&self) -> Result<(), StorageError> {
        self.disk
            .sync_directory()
            .map_err(|e| StorageError::io("sync the directory", self.disk.describe(""), e))
    }
}

/// A checkpoint being written. Dropping it without [`Checkpoints::finish`] deletes the temporary file.
#[derive(Debug)]
pub struct CheckpointWriter<D: Disk> {
    disk: D,
    file: Option<D::File>,
    /// The file's temporary name; empty once it has its final name.
    temporary: String,
    group: GroupId,
    id: u64,
    meta: Bytes,
    offset: u64,
    /// The offset before which the file is synced.
    synced: u64,
    chunks: Vec<ChunkEntry>,
    failed: bool,
}

impl<D: Disk> CheckpointWriter<D> {
    /// Appends a chunk. Readers get the same chunk boundaries.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if it exceeds [`CHUNK_BYTES_MAX`], which leaves the writer usable. After an
    /// I/O error the writer is unusable.
    pub fn chunk(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if bytes.len() > CHUNK_BYTES_MAX {
            let what = format!("a chunk of {} bytes, at most {CHUNK_BYTES_MAX} are allowed", bytes.len());
            return Err(StorageError::BadChunk { group: self.group, what });
        }
        if self.chunks.len() >= u32::MAX as usize {
            return Err(StorageError::BadChunk { group: self.group, what: "too many chunks".to_owned() });
        }
        let offset = self.offset;
        self.write("write to", offset, bytes)?;
        self.chunks.push(ChunkEntry::of(bytes, offset));
        self.offset += bytes.len() as u64;
        if self.offset - self.synced >= SYNC_BYTES {
            self.sync()?;
            // The file is seldom read. In the cache it would take as much memory as the data, and its
            // removal would release all of that in a burst.
            self.file.iter().for_each(File::evict);
        }
        Ok(())
    }

    /// Appends chunk number `index` of a snapshot received from a peer.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if `index` is not the next chunk, which leaves the writer usable; otherwise
    /// as [`CheckpointWriter::chunk`].
    pub fn chunk_at(&mut self, index: u32, bytes: &[u8]) -> Result<(), StorageError> {
        if index != self.chunk_count() {
            let what = format!("received chunk {index}, expected chunk {}", self.chunk_count());
            return Err(StorageError::BadChunk { group: self.group, what });
        }
        self.chunk(bytes)
    }

    /// The number of chunks written so far.
    #[must_use]
    pub fn chunk_count(&self) -> u32 {
        u32::try_from(self.chunks.len()).expect("the chunk count is limited")
    }

    /// The checkpoint's group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The id that the checkpoint will have once it is finished.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    fn write(&mut self, operation: &'static str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Failed);
        }
        let file = self.file.as_ref().expect("the file is taken at the end only");
        let result = file.write_at(offset, bytes);
        self.failed = result.is_err();
        result.map_err(|e| StorageError::io(operation, self.disk.describe(&self.temporary), e))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let result = self.file.as_ref().expect("the file is taken at the end only").sync();
        self.failed = result.is_err();
        result.map_err(|e| StorageError::io("sync", self.disk.describe(&self.temporary), e))?;
        self.synced = self.offset;
        Ok(())
    }

    /// Writes the chunk table and footer, and syncs the file.
    fn end(&mut self) -> Result<(D::File, CheckpointLayout), StorageError> {
        let offset = self.offset;
        let end = encode_footer(self.group, self.id, &self.meta, &self.chunks, offset);
        self.write("write to", offset, &end)?;
        self.sync()?;
        let file = self.file.take().expect("the file is taken at the end only");
        Ok((file, CheckpointLayout { meta: self.meta.clone(), chunks: core::mem::take(&mut self.chunks) }))
    }
}

impl<D: Disk> Drop for CheckpointWriter<D> {
    fn drop(&mut self) {
        if !self.temporary.is_empty() {
            // If this fails, the next `Checkpoints::open` removes it.
            let _ = self.disk.remove(&self.temporary);
        }
    }
}

/// Reads a finished checkpoint, even after a newer one has replaced it. Clones share the open file.
#[derive(Debug)]
pub struct CheckpointReader<F> {
    inner: Arc<Inner<F>>,
}

impl<F> Clone for CheckpointReader<F> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

/// The open file and layout that clones of a reader share.
#[derive(Debug)]
struct Inner<F> {
    file: F,
    name: String,
    group: GroupId,
    id: u64,
    layout: CheckpointLayout,
}

impl<F: File> CheckpointReader<F> {
    /// Opens a checkpoint file and verifies everything except its chunks.
    pub(crate) fn open(
        disk: &impl Disk<File = F>,
        group: GroupId,
        id: u64,
    ) -> Result<CheckpointReader<F>, StorageError> {
        let name = checkpoint_name(group, id);
        let described = disk.describe(&name);
        let file = disk.open(&name).map_err(|e| StorageError::io("open", described.clone(), e))?;
        let layout = read_layout(&file, &described, group, id)?;
        Ok(CheckpointReader { inner: Arc::new(Inner { file, name: described, group, id, layout }) })
    }

    /// The checkpoint's group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.inner.group
    }

    /// The checkpoint's id. Checkpoints started later in the same directory have higher ids.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// The metadata that was passed to [`Checkpoints::begin`].
    #[must_use]
    pub fn meta(&self) -> Bytes {
        self.inner.layout.meta.clone()
    }

    /// The number of chunks.
    #[must_use]
    pub fn chunk_count(&self) -> u32 {
        u32::try_from(self.inner.layout.chunks.len()).expect("the chunk count is limited")
    }

    /// The total size of all chunks, in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.inner.layout.chunks.iter().map(|c| u64::from(c.bytes)).sum()
    }

    /// Reads and verifies one chunk.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if there is no such chunk, and [`StorageError::Damaged`] if it is corrupt.
    pub fn chunk(&self, index: u32) -> Result<Bytes, StorageError> {
        let inner = &self.inner;
        let Some(entry) = inner.layout.chunks.get(index as usize) else {
            let what = format!("there is no chunk {index}, it has {}", inner.layout.chunks.len());
            return Err(StorageError::BadChunk { group: inner.group, what });
        };
        let mut bytes = vec![0; entry.bytes as usize];
        let read = read_full(&inner.file, entry.offset, &mut bytes)
            .map_err(|e| StorageError::io("read", inner.name.clone(), e))?;
        if read != bytes.len() || !entry.matches(&bytes) {
            let what = format!("chunk {index} is corrupt");
            return Err(StorageError::damaged(inner.name.clone(), entry.offset, what));
        }
        assert!(entry.offset >= HEADER_BYTES as u64, "chunks follow the header");
        Ok(Bytes::from(bytes))
    }

    /// Reads and verifies all chunks, in order.
    pub fn chunks(&self) -> impl Iterator<Item = Result<Bytes, StorageError>> + '_ {
        (0..self.chunk_count()).map(|index| self.chunk(index))
    }
}
