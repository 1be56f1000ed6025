//! Read access to a running node's data directory, for the job that reloads a stopped replica.

use bytes::Bytes;
use keypact_protocol::{GroupId, Lsn};

/// The checkpoints and the log. Its methods block, and fail with a text for the operator.
pub trait StoredState: Send {
    /// Visits the metadata of the group's checkpoint and then its chunks, if it has one.
    fn checkpoint(&self, group: GroupId, visit: &mut dyn FnMut(Bytes)) -> Result<(), String>;

    /// Visits the durable records of all groups in order, beginning at or before `from`.
    fn records(&self, from: Lsn, visit: &mut dyn FnMut(Lsn, GroupId, Bytes)) -> Result<(), String>;
}
