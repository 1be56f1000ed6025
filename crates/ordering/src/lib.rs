//! Clocks and message orders.
//!
//! Each is behind a feature of its own name; all are in the default.
//!
//! | feature | module | what it is |
//! |---|---|---|
//! | `clock` | [`clock`] | Lamport, vector and hybrid logical clocks; dots and dotted causal contexts |
//! | `fifo` | [`fifo`] | each sender's messages in their order, gaps repaired |
//! | `causal` | [`causal`] | a message waits for what it comes after |
//! | `total` | [`total`] | one order for all, over a replicated log or by a sequencer |
//!
//! `fifo` and `causal` share [`broadcast`]: streams, repair, membership, recovery. In all three a delivery's command is an [`Envelope`], which names its
//! sender; see there for how a broadcast maps on the contract. Sockets, files and clocks are yours; how they come together stands in [`protocol`],
//! and `keypact-driver` provides them, with an example for each order.
//!
//! ```
//! # #[cfg(feature = "causal")] {
//! use keypact_ordering::broadcast::{Broadcast, Config};
//! use keypact_ordering::causal::CausalOrder;
//! use keypact_ordering::protocol::{Gate, Lsn, NodeId, Protocol, Recover};
//!
//! // The first start of a member of three: no checkpoint, no records. The last number is to differ in every life.
//! let config = Config::new(NodeId(1), [1, 2, 3].map(NodeId).to_vec());
//! let recovery = Broadcast::<CausalOrder>::begin(config, None, 7).expect("there is nothing to read");
//! let (member, gate) = (recovery.finish(), Gate::<Broadcast<CausalOrder>>::new(Lsn::ZERO));
//! # }
//! ```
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
/// The contract that all protocols are written to, and the types of its own: [`protocol::NodeId`], [`protocol::Gate`], [`protocol::bytes`].
pub use keypact_protocol as protocol;
