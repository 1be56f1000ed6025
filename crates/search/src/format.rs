//! The format of the parts of a query, which follows the cluster version.

use keypact_resp::ErrorReply;

use crate::words::Fallible;

/// What the nodes of a cluster can exchange. The client's node and the partitions each parse a query, and must agree on its statistics and rows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    /// Any other node may be of the release that has only cluster version 4.
    Version4,
    Version5,
    /// Reducers have compact states, and rows are chosen before they are loaded.
    Version6,
}

impl Format {
    /// Refuses a feature that the nodes of version 4 do not know.
    pub(crate) fn require_version_5(self, feature: &str) -> Fallible<()> {
        match self {
            Format::Version4 => Err(ErrorReply::err(format!("{feature} needs cluster version 5"))),
            Format::Version5 | Format::Version6 => Ok(()),
        }
    }
}
