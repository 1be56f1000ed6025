//! `TXN LIST`, `TXN INFO` and the counters.

use keypact_coordination::two_phase_commit::{CoordinatorTable, ParticipantTable, Prepared, TransactionId};
use keypact_data::Partition;
use keypact_data::transaction::evaluated_at_ms;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Inquiry;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::command::Caller;

const ROWS_MAX: usize = 1_024;
const KEY_NAMES_MAX: usize = 32;
const KEY_NAME_BYTES_MAX: usize = 128;
/// How many ticks a survey waits for slow nodes.
const SURVEY_TICKS: u32 = 5;

/// One node's figures for transactions across partitions. The counters cover its own clients since it started.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TransactionStats {
    /// Transactions that committed, including those that only read.
    pub committed: u64,
    /// Transactions that were refused, timed out, or found a watched key changed.
    pub aborted: u64,
    /// Transactions answered with `UNCERTAIN`.
    pub uncertain: u64,
    /// Transactions answered from their `ONCE` token.
    pub repeated: u64,
    /// Attempts that were started over, after a conflict or a failure.
    pub retries: u64,
    /// Transactions in progress.
    pub active: u64,
    /// Transactions prepared in a local partition that no other node leads.
    pub in_doubt: u64,
    /// The age of the oldest of those, or 0.
    pub oldest_in_doubt_ms: u64,
}

/// A transaction that has been prepared for too long in one partition.
#[derive(Clone, Debug)]
pub struct Doubt {
    pub group: GroupId,
    /// As `TXN INFO` takes it.
    pub id: String,
    pub age_ms: u64,
    /// The beginning of a key that it has locked there.
    pub key: Option<Vec<u8>>,
}

/// One group's unfinished transactions.
#[derive(Clone, Copy)]
pub(super) struct Tables<'a> {
    pub(super) participant: Option<&'a ParticipantTable>,
    pub(super) coordinator: Option<&'a CoordinatorTable>,
}

impl<'a> Tables<'a> {
    pub(super) fn of(partition: &'a Partition) -> Tables<'a> {
        Tables {
            participant: Some(partition.participant_table()),
            coordinator: Some(partition.coordinator_table()),
        }
    }

    fn prepared(self) -> impl Iterator<Item = &'a Prepared> {
        self.participant.into_iter().flat_map(ParticipantTable::prepared)
    }

    /// The oldest transaction above `age_max_ms` that locks a key, or else the oldest above it. One that has committed early locks none.
    pub(super) fn oldest_doubt(self, group: GroupId, wall_ms: u64, age_max_ms: u64) -> Option<Doubt> {
        let since_ms = |prepared: &Prepared| evaluated_at_ms(&prepared.work.operations);
        let age_ms = |prepared: &Prepared| wall_ms.saturating_sub(since_ms(prepared));
        let overdue = self.prepared().filter(|prepared| age_ms(prepared) > age_max_ms);
        let oldest =
            overdue.min_by_key(|prepared| (locked_keys(prepared).next().is_none(), since_ms(prepared)))?;
        Some(Doubt {
            group,
            id: Row::new(oldest.attempt.transaction, &[]).name(),
            age_ms: age_ms(oldest),
            key: locked_keys(oldest).next().map(key_name),
        })
    }
}

/// Leaves out the locks on anything but a key.
fn locked_keys(prepared: &Prepared) -> impl Iterator<Item = &[u8]> {
    prepared.work.locks.iter().map(|lock| &lock.key[..]).filter(|key| !key.starts_with(b"\0("))
}

fn key_name(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(KEY_NAME_BYTES_MAX)].to_vec()
}

fn field(name: &'static str, value: Value) -> (Value, Value) {
    (Value::bulk(name), value)
}

fn integer(number: u64) -> Value {
    Value::Integer(number as i64)
}

