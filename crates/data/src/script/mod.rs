//! Lua scripts and functions, replicated by their effects.
//!
//! The node that receives `EVAL` or `FCALL` resolves the source and builds a [`Call`]. The partition's leader runs
//! queued calls with [`Engine::evaluate`], which leaves the partition unchanged and returns the writes as a
//! log entry. Replicas never run Lua, so the interpreter need not be deterministic.

mod batch;
mod bit;
mod bridge;
mod concat;
mod convert;
mod depth;
pub(crate) mod drain;
mod engine;
mod host;
mod info;
mod json;
pub(crate) mod limits;
mod msgpack;
pub(crate) mod overlap;
mod segment;
pub(crate) mod source;
mod structs;
mod vm;
mod wait;
mod zero_bytes;

pub use crate::entry::script::{Call, Digest, is_call, key_count, transaction};
pub use engine::{Engine, Evaluation};
pub use host::{Attempt, Called, Environment};
pub use limits::Limits;
pub(crate) use source::parse_library;
pub use source::{FunctionInfo, Library, declares_no_writes, digest};

#[cfg(test)]
mod tests;
