//! Crash recovery from the checkpoint and the write-ahead log.
//!
//! The log may contain obsolete records: those from before the checkpoint, entries that were later truncated,
//! and entries that contradict the checkpoint because they predate a snapshot. It may also lack entries that
//! the checkpoint includes, because committed entries are delivered before the local copy is durable. An
//! entry is therefore kept only if it belongs to a contiguous sequence that continues from the checkpoint's
//! last entry.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Entry, Kind, Position, Tail};
use keypact_protocol::{Lsn, Recover, RecoveryError};

use super::checkpoint::Checkpoint;
use super::disk::Disk;
use super::distance::{Distances, Extension};
use super::membership::Active;
use super::quiesce::Quiescence;
use super::rng::Rng;
use super::stall::{Allowance, Lag};
use super::{Config, Counters, HardState, Membership, Raft, Record, RoleState};

/// A Raft member during recovery. Pass it each stored record with [`Recover::replay`], then call
/// [`Recover::finish`] to obtain the [`Raft`].
#[derive(Debug)]
pub struct Recovering {
    config: Config,
    seed: u64,
    hard: HardState,
    tail: Tail,
    /// The configuration at the tail's base.
    membership: Membership,
    /// Whether the log replayed so far is consistent with the checkpoint. While it is not, entries after the
    /// checkpoint are ignored.
    agrees: bool,
    /// The highest index in a commit record so far.
    commit: u64,
    /// The LSN of the last replayed record.
    last: Lsn,
}

impl Recovering {
    /// Validates the configuration, and starts from the checkpoint's position and membership.
    pub(super) fn begin(
        config: Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Recovering, RecoveryError> {
        config.validate().map_err(|error| RecoveryError { what: error.what(), lsn: Lsn::ZERO })?;
        let (meta, members) = match checkpoint {
            None => (CheckpointMeta { position: Position::default(), stamp_ms: 0 }, Bytes::new()),
            Some(meta) => CheckpointMeta::decode_with(&meta)
                .ok_or(RecoveryError { what: "invalid Raft checkpoint metadata", lsn: Lsn::ZERO })?,
        };
        // A checkpoint without a configuration predates any membership change.
        let membership = if members.is_empty() {
            Membership::founding(&config.members)
        } else {
            Membership::decode(&members).map_err(|_| RecoveryError {
                what: "an invalid configuration in the checkpoint",
                lsn: Lsn::ZERO,
            })?
        };
        let tail = Tail::new(meta.position, meta.stamp_ms, config.tail_limit_bytes);
        Ok(Recovering {
            config,
            seed,
            hard: HardState::default(),
            tail,
            membership,
            agrees: true,
            commit: 0,
            last: Lsn::ZERO,
        })
    }

    fn clear_tail(&mut self) {
        self.tail.reset(self.tail.base(), self.tail.base_stamp_ms());
    }

    /// Without a checkpoint nothing was compacted, so the log must start at index 1 before it refers to entry
    /// `index`.
    fn require_start(&self, index: u64, lsn: Lsn) -> Result<(), RecoveryError> {
        if index > 0 && self.tail.last().index == 0 {
            return Err(RecoveryError { what: "a compacted log whose checkpoint is missing", lsn });
        }
        Ok(())
    }

    /// Appends a logged entry to the tail, replacing any entries at or after its index. Entries that the
    /// checkpoint covers or contradicts are skipped. Fails on a gap, a decreasing term, an invalid
    /// configuration or a missing checkpoint.
    fn replay_entry(&mut self, lsn: Lsn, entry: Entry) -> Result<(), RecoveryError> {
        let base = self.tail.base();
        let place = Position { index: entry.index(), term: entry.term() };
        if entry.header().kind == Kind::Membership && Membership::decode(&entry.command()).is_err() {
            return Err(RecoveryError { what: "an invalid configuration entry", lsn });
        }
        if place.index <= base.index {
            // This entry truncated everything after its index.
            self.clear_tail();
            self.agrees = place == base || base.index == 0;
            return Ok(());
        }
        self.require_start(place.index - 1, lsn)?;
        let last = self.tail.last();
        if !self.agrees || (place.index > last.index + 1 && self.tail.is_empty()) {
            return Ok(());
        }
        if place.index > last.index + 1 {
            return Err(RecoveryError { what: "an entry that leaves a gap", lsn });
        }
        let before =
            self.tail.term_at(place.index - 1).expect("the previous entry is the base or in the tail");
        if place.term < before {
            if place.index == base.index + 1 {
                // The entry's term predates the checkpoint, so a later record truncates it.
                self.clear_tail();
                return Ok(());
            }
            return Err(RecoveryError { what: "an entry with a lower term than its predecessor", lsn });
        }
        self.tail.append(entry, lsn, None);
        Ok(())
    }

    /// Replays a term and vote, rejecting a lower term or a second vote in one term.
    fn replay_hard(&mut self, lsn: Lsn, hard: HardState) -> Result<(), RecoveryError> {
        if hard.term < self.hard.term {
            return Err(RecoveryError { what: "a term that decreases", lsn });
        }
        let kept = hard.term > self.hard.term
            || self.hard.voted_for.is_none()
            || self.hard.voted_for == hard.voted_for;
        if !kept {
            return Err(RecoveryError { what: "two votes in one term", lsn });
        }
        self.hard = hard;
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

    /// The highest index that the records so far show to be committed.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.commit
    }

    /// Continues as if from a checkpoint at `index`, which must be in the tail, and returns that checkpoint's metadata.
    pub fn compact(&mut self, index: u64) -> Bytes {
        let slots = self.tail.slots_from(self.tail.base().index + 1).into_iter().flatten();
        for entry in slots.map(|slot| &slot.entry).take_while(|entry| entry.index() <= index) {
            if entry.header().kind == Kind::Membership {
                self.membership = Membership::validated(&entry.command());
            }
        }
        self.tail.compact(index);
        let meta = CheckpointMeta { position: self.tail.base(), stamp_ms: self.tail.base_stamp_ms() };
        if self.membership.voters() == 0 {
            meta.encode()
        } else {
            meta.encode_with(&self.membership.encode())
        }
    }
}

impl Recover<Raft> for Recovering {
    fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        if lsn <= self.last {
            return Err(RecoveryError { what: "a log sequence number that does not increase", lsn });
        }
        self.last = lsn;
        match record {
            Record::Entry(entry) => self.replay_entry(lsn, entry),
            Record::HardState(hard) => self.replay_hard(lsn, hard),
            Record::Reset { position, .. } => {
                if position.index > self.tail.base().index {
                    // A snapshot is durable before its reset record is written.
                    return Err(RecoveryError { what: "a snapshot that the checkpoint does not hold", lsn });
                }
                self.clear_tail();
                self.agrees = position == self.tail.base();
                Ok(())
            }
            Record::Commit { index } => {
                self.require_start(index, lsn)?;
                self.commit = self.commit.max(index);
                Ok(())
            }
        }
    }

