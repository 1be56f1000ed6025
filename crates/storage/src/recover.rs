//! Log recovery: replays the valid records, truncates a torn tail, and distinguishes a torn tail from
//! corruption.
//!
//! The scan stops at the first invalid frame. Let `e` be the LSN expected there. If any later frame header,
//! in this segment or a later one, has a durable LSN of at least `e`, acknowledged data is lost and the log
//! is damaged. Otherwise nothing from there on was acknowledged, and the torn tail is truncated.
//!
//! Corruption of the last synced frame is undetectable if no frame follows it, which is why an idle or
//! closing log writes an empty frame ([`Wal::note_durable`]). Corruption of that empty frame is undetectable
//! too, and also loses a final synced frame that follows it.
//!
//! Truncation erases every later frame header before anything new is written, so a stale frame never follows
//! a new one. A crash during the erasure leaves some stale headers, which change no decision because their
//! durable LSNs are below `e`. Stale bodies are harmless, because a new header covers its bodies with
//! checksums.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use keypact_protocol::{GroupId, Lsn, Plant, planted};

use crate::batch::Appender;
use crate::disk::{Disk, File, read_full};
use crate::double_write;
use crate::error::{Damage, StorageError};
use crate::extent::Extent;
use crate::growth::Allocation;
use crate::layout::{FORMAT_VERSION, PAGE_BYTES, SECTOR_BYTES, SegmentHeader, SegmentHeaderError};
use crate::scan::{End, LaterHeaders, Tail, find_headers, scan_segment};
use crate::segments::{Spares, fill, promote, segment_name, segment_sequence};
use crate::small::sync_directory;
use crate::wal::{Current, Segment, Start, Wal, WalOptions};

/// A log record, as returned by recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The group that appended the record.
    pub group: GroupId,
    /// The record's log sequence number.
    pub lsn: Lsn,
    /// The record's head followed by its payload. It shares, and keeps alive, the buffer of its whole frame.
    pub body: Bytes,
    /// The length of the payload at the end of the body; 0 unless the record was appended with
    /// [`Appender::push_with_checksum`].
    pub payload_bytes: usize,
    /// The verified [`crate::checksum`] of the payload.
    pub payload_checksum: u64,
}

impl Record {
    /// The body without its payload.
    #[must_use]
    pub fn head(&self) -> Bytes {
        self.body.slice(..self.body.len() - self.payload_bytes)
    }

    /// The payload that was passed to [`Appender::push_with_checksum`]; empty for other records.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        self.body.slice(self.body.len() - self.payload_bytes..)
    }
}

/// The result of [`Wal::recover`]: a log that is ready for appending.
#[derive(Debug)]
pub struct Recovered<D: Disk> {
    /// The writer, for the log's thread.
    pub wal: Wal<D>,
    /// The appender that continues the log's LSNs, for the node's thread.
    pub appender: Appender,
    /// A summary of the recovery.
    pub report: RecoveryReport,
}

/// A summary of what [`Wal::recover`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// The number of records replayed.
    pub records: u64,
    /// The LSN of the first record replayed, or of the next record if there was none.
    pub first: Lsn,
    /// The LSN of the log's last record. All records up to it are now durable.
    pub last: Lsn,
    /// The approximate size of the torn tail that was erased, in bytes. None of it had been acknowledged.
    pub cut_bytes: u64,
    /// Whether the directory had no log, so that a new one was created.
    pub created: bool,
}

impl<D: Disk> Wal<D> {
    /// Opens the log on `disk` and passes each record to `replay` in order. Creates the log if the directory
    /// never had one. The replayed records are valid only if this returns `Ok`. O(log size), with one frame
    /// in memory at a time.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if acknowledged records cannot be read. Nothing on disk was changed.
    ///
    /// # Panics
    /// If `options` are outside their documented ranges.
    pub fn recover(
        disk: D,
        options: WalOptions,
        mut replay: impl FnMut(Record),
    ) -> Result<Recovered<D>, StorageError> {
        options.assert_valid();
        let page_bytes = disk.page_bytes();
        assert!(
            page_bytes >= SECTOR_BYTES && PAGE_BYTES.is_multiple_of(page_bytes),
            "pages of {page_bytes} bytes"
        );
        let names = disk.list().map_err(|e| StorageError::io("list", disk.describe(""), e))?;
        let mut sequences: Vec<u64> = names.iter().filter_map(|name| segment_sequence(name)).collect();
        sequences.sort_unstable();
        let extent = Extent::read(&disk)?;
        if sequences.is_empty() {
            if extent.is_some() || options.had_log {
                let what = "the log was created, but all of its files are missing";
                return Err(StorageError::damaged(disk.describe("wal-*.log"), 0, what));
            }
            if options.durable_at_least > Lsn::ZERO {
                let what =
                    format!("records up to {} were confirmed, but there is no log", options.durable_at_least);
                return Err(StorageError::damaged(disk.describe("wal-*.log"), 0, what));
            }
            return create(disk, options, &names);
        }
        double_write::restore(&disk, &sequences)?;
        let extent = extent.unwrap_or_default();
        let mut recovery = Recovery { disk: &disk, options, extent, report: RecoveryReport::default() };
        let found = recovery.read(&sequences, &mut replay)?;
        let report = recovery.report;
        let spares = adopt_spares(&disk, &names, options.spares_max)?;
        if extent.sequence > found.current.header.sequence {
            // That segment's first frame was torn, and its file is about to be removed.
            Extent { durable: extent.durable, ..Extent::default() }.write(&disk)?;
        }
        repair(disk, options, found, spares, report)
    }
}

