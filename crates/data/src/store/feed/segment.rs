//! Segments: runs of whole records, which are the unit in which a log is trimmed.
//!
//! A segment that leaves its log gets a header, so that it can be stored elsewhere and searched without being read.
//!
//! ```text
//! header   start, its tag, end, its tag, time, count, (epoch, position) ..., count, (lowest id, highest id) ...
//! ```

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;

use super::log::{Frontier, Point};
use super::record::{self, put_id, take_id};
use crate::disk::Block;
use crate::integer::{put_number, take_number};

/// The lowest and the highest id of each coordinator among a segment's shares.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct IdRanges(Vec<[TransactionId; 2]>);

impl IdRanges {
    pub(super) fn add(&mut self, id: TransactionId) {
        match self.0.iter_mut().find(|[lowest, _]| lowest.coordinator == id.coordinator) {
            Some([lowest, highest]) => (*lowest, *highest) = (id.min(*lowest), id.max(*highest)),
            None => self.0.push([id, id]),
        }
    }

    pub(super) fn highest(&self) -> impl Iterator<Item = TransactionId> {
        self.0.iter().map(|[_, highest]| *highest)
    }

    pub(super) fn may_have(&self, id: TransactionId) -> bool {
        self.0.iter().any(|[lowest, highest]| (*lowest..=*highest).contains(&id))
    }

    pub(super) fn has_any(&self, frontier: &Frontier) -> bool {
        self.0.iter().any(|[lowest, _]| frontier.contains(*lowest))
    }
}

/// Everything about a segment except its records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The point before its first record.
    pub start: Point,
    /// The point after its last record.
    pub end: Point,
    /// The time of its first record.
    pub time_ms: u64,
    /// The epoch of each fence in it, and the position after that fence.
    pub fences: Vec<(u64, u64)>,
    pub(super) ids: IdRanges,
}

impl SegmentHeader {
    /// The size of its records.
    pub fn len_bytes(&self) -> u64 {
        self.end.position - self.start.position
    }

    /// Whether the segment may have a share of this transaction.
    pub fn may_have_share(&self, id: TransactionId) -> bool {
        self.ids.may_have(id)
    }

    /// Whether the segment has a share of any of these transactions.
    pub fn has_any_share(&self, frontier: &Frontier) -> bool {
        self.ids.has_any(frontier)
    }

    /// Appends the header to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let points = [self.start, self.end].into_iter().flat_map(|point| [point.position, point.tag.into()]);
        let fences = self.fences.iter().flat_map(|(epoch, position)| [*epoch, *position]);
        let numbers = points.chain([self.time_ms, self.fences.len() as u64]).chain(fences);
        numbers.chain([self.ids.0.len() as u64]).for_each(|number| put_number(out, number));
        self.ids.0.iter().flatten().for_each(|id| put_id(out, *id));
    }

    /// Takes a header from the start of `bytes`. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<SegmentHeader> {
        let mut point =
            || Some(Point { position: take_number(bytes)?, tag: take_number(bytes)?.try_into().ok()? });
        let start = point()?;
        let end = point()?;
        let time_ms = take_number(bytes)?;
        let fences = (0..take_number(bytes)?).map(|_| take_number(bytes).zip(take_number(bytes)));
        let fences = fences.collect::<Option<_>>()?;
        let ids = (0..take_number(bytes)?).map(|_| Some([take_id(bytes)?, take_id(bytes)?]));
        let ids = IdRanges(ids.collect::<Option<_>>()?);
        (start.position < end.position).then_some(SegmentHeader { start, end, time_ms, fences, ids })
    }
}

/// A segment outside its log.
#[derive(Clone, Debug)]
pub struct Segment {
    /// Where it belongs.
    pub header: SegmentHeader,
    /// The encoded records.
    pub records: Block,
}

/// The records of one segment, whether it is in a log or not. Its methods take positions at which a record begins or ends.
#[derive(Clone, Copy)]
pub struct SegmentView<'a> {
    pub(super) start: u64,
    pub(super) bytes: &'a [u8],
    /// `None` for a log's open segment, whose bytes must be copied.
    pub(super) shared: Option<&'a Bytes>,
}

impl<'a> SegmentView<'a> {
    /// Views the records that begin at position `start`.
    pub fn new(start: u64, records: &'a Bytes) -> SegmentView<'a> {
        SegmentView { start, bytes: records, shared: Some(records) }
    }

    pub(super) fn bytes_from(self, position: u64) -> &'a [u8] {
        &self.bytes[position.saturating_sub(self.start) as usize..]
    }

    /// The encoded records from a position on, with their own positions.
    pub(super) fn records_from(self, position: u64) -> impl Iterator<Item = (u64, &'a [u8])> {
        let mut at = position.max(self.start);
        record::split(self.bytes_from(position)).map(move |record| {
            at += record.len() as u64;
            (at - record.len() as u64, record)
        })
    }

    pub(super) fn share(self, bytes: &[u8]) -> Bytes {
        self.shared.map_or_else(|| Bytes::copy_from_slice(bytes), |shared| shared.slice_ref(bytes))
    }

    /// The tag of the record that ends at this position.
    pub fn tag_at(self, position: u64) -> Option<u32> {
        record::last_tag(&self.bytes[..(position - self.start) as usize])
    }

    /// Whole records from a position on, until they reach `max_bytes`.
    pub fn read(self, position: u64, max_bytes: usize) -> Bytes {
        let rest = self.bytes_from(position);
        let mut length = if rest.len() <= max_bytes { rest.len() } else { 0 };
        for record in record::split(&rest[length..]) {
            if length >= max_bytes {
                break;
            }
            length += record.len();
        }
        self.share(&rest[..length])
    }

    /// The share of a transaction, and its position, if that is not before `position`.
    pub fn find(self, id: TransactionId, position: u64) -> Option<(u64, Bytes)> {
        let (start, found) = self.records_from(position).find(|(_, it)| record::id_of(it) == Some(id))?;
        Some((start, self.share(found)))
    }

    /// The position after the last share of any of these transactions; 0 if there is none.
    pub fn end_of_shares(self, frontier: &Frontier) -> u64 {
        let is_wanted = |record: &[u8]| record::id_of(record).is_some_and(|id| frontier.contains(id));
        let shares = self.records_from(0).filter(|(_, record)| is_wanted(record));
        shares.last().map_or(0, |(start, record)| start + record.len() as u64)
    }
}
