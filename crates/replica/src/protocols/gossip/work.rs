//! Long work of a gossip replica.
//!
//! The store clones in constant time, so a job works on a copy. Nothing waits for a read. A change replaces the store with its copy
//! when it ends; until then, commands and messages queue in order, while timers, checkpoints and status continue.

use std::collections::VecDeque;

use keypact_catalog::{DEFAULT_KEYSPACE, Feature, Fences};
use keypact_data::convergent::relocation::Relocation;
use keypact_data::convergent::{Delta, KeyListing, Origin, Settings, Store};
use keypact_data::internal::account::{Purpose, meter, refusal};
use keypact_data::{Command, EventClasses};
use keypact_protocol::{Context, NodeId, Refusal, RequestId};
use keypact_replication::gossip::{Body, Detached, Gossip, Message, Writer};
use keypact_resp::{Bulks, Value};
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::jobs::{Claim, Lane, Output, Owner};
use keypact_shared::wire::resp_value;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::GossipAdapter;
use super::state::GossipState;
use crate::protocols::adapter::{Effects, Step};
use crate::protocols::host::admit_to_disk;
use crate::replica::core::loan::loan_overdue_ns;

/// Limits the queue, as does the memory budget. Further commands are refused; further messages are dropped, and a later round repairs
/// the loss.
const QUEUED_MAX: usize = 1 << 17;
/// Reads in jobs. Each keeps a copy of the store.
const READS_MAX: usize = 4_096;
/// What a queued input is charged, and what each of its bytes.
const INPUT_NS: u64 = 3_000;
const BYTE_NS: u64 = 30;
/// Peers get this multiple of the time that a long change took here, to receive and apply it.
const PEER_TIME_FACTOR: u64 = 3;
/// What a command may hold on the main thread, where it has no reservation. One that needs more runs again in a job.
const INLINE_BYTES_MAX: usize = 16 << 20;

/// An input that may change the store.
pub(super) enum Input {
    Command(RequestId, Command),
    Step(Step),
}

impl Input {
    fn bytes(&self) -> usize {
        match self {
            Input::Command(_, command) => command.encoded_len(),
            Input::Step(Step::Message { bytes, .. } | Step::Order(bytes)) => bytes.len(),
            Input::Step(_) => 0,
        }
    }
}

/// What remains to be done when a change returns from its job.
pub(super) type Ending = Box<dyn FnOnce(&mut GossipAdapter, Detached<GossipState>, &mut Effects<'_>) + Send>;

#[derive(Default)]
pub(super) struct Work {
    /// The job that changes the store, and when it becomes overdue.
    change: Option<(JobId, u64)>,
    /// The clocks when that job began.
    change_began: Context,
    /// The client's write that it executes, if it is not a merge or another step.
    write: Option<(RequestId, Command)>,
    reads: SortedMap<JobId, (RequestId, u64)>,
    queue: VecDeque<Input>,
    queued_bytes: usize,
}

impl Work {
    pub(super) fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    /// The time of the change that a job is making, if there is one.
    pub(super) fn running_change_ms(&self) -> Option<u64> {
        self.change.map(|_| self.change_began.wall_ms)
    }

    /// Whether an input must queue.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_changing() || !self.queue.is_empty()
    }

    /// Whether every accepted input has been handled.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_blocked() && self.reads.is_empty()
    }

    /// Whether requests wait for work that can be expected to end.
    pub(super) fn is_working(&self, now_ns: u64) -> bool {
        match self.change {
            Some((_, overdue_ns)) => now_ns < overdue_ns,
            None => {
                !self.queue.is_empty() || self.reads.last_key_value().is_some_and(|(_, read)| now_ns < read.1)
            }
        }
    }

    pub(super) fn queued_bytes(&self) -> u64 {
        self.queued_bytes as u64
    }
}

pub(super) fn busy() -> Value {
    Value::error("TRYAGAIN", "the gossip replica is busy; nothing was applied")
}

fn origin(writer: Writer, wall_ms: u64, settings: Settings) -> Origin {
    Origin::new(writer.replica, writer.stamp, wall_ms, writer.seed).with(settings)
}

