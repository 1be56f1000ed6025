//! The types through which a driver (the server or the simulator) runs a node.

pub(crate) mod config;
pub(crate) mod event;
pub(crate) mod feed_files;
pub(crate) mod invalidation;
pub(crate) mod io;
pub(crate) mod job;
pub(crate) mod options;
pub(crate) mod raft_config;
pub(crate) mod status;
pub(crate) mod stored;
