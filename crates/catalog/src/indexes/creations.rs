//! When each search index was created, so that a flush can spare those that are younger than itself.
//!
//! The rows cannot tell that: an index can be altered, or be dropped and created again with the same definition. So each node notes the
//! creations as it applies their entries. Nothing of this is stored or sent, and a catalog from a snapshot knows none.

use bytes::Bytes;
use keypact_support::sorted::{SortedMap, SortedSet};

use crate::tables::{RecordChange, Rows, Table, Tables};

/// The rows of [`Table::Indexes`] that were created after revision `first` of the table, up to revision `last`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Creations {
    /// By key, the table's revision after the creation.
    revisions: SortedMap<Bytes, u64>,
    first: u64,
    last: u64,
}

/// A cache, not state: two catalogs are equal whatever they remember of their past.
impl PartialEq for Creations {
    fn eq(&self, _: &Creations) -> bool {
        true
    }
}

impl Eq for Creations {}

/// The rows that a change would create in the table at this revision.
pub(crate) struct NewRows {
    keys: Vec<Bytes>,
    revision: u64,
}

impl NewRows {
    pub(crate) fn of(changes: &[RecordChange], tables: &Tables) -> NewRows {
        let table = Table::Indexes;
        let replaces_all = changes.contains(&RecordChange::Clear { table });
        let keys = changes.iter().filter_map(|change| match change {
            RecordChange::Put { table: Table::Indexes, key, .. } => Some(key),
            _ => None,
        });
        let new_keys = keys.filter(|key| replaces_all || tables.get(table, key).is_none());
        NewRows { keys: new_keys.cloned().collect(), revision: tables.revision(table) }
    }
}

impl Creations {
    /// Notes the rows of a change that has been applied to `table`.
    pub(crate) fn note(&mut self, rows: NewRows, table: &Rows) {
        if table.revision == rows.revision {
            debug_assert!(rows.keys.is_empty(), "a new row raises its table's revision");
            return;
        }
        let follows_snapshot = self.last != rows.revision;
        if follows_snapshot {
            self.first = rows.revision;
        }
        self.last = table.revision;
        for key in rows.keys {
            self.revisions.insert(key, table.revision);
        }
        self.revisions.retain(|key, _| table.rows.contains_key(key));
    }

    /// The keys that were created after `revision`, if all changes from there to the `current` one were noted.
    pub(crate) fn after(&self, revision: u64, current: u64) -> Option<SortedSet<Bytes>> {
        let is_known = revision == current || (self.first <= revision && self.last == current);
        let younger = self.revisions.iter().filter(|(_, created)| **created > revision);
        is_known.then(|| younger.map(|(key, _)| key.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(tables: &mut Tables, change: RecordChange) -> u64 {
        assert!(tables.apply(vec![change]).is_ok());
        tables.revision(Table::Indexes)
    }

    fn put(key: &'static str) -> RecordChange {
        RecordChange::Put { table: Table::Indexes, key: key.into(), value: Bytes::new() }
    }

    fn created_after(tables: &Tables, revision: u64) -> Option<Vec<Bytes>> {
        tables.indexes_created_after(revision).map(|keys| keys.iter().cloned().collect())
    }

    #[test]
    fn a_row_is_as_old_as_its_last_creation() {
        let mut tables = Tables::default();
        change(&mut tables, put("altered"));
        let revision = change(&mut tables, put("replaced"));
        change(&mut tables, put("altered"));
        change(&mut tables, RecordChange::Delete { table: Table::Indexes, key: "replaced".into() });
        change(&mut tables, put("replaced"));
        assert_eq!(created_after(&tables, revision), Some(vec![Bytes::from("replaced")]));
    }

    #[test]
    fn nothing_is_known_across_a_snapshot() {
        let mut tables = Tables::default();
        let before = change(&mut tables, put("a"));
        let at_snapshot = change(&mut tables, put("b"));
        tables = Tables::restored(tables.stored().clone());
        assert_eq!(created_after(&tables, before), None);
        assert_eq!(created_after(&tables, at_snapshot), Some(Vec::new()));
        change(&mut tables, put("c"));
        assert_eq!(created_after(&tables, before), None);
        assert_eq!(created_after(&tables, at_snapshot), Some(vec![Bytes::from("c")]));
    }
}
