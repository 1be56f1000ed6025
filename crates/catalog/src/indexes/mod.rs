//! The decoded rows of [`Table::Indexes`]. A row's key is the number of a database, followed by the name of an index or an alias.

pub mod coverage;
pub(crate) mod creations;
pub(crate) mod temporary;

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::containment::contain;
use keypact_search::{Definition, Row};
use keypact_support::sorted::SortedMap;

use self::temporary::LastUses;
use crate::catalog::Catalog;
use crate::tables::{Table, Tables};

pub fn index_key(database: u8, name: &[u8]) -> Bytes {
    [&[database], name].concat().into()
}

/// A cache, which must [follow](Indexes::follow) the catalog before each use.
#[derive(Default)]
pub struct Indexes {
    revision: u64,
    rows: SortedMap<Bytes, (Bytes, Row)>,
    definitions_bytes: u64,
    /// What the node's used memory has of that.
    accounted_bytes: u64,
    pub last_uses: LastUses,
}

impl Indexes {
    /// About what a replica needs for an index without documents.
    pub const EMPTY_BYTES: u64 = 1_024;

    /// Whether this database has an index. `None` stands for any database.
    pub fn exist(tables: &Tables, database: Option<u8>) -> bool {
        let mut rows = tables.rows(Table::Indexes);
        rows.any(|(key, _)| database.is_none_or(|database| key.starts_with(&[database])))
    }

    pub fn follow(&mut self, catalog: &Catalog) -> &Indexes {
        let revision = catalog.tables().revision(Table::Indexes);
        if revision != self.revision {
            self.revision = revision;
            self.decode(catalog.tables());
        }
        self
    }

    /// Decodes the rows that have changed. One that fails to decode, or panics, is left out.
    fn decode(&mut self, tables: &Tables) {
        let mut known = core::mem::take(&mut self.rows);
        for (key, stored) in tables.rows(Table::Indexes) {
            let row = match known.remove(key) {
                Some((old, row)) if old == *stored => Some(row),
                _ => contain(|| Row::decode(stored)).ok().flatten(),
            };
            if let Some(row) = row {
                self.rows.insert(Bytes::copy_from_slice(key), (stored.clone(), row));
            }
        }
        self.last_uses.retain(|index| self.rows.contains_key(index));
        self.definitions_bytes = self.all().map(|(_, definition)| definition.memory_bytes()).sum();
        let needs_dictionary = self.all().any(|(_, definition)| definition.needs_dictionary());
        self.definitions_bytes += keypact_search::dictionary_bytes(needs_dictionary);
    }

    /// Follows the catalog, and updates the definitions' part of the node's used memory.
    pub fn account(&mut self, catalog: &Catalog, used_memory: &mut u64) {
        self.follow(catalog);
        *used_memory = *used_memory - self.accounted_bytes + self.definitions_bytes;
        self.accounted_bytes = self.definitions_bytes;
    }

    /// The revision of the table that it has followed last.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn memory_bytes(&self) -> u64 {
        self.accounted_bytes
    }

    /// Whether the indexes, with `new` in place of any of its name, take at most `limit_bytes` without documents. It assumes a node
    /// with a replica of every partition.
    pub fn fit_with(&self, new: (u8, &Definition), catalog: &Catalog, limit_bytes: u64) -> bool {
        let fits = |partitions: &dyn Fn(u8, &Definition) -> usize| {
            let others =
                self.all().filter(|(database, other)| (*database, other.name()) != (new.0, new.1.name()));
            let sizes = others.chain([new]).map(|(database, definition)| {
                definition.memory_bytes() + partitions(database, definition) as u64 * Indexes::EMPTY_BYTES
            });
            sizes.sum::<u64>() <= limit_bytes
        };
        // The upper bound is much quicker, and nearly always enough.
        let all = catalog.groups().len();
        fits(&|_, _| all)
            || fits(&|database, definition| {
                coverage::groups(catalog, database, definition).map_or(all, |groups| groups.len())
            })
    }

    /// Each definition with its database.
    pub fn all(&self) -> impl Iterator<Item = (u8, &Definition)> {
        self.rows.iter().filter_map(|(key, (_, row))| match row {
            Row::Index(definition) => Some((*key.first()?, &**definition)),
            Row::Alias(_) => None,
        })
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn row(&self, database: u8, name: &[u8]) -> Option<&Row> {
        self.rows.get(&index_key(database, name)).map(|(_, row)| row)
    }

    /// The index with this name or alias.
    pub fn find(&self, database: u8, name: &[u8]) -> Option<&Arc<Definition>> {
        let row = match self.row(database, name)? {
            Row::Alias(target) => self.row(database, target)?,
            row => row,
        };
        if let Row::Index(definition) = row { Some(definition) } else { None }
    }

    /// The names and rows of a database.
    pub fn rows(&self, database: u8) -> impl Iterator<Item = (&[u8], &Row)> {
        self.rows.iter().filter_map(move |(key, (_, row))| Some((key.strip_prefix(&[database])?, row)))
    }

    pub fn definitions(&self, database: u8) -> impl Iterator<Item = &Arc<Definition>> {
        self.rows(database)
            .filter_map(|(_, row)| if let Row::Index(definition) = row { Some(definition) } else { None })
    }
}
