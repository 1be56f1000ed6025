//! Logical clocks, and broadcast protocols that deliver a group's messages in FIFO, causal or total order.
//!
//! # Choosing an order
//!
//! | module and feature | guarantee | cost | choose it when |
//! |---|---|---|---|
//! | [`fifo`] | each sender's messages arrive in the order sent | a sequence number per message | senders are independent of each other |
//! | [`causal`] | a message arrives after everything that its sender had delivered | a vector clock per message | messages react to other senders' messages |
//! | [`total`] | all members deliver the same sequence | a round trip to a majority; stops without one | replicas must apply the same commands in the same order |
//!
//! [`clock`] has Lamport, vector and hybrid logical clocks and dotted causal contexts, which can be used on
//! their own. All four features are on by default.
//!
//! # Example
//!
//! Each protocol is a [`Protocol`](protocol::Protocol): a deterministic state machine that takes inputs and
//! writes effects to a sink. It does no I/O. The *host* is the application that runs it and receives its
//! deliveries. Here one member broadcasts to another, and a test sink stands in for the network and the disk:
//!
//! ```
//! # #[cfg(feature = "causal")] {
//! use keypact_ordering::protocol::*;
//! use keypact_ordering::{Envelope, broadcast::Config, causal::Causal};
//! use keypact_simulator::CollectingSink;
//!
//! let nodes = [NodeId(1), NodeId(2)];
//! let now = Context::default();
//! let [(mut a, mut a_out), (mut b, mut b_out)] = nodes.map(|id| {
//!     // A first start has no checkpoint and no records to replay.
//!     let mut member = Causal::begin(Config::new(id, nodes.to_vec()), None, id.0).unwrap().finish();
//!     let mut out = CollectingSink::default();
//!     member.handle(Input::Start, now, &mut out);
//!     (member, out)
//! });
//!
//! let command = Draft::copy_of(b"hello");
//! a.handle(Input::Request(Request::Propose { id: RequestId(1), command }), now, &mut a_out);
//! a.flush(now, &mut a_out);
//! for (_, message) in a_out.sent.drain(..) {
//!     b.handle(Input::Message { from: nodes[0], message }, now, &mut b_out);
//! }
//! let envelope = Envelope::decode(b_out.delivered[0].command.clone()).unwrap();
//! assert_eq!((envelope.dot.replica, &envelope.body[..]), (a.replica(), &b"hello"[..]));
//! # }
//! ```
//!
//! `keypact-driver` runs these protocols over TCP and files, and has an example for each order.
//!
//! # Main items
//!
//! | order | one member | configuration |
//! |---|---|---|
//! | FIFO | [`fifo::Fifo`] | [`broadcast::Config`] |
//! | causal | [`causal::Causal`] | [`broadcast::Config`] |
//! | total | [`total::Sequenced`], or [`total::Total`] over your own log | [`total::Config`] |
//!
//! In every order, a delivered message is an encoded [`Envelope`], which identifies its sender. [`broadcast`]
//! documents the repair, membership and recovery that FIFO and causal order share.
//!
//! # Plumbing
//!
//! You need these only to write a driver or a simulator: each protocol's `Message` or `Body`, `Record`,
//! `Timer`, `Recovering` and `invariants`; [`clock::varint`]; and [`protocol`], which defines the contract
//! with the driver.
#![no_std]

extern crate alloc;

#[cfg(any(feature = "fifo", feature = "causal"))]
pub mod broadcast;
#[cfg(feature = "causal")]
pub mod causal;
#[cfg(feature = "clock")]
pub mod clock;
#[cfg(any(feature = "fifo", feature = "causal", feature = "total"))]
mod envelope;
#[cfg(feature = "fifo")]
pub mod fifo;
#[cfg(feature = "total")]
pub mod total;

#[cfg(any(feature = "fifo", feature = "causal", feature = "total"))]
pub use envelope::Envelope;
/// The contract between a protocol and its driver, with types such as [`protocol::NodeId`],
/// [`protocol::Gate`] and [`protocol::bytes`].
pub use keypact_protocol as protocol;
