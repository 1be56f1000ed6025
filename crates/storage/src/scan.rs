//! Scanning one segment: its valid frames in order, and any frame headers after the first invalid frame.

use core::fmt;
use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use keypact_protocol::{Lsn, Plant, planted};

use crate::disk::{File, read_full};
use crate::layout::{
    FRAME_HEADER_BYTES, FrameHeader, RECORD_HEADER_BYTES, RecordHeader, SECTOR_BYTES, body_checksum,
    chain_checksum, checksum,
};
use crate::recover::{Opened, Record};

const WINDOW_BYTES: usize = 1 << 20;

/// The read buffer size for `file`: whole sectors, up to `WINDOW_BYTES`, and larger than a smaller file.
fn window_bytes(file: &impl File) -> io::Result<usize> {
    Ok((file.len()?.min(WINDOW_BYTES as u64 - 1) as usize + 1).next_multiple_of(SECTOR_BYTES))
}

/// The state of the scan: the end of the valid prefix of the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tail {
    /// The LSN of the log's first record, or of its next record if it is empty.
    pub(crate) first: Option<Lsn>,
    /// The LSN of the next record; `None` before the first frame of a log whose oldest segments were dropped.
    pub(crate) expected: Option<Lsn>,
    /// The offset of the next frame in the current segment.
    pub(crate) offset: u64,
    /// The end of the current segment's last non-empty frame; the start of its frames if there is none.
    pub(crate) records_end: u64,
    /// The highest durable LSN in any valid frame.
    pub(crate) claimed: Lsn,
    pub(crate) kept_from: Lsn,
    /// The offset from which no later frame proves that this segment's frames were synced.
    pub(crate) unproven_from: u64,
    /// The frames not yet proven synced: each one's offset, and the durable LSN that would prove it.
    unproven: VecDeque<(u64, Lsn)>,
}

impl Tail {
    pub(crate) fn new(expected: Option<Lsn>) -> Self {
        Self { expected, ..Self::default() }
    }

    /// The LSN of the last valid record.
    pub(crate) fn last(&self) -> Lsn {
        Lsn(self.expected.map_or(0, |e| e.0 - 1))
    }

    /// Moves to the first frame of a new segment.
    pub(crate) fn enter_segment(&mut self) {
        self.offset = SECTOR_BYTES as u64;
        self.records_end = self.offset;
        self.unproven.clear();
        self.unproven_from = self.offset;
    }

    /// Advances past a valid frame.
    fn accept(&mut self, header: &FrameHeader) {
        assert!(self.expected.is_none_or(|e| e == header.first), "frames are contiguous");
        self.first.get_or_insert(header.first);
        self.expected = Some(header.last().next());
        self.claimed = self.claimed.max(header.durable);
        self.kept_from = self.kept_from.max(header.kept_from);
        // An empty frame is proven durable only once a later record is.
        self.unproven.push_back((self.offset, header.last().max(header.first)));
        while self.unproven.front().is_some_and(|(_, proof)| *proof <= self.claimed) {
            self.unproven.pop_front();
        }
        self.offset += header.padded_bytes();
        if header.count > 0 {
            self.records_end = self.offset;
        }
        self.unproven_from = self.unproven.front().map_or(self.offset, |(offset, _)| *offset);
    }
}

/// The reason why the scan of a segment stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The end of the file was reached.
    File,
    /// There is no valid frame header at this offset.
    NoFrame,
    /// The frame at this offset does not start with the expected LSN.
    Other { expected: Lsn, found: Lsn },
    /// A record in the frame is corrupt.
    BadRecord { lsn: Lsn },
    /// The frame extends past the end of the file.
    Short,
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::File => write!(f, "the file ends early"),
            End::NoFrame => write!(f, "a frame's header is corrupt"),
            End::Other { expected, found } => {
                write!(f, "the frame begins with record {found}, not with {expected}")
            }
            End::BadRecord { lsn } => write!(f, "record {lsn} is corrupt"),
            End::Short => write!(f, "the frame extends past the end of the file"),
        }
    }
}

/// A read buffer over part of a file.
struct Window<'f, F> {
    file: &'f F,
    start: u64,
    bytes: Vec<u8>,
}

impl<'f, F: File> Window<'f, F> {
    fn new(file: &'f F) -> Self {
        Self { file, start: 0, bytes: Vec::new() }
    }

    /// `len` bytes at `offset`, fewer only at the end of the file.
    fn at(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let inside = offset >= self.start && offset + len as u64 <= self.start + self.bytes.len() as u64;
        if !inside {
            self.start = offset;
            self.bytes.resize(len.max(window_bytes(self.file)?), 0);
            let read = read_full(self.file, offset, &mut self.bytes)?;
            self.bytes.truncate(read);
        }
        let from = usize::try_from(offset - self.start).expect("inside the window");
        Ok(&self.bytes[from..(from + len).min(self.bytes.len())])
    }
}

