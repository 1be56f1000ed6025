//! The interface between a deterministic protocol and its *host*: a server with sockets and disks, or a
//! simulator.
//!
//! Use this crate to write your own protocol or your own host. To run an existing protocol over TCP and
//! files, use `keypact-driver`.
//!
//! A [`Protocol`] is a state machine. It takes one [`Input`] at a time, with the current time in a
//! [`Context`], and writes effects to a [`Sink`]. It has no clock, entropy source, thread or file of its own,
//! which `#![no_std]` enforces. A run can therefore be replayed from its inputs.
//!
//! ```text
//!             Input + Context                  Sink
//!   host ───────────────────────▶ Protocol ──────────▶ Gate ──▶ Outlet (log, sockets, timers)
//!     ▲                                                 │ holds `send`, `reply` and `deliver`
//!     └────────── Durable(Lsn) ◀── disk ◀───────────────┘ until the last append is durable
//! ```
//!
//! # Rules for every protocol
//!
//! 1. *Persist before sending.* [`Sink::send`], [`Sink::reply`] and [`Sink::deliver`] wait until the
//!    instance's last append is durable. The `_early` forms do not wait, and each call site explains why that
//!    is crash-safe.
//! 2. *Clocks are sampled after inputs.* The host collects a batch of inputs and then reads the clocks, so no
//!    input is handled with a time before its arrival.
//! 3. *Deterministic.* The same configuration, checkpoint, seed, records and inputs give the same effects,
//!    byte for byte.
//! 4. *Bounded.* Every queue, window and table has a limit in the protocol's configuration.
//! 5. *One flush per batch.* [`Protocol::handle`] may buffer work. After a batch of inputs the host calls
//!    [`Protocol::flush`] and then [`Protocol::assert_invariants`], in release builds too.
//! 6. *Recovery is the only constructor.* Call [`Protocol::begin`], [`Recover::replay`] for each stored
//!    record, and [`Recover::finish`]. The first input is [`Input::Start`].
//!
//! # Writing a host
//!
//! Implement [`Outlet`], which executes effects, and create one [`Gate`] per protocol instance. Then loop:
//!
//! 1. Pass each pending [`Input`] to [`Protocol::handle`], with the sink from [`Gate::sink`].
//! 2. Call [`Protocol::flush`] and [`Protocol::assert_invariants`].
//! 3. Sync the appended records, call [`Gate::release`], and queue [`Input::Durable`].
//!
//! This function hosts any protocol for one batch. The front page of `keypact-coordination` has a complete
//! host for Raft.
//!
//! ```
//! use keypact_protocol::{Context, Gate, Input, Lsn, Outlet, Protocol};
//!
//! fn run_batch<P: Protocol, O: Outlet<P>>(
//!     protocol: &mut P,
//!     gate: &mut Gate<P>,
//!     outlet: &mut O,
//!     inputs: Vec<Input<P>>,
//!     context: Context,
//!     sync: impl FnOnce(&mut O) -> Lsn,
//! ) -> Input<P> {
//!     for input in inputs {
//!         protocol.handle(input, context, &mut gate.sink(outlet));
//!     }
//!     protocol.flush(context, &mut gate.sink(outlet));
//!     protocol.assert_invariants();
//!     let durable = sync(outlet);
//!     gate.release(durable, outlet); // Held messages are sent now.
//!     Input::Durable(durable) // An input for the next batch.
//! }
//! ```
//!
//! A client's command enters a protocol as a [`Request`]:
//!
//! ```
//! use keypact_protocol::{Draft, Request, RequestId};
//!
//! let command = Draft::copy_of(b"SET stock 3");
//! assert_eq!(command.command(), b"SET stock 3");
//! let request = Request::Propose { id: RequestId(1), command };
//! ```
//!
//! # Main items
//!
//! | purpose | items |
//! |---|---|
//! | implement a protocol | [`Protocol`], [`Recover`], [`Input`], [`Context`], [`Sink`], [`Wire`] |
//! | host a protocol | [`Outlet`], [`Gate`] |
//! | submit writes and reads | [`Request`], [`Draft`], [`ReadLevel`], [`Delivery`], [`Reply`], [`Refusal`] |
//! | checkpoints and snapshots | [`SnapshotInput`], [`SnapshotRead`], [`SnapshotChunk`] |
//! | identifiers | [`NodeId`], [`Incarnation`], [`GroupId`], [`RequestId`], [`Lsn`] |
//! | errors | [`RecoveryError`], [`DecodeError`] |
//!
//! # Plumbing
//!
//! Most programs never name these items. [`Gated`] and [`Held`] are parts of the gate. [`DraftArena`] and
//! [`HEADROOM_BYTES`] let a host encode commands without copying them. [`Plant`], [`Bug`] and [`planted`]
//! inject bugs for Keypact's own simulation tests.
#![no_std]

extern crate alloc;

/// Re-exported because payloads are [`bytes::Bytes`].
pub use bytes;

mod contract;
mod draft;
mod gate;
mod ids;
mod plant;
mod wire;

pub use contract::{
    Context, Delivery, Input, Protocol, ReadLevel, Recover, RecoveryError, Refusal, Reply, Request, Sink,
    SnapshotChunk, SnapshotInput, SnapshotRead,
};
pub use draft::{Draft, DraftArena, HEADROOM_BYTES};
pub use gate::{Gate, Gated, Held, Outlet};
pub use ids::{GroupId, Incarnation, Lsn, NodeId, RequestId};
#[cfg(feature = "plant")]
pub use plant::switch_on;
pub use plant::{Bug, Plant, planted};
pub use wire::{DecodeError, Wire};
