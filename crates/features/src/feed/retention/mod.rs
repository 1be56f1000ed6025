//! Keeps the segments that leave a feed's memory on disk, while a named consumer has yet to read them (`docs/decisions/0088`).
//!
//! Every replica writes the segments that its own log trims. They are not replicated state, so a node has a hole wherever it received a
//! snapshot, and nothing from before it got its replica. The leader fills such holes in its [`index`] from what other nodes list, and
//! fetches those segments when a consumer needs them.
//!
//! ```text
//! the leader's memory                              [ 9  10  11 ]
//! its files                                [ 7  8 ]
//! another node's files    [ 3  4  5  6  7  8 ]
//! a named consumer              ^ reads 4 to 6 from that node, 7 and 8 from the leader's files, and then from memory
//! ```
//! Invariant: a consumer gets records from disk only if an unbroken chain of tags leads from them to the leader's log. Whatever is
//! lost, damaged or deleted therefore ends in `FEEDGAP`, and never in other changes.

mod files;
mod index;
mod loads;
mod needs;
mod repair;
mod searches;

use bytes::Bytes;
use files::Files;
use index::Location;
pub(super) use index::{Anchor, Index};
use keypact_catalog::{Feature, KeyspaceId, Table};
use keypact_data::internal::feed::{Point, SegmentHeader};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::api::feed_files::{FeedFileEvent, FeedFileRequest};
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::notices::TrimmedSegments;
use keypact_support::sorted::{SortedMap, SortedSet};
use loads::{Load, Loads, Requester};
use needs::Needs;
use repair::Repair;
use searches::Searches;

use super::consumers::FeedReader;
use super::link::Link;
use super::message::{Answer, Message};
use super::{SECOND_NS, tag};

/// The period at which files that no consumer needs are deleted.
const TICK_NS: u64 = SECOND_NS / 2;
/// While half of this waits for the disk, writes wait too. At all of it, further segments are dropped.
const QUEUED_BYTES_MAX: u64 = 256 << 20;
/// What is trimmed at once counts at most this much there. One large record, or the feed of a retired group, does not show a slow disk.
const BURST_BYTES_MAX: u64 = 16 << 20;
/// After a failed write, segments are dropped for this long.
const FAILURE_PAUSE_NS: u64 = SECOND_NS;
const WARNING_PAUSE_NS: u64 = 60 * SECOND_NS;
/// About the memory that a segment in a file takes in the index and in the driver.
const INDEXED_BYTES: u64 = 256;
/// A node lists at most this many segments in one answer.
const LISTED_MAX: usize = 2_048;

/// What a node keeps on disk for the named readers of change feeds.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RetentionReport {
    /// The size of the changes in its files.
    pub disk_bytes: u64,
    /// What it has read from those files since its start, for its own readers and for other nodes.
    pub read_bytes: u64,
    /// What it has fetched from other nodes' files.
    pub fetched_bytes: u64,
}

/// The records of segments, by the position at which each ends.
pub(super) type Loaded = SortedMap<u64, Bytes>;

#[derive(Default)]
pub(super) struct Retention {
    indexes: SortedMap<GroupId, Index>,
    needs: Needs,
    files: Files,
    searches: Searches,
    loads: Loads,
    repair: Option<Repair>,
    /// The tags of the questions whose loads have ended, each with the segments. A failed load has none.
    finished: Vec<(u64, Loaded)>,
    /// The files with values of an excluded keyspace whose deletion is not confirmed yet.
    purging: SortedSet<u64>,
    failed_until_ns: u64,
    quiet_until_ns: u64,
    report: RetentionReport,
}

fn is_excluded(cx: &Services<'_>, keyspace: KeyspaceId) -> bool {
    let region = cx.options().location.region();
    cx.catalog().keyspace(keyspace).is_some_and(|keyspace| !keyspace.policy.geography().allows(region))
}

/// Writing and deleting.
impl Retention {
    pub(super) fn report(&self) -> RetentionReport {
        RetentionReport { disk_bytes: self.files.bytes(), ..self.report }
    }

    pub(super) fn observe(&mut self, surveyed: &[FeedReader], now_ns: u64) {
        self.needs.observe(surveyed, now_ns);
    }

    fn is_wanted(&self, cx: &Services<'_>) -> bool {
        let has_consumers =
            cx.catalog().tables().rows(Table::FeedReaders).next().is_some() || !self.files.is_empty();
        has_consumers && cx.options().feed_disk_bytes > 0 && cx.catalog().supports(Feature::FeedRetention)
    }

