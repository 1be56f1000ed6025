//! Two-phase commit over replicated logs: a transaction takes effect at all of its participants or at none.
//!
//! # Guarantees
//!
//! - *Atomicity.* No participant commits an attempt that another aborts, despite crashes, network partitions,
//!   and delayed or duplicated messages.
//! - *Strict serializability* of all transactions, and of commands that [`Participant::hold`] their keys.
//!   Locking is strict two-phase, and a transaction's serialization point is when it holds all of its locks.
//! - *No blocking on one machine.* The coordinator and the participants are replication groups, each
//!   available as long as its log is. An unreplicated coordinator has the classic blocking problem: prepared
//!   transactions keep their locks until it returns or an operator calls [`Participant::resolve`].
//!
//! A transaction is not guaranteed to commit: locking is no-wait, and the number of attempts is limited.
//!
//! # The underlying log
//!
//! Any log will do that gives all replicas of a group the same records in the same order, and names one
//! leader per *epoch*. An epoch can be a Raft term, a chain or leader-follower epoch, or a counter on a
//! single disk. [`Outlet::append`] proposes a record to the log, and [`Input::Applied`] delivers it.
//!
//! A deposed leader need not be notified. Each leader first appends a `Lead` record
//! ([`ParticipantBody::Lead`]), which fences off later records of earlier epochs. Messages that depend on a
//! record are sent only after it has been applied, so no separate gate is needed.
//!
//! ```text
//! client ── begin ──▶ Coordinator ── Prepare ──▶ Participant: lock, validate, append Prepare
//!                          │ ◀────── Vote Yes ────── once applied (a reader only locks and votes ReadOnly)
//!         all votes in     │ ─────── Confirm ─────▶ readers: prove leadership, reply Confirmed
//!         append Commit    │
//!         once applied     │ ─────── Commit ──────▶ writers: append Finish, execute, unlock, reply Applied
//! client ◀── outcome ── all Applied; append End
//!
//! coordinator:  Voting ──▶ Confirming ──▶ Deciding ──▶ Committed ──▶ (End)
//!                 └───────────┴── No, locks lost, timeout ──▶ Pausing ──▶ next attempt, or NotApplied
//!               Once ──▶ (done)       one-phase commit, for a single participant
//! participant:  (none) ──▶ prepared ──▶ committed | aborted
//!                             └── in doubt: asks the coordinator, then the other writers
//! ```
//!
//! # Main items
//!
//! - Run the state machines: [`Coordinator`], [`CoordinatorConfig`], [`Participant`], [`ParticipantConfig`],
//!   [`Input`].
//! - Implement in the host: [`Outlet`], [`Store`].
//! - Submit a transaction: [`Part`], [`Work`], [`Lock`], [`Mode`]. Its result: [`Outcome`], [`Why`],
//!   [`Refusal`].
//! - Operate: [`InDoubt`], [`ResolveError`], [`CoordinatorCounters`], [`ParticipantCounters`].
//!
//! # Plumbing
//!
//! The host transports [`Message`]s, logs [`CoordinatorRecord`]s and [`ParticipantRecord`]s, and checkpoints
//! [`CoordinatorTable`] and [`ParticipantTable`], without inspecting them. [`Locks`] is the participant's
//! lock table. [`Decision`], [`Effect`] and [`invariants`] are for observers such as a simulator.
//!
//! # Sources
//!
//! - Gray, "Notes on data base operating systems" (1978): the protocol.
//! - Mohan, Lindsay and Obermarck, "Transaction management in the R* distributed database management system"
//!   (1986): presumed abort and the read-only vote.
//! - Bernstein, Hadzilacos and Goodman (1987), section 7.4: cooperative termination.
//! - Gray and Lamport, "Consensus on transaction commit" (2006): why an unreplicated coordinator blocks.
//! - Corbett et al., "Spanner" (2012): replicated groups as participants and coordinator.
//!
//! `docs/internals/patterns/two-phase-commit.md` lists the differences.

mod config;
mod coordinator;
pub mod invariants;
mod locks;
mod message;
mod participant;
mod record;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;
use keypact_protocol::{GroupId, RequestId};

pub use config::{ConfigError, CoordinatorConfig, ParticipantConfig, TableLimits};
pub use coordinator::{
    Committed, Coordinator, CoordinatorCounters, CoordinatorTable, Decision, Outcome, Part, Why,
};
pub use locks::Locks;
pub use message::{Attempt, Body, Lock, Message, Mode, Refusal, TransactionId, Vote, Work};
pub use participant::{
    Blocker, Effect, End, Finished, Hold, InDoubt, Participant, ParticipantCounters, ParticipantTable,
    Prepared, ResolveError,
};
pub use record::{CoordinatorBody, CoordinatorRecord, ParticipantBody, ParticipantRecord};

/// An input to a [`Coordinator`] or [`Participant`]. `R` is its record type.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input<R> {
    /// This replica has become the log's leader. The host must first have delivered all earlier records.
    Lead {
        /// The new epoch. It is greater than all earlier ones, and no other replica ever leads in it.
        epoch: u64,
    },
    /// This replica is no longer the leader. Safety does not depend on when this input arrives.
    Follow,
    /// The next committed record of the group's log. Every replica receives it.
    Applied(R),
    /// A message from another group's leader. Messages may be delayed, duplicated, reordered or lost.
    Message {
        /// The sending group.
        from: GroupId,
        /// The received message.
        message: Message,
    },
    /// The result of [`Outlet::prove`]: `epoch` was still the log's latest at some time after that call.
    Proven {
        /// The epoch passed to `prove`. A delayed proof from another epoch is ignored.
        epoch: u64,
        /// The token passed to `prove`.
        token: u64,
    },
    /// The time returned by `next_tick_ns` has been reached. Early and late ticks are harmless.
    Tick,
}

/// The host's implementation of a coordinator's or participant's effects. `R` is its record type.
pub trait Outlet<R> {
    /// Proposes a record to the group's log. Every replica then receives it once as [`Input::Applied`], in
    /// append order. It may be lost if this replica is deposed.
    fn append(&mut self, record: R);

    /// Sends a message to the current leader of group `to`. It may be lost.
    fn send(&mut self, to: GroupId, message: Message);

    /// Asks the log to confirm that `epoch`, in which this replica leads, is still the latest, as Raft's
    /// ReadIndex does. If so, the host passes [`Input::Proven`] with the same token. A lost request is
    /// repeated.
    fn prove(&mut self, epoch: u64, token: u64);

    /// Reports the outcome of a transaction started with [`Coordinator::begin`] on this replica.
    fn answer(&mut self, request: RequestId, outcome: Outcome);
}

/// A participant's application state. Every replica has a copy.
pub trait Store {
    /// Whether `operations` can be executed in the current state, for example whether a balance suffices.
    /// Their keys are locked, so the result holds until they commit or abort.
    fn admits(&self, operations: &[u8]) -> bool;

    /// Evaluates read-only `operations` against the current state and returns their result.
    fn read(&self, operations: &[u8]) -> Bytes;

    /// Executes committed `operations` and returns their result. It is called in log order and must be
    /// deterministic.
    fn apply(&mut self, operations: &Bytes) -> Bytes;
}