impl TransactionStats {
    pub(super) fn with_doubts(
        mut self,
        tables: SortedMap<GroupId, Tables<'_>>,
        wall_ms: u64,
    ) -> TransactionStats {
        let mut ids = SortedSet::new();
        for prepared in tables.into_values().flat_map(Tables::prepared) {
            ids.insert(prepared.attempt.transaction);
            self.oldest_in_doubt_ms = self
                .oldest_in_doubt_ms
                .max(wall_ms.saturating_sub(evaluated_at_ms(&prepared.work.operations)));
        }
        TransactionStats { in_doubt: ids.len() as u64, ..self }
    }

    pub(super) fn to_value(self) -> Value {
        let fields = [
            ("committed", self.committed),
            ("aborted", self.aborted),
            ("uncertain", self.uncertain),
            ("repeated", self.repeated),
            ("retries", self.retries),
            ("active", self.active),
            ("in_doubt", self.in_doubt),
            ("oldest_in_doubt_ms", self.oldest_in_doubt_ms),
        ];
        Value::Map(fields.map(|(name, number)| field(name, integer(number))).into())
    }
}

/// What one group knows of an unfinished transaction.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Row {
    id: [u64; 3],
    /// The participant; `None` for the coordinator's decision.
    group: Option<u64>,
    writers: Vec<u64>,
    age_ms: u64,
    keys: u64,
    key_names: Vec<Vec<u8>>,
}

impl Row {
    fn new(id: TransactionId, writers: &[GroupId]) -> Row {
        Row {
            id: [id.coordinator.0, id.epoch, id.number],
            writers: writers.iter().map(|group| group.0).collect(),
            ..Row::default()
        }
    }

    fn name(&self) -> String {
        format!("{}@{}.{}", self.id[0], self.id[1], self.id[2])
    }
}

pub(super) fn local_rows(
    cx: &Services<'_>,
    tables: SortedMap<GroupId, Tables<'_>>,
    ended: &SortedSet<TransactionId>,
) -> Vec<Row> {
    let rows = tables.into_iter().flat_map(|(group, tables)| {
        let prepared = tables.prepared().map(move |prepared| Row {
            group: Some(group.0),
            age_ms: cx.wall_ms().saturating_sub(evaluated_at_ms(&prepared.work.operations)),
            keys: locked_keys(prepared).count() as u64,
            key_names: locked_keys(prepared).take(KEY_NAMES_MAX).map(key_name).collect(),
            ..Row::new(prepared.attempt.transaction, &prepared.writers)
        });
        let decided = tables
            .coordinator
            .into_iter()
            .flat_map(CoordinatorTable::committed)
            .filter(|decision| !ended.contains(&decision.attempt.transaction));
        prepared.chain(decided.map(|decision| Row::new(decision.attempt.transaction, &decision.writers)))
    });
    rows.take(ROWS_MAX).collect()
}

/// A `TXN` command that waits for the other nodes.
pub(super) struct Survey {
    caller: Caller,
    /// The argument of `TXN INFO`.
    wanted: Option<Vec<u8>>,
    inquiry: Inquiry,
    rows: SortedMap<[u64; 3], SortedMap<Option<u64>, Row>>,
    ticks: u32,
}

impl Survey {
    pub(super) fn new(caller: Caller, wanted: Option<&[u8]>, awaited: Vec<NodeId>) -> Survey {
        let inquiry = Inquiry::without_deadline(awaited);
        Survey { caller, wanted: wanted.map(<[u8]>::to_vec), inquiry, rows: SortedMap::new(), ticks: 0 }
    }

    /// Returns whether it has answered the client.
    pub(super) fn add(&mut self, cx: &mut Services<'_>, from: NodeId, rows: Vec<Row>) -> bool {
        self.inquiry.accept(from);
        for row in rows
            .into_iter()
            .filter(|row| self.wanted.as_ref().is_none_or(|wanted| wanted == row.name().as_bytes()))
        {
            self.rows.entry(row.id).or_default().insert(row.group, row);
        }
        self.answer_if_due(cx)
    }

    /// Returns whether it has answered the client.
    pub(super) fn tick(&mut self, cx: &mut Services<'_>) -> bool {
        self.ticks += 1;
        self.answer_if_due(cx)
    }

