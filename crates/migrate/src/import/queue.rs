//! Bytes that the source has sent and the target has not yet taken: 64 MiB in memory, the rest in temporary files.
//!
//! The source closes a replica's connection when its output buffer is full, so it is read at its own pace.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::link::permanent;
use crate::spool::temporary_file;

const MEMORY_BYTES: usize = 64 << 20;
/// A file is freed with its last chunk.
const FILE_BYTES: u64 = 256 << 20;

pub(super) enum Chunk {
    Memory { bytes: Vec<u8>, total: Arc<AtomicUsize> },
    Disk { file: Arc<File>, at: u64, length: usize },
}

impl Chunk {
    pub(super) fn length(&self) -> usize {
        match self {
            Chunk::Memory { bytes, .. } => bytes.len(),
            Chunk::Disk { length, .. } => *length,
        }
    }

    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        match self {
            Chunk::Memory { bytes, .. } => Ok(bytes.clone()),
            Chunk::Disk { file, at, length } => {
                let mut bytes = vec![0; *length];
                file.read_exact_at(&mut bytes, *at).map(|()| bytes).map_err(unusable)
            }
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if let Chunk::Memory { bytes, total } = self {
            total.fetch_sub(bytes.len(), Relaxed);
        }
    }
}

fn unusable(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    permanent(format!("cannot use a temporary file in {}: {error}; set TMPDIR", directory.display()))
}

#[derive(Default)]
pub(super) struct Store {
    in_memory: Arc<AtomicUsize>,
    /// With its length.
    file: Option<(Arc<File>, u64)>,
}

impl Store {
    pub(super) fn keep(&mut self, bytes: &[u8]) -> io::Result<Chunk> {
        if self.in_memory.load(Relaxed) + bytes.len() <= MEMORY_BYTES {
            self.in_memory.fetch_add(bytes.len(), Relaxed);
            self.file.take_if(|(file, _)| Arc::strong_count(file) == 1);
            return Ok(Chunk::Memory { bytes: bytes.to_vec(), total: Arc::clone(&self.in_memory) });
        }
        let (file, at) = match self.file.take().filter(|(_, length)| *length < FILE_BYTES) {
            Some(open) => open,
            None => (Arc::new(temporary_file().map_err(unusable)?), 0),
        };
        file.write_all_at(bytes, at).map_err(unusable)?;
        self.file = Some((Arc::clone(&file), at + bytes.len() as u64));
        Ok(Chunk::Disk { file, at, length: bytes.len() })
    }
}

/// Reads chunks as one stream.
pub(super) struct Reader<'a> {
    chunks: std::slice::Iter<'a, Chunk>,
    current: io::Cursor<Vec<u8>>,
}

impl Reader<'_> {
    pub(super) fn new(chunks: &[Chunk]) -> Reader<'_> {
        Reader { chunks: chunks.iter(), current: io::Cursor::default() }
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64
            && let Some(chunk) = self.chunks.next()
        {
            self.current = io::Cursor::new(chunk.read()?);
        }
        self.current.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_beyond_the_memory_limit_go_to_disk_and_keep_their_order() {
        let mut store = Store::default();
        store.in_memory.store(MEMORY_BYTES - 3, Relaxed);
        let chunks = [&b"ab"[..], b"cd", b"", b"e", b"fgh"].map(|bytes| store.keep(bytes).expect("stored"));
        assert_eq!(
            chunks.each_ref().map(|chunk| matches!(chunk, Chunk::Disk { .. })),
            [false, true, false, false, true]
        );
        assert_eq!(io::read_to_string(Reader::new(&chunks)).expect("readable"), "abcdefgh");
        drop(chunks);
        assert_eq!(store.in_memory.load(Relaxed), MEMORY_BYTES - 3);
    }
}
