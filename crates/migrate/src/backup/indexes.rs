//! Brings back the search indexes of one restored keyspace. An index or an alias that the cluster still has stays as it is.

use keypact_node::internal::StoredIndex;

use super::layout::Layout;
use super::records::{Record, Records};
use super::session::{Error, Session};
use crate::output::note;

/// Takes a backup's stream in order, and keeps its indexes and aliases.
#[derive(Default)]
pub(super) struct SavedIndexes {
    records: Records,
    rows: Vec<StoredIndex>,
}

fn covers(index: &StoredIndex, keyspace: &str, layout: &Layout) -> bool {
    let own = format!("{keyspace}:");
    index.prefixes.iter().any(|prefix| {
        layout.owner(index.database, prefix) == Some(keyspace)
            || (layout.has_prefix(keyspace) && own.as_bytes().starts_with(prefix))
    })
}

impl SavedIndexes {
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.records.read(bytes, &mut |record| {
            if let Record::Row { table, key, value } = record {
                self.rows.extend(StoredIndex::decode(table, key, value));
            }
            Ok(())
        })
    }

    /// `layout` is that of the backup. The keys are already restored, so it returns its failures as warnings.
    pub(super) fn restore(mut self, keyspace: &str, layout: &Layout, session: &mut Session) -> Vec<String> {
        self.rows.retain(|row| layout.database(keyspace) == Some(row.database));
        let mut warnings = Vec::new();
        for index in self.rows.iter().filter(|index| covers(index, keyspace, layout)) {
            let name = index.name.escape_ascii();
            if index.is_temporary {
                warnings.push(format!(
                    "temporary index '{name}' is not restored, since it would delete its documents"
                ));
            } else if let Err(error) = self.create(index, keyspace, session) {
                warnings.push(format!("index '{name}' or one of its aliases is not restored: {error}"));
            }
        }
        warnings
    }

    fn create(&self, index: &StoredIndex, keyspace: &str, session: &mut Session) -> Result<(), Error> {
        // `SWAPDB` may have given the keyspace another number since the backup.
        let database = Layout::new(&session.info()?.keyspaces).database(keyspace).ok_or(Error::Unexpected)?;
        if database != 0 {
            session.call(&[b"SELECT", database.to_string().as_bytes()])?;
        }
        let aliases = self.rows.iter().filter(|row| row.target.as_ref() == Some(&index.name));
        for row in [index].into_iter().chain(aliases) {
            let kind = if row.target.is_some() { "alias" } else { "index" };
            let name = row.name.escape_ascii();
            match session.call(&row.command.iter().map(Vec::as_slice).collect::<Vec<_>>()) {
                Ok(_) => note(format!("created {kind} '{name}'")),
                Err(error) if error.has_code("Index") || error.has_code("Alias") => {
                    note(format!("{kind} '{name}' exists, and keeps its definition"));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
