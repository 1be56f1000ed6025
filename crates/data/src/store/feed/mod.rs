//! A partition's change feed: the effects of its latest entries, as commands that repeat them. Needs cluster version 3.
//!
//! The feed is replicated state. Every replica derives the same records while it applies an entry, and snapshots carry them. The way
//! in which an effect is described is therefore part of the log's format. See `docs/decisions/0075-change-feeds.md`.
//!
//! Invariant: the records describe what is stored, not what is visible. A key that has expired stays until a change deletes it.

pub(crate) mod archive;
pub(crate) mod effects;
mod log;
pub(crate) mod rebase;
pub(crate) mod record;
pub(crate) mod scan;
pub(crate) mod section;
mod segment;

use std::collections::{BTreeMap, VecDeque};

use keypact_coordination::two_phase_commit::TransactionId;
use keypact_protocol::GroupId;
use keypact_resp::{Arguments, Value};
use xxhash_rust::xxh3::xxh3_64;

use self::archive::Archives;
pub use self::archive::{export, import};
pub use self::log::{Frontier, Log, Missing, Point};
pub use self::rebase::rebase_clock;
pub(crate) use self::record::Changes;
pub use self::record::{Cause, Change, Operation, Record, Share, changes, last_tag, records};
pub use self::scan::ScanPage;
pub use self::segment::{Segment, SegmentHeader, SegmentView};
use crate::Command;
use crate::arguments::{Reply, argument};
use crate::command::context::Write;
use crate::commands::feed::{BOUNDARY, CONFIGURE};
use crate::commands::{backup, internal, relocation};
use crate::containers::u64_at;
use crate::disk::{Block, BlockStream, BlockUse, SpillArea};
use crate::store::Store;

/// The buffer of the record in progress keeps this capacity.
const BUFFER_BYTES: usize = 64 << 10;

/// The option `FEED`, as of a version of the group's descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Setting {
    /// A setting replaces only one with a lower version.
    pub version: u64,
    /// 0 if the feed is off.
    pub limit_bytes: u64,
}

/// A partition's change feed.
#[derive(Default)]
pub struct Feed {
    setting: Setting,
    /// `None` until the feed is first turned on.
    state: Option<Box<FeedState>>,
    /// Whether the entry in progress is recorded.
    is_recording: bool,
    /// Whether its scripts are separate transactions. Those in a share of a transaction are not.
    has_boundaries: bool,
    /// Of the entry in progress: its index, stamp and seed.
    entry: [u64; 3],
    changes: Changes,
    /// The segments that have left the log, until the replica takes them. They are local to this replica.
    trimmed: VecDeque<Segment>,
    /// Decides whether sealed segments can move to disk.
    stream: BlockStream,
}

#[derive(Default)]
struct FeedState {
    /// Empty while the feed is off.
    log: Log,
    /// For each prepared transaction, the end of the log and the Unix time at its prepare.
    prepared: BTreeMap<TransactionId, (u64, u64)>,
    archives: Archives,
}

impl Feed {
    #[inline]
    fn is_on(&self) -> bool {
        self.setting.limit_bytes > 0
    }

    #[inline]
    fn active(&mut self) -> Option<&mut FeedState> {
        self.state.as_deref_mut().filter(|_| self.setting.limit_bytes > 0)
    }

    /// Never 0.
    #[inline]
    fn tag(&self) -> u32 {
        (xxh3_64(self.entry.map(u64::to_le_bytes).as_flattened()) as u32).max(1)
    }

    fn logs(&self) -> impl Iterator<Item = &Log> {
        self.state.iter().flat_map(|state| state.archives.logs().chain([&state.log]))
    }

    /// Shares all records, which may take long to free.
    pub(crate) fn buffers(&self) -> Vec<Block> {
        self.logs().flat_map(Log::blocks).collect()
    }

    #[inline]
    pub(crate) fn may_be_on_disk(&self) -> bool {
        self.stream.area().is_some()
    }

    pub(crate) fn move_to(&mut self, area: &SpillArea) {
        self.stream = BlockStream::new(Some(area), BlockUse::Feed);
        if let Some(FeedState { log, archives, .. }) = self.state.as_deref_mut() {
            let archived = archives.by_group.values_mut().map(|archive| &mut archive.log);
            archived.chain([log]).for_each(|log| log.move_to(&self.stream));
        }
    }

    /// The last setting that was applied.
    #[inline]
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// The partition's own log, if its feed is on.
    #[inline]
    pub fn log(&self) -> Option<&Log> {
        self.state.as_ref().filter(|_| self.is_on()).map(|state| &state.log)
    }

    /// The time of a share that is prepared but not yet recorded.
    pub fn prepared_time_ms(&self, id: TransactionId) -> Option<u64> {
        self.state.as_ref()?.prepared.get(&id).map(|(_, time_ms)| *time_ms)
    }

