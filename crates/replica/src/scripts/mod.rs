//! Evaluates scripts at a partition's leader, and logs their effects.
//!
//! Unless it runs [under the lease](lease), a script holds back the group's later writes. Once all earlier entries are applied, a batch
//! from that queue is evaluated and undone, and its effects are logged. The next gathers meanwhile, unless it can [`overlap`] that one.
//! The reads between its writes are evaluated with it, since the states that they must see are never applied.
//! [`Scripts`] keeps the queue and the batches, and tells the replica what to propose.
//!
//! ```text
//! (Evaluating, on a worker) -> (Staging, if the effects need several entries) -> in flight -> ended -> answered, in order
//! ```
//! Invariant: nothing that a batch did is visible, to any client, before its last entry is applied or its read barrier has passed.

mod batch;
mod eligibility;
mod lease;
mod overlap;

use std::collections::VecDeque;

pub(crate) use batch::Answer;
use batch::{Batch, Commit};
pub(crate) use eligibility::{is_evaluated, may_exceed_limits};
use keypact_data::internal::account::{Purpose, Reservation};
use keypact_data::internal::{LogEnd, stated_bytes_of};
use keypact_data::script::{Evaluation, is_call};
use keypact_data::{Command, entry};
use keypact_protocol::{GroupId, Request, RequestId};
use keypact_resp::Value;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::completion::{Origin, Resume};
use keypact_shared::env::notices::{Module, Notice, Outcome};
use keypact_shared::env::{Env, Shared};
use keypact_shared::interpreters::{RunId, Runner};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::value;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use crate::changes::tracking::{Client, report_script_reads};
use crate::checkpoints::Checkpoints;
use crate::memory::eviction::Evictions;
use crate::replica::core::entries::limit_guess;
use crate::replica::core::loan::{Borrower, Terms};
use crate::replica::{Core, draft};
use crate::requests::locks::HeldWrites;
use crate::requests::reads::Reads;
use crate::requests::{Pending, Read, Requests};

const BATCH_REQUESTS_MAX: usize = 1_024;
/// The first keys of this many requests are prefetched.
const LOOK_AHEAD: usize = 256;
/// Parts that may be logged but not yet applied.
const PARTS_IN_FLIGHT_MAX: u64 = 8;
/// Messages of committed scripts that are published in one turn.
const MESSAGES_PER_TURN: usize = 1_024;
/// The wait before the next part or the next messages.
const SLICE_GAP_NS: u64 = 100_000;
/// How often a batch whose parts the log does not take tries again.
const RETRY_NS: u64 = 10 * MS;
/// A script that has run for this long is reported in the log.
const SLOW_NS: u64 = 5_000 * MS;
/// The staging of effects may pause for this long, for a checkpoint, and still count as progress.
const STAGING_PAUSE_NS: u64 = 10_000 * MS;

/// The parts of a batch's effects that are not logged yet.
pub(crate) struct Staging {
    parts: VecDeque<Command>,
    /// When the log last took a part.
    progress_ns: u64,
    /// The memory of the parts.
    reservation: Option<Reservation>,
}

impl Staging {
    pub(crate) fn is_done(&self) -> bool {
        self.parts.is_empty()
    }
}

/// What the replica must do next for a batch.
pub(crate) enum Due {
    Nothing,
    /// It must log the next part, or the last entry.
    Stage,
    /// It must answer the first held requests. Their session tokens get this index, which is from the term in which they ran.
    Answer {
        answers: Vec<Answer>,
        index: u64,
    },
    /// It must return all held requests to their routers.
    GiveBack,
}

/// How the queue of held requests begins.
pub(crate) enum Front {
    /// This many requests form the next batch. A script is among them, or a write that must be evaluated like one.
    Batch(usize),
    /// This many writes share no batch with a script, and are proposed as they are.
    Writes(usize),
}

/// The progress of the batch whose last entry or read barrier is not requested yet.
#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Evaluating {
        run: RunId,
        report_ns: Option<u64>,
    },
    Staging(Staging),
}

