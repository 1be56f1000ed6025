//! The administrative commands, as the node of the client runs them.

mod addresses;
pub(crate) mod cluster;
pub(crate) mod contract;
pub(crate) mod followers;
pub(crate) mod guarantees;
pub(crate) mod info;
pub(crate) mod region_loss;
pub(crate) mod reply;
pub(crate) mod swap;
pub mod traffic;
