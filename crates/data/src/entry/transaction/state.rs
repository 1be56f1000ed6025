//! The replicated state of two-phase commit: a participant's prepared transactions, or a coordinator's decisions.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::{
    self, Attempt, CoordinatorRecord, CoordinatorTable, Effect, Locks, ParticipantBody, ParticipantRecord,
    ParticipantTable, Prepared, TableLimits, TransactionId,
};
use keypact_protocol::Wire;
use keypact_resp::{Arguments, ErrorReply, Value};

use super::operations;
use super::staged::{self, Staged};
use crate::Command;
use crate::arguments::Reply;
use crate::command::context::Write;
use crate::commands::txn::RECORDS;
use crate::containers::Item;
use crate::entry::MALFORMED;

/// How many outcomes a participant remembers. It decides what records do, so it can never change.
pub const TABLE_LIMITS: TableLimits = TableLimits { finished: 256, coordinators: 64 };

const EXPIRED: ErrorReply = ErrorReply::fixed("STALE", "a key expired after the transaction was evaluated");

/// A record of either role.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Record {
    /// In a partition that holds data.
    Participant(ParticipantRecord),
    /// In the coordinator's partition.
    Coordinator(CoordinatorRecord),
}

impl Record {
    /// About the bytes that it takes in an entry.
    pub fn size_bytes(&self) -> usize {
        64 + self.work().map_or(0, |work| work.size_bytes() + 8 * work.locks.len())
    }

    fn work(&self) -> Option<&two_phase_commit::Work> {
        let Record::Participant(record) = self else { return None };
        match &record.body {
            ParticipantBody::Prepare { work, .. } | ParticipantBody::Once { work, .. } => Some(work),
            _ => None,
        }
    }

    /// The transaction that a participant's record concerns.
    fn transaction(&self) -> Option<TransactionId> {
        let Record::Participant(record) = self else { return None };
        match &record.body {
            ParticipantBody::Prepare { attempt, .. }
            | ParticipantBody::Finish { attempt, .. }
            | ParticipantBody::Once { attempt, .. } => Some(attempt.transaction),
            ParticipantBody::Lead | ParticipantBody::Refuse { .. } => None,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.size_bytes());
        out.push(matches!(self, Record::Coordinator(_)).into());
        match self {
            Record::Participant(record) => record.encode(&mut out),
            Record::Coordinator(record) => record.encode(&mut out),
        }
        out
    }

    fn decode(bytes: Bytes) -> Option<Record> {
        match bytes.first()? {
            0 => Wire::decode(bytes.slice(1..)).ok().map(Record::Participant),
            1 => Wire::decode(bytes.slice(1..)).ok().map(Record::Coordinator),
            _ => None,
        }
    }
}

