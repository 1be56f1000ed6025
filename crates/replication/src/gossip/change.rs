//! The interface to the replicated data type: how it executes commands, and the changes delivered to the
//! host.

use core::fmt::Debug;

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::{Lattice, OrSet, PnCounter};
use keypact_ordering::clock::{Dot, DotContext, HybridStamp, ReplicaId, varint};
use keypact_protocol::{DecodeError, Refusal, Wire};

use super::view::{end, take_byte};

/// The identity, time and randomness with which a command is executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Writer {
    /// The replica ID to use in the dots that the command creates.
    pub replica: ReplicaId,
    /// A hybrid timestamp greater than every timestamp that this replica has accepted.
    pub stamp: HybridStamp,
    /// A random seed, for commands that need randomness.
    pub seed: u64,
}

/// A lattice that can execute commands. A command runs once, on the replica that receives it, and only the
/// resulting delta is replicated.
///
/// Every change must create an event ([`Delta::events`](keypact_crdt::Delta::events)), because peers compare
/// events to find what they lack. A bare [`keypact_crdt::LwwRegister`] creates none, but one stored under a
/// key of an [`keypact_crdt::OrMap`] does ([`keypact_crdt::Latest`]).
pub trait Replicated: Lattice {
    /// Whether the state is large, cheap to clone (copy-on-write), and held only by the replica. If so:
    ///
    /// - Repairs are built by [`Replicated::repair_part`] and merged by [`Replicated::apply_step`], one part
    ///   at a time.
    /// - A delivery only acknowledges a request. It carries no [`Change`], and indexes have gaps. The host
    ///   reads [`super::Gossip::state`], which includes writes that are not durable yet.
    /// - A checkpoint's metadata omits the state. The host clones the state after the flush that requested
    ///   the checkpoint, stores it, and returns it through [`super::Recovering::restore`].
    const STREAMED: bool = false;

    /// Executes `command` as one mutation by `writer`, and returns its delta, which is empty if nothing
    /// changed. A non-empty delta must contain an event, or [`super::Gossip`] panics.
    ///
    /// # Errors
    /// Returns the refusal for the client if the command cannot be executed. The state must then be
    /// unchanged.
    #[doc(alias = "execute")]
    fn carry_out(&mut self, command: Bytes, writer: Writer) -> Result<Self::Delta, Refusal>;

    /// Clears the state, because the replica rejoins under a new replica ID. Override it if the type holds
    /// data besides the replicated state.
    fn reset(&mut self) {
        *self = Self::default();
    }

    /// One part of what a replica at version `seen` lacks, of about `bytes_max` bytes, and the cursor for the next part. `from` is `None`
    /// for the first part. The last part returns no cursor. Parts take effect together. `seen` may grow between parts.
    fn repair_part(
        &self,
        seen: &DotContext,
        from: Option<Dot>,
        bytes_max: usize,
    ) -> (Self::Delta, Option<Dot>) {
        let _ = (from, bytes_max);
        (self.delta_since(seen), None)
    }

    /// Does a bounded amount of the work of [`Lattice::apply`]. Called again with the same part until it returns `true`.
    fn apply_step(&mut self, part: Self::Delta) -> bool {
        self.apply(part);
        true
    }

    /// Takes a copy of the state that is no longer needed, so that a large one can be freed incrementally.
    fn discard(&mut self, copy: Self) {
        drop(copy);
    }
}

/// A set of byte strings: the command `+milk` adds `milk`, and `-milk` removes it. Any other command is
/// refused with [`Refusal::TooLarge`].
impl Replicated for OrSet<Bytes> {
    fn carry_out(&mut self, mut command: Bytes, writer: Writer) -> Result<Self::Delta, Refusal> {
        if command.is_empty() {
            return Err(Refusal::TooLarge);
        }
        match command.split_to(1)[0] {
            b'+' => Ok(self.add(command, writer.replica)),
            b'-' => Ok(self.remove(&command, writer.replica)),
            _ => Err(Refusal::TooLarge),
        }
    }
}

/// A counter: a command is a little-endian `i64` to add. Any other command, or an overflow, is refused with
/// [`Refusal::TooLarge`].
impl Replicated for PnCounter {
    fn carry_out(&mut self, command: Bytes, writer: Writer) -> Result<Self::Delta, Refusal> {
        let by = command.as_ref().try_into().map(i64::from_le_bytes).map_err(|_| Refusal::TooLarge)?;
        self.add(by, writer.replica).map_err(|_| Refusal::TooLarge)
    }
}

/// A change to the state, encoded in the `command` of a [`keypact_protocol::Delivery`]. A host that keeps its
/// own copy of the state applies it with [`Change::apply_to`]; one that reads [`super::Gossip::state`] can
/// ignore it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Merge this encoded delta into the state.
    Join(Bytes),
    /// Clear the state, because the replica rejoins the group under a new replica ID.
    Reset,
    /// Drop the dots of this retired replica ID from the state's causal context.
    Forget(ReplicaId),
}

impl Change {
    /// Applies this change to a copy of the state: joins a delta, resets the copy to its default, or
    /// garbage-collects a retired replica's events.
    ///
    /// # Errors
    /// Returns an error if the delta is not a valid encoding for `L`. The copy is then unchanged.
    pub fn apply_to<L: Lattice>(&self, copy: &mut L) -> Result<(), DecodeError> {
        match self {
            Change::Join(delta) => {
                copy.apply(L::Delta::decode(delta.clone())?);
            }
            Change::Reset => {
                *copy = L::default();
                assert!(copy.version().is_empty(), "a default state has no events");
            }
            Change::Forget(replica) => copy.forget(*replica),
        }
        Ok(())
    }
}

impl Wire for Change {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Change::Join(delta) => {
                out.push(0);
                out.extend_from_slice(delta);
            }
            Change::Reset => out.push(1),
            Change::Forget(replica) => {
                out.push(2);
                varint::put(replica.0, out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Change, DecodeError> {
        let change = match take_byte(&mut bytes)? {
            0 => return Ok(Change::Join(bytes)),
            1 => Change::Reset,
            2 => Change::Forget(ReplicaId(varint::take(&mut bytes)?)),
            _ => return Err(DecodeError::new("a change's kind")),
        };
        end(&bytes)?;
        Ok(change)
    }
}