    fn finish(mut self) -> Raft {
        // An unsynced hard state may have been lost although a checkpoint or entry has its term. Adopting
        // that term without a vote is safe, because votes are sent only once they are durable.
        let term = self.tail.last().term.max(self.tail.base().term);
        if term > self.hard.term {
            self.hard = HardState { term, voted_for: None };
        }
        self.tail.durable(self.last);
        assert!(self.tail.durable_index() == self.tail.last().index, "replayed entries are durable");
        let (base, last_index) = (self.tail.base(), self.tail.last().index);
        let in_tail = self.tail.slots_from(base.index + 1).into_iter().flatten();
        let in_tail = in_tail.filter(|slot| slot.entry.header().kind == Kind::Membership);
        let mut memberships = alloc::vec![(base.index, self.membership)];
        memberships
            .extend(in_tail.map(|slot| (slot.entry.index(), Membership::validated(&slot.entry.command()))));
        assert!(memberships.windows(2).all(|pair| pair[0].0 < pair[1].0), "configurations are in log order");
        let (index, membership) = memberships.last().cloned().expect("the base has a configuration");
        Raft {
            // Without a reset record, the next recovery would ignore the entries appended from now on.
            needs_reset_record: !self.agrees,
            active: Active::new(membership, index, self.config.id, self.config.incarnation),
            memberships,
            rng: Rng::new(self.seed),
            hard: self.hard,
            tail: self.tail,
            disk: Disk::recovered(self.last),
            // A committed entry precedes its commit record in the log, or is in the checkpoint.
            commit: self.commit.clamp(base.index, last_index),
            delivered: base.index,
            state: RoleState::Follower,
            leader: None,
            last_contact_ns: 0,
            timeout_ns: 0,
            election_due_ns: 0,
            incoming: None,
            checkpoint: Checkpoint::of(base.index),
            shared_index: 0,
            leaderless_terms: 0,
            allowance: Allowance::default(),
            distances: Distances::default(),
            extension: Extension::default(),
            lag: Lag::default(),
            quiescence: Quiescence::default(),
            divergence: None,
            commit_stalls: 0,
            counters: Counters::default(),
            config: self.config,
        }
    }
}
