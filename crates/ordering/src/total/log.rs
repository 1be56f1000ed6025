//! The interface that total order broadcast requires of a replicated log.

use core::fmt::Debug;

use keypact_protocol::{NodeId, Protocol};

use super::sequencer::Sequencer;

/// A replicated log that can order broadcasts. An implementation asserts that `Core` meets this contract:
///
/// 1. All members deliver the same commands at the same indexes, from 1 without gaps, or install a snapshot
///    of them.
/// 2. A command delivered on one member is eventually delivered on all, and is never replaced.
/// 3. A command enters the log at most once per proposal, and never if the proposal was refused.
/// 4. A proposal is eventually delivered, unless it is refused immediately or answered with
///    [`Uncertain`](keypact_protocol::Reply::Uncertain).
/// 5. Empty commands are reserved for the log's own use.
///
/// This is repeated consensus in the terms of Chandra & Toueg (1996). Raft meets the contract.
pub trait ReplicatedLog: Debug + 'static {
    /// The protocol that replicates the log.
    type Core: Protocol + Debug;

    /// The member that currently accepts proposals as far as `core` knows, which may be itself.
    fn leader(core: &Self::Core) -> Option<NodeId>;
}

/// Selects the built-in [`Sequencer`] as the [`ReplicatedLog`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BySequencer;

impl ReplicatedLog for BySequencer {
    type Core = Sequencer;

    fn leader(core: &Sequencer) -> Option<NodeId> {
        core.sequencer()
    }
}