#[derive(Default)]
pub(crate) struct Scripts {
    /// Scripts, and the writes behind them.
    held: VecDeque<(RequestId, Command)>,
    /// The term in which `held` was last empty.
    held_term: u64,
    phase: Phase,
    /// It exists during `Staging`, and covers the held requests after those of `commits`.
    batch: Option<Batch>,
    /// The [places](Batch::places) of the batch that is being evaluated.
    places: Vec<usize>,
    /// The term in which the last batch began.
    term: u64,
    /// The last index of the log at that time.
    base_index: u64,
    /// The batches that are in flight or have ended, oldest first. They cover the first held requests.
    commits: VecDeque<Commit>,
    /// When the last of them was proposed.
    proposed_ns: u64,
    /// The next batch cannot overlap those, and is not examined again until one of them is answered.
    is_overlap_refused: bool,
    /// The last script took long, so the next goes to a worker without a brief attempt.
    is_slow: bool,
    /// Streams whose read needs a tick, which would discard the staged parts.
    awaiting_tick: Vec<Origin>,
    /// The turn in which a part or a slice of messages last went out.
    sliced_ns: u64,
}

impl Scripts {
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    #[inline]
    pub(crate) fn held_writes(&self) -> Option<HeldWrites> {
        let (first, _) = *self.held.front()?;
        let (last, _) = *self.held.back()?;
        Some(HeldWrites { first, last })
    }

    #[inline]
    pub(crate) fn is_staging(&self) -> bool {
        matches!(self.phase, Phase::Staging(_))
    }

    /// Whether the log has recently taken a part of staged effects.
    pub(crate) fn is_staging_actively(&self, now_ns: u64) -> bool {
        let since_ns = now_ns.saturating_sub(STAGING_PAUSE_NS);
        matches!(&self.phase, Phase::Staging(staging) if staging.progress_ns >= since_ns)
    }

    /// The request that a worker evaluates. Only the first of a batch may take long.
    pub(crate) fn evaluated_request(&self) -> Option<(RequestId, &Command)> {
        let (id, command) = self.held.front().filter(|_| matches!(self.phase, Phase::Evaluating { .. }))?;
        Some((*id, command))
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.commits.is_empty()
    }

    pub(crate) fn hold(&mut self, id: RequestId, command: Command, term: u64) {
        if self.held.is_empty() {
            self.held_term = term;
        }
        self.held.push_back((id, command));
    }

    pub(crate) fn pop_held(&mut self) -> Option<(RequestId, Command)> {
        self.held.pop_front()
    }

    /// The number of held requests that belong to `commits`.
    fn committing_count(&self) -> usize {
        self.commits.iter().map(|commit| commit.batch.request_count()).sum()
    }

    /// The client at a place of the batch whose requests begin at index `first` of the queue.
    fn client_at(&self, batch: &Batch, first: usize, place: usize, requests: &Requests) -> Option<Client> {
        requests.client_of(self.held.get(first + *batch.places.get(place)?)?.0)
    }

    /// The stream is resumed when the staging ends.
    pub(crate) fn await_tick(&mut self, origin: Origin) {
        if self.awaiting_tick.last() != Some(&origin) {
            self.awaiting_tick.push(origin);
        }
    }

    /// A batch's last entry or its read barrier has ended.
    pub(crate) fn end(&mut self, id: RequestId, outcome: Outcome) {
        let commit = self.commits.iter_mut().find(|commit| commit.id == Some(id) && commit.outcome.is_none());
        commit.expect("a batch is committed once").outcome = Some(outcome);
    }

    /// Takes the next step of the batch that is not in flight yet, as far as that needs no proposal.
    pub(crate) fn advance(&mut self, core: &Core, env: &mut Env<'_>) -> Due {
        match self.phase {
            Phase::Evaluating { .. } | Phase::Staging(_) if !self.leads_batch_term(core) => {
                self.cancel_batch(core.group, env)
            }
            Phase::Evaluating { .. } => self.report_slow_script(core.group, env),
            Phase::Staging(_) => return Due::Stage,
            Phase::Idle => {}
        }
        Due::Nothing
    }

