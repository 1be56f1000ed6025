//! Keeps all waiters of this node registered at their leaders.
//!
//! A *pass* visits every waiter, over several turns. It runs once in [`RENEW_NS`] to renew the registrations, which also repairs lost
//! messages, and whenever a leader or the catalog has changed. Between passes, only the groups that have waiters are watched.

use std::collections::BTreeMap;

use keypact_catalog::Feature;
use keypact_data::entry;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_shared::resources::budgets::Allowance;
use keypact_shared::wire::session::{Message, RENEW_NS, Ticket};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::blocked::{Blocked, Phase, Target, is_within_reach};
use crate::command::tag;
use crate::session::message::send_message;

/// The pause between the slices of a pass. After a failover, all nodes register at one leader, which must keep up with them together.
const PAUSE_NS: u64 = 2 * MS;

struct Pass {
    due_ns: u64,
    next_id: u64,
    renews: bool,
}

/// The tickets to renew at each leader: those that are idle, and those with an attempt in flight.
type Renewals = SortedMap<(GroupId, NodeId), (Vec<Ticket>, Vec<Ticket>)>;

#[derive(Default)]
pub(super) struct Registrations {
    /// What the waiters take for their groups' leaders.
    leaders: SortedSet<(GroupId, Option<NodeId>)>,
    /// Groups for which a supposed leader has refused a waiter since the last tick.
    refused: SortedSet<GroupId>,
    pass: Option<Pass>,
    /// Something has changed that the current pass, if any, may have missed.
    is_outdated: bool,
    revision: u64,
    renewal: Retry,
}

/// Whether no local replica will learn of a new leader. A reader does not, nor does the unused replica that each node has of `default`.
fn is_leader_guessed(cx: &Services<'_>, group: GroupId) -> bool {
    !cx.replica(group).is_some_and(|replica| replica.core.tracks_leader() || replica.core.leads())
}

impl Registrations {
    pub(super) fn watch(&mut self, target: Target) {
        self.leaders.extend(target);
    }

    pub(super) fn register(&mut self, cx: &mut Services<'_>, blocked: &mut Blocked) {
        let target = blocked.target(cx);
        self.watch(target);
        blocked.register(cx, target);
    }

    pub(super) fn follow_catalog(&mut self, cx: &Services<'_>) {
        let revision = cx.catalog().revision();
        self.is_outdated |= self.revision != revision;
        self.revision = revision;
    }

    pub(super) fn note_refusal(&mut self, group: GroupId) {
        self.refused.insert(group);
        self.is_outdated = true;
    }

    /// When the current pass continues.
    pub(super) fn due_ns(&self) -> Option<u64> {
        self.pass.as_ref().map(|pass| pass.due_ns)
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>) {
        self.is_outdated |= cx.is_removed();
        let mut lost = std::mem::take(&mut self.refused);
        for &(group, leader) in &self.leaders {
            self.is_outdated |= cx.leader_of(group) != leader;
            if leader.is_none_or(|leader| !is_within_reach(cx, leader)) {
                lost.insert(group);
            }
        }
        // Routing a write corrects a guess. An attempt would do so too, but would overtake older waiters.
        for group in lost {
            if is_leader_guessed(cx, group) {
                cx.submit(group, tag::BLOCKING, entry::unwatch(0));
            }
        }
        self.begin_pass_if_due(cx);
    }

    /// Begins a pass at once if this group, or any, has another leader.
    pub(super) fn follow_leader(&mut self, cx: &Services<'_>, group: Option<GroupId>) {
        let first = (group.unwrap_or(GroupId(0)), None);
        let mut leaders =
            self.leaders.range(first..).take_while(|(other, _)| group.is_none_or(|group| group == *other));
        if leaders.any(|&(group, leader)| cx.leader_of(group) != leader) {
            self.is_outdated = true;
            self.begin_pass_if_due(cx);
        }
    }

    pub(super) fn begin_pass_if_due(&mut self, cx: &Services<'_>) {
        if self.pass.is_some() {
            return;
        }
        let is_outdated = std::mem::take(&mut self.is_outdated);
        let renews = self.renewal.poll(cx.now_ns(), RENEW_NS);
        if is_outdated || renews {
            self.pass = Some(Pass { due_ns: cx.now_ns(), next_id: 0, renews });
            self.leaders.clear();
        }
    }

    /// Continues the pass for one turn. Returns the waiters that must end because this node was removed.
    pub(super) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        waiters: &mut BTreeMap<u64, Box<Blocked>>,
    ) -> Vec<u64> {
        let Some(Pass { next_id, renews, .. }) = self.pass.take_if(|pass| pass.due_ns <= cx.now_ns()) else {
            return Vec::new();
        };
        let mut renewals = Renewals::new();
        let mut removed = Vec::new();
        let is_removed = cx.is_removed();
        // Its own, so that registrations do not expire during a long burst.
        let mut allowance = Allowance::default();
        for (&id, blocked) in waiters.range_mut(next_id..) {
            if !allowance.has_room() {
                self.pass = Some(Pass { due_ns: cx.now_ns() + PAUSE_NS, next_id: id, renews });
                break;
            }
            allowance.spend(1);
            if is_removed {
                removed.push(id);
            }
            if is_removed || self.visit(cx, blocked, renews.then_some(&mut renewals)) {
                allowance.spend_on_waiter(blocked.command.key_indices().count());
            }
        }
        for ((group, leader), (idle, attempting)) in renewals {
            send_message(cx, &Message::Renew { group, idle, attempting }, &[leader], None);
        }
        if self.is_outdated && self.refused.is_empty() {
            self.begin_pass_if_due(cx);
        }
        removed
    }

    /// Returns whether the waiter has sent a message of its own.
    fn visit(
        &mut self,
        cx: &mut Services<'_>,
        blocked: &mut Blocked,
        renewals: Option<&mut Renewals>,
    ) -> bool {
        let target = blocked.target(cx);
        let has_moved = !blocked.is_registered_at(target);
        let is_idle = match blocked.phase {
            // The leader may be gone; the router finds the next.
            Phase::Arriving { since_ns } if has_moved || cx.now_ns() >= since_ns + RENEW_NS => {
                blocked.attempt(cx);
                return true;
            }
            Phase::Arriving { .. } => {
                self.watch(target);
                return false;
            }
            Phase::Resolving(_) | Phase::Attempting { .. } => false,
            Phase::Waiting if blocked.is_stranded(cx, target) => {
                blocked.leave(cx);
                blocked.attempt(cx);
                return true;
            }
            Phase::Waiting => {
                self.watch(target);
                let needs_command =
                    !blocked.has_turns && (renewals.is_some() || cx.catalog().supports(Feature::WaiterTurns));
                if has_moved || blocked.is_unknown || needs_command {
                    blocked.register(cx, target);
                    return true;
                }
                true
            }
        };
        if let (Some(renewals), Some(leader), true) = (renewals, blocked.registered, blocked.has_turns) {
            let (idle, attempting) = renewals.entry(leader).or_default();
            let tickets = if is_idle { idle } else { attempting };
            tickets.push(blocked.ticket);
        }
        false
    }
}
