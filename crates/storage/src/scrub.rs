//! Verifies the files of a directory that is in use, so that damage is found while memory still has the data.
//!
//! Files come and go meanwhile, and one that is being deleted can look damaged. A [`Scrub`] therefore ignores an error unless the
//! file is still [needed](needed_files) afterwards.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use keypact_protocol::{Bug, GroupId, Lsn};

use crate::checkpoint::checkpoint_name;
use crate::checkpoint_layout::read_layout;
use crate::disk::{Disk, File, read_full};
pub use crate::feed_files::FeedExtents;
use crate::layout::{SECTOR_BYTES, SegmentHeader};
use crate::recover::Opened;
use crate::scan::{Tail, scan_segment};
use crate::segments::segment_name;
use crate::small::read_atomic;
use crate::{StorageError, Wal, extent, feed_files, folder, inventory, witness};

/// The pages that a scrub has read leave the cache after so many chunks.
const CACHED_CHUNKS: usize = 64;
/// A file that is being replaced is no longer listed after this long.
pub const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// What the scrubs have found since the start.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    pub passes: u64,
    pub bytes: u64,
    pub damaged: BTreeSet<NeededFile>,
    pub repaired: u64,
}

/// Decides which files are damaged, and which have been replaced. The server's thread and the simulator decide only when each step runs.
#[derive(Debug)]
pub struct Scrub<D> {
    disk: D,
    log: Arc<Mutex<LogExtent>>,
    feeds: FeedExtents,
    findings: Mutex<Findings>,
}

impl<D: Disk> Scrub<D> {
    /// The writers of the log and the feeds keep their extents up to date.
    pub fn new(disk: D, log: Arc<Mutex<LogExtent>>, feeds: FeedExtents) -> Scrub<D> {
        Scrub { disk, log, feeds, findings: Mutex::default() }
    }

    /// The main thread reads them, so they are never locked while the disk is read.
    pub fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Visits each file that the node needs.
    pub fn pass(&self, mut visit: impl FnMut(NeededFile)) {
        // These come first, because one of them lists the checkpoints.
        SmallFile::ALL.into_iter().for_each(|file| visit(NeededFile::Small(file)));
        self.needed().into_iter().flatten().for_each(visit);
        self.findings().passes += 1;
    }

    /// Whether a file newly looks damaged. If so, [confirm](Scrub::confirm) that after [`CONFIRMATION_DELAY`].
    pub fn suspects(&self, file: NeededFile, pace: &mut dyn FnMut(u64) -> bool) -> bool {
        let is_known = self.findings().damaged.contains(&file);
        !is_known && self.damage(file, pace).is_some()
    }

    /// Reads a suspected file again. If it is damaged, records that and returns the reason.
    pub fn confirm(&self, file: NeededFile, pace: &mut dyn FnMut(u64) -> bool) -> Option<StorageError> {
        let error = self.damage(file, pace)?;
        self.findings().damaged.insert(file);
        Some(error)
    }

    /// Notices which damaged files were replaced, and passes each to `on_replaced`.
    pub fn review(&self, mut on_replaced: impl FnMut(NeededFile)) {
        let needed = self.needed();
        let is_replaced = |file: &NeededFile| match file {
            NeededFile::Small(_) => file.verify(&self.disk, &self.extents(), &mut |_| true).is_ok(),
            _ => needed.as_ref().is_some_and(|needed| !needed.contains(file)),
        };
        let damaged = self.findings().damaged.clone();
        for file in damaged.into_iter().filter(is_replaced) {
            on_replaced(file);
            let mut findings = self.findings();
            findings.damaged.remove(&file);
            findings.repaired += 1;
        }
    }

    /// Passes the chunks of a group's checkpoint to `visit`, until that returns false. It ends early if the checkpoint is replaced
    /// meanwhile, or if it is damaged, which [`Scrub::suspects`] finds.
    pub fn read_checkpoint(&self, group: GroupId, id: u64, visit: &mut dyn FnMut(&[u8]) -> bool) {
        let name = checkpoint_name(group, id);
        if let Ok(file) = self.disk.open(&name) {
            _ = read_chunks(&file, &name, group, id, visit);
        }
    }

    fn damage(&self, file: NeededFile, pace: &mut dyn FnMut(u64) -> bool) -> Option<StorageError> {
        let error = file.verify(&self.disk, &self.extents(), pace).err()?;
        let is_needed =
            matches!(file, NeededFile::Small(_)) || self.needed().is_some_and(|files| files.contains(&file));
        is_needed.then_some(error)
    }

    fn extents(&self) -> Extents {
        let log = self.log.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Extents { log, feeds: self.feeds.clone() }
    }

