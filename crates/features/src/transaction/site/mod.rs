//! A group's part in two-phase commit, at its leader: connects the library's coordinator or participant to the group's log.
//!
//! Every replica applies the records to the table in its partition. The leader also runs the library's state machine, on a copy of that
//! table. If a proposal fails or leadership changes, the site is dropped, and the next one starts a new epoch from the partition's table.

mod early;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_coordination::two_phase_commit::{
    self as protocol, Attempt, Body, Coordinator, CoordinatorConfig, CoordinatorRecord, Effect, End, Input,
    Lock, Mode, Outlet, Part, Participant, ParticipantBody, ParticipantConfig, ParticipantRecord, Refusal,
    TransactionId, Vote, Work,
};
use keypact_data::transaction::{Record, TABLE_LIMITS};
use keypact_protocol::{GroupId, Incarnation, NodeId, RequestId};
use keypact_router::Services;
use keypact_shared::env::notices::Outcome;
use keypact_shared::jobs::progress::Cause;
use keypact_shared::peers::inquiry::Ids;
use keypact_shared::wire::Token;
use keypact_support::sorted::SortedMap;

use super::inspect::Tables;
use super::link::Link;
use super::message::{AttemptId, Call, Early, Message, Response};
use super::orphans::Orphans;
use super::proposals::{Proposals, Queue, ended};
use super::reservations::Reservations;
use super::{LOCKS_MAX, PARTITIONS_MAX};

/// Inputs kept until the state machine leads. Further ones are lost, and their senders try again.
const BACKLOG_MAX: usize = 8_192;
/// Long enough to log the largest transaction on a slow disk.
const VOTE_MS: u64 = 2_500;
/// Slow syncs extend the timeouts by at most this much, because keys stay locked while a vote is missing.
const PATIENCE_MS_MAX: u64 = 20_000;
/// The vote of a participant that cannot log anything.
const UNLOGGED_REFUSAL: Body = Body::Vote { epoch: 0, vote: Vote::No { why: Refusal::Stale } };

enum Machine {
    Participant(Box<Participant>),
    Coordinator(Box<Coordinator>),
}

enum Task {
    Message(GroupId, protocol::Message),
    Commit { id: AttemptId, writers: Vec<GroupId>, is_early: bool },
    Early(GroupId, Attempt, Early),
}

/// The driver of a prepared transaction.
struct Waiting {
    id: AttemptId,
    /// The transaction may no longer commit early.
    is_fenced: bool,
}

/// A state machine's effects.
#[derive(Default)]
struct Output {
    records: Queue,
    messages: Vec<(GroupId, protocol::Message)>,
    early: Vec<(GroupId, Attempt, Early)>,
    answers: Vec<(RequestId, protocol::Outcome)>,
}

macro_rules! outlet {
    ($record:ty, $variant:path) => {
        impl Outlet<$record> for Output {
            fn append(&mut self, record: $record) {
                self.records.push_back(($variant(record), None));
            }

            fn send(&mut self, to: GroupId, message: protocol::Message) {
                self.messages.push((to, message));
            }

            /// Never asked: every participant logs its prepare.
            fn prove(&mut self, _: u64, _: u64) {}

            fn answer(&mut self, request: RequestId, outcome: protocol::Outcome) {
                self.answers.push((request, outcome));
            }
        }
    };
}

outlet!(ParticipantRecord, Record::Participant);
outlet!(CoordinatorRecord, Record::Coordinator);

/// The store as the leader's copy of the table sees it: the partition has already applied each commit, at this position or before.
struct Applied(Token);

impl protocol::Store for Applied {
    fn admits(&self, operations: &[u8]) -> bool {
        !operations.is_empty()
    }

