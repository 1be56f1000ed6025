//! Decides whose copy supplies each partition's keys. The survivors' catalog and logs may have stopped at different steps of a
//! relocation or a split.

use keypact_catalog::{
    Change, Feature, Partitioning, Phase, Relocation, RelocationStep, Route, Transition, Update,
};
use keypact_crdt::clock::DotContext;
use keypact_data::convergent::Store;
use keypact_data::convergent::history::Renaming;
use keypact_protocol::GroupId;
use keypact_support::sorted::{SortedMap, SortedSet};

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

    /// Merges the sources that a surviving edge has yet to hand over into their targets, as the edge would on its return.
    pub(super) fn complete_handovers(&mut self) {
        let BestCopies { catalog, stores, replicas, .. } = self;
        // Without the edge, a source's only copy may be a former replica's, with items whose removal the targets do not know.
        let is_owed = |relocation: &&Relocation| {
            relocation.is_switched()
                && relocation.targets.iter().all(|target| catalog.group(*target).is_some())
                && replicas.iter().any(|(_, node, _)| relocation.edges.contains(node))
        };
        let owed = catalog.topology().relocations().with_history().filter(is_owed);
        // The targets of one change are the sources of the next, so the oldest comes first.
        let owed: SortedMap<u64, &Relocation> = owed.map(|relocation| (relocation.id, relocation)).collect();
        for relocation in owed.values() {
            let targets = &relocation.targets;
            let route = Route::new(relocation.keyspace, &relocation.policy, targets, catalog.topology());
            for source in relocation.sources.iter().filter_map(|source| catalog.group(*source)) {
                let Some(store) = stores.get(&source.id) else { continue };
                let state = store.repair_part(&DotContext::new(), None, usize::MAX).0;
                let parts =
                    Renaming(source.id.0).divide(&state, targets.len(), |key| Some(route.position(key)));
                for (&target, part) in targets.iter().zip(parts) {
                    if catalog.group(target).is_some_and(|group| source.may_share_keys(group)) {
                        stores.entry(target).or_insert_with(|| Store::new([0; 16])).apply(&part);
                    }
                }
            }
        }
    }

    /// The relocation that has filled this group, if the catalog still has it.
    fn origin(&self, group: GroupId) -> Option<&Relocation> {
        self.catalog.topology().relocations().iter().find(|relocation| relocation.has_target(group))
    }

    /// Whether the group began with a copy of other groups' keys.
    fn is_split_off(&self, group: GroupId) -> bool {
        self.catalog.group(group).is_some_and(|group| group.is_split_off)
    }

    /// Whether the survivors' copy of the group has received the keys that the group began with. Gossip does not record the
    /// end of an import, so there any event counts.
    fn is_filled(&self, group: GroupId) -> bool {
        let is_filled = match (self.stores.get(&group), self.logs.get(&group)) {
            (Some(store), _) => store.key_count() > 0 || !store.version().is_empty(),
            (None, Some(log)) => log.partition.has_imported() || log.partition.target().sealed_epoch() > 0,
            (None, None) => return false,
        };
        is_filled || !self.is_split_off(group)
    }

    /// Whether the survivors have all sources of the relocation, with the keys that it has taken from them.
    fn has_sources(&self, relocation: &Relocation) -> bool {
        let is_trimmed = |source: GroupId| {
            let routed_since = self.logs.get(&source).map_or(0, |log| log.partition.source().routed_since());
            relocation.is_trimming() && matches!(relocation.phase, Phase::Switched(at) if routed_since >= at)
        };
        relocation.sources.iter().all(|source| self.is_filled(*source) && !is_trimmed(*source))
    }

    /// Whether keys of any age may be missing from a group that began with a copy of them. A node that has missed a relocation
    /// gives up the sources when it learns of it, although its replica of the target may still be empty.
    ///
    /// The range before the group may supply some keys, but nothing shows that it has all. Call this after the logs are applied.
    pub(super) fn lacks_moved_keys(&self, group: GroupId) -> bool {
        let is_whole = if self.has_copy(group) {
            self.is_filled(group)
        } else {
            self.origin(group).is_some_and(|relocation| self.has_sources(relocation))
        };
        self.is_split_off(group) && !is_whole
    }

    /// Whether the survivors have a state of the group that clients may have seen.
    pub(super) fn has_copy(&self, group: GroupId) -> bool {
        if self.stores.contains_key(&group) {
            return self.is_filled(group);
        }
        let Some(partition) = self.logs.get(&group).map(|log| &log.partition) else { return false };
        match self.origin(group) {
            _ if partition.has_imported() => true,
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
