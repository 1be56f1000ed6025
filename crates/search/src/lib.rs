//! Indexes over hashes and JSON documents, and the queries of `FT.SEARCH` and `FT.AGGREGATE`. They need cluster version 4.
//!
//! ```text
//! client's node                 each partition
//! Gather ── a part ──────────▶  Question ─┐         write ──▶ Tracker notes the key
//!                                         ▼                      │
//!        ◀─ its best rows ────  a clone of the Index ◀── Update ─┘
//! ```
//! A [`Definition`] is a row of the catalog. An [`Index`] is local to a replica and derived from its keys, so no snapshot, backup or
//! relocation contains one. It holds clones of its documents, and is copied on write. Neither updates nor queries need the partition.
//!
//! Invariant: a [`Question`] is answered by the index that has every [`Update`] taken before it, and none taken after it.
//!
//! The crate serves only `keypact-node`, and is outside the compatibility promise.

#![doc(hidden)]

mod access;
mod account;
mod aggregate;
mod alteration;
mod chinese;
mod content;
mod definition;
mod expression;
mod format;
mod gather;
mod highlight;
mod hits;
mod hybrid;
mod index;
mod index_filter;
mod info;
mod page;
mod part;
mod query;
mod reader;
mod request;
mod rows;
mod shape;
mod source;
mod tag_values;
mod text;
mod vector;
mod words;

pub use keypact_data::internal::indexing::{Update, is_part};

pub use self::account::{Account, CONTENDED, CancelGuard, QueryMemory, TIMED_OUT};
pub use self::aggregate::cursor::Cursor;
pub use self::alteration::needs_added_field;
pub use self::chinese::dictionary_bytes;
pub use self::definition::{Definition, Row, unknown_index};
pub use self::gather::{Gather, Next};
pub use self::index::{Footprint, Index};
pub use self::part::{Question, index_of_part};
pub use self::rows::answer_bytes;
