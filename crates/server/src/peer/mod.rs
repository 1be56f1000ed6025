//! Connections between nodes: two per pair, control and bulk, so that a vote never queues behind a snapshot.
//!
//! The node with the lower id dials. Both connections are probed, and when either fails both are reset: otherwise heartbeats could
//! keep a leader in office whose entries no longer arrive.

mod compression;
mod delay;
mod frame;
mod frame_reader;
mod handshake;
pub(crate) mod link;
mod receiving;
mod resolver;
mod tasks;
pub(crate) mod transport;
mod upkeep;

pub(crate) use frame::Frame;
pub(crate) use frame_reader::{FrameReader, READ_TURN_BYTES};
pub(crate) use handshake::{Credentials, Cut};
pub(crate) use link::{LinkId, Links};
