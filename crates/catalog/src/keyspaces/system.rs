//! Keyspaces for the cluster's own state. They are placed, repaired and moved like any other, but no client can address them.

pub mod coordinators;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::coordinators::RegionalCoordinator;
use crate::catalog::DATABASES;

/// The database of all system keyspaces, which `SELECT` cannot reach.
pub const SYSTEM_DATABASE: u8 = DATABASES as u8;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum System {
    /// The log of all totally ordered topics.
    Topics,
    /// The coordinator of transactions across partitions.
    Transactions,
}

impl System {
    pub const ALL: [System; 2] = [System::Topics, System::Transactions];

    /// No user's keyspace can have such a name.
    pub fn name(self) -> &'static str {
        match self {
            System::Topics => "$topics",
            System::Transactions => "$transactions",
        }
    }

    /// The argument of `Services::change_catalog` that creates the keyspace unless it exists.
    pub fn request(self) -> Bytes {
        Bytes::from_static(self.name().as_bytes())
    }
}
