//! One whole node: catalog, routing, replicas.
//!
//! A [`Node`] is deterministic and has no clock, socket, thread or file (`clippy.toml` enforces that). A driver, either the server or the
//! simulator, builds it with [`NodeRecovery`], gives it batches of [`Event`]s, and executes its requests through [`NodeIo`].
//!
//! **It owns** the [`Node`], which assembles the internal crates below, passes each event to one of them, and drains the queues between
//! them. **It may call** all of them. **It must never** make a decision that belongs to one of them.
//!
//! | crate | job |
//! |---|---|
//! | `keypact-features` | connection state, commits across partitions, change feeds, messages, backups |
//! | `keypact-controller` | members, keyspaces, placement, moves and failover |
//! | `keypact-router` | key to group to node; ordering, forwarding, fan-out, deadlines |
//! | `keypact-replica` | which replicas exist here; each one's protocol and data |
//! | `keypact-shared` | frames, peers, timers, jobs and limits |
//! | `keypact-catalog` | the replicated record of nodes, keyspaces and groups |
//! | `keypact-support` | collections, parsers and injected bugs |
//!
//! Depend on this crate, and not on those. Only the paths that it exports are within the compatibility promise.
//!
//! Invariant: a write is acknowledged only after its group committed it, and reported as not applied only if it had no effect. Every other
//! outcome is `UNCERTAIN`.

pub mod backup;
mod compat;
mod event;
#[doc(hidden)]
mod health;
mod node;
mod recovery;
mod scheduler;

pub use compat::{GROUPS, NodeInput, Outside};
pub use event::Event;
pub use keypact_catalog::{
    Atomicity, CATALOG, CLUSTER_NODES_MAX, CLUSTER_VERSION, Catalog, CatalogCommand, DEFAULT, Durability,
    Eviction, GONE_MAX, KeyOrdering, Keyspace, LeaseHolder, Location, MANIFEST, Member, NODES_MAX,
    Partitioning, Policy, PolicyError, ReadPolicy, Reads, Replication, Roster, StoreEvent, StoreRequest,
    Survive,
};
pub use keypact_controller::{JoinProgress, Order, OrderRefusal};
pub use keypact_features::{ClientState, SessionStats, TransactionStats};
pub use keypact_replica::{PeerReport, ReplicaReport};
pub use keypact_shared::api::config::{ConfigError, NodeConfig};
pub use keypact_shared::api::io::{LogEvent, LogLevel, NodeIo, Traffic};
pub use keypact_shared::api::options::NodeOptions;
pub use keypact_shared::api::status::{
    Counters, GoneStatus, GroupStatus, NodeStatus, Role, SeatStatus, Status,
};
pub use keypact_shared::ids::SessionId;
pub use keypact_shared::wire::PeerFrame;
pub use keypact_shared::wire::message::{Forward, ForwardReply, PeerMessage, Resolution};
pub use node::Node;
pub use recovery::{NodeRecovery, StartError};

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use keypact_catalog::{
        CORE_PORT_STRIDE, CORES_MAX, Claims, Core, CoreRow, Feature, GroupLayout, OwnPort, RelocationState,
        Share, Storage, check_region_name, core_address, option_table,
    };
    pub use keypact_controller::ChangeStatus;
    pub use keypact_data::internal::escaped;
    pub use keypact_features::{
        AbortReason, EXEC_ABORTED, FeedReader, FrontEnd, FrontStep, NO_SUCH_TARGET, OpenTransaction,
        Remainder, RetentionReport, StoredIndex, TrackingOptions, TrackingStats, library_source,
    };
    pub use keypact_replica::{CheckpointLinks, ExpandedChunk, SearchFigures};
    pub use keypact_shared::api::feed_files::{BlockAddress, FeedFileEvent, FeedFileRequest};
    pub use keypact_shared::api::invalidation::{Cause as InvalidationCause, Invalidation, Redirect};
    pub use keypact_shared::api::job::{Job, JobId};
    pub use keypact_shared::api::stored::StoredState;
    pub use keypact_shared::jobs::{JOBS_MAX, JobReport};
    pub use keypact_shared::queries::cursors::{CURSORS_FULL, is_cursor_of, is_cursor_refusal};
    pub use keypact_shared::resources::budgets::background::BackgroundReport;
    pub use keypact_shared::resources::capacity::spills::{MISS_BOUNDS_US, MissLatency, ResidencyFigures};
    pub use keypact_shared::resources::memory::{Budget, MemoryReport};
    pub use keypact_shared::wire::capacity::DiskSpace;
    pub use keypact_support::blob::Blob;
    pub use keypact_support::plant::NodeBug;
    pub use keypact_support::wording::{agreeing, counted, grouped};

    pub use crate::node::account::{AccountFigures, AccountRequest, PurposeFigures};
    pub use crate::node::catalog_check::{CatalogCheck, CatalogVerdict};
    pub use crate::node::indexes::IndexName;
    pub use crate::node::listings::ServedPartition;
    pub use crate::node::members::Members;
    pub use crate::node::operations::{Save, SaveProgress};
    pub use crate::node::replicas::Replicas;
    pub use crate::node::reports::NodeFigures;
    pub use crate::node::residency::{DefragmentationPass, ResidencyReport};
    pub use crate::recovery::loading::CheckpointLoad;

    pub mod health {
        pub use crate::health::*;
    }

    pub mod input {
        pub use keypact_support::input::*;
    }

    pub mod scheduler {
        pub use crate::scheduler::*;
    }

    pub mod sorted {
        pub use keypact_support::sorted::*;
    }

    pub mod traffic {
        pub use keypact_controller::traffic::*;
    }
}

#[cfg(test)]
mod tests;
