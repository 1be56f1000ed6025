//! A partition's records, addressed by byte position and dropped a segment at a time.
//!
//! Invariant: segments end at the same positions on every replica, so all retain the same records.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_protocol::{Bug, GroupId};

use super::record::{self, Share, put_id, take_id};
use super::segment::{IdRanges, Segment, SegmentHeader, SegmentView};
use crate::disk::{Block, BlockStream};
use crate::integer::{put_number, take_number};

const SEGMENT_BYTES_MAX: u64 = 64 << 10;
/// A small log has about this many segments.
const SEGMENTS_MIN: u64 = 16;
/// Bounds the work of [`Log::earliest_time_from`].
const SEARCHED_SEGMENTS: usize = 16;

/// A position between two records, and the tag of the record before it.
///
/// A tag is a hash of the log entry that made the record. Two histories of a partition therefore agree up to a point that both have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Point {
    /// In bytes since the log began.
    pub position: u64,
    /// 0 matches any tag.
    pub tag: u32,
}

/// Why a log cannot give a point or a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missing {
    /// The records after it were dropped.
    Trimmed,
    /// It belongs to another history.
    Lost,
    /// The [blocks](Log::blocks_between) between these two positions must be pinned first.
    OnDisk(u64, u64),
}

/// For each coordinator, its transactions up to one id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Frontier(BTreeMap<GroupId, TransactionId>);

impl Frontier {
    /// Moves it to include `id`.
    pub fn raise(&mut self, id: TransactionId) {
        let highest = self.0.entry(id.coordinator).or_insert(id);
        *highest = id.max(*highest);
    }

    /// Whether `id` is at most the highest of its coordinator.
    pub fn contains(&self, id: TransactionId) -> bool {
        self.0.get(&id.coordinator).is_some_and(|highest| id <= *highest)
    }

    /// The highest id of each coordinator.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = TransactionId> {
        self.0.values().copied()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.0.len() as u64);
        self.ids().for_each(|id| put_id(out, id));
    }

    fn decode(bytes: &mut &[u8]) -> Option<Frontier> {
        let mut frontier = Frontier::default();
        (0..take_number(bytes)?).try_for_each(|_| take_id(bytes).map(|id| frontier.raise(id)))?;
        Some(frontier)
    }
}

impl Extend<TransactionId> for Frontier {
    fn extend<T: IntoIterator<Item = TransactionId>>(&mut self, ids: T) {
        ids.into_iter().for_each(|id| self.raise(id));
    }
}

/// A segment to which no record is added any more.
#[derive(Clone)]
struct Sealed {
    start: u64,
    end: Point,
    /// The time of its first record.
    time_ms: u64,
    records: Block,
    ids: IdRanges,
}

impl Sealed {
    fn new(start: u64, records: Bytes, ids: IdRanges, stream: &BlockStream) -> Sealed {
        let tag = record::last_tag(&records).expect("the segment has a record");
        let end = Point { position: start + records.len() as u64, tag };
        Sealed { start, end, time_ms: record::time_of(&records), records: stream.add(records), ids }
    }
}

/// The retained records of one group.
#[derive(Default)]
pub struct Log {
    first: Point,
    sealed: VecDeque<Sealed>,
    open_start: u64,
    open: Vec<u8>,
    open_ids: IdRanges,
    /// The epoch of each retained fence of a relocation, and the position after it.
    fences: VecDeque<(u64, u64)>,
    /// The highest epoch of a fence that was dropped.
    dropped_epoch: u64,
    /// Includes every transaction that committed here and whose share is not retained.
    dropped: Frontier,
    /// Includes every transaction that committed here, and all of `dropped`.
    committed: Frontier,
    /// For each participant of a retained share, the position after the last one. Derived from the records.
    participants: BTreeMap<GroupId, u64>,
}

impl Log {
    /// The point before the oldest record.
    pub fn first(&self) -> Point {
        self.first
    }

    /// The position of [`Log::end`].
    #[inline]
    pub fn end_position(&self) -> u64 {
        self.open_start + self.open.len() as u64
    }