/// Stamps order concurrent writes. By a mere lower bound of the time, a replica that is alone would lose against older writes.
fn stamping_context(fx: &Effects<'_>) -> Context {
    let [wall_ms, _] = fx.guesses_ms();
    Context { wall_ms, ..fx.context }
}

/// Returns the job and the time at which it becomes overdue. With a claim, the job is [metered](keypact_shared::jobs::Jobs::submit_metered).
fn submit<T: Send + 'static>(
    claim: Option<Claim>,
    cost_ns: u64,
    fx: &mut Effects<'_>,
    mut attempt: impl FnMut() -> Option<T> + Send + 'static,
) -> (JobId, u64) {
    let keyspace = fx.shared.catalog.group(fx.group).map_or(DEFAULT_KEYSPACE, |group| group.keyspace);
    let is_read = claim.is_some_and(|claim| claim.purpose == Purpose::Reads);
    let lane = if is_read { Lane::Reads(keyspace) } else { Lane::Loans(keyspace) };
    let owner = Owner::Replica(fx.group);
    let job = match claim {
        Some(claim) => fx.shared.jobs.submit_metered(owner, lane, cost_ns, claim, attempt),
        None => fx
            .shared
            .jobs
            .submit(owner, lane, cost_ns, move || attempt().expect("only a metered job is repeated")),
    };
    (job, loan_overdue_ns(cost_ns, &Env { shared: fx.shared, io: fx.io, context: fx.context }))
}

/// The reply of a metered command, unless it must run again because others hold its memory. It has then changed nothing.
fn unless_contended(reply: Value) -> Option<Value> {
    (!(meter::is_contended() && refusal::is_refusal(&reply))).then_some(reply)
}

/// Ends a local change: replicates it, and gives its result to `then`.
fn attaching<R: Send + 'static>(
    id: Option<RequestId>,
    result: R,
    then: impl FnOnce(&mut GossipAdapter, (R, bool), &mut Effects<'_>) + Send + 'static,
) -> Ending {
    Box::new(move |adapter, copy, fx| {
        let changed = adapter.host.with(fx, |protocol, now, sink| protocol.attach_write(id, copy, now, sink));
        then(adapter, (result, changed), fx);
    })
}

/// Executes a command as the cause of its changes.
fn execute(store: &mut Store, id: RequestId, command: &Command, origin: Origin) -> (Value, Delta) {
    store.changed_keys().attribute(Some(id.0));
    let result = store.execute(command, origin);
    store.changed_keys().attribute(None);
    result
}

fn read(mut store: Store, command: &Command, origin: Origin, wall_ms: u64) -> Value {
    let Some(mut listing) = KeyListing::new(&store, command, wall_ms) else {
        return store.execute(command, origin).0;
    };
    loop {
        if let Some((keys, _)) = listing.step() {
            return keys;
        }
    }
}

/// The prefixes that a listing must leave out. A replica of `default` holds adopted keys until their deletion has reached it.
fn unlisted(command: &Command, fx: &Effects<'_>) -> Option<Fences> {
    if !matches!(command.spec().name, "keys" | "scan") {
        return None;
    }
    let catalog = &fx.shared.catalog;
    Some(Fences::served_elsewhere(catalog, catalog.group(fx.group)?)).filter(|prefixes| !prefixes.is_empty())
}

/// Removes keys from the reply of `KEYS` or `SCAN`. A cursor has no colon, so it stays.
fn without(reply: Value, unlisted: Option<&Fences>) -> Value {
    let Some(prefixes) = unlisted else { return reply };
    match reply {
        Value::Array(elements) => {
            let listed =
                elements.into_iter().filter(|it| !matches!(it, Value::Bulk(key) if prefixes.covers(key)));
            Value::Array(listed.map(|element| without(element, unlisted)).collect())
        }
        Value::Bulks(keys) => {
            let mut listed = Bulks::default();
            if let Some(Value::Array(keys)) = resp_value::parse(keys.into_reply()) {
                let keys =
                    keys.iter().filter_map(|key| if let Value::Bulk(key) = key { Some(key) } else { None });
                keys.filter(|key| !prefixes.covers(key)).for_each(|key| listed.push(key));
            }
            Value::Bulks(listed)
        }
        other => other,
    }
}

