//! Finds the logs that a consumer must follow, from its cursor and the catalog.

use keypact_catalog::{Catalog, GroupSet, Handoff, KeyspaceDescriptor, KeyspaceId};
use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_support::sorted::{CompactSort, SortedSet};

use super::cursor::{Cursor, Progress};
use super::lane::{Lane, LanePhase};
use super::output::Label;
use super::request::{Selection, gap};

/// A keyspace that a consumer follows.
pub(super) struct Followed {
    pub(super) id: KeyspaceId,
    pub(super) label: Label,
    /// See [`super::cursor::KeyspaceCursor::revision`].
    pub(super) revision: u64,
    /// The number of its partitions at that revision.
    pub(super) partitions: usize,
    /// See [`super::message::Ask::lineage`].
    pub(super) lineage: [u64; 2],
}

impl Followed {
    pub(super) fn name(&self) -> &str {
        str::from_utf8(&self.label.name).unwrap_or_default()
    }
}

pub(super) struct Plan {
    /// The routes and the topology that it rests on.
    pub(super) catalog: Catalog,
    pub(super) keyspaces: Vec<Followed>,
    /// By group.
    pub(super) lanes: Vec<Lane>,
    /// Those that the consumer has yet to pass, in the order of their switches, each with the index of its keyspace.
    pub(super) handoffs: Vec<(usize, Handoff)>,
}

/// Where in the lineages a plan begins.
#[derive(Clone, Copy)]
pub(super) enum Beginning<'a> {
    Earliest,
    Latest,
    At(&'a Cursor),
}

/// Checks that the cursor's keyspaces are selected, and that their feeds have continued.
fn check(catalog: &Catalog, selected: &[&KeyspaceDescriptor], cursor: &Cursor) -> Result<(), ErrorReply> {
    for (id, at) in &cursor.keyspaces {
        let Some(keyspace) = catalog.keyspace(*id).filter(|keyspace| !keyspace.groups.is_empty()) else {
            return Err(gap("a keyspace of this cursor was dropped"));
        };
        let lineage = catalog.topology().lineage(*id);
        if !lineage.is_some_and(|lineage| (lineage.since..=lineage.revision()).contains(&at.revision)) {
            return Err(gap(format_args!(
                "the feed of keyspace '{}' has ended or started again",
                keyspace.name
            )));
        }
        if selected.iter().all(|other| other.id != *id) {
            return Err(ErrorReply::err(format!("the cursor also covers keyspace '{}'", keyspace.name)));
        }
    }
    Ok(())
}

impl Plan {
    pub(super) fn new(
        catalog: &Catalog,
        selection: &Selection,
        beginning: Beginning<'_>,
    ) -> Result<Plan, ErrorReply> {
        let ended_feeds = catalog.topology().ended_feeds();
        let selected = match (selection.resolve(catalog), selection, beginning) {
            (_, Selection::All, Beginning::At(cursor)) if cursor.ended_feeds != ended_feeds => {
                return Err(gap("a keyspace with a feed was dropped, or its feed was turned off"));
            }
            (selected, ..) => selected?,
        };
        if let Beginning::At(cursor) = beginning {
            check(catalog, &selected, cursor)?;
        }
        let (keyspaces, lanes, handoffs) = Default::default();
        let mut plan = Plan { catalog: catalog.clone_routing(), keyspaces, lanes, handoffs };
        for keyspace in &selected {
            plan.add(catalog, keyspace, selection, beginning)?;
        }
        plan.handoffs.compact_sort_by_key(|(_, handoff)| handoff.revision);
        let current: SortedSet<GroupId> =
            selected.iter().flat_map(|keyspace| &keyspace.groups).copied().collect();
        for (index, (keyspace, handoff)) in plan.handoffs.iter().enumerate() {
            let lane = |group: &GroupId| {
                Lane::new(*group, *keyspace, LanePhase::Waiting(index), false, Progress::default())
            };
            plan.lanes.extend(handoff.targets.iter().map(lane));
        }
        plan.lanes.compact_sort_by_key(|lane| lane.group);
        plan.lanes.iter_mut().for_each(|lane| lane.is_current = current.contains(&lane.group));
        for (_, handoff) in &plan.handoffs {
            for source in &handoff.sources {
                let index = plan.index_of(*source).expect("a source is a first group, or an earlier target");
                plan.lanes[index].fences.push((handoff.fence_epoch, None));
            }
        }
        Ok(plan)
    }

