//! Invariant: at most one node serves a position at any time, and under any map version.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use keypact_protocol::NodeId;

use crate::holding::Holdings;
use crate::invariants::InvariantViolation;
use crate::slice::Position;

/// Checks that no two nodes serve a sampled position (a *probe*) at the same time, or under the same map
/// version.
#[derive(Clone, Debug)]
pub struct OneOwner<B> {
    probes: Vec<B>,
    /// For each probe, the nodes that serve it now, with their `since` versions.
    serving: Vec<Vec<(NodeId, u64)>>,
    /// For each probe, the node that served it under each `since` version seen so far.
    history: Vec<BTreeMap<u64, NodeId>>,
}

impl<B: Position> OneOwner<B> {
    /// Creates a checker for the positions in `probes`.
    #[must_use]
    pub fn new(probes: Vec<B>) -> OneOwner<B> {
        let count = probes.len();
        OneOwner {
            probes,
            serving: alloc::vec![Vec::new(); count],
            history: alloc::vec![BTreeMap::new(); count],
        }
    }

    /// Adds a probe, such as a new boundary, unless it is already present.
    pub fn watch(&mut self, probe: B) {
        if !self.probes.contains(&probe) {
            self.probes.push(probe);
            self.serving.push(Vec::new());
            self.history.push(BTreeMap::new());
        }
        assert!(self.probes.len() == self.serving.len(), "each probe has an entry");
    }

    /// Records that `node` has stopped, so it serves nothing until its next [`OneOwner::check`].
    pub fn stopped(&mut self, node: NodeId) {
        for serving in &mut self.serving {
            serving.retain(|(other, _)| *other != node);
        }
    }

    /// Records the current `holdings` of `node` and checks them against the other nodes' latest ones.
    ///
    /// # Errors
    /// `one-owner` if two nodes serve a probe at once; `one-owner-a-version` if another node has served it
    /// under the same version.
    pub fn check(&mut self, node: NodeId, holdings: &Holdings<B>) -> Result<(), InvariantViolation> {
        for (at, probe) in self.probes.iter().enumerate() {
            self.serving[at].retain(|(other, _)| *other != node);
            let Some(since) = holdings.serves(probe) else { continue };
            if let Some((other, _)) = self.serving[at].first() {
                let detail = format!("{node} and {other} both serve {probe:?}");
                return Err(InvariantViolation { property: "one-owner", detail });
            }
            self.serving[at].push((node, since));
            let first = *self.history[at].entry(since).or_insert(node);
            if first != node {
                let detail = format!("{node} serves {probe:?} since version {since}, as {first} did");
                return Err(InvariantViolation { property: "one-owner-a-version", detail });
            }
        }
        Ok(())
    }

    /// Returns the node that currently serves `probe`; `None` if none does or the position is not a probe.
    #[must_use]
    pub fn server(&self, probe: &B) -> Option<NodeId> {
        let at = self.probes.iter().position(|other| other == probe)?;
        self.serving[at].first().map(|(node, _)| *node)
    }

    /// Returns the largest number of successive owners that any probe has had; a value above 1 shows that
    /// something moved. Consecutive versions under one owner, which arise when slices merge, count once.
    #[must_use]
    pub fn owners_most(&self) -> usize {
        let owners = |history: &BTreeMap<u64, NodeId>| {
            let mut owners: Vec<NodeId> = history.values().copied().collect();
            owners.dedup();
            owners.len()
        };
        self.history.iter().map(owners).max().unwrap_or(0)
    }
}
