//! Deterministic simulation testing for distributed protocols and whole nodes.
//!
//! One seed determines message delays and losses, crashes, what each disk retains, and what each clock shows,
//! so every failure can be replayed exactly. Use this crate for code that takes all its time, randomness and
//! I/O from its caller. It cannot control code that uses real threads, clocks or sockets.
//!
//! # Choosing a driver
//!
//! | To | Use |
//! |---|---|
//! | search many random fault schedules | [`Scenario`] with [`run_seeds`], which returns a [`Report`] |
//! | run one seed, or inject faults yourself | [`World`] |
//! | fix one exact interleaving as a golden test | [`script`] |
//! | feed a protocol single inputs in a unit test | [`CollectingSink`] |
//!
//! A world's [`Setup`] has four parts:
//!
//! - The system under test implements [`Process`]. [`ProtocolProcess`] does this for any
//!   [`keypact_protocol::Protocol`], with the server's gate, a [`RecordDisk`] and a [`StateMachine`].
//! - [`Clients`] generates the workload and checks its results. [`KvClients`] does this for the [`Kv`] machine.
//! - An [`Observer`], such as [`Agreement`], checks cluster-wide invariants at every step, message and reply.
//! - A [`Swarm`] holds the seed's cluster size, latencies and faults, drawn within [`Limits`].
//!
//! # Example
//!
//! This counter is never persisted, so a crash makes it go backwards. The empty disk, message type and clients
//! are not shown.
//!
//! ```
//! use keypact_protocol::{Context, NodeId};
//! use keypact_simulator::*;
//! # #[derive(Clone, Debug)]
//! # struct NoMessage;
//! # impl keypact_protocol::Wire for NoMessage {
//! #     fn encode(&self, _: &mut Vec<u8>) {}
//! #     fn decode(_: bytes::Bytes) -> Result<Self, keypact_protocol::DecodeError> { Ok(NoMessage) }
//! # }
//! # struct NoDisk;
//! # impl Disk for NoDisk {
//! #     fn crash(&mut self, _: Loss, _: &mut Random) {}
//! # }
//! # struct NoClients;
//! # type Out = ClientEffects<Counter>;
//! # impl Clients<Counter> for NoClients {
//! #     fn len(&self) -> u32 { 0 }
//! #     fn start(&mut self, _: &[NodeId], _: &mut Random, _: &mut Out) {}
//! #     fn wake(&mut self, _: u64, _: ClientId, _: u64, _: &mut Random, _: &mut Out) {}
//! #     fn reply(&mut self, _: u64, _: ClientId, _: NodeId, _: (), _: &mut Random, _: &mut Out) {}
//! #     fn refused(&mut self, _: u64, _: ClientId, _: NodeId, _: (), _: &mut Random, _: &mut Out) {}
//! #     fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {}
//! #     fn satisfied(&self) -> bool { true }
//! #     fn waiting_for(&self) -> String { String::new() }
//! #     fn tally(&self) -> Tally { Tally::default() }
//! #     fn judge(&self, _: &[&Counter]) -> Result<(), Violation> { Ok(()) }
//! # }
//!
//! struct Counter(u64);
//!
//! impl Process for Counter {
//! #     type Config = ();
//! #     type Disk = NoDisk;
//! #     type Message = NoMessage;
//! #     type Request = ();
//! #     type Reply = ();
//!     fn start(
//!         _: &(), _: NodeId, _: &mut NoDisk, _: u64, context: Context, out: &mut Effects<Self>,
//!     ) -> Result<Self, StartRefused> {
//!         out.wake_at(context.now_ns);
//!         Ok(Counter(0))
//!     }
//!
//!     fn step(
//!         &mut self, batch: &mut Vec<ProcessInput<Self>>, _: &mut NoDisk, context: Context,
//!         out: &mut Effects<Self>,
//!     ) {
//!         batch.clear();
//!         self.0 += 1;
//!         out.wake_at(context.now_ns + MILLISECOND_NS);
//!     }
//! }
//!
//! struct Monotonic(u64);
//!
//! impl Observer<Counter> for Monotonic {
//!     fn stepped(&mut self, _: u64, _: NodeId, counter: &Counter, _: &NoDisk) -> Result<(), Violation> {
//!         let before = std::mem::replace(&mut self.0, counter.0);
//!         if counter.0 < before { Err(Violation::new("monotonic", "the count fell")) } else { Ok(()) }
//!     }
//! }
//!
//! let faults = FaultSet::of(&[FaultKind::Crash]);
//! let swarm = Swarm { faults, fault_gap_ns: 100 * MILLISECOND_NS, ..Swarm::calm(1) };
//! let (configs, disks) = (vec![()], vec![NoDisk]);
//! let setup = Setup::<Counter, _, _> { swarm, configs, disks, clients: NoClients, observer: Monotonic(0) };
//! assert_eq!(World::new(setup, 7).run().unwrap_err().property, "monotonic");
//! ```
//!
//! # Execution model
//!
//! ```text
//!                       ┌───────────────────────── World ─────────────────────────┐
//!  Scenario ── Setup ──▶│ virtual time, one event queue, Random from the seed     │── Report (violations,
//!  (swarm, configs,     │                                                         │   faults, counters,
//!   clients, observer)  │  Clients ⇄ Process ⇄ Network ⇄ Process ⇄ Clients        │   trace hash)
//!                       │              │ ▲                                        │
//!                       │             Disk, Clock        Observer sees all        │
//!                       └─────────────────────────────────────────────────────────┘
//! ```
//!
//! A run has two phases. The *safety* phase injects faults. Then the network heals and crashed processes
//! restart. In the *liveness* phase, every client must complete a new write within a time limit, all
//! processes must converge, and every acknowledged write must be present.
//!
//! *True time* is the world's virtual time, in nanoseconds from 0. A process sees only its own clocks. Inputs
//! that arrive while it is busy or paused form one batch, and its clocks are sampled after the batch is
//! collected.
//!
//! A simulation never depends on a real clock, system randomness or hash-table order, so equal setups and
//! seeds produce equal trace hashes.
//!
//! # Plumbing
//!
//! These items serve Keypact's own scenarios and custom drivers, and most tests do not need them: [`Clock`],
//! [`TraceHash`], the disk details [`Checkpoint`], [`Origin`] and [`Standing`], the measurement types
//! [`Costs`] and [`Work`], and [`Placed`], [`check_order`], [`digest_of`] and [`key_of_command`].

