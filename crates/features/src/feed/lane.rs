//! What one call knows of one log: the consumer's progress, and the records that follow it.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_data::internal::feed::{self, Point, Record};
use keypact_protocol::GroupId;
use keypact_support::sorted::SortedMap;

use super::cursor::Progress;
use super::message::{Place, Window};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LanePhase {
    /// A target of the handoff with this index, which the consumer has yet to pass.
    Waiting(usize),
    Active,
    /// A retired source that the consumer has finished.
    Finished,
}

/// What a leader has said of a share that is not among the fetched records.
pub(super) enum Lookup {
    Found(Record),
    Undecided,
    Absent,
}

pub(super) struct Lane {
    pub(super) group: GroupId,
    /// An index into the merge's keyspaces.
    pub(super) keyspace: usize,
    pub(super) state: LanePhase,
    /// Whether the group still served its keyspace when the call looked at the catalog.
    pub(super) is_current: bool,
    pub(super) progress: Progress,
    /// The fences at which it is a source, with their positions once those are known.
    pub(super) fences: Vec<(u64, Option<u64>)>,
    /// The records before this precede the consumer's start.
    pub(super) skip_to: u64,
    /// The end of the log at the last answer.
    pub(super) end: Option<u64>,
    /// The end of the log at the first answer that covers all its keys.
    pub(super) goal: Option<u64>,
    /// See [`Window::time_ms`]. It is from the last answer.
    pub(super) next_time_ms: Option<u64>,
    /// The log may have grown since the last answer.
    pub(super) is_stale: bool,
    /// Its leader has not answered in time, so the other logs do not wait for it.
    pub(super) is_late: bool,
    /// See [`Lane::drop_log`].
    pub(super) is_dropped: bool,
    /// Its log was dropped, or ends before one of its fences.
    pub(super) is_truncated: bool,
    /// The share that the merge waits for.
    pub(super) wanted: Option<TransactionId>,
    /// Whether an earlier transaction waits for its share in this log, also if that has been asked for.
    pub(super) owes_share: bool,
    pub(super) lookups: SortedMap<TransactionId, Lookup>,
    /// The size of the last read.
    pub(super) read_bytes: usize,
    /// The end of the fetched records, and the furthest point in any answer.
    fetched: u64,
    seen: Point,
    undecoded: Vec<(u64, Bytes)>,
    records: VecDeque<Record>,
    /// The positions of the shares among the records.
    shares: SortedMap<TransactionId, u64>,
}

impl Lane {
    pub(super) fn new(
        group: GroupId,
        keyspace: usize,
        state: LanePhase,
        is_current: bool,
        progress: Progress,
    ) -> Lane {
        Lane {
            group,
            keyspace,
            state,
            is_current,
            fetched: progress.position,
            seen: progress.furthest(),
            progress,
            fences: Vec::new(),
            skip_to: 0,
            end: None,
            goal: None,
            next_time_ms: None,
            is_stale: false,
            is_late: false,
            is_dropped: false,
            is_truncated: false,
            wanted: None,
            owes_share: false,
            lookups: SortedMap::new(),
            read_bytes: 0,
            undecoded: Vec::new(),
            records: VecDeque::new(),
            shares: SortedMap::new(),
        }
    }

    pub(super) fn position(&self) -> u64 {
        self.progress.position
    }

    /// Where the next read starts.
    pub(super) fn place(&self) -> Place {
        Place { position: if self.is_dropped { Place::DROPPED } else { self.fetched }, seen: self.seen }
    }

    /// Whether it has fetched more than the consumer has delivered.
    pub(super) fn has_seen_more(&self) -> bool {
        self.seen.position > self.progress.furthest().position
    }

    /// Starts at a point that the leader has chosen.
    pub(super) fn start_at(&mut self, point: Point) {
        self.progress = Progress::at(point);
        self.fetched = point.position;
        self.seen = point;
    }

    /// Treats a retired log that is no longer kept as empty.
    pub(super) fn drop_log(&mut self) {
        self.end = Some(self.position());
        self.goal = Some(0);
        self.is_dropped = true;
    }