/// An entry that applies all of the records and replies `OK`, or applies none.
pub fn records_entry(records: &[Record]) -> Command {
    let encoded: Vec<Vec<u8>> = records.iter().map(Record::encode).collect();
    Command::internal(RECORDS, &encoded.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

pub(crate) struct Transactions {
    pub(crate) participant: ParticipantTable,
    pub(crate) coordinator: CoordinatorTable,
    /// The locks of the prepared transactions.
    pub(crate) locks: Locks,
    pub(crate) prepares_applied: u64,
    pub(crate) staged: Staged,
}

impl Default for Transactions {
    fn default() -> Transactions {
        let (coordinator, locks) = Default::default();
        Transactions {
            participant: ParticipantTable::new(TABLE_LIMITS),
            coordinator,
            locks,
            prepares_applied: 0,
            staged: Staged::default(),
        }
    }
}

impl Transactions {
    /// Whether an expired key must stay, because a prepared transaction was evaluated while it existed.
    pub(crate) fn pins(&self, key: &[u8]) -> bool {
        let lock = || two_phase_commit::Lock {
            key: Bytes::copy_from_slice(key),
            mode: two_phase_commit::Mode::Exclusive,
        };
        !self.locks.is_empty() && crate::entry::transaction::conflicts(&self.locks, &[lock()])
    }

    /// Includes the newest of each coordinator's transactions that have committed here.
    pub(crate) fn known_ids(&self) -> impl Iterator<Item = TransactionId> {
        let early = self.participant.prepared().filter(|prepared| prepared.is_committed_early());
        self.participant.finished_ids().chain(early.map(|prepared| prepared.attempt.transaction))
    }

    pub(crate) fn has_prepared(&self) -> bool {
        self.participant.prepared_len() > 0
    }

    /// What committing a prepared transaction would apply.
    pub(crate) fn prepared_work(&self, attempt: Attempt) -> Option<&two_phase_commit::Work> {
        self.participant.prepared_of(attempt.transaction).map(|prepared| &prepared.work)
    }

    /// Both tables, for a snapshot; `None` if neither was ever used.
    pub(crate) fn encode(&self) -> Option<[Vec<u8>; 2]> {
        let mut tables = [Vec::new(), Vec::new()];
        self.participant.encode(&mut tables[0]);
        self.coordinator.encode(&mut tables[1]);
        (self.participant.epoch() > 0 || self.coordinator.epoch() > 0).then_some(tables)
    }

    pub(crate) fn decode((participant, coordinator): Item<'_>) -> Option<Transactions> {
        let participant = ParticipantTable::decode(Bytes::copy_from_slice(participant), TABLE_LIMITS).ok()?;
        let coordinator = CoordinatorTable::decode(Bytes::copy_from_slice(coordinator)).ok()?;
        let mut locks = Locks::default();
        for prepared in participant.prepared() {
            locks.take(prepared.attempt.transaction, &prepared.work.locks).ok()?;
        }
        Some(Transactions { participant, coordinator, locks, ..Transactions::default() })
    }

    /// Returns the operations that the record commits.
    fn apply(&mut self, record: Record) -> Option<Bytes> {
        let mut committed = Committed(None);
        match record {
            Record::Coordinator(record) => _ = self.coordinator.apply(record),
            Record::Participant(record) => match self.participant.apply(record, &mut committed) {
                Effect::Prepared { attempt } => {
                    let prepared = self.participant.prepared_of(attempt.transaction)?;
                    let taken = self.locks.take(attempt.transaction, &prepared.work.locks);
                    assert!(taken.is_ok(), "prepared transactions do not conflict");
                    self.prepares_applied += 1;
                }
                Effect::Finished { attempt, .. } => self.locks.release(attempt.transaction),
                // An early commit, which leaves a placeholder.
                Effect::Ran { attempt, .. }
                    if let Some(prepared) = self.participant.prepared_of(attempt.transaction) =>
                {
                    self.locks.release(attempt.transaction);
                    let taken = self.locks.take(attempt.transaction, &prepared.work.locks);
                    assert!(taken.is_ok(), "a placeholder conflicts with no transaction");
                }
                _ => {}
            },
        }
        assert!(
            self.locks.holders() == self.participant.prepared_len(),
            "exactly the prepared transactions hold locks"
        );
        let operations = committed.0.map(|operations| self.staged.resolve(operations));
        self.staged.retain(self.participant.prepared().map(|prepared| &prepared.work.operations));
        operations
    }
}

/// Receives the operations that a table commits. A table neither admits nor reads.
struct Committed(Option<Bytes>);

impl two_phase_commit::Store for Committed {
    fn admits(&self, _: &[u8]) -> bool {
        false
    }

    fn read(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn apply(&mut self, operations: &Bytes) -> Bytes {
        self.0 = Some(operations.clone());
        Bytes::new()
    }
}

pub(crate) fn apply_records(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let staged = &mut write.store.transactions.staged;
    if staged::is_part(arguments) {
        return staged.apply(arguments).map(|()| Value::ok()).ok_or(MALFORMED);
    }
    let records = (1..arguments.len()).map(|index| Record::decode(arguments.slice(index)));
    let records: Vec<Record> = records.collect::<Option<_>>().ok_or(MALFORMED)?;
    // Staged parts last only until the next record, so the one that refers to them comes first.
    let has_parts = |(at, record): (usize, &Record)| {
        record.work().is_none_or(|work| {
            staged.is_complete(&work.operations) && (at == 0 || staged::referent(&work.operations).is_none())
        })
    };
    if !records.iter().enumerate().all(has_parts) {
        return Err(MALFORMED);
    }
    if records
        .iter()
        .filter_map(Record::work)
        .any(|work| operations::valid_until_ms(&work.operations) <= write.stamp_ms)
    {
        return Err(EXPIRED);
    }
    for record in records {
        apply_record(write, record);
    }
    Ok(Value::ok())
}

fn apply_record(write: &mut Write<'_>, record: Record) {
    let store = &mut *write.store;
    let transaction = record.transaction().filter(|_| store.has_feed());
    let before = transaction.and_then(|id| store.transactions.participant.prepared_of(id));
    let is_placeholder = before.is_some_and(Prepared::is_committed_early);
    let participants = before.map(|prepared| prepared.writers.clone());
    let operations = store.transactions.apply(record);
    operations.iter().for_each(|operations| operations::commit(store, write.index, operations));
    let Some(id) = transaction else { return };
    match (participants, store.transactions.participant.prepared_of(id)) {
        // An early commit has recorded the share.
        _ if is_placeholder => {}
        (participants, _) if operations.is_some() => {
            store.record_commit(id, participants.unwrap_or_default())
        }
        (None, Some(_)) => store.record_prepare(id),
        (Some(_), None) => store.record_abort(id),
        _ => {}
    }
}

/// What stays prepared after `work` is committed early. It writes nothing, and delays only what needs the whole partition, such as the
/// switch of a relocation.
#[doc(hidden)]
pub fn placeholder_for(work: &two_phase_commit::Work) -> two_phase_commit::Work {
    let lock =
        two_phase_commit::Lock { mode: two_phase_commit::Mode::Shared, ..super::locks::partition_lock() };
    let header = [u64::MAX, operations::evaluated_at_ms(&work.operations)].map(u64::to_be_bytes);
    two_phase_commit::Work { locks: vec![lock], operations: header.concat().into() }
}

/// The inverse of [`records_entry`]; empty for any other command.
pub fn records_of(command: &Command) -> Vec<Record> {
    let count = if command.id() == RECORDS && !staged::is_part(command.arguments()) {
        command.arguments().len()
    } else {
        0
    };
    (1..count).filter_map(|index| Record::decode(command.arguments().slice(index))).collect()
}