/// Replays the records of the segment's valid frames in order, and advances `tail` past them.
pub(crate) fn scan_segment<F: File>(
    segment: &Opened<F>,
    tail: &mut Tail,
    replay: &mut impl FnMut(Record),
) -> io::Result<End> {
    let salt = segment.header.salt;
    let file_bytes = segment.file.len()?;
    let mut window = Window::new(&segment.file);
    tail.enter_segment();
    loop {
        let head = window.at(tail.offset, FRAME_HEADER_BYTES)?;
        if head.is_empty() {
            return Ok(End::File);
        }
        let Some(header) = FrameHeader::decode(head, salt).filter(|h| h.offset == tail.offset) else {
            return Ok(End::NoFrame);
        };
        if let Some(expected) = tail.expected.filter(|e| *e != header.first) {
            return Ok(End::Other { expected, found: header.first });
        }
        if tail.offset + u64::from(header.bytes) > file_bytes {
            return Ok(End::Short);
        }
        let frame = Bytes::copy_from_slice(window.at(tail.offset, header.bytes as usize)?);
        let bad = bad_record(&frame, &header, salt);
        if let Some(lsn) = bad.filter(|_| !planted(Plant::TornTailAccepted)) {
            return Ok(End::BadRecord { lsn });
        }
        replay_frame(&frame, &header, replay);
        tail.accept(&header);
    }
}

/// The LSN of the frame's first corrupt record, if any.
fn bad_record(frame: &[u8], header: &FrameHeader, salt: u64) -> Option<Lsn> {
    let mut at = FRAME_HEADER_BYTES;
    let mut records_checksum = 0;
    for index in 0..u64::from(header.count) {
        let lsn = Lsn(header.first.0 + index);
        let record = RecordHeader::decode(&frame[at..], salt).filter(|r| r.lsn == lsn);
        let Some(record) = record else { return Some(lsn) };
        records_checksum = chain_checksum(records_checksum, &frame[at..]);
        let body = at + RECORD_HEADER_BYTES;
        let end = body + record.body_bytes as usize;
        if end > frame.len() {
            return Some(lsn);
        }
        let (head, payload) = frame[body..end].split_at((record.body_bytes - record.payload_bytes) as usize);
        if body_checksum(head, checksum(payload)) != record.body_checksum {
            return Some(lsn);
        }
        at = end;
    }
    (at != frame.len() || records_checksum != header.records_checksum).then_some(header.first)
}

/// Replays the records of a frame that has been verified, unless an injected bug skipped that.
fn replay_frame(frame: &Bytes, header: &FrameHeader, replay: &mut impl FnMut(Record)) {
    let mut at = FRAME_HEADER_BYTES;
    let mut lsn = header.first;
    while let Some(record) = RecordHeader::decode_unchecked(&frame[at..]).filter(|r| r.lsn == lsn) {
        let body = at + RECORD_HEADER_BYTES;
        let end = body + record.body_bytes as usize;
        if end > frame.len() {
            return;
        }
        let body = frame.slice(body..end);
        let payload_bytes = record.payload_bytes as usize;
        let payload_checksum = checksum(&body[body.len() - payload_bytes..]);
        replay(Record { group: record.group, lsn: record.lsn, body, payload_bytes, payload_checksum });
        at = end;
        lsn = lsn.next();
    }
}

/// A summary of the frame headers found after a given offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LaterHeaders {
    /// The highest LSN that any of the frame headers records as durable.
    pub(crate) durable: Lsn,
    /// The end of the last sector that has a frame header; 0 if there is none.
    pub(crate) end: u64,
}

/// Searches every sector from offset `from` for frame headers with this segment's salt. O(segment size).
pub(crate) fn find_headers<F: File>(segment: &Opened<F>, from: u64) -> io::Result<LaterHeaders> {
    let mut found = LaterHeaders::default();
    let mut buffer = vec![0; window_bytes(&segment.file)?];
    let mut start = from;
    loop {
        let read = read_full(&segment.file, start, &mut buffer)?;
        for (index, sector) in buffer[..read].chunks(SECTOR_BYTES).enumerate() {
            if let Some(header) = FrameHeader::decode(sector, segment.header.salt) {
                found.durable = found.durable.max(header.durable);
                found.end = start + ((index + 1) * SECTOR_BYTES) as u64;
            }
        }
        if read < buffer.len() {
            return Ok(found);
        }
        start += read as u64;
    }
}