    /// Whether its next record is unknown, although it may have one.
    pub(super) fn is_starved(&self) -> bool {
        self.state == LanePhase::Active
            && self.records.is_empty()
            && self.end.is_none_or(|end| self.fetched < end)
    }

    /// Whether to read more. That begins before the records run out, so that all logs are read in the same round.
    pub(super) fn wants_records(&self) -> bool {
        let is_low = self.fetched - self.position() <= self.read_bytes as u64 / 2;
        self.state == LanePhase::Active
            && self.end.is_none_or(|end| is_low && (self.is_stale || self.fetched < end))
    }

    /// Notes that the log may have grown.
    pub(super) fn mark_stale(&mut self) {
        self.is_stale = !self.is_dropped;
        self.lookups.retain(|_, lookup| !matches!(lookup, Lookup::Undecided));
    }

    fn see(&mut self, end: u64, bytes: &[u8]) {
        if let Some(tag) = feed::last_tag(bytes).filter(|_| end > self.seen.position) {
            self.seen = Point { position: end, tag };
        }
        self.end = self.end.max(Some(end));
    }

    /// Takes the answer to a read. Returns `false` if the log lacks a fence that its successors rest on.
    pub(super) fn add_window(&mut self, window: &Window, pieces: Vec<Bytes>) -> bool {
        let mut position = window.start.position;
        if position > self.fetched {
            self.start_at(window.start);
        }
        for piece in pieces {
            let start = position;
            position += piece.len() as u64;
            self.see(position, &piece);
            self.undecoded.push((start, piece));
        }
        self.fetched = self.fetched.max(position);
        self.end = Some(window.end.max(self.seen.position));
        self.goal = self.goal.or((!(window.is_moving && self.is_current)).then_some(window.end));
        self.next_time_ms = window.time_ms;
        for ((_, known), position) in self.fences.iter_mut().zip(&window.fences) {
            *known = known.or(position.filter(|position| *position <= window.end));
        }
        self.fences.iter().all(|(_, position)| position.is_some())
    }

    /// Takes a share that a leader has found.
    pub(super) fn add_share(&mut self, id: TransactionId, position: u64, bytes: &Bytes) {
        self.see(position + bytes.len() as u64, bytes);
        self.lookups.insert(id, feed::records(bytes, position).next().map_or(Lookup::Absent, Lookup::Found));
    }

    /// The bytes that the merge has yet to look at.
    pub(super) fn backlog_bytes(&self) -> u64 {
        let found =
            self.lookups.values().map(|it| if let Lookup::Found(it) = it { it.end - it.start } else { 0 });
        self.fetched - self.position() + found.sum::<u64>()
    }

    pub(super) fn decode(&mut self) {
        for (start, bytes) in self.undecoded.drain(..) {
            for record in feed::records(&bytes, start).filter(|record| record.start >= self.progress.position)
            {
                self.shares.extend(record.share.as_ref().map(|share| (share.id, record.start)));
                self.records.push_back(record);
            }
        }
    }

    /// The first record that is not delivered.
    #[inline]
    pub(super) fn head(&self) -> Option<&Record> {
        self.records.front()
    }

    pub(super) fn share(&self, id: TransactionId) -> Option<&Record> {
        if let Some(Lookup::Found(record)) = self.lookups.get(&id) {
            return Some(record);
        }
        let start = self.shares.get(&id)?;
        self.records.get(self.records.partition_point(|record| record.start < *start))
    }

    /// Marks the record from `start` to `end` as delivered.
    #[inline]
    pub(super) fn deliver(&mut self, start: u64, end: Point, time_ms: u64) {
        let progress = &mut self.progress;
        if end.position > progress.furthest().position {
            progress.tag = end.tag;
        }
        progress.time_ms = time_ms;
        if start > progress.position {
            progress.ahead.insert(start, end.position);
            return;
        }
        progress.position = end.position;
        while let Some(end) = progress.ahead.remove(&progress.position) {
            progress.position = end;
        }
        self.fetched = self.fetched.max(progress.position);
        while let Some(record) = self.records.pop_front_if(|record| record.start < progress.position) {
            if let Some(share) = record.share {
                self.shares.remove(&share.id);
            }
        }
    }
}