    /// Writes the trimmed segments that a consumer needs, including the very latest of `group`.
    pub(super) fn collect(&mut self, cx: &mut Services<'_>, group: Option<GroupId>) {
        let trimmed = cx.take_trimmed_segments(group);
        self.store(cx, trimmed);
    }

    /// A replica may be behind its leader, and still have segments in memory that the leader looks for. It writes those now.
    fn collect_through(&mut self, cx: &mut Services<'_>, log: GroupId, anchor: Anchor) {
        self.collect(cx, Some(log));
        let Some((partition, group)) = cx.partition(log).zip(cx.catalog().group(log)) else { return };
        let Anchor::End(end, _) = anchor else { return };
        if partition.feed().log().is_some_and(|log| log.first().position < end) {
            let keyspace = group.keyspace;
            let mut segments = partition.feed().segments();
            segments.retain(|segment| segment.header.end.position <= end);
            self.store(cx, vec![TrimmedSegments { keyspace, log, segments }]);
        }
    }

    fn store(&mut self, cx: &mut Services<'_>, trimmed: Vec<TrimmedSegments>) {
        if trimmed.is_empty() || !self.is_wanted(cx) {
            return;
        }
        self.needs.refresh(cx);
        let mut burst_bytes_left = BURST_BYTES_MAX;
        let is_behind = self.files.queued_bytes() >= QUEUED_BYTES_MAX || cx.now_ns() < self.failed_until_ns;
        for TrimmedSegments { keyspace, log, segments } in trimmed {
            let position = if is_excluded(cx, keyspace) { u64::MAX } else { self.needs.position(cx, log) };
            for segment in segments.into_iter().filter(|segment| segment.header.end.position >= position) {
                let index = self.indexes.entry(log).or_default();
                if is_behind {
                    self.warn(cx, "the disk does not keep up".to_owned());
                } else if index.find_local(segment.header.end.into()).is_none() {
                    let queued_bytes = segment.header.len_bytes().min(burst_bytes_left);
                    burst_bytes_left -= queued_bytes;
                    let address = self.files.append(cx, keyspace, log, &segment, queued_bytes);
                    index.insert(segment.header, Location::Local(address));
                }
            }
        }
        self.enforce_limit(cx);
        self.schedule(cx);
    }

    fn warn(&mut self, cx: &mut Services<'_>, reason: String) {
        if cx.now_ns() >= self.quiet_until_ns {
            self.quiet_until_ns = cx.now_ns() + WARNING_PAUSE_NS;
            let message = format!("dropping changes that a named reader of a feed has yet to read: {reason}");
            cx.log(LogLevel::Warn, "feed", None, message);
        }
    }

    fn enforce_limit(&mut self, cx: &mut Services<'_>) {
        let limit_bytes = self.files.limit_bytes(cx);
        if self.files.surplus(limit_bytes).is_some() {
            self.delete_unneeded(cx);
        }
        while let Some(oldest) = self.files.surplus(limit_bytes) {
            self.delete(cx, oldest);
            let reason = match limit_bytes < cx.options().feed_disk_bytes {
                true => "they would take more than half of the free disk space".to_owned(),
                false => format!("they exceed feed_disk_bytes ({limit_bytes})"),
            };
            self.warn(cx, reason);
        }
    }

    fn delete(&mut self, cx: &mut Services<'_>, number: u64) {
        let is_in_file = |location: Location| location.is_in_file(number);
        for (log, (lowest, highest)) in self.files.delete(cx, number).into_iter().flat_map(|file| file.ends) {
            self.indexes.entry(log).and_modify(|index| index.remove_if(lowest..=highest, is_in_file));
        }
    }

    fn delete_unneeded(&mut self, cx: &mut Services<'_>) {
        if !self.needs.refresh(cx) {
            return;
        }
        let is_read = |(log, (_, highest)): (&GroupId, &(u64, u64))| *highest < self.needs.position(cx, *log);
        self.files
            .numbers(|file| file.ends.iter().all(is_read))
            .into_iter()
            .for_each(|it| self.delete(cx, it));
        self.indexes.retain(|log, index| {
            index.remove_if(..self.needs.position(cx, *log), |_| true);
            !index.is_empty()
        });
    }

    /// Deletes the files that have values of a keyspace whose `REGIONS` exclude this node. The purge of the log waits for that.
    pub(super) fn delete_excluded(&mut self, cx: &mut Services<'_>) {
        for number in self.files.numbers(|file| file.keyspace.is_some_and(|id| is_excluded(cx, id))) {
            self.purging.insert(number);
            self.delete(cx, number);
        }
        cx.holds_mut().may_have_excluded_feed = self.files.is_scanning() || !self.purging.is_empty();
    }

