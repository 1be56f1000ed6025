//! Batching of log records on the node's thread, without I/O.

use core::ops::Range;

use keypact_protocol::{GroupId, Lsn};

use crate::layout::{
    FRAME_HEADER_BYTES, FrameHeader, PAGE_BYTES, RECORD_BYTES_MAX, RECORD_HEADER_BYTES, RecordHeader,
    SECTOR_BYTES, body_checksum, chain_checksum, checksum, padded,
};

/// The largest buffer kept for reuse. Buffers that a burst grew beyond this are freed.
const KEPT_BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of empty batches kept for reuse.
const KEPT_BATCHES: usize = 4;
/// A payload of this length is large. The buffer then keeps this much spare capacity, for the padding and the records that follow.
const LARGE_PAYLOAD_BYTES: usize = 1 << 20;

/// A batch of encoded records from [`Appender::take`], for [`Wal::write`](crate::Wal::write). It consists of
/// frames, each of which is written and synced separately.
///
/// The log's thread completes the headers with the salt, file offset and durable LSN.
#[derive(Debug, Default)]
pub struct Batch {
    buffer: Vec<u8>,
    frames: Vec<Frame>,
    /// The index of the first frame that has not been written.
    next_frame: usize,
}

/// One frame of a batch: its bytes, first LSN and record count.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    /// The frame's range in the buffer, including its header and excluding padding.
    pub(crate) bytes: Range<usize>,
    pub(crate) first: Lsn,
    pub(crate) count: u32,
}

impl Batch {
    /// Whether every frame has been written. It says nothing about syncs.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.next_frame == self.frames.len()
    }

    /// Whether the batch contains no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// The batch's encoded size in bytes, including headers and padding.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The LSN of the batch's last record; `None` if it is empty.
    #[must_use]
    pub fn last_lsn(&self) -> Option<Lsn> {
        self.frames.last().map(|f| Lsn(f.first.0 + u64::from(f.count) - 1))
    }

    /// The next frame to be written.
    pub(crate) fn frame_to_write(&self) -> Option<Frame> {
        self.frames.get(self.next_frame).cloned()
    }

    /// The next frame's bytes, zero-padded to a multiple of `page_bytes`.
    pub(crate) fn bytes_to_write(&mut self, page_bytes: usize) -> &mut [u8] {
        let frame = &self.frames[self.next_frame].bytes;
        let (start, end) = (frame.start, frame.start + frame.len().next_multiple_of(page_bytes));
        if end > self.buffer.len() {
            self.buffer.resize(end, 0);
        }
        &mut self.buffer[start..end]
    }

    pub(crate) fn frame_written(&mut self) {
        assert!(self.next_frame < self.frames.len(), "a frame can't be written twice");
        self.next_frame += 1;
    }

    /// Pads the last frame to a sector boundary.
    fn close_frame(&mut self) {
        let Some(frame) = self.frames.last() else { return };
        assert_eq!(frame.bytes.end, self.buffer.len(), "only the last frame grows");
        assert!(frame.count > 0, "a frame has at least one record");
        self.buffer.resize(padded(self.buffer.len()), 0);
    }

    fn clear(&mut self) {
        self.buffer.clear();
        if self.buffer.capacity() > KEPT_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        self.frames.clear();
        self.next_frame = 0;
    }
}

/// Assigns LSNs to records and collects them into the next [`Batch`], without I/O. It never refuses a record,
/// so the caller must apply backpressure based on [`Appender::len_bytes`].
#[derive(Debug)]
pub struct Appender {
    next: Lsn,
    frame_bytes_max: usize,
    batch: Batch,
    spare: Vec<Batch>,
}

