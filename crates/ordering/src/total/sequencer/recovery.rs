//! Recovery from the checkpoint and the write-ahead log.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{Lsn, Recover, RecoveryError, Wire};

use super::log::Log;
use super::record::Meta;
use super::{Config, Counters, Disk, Entry, HardState, Record, Sequencer, SequencerRole, Viewstamp};

/// A [`Sequencer`] member during recovery. Replay its records with [`Recover::replay`], then call
/// [`Recover::finish`].
#[derive(Debug)]
pub struct Recovering {
    config: Config,
    hard: HardState,
    log: Log,
    /// Whether the log replayed so far is consistent with the checkpoint. While it is not, entries after the
    /// checkpoint are skipped.
    agrees: bool,
    last: Lsn,
}

impl Recovering {
    pub(super) fn begin(config: Config, checkpoint: Option<Bytes>) -> Result<Recovering, RecoveryError> {
        let refused = |what| RecoveryError { what, lsn: Lsn::ZERO };
        config.validate().map_err(|error| refused(error.what()))?;
        let meta = match checkpoint {
            None => Meta { at: Viewstamp::ZERO, stamp_ms: 0 },
            Some(meta) => Meta::decode(meta).map_err(|_| refused("invalid checkpoint metadata"))?,
        };
        let log = Log::new(meta.at, meta.stamp_ms);
        Ok(Recovering { config, hard: HardState::default(), log, agrees: true, last: Lsn::ZERO })
    }

    fn replay_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), RecoveryError> {
        let refused = |what| Err(RecoveryError { what, lsn });
        let base = self.log.base();
        if entry.at.position <= base.position {
            // This entry replaced all entries after its position.
            self.log.reset(base, self.log.base_stamp_ms());
            self.agrees = entry.at == base;
            return Ok(());
        }
        let last = self.log.last().position;
        if !self.agrees || (entry.at.position > last + 1 && self.log.is_empty()) {
            return Ok(());
        }
        let Some(before) = self.log.at(entry.at.position - 1) else {
            return refused("a gap between log entries");
        };
        if entry.at.epoch < before.epoch {
            if before == base {
                // The entry's epoch is older than the checkpoint's. Its replacement comes later in the log.
                self.log.reset(base, self.log.base_stamp_ms());
                return Ok(());
            }
            return refused("an entry with a lower epoch than its predecessor");
        }
        if entry.at.position <= last {
            self.log.truncate_from(entry.at.position);
        }
        assert!(self.agrees, "the entry continues the checkpoint");
        self.log.push(entry, lsn, None);
        Ok(())
    }
}

impl Recover<Sequencer> for Recovering {
    fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        if lsn <= self.last {
            return Err(RecoveryError { what: "a log sequence number that does not increase", lsn });
        }
        self.last = lsn;
        match record {
            Record::Entry(entry) => self.replay_entry(lsn, entry),
            Record::HardState(hard) => {
                if hard.epoch < self.hard.epoch {
                    return Err(RecoveryError { what: "an epoch that decreases", lsn });
                }
                self.hard = hard;
                Ok(())
            }
            Record::Reset { at } => {
                // Otherwise the snapshot was never installed, or a later checkpoint replaced it.
                if at == self.log.base() {
                    self.log.reset(at, self.log.base_stamp_ms());
                    self.agrees = true;
                }
                Ok(())
            }
        }
    }

    fn finish(mut self) -> Sequencer {
        self.log.written(self.last);
        let last = self.log.last();
        assert!(self.log.durable() == last.position, "replayed entries are durable");
        if self.hard.epoch < last.epoch {
            // The member's own write order cannot produce this. Assume conservatively that it sequenced that
            // epoch.
            self.hard = HardState { epoch: last.epoch, sequencer: Some(self.config.id) };
        }
        assert!(self.hard.epoch >= self.log.last().epoch, "no entry is from a future epoch");
        let base = self.log.base().position;
        Sequencer {
            config: self.config,
            hard: self.hard,
            log: self.log,
            disk: Disk { durable: self.last, last_append: self.last, hard: self.last, drop_after: None },
            committed: base,
            delivered: base,
            agreed: 0,
            state: SequencerRole::Member,
            incoming: None,
            reading: Vec::new(),
            checkpoint_pending: false,
            compact_wanted: false,
            counters: Counters::default(),
        }
    }
}
