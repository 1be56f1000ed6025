//! Invariants that span all members of a sequencer group, for use in simulations and tests.

mod one_entry;
mod one_sequencer;

use alloc::string::String;

use keypact_protocol::NodeId;

use super::Sequencer;
use one_entry::OneEntry;
use one_sequencer::OneSequencer;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant, such as `one-sequencer-an-epoch`.
    pub property: &'static str,
    /// A description of the members and entries involved.
    pub detail: String,
}

/// Checks that each epoch has one sequencer, and each committed position one entry. It remembers every
/// committed entry.
#[derive(Debug, Default)]
pub struct SequencerInvariants {
    one_entry: OneEntry,
    one_sequencer: OneSequencer,
}

impl SequencerInvariants {
    /// Checks a member after each of its steps, in time proportional to its newly committed entries.
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check(&mut self, node: NodeId, member: &Sequencer) -> Result<(), Violation> {
        self.one_sequencer.check(node, member)?;
        self.one_entry.check(node, member)
    }
}
