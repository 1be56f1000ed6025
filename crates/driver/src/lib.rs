//! Replicates a [`StateMachine`] over TCP and real disks, with checkpoints, log compaction and snapshot transfer.
//!
//! [`Replica`] runs Raft on a thread of its own. [`Driver`] is the loop below it, and runs any Keypact protocol.
//!
//! ```no_run
#![doc = include_str!("../examples/raft.rs")]
//! ```
//!
//! Members are fixed. Connections are neither encrypted nor authenticated, so use a trusted network. Never restart a
//! member with an empty or older directory: it would forget votes and writes that it acknowledged.

mod checkpoints;
mod driver;
mod error;
mod host;
mod raft;
#[cfg(test)]
mod tests;
mod transport;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::path::PathBuf;

pub use driver::{Driver, Event};
pub use error::{BoxError, Error, RequestError};
pub use keypact_coordination::raft::Config as RaftConfig;
pub use keypact_protocol as protocol;
use keypact_protocol::NodeId;
pub use raft::Replica;

/// The state that a group replicates. Every member starts from the same value.
pub trait StateMachine {
    /// What a command returns to its proposer.
    type Output;

    /// Applies a committed command. It must be deterministic, and is replayed from the last checkpoint on a restart.
    fn apply(&mut self, command: &[u8]) -> Self::Output;

    /// Serializes the whole state.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the whole state with a snapshot, which may come from another member.
    ///
    /// # Errors
    /// If the snapshot cannot be read. The member then stops.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;
}

/// No state: each command is handed to the caller.
impl StateMachine for () {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        command.to_vec()
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// One member's ID, peers and data directory.
#[derive(Clone, Debug)]
pub struct Member {
    id: NodeId,
    addresses: BTreeMap<NodeId, String>,
    directory: PathBuf,
}

impl Member {
    /// Member `id` of the group at `addresses` (`HOST:PORT`), counted from 1. It listens on its own address.
    pub fn new(id: u64, addresses: &[impl ToString], directory: impl Into<PathBuf>) -> Member {
        let addresses = (1..).map(NodeId).zip(addresses.iter().map(ToString::to_string)).collect();
        Member { id: NodeId(id), addresses, directory: directory.into() }
    }

    /// A whole group on free loopback ports, with one subdirectory each. For tests and examples.
    ///
    /// # Errors
    /// If no port is free.
    pub fn local_group(size: u64, directory: impl Into<PathBuf>) -> std::io::Result<Vec<Member>> {
        let listeners = (0..size).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        let directory = directory.into();
        Ok((1..=size).map(|id| Member::new(id, &addresses, directory.join(id.to_string()))).collect())
    }

    /// This member's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// All members' IDs.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.addresses.keys().copied().collect()
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}
