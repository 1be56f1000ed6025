//! Code that chain and leader-follower replication have in common. Both replicate a log under epochs and
//! leases that a catalog assigns.

pub(crate) mod codec;
pub(crate) mod config;
pub(crate) mod invariants;
pub(crate) mod log;
pub(crate) mod snapshot;
