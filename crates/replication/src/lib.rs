//! Replication protocols that keep copies of a state on several nodes: leader-follower, chain and gossip.
//!
//! # Choosing a protocol
//!
//! | module and feature | who accepts writes | an acknowledged write is on | choose it for |
//! |---|---|---|---|
//! | [`leader_follower`] | the leader | the disks of the leader and `acks` followers | a tunable trade-off between write latency and durability |
//! | [`chain`] | the head | the disk of every serving member | linearizable reads at every member |
//! | [`gossip`] | every replica | the local disk and `acks` peers' | writes that stay available during a network partition, on data that can be merged |
//!
//! Leader-follower and chain rely on an external configuration service, the *catalog*, for leases and
//! failover. Gossip needs one only to change its membership. If a group should elect its own leader, use Raft
//! from `keypact-coordination`. All three features (`leader-follower`, `chain`, `gossip`) are on by default.
//!
//! # Example
//!
//! Each protocol is a [`Protocol`](protocol::Protocol): a deterministic state machine that takes inputs and
//! writes effects to a sink. It does no I/O. The *host* is the application that runs it and applies its
//! deliveries. Here two gossip replicas share a set, and a test sink stands in for the network and the disk:
//!
//! ```
//! # #[cfg(feature = "gossip")] {
//! use keypact_replication::crdt::OrSet;
//! use keypact_replication::gossip::{Config, Gossip, View};
//! use keypact_replication::protocol::bytes::Bytes;
//! use keypact_replication::protocol::*;
//! use keypact_simulator::CollectingSink;
//!
//! let nodes = [NodeId(1), NodeId(2)];
//! let now = Context::default();
//! let [(mut a, mut a_out), (mut b, mut b_out)] = nodes.map(|id| {
//!     let config = Config::new(id, GroupId(1), View::of_founders(&nodes));
//!     // A first start has no checkpoint and no records to replay. Use a fresh seed at every start.
//!     let mut replica = Gossip::<OrSet<Bytes>>::begin(config, None, id.0).unwrap().finish();
//!     let mut out = CollectingSink::default();
//!     replica.handle(Input::Start, now, &mut out);
//!     (replica, out)
//! });
//!
//! let command = Draft::copy_of(b"+milk");
//! a.handle(Input::Request(Request::Propose { id: RequestId(1), command }), now, &mut a_out);
//! a.flush(now, &mut a_out);
//! for (_, message) in a_out.sent.drain(..).filter(|(to, _)| *to == nodes[1]) {
//!     b.handle(Input::Message { from: nodes[0], message }, now, &mut b_out);
//! }
//! assert!(b.state().contains(&Bytes::from("milk")));
//! # }
//! ```
//!
//! `keypact-driver` runs these protocols over TCP and files, and has an example for each.
//!
//! # Main items
//!
//! | protocol | one replica | the catalog's side |
//! |---|---|---|
//! | leader-follower | [`leader_follower::LeaderFollower`], [`leader_follower::Config`] | [`leader_follower::Controller`] |
//! | chain | [`chain::Chain`], [`chain::Config`] | [`chain::Controller`] |
//! | gossip | [`gossip::Gossip`], [`gossip::Config`], [`gossip::Replicated`] | [`gossip::Roster`] |
//!
//! [`control`] has the leases, placements and decisions that both controllers use.
//!
//! # Plumbing
//!
//! You need these only to write a driver or a simulator: each module's `Message`, `Body`, `Record`, `Timer`,
//! `Recovering` and `invariants`; [`control::Frame`]; and [`protocol`], which defines the contract with the
//! driver.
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

/// The conflict-free replicated data types that [`gossip`] can replicate.
#[cfg(feature = "gossip")]
pub use keypact_crdt as crdt;
/// The contract between a protocol and its driver, with types such as [`protocol::NodeId`],
/// [`protocol::Gate`] and [`protocol::bytes`].
pub use keypact_protocol as protocol;