    /// The end of [`Feed::log`].
    pub fn point(&self) -> Option<Point> {
        self.log().map(Log::end)
    }

    /// Whether segments have left the feed's log since they were last taken.
    #[inline]
    pub fn has_trimmed_segments(&self) -> bool {
        !self.trimmed.is_empty()
    }

    /// The segments that are still in the feed's log, oldest first.
    pub fn segments(&self) -> VecDeque<Segment> {
        let mut segments = VecDeque::new();
        self.log().into_iter().for_each(|log| log.copy_segments(&mut segments));
        segments
    }

    /// The log of a group that this partition has replaced.
    pub fn archived_log(&self, group: GroupId) -> Option<&Log> {
        self.state.as_ref()?.archives.log(group)
    }

    /// The size of all retained records. A snapshot includes them, but [`crate::Partition::memory_bytes`] does not.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.log.len_bytes() + state.archives.len_bytes())
    }

    /// Takes those segments, oldest first. The owner of a partition with a feed must do so, or they accumulate.
    pub fn take_trimmed_segments(&mut self) -> VecDeque<Segment> {
        core::mem::take(&mut self.trimmed)
    }

    /// Drops the oldest of those segments, except for about a quarter of the feed's size.
    pub fn limit_trimmed_segments(&mut self) {
        let Feed { trimmed, setting, .. } = self;
        let end = trimmed.back().map_or(0, |newest| newest.header.end.position);
        let is_spare = |oldest: &mut Segment| end - oldest.header.end.position > setting.limit_bytes / 4;
        while trimmed.pop_front_if(is_spare).is_some() {}
    }

    /// Lets the feed's sealed segments move to `area`, unless they have one already.
    #[inline]
    pub fn allow_spills(&mut self, area: &SpillArea) {
        if !self.may_be_on_disk() {
            self.move_to(area);
        }
    }
}

impl Store {
    /// Call before each entry.
    #[inline]
    pub(crate) fn begin_recording(&mut self, entry: [u64; 3]) {
        (self.feed.is_recording, self.feed.entry) = (self.feed.is_on(), entry);
    }

    /// Call after each entry.
    #[inline]
    pub(crate) fn end_recording(&mut self) {
        self.end_record();
        self.feed.is_recording = false;
    }

    /// Call before a command. Keys that only move between partitions do not change, and a restore starts the feed again.
    #[inline]
    pub(crate) fn begin_command_record(&mut self, command: &Command) {
        if !self.feed.is_recording {
            return;
        }
        self.end_record();
        self.feed.has_boundaries = matches!(command.id(), internal::EFFECTS | internal::STAGED_EFFECTS);
        match command.id() {
            backup::RESTORE_CLEAR | backup::RESTORE_LOAD => self.restart_feed(),
            relocation::IMPORT | internal::IMPORT | internal::TRIM => {}
            _ => return,
        }
        self.feed.is_recording = false;
    }

    #[inline]
    pub(crate) fn is_recording(&self) -> bool {
        self.feed.is_recording && !self.is_evaluating()
    }

    /// Whether entries are recorded at all.
    #[inline]
    pub(crate) fn has_feed(&self) -> bool {
        self.feed.is_on()
    }

    /// Adds changes to the record in progress. `describe` runs only if there is one.
    #[inline]
    pub(crate) fn record(&mut self, describe: impl FnOnce(&Store, &mut Changes)) {
        if self.is_recording() {
            let mut changes = core::mem::take(&mut self.feed.changes);
            describe(self, &mut changes);
            self.feed.changes = changes;
        }
    }

    /// Attributes the changes that `change` records to `cause`.
    pub(crate) fn with_cause<T>(&mut self, cause: Cause, change: impl FnOnce(&mut Store) -> T) -> T {
        let before = core::mem::replace(&mut self.feed.changes.cause, cause);
        let result = change(self);
        self.feed.changes.cause = before;
        result
    }

    /// Runs a change that its caller describes.
    #[inline]
    pub(crate) fn unrecorded<T>(&mut self, change: impl FnOnce(&mut Store) -> T) -> T {
        let was_recording = core::mem::take(&mut self.feed.is_recording);
        let result = change(self);
        self.feed.is_recording = was_recording;
        result
    }

    fn entry_unix_ms(&self) -> u64 {
        self.feed.entry[1].saturating_sub(self.clock_offset_ms)
    }

    /// Ends the transaction in progress, if it has changed anything.
    #[inline]
    pub(crate) fn end_record(&mut self) {
        if self.feed.changes.count > 0 {
            self.append_record(self.entry_unix_ms(), None);
        }
    }

