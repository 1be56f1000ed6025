//! Range, hash and consistent-hash partitioning, with replica placement and resumable rebalancing.
//!
//! Use this crate to decide which nodes store a key, and to move data safely when nodes join or leave. It
//! does no I/O and reads no clock: the caller supplies times and seeds, copies the data, and persists state.
//!
//! # Choosing a partitioner
//!
//! | Module | Choose it for | Cost |
//! |---|---|---|
//! | [`range`] | range queries, and partitions that split as they grow | sequential keys make one partition hot |
//! | [`hash`] | an even spread, and Redis Cluster's slots and hash tags | a range query must visit every node |
//! | [`ring`] | placement computed from weighted members, as in Dynamo | as `hash`, and many small partitions |
//!
//! Each of these modules and [`placement`] has a Cargo feature of its name. All four are enabled by default,
//! and each works alone.
//!
//! # Example
//!
//! ```
//! # #[cfg(feature = "hash")] {
//! use keypact_partitioning::hash::SlotTable;
//! use keypact_partitioning::protocol::NodeId;
//!
//! let table = SlotTable::even(&[1, 2, 3].map(NodeId)).expect("the node list is not empty");
//! assert_eq!(table.find(b"foo").owner(), NodeId(3));
//! // Keys with the same hash tag are in the same partition.
//! assert_eq!(table.find(b"{user:7}:name").owner(), table.find(b"{user:7}:cart").owner());
//! # }
//! ```
//!
//! `examples/` has a short program for each partitioner that uses UDP and a file.
//!
//! # Main types
//!
//! A partitioner maps a key to a [`Position`] in an ordered space. A [`Slice`] is a half-open interval of
//! positions, and a versioned [`Map`] assigns each slice to a replica set, whose first node is the *owner*.
//! [`Member`] gives a node's weight and failure domain. All partitioners share the rebalancing code in
//! [`placement`], and [`Holdings`], with which a node fences requests while a slice moves.
//!
//! ```text
//!   key ──▶ position ──▶ Map (version v) ──▶ replica set
//!             range: RangeKey    │
//!             hash:  Slot        │ Plan::between(map, wanted): the slices that must move
//!             ring:  Point       ▼
//!                              Executor: runs the steps; throttled, resumable after a crash
//!                                │ each completed step increments the map version
//!                                ▼
//!                              Holdings, on each node: checked for every request
//! ```
//!
//! # Guarantees
//!
//! 1. A map covers its space without gaps or overlaps, so at each version a key has exactly one replica set
//!    ([`Map::assert_invariants`]).
//! 2. A plan moves each position at most once, and copies nothing to a node that already holds it.
//! 3. A node serves a slice only from its activation until the node starts to transfer it away, provided that
//!    the caller persists [`Holdings`] before acknowledging a change.
//! 4. Placement puts the replicas of a slice on distinct hosts, and in distinct zones if there are enough.
//!
//! # Plumbing
//!
//! [`invariants`] has cluster-wide checks for simulation tests. [`protocol`] re-exports the node identifier and
//! the encoding trait. The `plant` feature compiles in injected bugs; never enable it in production.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod codec;
#[cfg(feature = "hash")]
pub mod hash;
mod holding;
pub mod invariants;
mod map;
mod member;
#[cfg(feature = "placement")]
pub mod placement;
#[cfg(feature = "range")]
pub mod range;
#[cfg(feature = "ring")]
pub mod ring;
mod slice;

pub use holding::{Holding, HoldingError, HoldingState, Holdings, MoveId};
pub use map::{Assigned, Map, MapError};
pub use member::{Domain, Member};
pub use slice::{Position, Slice};

/// The shared protocol crate, re-exported for [`protocol::NodeId`], [`protocol::Wire`] and
/// [`protocol::bytes`].
pub use keypact_protocol as protocol;
