//! The local replicas: their state and components, proposals and read barriers.
//!
//! A feature may call a replica's components, but it steps the protocol and lends the partition only through the methods here.

use bytes::Bytes;
use keypact_coordination::raft::{self, Body, ChangeRefusal, Raft};
use keypact_data::{Command, Partition};
use keypact_protocol::{Draft, GroupId, Incarnation, NodeId};
use keypact_replica::{
    ChangeFeed, Core, LockQueue, Misses, Ownership, Quarantine, Replica, ReplicaReport, Snapshots, Soundness,
    Step, StoppedEntry, View, draft,
};
use keypact_shared::env::notices::{Notice, Outcome};

use super::Services;

/// The parts of a local replica that features may read.
#[derive(Clone, Copy)]
pub struct Components<'a> {
    pub core: &'a Core,
    pub locks: &'a LockQueue,
    pub ownership: &'a Ownership,
    pub change_feed: &'a ChangeFeed,
    pub misses: &'a Misses,
    pub quarantine: &'a Quarantine,
    pub snapshots: &'a Snapshots,
}

/// The parts of a local replica that features may change.
pub struct ComponentsMut<'a> {
    pub core: &'a mut Core,
    pub locks: &'a mut LockQueue,
    pub ownership: &'a mut Ownership,
    pub change_feed: &'a mut ChangeFeed,
}

impl ComponentsMut<'_> {
    fn of(Replica { core, locks, ownership, change_feed, .. }: &mut Replica) -> ComponentsMut<'_> {
        ComponentsMut { core, locks, ownership, change_feed }
    }
}

