//! The cluster's side of a replica that has stopped at an entry.
//!
//! If another replica has applied the entry, the stopped one leaves its role to it. If none has, an operator can [refuse](crate::stops::refusals)
//! the entry. A replica that cannot reload is replaced by an empty one on the same node, which the others then fill.
//!
//! Invariant: a replica is given up only while the members that have applied its entry can commit without it.

pub(crate) mod damage;
pub(crate) mod refusals;

use keypact_catalog::EntryId;
use keypact_catalog::Feature;
use keypact_catalog::Placement;
use keypact_catalog::Refusals;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_router::replica::{Soundness, StoppedEntry};
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;

use crate::message::{Inquiry, Message, Request};
use crate::uplink::requests::{Origin, Requests};

/// How often a stopped replica asks the others about its entry.
const INTERVAL_NS: u64 = 250 * crate::controller::MILLISECOND_NS;

#[derive(Default)]
pub(crate) struct Stops {
    retry: Retry,
    repairs: damage::Repairs,
}

impl Stops {
    pub(crate) fn on_soundness(
        &mut self,
        cx: &Services<'_>,
        from: NodeId,
        inquiry: Inquiry,
        soundness: Soundness,
    ) {
        self.repairs.on_answer(from, inquiry, soundness, cx.now_ns());
    }

    pub(crate) fn tick(&mut self, cx: &mut Services<'_>, requests: &mut Requests) {
        if !cx.catalog().supports(Feature::Refusals) || !self.retry.poll(cx.now_ns(), INTERVAL_NS) {
            return;
        }
        self.repairs.tick(cx, requests);
        for entry in cx.stopped_entries() {
            let group = GroupId(entry.group);
            let Some(descriptor) = cx.catalog().group(group) else { continue };
            let version = descriptor.version;
            let members = descriptor.replicas.iter().map(|member| member.node);
            let others: Vec<NodeId> = members.filter(|node| *node != cx.id()).collect();
            let is_stranded = cx.catalog().supports(Feature::Remedies) && is_stranded(cx, group);
            let question = match is_stranded {
                true => Message::StrandedAt { group: group.0, index: entry.id.index },
                false => Message::StoppedAt { group: group.0, entry: entry.id },
            };
            others.into_iter().for_each(|node| question.send(cx, node));
            // The rebuild of a damaged replica has a further condition.
            let needs_rebuild = is_stranded && !self.repairs.contains(group) && needs_rebuild(cx, group);
            if needs_rebuild && !requests.contains(Origin::Rebuild(group)) {
                let message =
                    String::from("the replica cannot reload, and asks to be rebuilt from the others");
                cx.log(LogLevel::Warn, "replica", Some(group), message);
                requests.push(cx, Origin::Rebuild(group), Request::Rebuild { group: group.0, version }, true);
            }
        }
    }
}

/// The entry at which the local replica waits for an operator.
pub(crate) fn lasting_stop<'a>(cx: &'a Services<'_>, group: GroupId) -> Option<&'a StoppedEntry> {
    cx.replica(group)?.quarantine.lasting()
}

/// Whether the local replica has stopped, and its files cannot bring it back.
fn is_stranded(cx: &Services<'_>, group: GroupId) -> bool {
    cx.replica(group).is_some_and(|replica| replica.quarantine.rescuers().is_some())
}

/// Whether it is stranded, and may be given up.
fn needs_rebuild(cx: &Services<'_>, group: GroupId) -> bool {
    let rescuers = cx.replica(group).and_then(|replica| replica.quarantine.rescuers());
    rescuers.is_some_and(|rescuers| may_give_up(cx, group, &|node| rescuers.contains(&node)))
}

/// Whether the local replica is the one that the catalog lists.
fn is_current(cx: &Services<'_>, group: GroupId) -> bool {
    let Some(replica) = cx.replica(group) else { return false };
    let is_own = |copy: &Placement| copy.node == cx.id() && copy.generation == replica.core.generation();
    cx.catalog().group(group).is_some_and(|descriptor| descriptor.copies().any(is_own))
}

/// Whether the local replica has no other way back, and its group can do without it until a new copy has caught up.
fn may_give_up(cx: &Services<'_>, group: GroupId, is_rescuer: &dyn Fn(NodeId) -> bool) -> bool {
    let Some(replica) = cx.replica(group) else { return false };
    let Some(descriptor) = cx.catalog().group(group) else { return false };
    is_current(cx, group)
        && !replica.core.leads()
        && !replica.snapshots.is_installing()
        && descriptor.has_quorum_among(&|node| is_rescuer(node) && cx.peers().is_alive(node))
}

/// Tells a stopped replica if the local one has applied its entry, and can take over. One that is about to skip it needs no help.
pub(crate) fn answer(cx: &mut Services<'_>, to: NodeId, group: GroupId, entry: EntryId) {
    if Refusals::of(cx.catalog().tables(), group).covering(entry, None).is_none() {
        answer_stranded(cx, to, group, entry.index);
    }
}

pub(crate) fn answer_stranded(cx: &mut Services<'_>, to: NodeId, group: GroupId, index: u64) {
    let has_passed = cx.view(group).is_some_and(|view| view.applied >= index);
    if has_passed && lasting_stop(cx, group).is_none() {
        Message::Applied { group: group.0, index }.send(cx, to);
    }
}
