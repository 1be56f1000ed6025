//! What a server needs to attribute its clients' commands to keyspaces.

use crate::catalog::{Catalog, DATABASES};
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, KeyspaceState};

/// Which keys belong to which keyspace. A *home* is a database as it was numbered before any `SWAPDB`.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    /// The home of each database.
    pub homes: [u8; DATABASES],
    /// The keyspaces other than `default`, with their homes. In home 0 a keyspace owns the prefix of its name; any other it owns whole.
    pub keyspaces: Vec<(String, u8)>,
}

#[doc(hidden)]
impl Catalog {
    /// Changes whenever [`Catalog::claims`] may have.
    #[must_use]
    #[inline]
    pub fn claims_revision(&self) -> (u64, u64) {
        (self.revision(), self.swap_revision())
    }

    /// O(keyspaces).
    #[must_use]
    pub fn claims(&self) -> Claims {
        let keyspaces = self.topology().user_keyspaces();
        let active = keyspaces.filter(|it| it.state == KeyspaceState::Active && it.id != DEFAULT_KEYSPACE);
        Claims {
            homes: core::array::from_fn(|database| self.home_of(database as u8)),
            keyspaces: active.map(|keyspace| (keyspace.name.clone(), keyspace.database)).collect(),
        }
    }

    /// The number under which clients reach the keyspace with this name. O(keyspaces).
    pub fn database_of_keyspace(&self, name: &[u8]) -> Option<u8> {
        self.keyspace_named(name).map(|keyspace| self.database_of(keyspace))
    }

    /// Whether any keyspace has a change feed. O(groups), without allocating.
    #[must_use]
    pub fn has_feed(&self) -> bool {
        self.groups().any(|group| group.policy.feed_bytes() > 0 && self.keyspace(group.keyspace).is_some())
    }

    /// Whether the partition of a key has a change feed. Returns `None` if the database has no keyspace yet.
    #[doc(hidden)]
    #[must_use]
    pub fn key_has_feed(&self, database: u8, key: &[u8]) -> Option<bool> {
        Some(self.group(self.resolve(database, key)?)?.policy.feed_bytes() > 0)
    }
}
