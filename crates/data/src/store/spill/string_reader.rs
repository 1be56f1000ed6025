//! Reads a long string from its spill file in pieces, so that it is never in memory as a whole.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::write::{CHECKSUM_BYTES, checksum_seed};
use crate::disk::file::{File, ReadFailed};
use crate::store::image::STRING_OFFSET;
use crate::store::stub::Position;

const HEAD_BYTES: usize = CHECKSUM_BYTES + STRING_OFFSET;

#[derive(Clone)]
pub(crate) struct StringReader {
    file: Arc<File>,
    at: Position,
    /// How much of the stored bytes it has read.
    read_bytes: usize,
    stored_checksum: [u8; CHECKSUM_BYTES],
    checksum: Xxh3,
}

impl StringReader {
    /// `at` is the position of a string in `file`.
    pub(crate) fn new(at: Position, file: Arc<File>) -> StringReader {
        let checksum = Xxh3::with_seed(checksum_seed(at));
        StringReader { file, at, read_bytes: 0, stored_checksum: [0; CHECKSUM_BYTES], checksum }
    }

    /// The length of the rest of the string.
    pub(crate) fn left_bytes(&self) -> usize {
        (self.at.length as usize).saturating_sub(self.read_bytes.max(HEAD_BYTES))
    }

    /// Reads the next piece. It blocks. The pieces are sound only once the last has been read without an error.
    pub(crate) fn read(&mut self, max_bytes: usize) -> Result<Bytes, ReadFailed> {
        let head_bytes = if self.read_bytes == 0 { HEAD_BYTES } else { 0 };
        let mut bytes = vec![0; head_bytes + self.left_bytes().min(max_bytes)];
        self.file.read_part(
            self.at.range(),
            u64::from(self.at.offset) + self.read_bytes as u64,
            &mut bytes,
        )?;
        self.read_bytes += bytes.len();
        let (stored_checksum, image) = bytes.split_at(head_bytes.min(CHECKSUM_BYTES));
        self.stored_checksum[..stored_checksum.len()].copy_from_slice(stored_checksum);
        self.checksum.update(image);
        if self.left_bytes() == 0 {
            self.file
                .confirm(self.at.range(), self.checksum.digest().to_le_bytes() == self.stored_checksum)?;
        }
        Ok(Bytes::from(bytes).slice(head_bytes..))
    }
}
