//! What must be known before a fenced relocation may switch.

use keypact_catalog::{GroupDescriptor, Relocation};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use crate::leader::nodes::Nodes;
use crate::relocation::is_lossy;
use crate::relocation::report::{Finding, decode_version};

/// All of it belongs to one fence.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The mark of the fence that each logged source has committed.
    committed: SortedMap<GroupId, u64>,
    /// The mark of the fence up to which each source was copied.
    sealed: SortedMap<GroupId, u64>,
    /// By gossip target and source, a version that includes the copy.
    copied: SortedMap<(u64, GroupId), Vec<u8>>,
    /// The replicas of lossy targets that have reported, with their versions.
    settled: SortedMap<(GroupId, NodeId), Vec<u8>>,
}

impl Evidence {
    pub(super) fn fence_committed(&mut self, source: GroupId, mark: u64) {
        self.committed.insert(source, mark);
    }

    pub(super) fn record(&mut self, fence: u64, from: NodeId, group: GroupId, finding: &Finding) {
        match finding {
            Finding::Sealed { epoch, mark, versions } if *epoch == fence => {
                self.sealed.insert(group, *mark);
                self.copied
                    .extend(versions.iter().map(|(target, version)| ((*target, group), version.clone())));
            }
            Finding::Settled { epoch, version } if *epoch == fence => {
                self.settled.insert((group, from), version.clone());
            }
            _ => {}
        }
    }

    /// Whether the targets have every write that the sources have acknowledged, and the sources will acknowledge no other.
    pub(super) fn is_complete(&self, cx: &Services<'_>, nodes: &Nodes, relocation: &Relocation) -> bool {
        let group = |id: &GroupId| cx.catalog().group(*id).expect("it has not switched yet");
        // The marks differ if the sender applied a fence that a failover has replaced.
        let is_copied = |source: &GroupDescriptor| {
            let committed = if source.keeps_own_state() { Some(&0) } else { self.committed.get(&source.id) };
            committed.is_some() && self.sealed.get(&source.id) == committed
        };
        // A failover or a restart may then lose recent writes, as the policy allows, but not the copy.
        let is_filled = |target: &GroupDescriptor| {
            let mut live =
                target.staying().map(|placement| placement.node).filter(|node| nodes.is_alive(*node));
            !is_lossy(target) || live.all(|node| cx.has_full_disk(node) || self.has_copy(target.id, node))
        };
        relocation.sources.iter().map(group).all(is_copied)
            && relocation.targets.iter().map(group).all(is_filled)
    }

    fn has_copy(&self, target: GroupId, node: NodeId) -> bool {
        let Some(own) = self.settled.get(&(target, node)) else { return false };
        let mut needed = self.copied.range((target.0, GroupId(0))..(target.0 + 1, GroupId(0))).peekable();
        needed.peek().is_none()
            || decode_version(own).is_some_and(|own| {
                needed.all(|(_, version)| {
                    decode_version(version).is_some_and(|needed| own.contains_all(&needed))
                })
            })
    }
}