    fn answer_if_due(&self, cx: &mut Services<'_>) -> bool {
        if !self.inquiry.is_complete() && self.ticks <= SURVEY_TICKS {
            return false;
        }
        let mut described = self.rows.values().filter_map(|rows| describe(cx, rows, self.wanted.is_some()));
        let reply = match self.wanted {
            Some(_) => {
                described.next().unwrap_or(Value::error("ERR", "no such transaction; it may have finished"))
            }
            None => Value::Array(described.collect()),
        };
        cx.reply(self.caller.session, self.caller.seq, reply);
        true
    }
}

fn describe(cx: &Services<'_>, rows: &SortedMap<Option<u64>, Row>, with_keys: bool) -> Option<Value> {
    let first = rows.values().next()?;
    let mut fields = vec![
        field("id", Value::bulk(first.name())),
        field("state", Value::bulk(if first.group.is_none() { "committing" } else { "prepared" })),
        field("age_ms", integer(rows.values().map(|row| row.age_ms).max()?)),
        field("groups", Value::Array(first.writers.iter().copied().map(integer).collect())),
        field("pending", Value::Array(rows.keys().flatten().copied().map(integer).collect())),
        field("keys", integer(rows.values().map(|row| row.keys).sum())),
    ];
    if with_keys {
        let names = rows.values().flat_map(|row| &row.key_names).take(KEY_NAMES_MAX);
        fields.push(field("key_names", Value::Array(names.cloned().map(Value::bulk).collect())));
    }
    let name = |group: &u64| Value::bulk(cx.partition_name(GroupId(*group)));
    fields.push(field("partitions", Value::Array(first.writers.iter().map(name).collect())));
    fields.push(field("pending_partitions", Value::Array(rows.keys().flatten().map(name).collect())));
    Some(Value::Map(fields))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use keypact_coordination::two_phase_commit::{
        Attempt, Lock, Mode, ParticipantBody, ParticipantRecord, Store, TableLimits, Work,
    };
    use keypact_data::transaction::placeholder_for;

    use super::*;

    struct NoData;

    impl Store for NoData {
        fn admits(&self, _: &[u8]) -> bool {
            true
        }

        fn read(&self, _: &[u8]) -> Bytes {
            Bytes::new()
        }

        fn apply(&mut self, _: &Bytes) -> Bytes {
            Bytes::new()
        }
    }

    fn attempt(number: u64) -> Attempt {
        Attempt { transaction: TransactionId { coordinator: GroupId(9), epoch: 1, number }, number: 1 }
    }

    /// The second word of the operations' header is the time of their evaluation.
    fn work(key: &'static str, evaluated_ms: u64) -> Work {
        Work {
            locks: vec![Lock { key: Bytes::from(key), mode: Mode::Exclusive }],
            operations: [0, evaluated_ms].map(u64::to_be_bytes).concat().into(),
        }
    }

    #[test]
    fn an_overdue_transaction_that_locks_keys_is_preferred_to_an_older_one_that_locks_none() {
        let older = work("a", 1_000);
        let placeholder = placeholder_for(&older);
        let mut table = ParticipantTable::new(TableLimits { finished: 1, coordinators: 1 });
        for body in [
            ParticipantBody::Prepare { attempt: attempt(1), writers: Vec::new(), work: older },
            // This is the early commit of the first transaction.
            ParticipantBody::Once { attempt: attempt(1), work: placeholder },
            ParticipantBody::Prepare { attempt: attempt(2), writers: Vec::new(), work: work("b", 5_000) },
        ] {
            _ = table.apply(ParticipantRecord { epoch: 0, body }, &mut NoData);
        }
        let tables = Tables { participant: Some(&table), coordinator: None };
        let reported_at = |wall_ms: u64| {
            let doubt = tables.oldest_doubt(GroupId(7), wall_ms, 10_000)?;
            Some((doubt.id, doubt.age_ms, doubt.key))
        };
        assert_eq!(reported_at(11_000), None);
        assert_eq!(reported_at(15_000), Some(("9@1.1".to_owned(), 14_000, None)));
        assert_eq!(reported_at(16_000), Some(("9@1.2".to_owned(), 11_000, Some(b"b".to_vec()))));
    }
}
