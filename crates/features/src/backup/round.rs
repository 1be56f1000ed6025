//! Questions to replicas, repeated until each is answered.

use keypact_catalog::PlacementState;
use keypact_crdt::clock::DotContext;
use keypact_protocol::{GroupId, NodeId, Wire};
use keypact_router::Services;
use keypact_shared::peers::inquiry::{Backoff, Retry};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::message::{Message, Question, Subject};
use super::{SECOND_NS, wake_at};

pub(super) type Questions = SortedMap<(GroupId, NodeId), Question>;

#[derive(Default)]
pub(super) struct Round {
    number: u64,
    unanswered: Questions,
    backoff: Backoff,
    retry: Retry,
}

pub(super) fn is_alive(cx: &Services<'_>, node: NodeId) -> bool {
    node == cx.id() || cx.peers().is_alive(node)
}

/// One question for each running replica of the groups, except those still receiving their first copy.
pub(super) fn to_replicas(
    cx: &Services<'_>,
    groups: &[GroupId],
    question: &dyn Fn(GroupId) -> Question,
) -> Questions {
    let groups = groups.iter().filter_map(|group| cx.catalog().group(*group));
    let placed = groups.flat_map(|group| group.replicas.iter().map(|placement| (group.id, placement)));
    placed
        .filter(|(group, placement)| {
            is_alive(cx, placement.node)
                && (placement.state != PlacementState::Joining
                    || matches!(question(*group), Question::Position))
        })
        .map(|(group, placement)| ((group, placement.node), question(group)))
        .collect()
}

impl Round {
    /// Starts the next round. Answers to earlier ones no longer count.
    pub(super) fn begin(&mut self, questions: Questions) {
        let is_read = matches!(questions.values().next(), Some(Question::Read));
        let first_ns = if is_read { SECOND_NS } else { 2 * MS + questions.len() as u64 * MS / 20 };
        let backoff = Backoff { first_ns, growth_percent: 50, max_ns: SECOND_NS };
        *self = Round { number: self.number + 1, unanswered: questions, backoff, retry: Retry::default() };
    }

    /// Whether this is the first answer to a question of this round.
    pub(super) fn accept(&mut self, from: NodeId, subject: Subject) -> bool {
        if subject.round != self.number {
            return false;
        }
        self.unanswered.remove(&(subject.group, from)).is_some()
    }

    pub(super) fn awaited(&self) -> Option<(GroupId, NodeId)> {
        self.unanswered.keys().next().copied()
    }

    pub(super) fn skip_dead_nodes(&mut self, cx: &Services<'_>) {
        if self.retry.is_due(cx.now_ns()) {
            self.unanswered.retain(|(_, node), _| is_alive(cx, *node));
        }
    }

    pub(super) fn send_due(&mut self, cx: &mut Services<'_>, job: u64) {
        if self.unanswered.is_empty() {
            return;
        }
        if self.retry.is_due(cx.now_ns()) {
            self.retry.back_off(cx.now_ns(), self.backoff);
            for (&(group, node), question) in &self.unanswered {
                Message::Ask(Subject { job, round: self.number, group }, question.clone()).send(cx, node);
            }
        }
        wake_at(cx, self.retry.due_ns());
    }
}

/// For each gossip group, the writes that any of its replicas has reported.
#[derive(Default)]
pub(super) struct Versions(SortedMap<GroupId, DotContext>);

impl Versions {
    pub(super) fn merge(&mut self, group: GroupId, version: Vec<u8>) {
        if let Ok(version) = DotContext::decode(version.into()) {
            self.0.entry(group).or_default().merge(&version);
        }
    }

    pub(super) fn encoded(&self, group: GroupId) -> Vec<u8> {
        encode_version(self.0.get(&group))
    }
}

pub(super) fn encode_version(version: Option<&DotContext>) -> Vec<u8> {
    let mut bytes = Vec::new();
    version.inspect(|version| version.encode(&mut bytes));
    bytes
}