    /// Reports its memory, and sets its timer. A node that retains nothing has none.
    fn schedule(&self, cx: &mut Services<'_>) {
        let usage = cx.feature_usage();
        usage.retention_bytes = self.files.block_count() * INDEXED_BYTES + self.loads.bytes();
        usage.is_retention_behind = self.files.queued_bytes() >= QUEUED_BYTES_MAX / 2;
        if !(self.files.is_empty()
            && self.indexes.is_empty()
            && self.searches.is_empty()
            && self.loads.is_empty())
        {
            cx.set_timer_no_later(tag::RETENTION, cx.now_ns() + TICK_NS);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        self.searches.expire(cx.now_ns());
        self.loads.overdue(cx).into_iter().for_each(|id| self.end_load(cx, link, id, |_| None));
        self.delete_unneeded(cx);
        self.enforce_limit(cx);
        self.schedule(cx);
    }

    pub(super) fn on_file_event(&mut self, cx: &mut Services<'_>, link: &mut Link, event: FeedFileEvent) {
        match event {
            FeedFileEvent::Found { files } => {
                self.needs.await_catalog();
                self.files.scan(cx, files);
                self.delete_excluded(cx);
            }
            FeedFileEvent::Scanned { file, labels } => {
                for (log, header, address) in self.files.on_scanned(cx, file, &labels).into_iter().rev() {
                    self.indexes.entry(log).or_default().insert_if_free(header, Location::Local(address));
                }
                self.delete_excluded(cx);
            }
            FeedFileEvent::Appended { file, result } => {
                self.files.on_appended();
                if let Err(reason) = result {
                    self.failed_until_ns = cx.now_ns() + FAILURE_PAUSE_NS;
                    self.warn(cx, format!("a file cannot be written: {reason}"));
                    self.delete(cx, file);
                }
            }
            FeedFileEvent::Read { id, result } => {
                if let Err(reason) = &result
                    && !self.loads.is_for_repair(id)
                {
                    self.warn(cx, format!("a file cannot be read: {reason}"));
                }
                self.end_load(cx, link, id, |_| result.ok());
            }
            FeedFileEvent::Damaged { file } => self.begin_repair(cx, link, file),
            FeedFileEvent::Deleted { file, result: Ok(()) } => {
                if self.purging.remove(&file) {
                    self.delete_excluded(cx);
                }
            }
            FeedFileEvent::Deleted { file, result: Err(reason) } => {
                cx.log(LogLevel::Error, "feed", None, format!("cannot delete feed file {file:x}: {reason}"));
            }
        }
        self.schedule(cx);
    }
}

/// Reading.
impl Retention {
    /// The end of the chain that leads from `position` to the anchor. Otherwise the answer for the consumer, which may have to ask again.
    pub(super) fn locate(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        log: GroupId,
        position: u64,
        anchor: Anchor,
    ) -> Result<Point, Answer> {
        self.collect(cx, Some(log));
        let hole = match self.indexes.get(&log).map_or(Err(anchor), |index| index.chain_end(position, anchor))
        {
            Ok(end) => {
                self.searches.note_success(log);
                return Ok(end);
            }
            Err(_) if self.files.is_scanning() => return Err(Answer::NotYet),
            Err(_) if !self.is_wanted(cx) => return Err(Answer::Trimmed),
            Err(hole) => hole,
        };
        self.needs.refresh(cx);
        if position < self.needs.position(cx, log) {
            return Err(Answer::Trimmed);
        }
        let answer = self.searches.seek(cx, link, log, position, hole);
        self.schedule(cx);
        Err(answer)
    }

    /// The index of a log in which a chain has just been [located](Retention::locate).
    pub(super) fn index(&self, log: GroupId) -> &Index {
        &self.indexes[&log]
    }

    /// Whether a further load may begin.
    pub(super) fn has_capacity(&self) -> bool {
        self.loads.has_capacity()
    }

    /// Begins to load the first of these located segments, and those of the others that the same node has.
    pub(super) fn load(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        tag: u64,
        log: GroupId,
        ends: &[Point],
    ) {
        let entries = ends.iter().filter_map(|end| self.indexes[&log].find((*end).into()));
        let mut segments: Vec<_> = entries.map(|entry| (entry.header.clone(), entry.location)).collect();
        let (_, first) = *segments.first().expect("a question needs segments of its chain");
        segments.retain(|(_, other)| {
            *other == first || matches!((first, other), (Location::Local(_), Location::Local(_)))
        });
        self.begin_load(
            cx,
            link,
            Load { requester: Requester::Question(tag), log, segments, began_ns: cx.now_ns() },
        )
    }