impl GossipAdapter {
    /// The job behind which all inputs queue.
    pub(crate) fn changing_job(&self) -> Option<JobId> {
        self.work.change.map(|(job, _)| job)
    }

    /// The client's write that this job executes.
    pub(crate) fn running_write(&self) -> Option<&(RequestId, Command)> {
        self.work.write.as_ref()
    }

    fn settings(&self, fx: &Effects<'_>) -> Settings {
        let mut settings = self.settings;
        settings.is_version_2 = !fx.shared.catalog.supports(Feature::GossipTypes);
        settings.deletes_at_a_miss = NodeBug::MissDeletesExpired.is_planted();
        settings.is_restoring = fx.shared.catalog.restores(fx.group);
        if !fx.shared.peers.clock.is_confirmed() {
            // This serves the deadlines that cannot be provisional.
            let [_, guess_ms] = fx.guesses_ms();
            let is_alone = fx.shared.peers.with_known_clocks().next().is_none();
            let written_ms = if is_alone { self.host.protocol().last_stamp_ms() } else { 0 };
            settings.clock_lag_ms = guess_ms.max(written_ms).saturating_sub(fx.context.wall_ms);
        }
        // Subscribers must not learn of keys that cannot be read yet.
        if settings.is_restoring {
            settings.classes = EventClasses::default();
        }
        settings
    }

    /// Queues an input behind a change. Unless one is running, the oldest input is handled, so the queue grows only during jobs.
    pub(super) fn enqueue(&mut self, input: Input, fx: &mut Effects<'_>) {
        if self.work.queue.len() < QUEUED_MAX
            && self.work.queued_bytes() < fx.shared.memory.gossip_queue_bytes()
        {
            self.work.queued_bytes += input.bytes();
            self.work.queue.push_back(input);
        } else if let Input::Command(id, _) = input {
            fx.answer(id, busy());
        }
        self.drain(fx);
    }

    /// Handles one queued input, and more while the turn's budget lasts.
    pub(super) fn drain(&mut self, fx: &mut Effects<'_>) {
        while !self.work.is_changing()
            && let Some(input) = self.work.queue.pop_front()
        {
            let bytes = input.bytes();
            self.work.queued_bytes -= bytes;
            match input {
                Input::Command(id, command) => self.run(id, &command, fx),
                Input::Step(step) => self.handle(step, fx),
            }
            if !fx.shared.jobs.try_charge(INPUT_NS + bytes as u64 * BYTE_NS) {
                break;
            }
        }
        if self.work.queue.is_empty() {
            self.work.queue.shrink_to(64);
        }
        // A queued message may have acknowledged writes.
        self.replies.collect(fx);
    }

    /// Executes a command, here or in a job.
    pub(super) fn run(&mut self, id: RequestId, command: &Command, fx: &mut Effects<'_>) {
        if Relocation::takes(command) {
            return self.run_relocation(id, command, fx);
        }
        self.read_stopwatches(fx);
        self.announce_expired(fx);
        if command.spec().has_keys() || command.spec().is_write() {
            self.evictor.note_use(fx.context.now_ns);
        }
        let cost_ns = self.store().cost_ns(command, fx.context.wall_ms);
        let acked = (self.host.protocol().config().acks > 0).then_some(id);
        if fx.shared.jobs.admit_inline(cost_ns) && self.run_inline(id, acked, command, fx) {
            return;
        }
        let started = if command.spec().is_write() {
            self.write_in_job(id, acked, command.clone(), cost_ns, fx)
        } else {
            self.read_in_job(id, command.clone(), cost_ns, fx)
        };
        if started.is_err() {
            fx.answer(id, busy());
        }
    }