    /// Whether another flush in this turn would make progress.
    #[inline]
    pub(crate) fn has_due_work(&self, core: &Core, reads: &Reads, env: &Env<'_>) -> bool {
        self.is_holding()
            && match (&self.phase, self.commits.front()) {
                (_, Some(first @ Commit { outcome: Some(_), .. })) => {
                    first.batch.evaluation.messages.is_empty() || self.sliced_ns != env.now_ns()
                }
                (Phase::Evaluating { .. } | Phase::Staging(_), _) => !self.leads_batch_term(core),
                (Phase::Idle, Some(_)) => false,
                (Phase::Idle, None) => !self.leads_held_term(core) || can_evaluate(core, reads, env),
            }
    }

    /// A write from an earlier term must not be proposed: its sender may have given it up, and sent later ones to another leader.
    pub(crate) fn leads_held_term(&self, core: &Core) -> bool {
        core.leads() && core.view.term == self.held_term
    }

    fn leads_batch_term(&self, core: &Core) -> bool {
        core.leads() && core.view.term == self.term
    }

    /// The client of the requests of the batch with this entry, if they all have the same.
    pub(crate) fn sole_client(&self, entry: RequestId, requests: &Requests) -> Option<Client> {
        let at = self.commits.iter().position(|commit| commit.id == Some(entry))?;
        let first = self.commits.range(..at).map(|commit| commit.batch.request_count()).sum();
        let batch = &self.commits[at].batch;
        let mut clients = (0..batch.places.len()).map(|place| self.client_at(batch, first, place, requests));
        let sole = clients.next()?;
        sole.filter(|_| clients.all(|client| client == sole))
    }

    /// Examines the held requests that belong to no batch. There must be some.
    pub(crate) fn front(&self, core: &Core, requests: &Requests, env: &Env<'_>) -> Front {
        let mut length = 0;
        let mut places = 0;
        let mut needs_evaluation = false;
        // A long write would be executed twice.
        let is_short = |command: &Command| {
            core.partition().is_some_and(|partition| partition.estimates().cost_ns(command) <= MS)
        };
        let can_join =
            |(_, read): &Read| entry::can_evaluate(read) && !read.covers_keyspace() && is_short(read);
        for (id, command) in self.held.range(self.committing_count()..) {
            let must_be_evaluated = is_evaluated(command, core, env);
            let joins = must_be_evaluated || (entry::can_evaluate(command) && is_short(command));
            if !joins {
                break;
            }
            length += 1;
            needs_evaluation |= must_be_evaluated;
            let reads = reads_behind(*id, requests);
            places += 1 + reads.len();
            // A read that stays outside the batch must not see a later write of its own connection.
            if places >= BATCH_REQUESTS_MAX || !reads.iter().all(can_join) {
                break;
            }
        }
        if needs_evaluation { Front::Batch(length) } else { Front::Writes(length.max(1)) }
    }

    /// Evaluates the first `length` held requests, briefly on the main thread and otherwise on a worker. Returns whether staging began.
    pub(crate) fn evaluate(
        &mut self,
        length: usize,
        core: &mut Core,
        requests: &Requests,
        checkpoints: &Checkpoints,
        evictions: &Evictions,
        env: &mut Env<'_>,
    ) -> bool {
        assert!(self.is_idle(), "a batch that may need a worker waits for all others");
        let seed = env.shared.interpreters.draw_seed(env.shared.boot_id);
        self.term = core.view.term;
        self.base_index = core.view.last;
        let commands = gather(self.held.range(..length), requests, &mut self.places);
        // The main thread has no meter, and a reply of shared strings is large although it takes no time.
        let needs_meter = !is_call(commands[0]) && may_exceed_limits(commands[0], core, env.shared);
        if !self.is_slow && !needs_meter && env.shared.jobs.has_time_left() {
            let evaluation = evaluate_briefly(&commands, None, seed, core, evictions, env);
            self.is_slow = evaluation.has_timed_out;
            if !evaluation.replies.is_empty() {
                self.begin_staging(evaluation, core.group, requests, env);
                return true;
            }
            if core.partition().is_some_and(|partition| partition.is_in_doubt()) {
                return false;
            }
        }
        let commands: Vec<Command> = commands.into_iter().cloned().collect();
        let mut runner = borrow_runner(core, evictions, env);
        runner.keep_outcome();
        let run = env.shared.interpreters.prepare_for_worker(&mut runner, &commands[0], env.context.now_ns);
        let cost_ns = core.partition().map_or(0, |partition| partition.estimates().cost_ns(&commands[0]));
        let terms = Terms::new(Borrower::Scripts(run), cost_ns.max(MS), checkpoints, env);
        let claimed_bytes = claim_for_cold_write(&commands[0], core, env);
        core.lend_for_attempts(
            terms.metered(Purpose::Evaluations, claimed_bytes),
            env,
            runner.into_attempt(seed, commands),
        );
        core.partition.allow_for_script(core.group, env);
        self.phase = Phase::Evaluating { run, report_ns: Some(env.now_ns() + SLOW_NS) };
        self.report_slow_script(core.group, env);
        false
    }

