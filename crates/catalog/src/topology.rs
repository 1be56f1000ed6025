//! Keyspaces, groups and their placement: the state that cluster version 2 adds to the catalog.

mod feeds;
mod invariants;
mod regions;
mod relocations;

use bytes::Bytes;
use keypact_partitioning::hash::SLOTS;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_support::repr;
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

pub use self::feeds::Handoff;
use self::feeds::{Lineages, RetiredGroups};
use self::regions::Displaced;
use crate::DEFAULT;
use crate::catalog::{GROUPS_MAX, KEYSPACES_MAX, founders, voters_wanted};
use crate::keyspaces::descriptor::{
    DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState, Placement,
    PlacementState, Span, Split,
};
use crate::keyspaces::relocation::Relocations;
use crate::keyspaces::system::{SYSTEM_DATABASE, System};
use crate::log::update::{Change, ControllerState, Layout};
use crate::nodes::cores::Core;
use crate::nodes::hosts::Hosts;
use crate::nodes::locations::Locations;
use crate::nodes::roster::{Member, Roster};
use crate::policy::{PARTITIONS_MAX, Policy, ReadPolicy, Replication};
use crate::version::{Feature, Version};

/// Allocated generations begin here, above the directory incarnations that group 2 starts with.
const FIRST_GENERATION: u64 = 1 << 20;

/// Hands out replica generations.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Generations {
    allocated: u64,
    /// The latest generation of group 2 on each node.
    default_group: SortedMap<u64, u64>,
}

impl Generations {
    fn place(&mut self, group: GroupId, member: &Member, state: PlacementState) -> Placement {
        let mut generation = FIRST_GENERATION + self.allocated;
        self.allocated += 1;
        if group == DEFAULT {
            // A directory starts group 2 under its own incarnation before it has read the catalog.
            let latest = self.default_group.get(&member.id).copied();
            generation = match latest.filter(|latest| *latest >= member.incarnation) {
                Some(latest) => generation.max(latest.saturating_add(1)),
                None => member.incarnation,
            };
            self.default_group.insert(member.id, generation);
        }
        let incarnation = Incarnation(member.incarnation);
        Placement { node: member.node_id(), incarnation, generation: Incarnation(generation), state }
    }

    fn was_allocated(&self, group: GroupId, node: NodeId, generation: Incarnation) -> bool {
        if group == DEFAULT {
            return self.default_group.get(&node.0).is_some_and(|latest| generation.0 <= *latest);
        }
        generation.0 < FIRST_GENERATION + self.allocated
    }
}

/// Empty at cluster version 1.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    revision: u64,
    next_keyspace: u32,
    next_group: u64,
    generations: Generations,
    keyspaces: SortedMap<KeyspaceId, KeyspaceDescriptor>,
    groups: SortedMap<u64, GroupDescriptor>,
    #[serde(with = "repr")]
    controllers: SortedMap<GroupId, Bytes>,
    /// The nodes that vote in the catalog's own group.
    voters: SortedSet<u64>,
    locations: Locations,
    draining: SortedSet<u64>,
    #[serde(with = "repr")]
    ring: Bytes,
    /// Moves that have not started.
    #[serde(with = "repr")]
    plan: SortedMap<GroupId, Vec<NodeId>>,
    split: Option<Split>,
    default_reads: Option<ReadPolicy>,
    /// Stored in a section of its own, because this format cannot grow.
    #[serde(skip)]
    relocations: Relocations,
    /// Likewise.
    #[serde(skip)]
    displaced: Displaced,
    /// Likewise.
    #[serde(skip)]
    lineages: Lineages,
    /// Likewise.
    #[serde(skip)]
    retired_groups: RetiredGroups,
    /// Likewise. The ids of the gateways, and of the removed ones, which later gateways take.
    #[serde(skip)]
    gateways: SortedSet<u64>,
}

