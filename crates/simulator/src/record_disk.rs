//! The simulated disk of a single protocol: typed records and one checkpoint.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use keypact_protocol::{Lsn, Protocol, Wire};

use crate::{Disk, DiskDamage, Loss, Random};

/// A state machine snapshot with the protocol's metadata. The two are written atomically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The protocol's opaque metadata.
    pub meta: Bytes,
    /// The index of the last command reflected in `state`.
    pub applied: u64,
    /// The encoded state machine.
    pub state: Bytes,
}

/// The source of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The process checkpoints its own state.
    Own,
    /// The process installs a snapshot received from a peer.
    Peer,
}

/// Protocol-specific hooks for simulating lost disks and membership changes.
pub struct Standing<P: Protocol> {
    /// Builds the record that a replacement disk starts with, given the number of losses so far. It is
    /// replayed first, under [`Lsn::ZERO`].
    pub first_record: fn(losses: u64) -> P::Record,
    /// Returns whether the instance has recovered everything that its disk lost.
    pub caught_up: fn(&P) -> bool,
    /// Returns whether the instance is included in the final convergence check.
    pub takes_part: fn(&P) -> bool,
}

impl<P: Protocol> Clone for Standing<P> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P: Protocol> Copy for Standing<P> {}

/// An in-memory [`Disk`] with a log of the protocol's typed records and one checkpoint.
///
/// Records have consecutive LSNs up to [`last`](Self::last), and those up to [`durable`](Self::durable)
/// survive any crash. It can lose unsynced records or the whole disk, but does not model corruption.
pub struct RecordDisk<P: Protocol> {
    records: VecDeque<P::Record>,
    last: Lsn,
    durable: Lsn,
    checkpoint: Option<Checkpoint>,
    /// The checkpoints being written, indexed by [`Origin`]. A crash leaves either the old or the new one.
    writing: [Option<Checkpoint>; 2],
    /// A pending truncation: the records before `.0` are dropped once `.1` is durable.
    drop_before: Option<(Lsn, Lsn)>,
    /// A flag, set by a cluster-wide observer, that allows the next start to find the disk empty.
    losable: Option<Arc<AtomicBool>>,
    losses: u64,
    standing: Option<Standing<P>>,
    /// See [`Standing::first_record`].
    first_record: Option<P::Record>,
}

impl<P: Protocol> Debug for RecordDisk<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordDisk")
            .field("first", &self.first())
            .field("last", &self.last)
            .field("durable", &self.durable)
            .finish_non_exhaustive()
    }
}

impl<P: Protocol> Default for RecordDisk<P> {
    fn default() -> Self {
        RecordDisk {
            records: VecDeque::new(),
            last: Lsn::ZERO,
            durable: Lsn::ZERO,
            checkpoint: None,
            writing: [None, None],
            drop_before: None,
            losable: None,
            losses: 0,
            standing: None,
            first_record: None,
        }
    }
}

/// One in this many eligible starts finds its disk lost.
const LOSS_ONE_IN: u64 = 3;

impl<P: Protocol> RecordDisk<P> {
    /// Creates an empty disk that may lose all its data at a process start, with probability 1/3, while
    /// `flag` is set. The caller must keep losses within the protocol's fault tolerance.
    #[must_use]
    pub fn losable(flag: Arc<AtomicBool>, standing: Option<Standing<P>>) -> RecordDisk<P> {
        RecordDisk { losable: Some(flag), standing, ..RecordDisk::default() }
    }