impl Appender {
    /// Creates an appender whose first record gets LSN `next`. Frames hold at most `frame_bytes_max` bytes,
    /// except that a larger record gets a frame of its own. [`crate::Recovered::appender`] is already set up
    /// to continue a log.
    ///
    /// # Panics
    /// If `next` is zero, or `frame_bytes_max` is less than [`SECTOR_BYTES`].
    #[must_use]
    pub fn new(next: Lsn, frame_bytes_max: usize) -> Self {
        assert!(next > Lsn::ZERO, "the first record is 1");
        assert!(frame_bytes_max >= SECTOR_BYTES, "a frame holds at least a sector");
        Self { next, frame_bytes_max, batch: Batch::default(), spare: Vec::new() }
    }

    /// Appends a record for `group` whose body is the concatenation of `parts`, and returns its LSN.
    /// O(bytes): one copy and one hash.
    ///
    /// # Panics
    /// If the body is longer than [`RECORD_BYTES_MAX`].
    pub fn push(&mut self, group: GroupId, parts: &[&[u8]]) -> Lsn {
        self.push_with(group, |buffer| parts.iter().for_each(|part| buffer.extend_from_slice(part)))
    }

    /// Appends a record for `group` whose body is whatever `encode` appends to the buffer, and returns its
    /// LSN. `encode` must not modify the existing contents. O(bytes): one hash.
    ///
    /// # Panics
    /// If the body is longer than [`RECORD_BYTES_MAX`], or `encode` shortened the buffer.
    pub fn push_with(&mut self, group: GroupId, encode: impl FnOnce(&mut Vec<u8>)) -> Lsn {
        let at = self.begin_record();
        encode(&mut self.batch.buffer);
        let body = at + RECORD_HEADER_BYTES;
        assert!(self.batch.buffer.len() >= body, "the encoder shortened the buffer");
        let sum = body_checksum(&self.batch.buffer[body..], checksum(&[]));
        self.end_record(at, group, 0, sum)
    }

    /// Appends a record for `group` whose body is `head` followed by `payload`, and returns its LSN.
    /// `payload_checksum` is the payload's [`checksum`], so that a log entry is hashed only once. O(bytes):
    /// one copy, and a hash of the head.
    ///
    /// # Panics
    /// If the body is longer than [`RECORD_BYTES_MAX`]; in debug builds, if the checksum is not the payload's.
    #[inline]
    pub fn push_with_checksum(
        &mut self,
        group: GroupId,
        head: &[u8],
        payload: &[u8],
        payload_checksum: u64,
    ) -> Lsn {
        debug_assert_eq!(
            payload_checksum,
            checksum(payload),
            "a wrong checksum would later look like corruption"
        );
        if payload.len() >= LARGE_PAYLOAD_BYTES {
            self.prepare_large_record(RECORD_HEADER_BYTES + head.len() + payload.len());
        }
        let at = self.begin_record();
        self.batch.buffer.extend_from_slice(head);
        self.batch.buffer.extend_from_slice(payload);
        self.end_record(at, group, payload.len(), body_checksum(head, payload_checksum))
    }