    /// Takes the result of an evaluation on a worker. Returns whether staging began.
    pub(crate) fn on_evaluated(
        &mut self,
        run: RunId,
        (mut evaluation, runner): (Evaluation, Runner),
        core: &Core,
        requests: &Requests,
        env: &mut Env<'_>,
    ) -> bool {
        let each_ns = env.return_runner(runner, &mut evaluation) / evaluation.replies.len().max(1) as u64;
        let is_awaited = matches!(self.phase, Phase::Evaluating { run: awaited, .. } if awaited == run);
        if is_awaited && self.leads_batch_term(core) {
            self.is_slow = evaluation.has_timed_out || each_ns > env.shared.options.inline_budget_ns;
            self.begin_staging(evaluation, core.group, requests, env);
            self.reserve_for_entry(core, env);
            return true;
        }
        // Another leader may have changed the state meanwhile.
        env.shared.jobs.discard(evaluation);
        if is_awaited {
            self.phase = Phase::Idle;
        }
        false
    }

    /// Keeps the memory that applying the batch's entry will take, because that job cannot wait for any. The replies wait for it too.
    fn reserve_for_entry(&mut self, core: &Core, env: &Env<'_>) {
        let account = env.shared.jobs.account();
        let batch = self.batch.as_mut().expect("a batch is staging");
        let reply_bytes: usize = batch.evaluation.replies.iter().map(value::memory_bytes).sum();
        let Some((entry, partition)) = batch.evaluation.entry.as_ref().zip(core.partition()) else { return };
        let replay_bytes = partition.evaluated_bytes().max(stated_bytes_of(entry));
        // The values that the evaluation found in memory may be on disk by then.
        let is_on_disk = core.descriptor.as_ref().is_some_and(|it| it.policy.is_on_disk());
        let guessed_bytes = if is_on_disk { limit_guess(2 * replay_bytes, account) } else { 0 };
        // An entry that is executed again builds its replies a second time.
        let bytes = replay_bytes.max(guessed_bytes) + 2 * reply_bytes;
        if bytes > account.small_bytes() {
            batch.reservation = Some(account.occupy(Purpose::Evaluations, bytes));
        }
    }

    /// Whether a batch holds memory of the account. It returns that only after its parts and its last entry are applied.
    pub(crate) fn holds_memory(&self) -> bool {
        let holds_parts = matches!(self.phase, Phase::Staging(Staging { reservation: Some(_), .. }));
        let mut batches = self.commits.iter().map(|commit| &commit.batch).chain(&self.batch);
        holds_parts || batches.any(|batch| batch.reservation.is_some())
    }

    fn report_slow_script(&mut self, group: GroupId, env: &mut Env<'_>) {
        let Phase::Evaluating { report_ns: report_ns @ Some(_), .. } = &mut self.phase else { return };
        match report_ns.take_if(|at_ns| env.now_ns() >= *at_ns) {
            Some(_) => {
                let message = "a script has run for 5 s, and this partition waits for it; SCRIPT KILL or FUNCTION KILL stops it";
                env.log(LogLevel::Warn, "script", Some(group), message.to_owned());
            }
            None => flush_no_later(group, report_ns.unwrap_or_default(), env),
        }
    }

