//! Coordination protocols, each behind a feature of its own name; both are in the default.
//!
//! | feature | module | what a group agrees on |
//! |---|---|---|
//! | `raft` | [`raft`] | one log, as long as a majority lives |
//! | `two-phase-commit` | [`two_phase_commit`] | whether a change of several groups happens, in all of them or in none |
//!
//! They are values that take inputs and write effects. Sockets, files and clocks are yours; how they come together stands in [`protocol`].
//! `keypact-driver` runs Raft on real ones, and `examples/` has a host for two-phase commit.
//!
//! ```
//! # #[cfg(feature = "raft")] {
//! use keypact_coordination::protocol::{Gate, Incarnation, Lsn, NodeId, Protocol, Recover};
//! use keypact_coordination::raft::{Config, Raft, Role};
//!
//! // The first start of a member of three: no checkpoint, no records. The last number is to differ in every life.
//! let members = [1, 2, 3].map(|id| (NodeId(id), Incarnation(1)));
//! let config = Config::new(NodeId(1), members.to_vec());
//! let member = Raft::begin(config, None, 7).expect("there is nothing to read").finish();
//! let gate: Gate<Raft> = Gate::new(Lsn::ZERO);
//! // It campaigns when `handle` is given the timer that it asks for.
//! assert_eq!(member.role(), Role::Follower);
//! # }
//! ```
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

#[cfg(feature = "raft")]
pub mod raft;
#[cfg(feature = "two-phase-commit")]
pub mod two_phase_commit;

/// The contract that all protocols are written to, and the types of its own: [`protocol::NodeId`], [`protocol::Gate`], [`protocol::bytes`].
pub use keypact_protocol as protocol;