/// Adopts up to `limit` spare files from an earlier run, and removes the rest.
fn adopt_spares<D: Disk>(disk: &D, names: &[String], limit: usize) -> Result<Spares, StorageError> {
    let (spares, surplus) = Spares::adopt(names, limit);
    for name in surplus {
        disk.remove(&name).map_err(|e| StorageError::io("remove", disk.describe(&name), e))?;
    }
    Ok(spares)
}

/// Creates a log with one short, zero-filled segment.
fn create<D: Disk>(disk: D, options: WalOptions, names: &[String]) -> Result<Recovered<D>, StorageError> {
    let mut spares = adopt_spares(&disk, names, options.spares_max)?;
    let spare = spares.new_name();
    let error = |operation| {
        let name = disk.describe(&spare);
        move |e: io::Error| StorageError::io(operation, name, e)
    };
    let file = disk.create(&spare).map_err(error("create"))?;
    let file_bytes = disk.initial_log_bytes().min(options.segment_bytes);
    file.reserve(file_bytes).map_err(error("reserve space for"))?;
    fill(&file, SECTOR_BYTES as u64, file_bytes).map_err(error("fill"))?;
    let (sequence, first) = (1, Lsn::ZERO.next());
    let current = promote(&disk, &spare, file, sequence, options.seed, Lsn::ZERO, first)?;
    let wal = Wal::start(Start {
        disk,
        options,
        current,
        records_end: SECTOR_BYTES as u64,
        segments: VecDeque::from([Segment { sequence, last: Lsn::ZERO }]),
        spares,
        last: Lsn::ZERO,
        claimed: Lsn::ZERO,
        kept_from: first,
    });
    wal.write_extent()?;
    let report = RecoveryReport { first, created: true, ..RecoveryReport::default() };
    Ok(Recovered { wal, appender: Appender::new(first, options.frame_bytes_max), report })
}

/// An open segment file with its decoded header.
pub(crate) struct Opened<F> {
    pub(crate) file: F,
    pub(crate) header: SegmentHeader,
    pub(crate) name: String,
}

/// The result of the read-only scan, from which the log is repaired.
struct Found<F> {
    /// The segment to which the next frame is written.
    current: Opened<F>,
    tail: Tail,
    segments: VecDeque<Segment>,
    /// The segments after `current` in ascending order, each with whether it has frames to erase.
    later: Vec<(Opened<F>, bool)>,
    /// The end of the last stale frame header in `current`, after the truncation point.
    stale_end: u64,
    claimed: Lsn,
    kept_from: Lsn,
    /// The LSN of the next record.
    expected: Lsn,
}

/// The read-only phase of recovery.
struct Recovery<'d, D: Disk> {
    disk: &'d D,
    options: WalOptions,
    extent: Extent,
    report: RecoveryReport,
}

