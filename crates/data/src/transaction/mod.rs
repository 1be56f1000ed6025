//! A partition's side of transactions across partitions.
//!
//! | item | job |
//! |---|---|
//! | [`Request`] | what a client asked for |
//! | [`Program`] | divides its commands among partitions, and assembles the replies |
//! | [`locks_of`], [`conflicts`] | which keys a command must have to itself |
//! | [`Trial`] | evaluates a partition's share at its leader, without changing the data |
//! | [`Record`], [`records_entry`] | the two-phase commit records in a partition's log |

pub(crate) mod fields;
mod locks;
mod program;
mod request;
pub(crate) mod staged;
pub(crate) mod state;
mod statement;
pub(crate) mod steps;
#[cfg(test)]
mod tests;
mod trial;

pub use locks::{conflicts, locks_of, partition_lock, spare, token_lock};
pub use program::{Layout, Program, Step};
pub use request::{Request, Watch, names_database};
pub use state::{Record, TABLE_LIMITS, placeholder_for, records_entry, records_of};
pub(crate) use trial::rounds_of;
pub use trial::{Trial, evaluated_at_ms};
