//! Small types and functions for all layers of a node. This crate is internal, and outside the compatibility promise.
//!
//! | module | contents |
//! |---|---|
//! | [`sorted`], [`table`] | the ordered collections and the hash table that deterministic code may use |
//! | [`input`], [`wording`], [`units`] | sizes and durations as people type them; counted nouns; units of time |
//! | [`repr`], [`blob`] | the serialized form of other crates' types |
//! | [`plant`] | the injected bugs of the node, its front end and the followers |
//!
//! **It owns** no state of a node. **It may call** the libraries and `keypact_data`. **It must never** know of a catalog, a replica or a peer.

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the crates of the node use this one")]
// Clippy accepts this exception only for a whole crate.
#![allow(clippy::disallowed_macros, reason = "tests enable injected bugs per thread")]

pub mod blob;
pub mod input;
pub mod plant;
pub mod repr;
pub mod sorted;
pub mod table;
pub mod units;
pub mod wording;

/// The last arm of a `match` that names every variant of a released enum.
///
/// Such an enum is non-exhaustive, so the compiler requires a wildcard outside the crate that defines it. Put
/// `#[warn(clippy::wildcard_enum_match_arm)]` on the function: Clippy then reports a new variant that would reach this arm.
#[cold]
#[track_caller]
pub fn unknown_variant() -> ! {
    unreachable!("the crates of a node are built together, so a match knows every variant")
}
