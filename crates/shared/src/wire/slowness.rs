//! What a ping tells about [slow nodes](crate::peers::slowness).

use serde::{Deserialize, Serialize};

/// In what a node is slower than the others. Variants are encoded by position: only append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Symptom {
    /// Its messages are late, because of its CPU or its network.
    Responses,
    /// It takes long to sync its log.
    Disk,
}

impl Symptom {
    /// A predicate for the node's name.
    pub fn describe(self) -> &'static str {
        match self {
            Symptom::Responses => "responds much more slowly than the other nodes",
            Symptom::Disk => "syncs its log much more slowly than the other nodes",
        }
    }
}

/// The [delays](crate::peers::delays) that a node has measured itself. All are 0 on a healthy one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DelayReport {
    /// How long its recent syncs took.
    pub synced_ms: u64,
    /// How long its current sync has been running.
    pub syncing_ms: u64,
    /// The share of its recent time that the process has lost to long stalls.
    pub stalled_percent: u8,
}

/// The timings and judgements that accompany a ping.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Timings {
    /// The sender's monotonic clock.
    pub(crate) sent_ms: u64,
    /// The `sent_ms` of the receiver's slowest unanswered ping, plus the time for which the sender has held it.
    pub(crate) echo_ms: Option<u64>,
    /// How long the sender's recent syncs took, if it had any.
    pub(crate) sync_ms: Option<u64>,
    /// The sender's vote that the receiver is slow.
    pub(crate) vote: Option<Symptom>,
    /// Why the sender's breaker is open.
    pub(crate) slowness: Option<Symptom>,
    pub(crate) has_overdue_job: bool,
}
