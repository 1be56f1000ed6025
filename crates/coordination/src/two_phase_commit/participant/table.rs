//! The participant's replicated state. It is identical on all replicas that have applied the same records.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, Plant, planted};

use crate::two_phase_commit::message::{Attempt, TransactionId, Work};
use crate::two_phase_commit::record::{ParticipantBody, ParticipantRecord};
use crate::two_phase_commit::wire::{Reader, put_attempt, put_groups, put_length, put_option, put_work};
use crate::two_phase_commit::{Store, TableLimits};

/// A transaction that is logged as prepared and awaits its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepared {
    /// The prepared attempt.
    pub attempt: Attempt,
    /// All participants that write.
    pub writers: Vec<GroupId>,
    /// The locks that it holds, and the operations to execute on commit.
    pub work: Work,
}

impl Prepared {
    /// Whether its operations were executed before the decision was logged; see `Participant::commit_early`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_committed_early(&self) -> bool {
        !self.work.writes()
    }
}

/// How a transaction ended at a participant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// The operations were executed.
    Committed {
        /// The result of [`Store::apply`].
        answer: Bytes,
    },
    /// This attempt and all earlier ones ended without being executed. A later attempt may still commit.
    Aborted,
}

/// A participant's memory of a finished transaction, used to answer duplicates and inquiries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finished {
    /// The latest attempt that finished.
    pub attempt: Attempt,
    /// Whether the attempt committed or aborted.
    pub end: End,
    /// Whether an operator made the decision.
    pub by_hand: bool,
}

/// The result of applying a record to a [`ParticipantTable`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Nothing changed: the record is from a deposed leader or obsolete, or the input was not a record.
    Void,
    /// A new leader's epoch has started.
    Led {
        /// The new epoch.
        epoch: u64,
    },
    /// An attempt was prepared.
    Prepared {
        /// The prepared attempt.
        attempt: Attempt,
    },
    /// A prepared attempt was committed or aborted.
    Finished {
        /// The finished attempt.
        attempt: Attempt,
        /// The store's result if it committed; `None` if it aborted.
        answer: Option<Bytes>,
        /// Whether an operator made the decision.
        by_hand: bool,
    },
    /// An attempt was executed as a one-phase commit.
    Ran {
        /// The executed attempt.
        attempt: Attempt,
        /// The attempt's locks and operations.
        work: Work,
        /// The store's result.
        answer: Bytes,
    },
    /// An attempt and all earlier ones of its transaction were permanently refused.
    Refused {
        /// The latest refused attempt.
        attempt: Attempt,
    },
}

/// The replicated state of a participant: its prepared transactions and a bounded history of finished ones.
///
/// Invariants: if a transaction is both prepared and finished, the finished attempt is an earlier one that
/// aborted. A coordinator's entries in `finished` come after its `forgotten` watermark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParticipantTable {
    limits: TableLimits,
    epoch: u64,
    prepared: BTreeMap<TransactionId, Prepared>,
    finished: BTreeMap<TransactionId, Finished>,
    /// The number of entries in `finished`, for every coordinator that has ever had a transaction here.
    remembered: BTreeMap<GroupId, usize>,
    /// For each coordinator, the newest transaction evicted from `finished`. It and all older ones are
    /// refused.
    forgotten: BTreeMap<GroupId, TransactionId>,
}

impl ParticipantTable {
    /// Creates the table of an empty log.
    ///
    /// # Panics
    /// If a limit is zero.
    #[must_use]
    pub fn new(limits: TableLimits) -> ParticipantTable {
        assert!(limits.finished > 0 && limits.coordinators > 0, "the table's limits are positive");
        ParticipantTable {
            limits,
            epoch: 0,
            prepared: BTreeMap::new(),
            finished: BTreeMap::new(),
            remembered: BTreeMap::new(),
            forgotten: BTreeMap::new(),
        }
    }

    /// The newest epoch in the log; 0 before the first.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The prepared transactions, in order of transaction id.
    pub fn prepared(&self) -> impl Iterator<Item = &Prepared> {
        self.prepared.values()
    }

    /// The prepared attempt of `transaction`, if any.
    #[must_use]
    pub fn prepared_of(&self, transaction: TransactionId) -> Option<&Prepared> {
        self.prepared.get(&transaction)
    }

    /// How `transaction` ended, if it has and is still remembered.
    #[must_use]
    pub fn finished_of(&self, transaction: TransactionId) -> Option<&Finished> {
        self.finished.get(&transaction)
    }

    /// The finished transactions that are still remembered.
    #[doc(hidden)]
    pub fn finished_ids(&self) -> impl Iterator<Item = TransactionId> {
        self.finished.keys().copied()
    }

