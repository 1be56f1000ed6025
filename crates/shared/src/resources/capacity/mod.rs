//! What a node knows about memory limits and full disks. `groups::pressure` acts on it.
//!
//! ```text
//! limits.rs    usage against `maxmemory` and each keyspace's `MAXMEMORY`; when writes wait or are refused
//! usage.rs     sizes and key ages of the partitions that other nodes lead
//! copies.rs    the keys that exist twice while a keyspace changes
//! spills.rs    the memory for the values of disk keyspaces
//! disks.rs     which nodes have a full disk, and which groups continue without them
//! ```
//! Nothing here is durable or needed for safety. Reports between nodes are repeated, and expire when they stop.

pub mod copies;
pub mod disks;
mod growth;
pub mod limits;
pub mod spills;
pub mod usage;

use keypact_catalog::{Catalog, Feature};

/// Whether the nodes exchange [reports](crate::wire::capacity). Until they do, each evicts by itself, and any full disk stops all writes.
pub fn is_supported(catalog: &Catalog) -> bool {
    catalog.supports(Feature::CapacityReports)
}
