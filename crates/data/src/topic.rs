//! The log of totally ordered topics, stored as strings in a partition of its own.
//!
//! A record's key is its position, counted from 1. Its value is the log's size before it, then the body. The oldest are deleted when
//! the log exceeds its limit. They have no deadline, because a clock step would expire records that no node has read yet.

use bytes::{Buf, Bytes};

use crate::Partition;
use crate::entry::topic::Bounds;
pub use crate::entry::topic::{append, appended};

/// The position of the last record; 0 before the first.
#[must_use]
pub fn last_position(partition: &Partition) -> u64 {
    Bounds::load(&partition.store).last
}

/// The body at a position, if it is retained.
#[must_use]
pub fn record(partition: &Partition, position: u64) -> Option<Bytes> {
    let mut value = partition.store.find(&position.to_be_bytes())?.value();
    value.try_get_u64().ok()?;
    Some(value)
}
