//! Which disks may be lost: with k acknowledgements no more than k at once. A disk counts as lost until its member has again what was visible.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keypact_protocol::NodeId;
use keypact_replication::leader_follower::LeaderFollower;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Disks {
    /// Set while the next start of this member may find nothing.
    losable: BTreeMap<NodeId, Arc<AtomicBool>>,
    losses: BTreeMap<NodeId, u64>,
    /// Members whose disk was lost, and the first epoch in which each has a part since then.
    missing: BTreeMap<NodeId, Option<u64>>,
    /// How many may be lost at once.
    at_once: usize,
}

impl Disks {
    /// Those of these members.
    pub(super) fn new(members: impl Iterator<Item = NodeId>, at_once: usize) -> Disks {
        let disks = Disks {
            losable: members.map(|node| (node, Arc::default())).collect(),
            losses: BTreeMap::new(),
            missing: BTreeMap::new(),
            at_once,
        };
        disks.update_flags();
        disks
    }

    /// What the disk of this member looks at when it is opened; `None`: it is never lost.
    pub(super) fn flag(&self, node: NodeId) -> Option<Arc<AtomicBool>> {
        self.losable.get(&node).cloned()
    }

    fn update_flags(&self) {
        for (node, flag) in &self.losable {
            let others = self.missing.keys().filter(|missing| *missing != node).count();
            flag.store(others < self.at_once, Ordering::Relaxed);
        }
    }

    /// A life begins. Returns whether the disk was lost before it.
    pub(super) fn opened(&mut self, node: NodeId, losses: u64) -> bool {
        let losses_before = self.losses.insert(node, losses).unwrap_or(0);
        let lost = losses_before < losses;
        if lost {
            self.missing.insert(node, None);
            self.update_flags();
        }
        lost
    }

    /// Entries of an epoch in which it has a part stand behind all that was visible before.
    pub(super) fn stepped(&mut self, node: NodeId, member: &LeaderFollower) {
        let Some(since) = self.missing.get_mut(&node) else { return };
        if member.epoch() == 0 {
            return;
        }
        let since = *since.get_or_insert(member.epoch());
        let tail = member.tail();
        if tail.term_at(tail.durable_index()).is_some_and(|term| term >= since) {
            self.missing.remove(&node);
            self.update_flags();
        }
    }
}
