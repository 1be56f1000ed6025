//! Takes the Raft groups that this node leads to the members that the catalog names, one step at a time.
//!
//! The local catalog may be stale. That only delays steps: a replica is removed only for a reason that stays true, and the group itself
//! decides whether a step is safe.

use keypact_catalog::{CATALOG, DEFAULT, Feature, GroupDescriptor, PlacementState};
use keypact_coordination::raft::{Body, Change, ChangeRefusal, Member, Membership, Role, Seat};
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_router::Services;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

#[derive(Debug, Default)]
pub(crate) struct Reconfiguration {
    /// Groups whose members may differ from their descriptors.
    unsettled: SortedSet<GroupId>,
    /// The catalog's revision, and whether this node was removed, when all groups were last looked at.
    seen: (u64, bool),
}

impl Reconfiguration {
    pub(crate) fn leadership_changed(&mut self, group: GroupId) {
        self.unsettled.insert(group);
    }

    /// Takes the next step in each group that needs one. Returns the groups whose moves are complete.
    pub(crate) fn tick(&mut self, cx: &mut Services<'_>) -> Vec<GroupId> {
        if !cx.catalog().is_founded() {
            return Vec::new();
        }
        let state = (cx.catalog().revision(), cx.is_removed());
        if self.seen != state {
            self.seen = state;
            self.unsettled.extend(cx.groups());
        }
        self.unsettled.extend([CATALOG, DEFAULT]);
        let mut complete = Vec::new();
        self.unsettled.retain(|&group| {
            if cx.raft(group).is_none_or(|raft| raft.role() != Role::Leader) {
                return false;
            }
            // A removed node without a vote learns that only from the roster, and its catalog goes on listing its replicas.
            if is_settled(cx, group) && !cx.is_removed() {
                complete.extend(
                    cx.catalog().group(group).filter(|group| group.is_moving()).map(|group| group.id),
                );
                return false;
            }
            take_step(cx, group);
            true
        });
        complete
    }
}

/// Whether the committed voters of a data group are exactly the replicas that are to stay.
pub(crate) fn is_settled(cx: &Services<'_>, group: GroupId) -> bool {
    let (Some(raft), Some(descriptor)) = (cx.raft(group), cx.catalog().group(group)) else { return false };
    let membership = raft.membership();
    raft.term_start().is_some_and(|start| raft.commit_index() >= start.max(raft.membership_index()))
        && membership.members().len() == descriptor.staying().count()
        && all_staying_vote(membership, descriptor)
}

/// Whether every removed node has left both groups of version 1, by a committed change. Until then it receives their entries.
pub(crate) fn have_removed_nodes_left(cx: &Services<'_>) -> bool {
    [CATALOG, DEFAULT].into_iter().filter_map(|group| cx.raft(group)).all(|raft| {
        let is_gone = |member: &Member| cx.peers().roster().is_gone(member.id, member.incarnation);
        raft.commit_index() >= raft.membership_index() && !raft.membership().members().iter().any(is_gone)
    })
}

fn all_staying_vote(membership: &Membership, descriptor: &GroupDescriptor) -> bool {
    descriptor.staying().next().is_some()
        && descriptor.staying().all(|placement| {
            let member = membership.member(placement.node);
            member.is_some_and(|member| {
                member.incarnation == placement.generation && member.seat == Seat::Voter
            })
        })
}

fn take_step(cx: &mut Services<'_>, group: GroupId) {
    let Some(membership) =
        cx.raft(group).map(|raft| raft.membership()).filter(|membership| !membership.is_joint())
    else {
        return;
    };
    let steps = match cx.catalog().group(group) {
        Some(descriptor) => steps_to_descriptor(cx, membership, descriptor),
        None if group == CATALOG || !cx.catalog().supports(Feature::Keyspaces) => {
            steps_to_roster(cx, membership)
        }
        None => return,
    };
    for step in steps {
        match cx.ask_raft(group, Body::Change(step)) {
            Ok(()) => cx.counters().member_steps += 1,
            // Another step may be possible, and a removal makes room.
            Err(
                ChangeRefusal::NotCaughtUp { .. }
                | ChangeRefusal::WouldLoseQuorum { .. }
                | ChangeRefusal::TooMany,
            ) => continue,
            Err(_) => {}
        }
        return;
    }
}

/// Whether this incarnation of a directory was removed or replaced. The roster can know that before the local catalog does.
fn is_over(cx: &Services<'_>, node: NodeId, incarnation: Incarnation) -> bool {
    cx.peers().roster().is_gone(node, incarnation)
        || cx.peers().roster().node(node).is_some_and(|member| member.incarnation > incarnation.0)
}

