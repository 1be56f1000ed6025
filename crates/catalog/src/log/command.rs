//! Catalog entries of cluster version 1. Membership changes use them at every version.

use keypact_protocol::DecodeError;
use serde::{Deserialize, Serialize};

use crate::nodes::roster::Member;

/// A summary of one keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Keyspace {
    /// Its name.
    pub name: String,
    /// How it is replicated.
    pub replication: String,
    /// How many partitions it has.
    pub partitions: u32,
    /// How it answers reads: `lease`, `read-index`, `stale`.
    pub reads: String,
}

/// What can be asked of the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CatalogCommand {
    /// The first entry: what the cluster is made of. Ignored if the catalog has been founded before.
    Found {
        /// The cluster's name for itself.
        cluster: String,
        /// Its nodes.
        nodes: Vec<Member>,
        /// Its keyspaces.
        keyspaces: Vec<Keyspace>,
    },
    /// A node belongs to the cluster from now on, under this life. Ignored if that life or a later one is there or over, or all seats are taken.
    Admit {
        /// The node.
        member: Member,
    },
    /// A node belongs to it no more, in this life and all before. Ignored if it is there under a later one, or alone.
    Dismiss {
        /// Its id.
        node: u64,
        /// The last of its lives that is over.
        incarnation: u64,
    },
}

impl CatalogCommand {
    /// Its bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector takes any length")
    }

    /// Reads back what [`CatalogCommand::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`] for anything else.
    pub fn decode(bytes: &[u8]) -> Result<CatalogCommand, DecodeError> {
        postcard::from_bytes(bytes).map_err(|_| DecodeError::new("a catalog command"))
    }
}
