//! Recovery from the checkpoint and the write-ahead log.
//!
//! The log may hold entries from before the checkpoint, entries that were later truncated, and entries that
//! conflict with the checkpoint because a snapshot rolled the state back. So an entry is kept only if an
//! unbroken sequence connects it to the checkpoint's last entry.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Entry, Position, Tail};
use keypact_protocol::{Lsn, Plant, Recover, RecoveryError, planted};

use super::epochs::Epochs;
use super::{Config, Counters, Disk, Durability, HardState, LeaderFollower, Record};
use crate::shared::config::Distance;

/// A [`LeaderFollower`] member during recovery. Replay its records with [`Recover::replay`], then call
/// [`Recover::finish`].
#[derive(Debug)]
pub struct Recovering {
    config: Config,
    seed: u64,
    hard: Option<HardState>,
    tail: Tail,
    epochs: Epochs,
    has_checkpoint: bool,
    /// The end of the checkpoint, which is the tail's base unless the host has compacted the tail provisionally.
    checkpoint: Position,
    /// Whether the log replayed so far is consistent with the checkpoint. While it is not, entries after the
    /// checkpoint are skipped.
    agrees: bool,
    last: Lsn,
}

impl Recovering {
    pub(super) fn begin(
        config: Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Recovering, RecoveryError> {
        config.validate().map_err(|error| RecoveryError { what: error.what(), lsn: Lsn::ZERO })?;
        let has_checkpoint = checkpoint.is_some();
        let (meta, epochs) = match checkpoint {
            None => (CheckpointMeta { position: Position::default(), stamp_ms: 0 }, Epochs::default()),
            Some(meta) => CheckpointMeta::decode_with(&meta)
                .and_then(|(meta, epochs)| Some((meta, Epochs::decode(&epochs)?)))
                .ok_or(RecoveryError {
                    what: "invalid leader-follower checkpoint metadata",
                    lsn: Lsn::ZERO,
                })?,
        };
        let tail = Tail::new(meta.position, meta.stamp_ms, config.tail_limit_bytes);
        assert!(tail.is_empty() && tail.last() == meta.position, "the log continues from the checkpoint");
        Ok(Recovering {
            config,
            seed,
            hard: None,
            tail,
            epochs,
            has_checkpoint,
            checkpoint: meta.position,
            agrees: true,
            last: Lsn::ZERO,
        })
    }

    fn clear_tail(&mut self) {
        self.tail.reset(self.tail.base(), self.tail.base_stamp_ms());
    }

    fn replay_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), RecoveryError> {
        let (base, last) = (self.tail.base(), self.tail.last());
        let position = Position { index: entry.index(), term: entry.term() };
        if position.index <= base.index {
            // This entry replaced all entries after its index.
            self.clear_tail();
            self.agrees = position == base || base.index == 0;
            return Ok(());
        }
        if !self.agrees || (position.index > last.index + 1 && self.tail.is_empty()) {
            return Ok(());
        }
        if position.index > last.index + 1 {
            return Err(RecoveryError { what: "a gap between log entries", lsn });
        }
        let before = self.tail.term_at(position.index - 1).expect("the previous index is in the log");
        if position.term < before {
            if position.index == base.index + 1 {
                // The entry's epoch is older than the checkpoint's, so it was truncated before the checkpoint
                // was made. Its replacement comes later in the log.
                self.clear_tail();
                return Ok(());
            }
            return Err(RecoveryError { what: "an entry with a lower epoch than its predecessor", lsn });
        }
        self.tail.append(entry, lsn, None);
        assert!(self.tail.last() == position, "an entry replaces all later ones");
        Ok(())
    }
}

#[doc(hidden)]
impl Recovering {
    /// The entries so far.
    #[must_use]
    pub fn tail(&self) -> &Tail {
        &self.tail
    }

    /// Continues as if from a checkpoint at `index`, which must be in the tail, and returns that checkpoint's metadata.
    /// `is_provisional` means that another recovery of the same log might not do so.
    pub fn compact(&mut self, index: u64, is_provisional: bool) -> Bytes {
        self.epochs = self.epochs.extended(&self.tail, index);
        self.has_checkpoint = true;
        self.tail.compact(index);
        if !is_provisional {
            self.checkpoint = self.tail.base();
        }
        let meta = CheckpointMeta { position: self.tail.base(), stamp_ms: self.tail.base_stamp_ms() };
        meta.encode_with(&self.epochs.encode())
    }
}

impl Recover<LeaderFollower> for Recovering {
    fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        // Records that initialize a data directory, before its log starts, have LSN 0.
        if lsn <= self.last && self.last > Lsn::ZERO {
            return Err(RecoveryError { what: "a log sequence number that does not increase", lsn });
        }
        self.last = lsn;
        match record {
            Record::Entry(entry) => self.replay_entry(lsn, entry),
            Record::HardState(hard) => {
                let before = self.hard.unwrap_or_default();
                if (hard.epoch, hard.led) < (before.epoch, before.led) {
                    return Err(RecoveryError { what: "an epoch that decreases", lsn });
                }
                self.hard = Some(hard);
                Ok(())
            }
            Record::Reset { position } => {
                // Otherwise the snapshot was never installed, or a later checkpoint replaced it.
                if position == self.checkpoint {
                    self.clear_tail();
                    self.agrees = true;
                }
                Ok(())
            }
        }
    }

    fn finish(mut self) -> LeaderFollower {
        self.tail.durable(self.last);
        let (base, last) = (self.tail.base(), self.tail.last());
        assert!(self.tail.durable_index() == last.index, "replayed entries are durable");
        assert!(base.index <= last.index && base.term <= last.term, "the log continues from the checkpoint");
        let first = if self.config.founder { self.config.epoch } else { 0 };
        let mut hard = self.hard.unwrap_or(HardState { epoch: first, led: false });
        if hard.epoch < last.term {
            // The member's own write order cannot produce this. Assume conservatively that it led that epoch.
            hard = HardState { epoch: last.term, led: true };
        }
        if planted(Plant::LeaderRestartsInEpoch) {
            hard.led = false;
        }
        assert!(hard.epoch >= last.term, "no entry is from a future epoch");
        LeaderFollower {
            learners: alloc::vec::Vec::new(),
            hard,
            tail: self.tail,
            disk: Disk { durable: self.last, last_append: self.last, hard: self.last, drop_after: None },
            commit: base.index,
            delivered: base.index,
            leading: None,
            leader: None,
            agreed: 0,
            diverged: false,
            noted: None,
            epochs: self.epochs,
            started_ns: 0,
            fresh_ns: 0,
            missed_ns: 0,
            incoming: None,
            checkpoint_pending: false,
            compact_wanted: false,
            state_bytes: 0,
            durability: Durability::Synced,
            has_checkpoint: self.has_checkpoint,
            provisional: self.checkpoint.index..base.index,
            seed: self.seed,
            token: self.seed,
            counters: Counters::default(),
            distance: Distance::default(),
            config: self.config,
        }
    }
}
