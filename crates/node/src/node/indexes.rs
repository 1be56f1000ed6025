//! The indexes that a node knows, for the traffic profile and the console.

use std::sync::Arc;

use keypact_catalog::{DATABASES, index_coverage};
use keypact_data::Command;
use keypact_search::{Definition, Gather};

use super::Node;

/// A name under which clients reach an index.
#[derive(Clone)]
#[non_exhaustive]
pub struct IndexName {
    /// The database that has it.
    pub database: u8,
    /// The index's own name, or an alias.
    pub name: Vec<u8>,
    /// The index.
    pub definition: Arc<Definition>,
}

impl IndexName {
    /// All that the node's own catalog has, ordered by database and name.
    #[must_use]
    pub fn all(node: &Node) -> Vec<IndexName> {
        let indexes = &node.shared.indexes;
        let of_database = |database| {
            indexes.rows(database).filter_map(move |(name, _)| {
                let definition = indexes.find(database, name)?;
                Some(IndexName { database, name: name.to_vec(), definition: Arc::clone(definition) })
            })
        };
        (0..DATABASES as u8).flat_map(of_database).collect()
    }

    /// Changes with the result of [`IndexName::all`], which can follow the catalog later in a batch.
    #[must_use]
    #[inline]
    pub fn revision(node: &Node) -> u64 {
        node.shared.indexes.revision()
    }

    /// The name of the index whose documents a command reads.
    #[must_use]
    pub fn queried_by(command: &Command) -> Option<&[u8]> {
        let spec = command.spec();
        Gather::index_name(command)
            .filter(|_| Gather::answers(command) && !spec.is_write() && spec.name != "ft.info")
    }

    /// Whether the index has another name of its own.
    #[must_use]
    pub fn is_alias(&self) -> bool {
        self.name != self.definition.name()
    }

    /// Whether the index can have keys of this keyspace. A name that no keyspace has stands for that prefix of `default`.
    #[must_use]
    pub fn covers(&self, node: &Node, keyspace: &[u8]) -> bool {
        index_coverage::covers(node.catalog(), self.database, &self.definition, keyspace)
    }
}
