//! One whole node: catalog, routing, replicas.
//!
//! A [`Node`] is deterministic and has no clock, socket, thread or file (`clippy.toml` enforces that). A driver, either the server or the
//! simulator, builds it with [`NodeRecovery`], gives it batches of [`Event`]s, and executes its requests through [`NodeIo`].
//!
//! A module imports only from its own layer and the ones below it:
//!
//! | layer | main modules | job |
//! |---|---|---|
//! | node | `node`, `recovery`, `health` | event dispatch, start-up, inspection |
//! | features | `session`, `pubsub`, `transaction`, `controller`, `backup`, `feed`, `acl` | connection state, commits across partitions, change feeds, administration |
//! | services | `services` | a feature's only access to the state below |
//! | router | `router`, `data_plane` | key to group to node; ordering, forwarding, fan-out, deadlines |
//! | groups | `groups` | which replicas exist here, and their share of the log, memory and disk |
//! | replica | `replica` | one group's protocol and data, and the components that work on them |
//! | base | `catalog`, `wire`, `peers`, `env`, `memory`, `capacity` | keyspaces and placement, frames, liveness, shared state and limits |
//!
//! Invariant: a write is acknowledged only after its group committed it, and reported as not applied only if it had no effect. Every other
//! outcome is `UNCERTAIN`.

mod acl;
pub mod backup;
mod command;
mod compat;
mod event;
mod feed;
#[doc(hidden)]
mod health;
mod node;
mod pubsub;
mod recovery;
mod scheduler;
mod search;
mod session;
mod transaction;

pub use compat::{GROUPS, NodeInput, Outside};
pub use event::Event;
pub use keypact_catalog::{
    Atomicity, CATALOG, CLUSTER_NODES_MAX, CLUSTER_VERSION, Catalog, CatalogCommand, DEFAULT, Durability,
    Eviction, GONE_MAX, KeyOrdering, Keyspace, LeaseHolder, Location, MANIFEST, Member, NODES_MAX,
    Partitioning, Policy, PolicyError, ReadPolicy, Reads, Replication, Roster, StoreEvent, StoreRequest,
    Survive,
};
pub use keypact_controller::{JoinProgress, Order, OrderRefusal};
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
pub use session::{ClientState, SessionStats};
pub use transaction::TransactionStats;

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use keypact_catalog::{
        CORE_PORT_STRIDE, CORES_MAX, Claims, Core, CoreRow, Feature, GroupLayout, RelocationState, Storage,
        check_region_name, core_address, option_table,
    };
    pub use keypact_controller::ChangeStatus;
    pub use keypact_replica::SearchFigures;
    pub use keypact_shared::api::feed_files::{BlockAddress, FeedFileEvent, FeedFileRequest};
    pub use keypact_shared::api::invalidation::{Cause as InvalidationCause, Invalidation, Redirect};
    pub use keypact_shared::api::job::{Job, JobId};
    pub use keypact_shared::api::stored::StoredState;
    pub use keypact_shared::jobs::{JOBS_MAX, JobReport};
    pub use keypact_shared::resources::budgets::background::BackgroundReport;
    pub use keypact_shared::resources::capacity::spills::{MISS_BOUNDS_US, MissLatency, ResidencyFigures};
    pub use keypact_shared::resources::memory::{Budget, MemoryReport};
    pub use keypact_shared::wire::capacity::DiskSpace;
    pub use keypact_support::blob::Blob;
    pub use keypact_support::plant::NodeBug;
    pub use keypact_support::wording::{agreeing, counted, grouped};

    pub use crate::backup::indexes::StoredIndex;
    pub use crate::feed::{FeedReader, RetentionReport};
    pub use crate::node::account::{AccountFigures, AccountRequest, PurposeFigures};
    pub use crate::node::catalog_check::{CatalogCheck, CatalogVerdict};
    pub use crate::node::indexes::IndexName;
    pub use crate::node::members::Members;
    pub use crate::node::operations::{Save, SaveProgress};
    pub use crate::node::replicas::Replicas;
    pub use crate::node::reports::NodeFigures;
    pub use crate::node::residency::{DefragmentationPass, ResidencyReport};
    pub use crate::recovery::loading::CheckpointLoad;
    pub use crate::session::front_end::{AbortReason, FrontEnd, FrontStep, OpenTransaction, Remainder};
    pub use crate::session::{EXEC_ABORTED, NO_SUCH_TARGET, TrackingOptions, TrackingStats, library_source};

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
