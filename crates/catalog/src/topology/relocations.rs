//! Applies the steps of relocations. A step that is refused changes nothing.

use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedSet;

use super::{Topology, members};
use crate::catalog::GROUPS_MAX;
use crate::keyspaces::descriptor::{
    DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState, PlacementState, Span,
};
use crate::keyspaces::relocation::{
    Blueprint, Cancellation, Phase, Purpose, Relocation, RelocationStep, Relocations, Transition,
};
use crate::nodes::roster::{Member, Roster};
use crate::policy::{PARTITIONS_MAX, Policy};

const CANCELLATIONS_KEPT: usize = 32;
const OUT_OF_DATE: &str = "the keyspace's partitions have changed meanwhile; try again";

impl Topology {
    pub fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    pub(crate) fn set_relocations(&mut self, relocations: Relocations) {
        self.relocations = relocations;
    }

    /// The id that the next relocation gets, unless groups are created first.
    pub fn next_relocation(&self) -> u64 {
        self.next_group
    }

    /// Whether the decoded relocations are safe to index.
    pub(super) fn has_sound_relocations(&self) -> bool {
        self.relocations.iter().chain(&self.relocations.handovers).all(|relocation| {
            let mut groups = relocation.sources.iter().chain(&relocation.targets);
            let senders = if relocation.phase == Phase::Preparing { 0 } else { relocation.sources.len() };
            !relocation.targets.is_empty()
                && relocation.senders.len() == senders
                && (relocation.is_switched() || groups.all(|group| self.group(*group).is_some()))
        })
    }

    /// The caller raises the revision next.
    pub(super) fn relocate(&mut self, step: RelocationStep, roster: &Roster) -> Result<(), String> {
        match step {
            RelocationStep::Begin(blueprint) => self.begin_relocation(*blueprint, roster),
            RelocationStep::Cancel { id, reason } => {
                let relocation = self.relocations.get(id).filter(|relocation| !relocation.is_switched());
                if relocation.is_none() {
                    return Err("the change has already ended".to_owned());
                }
                self.cancel_relocation(id, reason);
                Ok(())
            }
            RelocationStep::HandedOver { attempt, edge } => {
                let mut all = self.relocations.running.values_mut().chain(&mut self.relocations.handovers);
                let relocation =
                    all.find(|it| it.attempt() == attempt && it.is_switched() && it.edges.contains(&edge));
                let relocation = relocation.ok_or("the step is out of date")?;
                relocation.edges.retain(|other| *other != edge);
                self.prune_handovers();
                Ok(())
            }
            RelocationStep::Advance { id, version, transition } => {
                let relocation = self.relocations.get(id).filter(|relocation| relocation.version == version);
                let relocation = relocation.ok_or("the step is out of date")?.clone();
                self.advance_relocation(relocation, transition, roster)
            }
        }
    }

    /// The sources of a relocation that could begin now.
    pub fn check_relocation(&self, blueprint: &Blueprint) -> Result<Vec<GroupId>, String> {
        let Blueprint { purpose, spans, layout, .. } = blueprint;
        layout.policy.validate()?;
        let sources = self.sources_of(blueprint)?;
        if spans.is_empty() || spans.len() != layout.nodes.len() {
            return Err("the placement does not match the policy".to_owned());
        }
        if self.groups.len() + spans.len() > GROUPS_MAX {
            return Err(format!(
                "a cluster has at most {GROUPS_MAX} partitions; {} exist, and the change adds {} while it runs",
                self.groups.len(),
                spans.len()
            ));
        }
        if self.split.is_some() {
            return Err("a split is in progress; try again".to_owned());
        }
        if let Some(other) =
            self.conflicts(&sources).find(|other| purpose.is_automatic() || !other.purpose.is_automatic())
        {
            return Err(busy(other));
        }
        Ok(sources)
    }

    fn conflicts<'a>(&'a self, sources: &'a [GroupId]) -> impl Iterator<Item = &'a Relocation> {
        let copying = self.relocations.iter().filter(|other| !other.is_switched());
        copying.filter(|other| other.sources.iter().any(|group| sources.contains(group)))
    }

