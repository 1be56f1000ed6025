//! The record of what a seed has done to its cluster, from which the checks take their excuses.
//!
//! A node with a bug may also be wrong about its own condition, so nothing here comes from a node's opinion. The [`watch`] measures at the
//! boundary of each process what the simulator and the lab have done to it, and recognizes the [`requests`] of the test itself, with the
//! [`couplings`] that they make between keyspaces. Only the [`placement`] of partitions is read from the committed catalog. The checks
//! ask the questions in [`excuses`]. A node's report only narrows which of the measured [`delays`] count.

mod couplings;
mod delays;
mod excuses;
mod placement;
mod record;
mod requests;
mod script_locks;
#[cfg(test)]
mod tests;
mod watch;

pub(super) use self::record::{FaultRecord, Scope};
pub(super) use self::watch::FaultWatch;
