//! Raft consensus and two-phase commit, as deterministic state machines without I/O.
//!
//! | module | feature | choose it to | needs for progress |
//! |---|---|---|---|
//! | [`raft`] | `raft` | keep one ordered log on several replicas | a majority of the voters |
//! | [`two_phase_commit`] | `two-phase-commit` | change several groups atomically | every participant and the coordinator |
//!
//! Both features are on by default. The *host*, which is your program, provides the network, storage and
//! clocks; [`protocol`] defines that interface. `keypact-driver` is a ready-made host for Raft over TCP and
//! files, and `examples/` has one for two-phase commit.
//!
//! # Example
//!
//! A Raft group with one member elects itself and commits a command. The host keeps its log in memory.
//!
//! ```
//! # #[cfg(feature = "raft")] {
//! use keypact_coordination::protocol::*;
//! use keypact_coordination::raft::{Config, Message, Raft, Record, Timer};
//!
//! #[derive(Default)]
//! struct Host {
//!     log: Vec<Record>,
//!     applied: Vec<Delivery>,
//! }
//!
//! impl Outlet<Raft> for Host {
//!     fn append(&mut self, record: Record) -> Lsn {
//!         self.log.push(record);
//!         Lsn(self.log.len() as u64)
//!     }
//!     fn deliver(&mut self, delivery: Delivery) {
//!         self.applied.push(delivery);
//!     }
//!     // This example needs no messages, timers or snapshots, so the other methods are empty.
//! #   fn send(&mut self, _: NodeId, _: Message) {}
//! #   fn reply(&mut self, _: Reply) {}
//! #   fn set_timer(&mut self, _: Timer, _: u64) {}
//! #   fn cancel_timer(&mut self, _: Timer) {}
//! #   fn checkpoint(&mut self, _: bytes::Bytes) {}
//! #   fn drop_log_before(&mut self, _: Lsn) {}
//! #   fn snapshot_out(&mut self, _: SnapshotRead) {}
//! #   fn snapshot_in(&mut self, _: SnapshotChunk) {}
//! }
//!
//! let config = Config::new(NodeId(1), vec![(NodeId(1), Incarnation(1))]);
//! let seed = 7; // A real host picks a new seed at every start.
//! let mut raft = Raft::begin(config, None, seed).expect("a valid configuration").finish();
//! let (mut gate, mut host, now) = (Gate::new(Lsn::ZERO), Host::default(), Context::default());
//!
//! let propose = Request::Propose { id: RequestId(1), command: Draft::copy_of(b"SET stock 3") };
//! for input in [Input::Start, Input::Request(propose)] {
//!     raft.handle(input, now, &mut gate.sink(&mut host));
//!     raft.flush(now, &mut gate.sink(&mut host));
//!     let synced = Lsn(host.log.len() as u64); // A real host syncs its log file here.
//!     gate.release(synced, &mut host);
//!     raft.handle(Input::Durable(synced), now, &mut gate.sink(&mut host));
//!     raft.flush(now, &mut gate.sink(&mut host));
//! }
//! // The first delivery is the new leader's no-op.
//! assert_eq!(host.applied[1].command, "SET stock 3");
//! # }
//! ```
//!
//! # Main items
//!
//! - Raft: [`raft::Raft`] and [`raft::Config`]; [`raft::Change`] to add and remove members.
//! - Two-phase commit: [`two_phase_commit::Coordinator`], [`two_phase_commit::Participant`] and
//!   their configurations.
//!
//! # Plumbing
//!
//! A host only moves each protocol's messages, records and timers between the protocol and the network, disk
//! and clock; it need not inspect them. The `invariants` modules are safety checks for simulators. Each
//! module's page lists these items.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

#[cfg(feature = "raft")]
mod backoff;
#[cfg(feature = "raft")]
pub mod raft;
#[cfg(feature = "two-phase-commit")]
pub mod two_phase_commit;

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[cfg(feature = "raft")]
#[doc(hidden)]
pub mod internal {
    pub use crate::backoff::BatchBackoff;
}

/// The interface between a protocol and its host, including [`protocol::NodeId`], [`protocol::Gate`] and
/// [`protocol::bytes`].
pub use keypact_protocol as protocol;
