//! The state and the vocabulary that all layers of a node share. This crate is internal. Only what `keypact_node` exports from it is
//! within the compatibility promise.
//!
//! **It owns** [`Shared`](env::Shared), of which a node has one, and the frames that nodes send each other.
//!
//! **It may call** the catalog, to read it, and the driver, through [`NodeIo`](api::io::NodeIo).
//!
//! **It must never** know a replica, a connection's commands or a feature. What it has for them waits in a queue of [`env`](mod@env).
//!
//! | module | contents |
//! |---|---|
//! | [`api`], [`ids`], [`errors`] | the types that a driver sees; the names of connections; the errors that a node answers with |
//! | [`env`](mod@env) | the environment of one event, and the queues through which results travel upward |
//! | [`wire`], [`transport`], [`peers`] | the frames; how they are sent; what is known of the other nodes |
//! | [`resources`], [`jobs`], [`timers`] | the memory budget and other limits; the workers; the timers |
//! | [`interpreters`], [`queries`] | the Lua interpreters; what the queries at all replicas have in common |

#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    rustdoc::private_intra_doc_links,
    reason = "only the crates of the node use this one"
)]

pub mod api;
pub mod env;
pub mod errors;
pub mod ids;
pub mod interpreters;
pub mod jobs;
pub mod peers;
pub mod queries;
pub mod resources;
pub mod timers;
pub mod transport;
pub mod wire;
