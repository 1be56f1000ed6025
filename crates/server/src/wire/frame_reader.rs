//! Turns the decrypted bytes of a peer connection into frames, on whichever thread reads it.

use bytes::BytesMut;

use super::Cut;
use super::compression::{self, Decompressor};
use super::frame::{self, Frame};

/// The read buffer grows by this much.
pub(crate) const READ_BYTES: usize = 64 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 8 << 10;
/// The weight of the input that the main thread takes from one connection in one turn.
pub(crate) const READ_TURN_BYTES: usize = 2 << 20;
/// A message counts as this many bytes more, for the time that the node takes to handle it.
const MESSAGE_WEIGHT_BYTES: usize = 1 << 10;
/// A decompressed byte counts as this many.
const EXPANSION_WEIGHT: usize = READ_TURN_BYTES / compression::TURN_BYTES;

pub(crate) struct FrameReader {
    limit_bytes: usize,
    frames: BytesMut,
    decompressor: Option<Decompressor>,
}

impl FrameReader {
    /// A reader of frames of up to `limit_bytes`.
    pub(crate) fn new(limit_bytes: usize) -> FrameReader {
        FrameReader { limit_bytes, frames: BytesMut::new(), decompressor: None }
    }

    /// Where received bytes go, once they are decrypted.
    pub(crate) fn plaintext(&mut self) -> &mut BytesMut {
        self.decompressor.as_mut().map_or(&mut self.frames, |decompressor| &mut decompressor.blocks)
    }

    /// Prepares [`FrameReader::plaintext`] for a read.
    pub(crate) fn make_room(&mut self) {
        let plaintext = self.plaintext();
        // Growing would move a large frame whose last bytes still fit.
        let spare = plaintext.capacity() - plaintext.len();
        if spare == 0 || (spare < READ_BYTES_MIN && plaintext.len() < READ_BYTES) {
            plaintext.reserve(READ_BYTES);
        }
    }

    /// Whether [`FrameReader::decode`] can continue without new bytes.
    pub(crate) fn has_block(&self) -> bool {
        self.decompressor.as_ref().is_some_and(Decompressor::has_block)
    }

    /// Expands at most one block, and emits all complete frames. Returns what they count toward [`READ_TURN_BYTES`].
    #[inline]
    pub(crate) fn decode(&mut self, mut emit: impl FnMut(Frame)) -> Result<usize, Cut> {
        let FrameReader { limit_bytes, frames, decompressor } = self;
        let expanded = decompressor.as_mut().map_or(Ok(0), |decompressor| decompressor.expand(frames))?;
        let mut weight_bytes = EXPANSION_WEIGHT * expanded;
        while let Some(frame) = frame::next(frames, *limit_bytes)? {
            match &frame {
                Frame::Compressed if decompressor.is_some() => return Err(Cut::BadMessage),
                Frame::Compressed => *decompressor = Some(Decompressor::new(std::mem::take(frames))),
                Frame::Message(message) => weight_bytes += MESSAGE_WEIGHT_BYTES * message.message_count(),
                Frame::Probe(_) | Frame::DiskFull(_) => weight_bytes += size_of::<Frame>(),
            }
            emit(frame);
        }
        Ok(weight_bytes)
    }
}
