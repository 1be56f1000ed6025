//! Invariants that span all members of a total order group, for use in simulations and tests.

mod one_order;

use alloc::string::String;

use keypact_protocol::{Delivery, NodeId};

use one_order::OneOrder;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant, such as `one-order`.
    pub property: &'static str,
    /// A description of the members and deliveries involved.
    pub detail: String,
}

/// Checks that all members of a group deliver the same command at each index. It remembers every delivery.
#[derive(Debug, Default)]
pub struct TotalInvariants {
    one_order: OneOrder,
}

impl TotalInvariants {
    /// Checks the deliveries that `node` has just made against all earlier ones. O(deliveries).
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check(&mut self, node: NodeId, delivered: &[Delivery]) -> Result<(), Violation> {
        self.one_order.check(node, delivered)
    }
}