impl Topology {
    /// The topology of a cluster that is founded at version 2 or upgraded to it.
    pub(crate) fn new(
        roster: &Roster,
        reads: ReadPolicy,
        default: Option<Layout>,
    ) -> Result<Topology, String> {
        let voters = founders(roster.nodes());
        let mut topology = Topology {
            revision: 1,
            next_group: DEFAULT.0 + u64::from(default.is_some()),
            voters: voters.iter().map(|member| member.id).collect(),
            default_reads: default.as_ref().map(|layout| layout.policy.reads),
            ..Topology::default()
        };
        let layout = default.unwrap_or_else(|| Layout {
            policy: Policy { reads, ..Policy::default() },
            nodes: vec![voters.iter().map(|member| member.node_id()).collect()],
        });
        topology.create("default".to_owned(), 0, layout, roster)?;
        topology.follow_feed_options();
        topology.advance(DEFAULT_KEYSPACE, KeyspaceState::Creating)?.state = KeyspaceState::Active;
        if let Some(group) = topology.groups.get_mut(&DEFAULT.0) {
            assert!(group.span == Span::Slots { start: 0, end: SLOTS }, "group 2 holds all of `default`");
            // Group 2 is bootstrapped from the nodes' identities, and may have changed members since.
            group.founders.clear();
        }
        Ok(topology)
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn raise_revision(&mut self) {
        self.revision += 1;
    }

    /// All keyspaces in the order of their creation, including those being created or dropped.
    pub fn keyspaces(&self) -> impl Iterator<Item = &KeyspaceDescriptor> {
        self.keyspaces.values()
    }

    /// The same without the system's.
    pub fn user_keyspaces(&self) -> impl Iterator<Item = &KeyspaceDescriptor> {
        self.keyspaces().filter(|keyspace| !keyspace.is_system())
    }

    pub fn keyspace_named(&self, name: &str) -> Option<&KeyspaceDescriptor> {
        self.keyspaces().find(|keyspace| keyspace.name == name)
    }

    /// The user's keyspace with this name, in any state. O(keyspaces).
    pub fn user_keyspace(&self, name: &[u8]) -> Option<&KeyspaceDescriptor> {
        self.user_keyspaces().find(|keyspace| keyspace.name.as_bytes() == name)
    }

    /// The groups of a system keyspace; none until it is active. O(keyspaces).
    pub fn system_groups(&self, system: System) -> &[GroupId] {
        match self.keyspace_named(system.name()) {
            Some(keyspace) if keyspace.state == KeyspaceState::Active => &keyspace.groups,
            _ => &[],
        }
    }

    pub(crate) fn keyspace(&self, id: KeyspaceId) -> Option<&KeyspaceDescriptor> {
        self.keyspaces.get(&id)
    }

    #[inline]
    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = &GroupDescriptor> {
        self.groups.values()
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupDescriptor> {
        self.groups.get(&id.0)
    }

    /// The replicas that this incarnation of a node's directory is to host.
    pub fn placed_on(
        &self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> impl Iterator<Item = (&GroupDescriptor, &Placement)> {
        self.groups().filter_map(move |group| {
            let placement = group.copies().find(|copy| copy.node == node)?;
            (placement.incarnation == incarnation).then_some((group, placement))
        })
    }

    pub fn spans_keyspaces(&self, groups: &[GroupId]) -> bool {
        let keyspace = |group: GroupId| self.group(group).map(|group| group.keyspace);
        groups.windows(2).any(|pair| keyspace(pair[0]) != keyspace(pair[1]))
    }

    /// What a group's controller last saved.
    pub fn controller_state(&self, group: GroupId) -> Option<&Bytes> {
        self.controllers.get(&group)
    }

    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node.0)
    }

    pub(crate) fn gateways(&self) -> &SortedSet<u64> {
        &self.gateways
    }

    pub(crate) fn set_gateways(&mut self, gateways: SortedSet<u64>) {
        self.gateways = gateways;
    }

    /// Whether the node is a gateway (`docs/decisions/0094-gateways.md`), or was one when it was removed.
    pub fn is_gateway(&self, node: NodeId) -> bool {
        self.gateways.contains(&node.0)
    }

    /// Whether the node's absence is no fault: it is an edge node or a gateway.
    pub fn may_be_absent(&self, node: NodeId) -> bool {
        self.locations.is_edge(node) || self.is_gateway(node)
    }

    /// Whether a node stands for its service wherever a majority of the cluster is counted. Edge nodes and gateways never do.
    pub fn counts_for_majority(&self, node: NodeId) -> bool {
        !self.may_be_absent(node) && self.locations.core_of(node).is_none_or(Core::is_first)
    }

    #[inline]
    pub fn locations(&self) -> &Locations {
        &self.locations
    }

    pub fn is_draining(&self, node: NodeId) -> bool {
        self.draining.contains(&node.0)
    }

    pub fn ring(&self) -> &Bytes {
        &self.ring
    }

    pub fn plan(&self) -> &SortedMap<GroupId, Vec<NodeId>> {
        &self.plan
    }

    pub fn split(&self) -> Option<Split> {
        self.split
    }

    /// The read policy of `default`, once an operator has chosen one. Until then each node follows its own `reads` setting.
    pub fn default_reads(&self) -> Option<ReadPolicy> {
        self.default_reads
    }

    /// Whether the keyspace has `READS read-index`. Until an operator chooses for `default`, it follows each node's setting instead.
    pub fn has_read_index(&self, keyspace: &KeyspaceDescriptor) -> bool {
        let reads =
            if keyspace.id == DEFAULT_KEYSPACE { self.default_reads } else { Some(keyspace.policy.reads) };
        reads == Some(ReadPolicy::ReadIndex)
    }

    /// All such keyspaces. O(keyspaces).
    pub fn read_index_keyspaces(&self) -> impl Iterator<Item = &KeyspaceDescriptor> {
        self.user_keyspaces().filter(|keyspace| self.has_read_index(keyspace))
    }

    /// Whether any keyspace has a change feed. O(groups), without allocating.
    pub fn has_feed(&self) -> bool {
        self.groups().any(|group| group.policy.feed_bytes() > 0 && self.keyspace(group.keyspace).is_some())
    }

    /// Whether a later change could be the first to route keys to this group.
    pub fn may_activate(&self, group: GroupId) -> bool {
        let keyspace = self.group(group).and_then(|group| self.keyspace(group.keyspace));
        group.0 >= self.next_group
            || keyspace.is_some_and(|keyspace| keyspace.state == KeyspaceState::Creating)
            || self.split.is_some_and(|split| split.target == group && !split.switched)
            || self.relocations.is_filling(group)
    }

    /// Whether a replica was removed for good. Once true it stays true, so a stale catalog never condemns a live replica.
    pub fn is_retired(&self, group: GroupId, node: NodeId, generation: Incarnation) -> bool {
        let Some(descriptor) = self.group(group) else {
            return (DEFAULT.0..self.next_group).contains(&group.0);
        };
        descriptor.copies().all(|copy| (copy.node, copy.generation) != (node, generation))
            && self.generations.was_allocated(group, node, generation)
    }

    /// Whether a decoded topology is safe to index.
    pub(crate) fn is_consistent(&self) -> bool {
        let is_whole = |keyspace: &KeyspaceDescriptor| {
            keyspace.database <= SYSTEM_DATABASE && keyspace.groups.iter().all(|id| self.group(*id).is_some())
        };
        self.revision > 0
            && self.keyspaces.contains_key(&DEFAULT_KEYSPACE)
            && self.keyspaces().all(is_whole)
            && self.groups().all(|group| self.keyspaces.contains_key(&group.keyspace))
            && self.has_sound_relocations()
    }

    /// Applies a change, or returns why nothing changed.
    pub(crate) fn apply(&mut self, change: Change, roster: &Roster, version: Version) -> Result<(), String> {
        let concerns_replicas = !matches!(
            change,
            Change::Locate(..) | Change::Drain(..) | Change::Ring(_) | Change::Plan(_) | Change::CancelPlan
        );
        match change {
            Change::Create { name, database, layout } => self.create(name, database, layout, roster)?,
            Change::Activate(id) => self.advance(id, KeyspaceState::Creating)?.state = KeyspaceState::Active,
            Change::Alter { keyspace, policy, sets_reads } => self.alter(keyspace, policy, sets_reads)?,
            Change::Close(id) => self.close_keyspace(id)?,
            Change::Drop(id) => self.drop_keyspace(id)?,
            Change::Forget(id) => {
                self.advance(id, KeyspaceState::Dropping)?;
                self.keyspaces.remove(&id);
            }
            Change::Locate(node, _) | Change::Drain(node, _) if roster.node(node).is_none() => {
                return Err(format!("node {} is not a member", node.0));
            }
            Change::Locate(node, location) => self.locate(node, location, roster, version),
            Change::Readers(groups) => {
                groups.iter().for_each(|(id, nodes)| self.place_readers(*id, nodes, roster))
            }
            Change::Drain(node, true) => {
                self.draining.insert(node.0);
                self.plan.retain(|_, nodes| !nodes.contains(&node));
            }
            Change::Drain(node, false) if self.locations.is_surplus_core(node, roster) => {}
            Change::Drain(node, false) => _ = self.draining.remove(&node.0),
            Change::Voters(nodes) => {
                let voters = members(&nodes, roster).ok_or("the cluster's members changed")?;
                self.voters = voters.iter().map(|member| member.id).collect();
            }
            Change::Ring(ring) => self.ring = ring,
            Change::Plan(moves) => {
                self.plan.extend(moves.into_iter().filter(|(id, _)| self.groups.contains_key(&id.0)))
            }
            Change::CancelPlan => self.plan.clear(),
            // These are stored as records, because this format cannot grow. Only the revision rises here.
            Change::Swap(_) | Change::Epoch(_) | Change::LateFences(..) => {}
            Change::Relocate(step) => self.relocate(step, roster)?,
            Change::StartMoves(groups) => groups.into_iter().for_each(|group| self.start_move(group, roster)),
            Change::FinishMove(group, version) => self.finish_move(group, version)?,
            Change::DropLeaving(group, version) => _ = self.drop_leaving(group, version)?,
            Change::Rebuild(group, node, version) => {
                self.rebuild(group, node, version, roster).ok_or("the group has changed")?
            }
            Change::BeginSplit(source, at) => self.begin_split(source, at, roster)?,
            Change::SwitchSplit(target) => self.switch_split(target).ok_or("the split is out of date")?,
            Change::RestartSplit(target) => {
                self.restart_split(target, roster).ok_or("the split is out of date")?
            }
            Change::FinishSplit(target) => {
                _ = self.split.take_if(|split| split.target == target && split.switched)
            }
        }
        self.prune_displaced();
        if concerns_replicas {
            self.revision += 1;
        }
        self.follow_feed_options();
        Ok(())
    }

    pub(crate) fn save_controller(&mut self, saved: ControllerState) {
        if let Some(group) = self.groups.get_mut(&saved.group.0) {
            group.leader = saved.leader;
            self.controllers.insert(saved.group, saved.state);
        }
    }

    /// Checks that a keyspace with this name, database and number of partitions can be added.
    pub fn check_create(&self, name: &str, database: u8, partitions: u32) -> Result<(), String> {
        if let Some(existing) = self.keyspace_named(name) {
            return Err(match existing.state {
                KeyspaceState::Dropping => format!("keyspace '{name}' is still being dropped"),
                KeyspaceState::Creating | KeyspaceState::Active | KeyspaceState::Adopting => {
                    format!("keyspace '{name}' already exists")
                }
            });
        }
        if let Some(owner) =
            self.user_keyspaces().find(|keyspace| database > 0 && keyspace.database == database)
        {
            return Err(format!("database {database} is already keyspace '{}'", owner.name));
        }
        if database == 0
            && self.keyspaces().filter(|keyspace| keyspace.database == 0).count() >= KEYSPACES_MAX
        {
            return Err(format!("database 0 has at most {KEYSPACES_MAX} keyspaces"));
        }
        if self.groups.len() + partitions as usize > GROUPS_MAX {
            return Err(format!(
                "a cluster has at most {GROUPS_MAX} partitions, and {} exist",
                self.groups.len()
            ));
        }
        Ok(())
    }

    /// The id that was given out last. Its keyspace may have been dropped since.
    pub fn newest_keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.next_keyspace.saturating_sub(1))
    }

    fn create(&mut self, name: String, database: u8, layout: Layout, roster: &Roster) -> Result<(), String> {
        let Layout { policy, nodes } = layout;
        policy.validate()?;
        self.check_create(&name, database, policy.partitions)?;
        let id = KeyspaceId(self.next_keyspace);
        let state = KeyspaceState::Creating;
        let mut keyspace = KeyspaceDescriptor { id, name, database, policy, state, groups: Vec::new() };
        let spans = Span::initial(&keyspace.policy, keyspace.prefix().unwrap_or_default().as_bytes())?;
        if spans.len() != nodes.len() || database > SYSTEM_DATABASE {
            return Err("the placement does not match the policy".to_owned());
        }
        let members: Option<Vec<_>> = nodes.iter().map(|nodes| members(nodes, roster)).collect();
        let members = members.ok_or("the cluster's members changed; try again")?;
        // This is the last step that can fail, so a refused creation has used no id.
        self.next_keyspace = id.0.checked_add(1).ok_or("all keyspace ids are used")?;
        keyspace.policy.split_points.clear();
        for (span, members) in spans.into_iter().zip(members) {
            let group = self.add_group(id, span, keyspace.policy.clone(), &members);
            keyspace.groups.push(group);
        }
        self.keyspaces.insert(id, keyspace);
        if database == 0 {
            self.thaw_default();
        }
        Ok(())
    }

    fn add_group(
        &mut self,
        keyspace: KeyspaceId,
        span: Span,
        policy: Policy,
        members: &[&Member],
    ) -> GroupId {
        let id = GroupId(self.next_group);
        self.next_group += 1;
        let replicas: Vec<Placement> =
            members.iter().map(|member| self.generations.place(id, member, PlacementState::Active)).collect();
        let founders = replicas.iter().map(|placement| (placement.node, placement.generation)).collect();
        let group = GroupDescriptor {
            id,
            keyspace,
            span,
            policy,
            replicas,
            founders,
            leader: None,
            version: 1,
            is_split_off: false,
            readers: Vec::new(),
        };
        let replaced = self.groups.insert(id.0, group);
        assert!(replaced.is_none(), "group ids are never reused");
        id
    }

    /// The keyspace, if it is in the state that a change expects.
    fn advance(&mut self, id: KeyspaceId, from: KeyspaceState) -> Result<&mut KeyspaceDescriptor, String> {
        let keyspace = self.keyspaces.get_mut(&id).filter(|keyspace| keyspace.state == from);
        keyspace.ok_or_else(|| "the keyspace is being created or dropped".to_owned())
    }

    fn alter(&mut self, id: KeyspaceId, policy: Policy, sets_reads: bool) -> Result<(), String> {
        policy.validate()?;
        if let Some(relocation) = self.replacing(id) {
            return Err(relocations::busy(relocation));
        }
        let splitting = self.split.and_then(|split| self.group(split.source));
        if splitting.is_some_and(|group| {
            group.keyspace == id && group.policy.is_synchronous() != policy.is_synchronous()
        }) {
            return Err("a split is in progress; try again".to_owned());
        }
        let reads = policy.reads;
        let keyspace = self.advance(id, KeyspaceState::Active)?;
        // It was derived from the policy before a switch, and would make the groups' files unreadable.
        let structure = |it: &Policy| (it.replication, it.partitioning, it.order, it.durability);
        if structure(&policy) != structure(&keyspace.policy) {
            return Err("the keyspace's policy has changed meanwhile; try again".to_owned());
        }
        self.prepare_feed(id, &policy)?;
        self.advance(id, KeyspaceState::Active)?.policy = policy;
        if id == DEFAULT_KEYSPACE && sets_reads {
            self.default_reads = Some(reads);
        }
        // Queued moves were planned for the old number of replicas.
        self.plan.retain(|group, _| self.groups.get(&group.0).is_some_and(|group| group.keyspace != id));
        self.copy_policy_to_groups(id);
        Ok(())
    }

    fn copy_policy_to_groups(&mut self, id: KeyspaceId) {
        let keyspace = self.keyspaces.get_mut(&id).expect("the caller changed this keyspace");
        keyspace.policy.partitions = keyspace.groups.len() as u32;
        // The other groups of a relocation have a policy of their own.
        let split_target = self.split.filter(|split| !split.switched).map(|split| split.target);
        for group in keyspace.groups.iter().chain(&split_target) {
            let Some(group) = self.groups.get_mut(&group.0).filter(|group| group.keyspace == id) else {
                continue;
            };
            group.policy = keyspace.policy.clone();
            group.version += 1;
        }
    }

    fn close_keyspace(&mut self, id: KeyspaceId) -> Result<(), String> {
        let keyspace = self.keyspace(id).filter(|_| id != DEFAULT_KEYSPACE);
        let has_prefix =
            keyspace.ok_or("the keyspace does not exist or cannot be dropped")?.prefix().is_some();
        if self.has_leftovers_in_default(id) {
            return Err("'default' is still deleting its copies of the adopted keys; try again".to_owned());
        }
        self.cancel_relocations_of(id);
        if has_prefix {
            self.thaw_default();
        }
        self.keyspaces.entry(id).and_modify(|keyspace| keyspace.state = KeyspaceState::Dropping);
        Ok(())
    }

    fn drop_keyspace(&mut self, id: KeyspaceId) -> Result<(), String> {
        self.close_keyspace(id)?;
        let Some(keyspace) = self.keyspaces.get_mut(&id) else { return Ok(()) };
        keyspace.groups.clear();
        self.groups.retain(|_, group| group.keyspace != id);
        self.controllers.retain(|group, _| self.groups.contains_key(&group.0));
        self.plan.retain(|group, _| self.groups.contains_key(&group.0));
        self.split.take_if(|split| !self.groups.contains_key(&split.source.0));
        self.relocations.automatic_starts.retain(|group| self.groups.contains_key(group));
        self.prune_handovers();
        Ok(())
    }

    fn start_move(&mut self, id: GroupId, roster: &Roster) {
        let Some(group) = self.groups.get_mut(&id.0) else { return };
        let Some(nodes) = self.plan.remove(&id) else { return };
        let Some(members) = members(&nodes, roster) else { return };
        // A leaving replica may be out of its group already, so it cannot be told to stay.
        if group.replicas.iter().any(|old| old.state == PlacementState::Leaving && nodes.contains(&old.node))
        {
            return;
        }
        let mut replicas = Vec::new();
        for member in members {
            let placement = match group.placement(member.node_id()) {
                Some(existing) => *existing,
                None => self.generations.place(id, member, PlacementState::Joining),
            };
            replicas.push(placement);
        }
        let leaving = group.replicas.iter().filter(|placement| !nodes.contains(&placement.node));
        replicas.extend(leaving.map(|placement| Placement { state: PlacementState::Leaving, ..*placement }));
        group.replicas = replicas;
        group.readers.retain(|reader| !nodes.contains(&reader.node));
        group.version += 1;
    }

    /// The copy gets a new generation, as after the loss of its node's disk.
    fn rebuild(&mut self, id: GroupId, node: NodeId, version: u64, roster: &Roster) -> Option<()> {
        let group = self.groups.get_mut(&id.0).filter(|group| group.version == version)?;
        let member = roster.node(node)?;
        let is_rebuilt = |copy: &&mut Placement| copy.node == node && copy.state != PlacementState::Leaving;
        match group.replicas.iter_mut().find(is_rebuilt) {
            Some(replica) => *replica = self.generations.place(id, member, PlacementState::Joining),
            None => {
                let reader = group.readers.iter_mut().find(is_rebuilt)?;
                *reader = self.generations.place(id, member, PlacementState::Active);
            }
        }
        group.version += 1;
        Some(())
    }

    fn finish_move(&mut self, id: GroupId, version: u64) -> Result<(), String> {
        let group = self.drop_leaving(id, version)?;
        group.replicas.iter_mut().for_each(|placement| placement.state = PlacementState::Active);
        Ok(())
    }

    fn drop_leaving(&mut self, id: GroupId, version: u64) -> Result<&mut GroupDescriptor, String> {
        let group = self
            .groups
            .get_mut(&id.0)
            .filter(|group| group.version == version && group.staying().count() > 0);
        let group = group.ok_or("the move is out of date")?;
        group.replicas = group.staying().copied().collect();
        group.version += 1;
        Ok(group)
    }

    /// The group, if a split of cluster version 2 can begin now.
    pub fn check_split(&self, id: GroupId) -> Result<&GroupDescriptor, String> {
        let group = self.group(id).ok_or("the partition no longer exists")?;
        // A new partition of `default` copies the fences of all keyspaces, so none may be changing.
        let is_concerned = |keyspace: &&KeyspaceDescriptor| {
            group.keyspace == keyspace.id || group.keyspace == DEFAULT_KEYSPACE
        };
        let is_busy =
            self.keyspaces().filter(is_concerned).any(|keyspace| keyspace.state != KeyspaceState::Active);
        if !group.policy.can_split() {
            Err("a split needs DURABILITY always or everysec, or a restart would undo the copy".to_owned())
        } else if group.policy.partitions >= PARTITIONS_MAX || self.groups.len() >= GROUPS_MAX {
            Err(format!("a keyspace has at most {PARTITIONS_MAX} partitions, and a cluster {GROUPS_MAX}"))
        } else if is_busy || self.split.is_some() || group.is_moving() || !self.relocations.is_empty() {
            Err("another split, move, creation or drop is in progress; try again".to_owned())
        } else {
            Ok(group)
        }
    }

    fn begin_split(&mut self, source: GroupId, at: RangeKey, roster: &Roster) -> Result<(), String> {
        let span = self.check_split(source)?.span.upper_part(&at);
        let span = span.ok_or("the split point is not inside a range partition")?;
        self.add_split_target(source, span, roster).ok_or_else(|| "the partition has no replicas".to_owned())
    }

    fn add_split_target(&mut self, source: GroupId, span: Span, roster: &Roster) -> Option<()> {
        let group = self.group(source)?;
        let nodes: Vec<NodeId> = group.staying().map(|placement| placement.node).collect();
        let mut members = members(&nodes, roster)?;
        // The two halves get different leaders.
        members.rotate_left(1);
        let target = self.add_group(group.keyspace, span, group.policy.clone(), &members);
        assert!(target > source, "a scan in the order of ids meets moved keys later");
        self.groups.get_mut(&target.0).expect("it was just added").is_split_off = true;
        self.split = Some(Split { source, target, switched: false });
        Some(())
    }

    fn restart_split(&mut self, target: GroupId, roster: &Roster) -> Option<()> {
        let split = self.split.filter(|split| split.target == target && !split.switched)?;
        self.add_split_target(split.source, self.group(target)?.span.clone(), roster)?;
        self.groups.remove(&target.0);
        self.controllers.remove(&target);
        Some(())
    }

    fn switch_split(&mut self, target: GroupId) -> Option<()> {
        let split = self.split.filter(|split| split.target == target && !split.switched)?;
        let Span::Range { start: at, .. } = self.group(target)?.span.clone() else { return None };
        let source = self.groups.get_mut(&split.source.0)?;
        let id = source.keyspace;
        let groups = &mut self.keyspaces.get_mut(&id)?.groups;
        let index = groups.iter().position(|group| *group == split.source)?;
        let Span::Range { end, .. } = &mut source.span else { return None };
        *end = Some(at);
        groups.insert(index + 1, target);
        self.split = Some(Split { switched: true, ..split });
        self.copy_policy_to_groups(id);
        Some(())
    }

    /// A node joined, or returned with an empty directory: its replicas are rebuilt under new generations.
    pub(crate) fn admit(&mut self, member: &Member, is_gateway: bool, roster: &Roster, version: Version) {
        let node = member.node_id();
        if is_gateway {
            self.gateways.insert(node.0);
        } else {
            self.gateways.remove(&node.0);
        }
        self.locations.locate_new_core(member);
        for group in self.groups.values_mut().filter(|group| group.placement(node).is_some()) {
            group
                .replicas
                .retain(|placement| placement.node != node || placement.state != PlacementState::Leaving);
            for placement in group.replicas.iter_mut().filter(|placement| placement.node == node) {
                *placement = self.generations.place(group.id, member, PlacementState::Joining);
            }
            group.version += 1;
        }
        self.remove_readers_on(node);
        self.fill_voters(roster, version);
        self.revision += 1;
    }

    pub(crate) fn dismiss(&mut self, node: NodeId, roster: &Roster, version: Version) {
        for group in self.groups.values_mut().filter(|group| group.placement(node).is_some()) {
            // A Raft group may need the node's vote to remove it.
            let needs_vote = group.policy.replication == Replication::Raft;
            group.replicas.retain(|placement| placement.node != node || needs_vote);
            for placement in group.replicas.iter_mut().filter(|placement| placement.node == node) {
                placement.state = PlacementState::Leaving;
            }
            group.replicas.compact_sort_by_key(|placement| placement.state == PlacementState::Leaving);
            group.version += 1;
        }
        self.plan.retain(|_, nodes| !nodes.contains(&node));
        self.prune_handovers();
        self.locations.remove(node);
        self.draining.remove(&node.0);
        self.voters.remove(&node.0);
        self.drain_surplus_cores(&[], roster);
        self.remove_readers_on(node);
        self.fill_voters(roster, version);
        self.revision += 1;
    }

    /// The members that are neither gateways nor edge nodes.
    fn voting_members<'a>(&self, roster: &'a Roster) -> Vec<&'a Member> {
        let may_vote = |each: &&Member| !self.may_be_absent(each.node_id());
        roster.nodes().iter().filter(may_vote).collect()
    }

    pub(crate) fn hosts<'a>(&'a self, roster: &'a Roster) -> Hosts<'a> {
        let members = self.voting_members(roster).into_iter();
        Hosts::new(members.map(|member| (member, self.locations.get(member.node_id()))))
    }

    /// Gives free votes to the members with the lowest ids, unless the controller has to choose by their hosts.
    fn fill_voters(&mut self, roster: &Roster, version: Version) {
        let mut members = self.voting_members(roster);
        members.retain(|member| self.locations.core_of(member.node_id()).is_none_or(Core::is_first));
        let is_left_to_controller =
            Feature::VotesByHosts.is_in(version.0) && self.hosts(roster).limit_votes();
        let wanted = if is_left_to_controller { 0 } else { voters_wanted(members.len()) };
        for member in &members {
            if self.voters.len() < wanted {
                self.voters.insert(member.id);
            }
        }
        if self.voters.is_empty() {
            // Some node must keep the catalog, even if all are edges.
            let mut data_nodes = roster.nodes().iter().filter(|each| !self.gateways.contains(&each.id));
            self.voters.extend(data_nodes.next().map(|member| member.id));
        }
    }
}

/// `None` unless `nodes` are one or more distinct members.
fn members<'a>(nodes: &[NodeId], roster: &'a Roster) -> Option<Vec<&'a Member>> {
    if nodes.is_empty() || nodes.iter().collect::<SortedSet<_>>().len() < nodes.len() {
        return None;
    }
    nodes.iter().map(|node| roster.node(*node)).collect()
}
