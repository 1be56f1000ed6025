//! The latest committed entries of a group, kept for its readers.
//!
//! A protocol's own log will not do: it drops entries that all members have, and retaining them there would slow writes.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_log::Entry;
use keypact_protocol::Bug;
use keypact_shared::wire::Token;

/// Smaller entries are copied into segments of this size. They share their buffers with other data, which they would keep in memory.
const SEGMENT_BYTES: usize = 64 << 10;
/// What a segment takes besides its entries.
const OVERHEAD_BYTES: u64 = 2 * size_of::<Segment>() as u64;

/// Consecutive entries of one term.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) previous: Token,
    pub(super) last: Token,
    pub(super) bytes: Bytes,
    /// The size of all earlier segments, dropped ones included.
    offset: u64,
}

#[derive(Debug)]
pub(super) struct Backlog {
    segments: VecDeque<Segment>,
    /// The end of the last segment.
    sealed: Token,
    end_offset: u64,
    /// Entries that are in no segment yet, and the last entry of all.
    open: Vec<u8>,
    last: Token,
}

impl Backlog {
    pub(super) fn after(last: Token) -> Backlog {
        Backlog { segments: VecDeque::new(), sealed: last, end_offset: 0, open: Vec::new(), last }
    }

    pub(super) fn last(&self) -> Token {
        self.last
    }

    pub(super) fn push(&mut self, entry: &Entry) {
        assert!(entry.index() == self.last.index + 1, "the backlog has no gaps");
        if entry.term() != self.last.term || self.open.len() + entry.len_bytes() > SEGMENT_BYTES {
            self.seal();
        }
        self.last = Token { term: entry.term(), index: entry.index() };
        if entry.len_bytes() > SEGMENT_BYTES {
            self.add_segment(entry.bytes().clone());
        } else {
            self.open.extend_from_slice(entry.bytes());
        }
    }

    /// Makes the entries pushed so far available.
    pub(super) fn seal(&mut self) {
        if !self.open.is_empty() {
            let bytes = core::mem::take(&mut self.open).into_boxed_slice();
            self.add_segment(bytes.into());
        }
    }

    fn add_segment(&mut self, bytes: Bytes) {
        let previous = core::mem::replace(&mut self.sealed, self.last);
        let offset = self.end_offset;
        self.end_offset += bytes.len() as u64 + OVERHEAD_BYTES;
        self.segments.push_back(Segment { previous, last: self.last, bytes, offset });
    }

    /// The first segment with entries after `index`.
    pub(super) fn segment_after(&self, index: u64) -> Option<&Segment> {
        self.segments.get(self.segments.partition_point(|segment| segment.last.index <= index))
    }

    /// Whether a log that ends here is a prefix of the group's, and the backlog has all the rest.
    pub(super) fn continues(&self, end: Token) -> bool {
        self.segment_after(end.index).map_or(end == self.sealed, |segment| {
            let term =
                if end.index == segment.previous.index { segment.previous.term } else { segment.last.term };
            end.index >= segment.previous.index
                && (end.term == term || Bug::ReaderKeepsLostWrites.is_planted())
        })
    }

    /// The size of the segments with entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.segment_after(index).map_or(0, |segment| self.end_offset - segment.offset)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.segments.front().map_or(0, |first| self.end_offset - first.offset)
    }

    /// Drops the oldest segments until the rest fits.
    pub(super) fn trim(&mut self, limit_bytes: u64) {
        while self.bytes() > limit_bytes {
            self.segments.pop_front();
        }
    }
}
