//! The catalog: the replicated record of a cluster's nodes, keyspaces and groups. This crate is internal. Only what `keypact_node`
//! exports from it is within the compatibility promise.
//!
//! **It owns** the [`Catalog`], which is a state machine: committed entries go in, and everything else only reads it.
//!
//! **It may call** `keypact_data` and `keypact_search`, for the rows that it stores on their behalf.
//!
//! **It must never** send a message, read a clock or know what one node has on its disk. Applying an entry gives the same state at
//! every node and in every later release.
//!
//! | module | contents |
//! |---|---|
//! | `catalog`, `log` | the state machine; its entries and snapshots |
//! | `nodes`, `keyspaces`, `topology` | members and hosts; keyspaces, groups and routes; the changes of their placement |
//! | `policy` | what a keyspace chooses, and the options that say so |
//! | `tables`, `indexes` | the small tables of other crates, such as followers and distances, and the decoded rows of search indexes |
//! | `version`, `lease` | the features of each cluster version; how recent a node's copy is |
//! | `views`, `testing` | summaries for the front end and the simulator; catalogs for tests |

#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    rustdoc::private_intra_doc_links,
    reason = "only the crates of the node use this one"
)]

mod catalog;
mod indexes;
mod keyspaces;
mod lease;
mod log;
mod nodes;
mod policy;
mod tables;
pub mod testing;
mod topology;
mod version;
mod views;

use keypact_protocol::GroupId;

pub use crate::catalog::{
    CLUSTER_VERSION, Catalog, DATABASES, GROUPS_MAX, KEYSPACES_MAX, NAME_BYTES_MAX, founders,
    members_in_entry, voters_wanted,
};
pub use crate::indexes::coverage as index_coverage;
pub use crate::indexes::temporary::{ExpiryMark, IndexUse, LastUses};
pub use crate::indexes::{Indexes, index_key};
pub use crate::keyspaces::databases::{Swap, SwapStep};
pub use crate::keyspaces::descriptor::{
    DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState, Placement,
    PlacementState, Span, Split, partition_name,
};
pub use crate::keyspaces::group_set::GroupSet;
pub use crate::keyspaces::relocation::{
    Blueprint, Cancellation, Phase, Purpose, Relocation, RelocationStep, Sender, Transition,
};
pub use crate::keyspaces::routes::{Route, Routes};
pub use crate::keyspaces::system::{RegionalCoordinator, SYSTEM_DATABASE, System, coordinators};
pub use crate::lease::CatalogLease;
pub use crate::log::command::{CatalogCommand, Keyspace};
pub use crate::log::snapshot::{CatalogLoader, CatalogWriter};
pub use crate::log::store::{LeaseHolder, StoreEvent, StoreRequest};
pub use crate::log::update::{Change, ControllerState, Layout, Update};
pub use crate::nodes::cores::{CORE_PORT_STRIDE, CORES_MAX, Core, CoreRow, Service, core_address};
pub use crate::nodes::hosts::{Hosts, MAJORITY_HOSTS, host_name};
pub use crate::nodes::location::{Location, OwnPort};
pub use crate::nodes::roster::{CLUSTER_NODES_MAX, GONE_MAX, Member, NODES_MAX, Roster};
pub use crate::policy::geography::check_region_name;
pub use crate::policy::options::table::{self as option_table, Effective, OPTIONS, Scope};
pub use crate::policy::options::{Options, number, quoted};
pub use crate::policy::reads::Reads;
pub use crate::policy::{
    Atomicity, Durability, Eviction, KeyOrdering, Partitioning, Policy, PolicyError, REPLICAS_MAX,
    ReadPolicy, Replication, SPLIT_POINT_BYTES_MAX, Storage, Survive,
};
pub use crate::tables::fences::Fences;
pub use crate::tables::followers::{Attachment, Destination, FollowerRun, Followers, LateFence, NewEpoch};
pub use crate::tables::readers::InheritedCursor;
pub use crate::tables::refusals::{EntryId, Refusal, Refusals, Remedy};
pub use crate::tables::restoring::Restoring;
pub use crate::tables::shares::{Share, Shares};
pub use crate::tables::{RecordChange, Table, topic_of};
pub use crate::topology::Handoff;
pub use crate::version::Feature;
pub use crate::views::claims::Claims;
pub use crate::views::layouts::GroupLayout;
pub use crate::views::relocations::RelocationState;

/// The id under which the list of local replicas is stored as a checkpoint. It is not a group.
pub const MANIFEST: GroupId = GroupId(0);
/// The group that holds the catalog.
pub const CATALOG: GroupId = GroupId(1);
/// The group of keyspace `default`, unless the cluster was founded with another policy for it.
pub const DEFAULT: GroupId = GroupId(2);
