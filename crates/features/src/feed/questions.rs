//! One call's questions in flight, at most one for each log, each repeated until it is answered.

use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::peers::inquiry::{Backoff, Retry};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::SECOND_NS;
use super::link::Link;
use super::message::{Answer, Ask, Message, Subject};

/// The pauses after refusals.
const BACKOFF: Backoff = Backoff { first_ns: MS, growth_percent: 100, max_ns: 50 * MS };
/// An unanswered question is late after this long, plus three round trips.
const PATIENCE_NS: u64 = 250 * MS;
/// So is one that was refused and is sent for this time.
const LATE_ATTEMPTS: u32 = 3;

struct Pending {
    ask: Ask,
    /// The only node that can answer, if that need not be the leader.
    node: Option<NodeId>,
    /// Where it was sent last, unless that was refused.
    sent_to: Option<NodeId>,
    retry: Retry,
    attempts: u32,
}

#[derive(Default)]
pub(super) struct Questions {
    pending: SortedMap<GroupId, Pending>,
    /// No question is due earlier.
    pub(super) due_ns: u64,
}

/// What an answer means for its question.
pub(super) enum Outcome {
    /// It is not awaited, or the question will be repeated.
    Nothing,
    /// A leader is at work on it.
    Progress,
    /// The question is settled.
    Answered(Box<Ask>),
}

impl Pending {
    fn is_late(&self) -> bool {
        self.attempts >= LATE_ATTEMPTS
    }

    fn pause(&mut self, now_ns: u64) {
        self.sent_to = None;
        self.retry = Retry::at(now_ns + BACKOFF.pause_ns(self.attempts));
    }

    fn send(&mut self, cx: &Services<'_>, link: &mut Link) {
        let now_ns = cx.now_ns();
        let peers = cx.peers();
        // A large answer may be on its way.
        if self.sent_to.is_some_and(|node| cx.is_recent(peers.part_received_ns(node))) {
            self.retry = Retry::at(now_ns + PATIENCE_NS);
            return;
        }
        self.ask.keeper = if self.node.is_some() {
            self.ask.subject.log
        } else {
            link.keeper(cx.catalog(), self.ask.subject.log)
        };
        let node = self.node.or_else(|| cx.leader_of(self.ask.keeper));
        let node = node.filter(|node| *node == cx.id() || cx.peers().is_alive(*node));
        // A question that has timed out, or has no leader to go to, is late at once.
        self.attempts =
            (self.attempts + 1).max(if self.sent_to.is_some() || node.is_none() { LATE_ATTEMPTS } else { 0 });
        let Some(node) = node else { return self.pause(now_ns) };
        link.send(node, Message::Ask(Box::new(self.ask.clone())), Vec::new());
        let patience_ns = PATIENCE_NS + 3 * peers.round_trip_ns(node).unwrap_or(0);
        self.sent_to = Some(node);
        self.retry =
            Retry::at(now_ns + if self.is_late() { patience_ns.max(SECOND_NS) } else { patience_ns });
    }
}

impl Questions {
    pub(super) fn has(&self, log: GroupId) -> bool {
        self.pending.contains_key(&log)
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = GroupId> {
        self.pending.keys().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The logs whose leaders have not answered in time.
    pub(super) fn late(&self) -> impl Iterator<Item = GroupId> {
        self.pending.iter().filter(|(_, pending)| pending.is_late()).map(|(log, _)| *log)
    }

    pub(super) fn are_all_late(&self) -> bool {
        self.pending.values().all(Pending::is_late)
    }

    /// Some group that has no leader, as far as this node knows.
    pub(super) fn leaderless(&self, cx: &Services<'_>) -> Option<GroupId> {
        let has_leader =
            |group| cx.leader_of(group).is_some_and(|node| node == cx.id() || cx.peers().is_alive(node));
        self.pending.values().map(|pending| pending.ask.keeper).find(|keeper| !has_leader(*keeper))
    }

    /// Whether a large answer is arriving.
    pub(super) fn is_receiving(&self, cx: &Services<'_>) -> bool {
        self.pending
            .values()
            .filter_map(|it| it.sent_to)
            .any(|node| cx.is_recent(cx.peers().part_received_ns(node)))
    }

    /// Adds a question for the log's leader, or for `node`.
    pub(super) fn push(&mut self, ask: Ask, node: Option<NodeId>) {
        self.pending.insert(
            ask.subject.log,
            Pending { ask, node, sent_to: None, retry: Retry::default(), attempts: 0 },
        );
        self.due_ns = 0;
    }

    /// Repeats a question whose answer was of no use, after a pause.
    pub(super) fn repeat(&mut self, ask: Ask, now_ns: u64) {
        let mut pending =
            Pending { ask, node: None, sent_to: None, retry: Retry::default(), attempts: LATE_ATTEMPTS };
        pending.pause(now_ns);
        self.due_ns = self.due_ns.min(pending.retry.due_ns());
        self.pending.insert(pending.ask.subject.log, pending);
    }

    pub(super) fn send_due(&mut self, cx: &Services<'_>, link: &mut Link) {
        if cx.now_ns() >= self.due_ns {
            self.pending
                .values_mut()
                .filter(|it| it.retry.is_due(cx.now_ns()))
                .for_each(|it| it.send(cx, link));
            self.due_ns =
                self.pending.values().map(|pending| pending.retry.due_ns()).min().unwrap_or(u64::MAX);
        }
    }

    pub(super) fn accept(
        &mut self,
        cx: &mut Services<'_>,
        from: NodeId,
        subject: Subject,
        answer: &Answer,
    ) -> Outcome {
        let Some(pending) = self.pending.get_mut(&subject.log).filter(|it| it.ask.subject == subject) else {
            return Outcome::Nothing;
        };
        match answer {
            Answer::Working => return Outcome::Progress,
            Answer::Elsewhere(leader) => cx.learn_leader(pending.ask.keeper, from, *leader),
            Answer::NotYet => {}
            _ => {
                return self
                    .pending
                    .remove(&subject.log)
                    .map_or(Outcome::Nothing, |it| Outcome::Answered(Box::new(it.ask)));
            }
        }
        pending.pause(cx.now_ns());
        self.due_ns = self.due_ns.min(pending.retry.due_ns());
        Outcome::Nothing
    }
}
