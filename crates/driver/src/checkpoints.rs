//! The member's checkpoint, written in the background.
//!
//! The protocol's metadata fills the first chunks, because gossip keeps its whole state there and storage limits its own
//! metadata to 1 MiB. The image follows: the state machine's snapshot, then the applied index (u64).

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use bytes::{Buf, Bytes};
use keypact_protocol::{DecodeError, GroupId, SnapshotChunk};
use keypact_storage::{CHUNK_BYTES_MAX, CheckpointReader, Checkpoints, FileDisk, RealFile};

use crate::Error;

pub(crate) const GROUP: GroupId = GroupId(1);

pub(crate) struct Checkpoint {
    pub(crate) meta: Bytes,
    meta_chunks: u32,
    reader: CheckpointReader<RealFile>,
}

fn read_chunks(reader: &CheckpointReader<RealFile>, chunks: Range<u32>) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    for index in chunks {
        bytes.extend_from_slice(&reader.chunk(index)?);
    }
    Ok(bytes)
}

impl Checkpoint {
    fn open(reader: CheckpointReader<RealFile>) -> Result<Checkpoint, Error> {
        let meta_chunks = reader.meta().try_get_u32_le().map_err(|_| DecodeError::new("a checkpoint"))?;
        Ok(Checkpoint { meta: read_chunks(&reader, 0..meta_chunks)?.into(), meta_chunks, reader })
    }

    pub(crate) fn image(&self) -> Result<Vec<u8>, Error> {
        read_chunks(&self.reader, self.meta_chunks..self.reader.chunk_count())
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.reader.len_bytes()
    }
}

pub(crate) struct CheckpointStore {
    files: Arc<Mutex<Checkpoints<FileDisk>>>,
    pub(crate) newest: Option<Checkpoint>,
    writer: Option<JoinHandle<Result<Checkpoint, Error>>>,
}

impl CheckpointStore {
    pub(crate) fn open(disk: FileDisk) -> Result<CheckpointStore, Error> {
        let files = Checkpoints::open(disk)?;
        let newest = files.newest(GROUP).map(Checkpoint::open).transpose()?;
        Ok(CheckpointStore { files: Arc::new(Mutex::new(files)), newest, writer: None })
    }

    pub(crate) fn start_write(&mut self, meta: Bytes, image: Vec<u8>) {
        assert!(self.writer.is_none(), "one checkpoint is written at a time");
        let files = self.files.clone();
        self.writer = Some(thread::spawn(move || {
            let mut files = files.lock().map_err(|_| Error::Stopped)?;
            let meta = meta.chunks(CHUNK_BYTES_MAX);
            let mut writer = files.begin(GROUP, &(meta.len() as u32).to_le_bytes())?;
            meta.chain(image.chunks(CHUNK_BYTES_MAX)).try_for_each(|chunk| writer.chunk(chunk))?;
            files.finish(writer)?;
            Checkpoint::open(files.newest(GROUP).expect("it was just written"))
        }));
    }

    pub(crate) fn is_written(&self) -> bool {
        self.writer.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Waits for the write in progress, if any, and returns its metadata.
    pub(crate) fn finish_write(&mut self) -> Result<Option<Bytes>, Error> {
        let Some(writer) = self.writer.take() else { return Ok(None) };
        let checkpoint = writer.join().map_err(|_| Error::Stopped)??;
        Ok(Some(self.newest.insert(checkpoint).meta.clone()))
    }

    /// A chunk of the newest image, if it has that many.
    pub(crate) fn chunk(&self, chunk: u32) -> Result<Option<SnapshotChunk>, Error> {
        let Some(Checkpoint { meta, meta_chunks, reader }) = &self.newest else { return Ok(None) };
        let count = reader.chunk_count() - meta_chunks;
        if chunk >= count {
            return Ok(None);
        }
        let bytes = reader.chunk(meta_chunks + chunk)?;
        Ok(Some(SnapshotChunk { meta: meta.clone(), chunk, bytes, last: chunk + 1 == count }))
    }
}

impl Drop for CheckpointStore {
    /// The writer holds the directory's lock. If it fails, the previous checkpoint and the log remain.
    fn drop(&mut self) {
        let _ = self.finish_write();
    }
}
