//! This node's feed files: what each holds, and how much disk space they take.
//!
//! The segments of a keyspace's logs are appended to one file at a time, one per block. A file is only ever deleted whole.
//!
//! ```text
//! label   keyspace, group, the segment's header
//! ```

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::KeyspaceId;
use keypact_data::internal::feed::{Segment, SegmentHeader};
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_shared::api::feed_files::{BlockAddress, FeedFileRequest};
use keypact_support::sorted::SortedMap;

const FILE_BYTES_MAX: u64 = 8 << 20;
/// A small limit is divided among about this many files.
const FILES_MIN: u64 = 16;
/// A segment counts at least this much towards the limit, which thereby also bounds the memory of the index.
const CHARGE_BYTES_MIN: u64 = 16 << 10;

#[derive(Default)]
pub(super) struct File {
    /// For each of its logs, the lowest and the highest position at which a segment ends.
    pub(super) ends: SortedMap<GroupId, (u64, u64)>,
    /// `None` if no block of it can be read.
    pub(super) keyspace: Option<KeyspaceId>,
    blocks: usize,
    bytes: u64,
    charged_bytes: u64,
}

#[derive(Default)]
pub(super) struct Files {
    /// By number, which is also by age.
    files: SortedMap<u64, File>,
    /// Those of an earlier process that have yet to be scanned. The last is being scanned.
    unscanned: Vec<u64>,
    /// The file to which each keyspace's segments are appended.
    open: SortedMap<KeyspaceId, u64>,
    next_number: u64,
    block_count: u64,
    bytes: u64,
    charged_bytes: u64,
    /// What each segment that waits to be written counts, and the sum of that.
    queue: VecDeque<u64>,
    queued_bytes: u64,
}

fn encode_label(keyspace: KeyspaceId, log: GroupId, header: &SegmentHeader) -> Bytes {
    let mut label = postcard::to_vec(&(keyspace, log.0)).expect("a vector takes any length");
    header.encode(&mut label);
    label.into()
}

fn decode_label(label: &[u8]) -> Option<(KeyspaceId, GroupId, SegmentHeader)> {
    let ((keyspace, log), mut rest) = postcard::take_from_bytes(label).ok()?;
    Some((keyspace, GroupId(log), SegmentHeader::decode(&mut rest)?))
}

