//! Changes the members of the cluster and of its Raft groups.

pub(crate) mod former_voter;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod reconfigure;
