//! The decoder of RDB files and values, from Redis 2.6 to 8.8 and Valkey 9.1. `RESTORE` and `keypact import` share it.
//!
//! It reads a byte stream and passes a value to its caller in [parts](Part), so a collection need not fit in memory.
//!
//! Invariant: memory is allocated only for bytes that have arrived, never for a length that the input claims.
//!
//! Invariant: replicas of all releases decode a logged `RESTORE` alike. What is accepted for a type must therefore not change.

mod file;
mod input;
mod module_data;
mod stream;
mod value;
mod ziplist;

use std::io::{self, BufRead};

use crate::values::Kind;
pub(crate) use file::FUNCTION;
pub use file::{File, Key, Record, has_signature};
pub(crate) use input::{Input, Rules};
pub use module_data::{SEARCH_INDEXES, SPELLING_DICTIONARIES};
pub use stream::{Detail, Fields, StreamState};
pub(crate) use stream::{Idempotence, Producer, StreamConsumer, StreamGroup};
pub(super) use value::{Dialect, read_value};

/// A piece of a value. All parts of one value belong to one data type.
pub enum Part<'a> {
    String(&'a [u8]),
    /// Of a list.
    Element(&'a [u8]),
    /// Of a set.
    Member(&'a [u8]),
    /// Of a hash. The deadline is in Unix milliseconds.
    Field {
        name: &'a [u8],
        value: &'a [u8],
        deadline_ms: Option<u64>,
    },
    /// Of a sorted set. The score is not NaN.
    Scored {
        member: &'a [u8],
        score: f64,
    },
    /// Of a stream. The ID has the milliseconds in its high half.
    Entry {
        id: u128,
        fields: Fields<'a>,
    },
    /// Follows a stream's entries.
    StreamState(&'a StreamState),
    /// Of one of Keypact's own types. The type's command to add takes the cursor and the bytes.
    Chunk {
        kind: Kind,
        cursor: u64,
        bytes: &'a [u8],
    },
    /// The text of a whole JSON document, which has not been checked.
    Document(&'a [u8]),
    /// Of a dictionary of suggestions. It has not been checked.
    Suggestion(crate::values::suggestions::Suggestion<'a>),
    /// The value cannot be represented, for this reason. Other parts may follow, and the input remains usable.
    Unsupported(&'a str),
}

/// Receives the parts of a value. An error ends the decoding.
pub type Sink<'s> = &'s mut dyn FnMut(Part<'_>) -> io::Result<()>;

/// Decodes a `DUMP` payload, which `source` must end with. The checksum is verified after the last part.
pub fn read_payload(source: &mut dyn BufRead, sink: Sink<'_>) -> io::Result<()> {
    let mut input = Input::new(source, Rules::IMPORT);
    let tag = input.byte()?;
    // The version comes last. The one type that depends on it was written only by release candidates of Redis.
    read_value(&mut input, tag, Dialect::Valkey, sink)?;
    input.skip(2)?;
    input.verify_checksum()?;
    if source.fill_buf()?.is_empty() { Ok(()) } else { Err(damaged()) }
}

/// All errors of the decoders themselves have the kind `InvalidData`.
pub(crate) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

pub(crate) fn damaged() -> io::Error {
    invalid("the data is damaged")
}