    /// The point after the newest record.
    pub fn end(&self) -> Point {
        let sealed = || Some(self.sealed.back()?.end.tag);
        let tag = record::last_tag(&self.open).or_else(sealed).unwrap_or(self.first.tag);
        Point { position: self.end_position(), tag }
    }

    #[inline]
    pub(super) fn len_bytes(&self) -> u64 {
        self.end_position() - self.first.position
    }

    /// Includes every transaction that committed here and whose share is not retained.
    pub fn dropped_transactions(&self) -> &Frontier {
        &self.dropped
    }

    /// Includes every transaction that committed here.
    pub fn committed_transactions(&self) -> &Frontier {
        &self.committed
    }

    /// The index of the segment with this position. The open segment follows the sealed ones.
    fn index_of(&self, position: u64) -> usize {
        self.sealed.partition_point(|it| it.end.position <= position)
    }

    fn ids(&self, index: usize) -> &IdRanges {
        self.sealed.get(index).map_or(&self.open_ids, |it| &it.ids)
    }

    /// Looks at a segment's records, if they are in memory.
    fn view<T>(&self, index: usize, look: impl FnOnce(SegmentView<'_>) -> T) -> Result<T, Missing> {
        let Some(Sealed { start, end, records, .. }) = self.sealed.get(index) else {
            return Ok(look(SegmentView { start: self.open_start, bytes: &self.open, shared: None }));
        };
        let records = records.resident().ok_or(Missing::OnDisk(*start, end.position))?;
        Ok(look(SegmentView::new(*start, &records)))
    }

    /// The sealed segments that have records between two positions.
    pub fn blocks_between(&self, start: u64, end: u64) -> Vec<Block> {
        let segments = self.sealed.range(self.index_of(start)..).take_while(|it| it.start < end);
        segments.map(|it| it.records.clone()).collect()
    }

    /// Shares all sealed segments, which may take long to free.
    pub(super) fn blocks(&self) -> Vec<Block> {
        self.blocks_between(0, u64::MAX)
    }

    /// Lets the segments move to disk that were sealed without a stream for that.
    pub(super) fn move_to(&mut self, stream: &BlockStream) {
        for Sealed { records, .. } in &mut self.sealed {
            *records = stream.add(records.resident().expect("it could not leave memory"));
        }
    }

    /// The tag of the record that ends at a retained position.
    fn tag_at(&self, position: u64) -> Result<Option<u32>, Missing> {
        if position == self.first.position {
            return Ok(Some(self.first.tag));
        }
        let index = self.index_of(position - 1);
        match self.sealed.get(index) {
            Some(Sealed { end, .. }) if end.position == position => Ok(Some(end.tag)),
            _ => self.view(index, |view| view.tag_at(position)),
        }
    }

    /// Checks that the log has all records from `position` on, and the history up to `seen`, which is not before that.
    ///
    /// # Errors
    /// [`Missing`] says why not.
    pub fn check(&self, position: u64, seen: Point) -> Result<(), Missing> {
        if position < self.first.position {
            return Err(Missing::Trimmed);
        }
        if position > seen.position || seen.position > self.end_position() {
            return Err(Missing::Lost);
        }
        let is_known = seen.tag == 0
            || self.tag_at(seen.position)? == Some(seen.tag)
            || Bug::FeedLossUnnoticed.is_planted();
        if is_known { Ok(()) } else { Err(Missing::Lost) }
    }

    /// Whole records from a [checked](Log::check) position on, until they reach `max_bytes` or a segment on disk.
    pub fn read(&self, position: u64, max_bytes: usize) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let mut left = max_bytes;
        for index in self.index_of(position)..=self.sealed.len() {
            let piece = self.view(index, |view| view.read(position, left)).unwrap_or_default();
            if piece.is_empty() {
                break;
            }
            left = left.saturating_sub(piece.len());
            pieces.push(piece);
        }
        pieces
    }

