//! Invariants that span all members of a broadcast group, for use in simulations.
//!
//! Keep one [`BroadcastInvariants`] per group, and pass it each member after every batch, with that batch's
//! deliveries. The checks remember earlier observations, so they also hold across crashes.

mod clock_never_falls;
mod one_message;

use alloc::string::String;
use core::fmt;

use keypact_protocol::{Delivery, NodeId, Wire};

use super::{Broadcast, Order};
use crate::envelope::Envelope;
use clock_never_falls::ClockNeverFalls;
use one_message::OneMessage;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant, such as `one-message-per-name`.
    pub property: &'static str,
    /// The members and messages involved.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

impl core::error::Error for Violation {}

/// Checks the invariants of one group: a dot always identifies the same message, and a member never forgets a
/// delivery.
#[derive(Debug, Default)]
pub struct BroadcastInvariants {
    one_message: OneMessage,
    clock_never_falls: ClockNeverFalls,
}

impl BroadcastInvariants {
    /// Checks a member that has just started or handled a batch, and the messages that it `delivered` in
    /// doing so. The cost is proportional to those deliveries and the number of streams.
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check<O: Order>(
        &mut self,
        node: NodeId,
        member: &Broadcast<O>,
        delivered: &[Delivery],
    ) -> Result<(), Violation> {
        for delivery in delivered {
            let envelope = Envelope::decode(delivery.command.clone()).map_err(|error| Violation {
                property: "delivers-envelopes",
                detail: alloc::format!("{node}, delivery {}: {error}", delivery.index),
            })?;
            self.one_message.check(node, &envelope)?;
            self.clock_never_falls.delivered(node, envelope.dot);
        }
        self.clock_never_falls.check(node, member.delivered())
    }
}