    fn begin_staging(
        &mut self,
        mut evaluation: Evaluation,
        group: GroupId,
        requests: &Requests,
        env: &mut Env<'_>,
    ) {
        assert!(!evaluation.replies.is_empty(), "a batch answers its first request");
        let reads = core::mem::take(&mut evaluation.reads);
        let parts = VecDeque::from(core::mem::take(&mut evaluation.parts));
        let places = core::mem::take(&mut self.places);
        let overlaps = !self.commits.is_empty();
        let batch = Batch::new(evaluation, places, overlaps);
        let first = self.committing_count();
        report_script_reads(reads, |place| self.client_at(&batch, first, place, requests), group, env);
        self.batch = Some(batch);
        let reservation = (!parts.is_empty()).then(|| {
            env.shared
                .jobs
                .account()
                .occupy(Purpose::Evaluations, parts.iter().map(Command::encoded_len).sum())
        });
        self.phase = Phase::Staging(Staging { parts, progress_ns: env.now_ns(), reservation });
    }

    /// Takes the parts out while one is proposed. [`Scripts::continue_staging`] or [`Scripts::commit`] must follow.
    pub(crate) fn take_staging(&mut self) -> Staging {
        let Phase::Staging(staging) = core::mem::take(&mut self.phase) else {
            unreachable!("only a batch that is staging has parts");
        };
        staging
    }