    fn append_record(&mut self, time_ms: u64, share: Option<&Share>) {
        let tag = self.feed.tag();
        let feed = &mut self.feed;
        if feed.changes.is_too_large || feed.changes.bytes.len() > record::RECORD_BYTES_MAX {
            self.restart_feed();
        } else if let Some(FeedState { log, archives, .. }) = feed.state.as_deref_mut() {
            if log.append(time_ms, share, &feed.changes.bytes, tag, feed.setting.limit_bytes, &feed.stream) {
                log.trim(feed.setting.limit_bytes, &mut feed.trimmed);
            }
            archives.trim(log, feed.setting.limit_bytes, &mut self.garbage);
        }
        let changes = &mut self.feed.changes;
        (changes.count, changes.is_too_large) = (0, false);
        changes.bytes.clear();
        changes.bytes.shrink_to(BUFFER_BYTES);
    }

    /// Includes every transaction that committed here.
    fn committed_transactions(&self) -> Frontier {
        let mut committed = Frontier::default();
        committed.extend(self.transactions.known_ids());
        committed.extend(self.feed.state.iter().flat_map(|state| state.log.committed_transactions().ids()));
        committed
    }

    /// Tells the readers that some changes of this entry cannot be described. A description may have been interrupted.
    pub(crate) fn break_feed(&mut self) {
        if self.has_feed() {
            self.feed.changes = Changes::default();
            self.feed.is_recording = true;
            self.restart_feed();
        }
    }

    /// Drops all records, and makes every cursor invalid.
    fn restart_feed(&mut self) {
        let tag = self.feed.tag();
        let committed = self.committed_transactions();
        self.garbage.add_buffers(self.feed.buffers());
        let log = match &self.feed.state {
            Some(state) => state.log.successor(tag, committed),
            None => Log::starting_at(Point { position: 0, tag }, committed),
        };
        self.feed.state = Some(Box::new(FeedState { log, ..FeedState::default() }));
    }

    /// Notes where a transaction has taken its locks.
    pub(crate) fn record_prepare(&mut self, id: TransactionId) {
        let time_ms = self.entry_unix_ms();
        if let Some(state) = self.feed.active() {
            state.prepared.insert(id, (state.log.end_position(), time_ms));
        }
    }

    pub(crate) fn record_abort(&mut self, id: TransactionId) {
        if let Some(state) = self.feed.active() {
            state.prepared.remove(&id);
        }
    }

    /// Ends the record of a transaction's share. It is kept even without changes, because it orders the transaction's reads.
    pub(crate) fn record_commit(&mut self, id: TransactionId, participants: Vec<GroupId>) {
        let now_ms = self.entry_unix_ms();
        let Some(state) = self.feed.active() else { return };
        // Otherwise it was prepared before the log began.
        let (prepared_at, time_ms) = state.prepared.remove(&id).unwrap_or((0, now_ms));
        match participants.len() {
            0 | 1 => self.end_record(),
            _ => self.append_record(time_ms, Some(&Share { id, prepared_at, participants })),
        }
    }

    /// Marks the point from which a relocation's keys may change elsewhere. The empty record makes the marks count towards the limit.
    pub(crate) fn record_fence(&mut self, epoch: u64) {
        if self.feed.is_on() {
            self.append_record(self.entry_unix_ms(), None);
            self.feed.active().into_iter().for_each(|state| state.log.note_fence(epoch));
        }
    }
}

/// Turns the feed on or off, or changes its size, unless a later version has done so.
pub fn configure(Setting { version, limit_bytes }: Setting) -> Command {
    Command::internal(CONFIGURE, &[[version, limit_bytes].map(u64::to_be_bytes).as_flattened()])
}

pub(crate) fn apply_configure(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let [version, limit_bytes] = [0, 8].map(|offset| u64_at(argument(arguments, 1), offset));
    let store = &mut *write.store;
    if version > store.feed.setting.version {
        let was_on = store.feed.is_on();
        store.feed.setting = Setting { version, limit_bytes };
        if !was_on || !store.feed.is_on() {
            store.restart_feed();
        } else if let Some(FeedState { log, archives, .. }) = store.feed.state.as_deref_mut() {
            store.garbage.add_buffers(log.blocks());
            log.trim(limit_bytes, &mut store.feed.trimmed);
            archives.trim(log, limit_bytes, &mut store.garbage);
        }
    }
    Ok(Value::ok())
}

/// Separates the writes of two scripts that share an entry.
pub(crate) fn boundary() -> Command {
    Command::internal(BOUNDARY, &[])
}

pub(crate) fn apply_boundary(write: &mut Write<'_>, _: &Arguments) -> Reply {
    if write.store.feed.has_boundaries {
        write.store.end_record();
    }
    Ok(Value::ok())
}
