//! LZ4 between regions, applied to a connection's byte stream below the frames and above TLS.
//!
//! After [`Frame::Compressed`](super::frame::Frame::Compressed), one direction of a connection is a sequence of blocks: the original
//! length and the stored length, each a little-endian `u16`, then the stored bytes. Equal lengths mean that they are not compressed.
//!
//! Blocks ignore frame boundaries, so small frames share one and a large frame is compressed over many turns. Each block may refer to
//! the bytes before it, which shortens even a single small frame.

use bytes::{Buf, BytesMut};
use lz4_flex::block::{compress_into_with_dict, decompress_into_with_dict, get_maximum_output_size};

use super::Cut;

const HEADER_BYTES: usize = 4;
const BLOCK_BYTES: usize = u16::MAX as usize;
/// Part of the format. The sender indexes this much again for every block.
const HISTORY_BYTES: usize = 4 << 10;
/// A connection compresses or expands about this much in one turn.
pub(crate) const TURN_BYTES: usize = 256 << 10;

/// The end of the uncompressed stream.
#[derive(Default)]
struct History(Vec<u8>);

impl History {
    fn extend(&mut self, block: &[u8]) {
        self.0.extend_from_slice(&block[block.len().saturating_sub(HISTORY_BYTES)..]);
        self.0.drain(..self.0.len().saturating_sub(HISTORY_BYTES));
    }
}

#[derive(Default)]
pub(crate) struct Compressor {
    /// Bytes that were queued before the switch, and so pass unchanged.
    plain_bytes: usize,
    history: History,
    block: Vec<u8>,
    sent: usize,
    /// Bytes before and after compression, since the owner last took them.
    pub(crate) totals: (u64, u64),
}

impl Compressor {
    pub(crate) fn after(plain_bytes: usize) -> Compressor {
        Compressor { plain_bytes, ..Compressor::default() }
    }

    /// Makes a block from the start of `queued`, unless the last one is still unsent. Returns how much it took.
    pub(crate) fn fill(&mut self, queued: &[u8]) -> usize {
        if !self.unsent().is_empty() || queued.is_empty() {
            return 0;
        }
        let original = &queued[..queued.len().min(BLOCK_BYTES)];
        self.sent = 0;
        self.block.clear();
        if self.plain_bytes > 0 {
            self.block.extend_from_slice(&original[..original.len().min(self.plain_bytes)]);
            self.plain_bytes -= self.block.len();
            return self.block.len();
        }
        self.block.resize(HEADER_BYTES + get_maximum_output_size(original.len()), 0);
        let (header, body) = self.block.split_at_mut(HEADER_BYTES);
        let compressed = compress_into_with_dict(original, body, &self.history.0);
        let stored = compressed.expect("the block has room for the worst case").min(original.len());
        if stored == original.len() {
            body[..stored].copy_from_slice(original);
        }
        header.copy_from_slice(
            [original.len(), stored].map(|length| (length as u16).to_le_bytes()).as_flattened(),
        );
        self.block.truncate(HEADER_BYTES + stored);
        self.history.extend(original);
        self.totals.0 += original.len() as u64;
        self.totals.1 += self.block.len() as u64;
        original.len()
    }

    pub(crate) fn unsent(&self) -> &[u8] {
        &self.block[self.sent..]
    }

    pub(crate) fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
        assert!(self.sent <= self.block.len(), "only bytes of the block are sent");
    }
}

pub(super) struct Decompressor {
    /// Received, and not yet expanded.
    pub(super) blocks: BytesMut,
    history: History,
}

impl Decompressor {
    pub(super) fn new(blocks: BytesMut) -> Decompressor {
        Decompressor { blocks, history: History::default() }
    }

    /// The original and stored length of the next block, if all of it has arrived.
    fn next_lengths(&self) -> Option<(usize, usize)> {
        let mut header = self.blocks.get(..HEADER_BYTES)?;
        let (original, stored) = (usize::from(header.get_u16_le()), usize::from(header.get_u16_le()));
        (self.blocks.len() >= HEADER_BYTES + stored).then_some((original, stored))
    }

    pub(super) fn has_block(&self) -> bool {
        self.next_lengths().is_some()
    }

    /// Appends the content of the next block to `out`, and returns its length; 0 if it is incomplete.
    pub(super) fn expand(&mut self, out: &mut BytesMut) -> Result<usize, Cut> {
        let Some((original, stored)) = self.next_lengths() else { return Ok(0) };
        let (body, at) = (&self.blocks[HEADER_BYTES..][..stored], out.len());
        if stored == original {
            out.extend_from_slice(body);
        } else {
            out.resize(at + original, 0);
            if decompress_into_with_dict(body, &mut out[at..], &self.history.0).ok() != Some(original) {
                return Err(Cut::BadMessage);
            }
        }
        self.history.extend(&out[at..]);
        self.blocks.advance(HEADER_BYTES + stored);
        Ok(original)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(compressor: &mut Compressor, mut queued: &[u8]) -> Vec<u8> {
        let mut wire = Vec::new();
        while !queued.is_empty() {
            queued = &queued[compressor.fill(queued)..];
            assert_eq!(compressor.fill(queued), 0, "a block waits for the one before it");
            wire.extend_from_slice(compressor.unsent());
            compressor.advance(compressor.unsent().len());
        }
        wire
    }

    fn noise(length: usize) -> Vec<u8> {
        let states = std::iter::successors(Some(1u64), |x| {
            Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
        });
        states.take(length).map(|state| (state >> 56) as u8).collect()
    }

    #[test]
    fn a_stream_survives_any_reads() {
        let writes = [
            b"plain, then compressed".to_vec(),
            vec![1],
            noise(70_000),
            vec![7; 200_000],
            noise(99),
            noise(99),
        ];
        let mut compressor = Compressor::after(5);
        let wire = writes.each_ref().map(|write| compress(&mut compressor, write)).concat();
        assert_eq!(compressor.totals, (writes.concat().len() as u64 - 5, wire.len() as u64 - 5));
        for read_bytes in [1, 1_000, wire.len()] {
            let (mut decompressor, mut out) =
                (Decompressor::new(BytesMut::new()), BytesMut::from(&wire[..5]));
            for read in wire[5..].chunks(read_bytes) {
                decompressor.blocks.extend_from_slice(read);
                while decompressor.expand(&mut out).unwrap() > 0 {}
            }
            assert!(out == writes.concat(), "reads of {read_bytes}");
        }
    }

    #[test]
    fn a_small_write_refers_to_earlier_ones_and_noise_grows_only_by_the_header() {
        let mut compressor = Compressor::default();
        assert_eq!(compress(&mut compressor, &noise(200)).len(), HEADER_BYTES + 200);
        assert!(compress(&mut compressor, &noise(200)).len() < 30);
    }

    #[test]
    fn a_block_must_have_its_declared_length() {
        for declared in [0u16, 999, 1_001] {
            let mut wire = compress(&mut Compressor::default(), &[0; 1_000]);
            wire[..2].copy_from_slice(&declared.to_le_bytes());
            assert_eq!(Decompressor::new(wire[..].into()).expand(&mut BytesMut::new()), Err(Cut::BadMessage));
        }
    }
}
