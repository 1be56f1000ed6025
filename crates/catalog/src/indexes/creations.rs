//! When each search index was created, so that a flush can spare those that are younger than itself.
//!
//! The rows cannot tell that: an index can be altered, or be dropped and created again with the same definition. So each node notes the
//! creations as it applies their entries. Nothing of this is stored or sent, and a catalog from a snapshot knows none.

use bytes::Bytes;
use keypact_support::sorted::{SortedMap, SortedSet};

use crate::catalog::Catalog;
use crate::tables::{RecordChange, Table};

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

impl Catalog {
    pub(crate) fn new_index_rows(&self, changes: &[RecordChange]) -> NewRows {
        let table = Table::Indexes;
        let replaces_all = changes.contains(&RecordChange::Clear { table });
        let keys = changes.iter().filter_map(|change| match change {
            RecordChange::Put { table: Table::Indexes, key, .. } => Some(key),
            _ => None,
        });
        let new_keys = keys.filter(|key| replaces_all || self.record(table, key).is_none());
        NewRows { keys: new_keys.cloned().collect(), revision: self.table_revision(table) }
    }

    /// Call this once the change has been applied or refused.
    pub(crate) fn note_creations(&mut self, rows: NewRows) {
        let Some(table) = self.records.table(Table::Indexes).filter(|it| it.revision != rows.revision) else {
            return;
        };
        let creations = &mut self.creations;
        if creations.last != rows.revision {
            creations.first = rows.revision;
        }
        creations.last = table.revision;
        for key in rows.keys {
            creations.revisions.insert(key, table.revision);
        }
        creations.revisions.retain(|key, _| table.rows.contains_key(key));
    }

    /// The keys of the rows that were created after this revision of [`Table::Indexes`]. Returns `None` if a snapshot has taken the place
    /// of some changes since then.
    #[doc(hidden)]
    pub fn indexes_created_after(&self, revision: u64) -> Option<SortedSet<Bytes>> {
        let Creations { revisions, first, last } = &self.creations;
        let current = self.table_revision(Table::Indexes);
        let is_known = revision == current || (*first <= revision && *last == current);
        let younger = revisions.iter().filter(|(_, created)| **created > revision);
        is_known.then(|| younger.map(|(key, _)| key.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(catalog: &mut Catalog, change: RecordChange) -> u64 {
        assert!(catalog.change_records(vec![change]).is_ok());
        catalog.table_revision(Table::Indexes)
    }

    fn put(key: &'static str) -> RecordChange {
        RecordChange::Put { table: Table::Indexes, key: key.into(), value: Bytes::new() }
    }

    fn created_after(catalog: &Catalog, revision: u64) -> Option<Vec<Bytes>> {
        catalog.indexes_created_after(revision).map(|keys| keys.iter().cloned().collect())
    }

    #[test]
    fn a_row_is_as_old_as_its_last_creation() {
        let mut catalog = Catalog::default();
        change(&mut catalog, put("altered"));
        let revision = change(&mut catalog, put("replaced"));
        change(&mut catalog, put("altered"));
        change(&mut catalog, RecordChange::Delete { table: Table::Indexes, key: "replaced".into() });
        change(&mut catalog, put("replaced"));
        assert_eq!(created_after(&catalog, revision), Some(vec![Bytes::from("replaced")]));
    }

    #[test]
    fn nothing_is_known_across_a_snapshot() {
        let mut catalog = Catalog::default();
        let before = change(&mut catalog, put("a"));
        let at_snapshot = change(&mut catalog, put("b"));
        catalog.creations = Creations::default();
        assert_eq!(created_after(&catalog, before), None);
        assert_eq!(created_after(&catalog, at_snapshot), Some(Vec::new()));
        change(&mut catalog, put("c"));
        assert_eq!(created_after(&catalog, before), None);
        assert_eq!(created_after(&catalog, at_snapshot), Some(vec![Bytes::from("c")]));
    }
}
