//! The model of the cluster's health, from which status, readiness, metrics and the console are all derived.
//!
//! Each node describes itself in an [`Observation`], which lists only what is wrong. A [`Snapshot`] combines the observations that its
//! holder could collect with the catalog's [`Layout`], and [`Snapshot::assess`] turns it into a list of [`Condition`]s. Servers collect
//! observations from their peers, and the command line from each node. Neither needs a leader or a quorum.
//!
//! A condition consists of fields. The [`table`] gives it a severity, its wording and a runbook.

mod assess;
mod builds;
mod causes;
mod certificates;
mod clock;
mod condition;
mod damage;
mod doubts;
mod hosts;
mod imports;
mod layout;
mod memory;
mod message;
mod missing;
mod nodes;
mod observe;
mod offline;
mod overcommit;
mod quarantine;
mod report;
mod settling;
mod stalls;
mod stop;
mod table;
mod template;
#[cfg(test)]
mod tests;
mod tools;
mod viewer;

pub use assess::{NodeState, Snapshot};
pub use builds::awaited_build;
pub use causes::Cause;
pub use certificates::CertificateEnds;
pub use condition::{Condition, Health, Summary};
pub use hosts::{CrowdedHost, HostLayout};
pub use keypact_catalog::partition_name;
pub use keypact_replica::StoppedEntry;
pub use keypact_shared::peers::builds::BuildState;
pub use keypact_shared::wire::slowness::Symptom;
pub use layout::{KeyspaceLayout, Layout, PartitionLayout, Quorum, Site};
pub use memory::{FixedMemory, LimitUse, MemoryWatch, ServiceUse};
pub use message::{Message, Place};
pub use observe::{Fault, Finding, Observation, Observer, is_rebuilding_role};
pub use overcommit::{ServiceMemory, overcommit};
pub use quarantine::stopped_entries;
pub use report::{Fields, Report, Start};
pub use settling::Settling;
pub use stalls::{ClientHandle, StallWatch};
pub use stop::Obstacle;
pub use table::{Case, Kind, Runbook, Severity, Step};
pub use template::{duration, size};
pub use tools::ToolFault;
pub use viewer::{HIDDEN, Nobody, Quoted, Unrestricted, Viewer, hide_quoted_keys};