    fn needed(&self) -> Option<Vec<NeededFile>> {
        needed_files(&self.disk, &self.extents())
    }
}

/// The log's segments, oldest first, each with its last durable record.
#[derive(Clone, Debug, Default)]
pub struct LogExtent(pub(crate) Vec<(u64, Lsn)>);

impl LogExtent {
    /// Follows the log. It takes O(1) time unless a segment was added or dropped.
    pub fn update<D: Disk>(&mut self, wal: &Wal<D>) {
        let is_same = self.0.len() == wal.segments.len();
        match self.0.last_mut() {
            Some((sequence, last)) if is_same && *sequence == wal.current.sequence => *last = wal.durable,
            _ => {
                self.0 = wal
                    .segments
                    .iter()
                    .map(|segment| (segment.sequence, segment.last.min(wal.durable)))
                    .collect()
            }
        }
    }
}

/// What the files that grow must hold.
#[derive(Clone, Debug, Default)]
pub struct Extents {
    /// The log's segments.
    pub log: LogExtent,
    /// The files of change feeds.
    pub feeds: FeedExtents,
}

/// A file that is replaced as a whole, and keeps its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SmallFile {
    /// The directory's version.
    Format,
    /// The node's identity.
    Identity,
    /// The list of checkpoints.
    Inventory,
    /// The lower bound on the log's length.
    LogMarker,
    /// The log positions of the node and its peers.
    Witness,
}

impl SmallFile {
    /// A running node has all of them.
    pub const ALL: [SmallFile; 5] = [
        SmallFile::Format,
        SmallFile::Identity,
        SmallFile::Inventory,
        SmallFile::LogMarker,
        SmallFile::Witness,
    ];

    fn name(self) -> &'static str {
        match self {
            SmallFile::Format => folder::FORMAT,
            SmallFile::Identity => folder::IDENTITY,
            SmallFile::Inventory => inventory::INVENTORY,
            SmallFile::LogMarker => extent::MARKER,
            SmallFile::Witness => witness::FILE,
        }
    }
}

/// A file that the node reads when it starts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum NeededFile {
    /// A group's checkpoint with this id.
    Checkpoint(GroupId, u64),
    /// The log segment with this sequence number.
    Segment(u64),
    /// One of the small files.
    Small(SmallFile),
    /// The feed file with this number.
    Feed(u64),
}

/// Lists those files, except the [small ones](SmallFile::ALL). Returns `None` while the list of checkpoints is damaged.
pub fn needed_files(disk: &impl Disk, extents: &Extents) -> Option<Vec<NeededFile>> {
    let checkpoints = inventory::read(disk).ok()??;
    let mut files: Vec<_> =
        extents.log.0.iter().map(|(sequence, _)| NeededFile::Segment(*sequence)).collect();
    files.extend(checkpoints.into_iter().map(|(group, id)| NeededFile::Checkpoint(group, id)));
    files.extend(extents.feeds.lock().keys().copied().map(NeededFile::Feed));
    Some(files)
}

impl NeededFile {
    /// Its name in the directory.
    pub fn name(self) -> String {
        match self {
            NeededFile::Checkpoint(group, id) => checkpoint_name(group, id),
            NeededFile::Segment(sequence) => segment_name(sequence),
            NeededFile::Small(file) => file.name().to_owned(),
            NeededFile::Feed(number) => feed_files::name_of(number),
        }
    }

    /// Reads the file from the device, and checks what recovery would. `pace` is told of the bytes as they are read, and returns false
    /// to end the check early.
    ///
    /// # Errors
    /// [`StorageError`] if the file is damaged, missing or unreadable.
    pub fn verify(
        self,
        disk: &impl Disk,
        extents: &Extents,
        pace: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        let name = disk.describe(&self.name());
        let file = disk.open(&self.name()).map_err(|error| StorageError::io("open", name.clone(), error))?;
        file.evict();
        match self {
            NeededFile::Checkpoint(group, id) => {
                read_chunks(&file, &name, group, id, &mut |chunk| pace(chunk.len() as u64))
            }
            NeededFile::Segment(sequence) => {
                read_segment(file, name, sequence, &extents.log, &mut |record| {
                    _ = pace(record.body.len() as u64)
                })
            }
            NeededFile::Small(small) => read_atomic(disk, small.name(), u32::MAX as usize).map(drop),
            NeededFile::Feed(number) => {
                let written_bytes = extents.feeds.lock().get(&number).copied().unwrap_or(0);
                let found = feed_files::find_damage(&file, written_bytes, pace);
                file.evict();
                match found.map_err(|error| StorageError::io("read", name.clone(), error))? {
                    Some(offset) => Err(StorageError::damaged(name, offset, "a block is corrupt")),
                    None => Ok(()),
                }
            }
        }
    }
}

