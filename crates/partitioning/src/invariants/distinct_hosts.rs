//! Invariant: the replicas of a slice are on distinct hosts.

use alloc::format;
use alloc::vec::Vec;

use crate::invariants::InvariantViolation;
use crate::map::Map;
use crate::member::{Domain, Member};
use crate::slice::Position;

/// Checks that no two replicas of a slice share a host. Zone diversity is not checked.
#[derive(Clone, Debug)]
pub struct DistinctHosts {
    members: Vec<Member>,
}

impl DistinctHosts {
    /// Creates a checker that takes the nodes' hosts from `members`.
    #[must_use]
    pub fn new(members: Vec<Member>) -> DistinctHosts {
        DistinctHosts { members }
    }

    /// Checks every replica set of `map`, ignoring nodes that are not among the members.
    ///
    /// # Errors
    /// `distinct-hosts` if two replicas of a slice share a host.
    pub fn check<B: Position>(&self, map: &Map<B>) -> Result<(), InvariantViolation> {
        for part in map.parts() {
            let domains: Vec<Domain> = part
                .replicas
                .iter()
                .filter_map(|node| self.members.iter().find(|member| member.node == *node))
                .map(|member| member.domain)
                .collect();
            let twice = domains.iter().enumerate().any(|(at, domain)| domains[..at].contains(domain));
            if twice {
                let detail = format!("replicas {:?} of {:?} share a host", part.replicas, part.slice);
                return Err(InvariantViolation { property: "distinct-hosts", detail });
            }
        }
        Ok(())
    }
}