    /// The LSN that the next record will get.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// Whether no record has been appended since the last [`Appender::take`].
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// The encoded size of the records appended since the last [`Appender::take`], in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.batch.len_bytes()
    }

    /// Returns the current batch and starts an empty one, reusing a recycled batch if possible. O(1).
    #[must_use]
    pub fn take(&mut self) -> Batch {
        self.batch.close_frame();
        core::mem::replace(&mut self.batch, self.spare.pop().unwrap_or_default())
    }

    /// Returns a written batch, so that its memory can be reused.
    pub fn recycle(&mut self, mut batch: Batch) {
        batch.clear();
        if self.spare.len() < KEPT_BATCHES {
            self.spare.push(batch);
        }
    }

    /// Gives a record its frame and its memory beforehand. Moving it later, or growing the buffer behind it, would hold it twice.
    #[cold]
    fn prepare_large_record(&mut self, record_bytes: usize) {
        self.batch.buffer.reserve(record_bytes + LARGE_PAYLOAD_BYTES);
        let last = self.batch.frames.last();
        if last.is_some_and(|frame| frame.bytes.len() + record_bytes > self.frame_bytes_max) {
            self.begin_frame();
        }
    }

    /// Reserves a record header, starting a new frame if the last is full, and returns its offset.
    #[inline]
    fn begin_record(&mut self) -> usize {
        let full = self.batch.frames.last().is_none_or(|f| f.bytes.len() >= self.frame_bytes_max);
        if full {
            self.begin_frame();
        }
        let at = self.batch.buffer.len();
        self.batch.buffer.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
        at
    }

    /// Closes the last frame and starts an empty one.
    fn begin_frame(&mut self) {
        self.batch.close_frame();
        // Leaves room to pad the previous frame to a page in place.
        let start = self.batch.buffer.len().next_multiple_of(PAGE_BYTES);
        self.batch.buffer.resize(start + FRAME_HEADER_BYTES, 0);
        self.batch.frames.push(Frame {
            bytes: start..start + FRAME_HEADER_BYTES,
            first: self.next,
            count: 0,
        });
    }

    /// Writes the header of the record that starts at `at`, adds it to a frame and returns its LSN.
    #[inline]
    fn end_record(&mut self, at: usize, group: GroupId, payload_bytes: usize, body_checksum: u64) -> Lsn {
        let lsn = self.next;
        let end = self.batch.buffer.len();
        let body_bytes = end - at - RECORD_HEADER_BYTES;
        assert!(body_bytes <= RECORD_BYTES_MAX, "a record of {body_bytes} bytes is over the limit");
        let header = RecordHeader {
            body_bytes: u32::try_from(body_bytes).expect("below the limit"),
            payload_bytes: u32::try_from(payload_bytes).expect("below the limit"),
            group,
            lsn,
            body_checksum,
        };
        header.encode(&mut self.batch.buffer[at..at + RECORD_HEADER_BYTES]);
        self.grow_frame(at, end);
        self.next = lsn.next();
        lsn
    }

    /// Adds the record at `at..end` to the last frame, or moves it to a new frame if the last has other
    /// records and would become too long.
    #[inline]
    fn grow_frame(&mut self, at: usize, end: usize) {
        let max = self.frame_bytes_max;
        let frame = self.batch.frames.last_mut().expect("the record has a frame");
        if frame.count > 0 && end - frame.bytes.start > max {
            self.move_to_new_frame(at);
        }
        let end = self.batch.buffer.len();
        let frame = self.batch.frames.last_mut().expect("the record has a frame");
        frame.bytes.end = end;
        frame.count += 1;
    }

    #[cold]
    fn move_to_new_frame(&mut self, at: usize) {
        let record = self.batch.buffer.split_off(at);
        self.begin_frame();
        self.batch.buffer.extend_from_slice(&record);
    }
}

/// Writes a frame's header and salts its record headers, once its position in a segment is known.
pub(crate) fn seal_frame(bytes: &mut [u8], mut header: FrameHeader, salt: u64) {
    let mut at = FRAME_HEADER_BYTES;
    header.records_checksum = 0;
    for _ in 0..header.count {
        let record = &mut bytes[at..at + RECORD_HEADER_BYTES];
        at += RECORD_HEADER_BYTES + RecordHeader::seal(record, salt);
        header.records_checksum = chain_checksum(header.records_checksum, record);
    }
    assert_eq!(at, header.bytes as usize, "records fill their frame");
    header.encode(salt, &mut bytes[..FRAME_HEADER_BYTES]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_payload_is_stored_without_growing_the_buffer_again() {
        let payload = vec![7; 8 * LARGE_PAYLOAD_BYTES];
        let mut appender = Appender::new(Lsn(1), 1 << 20);
        appender.push(GroupId(1), &[b"before"]);
        appender.push_with_checksum(GroupId(1), b"head", &payload, checksum(&payload));
        appender.push(GroupId(1), &[b"after"]);
        let batch = appender.take();
        let counts: Vec<u32> = batch.frames.iter().map(|frame| frame.count).collect();
        assert_eq!(counts, [1, 1, 1]);
        assert!(batch.buffer.capacity() < payload.len() + 2 * LARGE_PAYLOAD_BYTES);
    }
}
