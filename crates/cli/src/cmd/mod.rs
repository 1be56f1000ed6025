//! The commands, one file each.

#[cfg(feature = "lab")]
pub(crate) mod advise;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod check;
pub(crate) mod command_table;
pub(crate) mod completions;
pub(crate) mod context;
pub(crate) mod debug;
pub(crate) mod demo;
pub(crate) mod feed;
mod feed_offer;
pub(crate) mod init;
pub(crate) mod keyspace;
#[cfg(feature = "lab")]
pub(crate) mod lab;
pub(crate) mod man;
pub(crate) mod migrate;
pub(crate) mod node;
pub(crate) mod operator_password;
pub(crate) mod rebalance;
pub(crate) mod runbook;
pub(crate) mod serve;
#[cfg(feature = "lab")]
pub(crate) mod sim;
pub(crate) mod status;
pub(crate) mod up;
pub(crate) mod verify;
pub(crate) mod workloads;
