//! The HTTP routes of a node: probes, metrics and the web console, whose files are in `pages`.
//!
//! The routes run on the server's HTTP thread. They pass each request over a bounded channel to the node's thread, where `backend`
//! answers it from the front end. So no request can hold up the node.
//!
//! This crate serves Keypact's own binary, and is outside the compatibility promise.

#[doc(hidden)]
pub mod backend;
#[doc(hidden)]
pub mod guard;
#[doc(hidden)]
pub mod probes;
#[doc(hidden)]
pub mod routes;
#[doc(hidden)]
pub mod serve;
mod sessions;
mod viewer;
