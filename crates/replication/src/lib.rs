//! Replication protocols, each behind a feature of its own name; all are in the default.
//!
//! | feature | module | who takes writes | what an answer means |
//! |---|---|---|---|
//! | `leader-follower` | [`leader_follower`] | the leader | it is on the leader's disk, and on those of as many followers as you chose |
//! | `chain` | [`chain`] | the head | it is on every member's disk |
//! | `gossip` | [`gossip`] | everybody | it is on one disk, and on its way to the others; types resolve conflicts |
//!
//! Each is a [`Protocol`](protocol::Protocol): a value that takes inputs and writes effects. Sockets, files and clocks are yours; how they come
//! together stands in [`protocol`]. `keypact-driver` provides them, with an example for each protocol.
//!
//! ```
//! # #[cfg(feature = "chain")] {
//! use keypact_replication::chain::{Chain, Config};
//! use keypact_replication::protocol::{Gate, GroupId, Lsn, NodeId, Protocol, Recover};
//!
//! // The first start of a member of three: no checkpoint, no records. The last number is to differ in every life.
//! let config = Config::new(NodeId(1), GroupId(1), [1, 2, 3].map(NodeId).to_vec());
//! let member = Chain::begin(config, None, 7).expect("there is nothing to read").finish();
//! let gate: Gate<Chain> = Gate::new(Lsn::ZERO);
//! // Nobody has told it yet that it is the head: `handle` takes what it hears.
//! assert!(!member.orders());
//! # }
//! ```
#![no_std]

extern crate alloc;

#[cfg(feature = "chain")]
pub mod chain;
#[cfg(any(feature = "chain", feature = "leader-follower"))]
pub mod control;
#[cfg(feature = "gossip")]
pub mod gossip;
#[cfg(feature = "leader-follower")]
pub mod leader_follower;
#[cfg(any(feature = "chain", feature = "leader-follower"))]
mod shared;

/// The types that [`gossip`] replicates.
#[cfg(feature = "gossip")]
pub use keypact_crdt as crdt;
/// The contract that all protocols are written to, and the types of its own: [`protocol::NodeId`], [`protocol::Gate`], [`protocol::bytes`].
pub use keypact_protocol as protocol;