    /// Returns false if the command has changed nothing, and needs the wider limits of a job.
    fn run_inline(
        &mut self,
        id: RequestId,
        acked: Option<RequestId>,
        command: &Command,
        fx: &mut Effects<'_>,
    ) -> bool {
        let bytes_max = INLINE_BYTES_MAX.min(fx.shared.jobs.account().request_bytes_max() / 4);
        let change = |store: &mut Store, origin: Origin| {
            execute(store, id, command, origin.holding_at_most(bytes_max))
        };
        match self.mutate(acked, fx, change) {
            Ok((value, false)) if refusal::is_refusal(&value) => return false,
            Ok((value, changed)) => {
                let value = without(value, unlisted(command, fx).as_ref());
                self.answer(id, acked.is_some(), (value, changed), fx);
            }
            Err(_) => fx.answer(id, busy()),
        }
        true
    }

    fn write_in_job(
        &mut self,
        id: RequestId,
        acked: Option<RequestId>,
        command: Command,
        cost_ns: u64,
        fx: &mut Effects<'_>,
    ) -> Result<(), Refusal> {
        let origin = self.admit_change(fx)?;
        let claim = Claim { purpose: Purpose::Evaluations, bytes: command.encoded_len() };
        self.work.write = Some((id, command.clone()));
        self.attempt_change(Some(claim), cost_ns, fx, move |copy| {
            let value = unless_contended(copy.execute(|state| execute(&mut state.0, id, &command, origin)))?;
            Some(attaching(acked, value, move |adapter, executed, fx| {
                adapter.work.write = None;
                adapter.answer(id, acked.is_some(), executed, fx)
            }))
        });
        Ok(())
    }

    fn answer(
        &mut self,
        id: RequestId,
        needs_acks: bool,
        (value, changed): (Value, bool),
        fx: &mut Effects<'_>,
    ) {
        if changed && self.waits_for_sync {
            self.replies.require_sync(fx.output.last_lsn);
        }
        if changed && needs_acks {
            self.replies.answer_after_acks(id, value);
        } else {
            self.replies.answer(id, value, fx);
        }
    }

    fn read_in_job(
        &mut self,
        id: RequestId,
        command: Command,
        cost_ns: u64,
        fx: &mut Effects<'_>,
    ) -> Result<(), Refusal> {
        if self.work.reads.len() >= READS_MAX {
            return Err(Refusal::Overloaded);
        }
        let writer = self.host.protocol_mut().admit_command(fx.context)?;
        let store = self.store().clone();
        let wall_ms = fx.context.wall_ms;
        let prefixes = unlisted(&command, fx);
        let origin = origin(writer, wall_ms, self.settings(fx));
        let attempt = move || {
            let value = unless_contended(read(store.clone(), &command, origin, wall_ms))?;
            Some(without(value, prefixes.as_ref()))
        };
        let (job, overdue_ns) =
            submit(Some(Claim { purpose: Purpose::Reads, bytes: 0 }), cost_ns, fx, attempt);
        self.work.reads.insert(job, (id, overdue_ns));
        Ok(())
    }

    /// Runs `change` on the store and replicates its delta. Returns its result and whether it changed anything.
    pub(super) fn mutate<R>(
        &mut self,
        id: Option<RequestId>,
        fx: &mut Effects<'_>,
        change: impl FnOnce(&mut Store, Origin) -> (R, Delta),
    ) -> Result<(R, bool), Refusal> {
        let settings = self.settings(fx);
        let stamping = stamping_context(fx);
        self.host.with(fx, |protocol, context, sink| {
            protocol.execute(id, stamping, sink, |state, writer| {
                change(&mut state.0, origin(writer, context.wall_ms, settings))
            })
        })
    }

    /// Like [`GossipAdapter::mutate`], but gives the result to `then`.
    pub(super) fn mutate_in_job<R: Send + 'static>(
        &mut self,
        id: Option<RequestId>,
        cost_ns: u64,
        fx: &mut Effects<'_>,
        change: impl FnOnce(&mut Store, Origin) -> (R, Delta) + Send + 'static,
        then: impl FnOnce(&mut GossipAdapter, (R, bool), &mut Effects<'_>) + Send + 'static,
    ) -> Result<(), Refusal> {
        let origin = self.admit_change(fx)?;
        self.change_in_job(cost_ns, fx, move |copy| {
            attaching(id, copy.execute(|state| change(&mut state.0, origin)), then)
        });
        Ok(())
    }