impl Services<'_> {
    #[inline]
    fn local(&self, group: GroupId) -> Option<&Replica> {
        self.plane.groups.get(group)
    }

    #[inline]
    pub fn replica(&self, group: GroupId) -> Option<Components<'_>> {
        let Replica { core, locks, ownership, change_feed, misses, quarantine, storage, .. } =
            self.local(group)?;
        let snapshots = &storage.snapshots;
        Some(Components { core, locks, ownership, change_feed, misses, quarantine, snapshots })
    }

    /// Gives access for a change that leaves the replica nothing to do. Any other needs [`Services::activate`].
    pub fn replica_mut(&mut self, group: GroupId) -> Option<ComponentsMut<'_>> {
        self.plane.groups.get_mut(group).map(ComponentsMut::of)
    }

    /// Has the replica flushed at the end of the batch, and gives access to it.
    pub fn activate(&mut self, group: GroupId) -> Option<ComponentsMut<'_>> {
        self.plane.groups.activate(group, self.env.shared).map(ComponentsMut::of)
    }

    /// The entries at which local replicas have stopped, if only for a reload.
    pub fn stopped_entries(&self) -> Vec<StoppedEntry> {
        self.env
            .shared
            .stopped
            .iter()
            .filter_map(|group| self.local(*group)?.quarantine.entry().cloned())
            .collect()
    }

    /// Call it after an evaluation on the main thread. See [`Replica::stop_if_in_doubt`].
    pub fn stop_if_in_doubt(&mut self, group: GroupId) {
        if let Some(replica) = self.plane.groups.get_mut(group) {
            replica.stop_if_in_doubt(&mut self.env);
        }
    }

    /// Has a replica that has stopped at `index` leave its role to a node that has applied it.
    pub fn yield_stopped_role(&mut self, group: GroupId, index: u64, to: NodeId) {
        let own = self.id();
        if let Some(replica) = self.plane.groups.activate(group, self.env.shared)
            && let Some(mut nodes) = replica.quarantine.on_applied_elsewhere(to, index, &mut replica.core)
        {
            nodes.retain(|node| *node == own || self.env.shared.peers.is_alive(*node));
            replica.yield_role(&nodes, &mut self.env);
        }
    }

    /// Has the replicas of disk keyspaces look at what is known about damage. Returns those that only their peers can repair.
    pub fn follow_damage(&mut self) -> Vec<GroupId> {
        let shared = &*self.env.shared;
        let replicas = || shared.spills.groups.iter().filter_map(|group| self.local(*group));
        let has_damage = shared.options.spill_area.as_ref().is_some_and(|area| area.has_damage());
        let is_damaged = |replica: &&Replica| match replica.quarantine.entry() {
            // Damage may be why a replica cannot reload.
            Some(entry) => replica.quarantine.rescuers().is_some() && (has_damage || entry.is_at_damage()),
            None => !replica.damage.values().is_empty(),
        };
        let damaged = replicas().filter(is_damaged).map(Replica::group).collect();
        let active: Vec<GroupId> =
            replicas().filter(|replica| replica.damage.is_active(shared)).map(Replica::group).collect();
        for group in active {
            self.activate(group);
        }
        damaged
    }

    /// See [`keypact_replica::DamageWatch::soundness`].
    pub fn soundness(&mut self, group: GroupId, needs_proof: bool) -> Option<Soundness> {
        let now_ns = self.now_ns();
        Some(self.plane.groups.get_mut(group)?.damage.soundness(needs_proof, now_ns))
    }

    /// Has a replica that still votes leave its role to one of `substitutes`. Call it repeatedly, until [`Services::resume_role`].
    pub fn yield_role(&mut self, group: GroupId, mut substitutes: Vec<NodeId>) {
        substitutes.push(self.id());
        if let Some(replica) = self.plane.groups.activate(group, self.env.shared) {
            replica.yield_role(&substitutes, &mut self.env);
        }
    }

    pub fn resume_role(&mut self, group: GroupId) {
        if let Some(replica) = self.plane.groups.activate(group, self.env.shared) {
            replica.resume_role(&mut self.env);
        }
    }

    /// The groups of the local replicas by id, including the catalog's.
    pub fn groups(&self) -> Vec<GroupId> {
        self.plane.groups.ids().collect()
    }

    /// The members of local Raft groups that are not in the roster, with the incarnation of their data directory.
    pub fn removed_members(&self) -> Vec<(NodeId, Incarnation)> {
        self.plane.groups.removed_members(self.peers().roster())
    }

    #[inline]
    pub fn view(&self, group: GroupId) -> Option<View> {
        self.local(group).map(|replica| replica.core.view())
    }

    /// Whether this node takes the group's writes.
    #[inline]
    pub fn leads(&self, group: GroupId) -> bool {
        self.view(group).is_some_and(|view| view.leader == Some(self.id()))
    }

    pub fn report(&self, group: GroupId) -> Option<ReplicaReport> {
        Some(self.local(group)?.report(self.env.shared, self.now_ns()))
    }

    /// The size of the local replica's data, or of the copy that it is receiving if that is larger.
    pub fn held_bytes(&self, group: GroupId) -> Option<u64> {
        let Replica { core, storage, .. } = self.local(group)?;
        Some(core.memory_bytes().max(core.staged_repair_bytes()?).max(storage.snapshots.loaded_bytes()))
    }

    /// The local partitions that no other node leads.
    pub fn partitions_not_led_elsewhere(&self) -> impl Iterator<Item = (GroupId, &Partition)> {
        self.plane.groups.partitions_not_led_elsewhere()
    }

    pub fn raft(&self, group: GroupId) -> Option<&Raft> {
        self.local(group)?.core.raft()
    }

    /// Returns `None` also while the partition is lent to a job.
    #[inline]
    pub fn partition(&self, group: GroupId) -> Option<&Partition> {
        self.local(group)?.core.partition()
    }

    /// The stamp that the group's next entry would get.
    pub fn group_wall_ms(&self, group: GroupId) -> u64 {
        let wall_ms = self
            .local(group)
            .map_or(self.wall_ms(), |replica| replica.core.partition_time_ms(self.wall_ms()));
        wall_ms.max(self.local(group).map_or(0, |replica| replica.core.applied_stamp_ms()))
    }

    pub fn is_out_of_memory(&self, group: GroupId) -> bool {
        self.local(group).is_some_and(|replica| replica.evictions.is_out_of_memory(self.env.shared))
    }

    /// Whether the log must not grow before the next checkpoint.
    pub fn is_log_full(&self, group: GroupId) -> bool {
        self.local(group).is_some_and(|replica| replica.is_log_full(self.env.shared))
    }

    /// Whether writes must wait for a checkpoint or for evictions.
    pub fn is_backpressured(&self, group: GroupId) -> bool {
        self.local(group).is_some_and(|replica| replica.is_backpressured(self.env.shared))
    }

    /// Whether keys may have left the local replica's group since the catalog had this revision, or are about to.
    pub fn may_have_moved_since(&self, group: GroupId, revision: u64) -> bool {
        self.local(group)
            .is_none_or(|replica| replica.ownership.may_have_moved_since(revision, &replica.core))
    }

    /// Delivers a controller's message to the local replica.
    pub fn order(&mut self, group: GroupId, bytes: Bytes) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.step(Step::Order(bytes), env));
    }

    /// Gives an edge's replica of a relocation's target a part of its copy of the sources.
    pub fn take_handover_part(&mut self, target: GroupId, place: (u32, bool), part: Bytes) {
        self.plane.with_replica(target, &mut self.env, |replica, env| {
            replica.drive(env, |adapter, fx| {
                adapter.gossip_mut().map(|it| it.take_handover_part(place, part, fx))
            })
        });
    }

    /// Requests a membership change or a leadership transfer.
    pub fn ask_raft(&mut self, group: GroupId, body: Body) -> Result<(), ChangeRefusal> {
        let answer = self.plane.with_replica(group, &mut self.env, |replica, env| {
            replica.drive(env, |adapter, fx| adapter.ask_raft(body, fx))
        });
        answer.flatten().unwrap_or(Err(ChangeRefusal::NotLeader { leader: 0 }))
    }

    /// Gives the local replica a message on behalf of its sender.
    pub fn receive_raft(&mut self, group: GroupId, from: NodeId, message: raft::Message) {
        self.plane
            .with_replica(group, &mut self.env, |replica, env| replica.receive_raft(from, message, env));
    }

    /// Proposes at the local replica, ahead of the writes that scripts hold back.
    pub fn propose(&mut self, group: GroupId, tag: u64, command: &Command) {
        let draft = draft(command, &mut self.env);
        self.request(group, tag, Some(draft));
    }

    /// Confirms that the local replica's state is current.
    pub fn read_barrier(&mut self, group: GroupId, tag: u64) {
        self.request(group, tag, None);
    }

    /// Proposes an encoded entry; without one, passes a read barrier.
    pub fn request(&mut self, group: GroupId, tag: u64, draft: Option<Draft>) {
        let replica = self.plane.groups.activate(group, self.env.shared);
        match replica.filter(|replica| replica.core.adapter.own_state().is_none()) {
            Some(replica) => replica.request_for(self.module, tag, draft, &mut self.env),
            None => self.env.notify(self.module, Notice::Done { group, tag, outcome: Outcome::NotApplied }),
        }
    }
}
