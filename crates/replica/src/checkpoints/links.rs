//! Keeps the spill files that a node's checkpoints refer to, and expands those checkpoints for peers.
//!
//! This belongs to whatever writes the checkpoints: a thread of the server, or the simulator's disk. Its methods block.
//!
//! Invariant: the files of a group's durable checkpoint are named, and so are those of one that may be about to replace it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::internal::spill::{ChunkSource, ExpandError, Expander, LinkedFiles, NamedFiles, SpillArea};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::options::NodeOptions;
use keypact_shared::resources::budgets::CHUNK_BYTES;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

/// A transfer can go back to one of its last few bookmarks, which are this many chunks apart. Together they span a protocol's window.
const BOOKMARK_CHUNKS: u32 = 16;
const BOOKMARKS_MAX: usize = 3;
/// Nothing says that a peer has given up, so beyond this number the transfer that was used least recently is forgotten.
const TRANSFERS_MAX: usize = 64;
/// So many of them may have ended. Their last chunks could still be lost.
const FINISHED_MAX: usize = 4;

/// The expansion of one checkpoint for one peer.
struct Transfer {
    group: GroupId,
    to: NodeId,
    expander: Expander,
    bookmarks: VecDeque<Expander>,
}

impl Transfer {
    /// Goes to the nearest known place that is not after chunk `number`.
    fn seek(&mut self, number: u32, start: Expander) {
        let is_before = |expander: &&Expander| expander.next_number() <= number;
        let nearest = self.bookmarks.iter().filter(is_before).max_by_key(|it| it.next_number());
        let nearest = nearest.unwrap_or(&start);
        if !(nearest.next_number()..=number).contains(&self.expander.next_number()) {
            self.expander = nearest.clone();
        }
    }

    fn add_bookmark_if_due(&mut self) {
        let number = self.expander.next_number();
        let is_known = self.bookmarks.iter().any(|bookmark| bookmark.next_number() == number);
        if number > 0 && number.is_multiple_of(BOOKMARK_CHUNKS) && !is_known {
            if self.bookmarks.len() == BOOKMARKS_MAX {
                self.bookmarks.pop_front();
            }
            self.bookmarks.push_back(self.expander.clone());
        }
    }