    fn read(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn apply(&mut self, _: &Bytes) -> Bytes {
        postcard::to_vec(&self.0).unwrap_or_default().into()
    }
}

/// What the coordinator knows of a participant's work: that it writes, and which reservation has the rest.
fn reference(id: Option<AttemptId>) -> Work {
    let operations = id.and_then(|id| postcard::to_vec(&id).ok()).unwrap_or_default().into();
    Work { locks: vec![Lock { key: Bytes::new(), mode: Mode::Exclusive }], operations }
}

fn coordinator_config(cx: &Services<'_>, group: GroupId) -> CoordinatorConfig {
    let defaults = CoordinatorConfig::new(group);
    let patience_ms = cx.peers().delays.patience_ms().min(PATIENCE_MS_MAX);
    CoordinatorConfig {
        max_participants: PARTITIONS_MAX,
        // A retry needs a new evaluation, so it is the driver's.
        max_attempts: 1,
        vote_ms: VOTE_MS + patience_ms,
        transaction_ms: defaults.transaction_ms + patience_ms,
        answer_ms: defaults.answer_ms + patience_ms,
        ..defaults
    }
}

pub(super) struct Site {
    group: GroupId,
    pub(super) generation: u64,
    pub(super) reservations: Reservations,
    machine: Option<Machine>,
    backlog: VecDeque<Task>,
    output: Output,
    proposals: Proposals,
    /// At the coordinator, the drivers that wait for an outcome.
    requests: SortedMap<RequestId, AttemptId>,
    /// At a participant, the drivers of the transactions that this site has logged and not yet finished.
    drivers: BTreeMap<TransactionId, Waiting>,
    orphans: Orphans,
    /// When the coordinator's state machine was built.
    started_ns: u64,
    last_request: u64,
    /// Even records that can wait are proposed at the next flush.
    has_ticked: bool,
}

impl Site {
    pub(super) fn new(group: GroupId, generation: u64) -> Site {
        let (backlog, output, proposals, requests) = Default::default();
        let reservations = Reservations::new(group);
        Site {
            group,
            generation,
            reservations,
            machine: None,
            backlog,
            output,
            proposals,
            requests,
            drivers: BTreeMap::new(),
            orphans: Orphans::default(),
            started_ns: 0,
            last_request: 0,
            has_ticked: false,
        }
    }

    pub(super) fn call(&mut self, cx: &mut Services<'_>, link: &mut Link, id: AttemptId, call: Call) {
        let (writers, is_early) = match call {
            Call::Commit(writers) => (writers, false),
            Call::CommitEarly(writers) => (writers, true),
            call => return self.reservations.call(cx, link, id, call),
        };
        if self.backlog.len() >= BACKLOG_MAX {
            return link.respond(cx, self.group, id, Response::Failed);
        }
        writers.iter().for_each(|&(group, node)| cx.learn_leader(group, node, Some(node)));
        let writers = writers.into_iter().map(|(group, _)| group).collect();
        self.backlog.push_back(Task::Commit { id, writers, is_early });
    }

    pub(super) fn receive(&mut self, cx: &Services<'_>, from: GroupId, mut message: protocol::Message) {
        if matches!(message.body, Body::Prepare { .. }) && super::lacks_followers(cx, self.group) {
            // The coordinator repeats its request, so this also ends an attempt whose prepare is stuck in the log. The vote needs no
            // record: it counts only before the decision, when the coordinator may abort for any reason.
            message.body = UNLOGGED_REFUSAL;
            self.output.messages.push((from, message));
        } else if self.backlog.len() < BACKLOG_MAX {
            self.backlog.push_back(Task::Message(from, message));
        }
    }

    /// Whether it needs ticks.
    pub(super) fn is_busy(&self, cx: &Services<'_>) -> bool {
        !(self.reservations.is_empty()
            && self.backlog.is_empty()
            && self.requests.is_empty()
            && self.orphans.is_empty()
            && self.output.records.is_empty())
            || cx.is_lent(self.group)
            || has_unfinished(cx, self.group)
    }

    /// The state machine's copy of the partition's table.
    pub(super) fn tables(&self) -> Option<Tables<'_>> {
        let (participant, coordinator) = match self.machine.as_ref()? {
            Machine::Participant(participant) => (Some(participant.table()), None),
            Machine::Coordinator(coordinator) => (None, Some(coordinator.table())),
        };
        Some(Tables { participant, coordinator })
    }

    /// Commits that every participant has applied, although the coordinator's table still lists them.
    pub(super) fn ended(&self) -> impl Iterator<Item = TransactionId> {
        let proposed = self.proposals.in_flight.iter().flat_map(|proposal| &proposal.records);
        proposed.chain(self.output.records.iter().map(|(record, _)| record)).filter_map(ended)
    }

