//! The lineage of each keyspace's feed: which groups' logs continue which.

use keypact_protocol::GroupId;
use keypact_support::repr;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use super::Topology;
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, KeyspaceId, KeyspaceState};
use crate::keyspaces::group_set::GroupSet;
use crate::keyspaces::relocation::{Purpose, Relocation};
use crate::policy::Policy;

/// A lineage forgets its oldest handoffs once they name more groups than this.
const GROUPS_MAX: usize = 8_192;
/// Beyond this many ranges, a keyspace's retired groups also include some old groups of other keyspaces.
const RETIRED_RANGES_MAX: usize = 256;

/// The groups that once had each keyspace's keys, with or without a feed. Other logs may still have shares of their transactions.
pub(crate) type RetiredGroups = SortedMap<KeyspaceId, GroupSet>;

/// The switch of a relocation. The targets' logs continue those of the sources from their fence on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Handoff {
    /// Of the catalog, at the switch.
    pub revision: u64,
    pub fence_epoch: u64,
    #[serde(with = "repr")]
    pub sources: Vec<GroupId>,
    #[serde(with = "repr")]
    pub targets: Vec<GroupId>,
    /// Otherwise the sources go on with their other keys.
    pub retires_sources: bool,
}

impl Handoff {
    /// Each retired source, with the target that keeps its logs.
    fn keepers(&self) -> impl Iterator<Item = (GroupId, GroupId)> {
        let retired = self.sources.iter().filter(|_| self.retires_sources);
        retired.copied().zip(self.targets.iter().copied().cycle())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lineage {
    /// The catalog revision from which on it has every handoff. An older cursor cannot be continued.
    pub since: u64,
    /// Whether the keyspace was empty then.
    pub is_complete: bool,
    pub(crate) handoffs: Vec<Handoff>,
}

impl Lineage {
    /// Of the last handoff, or of the start.
    pub fn revision(&self) -> u64 {
        self.handoffs.last().map_or(self.since, |handoff| handoff.revision)
    }

    pub fn handoffs_after(&self, revision: u64) -> &[Handoff] {
        &self.handoffs[self.handoffs.partition_point(|handoff| handoff.revision <= revision)..]
    }

    /// The keyspace's groups at a revision, given those that it has now.
    pub fn groups_at(&self, revision: u64, current: &[GroupId]) -> SortedSet<GroupId> {
        let mut groups: SortedSet<GroupId> = current.iter().copied().collect();
        for handoff in self.handoffs_after(revision).iter().rev() {
            for target in &handoff.targets {
                groups.remove(target);
            }
            groups.extend(&handoff.sources);
        }
        groups
    }

    fn push(&mut self, handoff: Handoff) {
        self.handoffs.push(handoff);
        let size = |handoff: &Handoff| handoff.sources.len() + handoff.targets.len();
        while self.handoffs.iter().map(size).sum::<usize>() > GROUPS_MAX {
            let oldest = self.handoffs.remove(0);
            self.since = oldest.revision;
            self.is_complete = false;
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lineages {
    by_keyspace: SortedMap<KeyspaceId, Lineage>,
    /// The number of feeds that were turned off, or dropped with their keyspaces.
    ended: u64,
}

impl Topology {
    /// `None` unless the keyspace has a feed.
    pub fn lineage(&self, keyspace: KeyspaceId) -> Option<&Lineage> {
        self.lineages.by_keyspace.get(&keyspace)
    }

    /// The epoch of the fence with which a retired group's log ends. O(lineages).
    pub fn final_fence_epoch(&self, group: GroupId) -> Option<u64> {
        let mut handoffs = self.lineages.by_keyspace.values().flat_map(|lineage| &lineage.handoffs);
        handoffs.find(|it| it.retires_sources && it.sources.contains(&group)).map(|it| it.fence_epoch)
    }

    /// Whether the feed continues through a switched relocation.
    pub fn has_handoff(&self, relocation: &Relocation) -> bool {
        let mut handoffs = self.lineage(relocation.keyspace).into_iter().flat_map(|it| &it.handoffs);
        handoffs.any(|handoff| handoff.targets == relocation.targets)
    }

    /// The number of feeds that have ended. It shows a reader of all feeds that one came and went between its calls.
    pub fn ended_feeds(&self) -> u64 {
        self.lineages.ended
    }

    pub(crate) fn lineages(&self) -> &Lineages {
        &self.lineages
    }

    pub(crate) fn set_lineages(&mut self, lineages: Lineages) {
        self.lineages = lineages;
    }

    pub fn retired_groups(&self) -> &RetiredGroups {
        &self.retired_groups
    }

    pub(crate) fn set_retired_groups(&mut self, groups: RetiredGroups) {
        self.retired_groups = groups;
    }

    /// By retired group, the existing group that has its log. O(lineages).
    pub fn log_keepers(&self) -> SortedMap<GroupId, GroupId> {
        let mut keepers = SortedMap::new();
        let handoffs = self.lineages.by_keyspace.values().flat_map(|lineage| lineage.handoffs.iter().rev());
        for (source, target) in
            handoffs.flat_map(Handoff::keepers).filter(|(it, _)| self.group(*it).is_none())
        {
            keepers.insert(source, keepers.get(&target).copied().unwrap_or(target));
        }
        keepers
    }

    /// Starts and ends lineages as the policies say. Call after a change, once the revision is raised.
    pub(super) fn follow_feed_options(&mut self) {
        self.retired_groups.retain(|id, _| self.keyspaces.contains_key(id));
        let has_feed = |id: &KeyspaceId| {
            self.keyspaces.get(id).is_some_and(|it| it.policy.feed_bytes() > 0 && !it.groups.is_empty())
        };
        let Lineages { by_keyspace, ended } = &mut self.lineages;
        *ended += by_keyspace.extract_if(.., |id, _| !has_feed(id)).count() as u64;
        for keyspace in self.keyspaces.values().filter(|keyspace| has_feed(&keyspace.id)) {
            let since = self.revision;
            let is_complete = keyspace.state == KeyspaceState::Creating;
            by_keyspace.entry(keyspace.id).or_insert(Lineage { since, is_complete, handoffs: Vec::new() });
        }
    }

    /// Call at a switch. Keys that change their keyspace start the feed of `default` again, because it does not show them come or go.
    pub(super) fn hand_feed_over(&mut self, relocation: &Relocation) {
        if !relocation.purpose.keeps_sources() {
            self.record_retired_groups(relocation);
        }
        if matches!(relocation.purpose, Purpose::Adopt { .. } | Purpose::Return(_)) {
            self.lineages.by_keyspace.remove(&DEFAULT_KEYSPACE);
        } else if let Some(lineage) = self.lineages.by_keyspace.get_mut(&relocation.keyspace) {
            lineage.push(Handoff {
                revision: self.revision + 1,
                fence_epoch: relocation.fence_epoch,
                sources: relocation.sources.clone(),
                targets: relocation.targets.clone(),
                retires_sources: !relocation.purpose.keeps_sources(),
            });
        }
    }

    fn record_retired_groups(&mut self, relocation: &Relocation) {
        let returned = match relocation.purpose {
            Purpose::Return(keyspace) => self.retired_groups.remove(&keyspace),
            _ => None,
        };
        let sources: GroupSet = relocation.sources.iter().copied().collect();
        let retired = self.retired_groups.entry(relocation.keyspace).or_default();
        *retired = GroupSet::union([&*retired, &sources].into_iter().chain(&returned));
        retired.limit_ranges(RETIRED_RANGES_MAX);
    }

    /// Call before a policy changes in place. The target of a running split or merge would miss its first writes if a feed began now.
    pub(super) fn prepare_feed(&mut self, id: KeyspaceId, policy: &Policy) -> Result<(), String> {
        if policy.feed_bytes() == 0 || self.lineage(id).is_some() {
            return Ok(());
        }
        let running = || self.relocations.iter().filter(|it| it.keyspace == id && !it.is_switched());
        if let Some(relocation) = running().find(|relocation| !relocation.purpose.is_automatic()) {
            return Err(super::relocations::busy(relocation));
        }
        if self.split.is_some() {
            return Err("a split is in progress; try again".to_owned());
        }
        for relocation in running().map(|relocation| relocation.id).collect::<Vec<_>>() {
            self.cancel_relocation(relocation, String::new());
        }
        Ok(())
    }
}