    /// Returns how many times the disk has lost all its data.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses
    }

    /// Opens the disk for a new incarnation. If a loss is allowed, `seed` decides whether it happens.
    pub(crate) fn open(&mut self, seed: u64) {
        let may_be_lost = self.losable.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed));
        if may_be_lost && seed.is_multiple_of(LOSS_ONE_IN) && self.last > Lsn::ZERO {
            let losable = self.losable.take();
            self.lose();
            self.losable = losable;
        }
    }

    /// Creates an empty disk that supports [`DiskDamage::Lost`], using the hooks in `standing`.
    #[must_use]
    pub fn with_standing(standing: Standing<P>) -> RecordDisk<P> {
        RecordDisk { standing: Some(standing), ..RecordDisk::default() }
    }

    pub(crate) fn standing(&self) -> Option<Standing<P>> {
        self.standing
    }

    /// Erases the disk. The next incarnation starts with [`Standing::first_record`], if there is one.
    pub(crate) fn lose(&mut self) {
        let (standing, losses) = (self.standing, self.losses + 1);
        let first_record = standing.map(|standing| (standing.first_record)(losses));
        *self = RecordDisk { standing, losses, first_record, ..RecordDisk::default() };
    }

    /// Appends `record`, not yet durably, and returns its LSN. The record is encoded and decoded first, to
    /// expose serialization bugs.
    ///
    /// # Panics
    /// If the record's encoding cannot be decoded.
    pub fn append(&mut self, record: P::Record) -> Lsn {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let read = P::Record::decode(Bytes::from(bytes));
        self.records.push_back(read.expect("a record that was written can be read"));
        self.last = self.last.next();
        self.last
    }

    /// Returns the LSN of the last appended record, durable or not.
    #[must_use]
    pub fn last(&self) -> Lsn {
        self.last
    }

    /// Returns the highest LSN that is guaranteed to survive a crash.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Returns the LSN of the oldest retained record, or the next LSN if the log is empty.
    #[must_use]
    pub fn first(&self) -> Lsn {
        Lsn(self.last.0 + 1 - self.records.len() as u64)
    }

    /// Marks all records through `lsn` as durable, and performs a pending truncation that waited for them.
    ///
    /// # Panics
    /// If `lsn` is above [`RecordDisk::last`] or below [`RecordDisk::durable`].
    pub fn synced(&mut self, lsn: Lsn) {
        assert!(lsn >= self.durable, "the durable LSN never decreases");
        assert!(lsn <= self.last, "a synced record was appended");
        self.durable = lsn;
        if let Some((before, once)) = self.drop_before
            && once <= lsn
        {
            self.drop_before = None;
            self.drop_records(before);
        }
    }

    /// Drops the records before `lsn` once all records appended so far are durable, because those may include
    /// their replacements.
    pub fn drop_before(&mut self, lsn: Lsn) {
        if self.last <= self.durable {
            self.drop_records(lsn);
        } else {
            self.drop_before = Some((lsn, self.last));
        }
    }

    fn drop_records(&mut self, before: Lsn) {
        assert!(before <= self.last.next(), "a truncation stays within the log");
        while self.first() < before && !self.records.is_empty() {
            self.records.pop_front();
        }
    }

    /// Returns the retained records with their LSNs, oldest first. After a disk loss,
    /// [`Standing::first_record`] precedes them.
    pub fn records(&self) -> impl Iterator<Item = (Lsn, &P::Record)> {
        let first = self.first();
        let initial = self.first_record.iter().map(|record| (Lsn::ZERO, record));
        initial.chain(
            self.records
                .iter()
                .enumerate()
                .map(move |(offset, record)| (Lsn(first.0 + offset as u64), record)),
        )
    }

    /// Returns the number of retained log records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether the log retains no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the current durable checkpoint, if any.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    /// Starts writing `checkpoint`; [`RecordDisk::checkpoint_written`] completes it. One checkpoint of each
    /// [`Origin`] may be in flight.
    ///
    /// # Panics
    /// If another one of the same origin is being written.
    pub fn write_checkpoint(&mut self, origin: Origin, checkpoint: Checkpoint) {
        let slot = &mut self.writing[origin as usize];
        assert!(slot.is_none(), "one checkpoint of each origin at a time");
        *slot = Some(checkpoint);
    }

    /// Completes the checkpoint write of `origin`, and returns that checkpoint. It becomes the durable one,
    /// unless it is the process's own and a newer one exists.
    ///
    /// # Panics
    /// If no such write is in flight.
    pub fn checkpoint_written(&mut self, origin: Origin) -> Checkpoint {
        let written = self.writing[origin as usize].take().expect("a checkpoint was being written");
        self.keep(origin, &written);
        written
    }

    /// Returns the checkpoint of `origin` that is being written, if any.
    #[must_use]
    pub fn writing(&self, origin: Origin) -> Option<&Checkpoint> {
        self.writing[origin as usize].as_ref()
    }

    /// Abandons the checkpoint write of `origin`, if any. The durable checkpoint is unchanged.
    pub fn discard_checkpoint(&mut self, origin: Origin) {
        self.writing[origin as usize] = None;
    }

    /// Replaces the state in a checkpoint that is being written. Used only by an injected bug.
    pub(crate) fn replace_state(&mut self, origin: Origin, state: Bytes) {
        if let Some(writing) = &mut self.writing[origin as usize] {
            writing.state = state;
        }
    }

    /// Makes `written` the durable checkpoint. A peer's snapshot always wins, since a protocol may need to
    /// roll back; the process's own wins unless it is older.
    fn keep(&mut self, origin: Origin, written: &Checkpoint) {
        let newer = self.checkpoint.as_ref().is_none_or(|kept| kept.applied <= written.applied);
        if newer || origin == Origin::Peer {
            self.checkpoint = Some(written.clone());
        }
    }
}

impl<P: Protocol> Disk for RecordDisk<P> {
    fn damage(&mut self, damage: DiskDamage, _random: &mut Random) -> bool {
        let loses = damage == DiskDamage::Lost && self.standing.is_some();
        if loses {
            self.lose();
        }
        loses
    }

    fn crash(&mut self, loss: Loss, random: &mut Random) {
        let unsynced = self.last.0 - self.durable.0;
        let kept = match loss {
            Loss::Nothing => unsynced,
            Loss::Unsynced => 0,
            // A torn record counts as lost, because its checksum would fail.
            Loss::Part => random.below(unsynced + 1),
        };
        for _ in kept..unsynced {
            self.records.pop_back().expect("unsynced records are never dropped before they are synced");
        }
        // Recovery syncs the surviving records before relying on them.
        self.last = Lsn(self.durable.0 + kept);
        self.durable = self.last;
        // A pending truncation is lost with the process. The next incarnation requests it again.
        self.drop_before = None;
        for origin in [Origin::Own, Origin::Peer] {
            let renamed = loss != Loss::Unsynced && random.chance(500_000);
            if let Some(writing) = self.writing[origin as usize].take()
                && renamed
            {
                self.keep(origin, &writing);
            }
        }
    }
}
