//! How full a node's disk is, and what it therefore refuses.

use keypact_node::internal::DiskSpace;

#[derive(Clone, Copy, Default, Debug)]
pub struct DiskUsage {
    pub available_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Level {
    #[default]
    Ample,
    Low,
    Full,
}

/// Which commands are refused in a partition that needs a node's disk. The numbers are sent to peers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Refusal {
    #[default]
    Nothing = 0,
    /// Those that add data. The others are how a client frees space.
    Writes = 1,
    /// Also the other commands that applications keep appending to the log: there is no space for another segment.
    Appends = 2,
}

impl From<DiskSpace> for Refusal {
    fn from(space: DiskSpace) -> Refusal {
        match space {
            DiskSpace::Ample => Refusal::Nothing,
            DiskSpace::Full => Refusal::Writes,
            _ => Refusal::Appends,
        }
    }
}
