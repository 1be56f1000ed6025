//! The router of a node, and the services that it offers to the layers above. This crate is internal, and outside the compatibility
//! promise.
//!
//! **It owns** the [`DataPlane`]: the local replicas, and the commands on their way to any replica and back.
//!
//! **It may call** the replicas and the shared parts of the node.
//!
//! **It must never** call the controller or a feature. They call it through [`Services`], and get their results later, as notices.
//! It never reorders the commands of one connection for one group.
//!
//! | module | contents |
//! |---|---|
//! | `data_plane` | joins the router and the replicas, and delivers peer frames and results |
//! | `router`, `connection` | finds the group of each command; keeps the order of one connection |
//! | `stream`, `inbound` | one connection's commands for one group, at the sender and at the receiver |
//! | `fan_out`, `queries` | the commands and the search queries that cover several partitions |
//! | `reporters` | the replicas that report their changed keys to this node |
//! | `services` | the only access that the controller and the features have to all of this |

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the crates of the node use this one")]

mod connection;
mod data_plane;
mod fan_out;
mod inbound;
mod queries;
mod reporters;
mod router;
mod services;
mod stream;

pub use crate::connection::milestones::Milestone;
pub use crate::data_plane::DataPlane;
pub use crate::data_plane::delays::probe_for_stalls;
pub use crate::fan_out::goes_key_by_key;
pub use crate::router::Routing;
pub use crate::services::Services;
pub use crate::stream::resend::RETENTION_MARGIN_MS;

/// What the controller and the features may name of the replicas, on whose crate they do not depend.
pub mod replica {
    pub use keypact_replica::{
        Culprit, HandoverState, Holds, LISTED_BYTES_MAX, Order, RENEW_MS, Recovered, Sender, Soundness,
        StoppedEntry, first_view, leader_follower_durability, quiescence_hint,
    };
}
