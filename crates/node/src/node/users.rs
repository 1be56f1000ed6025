//! What a driver needs to enforce ACLs.

use keypact_catalog::Table;
use keypact_data::acl::{Denial, User};
use keypact_shared::ids::SessionId;

use super::Node;

impl Node {
    /// The users in this node's copy of the catalog. One that cannot be decoded is off and may do nothing.
    pub fn users(&self) -> impl Iterator<Item = (&[u8], User)> {
        self.catalog()
            .tables()
            .rows(Table::Users)
            .map(|(name, record)| (name, User::decode(record).unwrap_or_default()))
    }

    /// Changes whenever [`Node::users`] does.
    pub fn users_revision(&self) -> u64 {
        self.catalog().tables().revision(Table::Users)
    }

    /// Whether this names a keyspace that owns the keys `name:*`, rather than a whole database.
    pub fn is_prefix_keyspace(&self, name: &[u8]) -> bool {
        let mut keyspaces = self.catalog().topology().keyspaces();
        name != b"default"
            && keyspaces.any(|keyspace| keyspace.database == 0 && keyspace.name.as_bytes() == name)
    }

    /// The oldest unreported command that a script of one of this node's clients was denied.
    pub fn pop_script_denial(&mut self) -> Option<(SessionId, Denial)> {
        self.acl.pop_denial()
    }
}
