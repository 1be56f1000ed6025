//! Lets blocked consumers that want only some keys share one read of the feed.
//!
//! Each consumer reads all records and drops the unwanted ones, so every write would cost a question and an answer for each of them. A consumer
//! that has caught up and found only unwanted changes is therefore *parked*, and a *shared read* reads on from its cursor. That is a task
//! without a client. It stops before a transaction that one of its consumers wants, and that consumer continues from there by itself.
//! Shared reads that come to the same place become one.
//!
//! Invariant: no transaction between a parked consumer's own cursor and its shared read's has a change that the consumer wants.

use std::sync::Arc;

use keypact_data::internal::feed::{self, Operation, Record};
use keypact_support::sorted::SortedMap;

use super::cursor::Cursor;
use super::request::{Filter, Selection};

/// The parked consumers of one shared read, by their tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct ParkedConsumers(SortedMap<u64, Filter>);

impl ParkedConsumers {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The consumers that want a change of the transaction with these records. A flush passes every filter.
    pub(super) fn concerned_by(&self, records: &[&Record]) -> Vec<u64> {
        let changes: Vec<_> = records.iter().flat_map(|record| feed::changes(&record.changes)).collect();
        let is_concerned = |filter: &Filter| {
            changes.iter().any(|it| it.operation == Operation::Flush || filter.allows(it.key))
        };
        self.0.iter().filter(|(_, filter)| is_concerned(filter)).map(|(consumer, _)| *consumer).collect()
    }
}

/// A selection's text and a cursor without its times. The same transactions follow equal places.
type Place = (String, Cursor);

struct SharedRead {
    selection: String,
    /// Where it was last seen. A job may have taken it further.
    cursor: Cursor,
    /// Shared with the task while that runs.
    parked_consumers: Arc<ParkedConsumers>,
}

impl SharedRead {
    fn place(&self) -> Place {
        (self.selection.clone(), self.cursor.without_times())
    }
}

pub(super) enum Overlap {
    None,
    /// The shared read is no longer needed. If its cursor had later times, the target must continue from the `raised` one.
    Merged {
        target: u64,
        raised: Option<Cursor>,
    },
}

/// The shared reads of this node, by their tasks.
#[derive(Default)]
pub(super) struct SharedReads {
    shared_reads: SortedMap<u64, SharedRead>,
    /// Only those that are certain to be at their places.
    by_place: SortedMap<Place, u64>,
    by_consumer: SortedMap<u64, u64>,
}

impl SharedReads {
    /// Adds a shared read for one consumer.
    pub(super) fn add(
        &mut self,
        id: u64,
        selection: &Selection,
        cursor: Cursor,
        (consumer, filter): (u64, Filter),
    ) {
        let parked_consumers = Arc::new(ParkedConsumers([(consumer, filter)].into()));
        self.shared_reads.insert(id, SharedRead { selection: selection.text(), cursor, parked_consumers });
        self.by_consumer.insert(consumer, id);
    }

    /// The cursor from which a parked consumer continues. `None` for any other task.
    pub(super) fn cursor_of(&self, consumer: u64) -> Option<&Cursor> {
        self.by_consumer.get(&consumer).map(|id| &self.shared_reads[id].cursor)
    }

    /// Returns the parked consumers of a shared read that is about to advance. No other joins it until it has [recorded its place](SharedReads::record_place).
    pub(super) fn begin_advance(&mut self, id: u64) -> Option<Arc<ParkedConsumers>> {
        let shared_read = self.shared_reads.get(&id)?;
        let place = shared_read.place();
        if self.by_place.get(&place) == Some(&id) {
            self.by_place.remove(&place);
        }
        Some(Arc::clone(&shared_read.parked_consumers))
    }

    /// Notes where a shared read is. If another is there, that one takes its consumers.
    pub(super) fn record_place(&mut self, id: u64, cursor: Cursor) -> Overlap {
        let shared_read = self.shared_reads.get_mut(&id).expect("a shared read's task ends with it");
        shared_read.cursor = cursor;
        let first = *self.by_place.entry(shared_read.place()).or_insert(id);
        if first == id {
            return Overlap::None;
        }
        let SharedRead { cursor, parked_consumers, .. } =
            self.shared_reads.remove(&id).expect("it was found above");
        let target = self.shared_reads.get_mut(&first).expect("a shared read's place ends with it");
        let before = target.cursor.clone();
        target.cursor.raise_times(&cursor);
        self.by_consumer.extend(parked_consumers.0.keys().map(|consumer| (*consumer, first)));
        Arc::make_mut(&mut target.parked_consumers).0.extend(Arc::unwrap_or_clone(parked_consumers).0);
        Overlap::Merged { target: first, raised: (target.cursor != before).then(|| target.cursor.clone()) }
    }

    /// Takes a consumer out of its parked consumers, if it is parked. Returns its shared read if that has no consumers left.
    pub(super) fn leave(&mut self, consumer: u64) -> Option<u64> {
        let id = self.by_consumer.remove(&consumer)?;
        let parked_consumers =
            &mut self.shared_reads.get_mut(&id).expect("a shared read outlasts its readers").parked_consumers;
        Arc::make_mut(parked_consumers).0.remove(&consumer);
        parked_consumers.0.is_empty().then_some(id)
    }

    /// Forgets a shared read, if the task is one. Returns its consumers.
    pub(super) fn remove(&mut self, id: u64) -> Vec<u64> {
        let consumers: Vec<u64> =
            self.begin_advance(id).map(|it| it.0.keys().copied().collect()).unwrap_or_default();
        consumers.iter().for_each(|consumer| _ = self.by_consumer.remove(consumer));
        self.shared_reads.remove(&id);
        consumers
    }
}