    fn sources_of(&self, blueprint: &Blueprint) -> Result<Vec<GroupId>, String> {
        let groups = |keyspace: Option<&KeyspaceDescriptor>| {
            let active = keyspace.filter(|keyspace| keyspace.state == KeyspaceState::Active);
            active.map(|keyspace| keyspace.groups.clone()).ok_or("the keyspace is being created or dropped")
        };
        let named = || groups(self.keyspace_named(&blueprint.keyspace));
        match &blueprint.purpose {
            Purpose::Alter => Ok(named()?),
            Purpose::Return(from) => Ok([named()?, groups(self.keyspace(*from))?].concat()),
            Purpose::Adopt { .. } => {
                self.check_create(&blueprint.keyspace, 0, blueprint.layout.policy.partitions)?;
                Ok(groups(self.keyspace(DEFAULT_KEYSPACE))?)
            }
            Purpose::Split { source, at, .. } => {
                let named = named()?;
                if named.len() >= PARTITIONS_MAX as usize {
                    return Err(format!("a keyspace has at most {PARTITIONS_MAX} partitions"));
                }
                let span = self.group(*source).and_then(|group| group.span.upper_part(at));
                let is_current = named.contains(source) && blueprint.spans == span.as_slice();
                if !is_current {
                    return Err(OUT_OF_DATE.to_owned());
                }
                Ok(vec![*source])
            }
            Purpose::Merge { first, .. } => {
                let pair: Vec<GroupId> = named()?.into_iter().skip_while(|id| id != first).take(2).collect();
                let span = |index: usize| Some(&self.group(*pair.get(index)?)?.span);
                let joined = span(0).zip(span(1)).and_then(|(first, second)| first.joined(second));
                if blueprint.spans != joined.as_slice() {
                    return Err(OUT_OF_DATE.to_owned());
                }
                Ok(pair)
            }
        }
    }

    fn begin_relocation(&mut self, blueprint: Blueprint, roster: &Roster) -> Result<(), String> {
        let sources = self.check_relocation(&blueprint)?;
        let Blueprint { purpose, keyspace: name, spans, layout } = blueprint;
        let members = members_of_each(&layout.nodes, roster)?;
        let mut policy = layout.policy;
        policy.split_points.clear();
        let keyspace = match self.keyspace_named(&name) {
            Some(keyspace) => keyspace.id,
            None => self.add_adopting_keyspace(name.clone(), policy.clone())?,
        };
        // Nothing can fail from here on, so a refused relocation has cancelled none. The check has left only automatic ones.
        debug_assert!(
            self.conflicts(&sources).all(|other| other.purpose.is_automatic()),
            "an operator's relocation is never displaced"
        );
        let displaced: Vec<u64> = self.conflicts(&sources).map(|other| other.id).collect();
        for id in displaced {
            self.cancel_relocation(id, String::new());
        }
        let subject = match purpose {
            Purpose::Return(from) => self.keyspaces[&from].name.clone(),
            _ => name,
        };
        self.relocations.cancelled.retain(|earlier| purpose.is_automatic() || earlier.subject != subject);
        let targets = self.add_targets(keyspace, spans, &policy, &members);
        assert!(sources.iter().all(|source| *source < targets[0]), "a scan by ids meets moved keys later");
        let relocation = Relocation {
            id: targets[0].0,
            version: self.revision + 1,
            purpose,
            keyspace,
            subject,
            policy,
            sources,
            targets,
            senders: Vec::new(),
            phase: Phase::Preparing,
            fence_epoch: 0,
            restarts: 0,
            edges: Vec::new(),
        };
        self.relocations.running.insert(relocation.id, relocation);
        Ok(())
    }

    fn add_adopting_keyspace(&mut self, name: String, policy: Policy) -> Result<KeyspaceId, String> {
        let id = KeyspaceId(self.next_keyspace);
        let state = KeyspaceState::Adopting;
        self.next_keyspace = id.0.checked_add(1).ok_or("all keyspace ids are used")?;
        self.keyspaces
            .insert(id, KeyspaceDescriptor { id, name, database: 0, policy, state, groups: Vec::new() });
        Ok(id)
    }

    fn add_targets(
        &mut self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
        policy: &Policy,
        members: &[Vec<&Member>],
    ) -> Vec<GroupId> {
        assert!(spans.len() == members.len(), "the caller has checked that each target has a placement");
        let mut targets = Vec::new();
        for (span, members) in spans.into_iter().zip(members) {
            let id = self.add_group(keyspace, span, policy.clone(), members);
            self.groups.get_mut(&id.0).expect("it was just added").is_split_off = true;
            targets.push(id);
        }
        targets
    }

    fn remove_groups(&mut self, groups: &[GroupId]) {
        for group in groups {
            self.groups.remove(&group.0);
            self.controllers.remove(group);
            self.plan.remove(group);
            self.relocations.automatic_starts.remove(&group.0);
        }
    }