impl<D: Disk> Recovery<'_, D> {
    /// Scans the segments in order and replays their records, until the log ends.
    fn read(
        &mut self,
        sequences: &[u64],
        replay: &mut impl FnMut(Record),
    ) -> Result<Found<D::File>, StorageError> {
        self.refuse_gaps(sequences)?;
        let mut opened = Vec::with_capacity(sequences.len());
        for &sequence in sequences {
            opened.push(self.open(sequence)?);
        }
        // A log that still has segment 1 starts at LSN 1. Otherwise its first frame gives the start.
        let mut tail = Tail::new((sequences[0] == 1).then_some(Lsn(1)));
        let mut segments = VecDeque::new();
        let mut later = opened.into_iter();
        let mut current = later.next().expect("there is a segment");
        loop {
            let end = self.scan(&current, &mut tail, replay)?;
            segments.push_back(Segment { sequence: current.header.sequence, last: tail.last() });
            if later.len() == 0 {
                return self.decide(current, end, tail, segments, Vec::new());
            }
            let next = &later.as_slice()[0];
            if !self.continues_log(next, tail.expected)? {
                return self.decide(current, end, tail, segments, later.collect());
            }
            current = later.next().expect("a later segment exists");
            tail.enter_segment();
        }
    }

    /// Reports damage if a segment is missing between others or at the recorded end of the log.
    fn refuse_gaps(&self, sequences: &[u64]) -> Result<(), StorageError> {
        if sequences.last().is_some_and(|last| *last < self.extent.sequence) {
            let missing = self.disk.describe(&segment_name(self.extent.sequence));
            return Err(StorageError::damaged(missing, 0, "the file is missing"));
        }
        for pair in sequences.windows(2) {
            if pair[1] != pair[0] + 1 {
                let missing = segment_name(pair[0] + 1);
                return Err(StorageError::damaged(self.disk.describe(&missing), 0, "the file is missing"));
            }
        }
        Ok(())
    }

    /// Opens a segment and verifies its header.
    fn open(&self, sequence: u64) -> Result<Opened<D::File>, StorageError> {
        let name = segment_name(sequence);
        let described = self.disk.describe(&name);
        let file = self.disk.open(&name).map_err(|e| StorageError::io("open", described.clone(), e))?;
        let mut sector = [0; SECTOR_BYTES];
        let read =
            read_full(&file, 0, &mut sector).map_err(|e| StorageError::io("read", described.clone(), e))?;
        match SegmentHeader::decode(&sector[..read]) {
            Ok(header) if header.sequence == sequence => Ok(Opened { file, header, name: described }),
            Ok(header) => {
                let what = format!("its header belongs to log segment {:x}", header.sequence);
                Err(StorageError::damaged(described, 0, what))
            }
            Err(SegmentHeaderError::Damaged) => {
                Err(StorageError::damaged(described, 0, "the segment's header is corrupt"))
            }
            Err(SegmentHeaderError::Version(found)) => {
                Err(StorageError::Version { file: described, found, supported: FORMAT_VERSION })
            }
        }
    }

    fn scan(
        &mut self,
        segment: &Opened<D::File>,
        tail: &mut Tail,
        replay: &mut impl FnMut(Record),
    ) -> Result<End, StorageError> {
        let report = &mut self.report;
        scan_segment(segment, tail, &mut |record| {
            report.records += 1;
            replay(record);
        })
        .map_err(|e| StorageError::io("read", segment.name.clone(), e))
    }

    /// Whether the segment's first frame continues the log.
    fn continues_log(&self, next: &Opened<D::File>, expected: Option<Lsn>) -> Result<bool, StorageError> {
        let mut sector = [0; SECTOR_BYTES];
        let read = read_full(&next.file, SECTOR_BYTES as u64, &mut sector)
            .map_err(|e| StorageError::io("read", next.name.clone(), e))?;
        let header = crate::layout::FrameHeader::decode(&sector[..read], next.header.salt);
        Ok(header.is_some_and(|h| Some(h.first) == expected && h.offset == SECTOR_BYTES as u64))
    }

    fn find_headers(&self, segment: &Opened<D::File>, from: u64) -> Result<LaterHeaders, StorageError> {
        find_headers(segment, from).map_err(|e| StorageError::io("read", segment.name.clone(), e))
    }

    /// Segment files never shrink, so one that is shorter than it was has been truncated.
    fn refuse_truncation(
        &self,
        current: &Opened<D::File>,
        end: End,
        later: &[Opened<D::File>],
    ) -> Result<(), StorageError> {
        let len = |segment: &Opened<D::File>| {
            segment.file.len().map_err(|e| StorageError::io("read the length of", segment.name.clone(), e))
        };
        let recorded = later.iter().chain([current]).find(|s| s.header.sequence == self.extent.sequence);
        let (segment, expected) = match (recorded, end, later.first()) {
            (Some(segment), ..) => (segment, self.extent.file_bytes),
            // The first release recorded no extent, but it preallocated its segments.
            (None, End::Short, _) if self.extent == Extent::default() => {
                (current, self.options.segment_bytes)
            }
            (None, End::File, Some(next)) if self.extent == Extent::default() => {
                (current, len(next)?.min(self.options.segment_bytes))
            }
            _ => return Ok(()),
        };
        let found = len(segment)?;
        if found < expected {
            let what = format!("the file was truncated from {expected} bytes");
            return Err(StorageError::damaged(segment.name.clone(), found, what));
        }
        Ok(())
    }

    /// Decides whether the scan, which stopped in `current`, found a torn tail or corruption.
    fn decide(
        &mut self,
        current: Opened<D::File>,
        end: End,
        mut tail: Tail,
        segments: VecDeque<Segment>,
        later: Vec<Opened<D::File>>,
    ) -> Result<Found<D::File>, StorageError> {
        self.refuse_truncation(&current, end, &later)?;
        if self.extent.sequence == current.header.sequence {
            tail.unproven_from = tail.unproven_from.max(self.extent.synced_bytes.min(tail.offset));
        }
        let after = self.find_headers(&current, tail.offset)?;
        let mut known_durable = after.durable.max(self.options.durable_at_least).max(self.extent.durable);
        let mut later_seen = Vec::with_capacity(later.len());
        for segment in later {
            let seen = self.find_headers(&segment, SECTOR_BYTES as u64)?;
            known_durable = known_durable.max(seen.durable);
            later_seen.push((segment, seen.end > 0));
        }
        // Segments are dropped only after a durable frame says so, so the oldest remaining one must start
        // with a valid frame.
        let Some(expected) = tail.expected else {
            let what = "the oldest segment's first frame can't be read";
            return Err(StorageError::damaged(current.name, tail.offset, what));
        };
        if known_durable >= expected && !planted(Plant::DamageTakenForTornTail) {
            return Err(StorageError::Damaged(Box::new(Damage {
                file: current.name,
                offset: tail.offset,
                lost: Some((expected, known_durable)),
                what: end.to_string(),
            })));
        }
        let first = tail.first.unwrap_or(expected);
        if first > tail.kept_from.max(Lsn(1)) {
            let what = format!("files before it are missing: records from {} on are needed", tail.kept_from);
            return Err(StorageError::damaged(current.name, 0, what));
        }
        self.report.first = first;
        self.report.last = tail.last();
        self.report.cut_bytes = after.end.saturating_sub(tail.offset);
        Ok(Found {
            current,
            segments,
            later: later_seen,
            stale_end: after.end,
            claimed: tail.claimed,
            kept_from: tail.kept_from.max(Lsn(1)),
            expected,
            tail,
        })
    }
}