mod agreement;
mod clients;
mod clock;
mod collecting_sink;
mod fault;
mod host;
mod kv;
mod machine;
mod network;
mod observer;
mod process;
mod protocol_process;
mod queue;
mod random;
mod record_disk;
mod scenario;
pub mod script;
#[cfg(test)]
mod tests;
mod trace;
mod world;

pub use agreement::Agreement;
pub use clients::{ClientEffects, Clients, Tally};
pub use clock::Clock;
pub use collecting_sink::CollectingSink;
pub use fault::{
    Costs, FaultCounts, FaultKind, FaultSet, Limits, MICROSECOND_NS, MILLISECOND_NS, SECOND_NS, Swarm,
};
pub use kv::{
    Key, Kv, KvAnswer, KvClients, KvCommand, KvOperation, KvOutcome, KvWork, Placed, Workload, check_order,
    digest_of, key_of_command,
};
pub use machine::StateMachine;
pub use observer::{Observer, Violation};
pub use process::{
    Applied, ClientId, Disk, DiskDamage, DiskWork, Effects, Loss, Process, ProcessInput, StartRefused,
    Traffic,
};
pub use protocol_process::{
    Ask, MachineOutcome, MachineReply, MachineRequest, ProcessConfig, ProtocolProcess,
};
pub use random::Random;
pub use record_disk::{Checkpoint, Origin, RecordDisk, Standing};
pub use scenario::{Failure, Judged, Report, Scenario, run_seed, run_seeds};
pub use trace::{Counters, TraceHash};
pub use world::{Outage, Printer, Setup, Work, World};

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use crate::host::SharedHost;
}
