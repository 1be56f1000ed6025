//! Invariant: a plan changes the owner of a position at most once.

use alloc::format;
use alloc::vec::Vec;

use keypact_protocol::NodeId;

use crate::invariants::InvariantViolation;
use crate::map::Map;
use crate::slice::Position;

/// Checks, over successive versions of a map, that no plan changes the owner of a sampled position twice.
#[derive(Clone, Debug)]
pub struct MovedOnce<B> {
    probes: Vec<B>,
    plan: u64,
    version: u64,
    owners: Vec<NodeId>,
    changes: Vec<u32>,
}

impl<B: Position> MovedOnce<B> {
    /// Creates a checker for the positions in `probes`, starting from their owners in `map`.
    #[must_use]
    pub fn new(probes: Vec<B>, map: &Map<B>) -> MovedOnce<B> {
        let owners: Vec<NodeId> = probes.iter().map(|probe| map.find(probe).owner()).collect();
        let changes = alloc::vec![0; probes.len()];
        MovedOnce { probes, plan: 0, version: map.version(), owners, changes }
    }

    /// Observes the current `map`, while the plan numbered `plan` is the latest.
    ///
    /// # Errors
    /// `moved-once` if a probe changed owner twice within that plan; `versions-rise` if the map's version
    /// decreased.
    pub fn check(&mut self, plan: u64, map: &Map<B>) -> Result<(), InvariantViolation> {
        if map.version() < self.version {
            let detail = format!("version {} after {}", map.version(), self.version);
            return Err(InvariantViolation { property: "versions-rise", detail });
        }
        if map.version() == self.version && plan == self.plan {
            return Ok(());
        }
        self.version = map.version();
        if plan != self.plan {
            self.plan = plan;
            self.changes.fill(0);
        }
        for (at, probe) in self.probes.iter().enumerate() {
            let owner = map.find(probe).owner();
            if owner != self.owners[at] {
                self.owners[at] = owner;
                self.changes[at] += 1;
            }
            if self.changes[at] > 1 {
                let detail = format!("plan {plan} moves {probe:?} twice, now to {owner}");
                return Err(InvariantViolation { property: "moved-once", detail });
            }
        }
        Ok(())
    }
}