/// Verifies the chunks of a checkpoint, and passes each to `visit` until that returns false.
fn read_chunks(
    file: &impl File,
    name: &str,
    group: GroupId,
    id: u64,
    visit: &mut dyn FnMut(&[u8]) -> bool,
) -> Result<(), StorageError> {
    let mut bytes = Vec::new();
    for (index, chunk) in read_layout(file, name, group, id)?.chunks.iter().enumerate() {
        bytes.resize(chunk.bytes as usize, 0);
        let length = read_full(file, chunk.offset, &mut bytes)
            .map_err(|error| StorageError::io("read", name, error))?;
        if !chunk.matches(&bytes[..length]) {
            return Err(StorageError::damaged(name, chunk.offset, format!("chunk {index} is corrupt")));
        }
        if index % CACHED_CHUNKS == CACHED_CHUNKS - 1 {
            file.evict();
        }
        if !visit(&bytes[..length]) {
            break;
        }
    }
    file.evict();
    Ok(())
}

/// Visits the records of a segment, and fails unless they include all that are durable.
pub(crate) fn read_segment(
    file: impl File,
    name: String,
    sequence: u64,
    log: &LogExtent,
    mut visit: &mut dyn FnMut(crate::recover::Record),
) -> Result<(), StorageError> {
    let Some(at) = log.0.iter().position(|(other, _)| *other == sequence) else { return Ok(()) };
    let (unreadable, mut sector) = (|error| StorageError::io("read", name.clone(), error), [0; SECTOR_BYTES]);
    let length = read_full(&file, 0, &mut sector).map_err(unreadable)?;
    let header = SegmentHeader::decode(&sector[..length]).ok().filter(|header| header.sequence == sequence);
    let header =
        header.ok_or_else(|| StorageError::damaged(name.clone(), 0, "the segment's header is corrupt"))?;
    let (segment, mut tail) = (
        Opened { file, header, name: name.clone() },
        Tail::new(log.0[..at].last().map(|(_, last)| last.next())),
    );
    let end = scan_segment(&segment, &mut tail, &mut visit);
    segment.file.evict();
    match end.map_err(unreadable)? {
        end if tail.last() < log.0[at].1 && !Bug::ScrubAcceptsShortLog.is_planted() => {
            Err(StorageError::damaged(name, tail.offset, end.to_string()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checkpoints, MemoryDisk, Recovered, WalOptions};

    /// Every byte of the checkpoint, and a byte in each record of the log, is flipped in turn.
    #[test]
    fn a_flipped_byte_is_found_in_its_file_and_in_no_other() {
        let disk = MemoryDisk::new();
        let mut extents = Extents::default();
        let options = WalOptions { segment_bytes: 1 << 16, ..WalOptions::default() };
        let Recovered { mut wal, mut appender, .. } = Wal::recover(disk.clone(), options, |_| {}).unwrap();
        let mut checkpoints = Checkpoints::open(disk.clone()).unwrap();
        let mut writer = checkpoints.begin(GroupId(2), b"meta").unwrap();
        writer.chunk(b"chunk").unwrap();
        checkpoints.finish(writer).unwrap();
        let damaged = |extents: &Extents| -> Vec<NeededFile> {
            needed_files(&disk, extents)
                .unwrap()
                .into_iter()
                .filter(|file| file.verify(&disk, extents, &mut |_| true).is_err())
                .collect()
        };
        for _ in 0..16 {
            extents.log.update(&wal);
            assert_eq!(damaged(&extents), []);
            appender.push(GroupId(2), &[b"record", &[0; 10_000]]);
            wal.write(&mut appender.take()).unwrap();
            wal.sync().unwrap();
        }
        extents.log.update(&wal);
        assert!(extents.log.0.len() > 2);
        for needed in needed_files(&disk, &extents).unwrap() {
            let file = disk.open(&needed.name()).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            read_full(&file, 0, &mut bytes).unwrap();
            let is_flipped = |at: &usize| {
                *at == 0
                    || matches!(needed, NeededFile::Checkpoint(..))
                    || bytes[*at..].starts_with(b"record")
            };
            for at in (0..bytes.len()).filter(is_flipped) {
                file.write_at(at as u64, &[!bytes[at]]).unwrap();
                assert_eq!(damaged(&extents), [needed], "byte {at}");
                file.write_at(at as u64, &bytes[at..=at]).unwrap();
            }
        }
    }
}