    fn begin_load(&mut self, cx: &mut Services<'_>, link: &mut Link, load: Load) {
        let id = link.next_number(cx);
        let segments = load.segments.iter();
        if let Some(peer) = load.peer() {
            let anchors = segments.map(|(header, _)| header.end.into()).collect();
            link.send(peer, Message::FetchSegments { id, log: load.log, anchors }, Vec::new());
        } else {
            let addresses =
                segments.filter_map(|(_, it)| if let Location::Local(it) = it { Some(*it) } else { None });
            cx.ask_feed_files(FeedFileRequest::Read { id, addresses: addresses.collect() });
        }
        self.loads.begin(id, load);
        self.schedule(cx);
    }

    /// `records` gives the result, or `None` after a failure. The index then forgets where the load has looked, so that other nodes are asked.
    fn end_load(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        id: u64,
        records: impl FnOnce(&Load) -> Option<Vec<Bytes>>,
    ) {
        let is_for_repair = self.loads.is_for_repair(id);
        let Some(load) = self.loads.end(id) else { return };
        let records = records(&load).filter(|records| load.matches(records)).unwrap_or_default();
        let bytes = records.iter().map(|records| records.len() as u64).sum::<u64>();
        *(if load.peer().is_some() {
            &mut self.report.fetched_bytes
        } else {
            &mut self.report.read_bytes
        }) += bytes;
        if let Some(index) = self.indexes.get_mut(&load.log).filter(|_| records.is_empty() && !is_for_repair)
        {
            self.searches.forget(load.log);
            match load.peer() {
                Some(peer) => index.remove_if(.., |location| location == Location::Peer(peer)),
                None => load.segments.iter().for_each(|(header, location)| {
                    index.remove_if(header.end.position..=header.end.position, |found| found == *location)
                }),
            }
        }
        match load.requester {
            Requester::Peer(leader, id) => link.send(leader, Message::Segments { id }, records),
            Requester::Repair => self.continue_repair(cx, link, load, records.into_iter().next()),
            Requester::Question(tag) => {
                let ends = load.segments.iter().map(|(header, _)| header.end.position);
                self.finished.push((tag, ends.zip(records).collect()));
            }
        }
        self.schedule(cx);
    }

    pub(super) fn take_finished(&mut self) -> Vec<(u64, Loaded)> {
        core::mem::take(&mut self.finished)
    }

    /// Takes one of the four messages about segments.
    pub(super) fn receive(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        from: NodeId,
        message: Message,
        payload: Bytes,
    ) {
        match message {
            // The leader asks again.
            Message::ListSegments { log, .. } if self.files.is_scanning() || cx.is_lent(log) => {}
            Message::ListSegments { log, position, anchor } => {
                self.collect_through(cx, log, anchor);
                let find = |anchor| self.indexes.get(&log)?.find_local(anchor).map(|(header, _)| header);
                let earlier = |header: &&SegmentHeader| {
                    find(header.start.into()).filter(|it| it.end.position > position)
                };
                let mut headers = Vec::new();
                core::iter::successors(find(anchor), earlier)
                    .take(LISTED_MAX)
                    .for_each(|it| it.encode(&mut headers));
                link.send(from, Message::SegmentList { log, anchor }, vec![headers.into()]);
            }
            Message::SegmentList { log, anchor } => {
                if self.searches.accept(from, log, anchor, !payload.is_empty(), cx.now_ns()) {
                    let index = self.indexes.entry(log).or_default();
                    let mut rest = &payload[..];
                    while let Some(header) = SegmentHeader::decode(&mut rest) {
                        if index.find(header.end.into()).is_none() {
                            index.insert(header, Location::Peer(from));
                        }
                    }
                }
            }
            Message::FetchSegments { id, log, anchors } => {
                let find = |anchor: &Anchor| self.indexes.get(&log)?.find_local(*anchor);
                let found = anchors
                    .iter()
                    .map(|it| find(it).map(|(header, at)| (header.clone(), Location::Local(at))));
                let requester = Requester::Peer(from, id);
                let began_ns = cx.now_ns();
                let load =
                    found.collect::<Option<_>>().map(|segments| Load { requester, log, segments, began_ns });
                match load.filter(|_| self.has_capacity()) {
                    Some(load) => self.begin_load(cx, link, load),
                    None => link.send(from, Message::Segments { id }, Vec::new()),
                }
            }
            Message::Segments { id } => self.end_load(cx, link, id, |load| load.split(payload)),
            _ => unreachable!("the other messages are not about segments"),
        }
    }
}