    /// Up to `max_bytes` from a retained position on, cut anywhere. It may block, and returns `None` after a failed read.
    pub(super) fn copy_into(&self, position: u64, max_bytes: u64, out: &mut Vec<u8>) -> Option<()> {
        let end = position.saturating_add(max_bytes);
        let mut copy = |start: u64, records: &[u8]| {
            let [from, to] = [position, end].map(|at| records.len().min(at.saturating_sub(start) as usize));
            out.extend_from_slice(&records[from..to]);
        };
        for segment in self.sealed.range(self.index_of(position)..).take_while(|it| it.start < end) {
            copy(segment.start, &segment.records.read()?);
        }
        copy(self.open_start, &self.open);
        Some(())
    }

    /// The time of the record at a checked position. On disk, it is that of the first record of its segment.
    pub fn time_at(&self, position: u64) -> Option<u64> {
        let index = self.index_of(position);
        self.view(index, |view| view.records_from(position).next().map(|(_, it)| record::time_of(it)))
            .unwrap_or_else(|_| Some(self.sealed[index].time_ms))
    }

    /// The earliest time in the next segments from a checked `position` on. A share has the time of its prepare, so it can be earlier
    /// than the records before it.
    pub fn earliest_time_from(&self, position: u64) -> Option<u64> {
        let earliest = |index| {
            self.view(index, |view| view.records_from(position).map(|(_, it)| record::time_of(it)).min())
                .ok()?
        };
        (self.index_of(position)..=self.sealed.len()).take(SEARCHED_SEGMENTS).filter_map(earliest).min()
    }

    /// The share of a transaction, and its position, if that is not before the checked `position`.
    ///
    /// # Errors
    /// [`Missing::OnDisk`].
    pub fn find(&self, id: TransactionId, position: u64) -> Result<Option<(u64, Bytes)>, Missing> {
        (self.index_of(position)..=self.sealed.len())
            .filter(|index| self.ids(*index).may_have(id))
            .find_map(|index| self.view(index, |view| view.find(id, position)).transpose())
            .transpose()
    }

    /// The position after the last share of any of these transactions; 0 if there is none.
    ///
    /// # Errors
    /// [`Missing::OnDisk`].
    pub fn end_of_shares(&self, frontier: &Frontier) -> Result<u64, Missing> {
        let last = (0..=self.sealed.len()).rfind(|index| self.ids(*index).has_any(frontier));
        last.map_or(Ok(0), |index| self.view(index, |view| view.end_of_shares(frontier)))
    }

    /// The position after the last share that has such a participant; 0 if there is none.
    pub fn end_of_shares_with(&self, is_wanted: impl Fn(&GroupId) -> bool) -> u64 {
        self.participants.iter().filter(|(group, _)| is_wanted(group)).map(|(_, end)| *end).max().unwrap_or(0)
    }

    /// The position after the fence of this epoch, or 0 if it is no longer retained. `None` if the log never had it.
    pub fn fence_position(&self, epoch: u64) -> Option<u64> {
        let found = self.fences.binary_search_by_key(&epoch, |(epoch, _)| *epoch).ok();
        found.map(|index| self.fences[index].1).or((epoch <= self.dropped_epoch).then_some(0))
    }

    /// The position after the last retained fence up to this epoch; 0 if there is none.
    pub fn last_fence_position(&self, epoch: u64) -> u64 {
        self.fences.iter().rfind(|fence| fence.0 <= epoch).map_or(0, |(_, position)| *position)
    }

    /// 0 if it never had a fence.
    fn last_fence_epoch(&self) -> u64 {
        self.fences.back().map_or(self.dropped_epoch, |(epoch, _)| *epoch)
    }

    pub(super) fn note_fence(&mut self, epoch: u64) {
        self.fences.push_back((epoch, self.end_position()));
    }

    /// Adds a record. Returns whether that has sealed a segment, after which the log should be [trimmed](Log::trim).
    #[inline]
    pub(super) fn append(
        &mut self,
        time_ms: u64,
        share: Option<&Share>,
        changes: &[u8],
        tag: u32,
        limit_bytes: u64,
        stream: &BlockStream,
    ) -> bool {
        record::encode(&mut self.open, time_ms, share, changes, tag);
        if let Some(share) = share {
            self.index_share(share, self.end_position());
            self.committed.raise(share.id);
        }
        let is_full = self.open.len() as u64 >= (limit_bytes / SEGMENTS_MIN).min(SEGMENT_BYTES_MAX);
        if is_full {
            self.seal(stream);
        }
        is_full
    }

