//! The part of the etcd v3 API that the catalog uses: ranges, transactions, leases, watches and authentication.
//!
//! The messages are declared in Rust, so that building needs no `protoc`.

mod client;
mod config;
mod messages;

pub use client::{Client, Error, Transaction, Watch};
pub use config::Config;
pub use messages::KeyValue;