    /// At the coordinator: extends the deadlines of the commits that wait for jobs, and tells their drivers.
    fn follow_progress(&mut self, cx: &Services<'_>, link: &mut Link) {
        let mut working = Vec::new();
        if let Some(Machine::Coordinator(coordinator)) = &mut self.machine {
            let extended = coordinator.extend_deadlines(&|group| cx.progress(group).leader_jobs_ns);
            working.extend(extended.iter().map(|request| self.requests[request]));
        }
        if cx.is_recent(cx.progress(self.group).leader_jobs_ns) {
            let commit = |task: &Task| if let Task::Commit { id, .. } = task { Some(*id) } else { None };
            working.extend(self.backlog.iter().filter_map(commit));
        }
        if cx.catalog().supports(Feature::ProgressReports) {
            working.into_iter().for_each(|id| link.respond(cx, self.group, id, Response::Working));
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        self.has_ticked = true;
        self.follow_progress(cx, link);
        self.reservations.expire(cx, link);
        self.step_participant(cx, Input::Tick);
        self.step_coordinator(cx, Input::Tick);
        self.fence_orphans(cx);
    }

    fn position(&self, cx: &Services<'_>) -> Token {
        cx.view(self.group).map(|view| Token { term: view.term, index: view.applied }).unwrap_or_default()
    }

    fn step_participant(&mut self, cx: &Services<'_>, input: Input<ParticipantRecord>) -> Effect {
        let mut store = Applied(self.position(cx));
        match &mut self.machine {
            Some(Machine::Participant(participant)) => {
                participant.handle(input, cx.now_ns(), &mut store, &mut self.output)
            }
            _ => Effect::Void,
        }
    }

    fn apply(&mut self, cx: &Services<'_>, link: &mut Link, record: ParticipantRecord) {
        let transaction = match &record.body {
            ParticipantBody::Lead => None,
            ParticipantBody::Prepare { attempt, .. }
            | ParticipantBody::Finish { attempt, .. }
            | ParticipantBody::Once { attempt, .. }
            | ParticipantBody::Refuse { attempt } => Some(attempt.transaction),
        };
        let response = match self.step_participant(cx, Input::Applied(record)) {
            Effect::Led { .. } | Effect::Prepared { .. } => return,
            Effect::Finished { answer: Some(_), .. } | Effect::Ran { .. } => {
                Response::Applied(self.position(cx))
            }
            // The reservation is used up, so a repeated prepare is refused.
            Effect::Finished { answer: None, .. } | Effect::Refused { .. } | Effect::Void => {
                Response::Aborted
            }
        };
        if let Some(Waiting { id, .. }) =
            transaction.and_then(|transaction| self.drivers.remove(&transaction))
        {
            link.respond(cx, self.group, id, response);
        }
    }

    fn step_coordinator(&mut self, cx: &Services<'_>, input: Input<CoordinatorRecord>) {
        if let Some(Machine::Coordinator(coordinator)) = &mut self.machine {
            coordinator.handle(input, cx.now_ns(), &mut self.output);
        }
    }

    /// The end of a proposal or read barrier. Returns `false` if the site must be dropped.
    pub(super) fn done(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        tag: u64,
        outcome: &Outcome,
    ) -> bool {
        let is_applied = matches!(outcome, Outcome::Applied(reply) if reply.is_ok());
        let Some(proposal) =
            self.proposals.in_flight.pop_front_if(|proposal| is_applied && proposal.tag == tag)
        else {
            self.reservations.confirmed(cx, link, tag, is_applied);
            return self.proposals.in_flight.iter().all(|proposal| proposal.tag != tag);
        };
        if proposal.records.is_empty() {
            cx.note_progress(self.group, Cause::Jobs);
        }
        for record in proposal.records {
            match record {
                Record::Participant(record) => self.apply(cx, link, record),
                Record::Coordinator(record) => self.apply_decision(cx, record),
                _ => unreachable!("a site proposes only these"),
            }
        }
        proposal.reservations.into_iter().for_each(|owner| self.reservations.unlock(cx, owner));
        true
    }

    /// Tells the waiting drivers what is known.
    pub(super) fn stop(mut self, cx: &mut Services<'_>, link: &mut Link) {
        self.step_coordinator(cx, Input::Follow);
        self.send(cx, link);
        for task in self.backlog {
            if let Task::Commit { id, .. } = task {
                link.respond(cx, self.group, id, Response::Failed);
            }
        }
        self.reservations.stop(cx, link);
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>, link: &mut Link, tags: &mut Ids) {
        // First, because a round may lend the partition.
        if self.machine.is_none() && (!self.backlog.is_empty() || has_unfinished(cx, self.group)) {
            self.start(cx);
        }
        self.reservations.flush(cx, link, tags);
        let leads = match &self.machine {
            Some(Machine::Participant(participant)) => participant.leads(),
            Some(Machine::Coordinator(coordinator)) => coordinator.leads(),
            None => false,
        };
        while let Some(task) = self.backlog.pop_front_if(|_| leads) {
            self.run(cx, link, task);
        }
        self.send(cx, link);
        self.propose(cx, tags);
        match &self.machine {
            Some(Machine::Participant(participant)) => participant.assert_invariants(),
            Some(Machine::Coordinator(coordinator)) => coordinator.assert_invariants(),
            None => {}
        }
    }

    /// Builds the state machine, once the records of all earlier sites are applied or lost.
    fn start(&mut self, cx: &Services<'_>) {
        let Some(partition) =
            cx.replica(self.group).filter(|it| !it.locks.is_recovering()).and_then(|it| it.core.partition())
        else {
            return;
        };
        let Some(keyspace) =
            cx.catalog().group(self.group).and_then(|group| cx.catalog().keyspace(group.keyspace))
        else {
            return;
        };
        assert!(
            self.proposals.in_flight.is_empty() && self.output.records.is_empty(),
            "a site logs nothing before it starts"
        );
        if keyspace.is_system() {
            self.started_ns = cx.now_ns();
            let config = coordinator_config(cx, self.group);
            let table = partition.coordinator_table();
            self.machine =
                Some(Machine::Coordinator(Box::new(Coordinator::new(config, table.clone(), cx.boot_id()))));
            self.step_coordinator(cx, Input::Lead { epoch: table.epoch() + 1 });
        } else {
            let config = ParticipantConfig {
                max_locks: 2 * LOCKS_MAX,
                max_work_bytes: super::WORK_BYTES_MAX,
                max_finished: TABLE_LIMITS.finished,
                max_coordinators: TABLE_LIMITS.coordinators,
                ..ParticipantConfig::new(self.group)
            };
            let table = partition.participant_table();
            self.machine = Some(Machine::Participant(Box::new(Participant::new(config, table.clone()))));
            self.step_participant(cx, Input::Lead { epoch: table.epoch() + 1 });
        }
    }

    fn run(&mut self, cx: &mut Services<'_>, link: &mut Link, task: Task) {
        match (task, &mut self.machine) {
            (Task::Commit { id, writers, is_early }, Some(Machine::Coordinator(coordinator))) => {
                coordinator.set_timeouts(&coordinator_config(cx, self.group));
                self.last_request += 1;
                self.requests.insert(RequestId(self.last_request), id);
                let work = reference(Some(id));
                let parts =
                    writers.into_iter().map(|participant| Part { participant, work: work.clone() }).collect();
                coordinator.begin_with(
                    RequestId(self.last_request),
                    parts,
                    is_early,
                    cx.now_ns(),
                    &mut self.output,
                );
            }
            (Task::Commit { id, .. }, _) => link.respond(cx, self.group, id, Response::Failed),
            (Task::Message(from, message), Some(Machine::Coordinator(_))) => {
                self.coordinate(cx, from, message)
            }
            (Task::Message(from, message), _) => self.participate(cx, from, message),
            (Task::Early(from, attempt, body), _) => self.run_early(cx, from, attempt, body),
        }
    }

    fn participate(&mut self, cx: &mut Services<'_>, from: GroupId, mut message: protocol::Message) {
        let mut driver = None;
        let transaction = message.attempt.transaction;
        let queued = self.output.records.len();
        let mut staging = None;
        match &mut message.body {
            Body::Prepare { work, .. } | Body::Once { work } => {
                let id = postcard::from_bytes::<AttemptId>(&work.operations).ok();
                let reserved = id.and_then(|id| self.reservations.take_work(cx, id));
                driver = id.filter(|_| reserved.is_some());
                (*work, staging) = reserved.unwrap_or_else(|| (reference(None), None));
            }
            Body::Commit => self.check_lost(cx, from, message.attempt),
            _ => {}
        }
        self.step_participant(cx, Input::Message { from, message });
        let Some(id) = driver else { return };
        let Some((_, replaces)) = self.output.records.get_mut(queued) else {
            return self.reservations.unlock(cx, id.owner());
        };
        *replaces = Some(id.owner());
        self.proposals.stagings.extend(staging.map(|staging| (id.owner(), staging)));
        self.drivers.insert(transaction, Waiting { id, is_fenced: false });
    }

    /// A failover that loses writes can lose a prepare, and the coordinator would repeat its commit forever. A deposed leader
    /// may lack the prepare too, so the loss counts only once a refusal is in the log.
    fn check_lost(&mut self, cx: &Services<'_>, from: GroupId, attempt: Attempt) {
        let Some(Machine::Participant(participant)) = &self.machine else { return };
        match participant.table().finished_of(attempt.transaction).map(|finished| &finished.end) {
            Some(End::Aborted) => {
                self.output.messages.push((from, protocol::Message { attempt, body: Body::Contradicted }))
            }
            None if participant.table().prepared_of(attempt.transaction).is_none() => {
                self.step_participant(
                    cx,
                    Input::Message { from, message: protocol::Message { attempt, body: Body::Inquire } },
                );
            }
            _ => {}
        }
    }

    fn send(&mut self, cx: &Services<'_>, link: &mut Link) {
        for (to, attempt, body) in self.output.early.drain(..) {
            if let Some(leader) = cx.leader_of(to) {
                link.send(cx, leader, Message::Early { from: self.group, to, attempt, body });
            }
        }
        for (to, mut message) in self.output.messages.drain(..) {
            if let Some(leader) = cx.leader_of(to) {
                link.send(cx, leader, Message::Protocol { from: self.group, to, message });
            } else if is_gone(cx, to) {
                // The keyspace was dropped, and its share of the transaction with it.
                message.body = match message.body {
                    Body::Commit => Body::Applied { answer: None },
                    Body::Prepare { .. } | Body::Once { .. } => UNLOGGED_REFUSAL,
                    _ => continue,
                };
                link.send(cx, cx.id(), Message::Protocol { from: to, to: self.group, message });
            }
        }
        for (request, outcome) in self.output.answers.drain(..) {
            let response = match outcome {
                protocol::Outcome::Committed { answers } => Response::Committed(
                    answers.into_iter().map(|answer| postcard::from_bytes(&answer?).ok()).collect(),
                ),
                protocol::Outcome::NotApplied { .. } => Response::Failed,
                protocol::Outcome::Uncertain | protocol::Outcome::ByHand { .. } => Response::Uncertain,
            };
            link.respond(
                cx,
                self.group,
                self.requests.remove(&request).expect("each request is answered once"),
                response,
            );
        }
    }

    fn propose(&mut self, cx: &mut Services<'_>, tags: &mut Ids) {
        let queue = &mut self.output.records;
        let is_due =
            core::mem::take(&mut self.has_ticked) || queue.iter().any(|(record, _)| ended(record).is_none());
        if is_due {
            self.proposals.propose(cx, self.group, queue, tags);
        }
    }
}

/// Whether the group was dropped or replaced.
fn is_gone(cx: &Services<'_>, group: GroupId) -> bool {
    cx.catalog().group(group).is_none()
        && cx.catalog().topology().is_retired(group, NodeId(0), Incarnation(0))
}

/// Whether the group's log holds a prepare, staged operations or a decision that someone must follow up. While the partition is lent, that is unknown:
/// ask again when it returns.
pub(super) fn has_unfinished(cx: &Services<'_>, group: GroupId) -> bool {
    cx.partition(group).is_some_and(|partition| {
        partition.prepared_count() > 0
            || partition.has_staged_operations()
            || !partition.coordinator_table().is_empty()
    })
}
