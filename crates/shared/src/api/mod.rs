//! The types through which a driver (the server or the simulator) runs a node.

pub mod config;
pub mod feed_files;
pub mod invalidation;
pub mod io;
pub mod job;
pub mod options;
pub mod raft_config;
pub mod status;
pub mod stored;