    /// The number of prepared transactions.
    #[must_use]
    pub fn prepared_len(&self) -> usize {
        self.prepared.len()
    }

    /// Whether `transaction` is no newer than one evicted from its coordinator's history. Such transactions
    /// are refused, because they may already have been executed.
    #[must_use]
    pub fn is_forgotten(&self, transaction: TransactionId) -> bool {
        self.forgotten.get(&transaction.coordinator).is_some_and(|newest| transaction <= *newest)
    }

    /// Whether the table accepts transactions from `coordinator`: it is already known, or the limit on
    /// coordinators has not been reached.
    #[must_use]
    pub fn has_room_for(&self, coordinator: GroupId) -> bool {
        self.remembered.contains_key(&coordinator) || self.remembered.len() < self.limits.coordinators
    }

    /// Whether a `Prepare`, `Once` or `Refuse` record for `attempt` must be ignored.
    fn is_void(&self, attempt: Attempt) -> bool {
        self.is_over(attempt)
            || self.prepared.contains_key(&attempt.transaction)
            || !self.has_room_for(attempt.transaction.coordinator)
    }

    /// Whether `attempt` can no longer be prepared or executed: it or a later attempt aborted, or its
    /// transaction committed or was forgotten.
    #[must_use]
    pub fn is_over(&self, attempt: Attempt) -> bool {
        if planted(Plant::LateCommitAccepted) {
            return false;
        }
        let ended = self.finished.get(&attempt.transaction).is_some_and(|finished| match finished.end {
            End::Committed { .. } => true,
            End::Aborted => attempt.number <= finished.attempt.number,
        });
        ended || self.is_forgotten(attempt.transaction)
    }

    /// Applies the log's next record, and executes committed operations on `store`. Deterministic; O(log
    /// transactions) plus the store's work.
    pub fn apply(&mut self, record: ParticipantRecord, store: &mut impl Store) -> Effect {
        let ParticipantRecord { epoch, body } = record;
        if body == ParticipantBody::Lead {
            if epoch <= self.epoch {
                return Effect::Void;
            }
            self.epoch = epoch;
            debug_assert!(self.counts_are_right(), "the counts match the table");
            return Effect::Led { epoch };
        }
        if epoch != self.epoch {
            // The record's leader was deposed before it committed.
            assert!(epoch < self.epoch, "an epoch starts with a Lead record");
            return Effect::Void;
        }
        match body {
            ParticipantBody::Lead => unreachable!("handled above"),
            ParticipantBody::Prepare { attempt, writers, work } => self.prepare(attempt, writers, work),
            ParticipantBody::Finish { attempt, commit, by_hand } => {
                self.finish(attempt, commit, by_hand, store)
            }
            ParticipantBody::Once { attempt, work } => {
                if let Some(prepared) = self.prepared.get_mut(&attempt.transaction)
                    && prepared.attempt == attempt
                    && !prepared.is_committed_early()
                    && !work.writes()
                {
                    // An early commit. A one-phase commit is logged only if it writes.
                    let work = core::mem::replace(&mut prepared.work, work);
                    return Effect::Ran { attempt, answer: store.apply(&work.operations), work };
                }
                if self.is_void(attempt) {
                    return Effect::Void;
                }
                assert!(
                    !self.is_forgotten(attempt.transaction) || planted(Plant::LateCommitAccepted),
                    "checked above"
                );
                let answer = store.apply(&work.operations);
                self.remember(attempt, End::Committed { answer: answer.clone() }, false);
                Effect::Ran { attempt, work, answer }
            }
            ParticipantBody::Refuse { attempt } => {
                if self.is_void(attempt) {
                    return Effect::Void;
                }
                self.remember(attempt, End::Aborted, false);
                Effect::Refused { attempt }
            }
        }
    }

    /// Applies a `Prepare` record, unless it is obsolete.
    fn prepare(&mut self, attempt: Attempt, writers: Vec<GroupId>, work: Work) -> Effect {
        if self.is_void(attempt) {
            return Effect::Void;
        }
        assert!(work.writes(), "read-only work is never prepared");
        self.remembered.entry(attempt.transaction.coordinator).or_default();
        assert!(self.remembered.len() <= self.limits.coordinators, "coordinators are limited");
        let before = self.prepared.insert(attempt.transaction, Prepared { attempt, writers, work });
        assert!(before.is_none(), "a transaction is prepared once at a time");
        debug_assert!(!self.is_forgotten(attempt.transaction), "it is not forgotten");
        Effect::Prepared { attempt }
    }

