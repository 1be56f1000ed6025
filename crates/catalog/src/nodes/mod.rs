//! The nodes of the cluster: who belongs to it, where each one runs, and which of them share a host.

pub(crate) mod cores;
pub(crate) mod hosts;
pub(crate) mod location;
pub(crate) mod locations;
pub(crate) mod roster;