    /// Adds the whole records that `bytes` begins with, and returns their size.
    pub(super) fn append_encoded(&mut self, bytes: &[u8], is_sealed: bool, stream: &BlockStream) -> usize {
        let mut length = 0;
        for record in record::split(bytes) {
            length += record.len();
            if let Some(share) = record::share_of(record) {
                self.index_share(&share, self.end_position() + length as u64);
            }
        }
        self.open.extend_from_slice(&bytes[..length]);
        if is_sealed && length > 0 {
            self.seal(stream);
        }
        length
    }

    /// `end` is the position after the share, which is in the open segment.
    fn index_share(&mut self, share: &Share, end: u64) {
        self.open_ids.add(share.id);
        self.participants.extend(share.participants.iter().map(|group| (*group, end)));
    }

    fn seal(&mut self, stream: &BlockStream) {
        // A small segment is copied, so that it has no spare capacity and the buffer is used again.
        let bytes = match self.open.len() as u64 <= 2 * SEGMENT_BYTES_MAX {
            true => Bytes::copy_from_slice(&self.open),
            false => core::mem::take(&mut self.open).into_boxed_slice().into(),
        };
        self.open.clear();
        let start = self.open_start;
        self.open_start += bytes.len() as u64;
        self.sealed.push_back(Sealed::new(start, bytes, core::mem::take(&mut self.open_ids), stream));
    }

    /// Gives a header to the segment that begins at `start`.
    fn describe(&self, start: Point, Sealed { end, time_ms, records, ids, .. }: Sealed) -> Segment {
        let is_inside = |(_, position): &(u64, u64)| (start.position + 1..=end.position).contains(position);
        let fences = self.fences.iter().copied().filter(is_inside).collect();
        Segment { header: SegmentHeader { start, end, time_ms, fences, ids }, records }
    }

    /// Adds all of its segments to `out`. They share the records of the sealed ones.
    pub(super) fn copy_segments(&self, out: &mut VecDeque<Segment>) {
        let mut start = self.first;
        let open = (!self.open.is_empty()).then(|| {
            Sealed::new(
                self.open_start,
                self.open.clone().into(),
                self.open_ids.clone(),
                &BlockStream::default(),
            )
        });
        for sealed in self.sealed.iter().cloned().chain(open) {
            let segment = self.describe(start, sealed);
            start = segment.header.end;
            out.push_back(segment);
        }
    }

    /// Moves the segments that are not needed to keep `limit_bytes` to `trimmed`.
    ///
    /// A segment stays until `limit_bytes` follow it, so a reader that keeps up also gets a record larger than the limit.
    pub(super) fn trim(&mut self, limit_bytes: u64, trimmed: &mut VecDeque<Segment>) {
        let end = self.end_position();
        let is_spare = |oldest: &mut Sealed| end - oldest.end.position >= limit_bytes;
        while let Some(oldest) = self.sealed.pop_front_if(is_spare) {
            self.dropped.extend(oldest.ids.highest());
            let segment = self.describe(self.first, oldest);
            self.first = segment.header.end;
            trimmed.push_back(segment);
        }
        self.participants.retain(|_, end| *end > self.first.position);
        while let Some((epoch, _)) = self.fences.pop_front_if(|(_, position)| *position < self.first.position)
        {
            self.dropped_epoch = epoch;
        }
    }

    /// An empty log that begins at `first`. These transactions have committed before that.
    pub(super) fn starting_at(first: Point, committed: Frontier) -> Log {
        Log { first, open_start: first.position, dropped: committed.clone(), committed, ..Log::default() }
    }

    /// An empty log that continues this one after a gap, so that no earlier point is valid.
    pub(super) fn successor(&self, tag: u32, committed: Frontier) -> Log {
        let dropped_epoch = self.last_fence_epoch();
        Log { dropped_epoch, ..Log::starting_at(Point { position: self.end_position() + 1, tag }, committed) }
    }

    /// Each segment, and whether it is sealed.
    pub(super) fn segments(&self) -> impl Iterator<Item = (Block, bool)> {
        let open = Bytes::copy_from_slice(&self.open).into();
        self.sealed.iter().map(|it| (it.records.clone(), true)).chain([(open, false)])
    }