impl Files {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.is_scanning()
    }

    pub(super) fn is_scanning(&self) -> bool {
        !self.unscanned.is_empty()
    }

    /// The size of their segments.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn block_count(&self) -> u64 {
        self.block_count
    }

    pub(super) fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// The configured limit, or else half of the space that the files could take before the disk's reserve.
    pub(super) fn limit_bytes(&self, cx: &Services<'_>) -> u64 {
        let free_bytes =
            cx.resources().disk_headroom_bytes.map_or(u64::MAX, |free| free.midpoint(self.bytes));
        cx.options().feed_disk_bytes.min(free_bytes)
    }

    /// While all together exceed the limit, the oldest file of the keyspace that takes the most.
    pub(super) fn surplus(&self, limit_bytes: u64) -> Option<u64> {
        if self.charged_bytes <= limit_bytes {
            return None;
        }
        let mut usage = SortedMap::new();
        for (number, file) in &self.files {
            usage.entry(file.keyspace).or_insert((0, *number)).0 += file.charged_bytes;
        }
        usage.into_values().max().map(|(_, oldest)| oldest)
    }

    pub(super) fn numbers(&self, is_chosen: impl Fn(&File) -> bool) -> Vec<u64> {
        self.files.iter().filter(|(_, file)| is_chosen(file)).map(|(number, _)| *number).collect()
    }

    /// Begins to scan the files of an earlier process. It takes one at a time, so that writes need not wait for all.
    pub(super) fn scan(&mut self, cx: &mut Services<'_>, numbers: Vec<u64>) {
        self.next_number = numbers.last().map_or(0, |last| last + 1).max(self.next_number);
        self.unscanned = numbers;
        self.scan_next(cx);
    }

    fn scan_next(&self, cx: &mut Services<'_>) {
        if let Some(&file) = self.unscanned.last() {
            cx.ask_feed_files(FeedFileRequest::Scan { file });
        }
    }

    /// Returns the file's segments.
    pub(super) fn on_scanned(
        &mut self,
        cx: &mut Services<'_>,
        number: u64,
        labels: &[Bytes],
    ) -> Vec<(GroupId, SegmentHeader, BlockAddress)> {
        assert_eq!(self.unscanned.pop(), Some(number), "one file is scanned at a time");
        self.scan_next(cx);
        self.files.insert(number, File::default());
        let add = |(keyspace, log, header)| {
            let address = self.add(number, keyspace, log, &header);
            (log, header, address)
        };
        labels.iter().map_while(|label| decode_label(label)).map(add).collect()
    }

    fn add(
        &mut self,
        number: u64,
        keyspace: KeyspaceId,
        log: GroupId,
        header: &SegmentHeader,
    ) -> BlockAddress {
        let file = self.files.entry(number).or_default();
        let end = header.end.position;
        let bytes = header.len_bytes();
        let (lowest, highest) = file.ends.entry(log).or_insert((end, end));
        *lowest = end.min(*lowest);
        *highest = end.max(*highest);
        file.keyspace = Some(keyspace);
        file.blocks += 1;
        file.bytes += bytes;
        file.charged_bytes += bytes.max(CHARGE_BYTES_MIN);
        self.block_count += 1;
        self.bytes += bytes;
        self.charged_bytes += bytes.max(CHARGE_BYTES_MIN);
        (number, file.blocks - 1)
    }

    /// The block can be read at once, because the driver keeps the order of requests. Until it is written, it counts as
    /// `queued_bytes`.
    pub(super) fn append(
        &mut self,
        cx: &mut Services<'_>,
        keyspace: KeyspaceId,
        log: GroupId,
        Segment { header, records }: &Segment,
        queued_bytes: u64,
    ) -> BlockAddress {
        let full_bytes = (self.limit_bytes(cx) / FILES_MIN).min(FILE_BYTES_MAX);
        let has_capacity =
            |number: &u64| self.files.get(number).is_some_and(|it| it.charged_bytes < full_bytes);
        let number = self.open.get(&keyspace).copied().filter(has_capacity).unwrap_or(self.next_number);
        self.open.insert(keyspace, number);
        self.next_number = self.next_number.max(number + 1);
        let address = self.add(number, keyspace, log, header);
        let label = encode_label(keyspace, log, header);
        self.queue.push_back(queued_bytes);
        self.queued_bytes += queued_bytes;
        cx.ask_feed_files(FeedFileRequest::Append { address, label, body: records.clone() });
        address
    }

    pub(super) fn on_appended(&mut self) {
        self.queued_bytes -= self.queue.pop_front().expect("each answer has its request");
    }

    pub(super) fn get(&self, number: u64) -> Option<&File> {
        self.files.get(&number)
    }

    /// Closes a file that is about to be copied. It no longer counts towards the limit, so that its copy displaces no other file.
    pub(super) fn retire(&mut self, number: u64) {
        self.open.retain(|_, open| *open != number);
        if let Some(file) = self.files.get_mut(&number) {
            self.charged_bytes -= core::mem::take(&mut file.charged_bytes);
        }
    }

    /// Returns what the file has held, unless it was deleted before.
    pub(super) fn delete(&mut self, cx: &mut Services<'_>, number: u64) -> Option<File> {
        let file = self.files.remove(&number)?;
        self.open.retain(|_, open| *open != number);
        self.block_count -= file.blocks as u64;
        self.bytes -= file.bytes;
        self.charged_bytes -= file.charged_bytes;
        cx.ask_feed_files(FeedFileRequest::Delete { file: number });
        Some(file)
    }
}
