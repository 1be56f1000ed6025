//! The state of a gossip keyspace: Redis commands over conflict-free replicated data types.
//!
//! A [`Store`] is one observed-remove set of immutable items, each named by a dot. A command removes the items it replaces and adds new
//! ones; its [`Delta`] lists both. A key's value is a function of its live items, so replicas that have applied the same deltas agree.
//!
//! | item | written by | concurrent items |
//! |---|---|---|
//! | register | `SET`, `HSET`, `ZADD`, `RPUSH` | the latest hybrid stamp wins |
//! | count | `INCRBY`, `HINCRBY`, their float forms, `ZINCRBY` | are added to each other and to a numeric register |
//! | sketch | `PFADD` | their union counts |
//! | member | `SADD` | any of them keeps the member |
//! | deadline | `EXPIRE`, `PERSIST` | the latest time wins |
//! | reset | deleting another replica's count | is subtracted if that count continues |
//!
//! See Almeida, Shoker and Baquero, "Delta State Replicated Data Types" (2018), section 7. Unlike `keypact_crdt::OrMap`, the store is also
//! indexed by dot and is copy-on-write, so repairs and checkpoints proceed in bounded steps.

mod checkpoint;
pub(crate) mod commands;
mod copy;
pub(crate) mod cost;
mod delta;
pub(crate) mod edit;
mod eviction;
mod export;
#[doc(hidden)]
pub mod history;
mod import;
mod index;
pub(crate) mod item;
pub(crate) mod items;
mod observers;
pub(crate) mod ranking;
#[doc(hidden)]
pub mod relocation;
mod stopwatches;
mod store;
#[cfg(test)]
mod tests;
pub(crate) mod value;

pub use checkpoint::{CheckpointLoader, CheckpointWriter};
pub use commands::{KeyListing, support};
pub use delta::Delta;
pub use edit::Origin;
#[doc(hidden)]
pub use edit::Settings;
#[doc(hidden)]
pub use eviction::Victims;
pub use export::Export;
#[doc(hidden)]
pub use stopwatches::Stopwatches;
pub use store::Store;
