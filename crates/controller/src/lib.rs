//! The control plane of a cluster. This crate is internal. Only what `keypact_node` exports from it is within the compatibility promise.
//!
//! **It owns** the [`Controller`], which runs at every node, and at the catalog's leader also decides on members, keyspaces, placement,
//! moves and failovers.
//!
//! **It may call** [`Services`](keypact_router::Services), and through them propose changes of the catalog.
//!
//! **It must never** call a feature, or run for a client's data command. What a new leader must know is in the catalog, or is reported
//! to it again.
//!
//! | module | contents |
//! |---|---|
//! | `controller`, `message` | the part at every node; what the controllers of two nodes send each other |
//! | `commands` | `KEYSPACE`, `CLUSTER` and their relatives at the client's node |
//! | `uplink`, `leases`, `reports` | the link to the catalog's leader; the leases on the catalog; the status of replicas |
//! | `leader`, `placement` | the decisions of the catalog's leader; the choice of each partition's nodes |
//! | `membership`, `groups` | the members of the cluster and of Raft groups; the roles in other groups |
//! | `relocation`, `stops` | the copying of keys between groups; replicas that have stopped at an entry |

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the crates of the node use this one")]

mod commands;
mod controller;
mod forecast;
mod groups;
mod leader;
mod leases;
mod membership;
mod message;
mod placement;
mod relocation;
mod reports;
mod stops;
mod uplink;

pub use keypact_replication::leader_follower::survivors_needed;

pub use crate::commands::traffic;
pub use crate::controller::Controller;
pub use crate::groups::failover::voters::saved_voters;
pub use crate::membership::join::JoinProgress;
pub use crate::membership::members::{Order, OrderRefusal};
pub use crate::placement::target_nodes;
pub use crate::placement::unmet::unmet_placements;
pub use crate::relocation::status::{ChangeStatus, ClusterView};