    /// The part to propose now, if the log can take one. Each turn logs at most one.
    pub(crate) fn next_part<'a>(
        &self,
        staging: &'a Staging,
        core: &Core,
        now_ns: u64,
    ) -> Option<&'a Command> {
        let has_capacity =
            core.view.last.saturating_sub(core.applied_index()) < PARTS_IN_FLIGHT_MAX && !core.view.paused;
        staging.parts.front().filter(|_| has_capacity && self.sliced_ns != now_ns)
    }

    pub(crate) fn on_part_proposed(
        &mut self,
        staging: &mut Staging,
        is_logged: bool,
        group: GroupId,
        env: &mut Env<'_>,
    ) {
        self.sliced_ns = env.now_ns();
        flush_no_later(group, env.now_ns() + SLICE_GAP_NS, env);
        if is_logged {
            if let Some((part, reservation)) = staging.parts.pop_front().zip(staging.reservation.as_ref()) {
                reservation.set(reservation.bytes() - part.encoded_len());
            }
            staging.progress_ns = env.now_ns();
        }
    }

    /// Keeps the remaining parts for a later turn, unless the log has taken none for too long. Returns whether it kept them.
    pub(crate) fn continue_staging(&mut self, staging: Staging, group: GroupId, env: &mut Env<'_>) -> bool {
        if env.now_ns() > staging.progress_ns + env.shared.options.job_timeout_ms * MS {
            env.shared.jobs.discard(staging.parts);
            let batch = self.batch.take().expect("a batch is staging");
            self.commits.push_back(Commit::refused(batch));
            self.resume_tick_waiters(group, env);
            return false;
        }
        flush_no_later(group, env.now_ns() + RETRY_NS, env);
        self.phase = Phase::Staging(staging);
        true
    }

    /// The request that ends the batch: its last entry, or a read barrier if it wrote nothing. [`Scripts::on_proposed`] must follow.
    pub(crate) fn commit(&mut self, core: &Core, requests: &mut Requests, env: &mut Env<'_>) -> Request {
        let batch = self.batch.take().expect("a batch is staging");
        let id = requests.insert(Pending::Scripts);
        let request = match &batch.evaluation.entry {
            Some(entry) => Request::Propose { id, command: draft(entry, env) },
            None => Request::Read { id, level: core.barrier_level() },
        };
        self.commits.push_back(Commit::new(batch, id));
        self.proposed_ns = env.now_ns();
        request
    }

    /// The protocol has received that request, while its log ended at `last_before`.
    pub(crate) fn on_proposed(&mut self, last_before: u64, core: &Core) {
        let commit = self.commits.back_mut().expect("a batch was just proposed");
        commit.log_end = core.view.last;
        let follows_base = last_before == self.base_index && core.view.last == last_before + 1;
        commit.index = (follows_base && commit.batch.evaluation.entry.is_some()).then_some(core.view.last);
    }

    pub(crate) fn resume_tick_waiters(&mut self, group: GroupId, env: &mut Env<'_>) {
        env.shared.resumes.extend(self.awaiting_tick.drain(..).map(|origin| Resume::Stream(group, origin)));
    }

    /// Gives up a batch whose last entry was not logged. Its requests stay queued.
    pub(crate) fn cancel_batch(&mut self, group: GroupId, env: &mut Env<'_>) {
        match core::mem::take(&mut self.phase) {
            Phase::Evaluating { run, .. } => _ = env.shared.interpreters.kill(run),
            Phase::Staging(staging) => env.shared.jobs.discard((staging.parts, self.batch.take())),
            Phase::Idle => {}
        }
        self.resume_tick_waiters(group, env);
    }

    /// Messages go out before the replies, so that a client's later `PUBLISH` cannot overtake them.
    fn publish_messages(&mut self, group: GroupId, env: &mut Env<'_>) {
        let Some(batch) = self.commits.front_mut().map(|first| &mut first.batch.evaluation) else { return };
        let has_more = batch.messages.len() > MESSAGES_PER_TURN;
        if has_more {
            // Each turn publishes at most one full slice.
            if self.sliced_ns == env.now_ns() {
                return flush_no_later(group, env.now_ns() + SLICE_GAP_NS, env);
            }
            self.sliced_ns = env.now_ns();
        }
        let first = batch.messages.len().saturating_sub(MESSAGES_PER_TURN);
        for message in batch.messages.drain(first..).rev() {
            env.notify(Module::Session, Notice::Publish(message));
        }
        if has_more {
            flush_no_later(group, env.now_ns() + SLICE_GAP_NS, env);
        }
    }

    /// Takes the next step of the oldest batch, if that has ended.
    pub(crate) fn end_first_batch(&mut self, core: &Core, env: &mut Env<'_>) -> Due {
        let Some(first) = self.commits.front().filter(|first| first.outcome.is_some()) else {
            return Due::Nothing;
        };
        let is_committed = first.is_committed();
        if is_committed && !first.batch.evaluation.messages.is_empty() {
            self.publish_messages(core.group, env);
            return Due::Nothing;
        }
        let Some(Commit { mut batch, outcome: Some(outcome), is_void, log_end, .. }) =
            self.commits.pop_front()
        else {
            unreachable!("it has ended");
        };
        self.is_overlap_refused = false;
        if !is_committed {
            self.commits.iter_mut().for_each(Commit::on_predecessor_failed);
        }
        let is_followed = !self.is_idle();
        let error = match outcome {
            Outcome::Applied(reply) if is_void || entry::is_stale(&reply) => {
                assert!(!is_followed, "only an entry that cannot be stale is overlapped");
                return Due::Nothing;
            }
            Outcome::Applied(error @ Value::Error(_)) => Some(error),
            Outcome::Applied(_) => None,
            // Its requests cannot go back alone, and those of the later batches may yet be applied.
            Outcome::Uncertain | Outcome::NotApplied if is_followed => Some(uncertain()),
            Outcome::Uncertain if batch.evaluation.entry.is_some() => Some(uncertain()),
            // The log may have been full of the earlier batches.
            Outcome::NotApplied if batch.overlaps => return Due::Nothing,
            // Routed again, the batch would come straight back and be refused for the same reason.
            Outcome::NotApplied if core.leads() && is_settled(core) => Some(refused()),
            Outcome::Uncertain | Outcome::NotApplied => return Due::GiveBack,
        };
        if error.is_none() {
            env.shared.interpreters.record_called(&mut batch.evaluation.called);
        }
        Due::Answer { answers: batch.divide(error, &self.held), index: log_end.min(core.applied_index()) }
    }
}