    /// Drops the replicas of finished relocations' sources, except on the edges that have yet to hand over.
    pub(super) fn prune_handovers(&mut self) {
        for mut relocation in core::mem::take(&mut self.relocations.handovers) {
            for source in &relocation.sources {
                let Some(group) = self.groups.get_mut(&source.0) else { continue };
                group.replicas.retain(|placement| relocation.edges.contains(&placement.node));
                group.replicas.iter_mut().for_each(|placement| placement.state = PlacementState::Active);
                group.version += 1;
                if group.replicas.is_empty() {
                    self.remove_groups(&[*source]);
                }
            }
            let sources = || relocation.sources.iter().filter_map(|source| self.group(*source));
            relocation.edges.retain(|edge| sources().any(|source| source.placement(*edge).is_some()));
            if !relocation.edges.is_empty() {
                self.relocations.handovers.push(relocation);
            }
        }
    }

    pub(super) fn cancel_relocation(&mut self, id: u64, reason: String) {
        let Some(relocation) = self.relocations.running.remove(&id) else { return };
        assert!(!relocation.is_switched(), "targets that serve clients are never deleted");
        self.remove_groups(&relocation.targets);
        if matches!(relocation.purpose, Purpose::Adopt { .. }) {
            self.keyspaces.remove(&relocation.keyspace);
        }
        if !relocation.purpose.is_automatic() {
            let cancelled = &mut self.relocations.cancelled;
            cancelled.push_back(Cancellation { id, subject: relocation.subject, reason });
            cancelled.drain(..cancelled.len().saturating_sub(CANCELLATIONS_KEPT));
        }
    }

    fn advance_relocation(
        &mut self,
        mut relocation: Relocation,
        transition: Transition,
        roster: &Roster,
    ) -> Result<(), String> {
        let revision = self.revision + 1;
        relocation.phase = match (relocation.phase, transition) {
            (Phase::Preparing, Transition::Start(senders)) if senders.len() == relocation.sources.len() => {
                relocation.senders = senders;
                Phase::Copying
            }
            (Phase::Preparing, Transition::StartWithHistory(senders, edges))
                if senders.len() == relocation.sources.len() =>
            {
                relocation.senders = senders;
                relocation.edges = edges;
                Phase::Copying
            }
            (Phase::Copying, Transition::Fence) if self.may_fence(&relocation) => {
                relocation.fence_epoch = revision;
                Phase::Fenced
            }
            (Phase::Fenced, Transition::Thaw) => Phase::Copying,
            (Phase::Fenced, Transition::Switch) => {
                self.switch(&relocation);
                Phase::Switched(revision)
            }
            (Phase::Preparing | Phase::Copying | Phase::Fenced, Transition::Restart(nodes))
                if nodes.len() == relocation.targets.len() =>
            {
                // This can fail, so it comes before the old targets are removed.
                let members = members_of_each(&nodes, roster)?;
                let spans = relocation.targets.iter().map(|id| self.groups[&id.0].span.clone()).collect();
                self.remove_groups(&relocation.targets);
                relocation.targets =
                    self.add_targets(relocation.keyspace, spans, &relocation.policy, &members);
                relocation.restarts = relocation.restarts.saturating_add(1);
                relocation.senders.clear();
                relocation.edges.clear();
                Phase::Preparing
            }
            (Phase::Switched(_), Transition::Finish) => {
                self.relocations.running.remove(&relocation.id);
                if !relocation.purpose.keeps_sources() {
                    self.relocations.handovers.push(relocation);
                    self.prune_handovers();
                }
                return Ok(());
            }
            _ => return Err("the step is out of date".to_owned()),
        };
        relocation.version = revision;
        self.relocations.running.insert(relocation.id, relocation);
        Ok(())
    }

    /// A source has one fence or trim at a time. New groups of `default` must know every prefix, so none may be changing.
    pub fn may_fence(&self, relocation: &Relocation) -> bool {
        let is_changing = |keyspace: &KeyspaceDescriptor| {
            keyspace.prefix().is_some()
                && matches!(keyspace.state, KeyspaceState::Creating | KeyspaceState::Dropping)
        };
        let mut trimming = self.relocations.iter().filter(|other| other.is_trimming());
        let is_on_default = |group: &GroupId| self.groups[&group.0].keyspace == DEFAULT_KEYSPACE;
        let awaits_prefixes =
            relocation.sources.iter().any(is_on_default) && self.keyspaces().any(is_changing);
        !awaits_prefixes
            && !trimming.any(|other| other.sources.iter().any(|group| relocation.sources.contains(group)))
    }

    /// Call when a prefix begins to change: the targets were told of the prefixes at the fence.
    pub(super) fn thaw_default(&mut self) {
        for relocation in self.relocations.running.values_mut() {
            if relocation.keyspace == DEFAULT_KEYSPACE && relocation.phase == Phase::Fenced {
                relocation.phase = Phase::Copying;
                relocation.version = self.revision + 1;
            }
        }
    }

