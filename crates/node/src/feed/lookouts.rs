//! Lets blocked readers that want only some keys share one read of the feed.
//!
//! Each reader reads all records and drops the unwanted ones, so every write would cost a question and an answer for each of them. A reader
//! that has caught up and found only unwanted changes is therefore *parked*, and a *lookout* reads on from its cursor. That is a task
//! without a client. It stops before a transaction that one of its readers wants, and that reader continues from there by itself.
//! Lookouts that come to the same place become one.
//!
//! Invariant: no transaction between a parked reader's own cursor and its lookout's has a change that the reader wants.

use std::collections::BTreeMap;
use std::sync::Arc;

use keypact_data::internal::feed::{self, Operation, Record};

use super::cursor::Cursor;
use super::request::{Filter, Selection};

/// The parked readers of one lookout, by their tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Audience(BTreeMap<u64, Filter>);

impl Audience {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The readers that want a change of the transaction with these records. A flush passes every filter.
    pub(super) fn concerned_by(&self, records: &[&Record]) -> Vec<u64> {
        let changes: Vec<_> = records.iter().flat_map(|record| feed::changes(&record.changes)).collect();
        let is_concerned = |filter: &Filter| {
            changes.iter().any(|it| it.operation == Operation::Flush || filter.allows(it.key))
        };
        self.0.iter().filter(|(_, filter)| is_concerned(filter)).map(|(reader, _)| *reader).collect()
    }
}

/// A selection's text and a cursor without its times. The same transactions follow equal places.
type Place = (String, Cursor);

struct Lookout {
    selection: String,
    /// Where it was last seen. A job may have taken it further.
    cursor: Cursor,
    /// Shared with the task while that runs.
    audience: Arc<Audience>,
}

impl Lookout {
    fn place(&self) -> Place {
        (self.selection.clone(), self.cursor.without_times())
    }
}

pub(super) enum Arrival {
    Alone,
    /// The lookout is no longer needed. If its cursor had later times, the heir must continue from the `raised` one.
    Joined {
        heir: u64,
        raised: Option<Cursor>,
    },
}

/// The lookouts of this node, by their tasks.
#[derive(Default)]
pub(super) struct Lookouts {
    lookouts: BTreeMap<u64, Lookout>,
    /// Only those that are certain to be at their places.
    by_place: BTreeMap<Place, u64>,
    by_reader: BTreeMap<u64, u64>,
}

impl Lookouts {
    /// Adds a lookout for one reader.
    pub(super) fn add(
        &mut self,
        id: u64,
        selection: &Selection,
        cursor: Cursor,
        (reader, filter): (u64, Filter),
    ) {
        let audience = Arc::new(Audience([(reader, filter)].into()));
        self.lookouts.insert(id, Lookout { selection: selection.text(), cursor, audience });
        self.by_reader.insert(reader, id);
    }

    /// The cursor from which a parked reader continues. `None` for any other task.
    pub(super) fn cursor_of(&self, reader: u64) -> Option<&Cursor> {
        self.by_reader.get(&reader).map(|id| &self.lookouts[id].cursor)
    }

    /// Returns the audience of a lookout that is about to advance. No other joins it until it has [arrived](Lookouts::arrive).
    pub(super) fn depart(&mut self, id: u64) -> Option<Arc<Audience>> {
        let lookout = self.lookouts.get(&id)?;
        let place = lookout.place();
        if self.by_place.get(&place) == Some(&id) {
            self.by_place.remove(&place);
        }
        Some(Arc::clone(&lookout.audience))
    }

    /// Notes where a lookout is. If another is there, that one takes its readers.
    pub(super) fn arrive(&mut self, id: u64, cursor: Cursor) -> Arrival {
        let lookout = self.lookouts.get_mut(&id).expect("a lookout's task ends with it");
        lookout.cursor = cursor;
        let first = *self.by_place.entry(lookout.place()).or_insert(id);
        if first == id {
            return Arrival::Alone;
        }
        let Lookout { cursor, audience, .. } = self.lookouts.remove(&id).expect("it was found above");
        let heir = self.lookouts.get_mut(&first).expect("a lookout's place ends with it");
        let before = heir.cursor.clone();
        heir.cursor.raise_times(&cursor);
        self.by_reader.extend(audience.0.keys().map(|reader| (*reader, first)));
        Arc::make_mut(&mut heir.audience).0.extend(Arc::unwrap_or_clone(audience).0);
        Arrival::Joined { heir: first, raised: (heir.cursor != before).then(|| heir.cursor.clone()) }
    }

    /// Takes a reader out of its audience, if it is parked. Returns its lookout if that has no readers left.
    pub(super) fn leave(&mut self, reader: u64) -> Option<u64> {
        let id = self.by_reader.remove(&reader)?;
        let audience = &mut self.lookouts.get_mut(&id).expect("a lookout outlasts its readers").audience;
        Arc::make_mut(audience).0.remove(&reader);
        audience.0.is_empty().then_some(id)
    }

    /// Forgets a lookout, if the task is one. Returns its readers.
    pub(super) fn remove(&mut self, id: u64) -> Vec<u64> {
        let readers: Vec<u64> = self.depart(id).map(|it| it.0.keys().copied().collect()).unwrap_or_default();
        readers.iter().for_each(|reader| _ = self.by_reader.remove(reader));
        self.lookouts.remove(&id);
        readers
    }
}
