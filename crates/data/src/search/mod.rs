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

mod account;
mod aggregate;
pub(crate) mod commands;
mod definition;
mod gather;
mod hits;
mod index;
mod info;
mod page;
mod part;
mod query;
mod reader;
mod request;
mod rows;
mod source;
mod text;
mod vector;

pub use self::account::{Account, CancelGuard, QueryMemory, TIMED_OUT};
pub use self::commands::is_part;
pub use self::definition::{Definition, Row, unknown_index};
pub use self::gather::{Gather, Next};
pub use self::index::Index;
pub(crate) use self::index::tracker::Trackers;
pub use self::index::tracker::{Backlog, Update};
pub use self::part::{Question, index_of_part};
pub use self::rows::answer_bytes;

use crate::table::prelude::*;

type Fallible<T> = Result<T, ErrorReply>;

/// Names something that Redis may have, and Keypact lacks.
fn unsupported(kind: &str, name: &[u8]) -> ErrorReply {
    ErrorReply::err(format!("the {kind} `{}` is unknown or not supported", quoted(name)))
}

/// Looks a keyword up, in any case.
fn lookup<T: Copy>(kind: &str, name: &[u8], table: &[(&'static str, T)]) -> Fallible<(&'static str, T)> {
    table.iter().find(|(known, _)| is(name, known)).copied().ok_or_else(|| unsupported(kind, name))
}

fn count(text: &[u8]) -> Fallible<usize> {
    at_least(text, 0, "a count must be an integer of at least 0")
}

fn real(text: &[u8]) -> Fallible<f64> {
    crate::float::parse(text).ok_or_else(|| ErrorReply::err(format!("`{}` is not a number", quoted(text))))
}

/// Takes a count, and that many words.
fn counted<'a>(words: &mut Words<'a>) -> Fallible<Vec<&'a [u8]>> {
    let count = count(words.value()?)?;
    require(count <= words.left(), "a count is greater than the number of arguments after it")?;
    Ok(words.take(count).collect())
}