    fn switch(&mut self, relocation: &Relocation) {
        let Relocation { purpose, sources, targets, .. } = relocation;
        self.inherit_automatic_starts(relocation);
        self.hand_feed_over(relocation);
        let keyspace = self.keyspaces.get_mut(&relocation.keyspace).expect("a drop cancels its relocations");
        let first = keyspace.groups.iter().position(|group| *group == sources[0]);
        match (purpose, first) {
            (Purpose::Split { at, .. }, Some(index)) => {
                keyspace.groups.insert(index + 1, targets[0]);
                if let Some(GroupDescriptor { span: Span::Range { end, .. }, .. }) =
                    self.groups.get_mut(&sources[0].0)
                {
                    *end = Some(at.clone());
                }
            }
            (Purpose::Merge { .. }, Some(index)) => {
                let merged: Vec<GroupId> = keyspace.groups.splice(index..index + 2, [targets[0]]).collect();
                assert!(merged == *sources, "only a relocation of these groups changes their order");
            }
            (Purpose::Split { .. } | Purpose::Merge { .. }, None) => {
                unreachable!("a source has one relocation")
            }
            (Purpose::Alter | Purpose::Adopt { .. } | Purpose::Return(_), _) => {
                keyspace.groups = targets.clone();
                keyspace.policy = relocation.policy.clone();
                keyspace.state = KeyspaceState::Active;
                if keyspace.id == DEFAULT_KEYSPACE {
                    self.default_reads = Some(relocation.policy.reads);
                }
            }
        }
        if let Purpose::Return(from) = purpose {
            self.keyspaces.remove(from);
            // Every group names a keyspace, also one that an earlier relocation has retired.
            let orphans = self.groups.values_mut().filter(|group| group.keyspace == *from);
            orphans.for_each(|group| group.keyspace = DEFAULT_KEYSPACE);
        }
        if !purpose.keeps_sources() {
            self.plan.retain(|group, _| !sources.contains(group));
        }
        self.copy_policy_to_groups(relocation.keyspace);
    }

    fn inherit_automatic_starts(&mut self, relocation: &Relocation) {
        let start = |group: &GroupId| match &self.groups[&group.0].span {
            Span::Range { start, .. } => Some(start),
            Span::Slots { .. } => None,
        };
        let automatic =
            relocation.sources.iter().filter(|group| self.relocations.has_automatic_start(**group));
        let starts: SortedSet<_> = automatic.filter_map(start).collect();
        let is_split = matches!(relocation.purpose, Purpose::Split { is_automatic: true, .. });
        let inherits =
            |group: &&GroupId| is_split || start(group).is_some_and(|start| starts.contains(start));
        let heirs: Vec<u64> = relocation.targets.iter().filter(inherits).map(|group| group.0).collect();
        self.relocations.automatic_starts.extend(heirs);
    }

    /// A relocation that fixes the keyspace's policy until it has switched.
    pub(crate) fn replacing(&self, id: KeyspaceId) -> Option<&Relocation> {
        self.relocations.iter().filter(|relocation| !relocation.is_switched()).find(|relocation| {
            match relocation.purpose {
                Purpose::Split { .. } | Purpose::Merge { .. } => false,
                Purpose::Return(from) => from == id || relocation.keyspace == id,
                Purpose::Alter | Purpose::Adopt { .. } => relocation.keyspace == id,
            }
        })
    }

    /// Whether `default` still holds copies of this keyspace's keys, which giving the prefix back would expose.
    pub fn has_leftovers_in_default(&self, id: KeyspaceId) -> bool {
        self.relocations.iter().any(|relocation| {
            relocation.keyspace == id
                && relocation.is_switched()
                && matches!(relocation.purpose, Purpose::Adopt { .. })
        })
    }

    /// Call before a keyspace is dropped. A keyspace that was being adopted is gone afterwards.
    pub(super) fn cancel_relocations_of(&mut self, id: KeyspaceId) {
        let concerned = self.relocations.iter().filter(|relocation| {
            !relocation.is_switched()
                && (relocation.keyspace == id || relocation.purpose == Purpose::Return(id))
        });
        for relocation in concerned.map(|relocation| relocation.id).collect::<Vec<_>>() {
            self.cancel_relocation(relocation, "the keyspace was dropped".to_owned());
        }
    }
}

pub(super) fn busy(relocation: &Relocation) -> String {
    let name = &relocation.subject;
    format!(
        "a change of keyspace '{name}' is in progress; wait for it (KEYSPACE MOVES), or end it with KEYSPACE ALTER {name} CANCEL"
    )
}

fn members_of_each<'a>(nodes: &[Vec<NodeId>], roster: &'a Roster) -> Result<Vec<Vec<&'a Member>>, String> {
    let each: Option<Vec<_>> = nodes.iter().map(|nodes| members(nodes, roster)).collect();
    each.ok_or_else(|| "the cluster's members changed; try again".to_owned())
}
