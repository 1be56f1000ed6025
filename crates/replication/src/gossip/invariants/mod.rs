//! Invariants that span all replicas of a gossip group, for use in simulations.
//!
//! Keep one [`GossipInvariants`] per group, and pass it each replica after every batch that the replica
//! handles. The checks remember earlier observations, so they also hold across crashes.

mod equal_versions;
mod forgotten_once;
mod granted_identities;
mod versions_grow;

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::fmt;

use keypact_protocol::NodeId;

use super::Gossip;
use super::change::Replicated;
use equal_versions::EqualVersions;
use forgotten_once::ForgottenOnce;
use granted_identities::GrantedIdentities;
use versions_grow::VersionsGrow;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant, such as `versions-grow`.
    pub property: &'static str,
    /// The replicas and versions involved.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

impl core::error::Error for Violation {}

/// Checks the invariants of one group: replica IDs are unique and forgotten at most once, versions only grow,
/// and equal versions have equal states.
#[derive(Debug, Default)]
pub struct GossipInvariants {
    /// Each node's index, view number and `settled` flag at its last check.
    seen: BTreeMap<NodeId, (u64, u64, bool)>,
    granted: GrantedIdentities,
    forgotten: ForgottenOnce,
    grow: VersionsGrow,
    equal: EqualVersions,
}

impl GossipInvariants {
    /// Records that `node` restarted, and so may have lost what was not durable. Call it before the first
    /// [`GossipInvariants::check`] of the new process.
    pub fn restarted(&mut self, node: NodeId) {
        self.seen.remove(&node);
        self.grow.restarted(node);
    }

    /// Checks a replica that has just handled a batch. `settled` is whether all its records are durable.
    /// O(state) if anything changed.
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check<L: Replicated>(
        &mut self,
        node: NodeId,
        replica: &Gossip<L>,
        settled: bool,
    ) -> Result<(), Violation> {
        let now = (replica.index(), replica.view().number, settled);
        if self.seen.get(&node) == Some(&now) {
            return Ok(());
        }
        self.seen.insert(node, now);
        self.granted.check(node, replica)?;
        self.forgotten.check(replica.view())?;
        self.grow.check(node, replica, settled)?;
        // Events that are not durable may be lost, and their dots reused for other writes.
        if settled { self.equal.check(node, replica) } else { Ok(()) }
    }
}
