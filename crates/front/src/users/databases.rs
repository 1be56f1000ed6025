//! Finds the databases in which a command runs, for the rule `db=`.

use keypact_data::Command;
use keypact_data::acl::DatabaseSet;
use keypact_node::Node;
use keypact_node::internal::Claims;

/// A longer list of keyspaces is not looked up, and may concern any database.
const NAMES_BYTES_MAX: usize = 16 << 10;

/// The databases of the keyspaces that the command names, or else the `selected` one. A name that this node does not know, such as
/// `*`, may stand for any database.
pub(crate) fn used_by(node: &Node, command: &Command, selected: u8) -> DatabaseSet {
    match command.named_keyspaces() {
        None => DatabaseSet::of(selected),
        Some(names) if names.len() > NAMES_BYTES_MAX => DatabaseSet::ALL,
        Some(names) => {
            let of =
                |name| Claims::database_of(node.catalog(), name).map_or(DatabaseSet::ALL, DatabaseSet::of);
            names.split(|byte| *byte == b',').map(of).fold(DatabaseSet::NONE, DatabaseSet::and)
        }
    }
}
