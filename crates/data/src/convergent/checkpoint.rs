//! Checkpoints: the repair of an empty replica, as length-prefixed parts followed by a zero length and the state hash.

use bytes::{Buf, Bytes, BytesMut};
use keypact_crdt::protocol::{DecodeError, Wire};
use keypact_ordering::clock::{Dot, DotContext};

use super::{Delta, Store};

const LENGTH_BYTES: usize = 4;

/// Encodes a store as it was when the writer was created.
#[derive(Debug)]
pub struct CheckpointWriter {
    snapshot: Store,
    cursor: Option<Dot>,
    finished: bool,
    pending: Bytes,
}

impl CheckpointWriter {
    /// Takes a snapshot in constant time.
    #[must_use]
    pub fn new(store: &Store) -> CheckpointWriter {
        CheckpointWriter { snapshot: store.clone(), cursor: None, finished: false, pending: Bytes::new() }
    }

    /// The next chunk of at most `max_bytes` bytes; `None` after the last. There is at least one.
    pub fn next_chunk(&mut self, max_bytes: usize) -> Option<Bytes> {
        if self.pending.is_empty() && !self.finished {
            let (part, cursor) = self.snapshot.repair_part(&DotContext::new(), self.cursor, max_bytes);
            let mut out = vec![0; LENGTH_BYTES];
            part.encode(&mut out);
            let length = (out.len() - LENGTH_BYTES) as u32;
            out[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
            (self.cursor, self.finished) = (cursor, cursor.is_none());
            if self.finished {
                out.extend_from_slice(&trailer(&self.snapshot));
            }
            self.pending = out.into();
        }
        (!self.pending.is_empty()).then(|| self.pending.split_to(self.pending.len().min(max_bytes.max(1))))
    }

    /// The snapshot, for [`Store::discard`].
    #[must_use]
    pub fn into_snapshot(self) -> Store {
        self.snapshot
    }
}

fn trailer(store: &Store) -> Vec<u8> {
    [&[0; LENGTH_BYTES][..], &store.state_hash().to_le_bytes()].concat()
}

/// Rebuilds a store from the chunks of a [`CheckpointWriter`].
#[derive(Debug)]
pub struct CheckpointLoader {
    store: Store,
    pending: BytesMut,
}

impl CheckpointLoader {
    /// Starts with `Store::new(hash_key)`.
    #[must_use]
    pub fn new(hash_key: [u8; 16]) -> CheckpointLoader {
        CheckpointLoader { store: Store::new(hash_key), pending: BytesMut::new() }
    }

    /// Loads the next chunk.
    ///
    /// # Errors
    /// The checkpoint is malformed. The loader must be dropped.
    pub fn chunk(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        self.pending.extend_from_slice(chunk);
        while let Some(length) = self.pending.first_chunk().map(|bytes| u32::from_le_bytes(*bytes) as usize)
            && (1..=self.pending.len() - LENGTH_BYTES).contains(&length)
        {
            self.pending.advance(LENGTH_BYTES);
            self.store.apply(&Delta::decode(self.pending.split_to(length).freeze())?);
        }
        Ok(())
    }

    /// The loaded store.
    ///
    /// # Errors
    /// The checkpoint is truncated, or its contents do not match its hash.
    pub fn finish(self) -> Result<Store, DecodeError> {
        let complete = self.pending == trailer(&self.store);
        complete.then_some(self.store).ok_or(DecodeError::new("a complete checkpoint with a matching hash"))
    }
}
