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

impl Claims {
    /// O(keyspaces).
    #[must_use]
    pub fn of(catalog: &Catalog) -> Claims {
        let keyspaces = catalog.topology().user_keyspaces();
        let active = keyspaces.filter(|it| it.state == KeyspaceState::Active && it.id != DEFAULT_KEYSPACE);
        Claims {
            homes: core::array::from_fn(|database| catalog.databases().home_of(database as u8)),
            keyspaces: active.map(|keyspace| (keyspace.name.clone(), keyspace.database)).collect(),
        }
    }

    /// Changes whenever the claims may have.
    #[must_use]
    #[inline]
    pub fn revision(catalog: &Catalog) -> (u64, u64) {
        (catalog.revision(), catalog.databases().swap_revision())
    }

    /// The number under which clients reach the keyspace with this name. O(keyspaces).
    pub fn database_of(catalog: &Catalog, name: &[u8]) -> Option<u8> {
        let keyspace = catalog.topology().user_keyspace(name)?;
        Some(catalog.databases().number_of(keyspace))
    }
}
