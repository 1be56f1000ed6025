//! The definitions of indexes among a backup's rows.

use bytes::Bytes;
use keypact_catalog::Table;
use keypact_data::Command;
use keypact_data::containment::contain;
use keypact_search::Row;

use super::layout::TABLES;

/// An index or an alias in a backup.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StoredIndex {
    /// The number of its database in the backup.
    pub database: u8,
    /// Its own name.
    pub name: Vec<u8>,
    /// The words of the command that creates it.
    pub command: Vec<Vec<u8>>,
    /// The index that an alias stands for.
    pub target: Option<Vec<u8>>,
    /// An alias has none.
    pub prefixes: Vec<Vec<u8>>,
    /// Whether it deletes its documents once it is idle.
    pub is_temporary: bool,
}

impl StoredIndex {
    /// Returns `None` for any other row.
    #[must_use]
    pub fn decode(table: u64, key: &[u8], value: &[u8]) -> Option<StoredIndex> {
        let (database, name) =
            key.split_first().filter(|_| TABLES.get(table as usize) == Some(&Table::Indexes))?;
        let mut stored = StoredIndex { database: *database, name: name.to_vec(), ..StoredIndex::default() };
        match contain(|| Row::decode(&Bytes::copy_from_slice(value))).ok()?? {
            Row::Alias(target) => {
                stored.command = vec![b"FT.ALIASADD".to_vec(), name.to_vec(), target.to_vec()];
                stored.target = Some(target.to_vec());
            }
            Row::Index(definition) => {
                stored.prefixes = definition.prefixes().to_vec();
                stored.is_temporary = definition.idle_limit_ns().is_some();
                let command = Command::decode(Row::Index(definition).encode()).ok()?;
                stored.command.push(b"FT.CREATE".to_vec());
                stored.command.extend(command.arguments().iter().skip(1).map(<[u8]>::to_vec));
            }
        }
        Some(stored)
    }
}
