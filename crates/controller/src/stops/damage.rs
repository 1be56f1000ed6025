//! The cluster's side of a replica with damaged values.
//!
//! The replica asks the other members how sound they are. It leaves its role to those that know of no damage, and then asks to be
//! replaced by an empty replica, as one does that cannot reload.
//!
//! Invariant: besides the rule for [stopped replicas](super), a damaged replica is given up only while a member has just read all of its
//! own values. Answers hold for one version of the group, so two damaged replicas never count on each other while both are given up.

use keypact_catalog::Replication;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_router::replica::Soundness;
use keypact_shared::api::io::LogLevel;
use keypact_support::sorted::SortedMap;

use super::{INTERVAL_NS, is_current, lasting_stop, may_give_up};
use crate::message::{Inquiry, Message, Request};
use crate::uplink::requests::{Origin, Requests};

/// An older answer is ignored.
const ANSWER_NS: u64 = 4 * INTERVAL_NS;

#[derive(Default)]
struct Repair {
    version: u64,
    /// What the replica had applied in the previous round. Its peers may not have applied a later entry yet.
    earlier_index: Option<u64>,
    answers: SortedMap<NodeId, (Soundness, u64)>,
    has_yielded: bool,
}

#[derive(Default)]
pub(super) struct Repairs(SortedMap<GroupId, Repair>);

impl Repair {
    fn members(&self, is_wanted: impl Fn(Soundness) -> bool) -> Vec<NodeId> {
        let wanted = self.answers.iter().filter(|(_, (soundness, _))| is_wanted(*soundness));
        wanted.map(|(node, _)| *node).collect()
    }

    /// Takes one round. Returns the group's version if the replica should be rebuilt now.
    fn advance(&mut self, cx: &mut Services<'_>, group: GroupId) -> Option<u64> {
        let descriptor = cx.catalog().group(group)?.clone();
        let version = descriptor.version;
        if core::mem::replace(&mut self.version, version) != version {
            self.answers.clear();
        }
        self.answers
            .retain(|node, (_, at_ns)| cx.now_ns() < *at_ns + ANSWER_NS && cx.peers().is_alive(*node));
        let has_answered = |node: NodeId| self.answers.contains_key(&node);

        // A member that yields leaves its chain, which must keep enough copies.
        let may_yield =
            descriptor.policy.replication != Replication::Chain || descriptor.has_quorum_among(&has_answered);
        let is_dispensable = may_give_up(cx, group, &has_answered);
        let substitutes = self.members(|soundness| soundness != Soundness::Damaged);
        let has_substitute = !substitutes.is_empty();
        if may_yield && has_substitute {
            self.has_yielded = true;
            cx.yield_role(group, substitutes);
        } else if core::mem::take(&mut self.has_yielded) {
            cx.resume_role(group);
        }

        let applied = cx.view(group)?.applied;
        let earlier_index = self.earlier_index.replace(applied).unwrap_or(applied);
        let index = lasting_stop(cx, group).map_or(earlier_index, |entry| entry.id.index);
        let inquiry =
            Message::Damaged(Inquiry { group: group.0, version, index, needs_proof: is_dispensable });
        for member in &descriptor.replicas {
            if member.node != cx.id() {
                inquiry.send(cx, member.node);
            }
        }
        let has_intact_member = !self.members(|soundness| soundness == Soundness::Intact).is_empty();
        (is_dispensable && has_intact_member).then_some(version)
    }
}

impl Repairs {
    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, requests: &mut Requests) {
        let damaged = cx.follow_damage();
        for (group, repair) in self.0.extract_if(.., |group, _| !damaged.contains(group)) {
            if repair.has_yielded {
                cx.resume_role(group);
            }
        }
        for group in damaged {
            if let Some(version) = self.0.entry(group).or_default().advance(cx, group)
                && !requests.contains(Origin::Rebuild(group))
            {
                let message = "the replica has damaged values, and asks to be rebuilt from the others";
                cx.log(LogLevel::Warn, "replica", Some(group), message.to_owned());
                requests.push(cx, Origin::Rebuild(group), Request::Rebuild { group: group.0, version }, true);
            }
        }
    }

    pub(super) fn on_answer(&mut self, from: NodeId, inquiry: Inquiry, soundness: Soundness, now_ns: u64) {
        let repair = self.0.get_mut(&GroupId(inquiry.group));
        if let Some(repair) = repair.filter(|repair| repair.version == inquiry.version) {
            repair.answers.insert(from, (soundness, now_ns));
        }
    }
}

pub(crate) fn answer(cx: &mut Services<'_>, to: NodeId, inquiry: Inquiry) {
    let group = GroupId(inquiry.group);
    let has_version = cx.catalog().group(group).is_some_and(|it| it.version == inquiry.version);
    let has_passed = cx.view(group).is_some_and(|view| view.applied >= inquiry.index);
    if has_version
        && has_passed
        && is_current(cx, group)
        && lasting_stop(cx, group).is_none()
        && let Some(soundness) = cx.soundness(group, inquiry.needs_proof)
    {
        Message::Soundness(inquiry, soundness).send(cx, to);
    }
}
