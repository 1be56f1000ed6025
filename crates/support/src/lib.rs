//! Small types and functions for all layers of a node. This crate is internal, and outside the compatibility promise.
//!
//! | module | contents |
//! |---|---|
//! | [`sorted`], [`table`] | the ordered collections and the hash table that deterministic code may use |
//! | [`input`], [`wording`], [`units`] | sizes and durations as people type them; counted nouns; units of time |
//! | [`plant`] | the injected bugs of the node, its front end and the followers |
//!
//! **It owns** no state of a node. **It may call** `keypact_data`, for its sort. **It must never** know of a catalog, a replica or a peer.

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the crates of the node use this one")]
// Clippy accepts this exception only for a whole crate.
#![allow(clippy::disallowed_macros, reason = "tests enable injected bugs per thread")]

pub mod input;
pub mod plant;
pub mod sorted;
pub mod table;
pub mod units;
pub mod wording;