/// For the catalog's group, and for group 2 at version 1.
fn steps_to_roster(cx: &Services<'_>, membership: &Membership) -> Vec<Change> {
    let nodes = cx.catalog().nodes().iter().map(|member| (member.node_id(), Incarnation(member.incarnation)));
    let voters =
        nodes.filter(|&(node, incarnation)| cx.catalog().is_voter(node) && !is_over(cx, node, incarnation));
    let has_surplus = membership.voters() > voters.clone().count();
    let additions = voters.filter_map(|(node, incarnation)| membership.step_towards(node, incarnation));
    // A former voter keeps its replica and its log, so it can be added again under the same incarnation.
    let is_replaced =
        |member: &Member| !cx.catalog().is_voter(member.id) && (has_surplus || member.seat == Seat::Learner);
    let removed = membership
        .members()
        .iter()
        .filter(|member| cx.peers().roster().is_gone(member.id, member.incarnation) || is_replaced(member));
    let replaced = voters_where(membership, |member| !cx.catalog().is_voter(member.id));
    let additions = additions.flat_map(|step| alone_or_swapped(cx, step, &replaced));
    additions.chain(removed.map(|member| Change::default().remove(member.id))).collect()
}

fn voters_where(membership: &Membership, holds: impl Fn(&Member) -> bool) -> Vec<NodeId> {
    let voters = membership.members().iter().filter(|member| member.seat == Seat::Voter && holds(member));
    voters.map(|member| member.id).collect()
}

/// The ways to take a step, in the order in which they are tried. `replaced` are the voters that are to leave.
///
/// A group with the most voters takes a promotion only together with a removal. That is the only way if both nodes are on one host,
/// which would otherwise have a vote too many until the removal.
fn alone_or_swapped(cx: &Services<'_>, step: Change, replaced: &[NodeId]) -> Vec<Change> {
    let (Some(promoted), Some(first)) = (step.promoted().next(), replaced.first()) else { return vec![step] };
    let catalog = cx.catalog();
    let hosts = catalog.hosts();
    // Services fail apart even where all of them are on one machine.
    let sibling = replaced.iter().find(|old| catalog.locations().are_siblings(**old, promoted));
    let on_same_host =
        replaced.iter().find(|old| hosts.are_together(**old, promoted) && catalog.votes_by_hosts());
    match sibling.or(on_same_host).filter(|_| !NodeBug::SiblingsBothVote.is_planted()) {
        Some(neighbour) => vec![step.remove(*neighbour)],
        None => vec![step.clone(), step.remove(*first)],
    }
}

fn steps_to_descriptor(
    cx: &Services<'_>,
    membership: &Membership,
    descriptor: &GroupDescriptor,
) -> Vec<Change> {
    let placement = |member: &Member| {
        descriptor.placement(member.id).filter(|placement| placement.generation == member.incarnation)
    };
    let is_leaving = |member: &Member| {
        placement(member).is_some_and(|placement| placement.state == PlacementState::Leaving)
    };
    let is_obsolete = |member: &Member| match placement(member) {
        Some(placement) => is_over(cx, member.id, placement.incarnation),
        // Before the upgrade, group 2 named its members by the incarnations of their directories.
        None => {
            cx.catalog().topology().is_retired(descriptor.id, member.id, member.incarnation)
                || (descriptor.id == DEFAULT && is_over(cx, member.id, member.incarnation))
        }
    };
    let mut steps = Vec::new();
    let awaits_build = cx.peers().move_awaits_build(descriptor);
    let replaced = voters_where(membership, is_leaving);
    for placement in
        descriptor.staying().filter(|placement| !is_over(cx, placement.node, placement.incarnation))
    {
        let Some(step) = membership.step_towards(placement.node, placement.generation) else { continue };
        // The replica builds as a learner, so that the quorum is not larger meanwhile.
        if !awaits_build || step.promoted().next().is_none() {
            steps.extend(alone_or_swapped(cx, step, &replaced));
        }
    }
    let is_replaced = all_staying_vote(membership, descriptor) && !awaits_build;
    let removable = membership.members().iter().filter(|member| {
        is_obsolete(member) || (is_leaving(member) && (is_replaced || member.seat == Seat::Learner))
    });
    steps.extend(removable.map(|member| Change::default().remove(member.id)));
    steps
}
