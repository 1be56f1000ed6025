//! The tools that copy a cluster's data: `keypact import`, `export`, `backup` and `restore`.
//!
//! This crate is plumbing for the `keypact` binary, outside the compatibility promise. It has everything that decides what is copied and
//! when a copy is complete. Its followers reach clocks, threads, sockets and the terminal only through `host`, so the simulator runs the
//! same code against whole nodes (`docs/decisions/0087`).
//!
//! ```text
//! import     follows a Redis server by PSYNC or by keyspace events ─┐
//! export     follows the cluster's feeds into a standby ────────────┼─▶ link, peer ─▶ host
//! backup     follows the cluster's feeds into files; restores them ─┘
//! ```

#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod compare;
#[doc(hidden)]
pub mod copy;
#[doc(hidden)]
pub mod export;
#[doc(hidden)]
pub mod failure;
#[doc(hidden)]
pub mod feeds;
#[doc(hidden)]
pub mod finish;
#[doc(hidden)]
pub mod host;
#[doc(hidden)]
pub mod import;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod secrets;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod unsupported;

mod clock;
mod files;
mod indexes;
mod journal;
mod ledger;
mod libraries;
mod link;
mod locate;
mod meter;
mod peer;
mod rdb;
mod registration;
mod scan;
mod seen;
mod spool;
mod target;
mod topology;
mod writer;
