//! A queue of encoded replies, in the order of their positions.
//!
//! ```text
//! for each reply   position u64, length u32, the reply; none if it was too large to keep
//! ```

use bytes::Buf;

use crate::prefetch;

const HEADER_BYTES: usize = 12;
/// A queue keeps this much memory however short it is.
const IDLE_BYTES: usize = 1024;

#[derive(Default)]
pub(super) struct Replies {
    bytes: Vec<u8>,
    /// The replies before this offset were answered.
    start: usize,
}

/// The first reply's position and bytes.
#[inline]
fn first_of(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    let position = bytes.try_get_u64_le().ok()?;
    let length = bytes.try_get_u32_le().ok()?;
    Some((position, bytes.get(..length as usize)?))
}

impl Replies {
    /// The inverse of [`Replies::as_bytes`].
    pub(super) fn load(bytes: &[u8]) -> Option<Replies> {
        let replies = Replies { bytes: bytes.to_vec(), start: 0 };
        let whole_bytes: usize = replies.iter().map(|(_, reply)| HEADER_BYTES + reply.len()).sum();
        (whole_bytes == bytes.len()).then_some(replies)
    }

    #[inline]
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut rest = self.as_bytes();
        core::iter::from_fn(move || {
            first_of(rest).inspect(|(_, reply)| rest.advance(HEADER_BYTES + reply.len()))
        })
    }

    /// Requests the lines that the next write of the stream uses: the start, if all replies were answered, and otherwise the end.
    #[inline]
    pub(super) fn prefetch(&self) {
        let bytes = self.bytes.as_ptr_range();
        prefetch::at(bytes.start);
        prefetch::at(bytes.end);
    }

    /// O(replies before it).
    pub(super) fn find(&self, position: u64) -> Option<&[u8]> {
        self.iter().find(|(at, _)| *at >= position).filter(|(at, _)| *at == position).map(|(_, reply)| reply)
    }

    /// Appends what `encode` appends, and returns by how many bytes the queue has grown.
    #[inline]
    pub(super) fn push(&mut self, position: u64, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let (at, mut header) = (self.bytes.len(), [0; HEADER_BYTES]);
        header[..8].copy_from_slice(&position.to_le_bytes());
        self.bytes.extend_from_slice(&header);
        encode(&mut self.bytes);
        let length = u32::try_from(self.bytes.len() - at - HEADER_BYTES).expect("a kept reply has a limit");
        self.bytes[at + 8..at + HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        self.bytes.len() - at
    }

    /// Removes the replies before a position, and returns their size.
    #[inline(always)]
    pub(super) fn trim(&mut self, position: u64) -> usize {
        if self.start == self.bytes.len() {
            return 0;
        }
        let before = self.start;
        while let Some((_, reply)) = first_of(self.as_bytes()).filter(|(first, _)| *first < position) {
            self.start += HEADER_BYTES + reply.len();
        }
        self.release_from(before)
    }

    /// Removes all replies without reading them, and returns their size.
    #[inline]
    pub(super) fn clear(&mut self) -> usize {
        let before = core::mem::replace(&mut self.start, self.bytes.len());
        self.release_from(before)
    }

    /// Returns how far `start` has advanced from `before`. Reuses the space before it once that is half of the buffer.
    #[inline(always)]
    fn release_from(&mut self, before: usize) -> usize {
        let trimmed = self.start - before;
        if trimmed > 0 && 2 * self.start >= self.bytes.len() {
            self.compact();
        }
        trimmed
    }

    #[inline(never)]
    fn compact(&mut self) {
        // The next replies will probably take as much as these did, unless one of these was large.
        let wanted = (2 * self.bytes.len()).clamp(IDLE_BYTES, 64 * IDLE_BYTES);
        self.bytes.drain(..core::mem::take(&mut self.start));
        self.bytes.shrink_to(wanted.max(2 * self.bytes.len()));
    }
}
