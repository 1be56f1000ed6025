//! The interface of the state machine that a simulated protocol replicates.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use keypact_protocol::{DecodeError, Delivery};

use crate::Applied;

/// A deterministic state machine for [`crate::ProtocolProcess`] to replicate. The same deliveries in the same
/// order must produce the same states and answers.
pub trait StateMachine: Default + Clone + PartialEq + Debug {
    /// A client's write.
    type Command: Clone + Debug;
    /// A client's read.
    type Query: Clone + Debug;
    /// The result of a command or query.
    type Answer: Clone + Debug + PartialEq;

    /// Appends the encoding of `command` to `out`, in the form that [`StateMachine::apply`] decodes.
    fn encode(command: &Self::Command, out: &mut BytesMut);

    /// Decodes and applies the next delivered command. The caller tracks the applied index.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a valid command. The state is unchanged.
    fn apply(&mut self, delivery: &Delivery) -> Result<Self::Answer, DecodeError>;

    /// Returns the cost of the last [`StateMachine::apply`], in units of [`crate::Costs::work_ns`]. The
    /// default is 1; override it if one delivery can carry several commands.
    fn work(&self) -> u64 {
        1
    }

    /// Answers `query` from the current state.
    fn read(&self, query: &Self::Query) -> Self::Answer;

    /// Returns a digest of the key that `query` reads, or `None` if it does not read exactly one key.
    fn key_of(query: &Self::Query) -> Option<u64> {
        let _ = query;
        None
    }

    /// Appends a snapshot of the whole state to `out`.
    fn save(&self, out: &mut Vec<u8>);

    /// Restores a state machine from the output of [`StateMachine::save`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a valid snapshot.
    fn load(bytes: Bytes) -> Result<Self, DecodeError>;

    /// Returns a digest that is equal for equal states. It is called after every step, so maintain it
    /// incrementally in [`StateMachine::apply`].
    fn digest(&self) -> u64;

    /// Returns the value that all processes must agree on to count as converged, given the applied `index`.
    /// Override it if processes may deliver in different orders.
    fn compared(&self, index: u64) -> Applied {
        Applied { index, digest: self.digest() }
    }
}
