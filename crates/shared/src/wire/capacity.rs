//! The reports that nodes exchange about their memory limits and full disks.

use serde::{Deserialize, Serialize};

/// A message between nodes. Variants are encoded by position: only append.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Asks for the usage of those of these groups that the receiver leads.
    AskUsage {
        groups: Vec<u64>,
        wants_cohorts: bool,
    },
    Usage(Vec<GroupUsage>),
    /// Asks a group's leader to evict down to this size. A size, unlike an amount, can be requested by several nodes at once.
    Evict {
        group: u64,
        target_bytes: u64,
    },
    /// The state of the sender's disk, and the groups that it wants replicated although it is full.
    Disk {
        space: DiskSpace,
        shrunk_groups: Vec<u64>,
    },
    /// Asks the group's leader for an empty entry, after which the sender can write a new checkpoint.
    Tick {
        group: u64,
    },
    /// `Disk` with the sender's free space, and whether its data has grown too far into the reserve. From cluster version 6 on.
    MeasuredDisk {
        space: DiskSpace,
        shrunk_groups: Vec<u64>,
        available_bytes: u64,
        is_overgrown: bool,
    },
}

/// A leader's report on one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupUsage {
    pub group: u64,
    pub bytes: u64,
    /// The fields of each `Cohort`, if they were asked for. Empty if the partition cannot evict.
    pub cohorts: Option<Vec<[u64; 3]>>,
}

/// How much free space a node's disk has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DiskSpace {
    /// More than its reserve.
    #[default]
    Ample,
    /// Less than its reserve.
    Full,
    /// Too little for another log segment.
    Exhausted,
}