    fn add(
        &mut self,
        catalog: &Catalog,
        keyspace: &KeyspaceDescriptor,
        selection: &Selection,
        beginning: Beginning<'_>,
    ) -> Result<(), ErrorReply> {
        let name = &keyspace.name;
        let index = self.keyspaces.len();
        let lineage = catalog.topology().lineage(keyspace.id).expect("a selected keyspace has a feed");
        let (revision, logs) = match (beginning, selection) {
            (Beginning::Earliest, _) => (lineage.since, None),
            (Beginning::Latest, _) => (lineage.revision(), None),
            (Beginning::At(cursor), _) if let Some(at) = cursor.keyspaces.get(&keyspace.id) => {
                (at.revision, Some(&at.logs))
            }
            (Beginning::At(_), Selection::All) if lineage.is_complete => (lineage.since, None),
            (Beginning::At(_), Selection::All) => {
                return Err(gap(format_args!("keyspace '{name}' had keys before its feed began")));
            }
            (Beginning::At(_), Selection::Named(_)) => {
                return Err(ErrorReply::err(format!("the cursor does not cover keyspace '{name}'")));
            }
        };
        let groups = lineage.groups_at(revision, &keyspace.groups);
        if logs.is_some_and(|logs| logs.len() != groups.len()) {
            return Err(gap(format_args!("the cursor does not match the partitions of keyspace '{name}'")));
        }
        let progress = logs.into_iter().flatten().cloned().chain(core::iter::repeat_with(Progress::default));
        self.lanes.extend(
            groups.iter().zip(progress).map(|(it, at)| Lane::new(*it, index, LanePhase::Active, false, at)),
        );
        self.handoffs.extend(lineage.handoffs_after(revision).iter().map(|handoff| (index, handoff.clone())));
        self.keyspaces.push(Followed {
            id: keyspace.id,
            label: Label { name: name.clone().into(), database: catalog.databases().number_of(keyspace) },
            revision,
            partitions: groups.len(),
            lineage: [lineage.since, lineage.revision()],
        });
        Ok(())
    }

    /// The retired groups of the followed keyspaces whose logs cannot be read to their end.
    pub(super) fn unreadable_groups(&self) -> GroupSet {
        let topology = self.catalog.topology();
        let mut groups =
            GroupSet::union(self.keyspaces.iter().filter_map(|it| topology.retired_groups().get(&it.id)));
        let readable = self.lanes.iter().filter(|lane| !lane.is_truncated).map(|lane| &lane.group);
        // The catalog may store a superset.
        let serving = topology.keyspaces().flat_map(|keyspace| &keyspace.groups);
        readable.chain(serving).for_each(|group| groups.remove(*group));
        groups
    }

    #[inline]
    pub(super) fn index_of(&self, group: GroupId) -> Option<usize> {
        self.lanes.binary_search_by_key(&group, |lane| lane.group).ok()
    }

    /// The keyspace of a lane.
    pub(super) fn keyspace_of(&self, lane: usize) -> &Followed {
        &self.keyspaces[self.lanes[lane].keyspace]
    }

    pub(super) fn cursor(&self) -> Cursor {
        let at = |keyspace: &Followed| super::cursor::KeyspaceCursor {
            revision: keyspace.revision,
            logs: Vec::new(),
        };
        let mut all: Vec<_> = self.keyspaces.iter().map(|keyspace| (keyspace.id, at(keyspace))).collect();
        for lane in self.lanes.iter().filter(|lane| lane.state == LanePhase::Active) {
            all[lane.keyspace].1.logs.push(lane.progress.clone());
        }
        Cursor { keyspaces: all.into_iter().collect(), ended_feeds: self.catalog.topology().ended_feeds() }
    }
}