    fn admit_change(&mut self, fx: &mut Effects<'_>) -> Result<Origin, Refusal> {
        let writer = self.host.protocol_mut().admit_command(stamping_context(fx))?;
        Ok(origin(writer, fx.context.wall_ms, self.settings(fx)))
    }

    /// Makes a change that no client waits for, here or in a job.
    pub(super) fn maintain_store<R: Send + 'static>(
        &mut self,
        cost_ns: u64,
        fx: &mut Effects<'_>,
        change: impl FnOnce(&mut Store, Origin) -> (R, Delta) + Send + 'static,
        then: fn(&mut GossipAdapter, (R, bool), &mut Effects<'_>),
    ) {
        // A refused change is tried again by a later timer.
        if !fx.shared.jobs.admit_inline(cost_ns) {
            _ = self.mutate_in_job(None, cost_ns, fx, change, then);
        } else if let Ok(result) = self.mutate(None, fx, change) {
            then(self, result, fx);
        }
    }

    pub(super) fn change_in_job(
        &mut self,
        cost_ns: u64,
        fx: &mut Effects<'_>,
        change: impl FnOnce(&mut Detached<GossipState>) -> Ending + Send + 'static,
    ) {
        let mut change = Some(change);
        self.attempt_change(None, cost_ns, fx, move |copy| change.take().map(|change| change(copy)));
    }

    fn attempt_change(
        &mut self,
        claim: Option<Claim>,
        cost_ns: u64,
        fx: &mut Effects<'_>,
        mut attempt: impl FnMut(&mut Detached<GossipState>) -> Option<Ending> + Send + 'static,
    ) {
        assert!(!self.work.is_changing(), "one job changes the store at a time");
        let mut copy = Some(self.host.protocol_mut().detach());
        self.work.change_began = fx.context;
        self.work.change = Some(submit(claim, cost_ns, fx, move || {
            let ending = attempt(copy.as_mut().expect("a job ends once"))?;
            Some((ending, copy.take()?))
        }));
    }

    /// Applies a message with a long delta in a job. Returns any other message. Many short deltas are bounded by the message's size.
    pub(super) fn apply_in_job(
        &mut self,
        from: NodeId,
        message: Message,
        fx: &mut Effects<'_>,
    ) -> Option<Message> {
        let Body::Deltas { stamp, deltas, answer } = &message.body else { return Some(message) };
        let cost_ns = deltas.iter().map(|delta| self.store().delta_cost_ns(delta)).max().unwrap_or(0);
        if !self.host.protocol().accepts(from, &message) || fx.shared.jobs.admit_inline(cost_ns) {
            return Some(message);
        }
        if !admit_to_disk::<Gossip<GossipState>>(&message, fx) {
            return None;
        }
        let header = (from, *stamp, *answer);
        let deltas = deltas.clone();
        self.change_in_job(cost_ns, fx, move |copy| {
            copy.apply(deltas);
            Box::new(move |adapter, copy, fx| {
                adapter.host.with(fx, |protocol, now, sink| protocol.attach_deltas(header, copy, now, sink))
            })
        });
        None
    }

    /// Takes the result of a job, or frees that of an earlier replica's.
    pub(super) fn finish_job(&mut self, job: JobId, output: Output, fx: &mut Effects<'_>) {
        if let Some((id, _)) = self.work.reads.remove(&job) {
            self.replies.answer(id, output.take(), fx);
        } else if let Some((_, overdue_ns)) = self.work.change.take_if(|(running, _)| *running == job) {
            let taken_ns = fx.context.now_ns.min(overdue_ns) - self.work.change_began.now_ns;
            self.host.protocol_mut().expect_acks_at(fx.context.now_ns + PEER_TIME_FACTOR * taken_ns);
            let (ending, copy): (Ending, Detached<GossipState>) = output.take();
            ending(self, copy, fx);
            self.drain(fx);
        } else {
            fx.shared.jobs.discard(output);
        }
    }
}