/// Makes the recovered records durable, erases the torn tail and opens the log for writing.
fn repair<D: Disk>(
    disk: D,
    options: WalOptions,
    found: Found<D::File>,
    mut spares: Spares,
    report: RecoveryReport,
) -> Result<Recovered<D>, StorageError> {
    let Found { current, tail, segments, later, stale_end, claimed, kept_from, expected } = found;
    let failed = |operation, name: &str| {
        let name = name.to_owned();
        move |e: io::Error| StorageError::io(operation, name, e)
    };
    let SegmentHeader { sequence, salt } = current.header;
    erase_later(&disk, later, &mut spares)?;
    let first_page = tail.unproven_from - tail.unproven_from % disk.page_bytes() as u64;
    if first_page < tail.offset {
        double_write::begin(&disk, &current.file, sequence, first_page, tail.offset)?;
    }
    fill(&current.file, tail.offset, stale_end).map_err(failed("erase the torn end of", &current.name))?;
    let allocation = Allocation::of(&current.file).map_err(failed("read the length of", &current.name))?;
    let mut wal = Wal::start(Start {
        disk,
        options,
        current: Current { file: current.file, sequence, salt, offset: tail.offset, allocation },
        records_end: tail.records_end,
        segments,
        spares,
        last: tail.last(),
        claimed,
        kept_from,
    });
    assert_eq!(wal.written().next(), expected, "the log resumes where the scan ended");
    wal.pad_last_page()?;
    double_write::finish(&wal.disk)?;
    wal.write_extent()?;
    wal.note_durable()?;
    wal.sync()?;
    Ok(Recovered { appender: Appender::new(expected, options.frame_bytes_max), wal, report })
}

/// Removes the segments after the truncation point, newest first so that a crash leaves no gap. One without
/// frames is kept as a spare.
fn erase_later<D: Disk>(
    disk: &D,
    later: Vec<(Opened<D::File>, bool)>,
    spares: &mut Spares,
) -> Result<(), StorageError> {
    for (segment, has_frames) in later.into_iter().rev() {
        let name = segment_name(segment.header.sequence);
        if has_frames {
            disk.remove(&name).map_err(|e| StorageError::io("remove", segment.name, e))?;
        } else {
            spares.recycle(disk, &name)?;
        }
        sync_directory(disk)?;
    }
    Ok(())
}
