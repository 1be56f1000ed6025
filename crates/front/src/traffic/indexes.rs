//! Search indexes in the profile. A query counts for each prefix of its index, and for each keyspace that the index covers.

use keypact_data::Command;
use keypact_node::Node;
use keypact_node::internal::{Claims, IndexName};
use keypact_resp::Value;

use super::reply::map;
use crate::users::viewer::Viewer;

#[derive(Default)]
pub(super) struct IndexPrefixes {
    names: Vec<IndexName>,
    /// The prefixes that keyspaces own.
    claimed: Vec<Vec<u8>>,
}

impl IndexPrefixes {
    pub(super) fn new(node: &Node, claims: &Claims) -> IndexPrefixes {
        let prefixed = claims.keyspaces.iter().filter(|(_, home)| *home == 0);
        let claimed = prefixed.map(|(name, _)| format!("{name}:").into_bytes()).collect();
        IndexPrefixes { names: IndexName::all(node), claimed }
    }

    /// There are none unless the command is a query of an existing index.
    pub(super) fn read_by(&self, command: &Command, database: u8) -> impl Iterator<Item = &Vec<u8>> {
        let position = IndexName::queried_by(command).and_then(|name| {
            self.names.binary_search_by(|index| (index.database, &index.name[..]).cmp(&(database, name))).ok()
        });
        position.into_iter().flat_map(|at| {
            let definition = &self.names[at].definition;
            let covered = self.claimed.iter().filter(|prefix| definition.overlaps(prefix));
            definition.prefixes().iter().chain(covered)
        })
    }
}

/// The indexes that cover a keyspace or a prefix. A name is null unless the viewer may read the index's prefixes.
pub(crate) fn covering(node: &Node, subject: &[u8], viewer: &dyn Viewer) -> Value {
    let row = |IndexName { name, definition, .. }: IndexName| {
        let is_visible = definition.prefixes().iter().all(|prefix| viewer.sees_key(prefix));
        map([
            ("name", if is_visible { Value::bulk(name) } else { Value::Null }),
            ("key_type", Value::bulk(if definition.is_on_hashes() { "HASH" } else { "JSON" })),
        ])
    };
    let indexes = IndexName::all(node).into_iter();
    let covering = indexes.filter(|index| !index.is_alias() && index.covers(node, subject));
    Value::Array(covering.map(row).collect())
}