/// The commands of a batch of these held requests. Sets its [places](Batch::places).
fn gather<'a>(
    held: impl ExactSizeIterator<Item = &'a (RequestId, Command)>,
    requests: &'a Requests,
    places: &mut Vec<usize>,
) -> Vec<&'a Command> {
    let length = held.len();
    let mut commands = Vec::with_capacity(length);
    *places = Vec::with_capacity(length);
    for (index, (id, command)) in held.enumerate() {
        // Those behind the last request see the state that the batch leaves.
        let reads = if index + 1 < length { reads_behind(*id, requests) } else { &[] };
        commands.push(command);
        commands.extend(reads.iter().map(|(_, read)| read));
        places.resize(commands.len(), index);
    }
    commands
}

/// About what [`Scripts::reserve_for_entry`] will keep for a write of values on disk. Its evaluation needs less, so more would start than
/// can be applied together.
fn claim_for_cold_write(command: &Command, core: &Core, env: &Env<'_>) -> usize {
    let partition = core.partition().filter(|partition| partition.storage().has_cold_values());
    match partition.map_or(0, |partition| partition.storage().needs(command).bytes() as usize) {
        0 => 0,
        loaded_bytes => {
            limit_guess(2 * (2 * loaded_bytes + command.encoded_len()), env.shared.jobs.account())
        }
    }
}

/// Evaluates on the main thread. `end` is set if the log has unapplied entries.
fn evaluate_briefly(
    commands: &[&Command],
    end: Option<LogEnd>,
    seed: u64,
    core: &mut Core,
    evictions: &Evictions,
    env: &mut Env<'_>,
) -> Evaluation {
    let mut runner = borrow_runner(core, evictions, env);
    runner.keep_outcome();
    if let Some(end) = end {
        runner.follow(end);
    }
    let partition = core.partition_mut().expect("a batch begins while the partition is here");
    partition.look_ahead(commands.iter().take(LOOK_AHEAD).filter_map(|command| command.keys().next()));
    let mut evaluation = runner.evaluate(partition, seed, &mut commands.iter().copied());
    env.return_runner(runner, &mut evaluation);
    evaluation
}

fn reads_behind(id: RequestId, requests: &Requests) -> &[Read] {
    if NodeBug::ReadSeesLaterScript.is_planted() { &[] } else { requests.reads_behind(id) }
}

/// A runner for scripts at the replica's current time.
pub fn borrow_runner(core: &Core, evictions: &Evictions, env: &mut Env<'_>) -> Runner {
    let stamp_ms = core.context(env.context).wall_ms;
    let is_out_of_memory = evictions.is_out_of_memory(env.shared);
    let disk_credit = env.shared.disk_credit(core.group);
    let Shared { interpreters, catalog, options, memory, jobs, .. } = &mut *env.shared;
    let mut runner = interpreters.borrow_runner(
        core.group,
        stamp_ms,
        is_out_of_memory,
        catalog,
        options,
        (memory, jobs.account()),
    );
    runner.set_disk_credit(disk_credit);
    runner
}

/// Whether a batch may begin, because the partition is here and has applied the whole log.
pub(crate) fn can_evaluate(core: &Core, reads: &Reads, env: &Env<'_>) -> bool {
    is_settled(core) && is_ready(core, reads, env)
}

/// Whether the partition is here, serves clients, and has applied all that was delivered.
pub(crate) fn is_ready(core: &Core, reads: &Reads, env: &Env<'_>) -> bool {
    !core.view.paused
        && !core.is_lent()
        && !reads.has_backlog(core)
        && env.shared.catalog.is_routed(core.group)
}

fn is_settled(core: &Core) -> bool {
    !core.view.paused && core.view.last == core.applied_index()
}

fn flush_no_later(group: GroupId, at_ns: u64, env: &mut Env<'_>) {
    env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), at_ns);
}

fn uncertain() -> Value {
    Value::error("UNCERTAIN", "the leader changed; the command may or may not have been applied")
}

fn refused() -> Value {
    Value::error("TRYAGAIN", "the log refused the entry; nothing was applied")
}
