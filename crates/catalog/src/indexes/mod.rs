//! The decoded rows of [`Table::Indexes`]. A row's key is the number of a database, followed by the name of an index or an alias.

pub(crate) mod coverage;
pub(crate) mod creations;
pub(crate) mod temporary;

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::containment::contain;
use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_search::{Definition, Row};
use keypact_support::sorted::{CompactSort, SortedMap};

use self::temporary::LastUses;
use crate::catalog::Catalog;
use crate::policy::Replication;
use crate::tables::Table;
use crate::version::Feature;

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

    pub fn follow(&mut self, catalog: &Catalog) -> &Indexes {
        let revision = catalog.table_revision(Table::Indexes);
        if core::mem::replace(&mut self.revision, revision) != revision {
            let mut known = core::mem::take(&mut self.rows);
            for (key, stored) in catalog.records(Table::Indexes) {
                let row = known
                    .remove(key)
                    .filter(|(old, _)| old == stored)
                    .or_else(|| Some((stored.clone(), contain(|| Row::decode(stored)).ok()??)));
                self.rows.extend(row.map(|row| (Bytes::copy_from_slice(key), row)));
            }
            self.last_uses.retain(|index| self.rows.contains_key(index));
            self.definitions_bytes = self.all().map(|(_, definition)| definition.memory_bytes()).sum();
            let needs_dictionary = self.all().any(|(_, definition)| definition.needs_dictionary());
            self.definitions_bytes += keypact_search::dictionary_bytes(needs_dictionary);
        }
        self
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
                catalog.groups_of_index(database, definition).map_or(all, |groups| groups.len())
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

impl Catalog {
    /// Whether this database has an index. `None` stands for any database.
    #[doc(hidden)]
    pub fn has_indexes(&self, database: Option<u8>) -> bool {
        self.records(Table::Indexes)
            .any(|(key, _)| database.is_none_or(|database| key.starts_with(&[database])))
    }

    /// Refuses a definition that some member could not parse.
    #[doc(hidden)]
    pub fn check_index(&self, definition: &Definition) -> Result<(), ErrorReply> {
        if definition.needs_version_5() && !self.supports(Feature::IndexOptions) {
            let name = crate::policy::options::quoted(definition.name());
            return Err(ErrorReply::new(
                "UNSUPPORTED",
                format!("an option of index {name} needs cluster version 5: upgrade all nodes first"),
            ));
        }
        Ok(())
    }

    /// The groups that can hold keys of an index. It fails if one of them can hold hashes that no replica indexes.
    #[doc(hidden)]
    pub fn groups_of_index(&self, database: u8, definition: &Definition) -> Result<Vec<GroupId>, ErrorReply> {
        let mut groups: Vec<_> = definition
            .prefixes()
            .iter()
            .flat_map(|prefix| self.routes().groups_under(database, prefix))
            .collect();
        groups.compact_sort();
        groups.dedup();
        let gossip = groups
            .iter()
            .filter_map(|id| self.group(*id))
            .find(|group| group.policy.replication == Replication::Gossip);
        match gossip.filter(|_| definition.is_on_hashes()).and_then(|group| self.keyspace(group.keyspace)) {
            Some(keyspace) => Err(ErrorReply::new(
                "UNSUPPORTED",
                format!(
                    "the index covers keyspace '{}', which uses gossip and cannot be searched; choose a PREFIX outside it",
                    keyspace.name
                ),
            )),
            None => Ok(groups),
        }
    }
}
