//! Connections between nodes: two per pair, control and bulk, so that a vote never queues behind a snapshot.
//!
//! The node with the lower id dials. Both connections are probed, and when either fails both are reset: otherwise heartbeats could
//! keep a leader in office whose entries no longer arrive.

pub(crate) mod delay;
pub(crate) mod handshake;
pub(crate) mod link;
mod receiving;
pub(crate) mod resolver;
pub(crate) mod transport;
mod upkeep;

pub(crate) use handshake::Credentials;
pub(crate) use link::Links;
