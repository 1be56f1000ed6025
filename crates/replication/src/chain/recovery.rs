//! Recovery from the checkpoint and the write-ahead log.
//!
//! The log may hold entries from before the checkpoint. It may also hold uncommitted entries beyond the
//! checkpoint that conflict with it, because a snapshot superseded them. These nearly always have an older
//! epoch than the checkpoint's last entry, and are discarded for that reason.
//!
//! The exception, writing entries as index@epoch:
//!
//! 1. n1 syncs and truncates 6@2, in memory only.
//! 2. n1 becomes the only member and restarts, so 6@2 reappears and is committed.
//! 3. n2, which has 6@4 and 7@4 on disk, installs the snapshot that ends at 6@2.
//! 4. n2 restarts, finds 7@4 and keeps it.
//!
//! This is harmless, so installing a snapshot needs no record. Either a write acknowledged since then comes
//! later in n2's log and replaces 7@4, or the outcome of 7@4 was at most reported as uncertain. n2 then
//! compares the entry when it syncs or, as the only member, commits it.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Entry, Position, Tail};
use keypact_protocol::{Lsn, Recover, RecoveryError};

use super::unapplied::Unapplied;
use super::{Chain, Config, Life, Record};

/// A [`Chain`] member during recovery. Replay its records with [`Recover::replay`], then call
/// [`Recover::finish`].
#[derive(Debug)]
pub struct Recovering {
    config: Config,
    seed: u64,
    life: Option<Life>,
    tail: Tail,
    last: Lsn,
}

impl Recovering {
    pub(super) fn begin(
        config: Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Recovering, RecoveryError> {
        config.validate().map_err(|error| RecoveryError { what: error.what(), lsn: Lsn::ZERO })?;
        let meta = match checkpoint {
            None => CheckpointMeta { position: Position::default(), stamp_ms: 0 },
            Some(meta) => CheckpointMeta::decode(&meta)
                .ok_or(RecoveryError { what: "invalid chain checkpoint metadata", lsn: Lsn::ZERO })?,
        };
        let tail = Tail::new(meta.position, meta.stamp_ms, config.tail_limit_bytes);
        assert!(tail.is_empty() && tail.last() == meta.position, "the log continues from the checkpoint");
        Ok(Recovering { config, seed, life: None, tail, last: Lsn::ZERO })
    }

    fn replay_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), RecoveryError> {
        let (base, last) = (self.tail.base(), self.tail.last());
        let index = entry.index();
        if index <= base.index {
            // This entry replaced all entries after its index.
            self.tail.reset(base, self.tail.base_stamp_ms());
            return Ok(());
        }
        if index > last.index + 1 {
            // A gap is expected only after discarded entries that predate the checkpoint. Otherwise the log
            // is corrupt.
            if self.tail.is_empty() {
                return Ok(());
            }
            return Err(RecoveryError { what: "a gap between log entries", lsn });
        }
        let before = self.tail.term_at(index - 1).expect("the previous index is in the log");
        if entry.term() < before {
            if index == base.index + 1 {
                self.tail.reset(base, self.tail.base_stamp_ms());
                return Ok(());
            }
            return Err(RecoveryError { what: "an entry with a lower epoch than its predecessor", lsn });
        }
        self.tail.append(entry, lsn, None);
        assert!(self.tail.last().index == index, "an entry replaces all later ones");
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
    pub fn compact(&mut self, index: u64) -> Bytes {
        self.tail.compact(index);
        let meta = CheckpointMeta { position: self.tail.base(), stamp_ms: self.tail.base_stamp_ms() };
        meta.encode()
    }
}

impl Recover<Chain> for Recovering {
    fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        if lsn <= self.last {
            return Err(RecoveryError { what: "a log sequence number that does not increase", lsn });
        }
        self.last = lsn;
        match record {
            Record::Entry(entry) => self.replay_entry(lsn, entry),
            Record::Life(life) => {
                if self.life.is_some_and(|before| before.copy != life.copy || before.start > life.start) {
                    return Err(RecoveryError { what: "a life record that is out of order or foreign", lsn });
                }
                self.life = Some(life);
                Ok(())
            }
        }
    }

    fn finish(mut self) -> Chain {
        self.tail.durable(self.last);
        let (base, last) = (self.tail.base(), self.tail.last());
        assert!(self.tail.durable_index() == last.index, "replayed entries are durable");
        assert!(base.index <= last.index && base.term <= last.term, "the log continues from the checkpoint");
        // Without a `Life` record, this is a new data directory. Its ID must not be 0, which means unknown.
        let life = match self.life {
            Some(Life { copy, start }) => Life { copy, start: start + 1 },
            None => Life { copy: self.seed.max(1), start: 1 },
        };
        let mut unapplied = Unapplied::new(self.config.keys_of);
        for slot in self.tail.slots_from(base.index + 1).expect("the index is after the base") {
            unapplied.add(slot.entry.index(), &slot.entry.command());
        }
        Chain::recovered(self.config, life, self.tail, unapplied, self.last, self.seed)
    }
}
