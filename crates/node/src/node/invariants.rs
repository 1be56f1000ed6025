//! The one entry point to the checks of all components, for tests and the simulator.

use super::Node;

impl Node {
    /// Checks the structure of the catalog, the router, and each replica with its partition unless a job has that. Call it between
    /// batches. It takes time in proportion to the node's whole state, keys included, so a server never calls it.
    ///
    /// # Panics
    /// If an invariant does not hold.
    #[doc(hidden)]
    pub fn assert_invariants(&self) {
        if self.shared.fatal.is_some() {
            // The node stopped in the middle of a batch, and handles no further event.
            return;
        }
        self.shared.catalog.assert_invariants();
        self.plane.router.assert_invariants();
        self.plane.inbound.assert_invariants();
        self.plane.groups.assert_invariants();
    }
}