    /// Applies a `Finish` record if that attempt is prepared, executing its operations on commit.
    fn finish(&mut self, attempt: Attempt, commit: bool, by_hand: bool, store: &mut impl Store) -> Effect {
        if self.prepared.get(&attempt.transaction).is_none_or(|prepared| prepared.attempt != attempt) {
            return Effect::Void;
        }
        let prepared = self.prepared.remove(&attempt.transaction).expect("the attempt is prepared");
        let answer = commit.then(|| store.apply(&prepared.work.operations));
        assert!(answer.is_some() == commit, "a commit has an answer, an abort has none");
        let end = answer.clone().map_or(End::Aborted, |answer| End::Committed { answer });
        self.remember(attempt, end, by_hand);
        Effect::Finished { attempt, answer, by_hand }
    }

    /// Adds a finished attempt to the history, and evicts its coordinator's oldest entry if that exceeds the
    /// limit.
    fn remember(&mut self, attempt: Attempt, end: End, by_hand: bool) {
        let transaction = attempt.transaction;
        assert!(!self.prepared.contains_key(&transaction), "a finished transaction is not prepared");
        let coordinator = transaction.coordinator;
        let count = self.remembered.entry(coordinator).or_default();
        if self.finished.insert(transaction, Finished { attempt, end, by_hand }).is_none() {
            *count += 1;
        }
        if *count <= self.limits.finished {
            return;
        }
        *count -= 1;
        let first = TransactionId { coordinator, epoch: 0, number: 0 };
        let (oldest, _) = self.finished.range(first..).next().expect("the history is not empty");
        let oldest = *oldest;
        assert!(oldest.coordinator == coordinator, "the coordinator has entries");
        self.finished.remove(&oldest);
        let newest = self.forgotten.entry(coordinator).or_insert(oldest);
        *newest = oldest.max(*newest);
        assert!(*count >= self.limits.finished, "only the excess is evicted");
        assert!(self.is_forgotten(oldest), "an evicted transaction is refused");
        debug_assert!(self.counts_are_right(), "the counts match the table");
    }

    /// Whether `remembered` matches the table's contents. O(table size), so it runs only in debug builds.
    fn counts_are_right(&self) -> bool {
        self.remembered.values().sum::<usize>() == self.finished.len()
            && self.prepared.keys().all(|transaction| self.remembered.contains_key(&transaction.coordinator))
    }

    /// Appends the encoded table to `out`, for a checkpoint. O(table size).
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.epoch.to_le_bytes());
        put_length(self.prepared.len(), out);
        for prepared in self.prepared.values() {
            put_attempt(prepared.attempt, out);
            put_groups(&prepared.writers, out);
            put_work(&prepared.work, out);
        }
        put_length(self.finished.len(), out);
        for finished in self.finished.values() {
            put_attempt(finished.attempt, out);
            let answer = match &finished.end {
                End::Committed { answer } => Some(answer),
                End::Aborted => None,
            };
            put_option(answer, out);
            out.push(u8::from(finished.by_hand));
        }
        put_length(self.forgotten.len(), out);
        for newest in self.forgotten.values() {
            put_attempt(Attempt { transaction: *newest, number: 0 }, out);
        }
    }

    /// Decodes the output of [`ParticipantTable::encode`]. `limits` are not stored, and must be the same as
    /// before.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or inconsistent.
    pub fn decode(bytes: Bytes, limits: TableLimits) -> Result<ParticipantTable, DecodeError> {
        let mut reader = Reader(bytes);
        let mut table = ParticipantTable::new(limits);
        table.epoch = reader.count()?;
        for _ in 0..reader.length(40)? {
            let (attempt, writers, work) = (reader.attempt()?, reader.groups()?, reader.work()?);
            table.remembered.entry(attempt.transaction.coordinator).or_default();
            table.prepared.insert(attempt.transaction, Prepared { attempt, writers, work });
        }
        for _ in 0..reader.length(30)? {
            let attempt = reader.attempt()?;
            let end = reader.option()?.map_or(End::Aborted, |answer| End::Committed { answer });
            let finished = Finished { attempt, end, by_hand: reader.bool()? };
            let open = table.prepared.get(&attempt.transaction);
            if open.is_some_and(|prepared| finished.end != End::Aborted || attempt >= prepared.attempt) {
                return Err(DecodeError::new("an attempt that is prepared or finished"));
            }
            *table.remembered.entry(attempt.transaction.coordinator).or_default() += 1;
            table.finished.insert(attempt.transaction, finished);
        }
        for _ in 0..reader.length(28)? {
            let newest = reader.attempt()?.transaction;
            table.forgotten.insert(newest.coordinator, newest);
        }
        reader.end(table)
    }
}
