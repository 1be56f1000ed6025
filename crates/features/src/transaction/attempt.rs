//! One attempt at a transaction, as the client's node runs it.
//!
//! ```text
//! Evaluating: lock, run the rounds ─┬─▶ Confirming: nothing was written; each leader proves that it held its locks
//!                                   └─▶ Committing: two-phase commit
//! ```
//! A transaction that writes takes its place in the serial order once all partitions are prepared, so those that it only read prepare too.
//! If they released earlier, a client could overwrite what it read, and then miss its write at a chain's tail, which sees no reservations.

use bytes::Bytes;
use keypact_catalog::{DEFAULT_KEYSPACE, Feature, KeyspaceId, coordinators};
use keypact_data::Command;
use keypact_data::internal::account::Purpose;
use keypact_data::internal::account::refusal::TOO_LARGE;
use keypact_data::transaction::{Program, Request, Step};
use keypact_protocol::{Bug, GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::Lane;
use keypact_shared::jobs::progress::Times;
use keypact_shared::{errors, jobs};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::barriers::Barrier;
use super::computation::{Computation, Computed, TokenRecord};
use super::driver::Ending;
use super::link::{Link, live_leader};
use super::marker::Marker;
use super::message::{AttemptId, Call, Claim, Message, Replies, Reply, Response};
use super::plan::Plan;
use super::tag;

/// How long a participant has to answer a `Cancel` after its report may have been lost.
const LOST_REPORT_NS: u64 = 1_000 * MS;

struct Part {
    node: NodeId,
    /// One of the keys that are locked there.
    key: Option<Bytes>,
    /// Until it is sent.
    claim: Option<Box<Claim>>,
    /// The unsent steps of the round.
    commands: Vec<Command>,
    calls: u32,
    is_awaited: bool,
    is_reserved: bool,
    /// The group's term when the attempt began, if this node has a replica.
    term: Option<u64>,
    /// When its report may have been lost during the commit: with frames from its node, or with its leadership.
    lost_ns: Option<u64>,
}

impl Part {
    fn call(&mut self, cx: &Services<'_>, link: &mut Link, group: GroupId, id: AttemptId, call: Call) {
        assert!(!self.is_awaited, "a partition gets one call at a time");
        self.is_awaited = true;
        self.is_reserved = true;
        self.calls += 1;
        link.send(cx, self.node, Message::Call(group, id, call));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Evaluating,
    Confirming,
    /// `node` is `None` once the coordinator can no longer report. The participants still can.
    Committing {
        coordinator: GroupId,
        node: Option<NodeId>,
        /// When the commit began, or last showed progress.
        since_ns: u64,
        /// When the coordinator last reported progress; 0 if never.
        working_ns: u64,
    },
}

pub(super) struct Attempt {
    id: AttemptId,
    session: SessionId,
    phase: Phase,
    program: Program,
    parts: SortedMap<GroupId, Part>,
    /// The group of each step of the round; at the end, all groups.
    order: Vec<GroupId>,
    replies: SortedMap<GroupId, Replies>,
    /// The awaited responses, or the computation.
    awaited: usize,
    /// While a job has the program: when that job is overdue.
    computing_until_ns: Option<u64>,
    /// The memory that the partitions need for the writes so far, and that of the current round's replies.
    added_bytes: usize,
    reply_bytes: usize,
    /// Locks are taken one group at a time, waiting for each. Otherwise all at once, and a conflict ends the attempt.
    is_ordered: bool,
    /// The groups that have yet to say that the token is new.
    unchecked_token: Vec<GroupId>,
    token_keys: Vec<(GroupId, Bytes)>,
    /// A refusal, which counts only if the token is new.
    refusal: Option<Value>,
    reply: Option<Value>,
    messages: Vec<Command>,
    /// A participant has applied the commit.
    is_committed: bool,
    /// Whether its partitions may commit before the decision is logged, and that has not been reported yet.
    is_early: bool,
    keyspaces: SortedSet<KeyspaceId>,
    writes: bool,
    has_ticked: bool,
    pub(super) marker: Option<Marker>,
}

impl Attempt {
    /// The error is a group without a leader. Locks taken now would only be in the way.
    pub(super) fn new(
        cx: &Services<'_>,
        id: AttemptId,
        session: SessionId,
        plan: Plan,
        marker: Option<Marker>,
        is_ordered: bool,
    ) -> Result<Attempt, GroupId> {
        let catalog = cx.catalog();
        let groups = || plan.claims.keys().copied();
        let keyspaces = groups().filter_map(|group| Some(catalog.group(group)?.keyspace)).collect();
        let is_early = coordinators::commits_early(
            catalog,
            &groups().collect::<Vec<_>>(),
            cx.options().external_catalog,
        );
        let mut parts = SortedMap::new();
        for (group, claim) in plan.claims {
            let key = claim.keys.first().map(|lock| lock.key.clone());
            let claim =
                Some(Box::new(Claim { may_wait: is_ordered, revision: cx.catalog().revision(), ..claim }));
            let node = live_leader(cx, group).ok_or(group)?;
            parts.insert(
                group,
                Part {
                    node,
                    key,
                    claim,
                    commands: Vec::new(),
                    calls: 0,
                    is_awaited: false,
                    is_reserved: false,
                    term: cx.view(group).map(|view| view.term),
                    lost_ns: None,
                },
            );
        }
        let mut attempt = Attempt {
            id,
            session,
            phase: Phase::Evaluating,
            program: plan.program,
            parts,
            order: Vec::new(),
            replies: SortedMap::new(),
            awaited: 0,
            computing_until_ns: None,
            added_bytes: 0,
            reply_bytes: 0,
            is_ordered,
            unchecked_token: plan.token_keys.iter().map(|(group, _)| *group).collect(),
            token_keys: plan.token_keys,
            refusal: None,
            reply: None,
            messages: Vec::new(),
            is_committed: false,
            is_early,
            keyspaces,
            writes: false,
            has_ticked: false,
            marker,
        };
        let steps = attempt.program.advance(Vec::new());
        attempt.assign(steps);
        Ok(attempt)
    }

    fn assign(&mut self, steps: Vec<Step>) {
        for (group, command) in steps {
            self.parts.get_mut(&group).expect("each step's partition is claimed").commands.push(command);
            self.order.push(group);
        }
    }

    /// Continues if no response is awaited.
    pub(super) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        request: &Request,
    ) -> Option<Ending> {
        if let Some(refusal) = self.refusal.take_if(|_| self.unchecked_token.is_empty()) {
            return Some(Ending::Aborted(refusal));
        }
        while self.awaited == 0 && !self.send_round(cx, link) {
            match self.phase {
                Phase::Evaluating if self.reply.is_none() => {
                    if let Some(ending) = self.next_round(cx, request) {
                        return Some(ending);
                    }
                }
                Phase::Evaluating if self.writes => return self.commit(cx, link),
                Phase::Evaluating => {
                    self.phase = Phase::Confirming;
                    for (group, part) in &mut self.parts {
                        part.call(cx, link, *group, self.id, Call::Confirm);
                        self.awaited += 1;
                    }
                }
                Phase::Confirming => return self.committed(cx),
                // Parts that remain are left to barriers.
                Phase::Committing { node, .. }
                    if self.is_committed && (node.is_none() || self.parts.is_empty()) =>
                {
                    return self.committed(cx);
                }
                Phase::Committing { .. } => break,
            }
        }
        None
    }

    /// Returns whether there was anything left to send.
    fn send_round(&mut self, cx: &Services<'_>, link: &mut Link) -> bool {
        debug_assert!(
            self.parts.values().all(|part| !part.is_awaited),
            "calls leave only once all earlier ones are answered"
        );
        for (group, part) in
            self.parts.iter_mut().filter(|(_, part)| part.claim.is_some() || !part.commands.is_empty())
        {
            let commands = core::mem::take(&mut part.commands);
            let is_last = self.is_ordered && part.claim.is_some();
            let call = match part.claim.take() {
                Some(claim) => Call::Lock(claim, commands),
                None => Call::Evaluate(commands),
            };
            part.call(cx, link, *group, self.id, call);
            self.awaited += 1;
            if is_last {
                break;
            }
        }
        self.awaited > 0
    }

    fn next_round(&mut self, cx: &mut Services<'_>, request: &Request) -> Option<Ending> {
        debug_assert!(
            self.parts.values().all(|part| part.claim.is_none() && part.commands.is_empty()),
            "a computation starts once every claim and every step of the round was sent"
        );
        let token = request.token.clone().filter(|_| !Bug::TokenNotRecorded.is_planted());
        self.reply_bytes = 0;
        let computation = Computation {
            program: core::mem::take(&mut self.program),
            order: core::mem::take(&mut self.order),
            replies: core::mem::take(&mut self.replies),
            record: token.map(|token| TokenRecord {
                token,
                keys: self.token_keys.clone(),
                room_bytes: cx.options().config.value_limit_bytes,
            }),
        };
        let id = self.id;
        let cost_ns = computation.cost_ns();
        if cx.jobs_mut().admit_inline(cost_ns) {
            return self.accept(computation.run());
        }
        let lane = self.lane(cx);
        let mut attempt = computation.into_attempt();
        let claim = jobs::Claim { purpose: Purpose::Evaluations, bytes: 0 };
        let owner = jobs::Owner::Module(Module::Transactions, tag::COMPUTATION);
        cx.jobs_mut().submit_metered(owner, lane, cost_ns, claim, move || Some((id, attempt()?)));
        self.awaited = 1;
        self.computing_until_ns = Some(cx.overdue_ns(cost_ns));
        None
    }

    /// The lane for the jobs of its driver.
    pub(super) fn lane(&self, cx: &Services<'_>) -> Lane {
        let descriptor = self.parts.keys().next().and_then(|group| cx.catalog().group(*group));
        Lane::Reads(descriptor.map_or(DEFAULT_KEYSPACE, |descriptor| descriptor.keyspace))
    }

    /// Takes the result of the computation between two rounds.
    pub(super) fn accept(&mut self, computed: Option<Computed>) -> Option<Ending> {
        assert!(self.parts.values().all(|part| !part.is_awaited), "a computation lies between two rounds");
        let Some(Computed { program, steps, reply, refusal }) = computed else { return Some(Ending::Failed) };
        if let Some(refusal) = refusal {
            return Some(Ending::Aborted(refusal.into()));
        }
        self.program = program;
        self.reply = reply;
        self.awaited = 0;
        self.computing_until_ns = None;
        self.assign(steps);
        None
    }

    fn commit(&mut self, cx: &mut Services<'_>, link: &mut Link) -> Option<Ending> {
        assert!(
            self.parts.values().all(|part| part.is_reserved && !part.is_awaited),
            "a commit starts with all locks held"
        );
        assert!(
            self.reply.is_some() && self.unchecked_token.is_empty(),
            "a commit starts with its reply known and its token new"
        );
        let Some((coordinator, node)) = coordinators::group_for(cx.catalog(), self.groups())
            .and_then(|group| Some((group, live_leader(cx, group)?)))
        else {
            return Some(Ending::NoCoordinator);
        };
        self.order = self.parts.keys().copied().collect();
        self.marker.iter_mut().for_each(|marker| marker.begin_commit(cx.now_ns()));
        let writers = self.parts.iter().map(|(group, part)| (*group, part.node)).collect();
        let call = if self.is_early { Call::CommitEarly(writers) } else { Call::Commit(writers) };
        link.send(cx, node, Message::Call(coordinator, self.id, call));
        self.phase =
            Phase::Committing { coordinator, node: Some(node), since_ns: cx.now_ns(), working_ns: 0 };
        None
    }

    pub(super) fn committed(&mut self, cx: &mut Services<'_>) -> Option<Ending> {
        debug_assert!(
            self.reply.is_some(),
            "a commit is reported once, with the reply that its last round computed"
        );
        self.messages.drain(..).for_each(|message| cx.notify(Module::Session, Notice::Publish(message)));
        self.reply.take().map(Ending::Committed)
    }

    pub(super) fn respond(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        response: Response,
    ) -> Option<Ending> {
        if let Phase::Committing { coordinator, node, since_ns, working_ns } = &mut self.phase {
            match response {
                Response::Applied(position) => {
                    cx.client(self.session).note_write(group, Some(position));
                    self.parts.remove(&group);
                    self.is_committed = true;
                }
                Response::Aborted if !self.is_committed => return Some(Ending::Failed),
                // A participant's `Failed` only says that the reservation is gone, as it is once prepared.
                _ if group != *coordinator => {}
                Response::Working => {
                    *since_ns = cx.now_ns();
                    *working_ns = cx.now_ns();
                }
                Response::Committed(positions) => {
                    for (group, position) in self.order.drain(..).zip(positions) {
                        if position.is_some() {
                            cx.client(self.session).note_write(group, position);
                            self.parts.remove(&group);
                        }
                    }
                    *node = None;
                    self.is_committed = true;
                    self.is_early = false;
                }
                Response::Failed if !self.is_committed => return Some(Ending::Failed),
                _ => *node = None,
            }
            return None;
        }
        let part = self.parts.get_mut(&group).filter(|part| part.is_reserved)?;
        match response {
            Response::Idle { calls } if !part.is_awaited || calls != part.calls => return None,
            Response::Adds { bytes } => {
                self.added_bytes = self.added_bytes.saturating_add(bytes as usize);
                return self.check_memory(cx);
            }
            Response::Evaluated { replies, messages, writes } => {
                self.reply_bytes += replies.memory_bytes();
                self.replies.insert(group, replies);
                self.writes |= writes;
                self.messages.extend(messages);
            }
            Response::Confirmed => part.is_reserved = false,
            Response::Refused(Reply(reply)) => {
                part.is_reserved = false;
                self.refusal = Some(reply);
            }
            Response::Repeat(Reply(reply)) => return Some(Ending::Repeated(reply)),
            Response::Conflict => return Some(Ending::Conflict),
            _ => return Some(Ending::Failed),
        }
        self.unchecked_token.retain(|unchecked| *unchecked != group);
        if part.is_awaited {
            part.is_awaited = false;
            self.awaited -= 1;
        }
        self.check_memory(cx)
    }

    /// The memory of the replies to the current round. They, or what is computed from them, are kept during later rounds.
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Each partition checks only its own part. But this node holds all replies, and any node may have replicas of all partitions.
    fn check_memory(&mut self, cx: &mut Services<'_>) -> Option<Ending> {
        // The replies exist twice while they are decoded or encoded.
        let bytes = self.added_bytes.max(2 * self.reply_bytes);
        let is_too_large = self.parts.len() > 1 && bytes > cx.jobs().account().request_bytes_max();
        // A repeat needs no memory, and only the token's partitions know whether this is one.
        (is_too_large && self.unchecked_token.is_empty()).then(|| Ending::Aborted(TOO_LARGE.into()))
    }

    /// Renews the reservations, and notices lost leaders and messages.
    pub(super) fn tick(&mut self, cx: &mut Services<'_>, link: &mut Link, is_late: bool) -> Option<Ending> {
        let is_first_tick = !self.has_ticked;
        self.has_ticked = true;
        // The first tick can come right after the attempt's start.
        if is_first_tick && !is_late {
            return None;
        }
        if self.is_committing() {
            self.note_lost_leaders(cx);
            if self.stops_waiting(cx, is_late) {
                return if self.is_committed { self.committed(cx) } else { Some(Ending::Uncertain) };
            }
        } else if self.reserved_parts().any(|(group, part)| live_leader(cx, *group) != Some(part.node)) {
            // A reservation is only in its leader's memory.
            return Some(Ending::Failed);
        }
        self.renew_reservations(cx, link);
        None
    }

    fn reserved_parts(&self) -> impl Iterator<Item = (&GroupId, &Part)> {
        self.parts.iter().filter(|(_, part)| part.is_reserved)
    }

    fn note_lost_leaders(&mut self, cx: &Services<'_>) {
        for (group, part) in &mut self.parts {
            let has_same_leader = cx.leader_of(*group) == Some(part.node);
            let has_same_term = cx.view(*group).map(|view| view.term) == part.term;
            if !has_same_leader || !has_same_term {
                part.lost_ns.get_or_insert(cx.now_ns());
            }
        }
    }

    /// Gives up on a coordinator's leader that is replaced or silent. Returns whether to stop waiting for a report of the commit.
    fn stops_waiting(&mut self, cx: &Services<'_>, is_late: bool) -> bool {
        let Phase::Committing { coordinator, node, since_ns, .. } = &mut self.phase else {
            unreachable!("the caller found the attempt committing")
        };
        let config = &cx.options().config;
        let waited_ms = ((cx.now_ns() - *since_ns) / MS).saturating_sub(cx.peers().delays.patience_ms());
        let is_silent = waited_ms > config.forward_timeout_ms;
        if node.is_some_and(|node| live_leader(cx, *coordinator) != Some(node) || is_silent) {
            *node = None;
        }
        if is_late || waited_ms > config.forward_timeout_ms + config.hold_ms {
            return true;
        }
        if node.is_some() {
            return false;
        }
        // Without the coordinator, only a participant's leader can still report the outcome.
        let may_report = |part: &Part| {
            let is_reachable = part.node == cx.id() || cx.peers().is_reachable(part.node);
            is_reachable && part.lost_ns.is_none_or(|lost_ns| cx.now_ns() < lost_ns + LOST_REPORT_NS)
        };
        self.is_committed || !self.reserved_parts().any(|(_, part)| may_report(part))
    }

    /// Once the coordinator is lost, it cancels them instead.
    fn renew_reservations(&self, cx: &mut Services<'_>, link: &mut Link) {
        let cancels = matches!(self.phase, Phase::Committing { node: None, .. });
        let progress_ns = self.progress_ns(cx, |times| times.leader_jobs_ns);
        let is_working = cx.is_recent(progress_ns) && cx.catalog().supports(Feature::ProgressReports);
        for (group, part) in self.reserved_parts() {
            let call = if cancels { Call::Cancel } else { Call::Renew { calls: part.calls } };
            link.send(cx, part.node, Message::Call(*group, self.id, call));
            if is_working {
                link.send(cx, part.node, Message::Call(*group, self.id, Call::Working));
            }
        }
    }

    /// When what the attempt waits for last showed progress. `of` chooses among a group's times.
    pub(super) fn progress_ns(&self, cx: &Services<'_>, of: fn(Times) -> u64) -> u64 {
        match (self.phase, self.computing_until_ns) {
            // Only the coordinator knows whom it waits for.
            (Phase::Committing { working_ns, .. }, _) => working_ns,
            (_, Some(_)) if cx.jobs().has_memory_waiters() => cx.now_ns(),
            (_, Some(until_ns)) => until_ns.min(cx.now_ns()),
            _ => {
                let awaited = self.parts.iter().filter(|(_, part)| part.is_awaited);
                // A large call or response may be on its way.
                awaited
                    .map(|(group, part)| of(cx.progress(*group)).max(cx.peers().part_received_ns(part.node)))
                    .max()
                    .unwrap_or(0)
            }
        }
    }

    /// Frames to or from `peer` were lost. If it coordinates, the next tick asks the participants instead of waiting for its answer.
    pub(super) fn frames_lost(&mut self, peer: NodeId, now_ns: u64) {
        if let Phase::Committing { node, .. } = &mut self.phase {
            node.take_if(|node| *node == peer);
            self.parts
                .values_mut()
                .filter(|part| part.node == peer)
                .for_each(|part| part.lost_ns = Some(now_ns));
        }
    }

    /// Whether a relocation holds the commands of one of its partitions.
    pub(super) fn meets_fence(&self, cx: &Services<'_>) -> bool {
        let relocations = cx.catalog().topology().relocations();
        !relocations.is_empty() && self.parts.keys().any(|group| relocations.is_fenced(*group))
    }

    /// The groups that take part.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.parts.keys().copied()
    }

    /// Whether the coordinator was asked to commit.
    pub(super) fn is_committing(&self) -> bool {
        matches!(self.phase, Phase::Committing { .. })
    }

    /// One for each partition that has not reported where it applied the transaction, if `ending` acknowledges writes.
    pub(super) fn barriers(&self, ending: &Ending) -> Vec<Barrier> {
        let has_written = match ending {
            Ending::Committed(_) => self.is_committing(),
            Ending::Repeated(reply) => {
                !matches!(reply, Value::Error(_)) || errors::has_code(reply, "ONCEAPPLIED")
            }
            _ => false,
        };
        let parts = self.parts.iter().filter(|_| has_written);
        parts.map(|(group, part)| Barrier::new(*group, part.key.clone())).collect()
    }

    /// The keyspaces that must outlive the barriers. An early commit aborts elsewhere if the only keyspace that has logged it is dropped.
    pub(super) fn witnesses(&self) -> Vec<KeyspaceId> {
        self.keyspaces.iter().copied().filter(|_| self.is_early && self.keyspaces.len() > 1).collect()
    }

    /// Frees whatever is still reserved. Prepared locks are not affected.
    pub(super) fn release(&self, cx: &Services<'_>, link: &mut Link) {
        for (group, part) in self.parts.iter().filter(|(_, part)| part.is_reserved) {
            link.send(cx, part.node, Message::Call(*group, self.id, Call::Release));
        }
    }
}