    /// Encodes everything but the records.
    pub(super) fn encode_header(&self, out: &mut Vec<u8>) {
        let numbers =
            [self.first.position, self.first.tag.into(), self.dropped_epoch, self.fences.len() as u64];
        let fences = self.fences.iter().flat_map(|(epoch, position)| [*epoch, *position]);
        numbers.into_iter().chain(fences).for_each(|number| put_number(out, number));
        self.dropped.encode(out);
        self.committed.encode(out);
    }

    /// A log that still lacks its records.
    pub(super) fn decode_header(bytes: &mut &[u8]) -> Option<Log> {
        let first = Point { position: take_number(bytes)?, tag: take_number(bytes)?.try_into().ok()? };
        let dropped_epoch = take_number(bytes)?;
        let fences = (0..take_number(bytes)?).map(|_| take_number(bytes).zip(take_number(bytes)));
        let fences = fences.collect::<Option<_>>()?;
        let dropped = Frontier::decode(bytes)?;
        let committed = Frontier::decode(bytes)?;
        Some(Log {
            first,
            open_start: first.position,
            fences,
            dropped_epoch,
            dropped,
            committed,
            ..Log::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_share_with_a_participant_is_found_in_a_copy_and_forgotten_with_its_segment() {
        let mut log = Log::default();
        let ends = [(1, 7), (2, 8), (3, 7)].map(|(number, other)| {
            let id = TransactionId { coordinator: GroupId(5), epoch: 1, number };
            let share = Share { id, prepared_at: 0, participants: vec![GroupId(5), GroupId(other)] };
            log.append(0, Some(&share), &[], 1, 512, &BlockStream::default());
            log.end_position()
        });
        let mut copy = Log::default();
        for (block, is_sealed) in log.segments() {
            copy.append_encoded(&block.read().unwrap(), is_sealed, &BlockStream::default());
        }
        let found = |log: &Log| [7, 8, 9].map(|id| log.end_of_shares_with(|group| group.0 == id));
        assert_eq!([found(&log), found(&copy)], [[ends[2], ends[1], 0]; 2]);
        (0..2).for_each(|_| _ = log.append(0, None, &[0; 512], 1, 512, &BlockStream::default()));
        log.trim(512, &mut VecDeque::new());
        assert_eq!(found(&log), [0; 3]);
    }

    #[test]
    fn trimmed_segments_lead_up_to_the_log_and_keep_their_fences_and_shares() {
        let mut log = Log::default();
        let mut segments = VecDeque::new();
        let id = |number| TransactionId { coordinator: GroupId(5), epoch: 1, number };
        let mut fences = Vec::new();
        for number in 1..=50 {
            let share = Share { id: id(number), prepared_at: 0, participants: vec![GroupId(5), GroupId(6)] };
            log.append(number, Some(&share), &[], number as u32, 1_024, &BlockStream::default());
            log.trim(100, &mut segments);
            log.note_fence(number);
            fences.push((number, log.end_position()));
        }
        assert_eq!(segments.back().map(|segment| segment.header.end), Some(log.first()));
        log.copy_segments(&mut segments);
        let mut point = Point::default();
        for Segment { header, .. } in &segments {
            assert_eq!(core::mem::replace(&mut point, header.end), header.start);
            let mut bytes = Vec::new();
            header.encode(&mut bytes);
            assert_eq!(SegmentHeader::decode(&mut &bytes[..]).as_ref(), Some(header));
        }
        assert_eq!(point, log.end());
        assert_eq!(segments.iter().flat_map(|it| it.header.fences.clone()).collect::<Vec<_>>(), fences);
        for (number, end) in fences {
            let segment = segments.iter().find(|it| it.header.may_have_share(id(number))).unwrap();
            let records = segment.records.read().unwrap();
            let view = SegmentView::new(segment.header.start.position, &records);
            let (start, record) = view.find(id(number), 0).unwrap();
            assert_eq!((start + record.len() as u64, view.tag_at(end)), (end, Some(number as u32)));
        }
    }
}
