//! A reader's entries and checkpoints.
//!
//! Entries are committed when they arrive, so they are applied at once and synced lazily. After an asynchronous failover, a snapshot can
//! replace entries that are still in the write-ahead log. Each snapshot therefore begins a *lineage*, which its checkpoints and all later
//! records name. Recovery replays only the records of its checkpoint's lineage.

use bytes::{Buf, Bytes};
use keypact_log::{CheckpointMeta, Entry, Kind, Position, Tail};
use keypact_protocol::{Delivery, Lsn};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::wire::Token;

use crate::protocols::adapter::{Effects, StorageRequest, SyncNeed};

pub(super) struct Log {
    pub(super) tail: Tail,
    lineage: u64,
    delivered: u64,
    /// The least and the greatest size of the log at which a checkpoint is due.
    due_bytes: (usize, usize),
    pub(super) state_bytes: u64,
    pub(super) wants_checkpoint: bool,
    is_checkpointing: bool,
    /// The records before this one can go once it is durable.
    release_before: Option<Lsn>,
}

fn decode_meta(meta: &[u8]) -> Option<(CheckpointMeta, u64)> {
    let (meta, mut lineage) = CheckpointMeta::decode_with(meta)?;
    Some((meta, lineage.try_get_u64_le().ok()?))
}

fn encode_meta(position: Position, stamp_ms: u64, lineage: u64) -> Bytes {
    CheckpointMeta { position, stamp_ms }.encode_with(&lineage.to_le_bytes())
}

impl Log {
    pub(super) fn new(config: &NodeConfig, checkpoint: Option<Bytes>) -> Result<Log, String> {
        let (CheckpointMeta { position, stamp_ms }, lineage) = match checkpoint {
            Some(meta) => decode_meta(&meta).ok_or("it is not the checkpoint of a reader")?,
            None => (CheckpointMeta { position: Position::default(), stamp_ms: 0 }, 0),
        };
        Ok(Log {
            tail: Tail::new(position, stamp_ms, config.tail_limit_bytes),
            lineage,
            delivered: position.index,
            due_bytes: (config.checkpoint_after_bytes, config.tail_limit_bytes / 4),
            state_bytes: 0,
            wants_checkpoint: false,
            is_checkpointing: false,
            release_before: None,
        })
    }

    pub(super) fn replay(&mut self, lsn: Lsn, mut record: Bytes) -> Result<(), String> {
        if record.try_get_u64_le().map_err(|error| error.to_string())? != self.lineage || record.is_empty() {
            return Ok(());
        }
        let entry = Entry::take(&mut record).map_err(|error| error.to_string())?;
        if entry.index() > self.tail.base().index {
            if !self.is_next(&entry) {
                return Err(format!("entry {} does not follow entry {}", entry.index(), self.last().index));
            }
            self.tail.append(entry, lsn, None);
        }
        Ok(())
    }

    /// Drops the entries that recovery has applied, and returns the metadata of a checkpoint after them.
    pub(super) fn compact_replayed(&mut self, index: u64) -> Bytes {
        self.tail.compact(index);
        self.delivered = index;
        encode_meta(self.tail.base(), self.tail.base_stamp_ms(), self.lineage)
    }

    pub(super) fn last(&self) -> Token {
        self.tail.last().into()
    }

    pub(super) fn is_next(&self, entry: &Entry) -> bool {
        entry.index() == self.last().index + 1 && entry.term() >= self.last().term
    }

    pub(super) fn append(&mut self, entry: Entry, fx: &mut Effects<'_>) {
        let lsn = self.write(entry.bytes(), fx);
        self.tail.append(entry, lsn, None);
    }

    fn write(&self, entry: &[u8], fx: &mut Effects<'_>) -> Lsn {
        fx.output.last_lsn = fx.io.append(fx.group, &|buffer| {
            buffer.extend_from_slice(&self.lineage.to_le_bytes());
            buffer.extend_from_slice(entry);
        });
        fx.output.last_lsn
    }

    pub(super) fn deliver(&mut self, fx: &mut Effects<'_>) {
        for slot in self.tail.slots_from(self.delivered + 1).expect("only delivered entries are compacted") {
            let header = slot.entry.header();
            let command = if header.kind == Kind::Command { slot.entry.command() } else { Bytes::new() };
            let index = header.index;
            let stamp_ms = header.stamp_ms;
            let seed = header.seed;
            fx.output.deliveries.push_back(Delivery { index, stamp_ms, seed, command, request: None });
        }
        self.delivered = self.last().index;
    }

    pub(super) fn on_durable(&mut self, lsn: Lsn, fx: &mut Effects<'_>) {
        self.tail.durable(lsn);
        let released = self.release_before.take_if(|first| *first <= lsn);
        fx.output.storage.extend(released.map(StorageRequest::DropLogBefore));
    }

    pub(super) fn sync_need(&self) -> SyncNeed {
        if self.release_before.is_some() { SyncNeed::Now } else { SyncNeed::Lazy }
    }

    pub(super) fn checkpoint_due_bytes(&self) -> usize {
        usize::try_from(self.state_bytes).unwrap_or(usize::MAX).min(self.due_bytes.1).max(self.due_bytes.0)
    }

    pub(super) fn is_checkpointing(&self) -> bool {
        self.is_checkpointing
    }

    /// A replica cannot write a checkpoint while it receives a snapshot.
    pub(super) fn compact_if_due(&mut self, may_checkpoint: bool, fx: &mut Effects<'_>) {
        self.tail.assert_invariants();
        if self.is_checkpointing
            || !(self.wants_checkpoint || self.tail.len_bytes() > self.checkpoint_due_bytes())
        {
            return;
        }
        if self.tail.is_empty() {
            self.wants_checkpoint = false;
            self.release(fx);
        } else if may_checkpoint {
            assert!(self.delivered == self.last().index, "a checkpoint ends at the delivered index");
            self.wants_checkpoint = false;
            self.is_checkpointing = true;
            fx.output.checkpoint =
                Some(encode_meta(self.tail.last(), self.tail.next_stamp_ms(0), self.lineage));
        }
    }

    pub(super) fn on_checkpointed(&mut self, meta: &[u8], fx: &mut Effects<'_>) {
        assert!(core::mem::take(&mut self.is_checkpointing), "a checkpoint was requested");
        self.tail.compact(decode_meta(meta).expect("the reader wrote it").0.position.index);
        self.release(fx);
    }

    /// The metadata under which a snapshot is stored.
    pub(super) fn snapshot_meta(&self, Token { term, index }: Token, stamp_ms: u64) -> Bytes {
        encode_meta(Position { term, index }, stamp_ms, self.lineage + 1)
    }

    pub(super) fn on_installed(&mut self, meta: &[u8], fx: &mut Effects<'_>) {
        let (meta, lineage) = decode_meta(meta).expect("the reader wrote it");
        assert!(lineage > self.lineage, "no record of the new lineage exists");
        self.tail.reset(meta.position, meta.stamp_ms);
        self.lineage = lineage;
        self.delivered = meta.position.index;
        self.release(fx);
    }

    /// Releases the records that the checkpoint covers. The empty record finds the end of the log, and causes a sync.
    fn release(&mut self, fx: &mut Effects<'_>) {
        let end = self.write(&[], fx);
        self.release_before = Some(self.tail.slot(self.tail.base().index + 1).map_or(end, |first| first.lsn));
    }
}
