//! The adapters that join each replication protocol to a replica.
//!
//! The rest of the crate steps every protocol through the trait [`Adapter`](adapter::Adapter).

pub(crate) mod adapter;
pub(crate) mod catch_up;
pub(crate) mod chain;
pub(crate) mod external;
pub(crate) mod gossip;
pub(crate) mod host;
pub(crate) mod leader_follower;
pub(crate) mod raft;
pub(crate) mod readers;
