//! Decides whose copy supplies each partition's keys. The survivors' catalog and logs may have stopped at different steps of a
//! relocation or a split.

use keypact_catalog::{Change, Feature, Partitioning, Phase, Relocation, RelocationStep, Transition, Update};
use keypact_protocol::GroupId;
use keypact_support::sorted::SortedSet;

use super::BestCopies;
use crate::backup::layout;

impl BestCopies {
    /// Switches the relocations of which a target was activated. That follows the switch, so the survivors' catalog is behind.
    pub(super) fn complete_switches(&mut self) {
        let is_active =
            |group: &GroupId| self.logs.get(group).is_some_and(|log| log.partition.has_imported());
        let relocations = self.catalog.topology().relocations().iter();
        let late = relocations.filter(|relocation| relocation.targets.iter().any(is_active));
        for id in late.map(|relocation| relocation.id).collect::<Vec<_>>() {
            for (phase, transition) in
                [(Phase::Copying, Transition::Fence), (Phase::Fenced, Transition::Switch)]
            {
                let relocation = self.catalog.topology().relocations().get(id);
                if let Some(version) = relocation.filter(|it| it.phase == phase).map(|it| it.version) {
                    let step = RelocationStep::Advance { id, version, transition };
                    self.update(&Update::Topology(Change::Relocate(step)));
                }
            }
        }
    }

    /// The relocation that has filled this group, if the catalog still has it.
    fn origin(&self, group: GroupId) -> Option<&Relocation> {
        self.catalog.topology().relocations().iter().find(|relocation| relocation.has_target(group))
    }

    /// Whether the survivors have a state of the group that clients may have seen.
    pub(super) fn has_copy(&self, group: GroupId) -> bool {
        let Some(partition) = self.logs.get(&group).map(|log| &log.partition) else {
            return self.stores.contains_key(&group);
        };
        match self.origin(group) {
            _ if self.stores.contains_key(&group) || partition.has_imported() => true,
            Some(relocation) => partition.target().sealed_epoch() >= relocation.fence_epoch.max(1),
            // The sources are gone or trimmed, so a part of the keys is all there is.
            None if self.catalog.supports(Feature::Relocations) && !partition.is_empty() => true,
            None => !partition.may_await_import(),
        }
    }

    /// Pairs of a group, and a partition whose keys it supplies. Those of an incomplete target may still be in its sources, or in the
    /// range before it.
    pub(super) fn suppliers(&self) -> SortedSet<(GroupId, GroupId)> {
        let mut suppliers = SortedSet::new();
        for keyspace in layout::keyspaces(&self.catalog) {
            let mut previous = None;
            for &group in &keyspace.groups {
                let sources = self.origin(group).into_iter().flat_map(|relocation| &relocation.sources);
                let mut sources: Vec<GroupId> = sources.copied().filter(|it| self.has_copy(*it)).collect();
                if self.has_copy(group) {
                    sources = vec![group];
                    previous = Some(group);
                } else if sources.is_empty() && keyspace.policy.partitioning == Partitioning::Range {
                    sources.extend(previous);
                }
                suppliers.extend(sources.into_iter().map(|source| (source, group)));
            }
        }
        suppliers
    }
}