    fn read<E>(
        &mut self,
        number: u32,
        source: &mut ChunkSource<'_, E>,
    ) -> Result<Option<Bytes>, ExpandError<E>> {
        while !self.expander.is_finished() {
            self.add_bookmark_if_due();
            let chunk = self.expander.next_chunk(source)?;
            if self.expander.next_number() > number {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

/// A chunk of a snapshot, and whether it is the last.
pub type ExpandedChunk = (Bytes, bool);

/// The linked checkpoints of a node.
pub struct CheckpointLinks {
    area: Option<SpillArea>,
    chunk_bytes: usize,
    named: SortedMap<GroupId, NamedFiles>,
    /// The one that was used last is last.
    transfers: VecDeque<Transfer>,
}

impl core::fmt::Debug for CheckpointLinks {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(out, "CheckpointLinks({} groups)", self.named.len())
    }
}

impl Default for CheckpointLinks {
    /// Those of a node without spill files.
    fn default() -> CheckpointLinks {
        CheckpointLinks {
            area: None,
            chunk_bytes: CHUNK_BYTES,
            named: SortedMap::new(),
            transfers: VecDeque::new(),
        }
    }
}

impl CheckpointLinks {
    /// Starts from the linked checkpoints that recovery has loaded.
    pub fn new(
        options: &NodeOptions,
        loaded: impl Iterator<Item = (GroupId, LinkedFiles)>,
    ) -> CheckpointLinks {
        CheckpointLinks {
            area: options.spill_area.clone(),
            chunk_bytes: options.checkpoint_chunk_bytes.min(CHUNK_BYTES),
            named: loaded.map(|(group, files)| (group, files.into_named())).collect(),
            transfers: VecDeque::new(),
        }
    }

    /// Makes the files of a checkpoint durable. Only then may the checkpoint be finished.
    ///
    /// # Errors
    /// The text of a failure of the disk, after which the node must stop.
    pub fn prepare(&self, files: LinkedFiles) -> Result<NamedFiles, String> {
        if !NodeBug::SpillFileNamedBeforeSync.is_planted() {
            files.sync()?;
        }
        files.name(self.area.as_ref().expect("only a node with spill files links them"))
    }

    /// The group's checkpoint has been durably replaced or deleted. `files` are those of the new one, if that is linked.
    pub fn on_replaced(&mut self, group: GroupId, files: Option<NamedFiles>) {
        self.transfers.retain(|transfer| transfer.group != group);
        let files = files.map(|files| match NodeBug::NamedSpillFileDeleted.is_planted() {
            true => {
                files.release();
                LinkedFiles::default().into_named()
            }
            false => files,
        });
        let previous = match files {
            Some(files) => self.named.insert(group, files),
            None => self.named.remove(&group),
        };
        previous.into_iter().for_each(NamedFiles::release);
    }

    /// The files of the group's checkpoint, if that is linked. A peer must then get its chunks from [`CheckpointLinks::read`].
    pub fn files(&self, group: GroupId) -> Option<&Arc<LinkedFiles>> {
        self.named.get(&group).map(NamedFiles::files)
    }

    /// Returns a chunk of the snapshot that the group's linked checkpoint stands for, or `None` if the peer must start again. `source` reads
    /// the checkpoint itself.
    ///
    /// # Errors
    /// [`ExpandError`] if the checkpoint or one of its values cannot be read.
    pub fn read<E>(
        &mut self,
        group: GroupId,
        to: NodeId,
        number: u32,
        source: &mut ChunkSource<'_, E>,
    ) -> Result<Option<ExpandedChunk>, ExpandError<E>> {
        let Some(files) = self.files(group) else { return Ok(None) };
        let start = Expander::new(Arc::clone(files), self.chunk_bytes);
        let at = self.transfers.iter().position(|transfer| (transfer.group, transfer.to) == (group, to));
        let mut transfer = match at.and_then(|at| self.transfers.remove(at)) {
            Some(transfer) => transfer,
            None if number == 0 => {
                Transfer { group, to, expander: start.clone(), bookmarks: VecDeque::new() }
            }
            // The peer has the chunks of an earlier checkpoint, so it must start again anyway.
            None => return Ok(None),
        };
        transfer.seek(number, start);
        let chunk = transfer.read(number, source)?;
        let is_last = transfer.expander.is_finished();
        if is_last {
            self.forget_oldest_finished();
        }
        if self.transfers.len() == TRANSFERS_MAX {
            self.transfers.pop_front();
        }
        self.transfers.push_back(transfer);
        Ok(chunk.map(|chunk| (chunk, is_last)))
    }

    fn forget_oldest_finished(&mut self) {
        let is_finished = |transfer: &Transfer| transfer.expander.is_finished();
        if self.transfers.iter().filter(|transfer| is_finished(transfer)).count() >= FINISHED_MAX
            && let Some(at) = self.transfers.iter().position(is_finished)
        {
            self.transfers.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use core::convert::Infallible;

    use keypact_data::{Command, Loader, Partition};

    use super::*;

    const GROUP: GroupId = GroupId(3);
    const PEER: NodeId = NodeId(2);

    /// A checkpoint that expands into far more chunks than the bookmarks span.
    fn checkpoint() -> (CheckpointLinks, Vec<Bytes>) {
        let mut partition = Partition::new([1; 16]);
        for index in 1..=200 {
            let key = format!("k{index}");
            partition.apply(index, 1, 0, &Command::from_parts(&[b"SET", key.as_bytes(), &[7; 40]]).unwrap());
        }
        partition.begin_snapshot();
        let chunks = core::iter::from_fn(|| partition.next_chunk(1_000)).collect();
        let mut links = CheckpointLinks { chunk_bytes: 64, ..CheckpointLinks::default() };
        links.on_replaced(GROUP, Some(LinkedFiles::default().into_named()));
        (links, chunks)
    }

    fn read(links: &mut CheckpointLinks, stored: &[Bytes], number: u32) -> Option<ExpandedChunk> {
        let source = &mut |index: u32| Ok::<_, Infallible>(stored.get(index as usize).cloned());
        links.read(GROUP, PEER, number, source).unwrap()
    }

    #[test]
    fn a_transfer_repeats_any_chunk_exactly() {
        let (mut links, stored) = checkpoint();
        let sent: Vec<ExpandedChunk> = (0..).map_while(|number| read(&mut links, &stored, number)).collect();
        let mut loader = Loader::new();
        sent.iter().for_each(|(chunk, _)| loader.chunk(chunk.clone()).unwrap());
        assert_eq!(loader.finish().unwrap().len(), 200);
        let last = sent.len() - 1;
        assert_eq!(sent.iter().position(|(_, is_last)| *is_last), Some(last));
        for number in [last, last - 32, last - 1, 0, last - 5, 1, 100, 99, last] {
            assert_eq!(read(&mut links, &stored, number as u32).as_ref(), Some(&sent[number]), "{number}");
        }
    }

    #[test]
    fn a_peer_starts_again_after_the_checkpoint_is_replaced() {
        let (mut links, stored) = checkpoint();
        assert!((0..20).all(|number| read(&mut links, &stored, number).is_some()));
        links.on_replaced(GROUP, Some(LinkedFiles::default().into_named()));
        assert_eq!(read(&mut links, &stored, 20), None);
        assert!(read(&mut links, &stored, 0).is_some());
    }
}
