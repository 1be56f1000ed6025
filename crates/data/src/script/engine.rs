//! Evaluation of a batch of scripts, and of the writes queued between them.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use keypact_resp::{ErrorReply, Value, binary};

use super::host::{Attempt, Called, Environment, Host, OUT_OF_MEMORY};
use super::limits::{Allowance, Budget, Exceeded, KillSwitch, Limits};
use super::overlap::{self, Footprint, LogEnd};
use super::segment;
use super::source::Library;
use super::vm::Vm;
use crate::account::meter;
use crate::acl::{Denial, Origin};
use crate::command::refusal;
use crate::containment::{Panic, contain};
use crate::entry::script::{Call, Digest, Request, is_call, target};
use crate::entry::selecting::Redirect;
use crate::entry::{self, once};
use crate::key_log::KeyLog;
use crate::partition::evaluation::{Savepoint, evaluate_alone};
use crate::script::batch::{Batch, OPTIONAL_REPLY_BYTES};
use crate::{Command, Partition};

/// A batch takes no further request after this much time or output.
const BATCH_NS: u64 = 3_000_000;
const BATCH_BYTES: usize = 256 << 10;
const MALFORMED: ErrorReply = ErrorReply::fixed("ERR", "malformed script call");

/// The keys that the evaluation has used, if a further one may start before its entry is applied.
fn footprint_to_follow(partition: &Partition, streams: &Batch) -> Option<Footprint> {
    let may_be_followed =
        partition.effects_bytes() > 0 && !streams.has_skipped_reply && !partition.is_in_doubt();
    may_be_followed.then(|| Footprint::of(partition)).flatten()
}

/// How much the batch has written and published so far.
fn effects(host: &Host<'_>) -> (usize, usize) {
    (host.partition.effects_bytes(), host.messages.len())
}

/// Opens the evaluation of a batch, and returns its Unix time.
fn begin(partition: &mut Partition, environment: &dyn Environment, stamp_ms: u64, seed: u64) -> u64 {
    let end = environment.log_end();
    let stamp_ms = stamp_ms.max(partition.applied_stamp_ms()).max(end.map_or(0, |end| end.stamp_ms));
    partition.begin_evaluation(stamp_ms, seed);
    partition.evaluation().follow_version(environment.cluster_version());
    if environment.keeps_outcome() {
        partition.evaluation().keep_outcome();
    }
    if let Some(end) = end {
        assert!(
            environment.attempt() == Attempt::First,
            "a script that leaves its keys gets another attempt"
        );
        partition.evaluation().evaluate_after(end.index);
    }
    stamp_ms.saturating_sub(partition.clock_offset_ms())
}

/// Runs scripts. The interpreter is created on first use.
pub struct Engine {
    /// Only a cache: it is taken out while it runs, so a panic leaves `None`.
    vm: AssertUnwindSafe<Option<Box<Vm>>>,
    limits: Limits,
    budget: Arc<Budget>,
    /// That of the current request.
    allowance: Allowance,
    is_request_over_limit: bool,
    busy_ns: u64,
    /// When the interpreter last returned. It spares the batch a reading of the clock after each script.
    returned_ns: Option<u64>,
    /// These two describe the current batch, as in [`Evaluation`].
    has_timed_out: bool,
    has_exceeded_limit: bool,
}

/// The result of [`Engine::evaluate`]. It holds only once the entry is applied, or, without an entry, once a read
/// barrier has passed.
#[derive(Debug)]
#[non_exhaustive]
pub struct Evaluation {
    /// One for each request that was taken.
    pub replies: Vec<Value>,
    /// The writes, if there are any.
    pub entry: Option<Command>,
    /// With a [`Capacity`](crate::internal::Capacity): entries that must be logged directly before `entry`.
    #[doc(hidden)]
    pub parts: Vec<Command>,
    /// The keys that `entry` changes, if the next batch may be evaluated before it is applied.
    #[doc(hidden)]
    pub footprint: Option<Footprint>,
    /// The `PUBLISH` and `SPUBLISH` commands of the scripts.
    pub messages: Vec<Command>,
    /// For each request that has some of those, its place in the batch and their number.
    #[doc(hidden)]
    pub publishers: Vec<(usize, usize)>,
    /// The commands that the scripts ran.
    pub called: Vec<Called>,
    /// The commands that their users may not run.
    pub denials: Vec<(Origin, Denial)>,
    /// While the partition logs changed keys: the keys that the scripts read. The cause is the request's place in the batch.
    #[doc(hidden)]
    pub reads: KeyLog,
    /// Lines from `redis.log`, escaped.
    pub log: Vec<String>,
    /// Whether a script ran out of time, or is left for a second attempt for another reason.
    pub has_timed_out: bool,
    /// Whether a script exceeded that or any other limit.
    pub has_exceeded_limit: bool,
}

impl Engine {
    /// An engine without an interpreter yet.
    pub fn new(limits: Limits) -> Engine {
        Engine {
            vm: AssertUnwindSafe(None),
            limits,
            budget: Arc::new(Budget::new(&limits)),
            allowance: Allowance::standard(limits.time_ms()),
            is_request_over_limit: false,
            busy_ns: 0,
            returned_ns: None,
            has_timed_out: false,
            has_exceeded_limit: false,
        }
    }

    /// The time spent compiling and running since the last call of this method.
    pub fn take_busy_ns(&mut self) -> u64 {
        core::mem::take(&mut self.busy_ns)
    }

    /// Lets another thread stop the first request of the next [`Engine::evaluate`].
    #[doc(hidden)]
    pub fn arm(&mut self) -> KillSwitch {
        self.budget.arm();
        KillSwitch(Arc::clone(&self.budget))
    }

    /// Compiles a script.
    ///
    /// # Errors
    /// A bad `#!` line, a syntax error, or a source that is too long.
    pub fn load_script(&mut self, digest: &Digest, source: &[u8]) -> Result<(), ErrorReply> {
        self.allowance = Allowance::standard(self.limits.time_ms());
        self.limited(|vm| vm.load_script(digest, source))
    }

    /// Runs a library's top level and returns what it registers.
    ///
    /// # Errors
    /// As [`Engine::load_script`]; also if the library fails, exceeds a limit or registers nothing.
    pub fn load_library(&mut self, digest: &Digest, source: &[u8]) -> Result<Library, ErrorReply> {
        self.load_library_within(self.limits.time_ms(), digest, source)
    }

    /// [`Engine::load_library`] with a shorter time limit.
    #[doc(hidden)]
    pub fn load_library_within(
        &mut self,
        time_ms: u64,
        digest: &Digest,
        source: &[u8],
    ) -> Result<Library, ErrorReply> {
        self.allowance = Allowance::standard(time_ms.min(self.limits.time_ms()));
        self.limited(|vm| vm.load_library(digest, source)).map_err(|error| {
            match self.budget.has_timed_out() {
                true => ErrorReply::err(format!("FUNCTION LOAD timeout: {}", error.message)),
                false => error,
            }
        })
    }

    /// Evaluates the first request and as many more as fit a batch. Each sees the writes of those before it.
    /// The partition is unchanged afterwards, unless a bug has left it in doubt.
    pub fn evaluate(
        &mut self,
        partition: &mut Partition,
        environment: &dyn Environment,
        stamp_ms: u64,
        seed: u64,
        requests: &mut dyn Iterator<Item = &Command>,
    ) -> Evaluation {
        let wall_ms = begin(partition, environment, stamp_ms, seed);
        let budget = Arc::clone(&self.budget);
        let mut host = Host::new(partition, environment, &budget, wall_ms, seed);
        (self.has_timed_out, self.has_exceeded_limit) = (false, false);
        self.returned_ns = None;
        let ends_ns = self.budget.now_ns() + BATCH_NS;
        let (mut replies, mut optional_records) = (Vec::new(), Vec::new());
        let mut streams = Batch::new(environment.kept_reply_bytes_max());
        let mut publishers = Vec::new();
        let entry_limit = environment.value_limits().max_entry_bytes();
        for request in requests {
            self.allowance = Allowance::of(&self.limits, environment, replies.is_empty());
            host.reads.cause = Some(replies.len() as u64);
            let max_bytes = if replies.is_empty() { usize::MAX } else { entry_limit };
            if let Some(reply) = streams.begin(host.partition, request, &replies) {
                replies.push(reply);
                continue;
            }
            if host.partition.store.has_feed() {
                host.partition.evaluation().separate_transactions();
            }
            let before = effects(&host);
            let Some(reply) = self.run_if_fits(request, max_bytes, &mut host, &mut optional_records) else {
                meter::clear_shortage();
                break;
            };
            if host.messages.len() > before.1 {
                publishers.push((replies.len(), host.messages.len() - before.1));
            }
            replies.push(reply);
            let has_written = effects(&host) != before;
            streams.end(host.partition, request, has_written, &replies);
            if self.is_batch_over(&host, ends_ns) {
                break;
            }
        }
        streams.finish(host.partition, &replies);
        add_optional_records(host.partition, &optional_records, entry_limit);
        let footprint = footprint_to_follow(host.partition, &streams);
        let log = self.vm.as_deref().map(Vm::take_log).unwrap_or_default();
        let part_bytes = environment.capacity().map_or(usize::MAX, |capacity| capacity.part_bytes);
        let (parts, entry) = host.partition.end_evaluation_in_parts(part_bytes);
        self.free_garbage();
        Evaluation {
            replies,
            entry,
            parts,
            footprint,
            messages: host.messages,
            publishers,
            called: host.called,
            denials: host.denials,
            reads: host.reads,
            log,
            has_timed_out: self.has_timed_out,
            has_exceeded_limit: self.has_exceeded_limit,
        }
    }

    /// Frees what a batch has left in the interpreter. A brief attempt has no time for that.
    fn free_garbage(&mut self) {
        if !self.allowance.is_brief() || meter::is_running() {
            self.vm.take_if(|vm| vm.is_full());
            self.vm.iter_mut().for_each(|vm| vm.shrink());
        }
    }

    /// Whether the batch takes no further request, after one that has got its reply.
    #[inline]
    fn is_batch_over(&mut self, host: &Host<'_>, ends_ns: u64) -> bool {
        let now_ns = self.returned_ns.take().unwrap_or_else(|| self.budget.now_ns());
        host.bytes() >= BATCH_BYTES
            || now_ns >= ends_ns
            || host.partition.is_in_doubt()
            || (!self.allowance.is_brief() && meter::shortage().is_some())
    }

    /// Evaluates a request. Returns `None`, and leaves no trace of it, if the batch's writes would exceed `max_bytes`
    /// or if it needs a second attempt.
    fn run_if_fits(
        &mut self,
        request: &Command,
        max_bytes: usize,
        host: &mut Host<'_>,
        optional_records: &mut Vec<Command>,
    ) -> Option<Value> {
        // The partition itself refuses a call whose declared keys have moved away.
        if !is_call(request) || !host.partition.store.scope.serves(request) {
            self.budget.disarm();
            let fits = host.partition.effects_bytes() + request.encoded_len() <= max_bytes;
            let is_long = !self.allowance.admits(|| host.partition.estimates().inline_cost_ns(request));
            let reply = (fits && !is_long).then(|| evaluate_alone(host.partition, request));
            let is_postponed = self.allowance.postpones && reply.as_ref().is_some_and(refusal::is_refusal);
            self.has_timed_out |= is_long || is_postponed;
            return reply.filter(|_| !is_postponed);
        }
        let (savepoint, records) = (host.partition.savepoint(), optional_records.len());
        let (messages, called, denials) = (host.messages.len(), host.called.len(), host.denials.len());
        let reply =
            contain(|| self.run(request, savepoint, host, optional_records)).unwrap_or_else(|panic| {
                host.partition.roll_back_to(savepoint);
                host.messages.truncate(messages);
                Value::Error(panic.into())
            });
        self.budget.disarm();
        // A second attempt would meet the same bug, and cost another reload.
        let is_final = host.partition.is_in_doubt() && reply == Value::Error(Panic::REPLY);
        let is_postponed =
            core::mem::take(&mut self.is_request_over_limit) && self.allowance.postpones && !is_final;
        self.has_timed_out |= is_postponed;
        if host.partition.effects_bytes() <= max_bytes && !is_postponed {
            if Redirect::is_in(&reply) {
                // The request will run again elsewhere, and its commands count there.
                host.called.truncate(called);
                host.denials.truncate(denials);
            }
            return Some(reply);
        }
        host.partition.roll_back_to(savepoint);
        host.messages.truncate(messages);
        host.called.truncate(called);
        host.denials.truncate(denials);
        optional_records.truncate(records);
        None
    }

    /// Runs a call, unless its token is known. A forwarded script that only reads is recorded only if the batch needs
    /// an entry anyway.
    fn run(
        &mut self,
        request: &Command,
        savepoint: Savepoint,
        host: &mut Host<'_>,
        optional_records: &mut Vec<Command>,
    ) -> Value {
        let Some((token, call)) = once::unwrap(request) else {
            return self.atomically(request, savepoint, host).unwrap_or_else(Value::Error);
        };
        if let Some(reply) = once::check(&host.partition.evaluation_view(), &token) {
            return reply;
        }
        let before = effects(host);
        let reply = match self.atomically(&call, savepoint, host) {
            Ok(reply) => reply,
            Err(discarded) => return discarded.into(),
        };
        let has_written = effects(host) != before;
        let is_required = has_written || !token.is_first_send();
        if once::is_final(&call, &reply, has_written)
            && (is_required || binary::size(&reply) <= OPTIONAL_REPLY_BYTES)
        {
            let is_staged =
                host.environment.capacity().is_some_and(|capacity| capacity.part_bytes < usize::MAX);
            let used_bytes = if is_staged { 0 } else { host.partition.effects_bytes() };
            let available_bytes =
                host.environment.value_limits().max_entry_bytes().saturating_sub(used_bytes);
            let record = once::record_call(available_bytes, &token, &call, &reply);
            if is_required { drop(host.partition.evaluate(&record)) } else { optional_records.push(record) }
        }
        reply
    }

    /// Whether the request is a compiled call that will probably need no entry: it is declared read-only, or has only read so far.
    #[doc(hidden)]
    pub fn expects_no_writes(&self, request: &Command) -> bool {
        match once::unwrap(request) {
            Some((token, call)) => token.is_first_send() && self.expects_no_writes(&call),
            // Its reply, or the reads that it carries, must be logged.
            None if request.reads().is_some() || once::is_resend(request) => false,
            None => {
                self.vm.as_ref().zip(target(request)).is_some_and(|(vm, (digest, function, is_read_only))| {
                    vm.expects_no_writes(digest, function, is_read_only)
                })
            }
        }
    }

    /// Whether the request may be evaluated before the batches up to `end` are applied, which have these `footprints`.
    ///
    /// Transactions, watches and tokens never may, because they use state that has no footprint.
    #[doc(hidden)]
    pub fn can_overlap(
        &self,
        request: &Command,
        partition: &Partition,
        end: LogEnd,
        footprints: &[&Footprint],
    ) -> bool {
        let has_known_keys = match target(request) {
            Some((digest, function, _)) => {
                self.vm.as_ref().is_some_and(|vm| vm.has_kept_to_keys(digest, function))
            }
            None => overlap::keeps_to_its_keys(request),
        };
        has_known_keys && overlap::is_unaffected(request, partition, end, footprints)
    }

    /// The length of the sources that evaluating this request would have to compile.
    pub fn uncompiled_bytes(&self, request: &Command) -> usize {
        if let Some((_, call)) = once::unwrap(request) {
            return self.uncompiled_bytes(&call);
        }
        let is_compiled =
            |digest| self.vm.as_ref().is_some_and(|vm| !vm.is_full() && vm.has_compiled(digest));
        match is_call(request).then(|| Request::parse(request)).flatten() {
            Some(Request::Call(call)) if !is_compiled(call.digest) => call.source.len(),
            Some(Request::Transaction { commands, .. }) => {
                commands.iter().map(|part| self.uncompiled_bytes(part)).sum()
            }
            _ => 0,
        }
    }

    /// An error in a script keeps its earlier writes, as in Redis. Exceeding a limit or leaving the partition
    /// discards the whole request, which began at `savepoint`.
    fn atomically(
        &mut self,
        request: &Command,
        savepoint: Savepoint,
        host: &mut Host<'_>,
    ) -> Result<Value, ErrorReply> {
        let messages = host.messages.len();
        let (earlier_bytes, write_bytes) = (host.partition.effects_bytes(), self.allowance.write_bytes);
        host.max_effects_bytes = earlier_bytes.saturating_add(write_bytes);
        host.tally = Default::default();
        host.refusal = None;
        let result = self.limited(|vm| match Request::parse(request) {
            Some(Request::Call(call)) => run_script(vm, host, &call),
            Some(Request::Transaction { watch, commands }) => run_transaction(vm, host, watch, &commands),
            None => segment::run(vm, host, request, run_script),
        });
        let too_large = (host.partition.effects_bytes() > host.max_effects_bytes).then(|| {
            let limit = format!("write limit of {} KiB", write_bytes >> 10);
            ErrorReply::err(format!("Script exceeded the {limit}; none of its writes were applied"))
        });
        self.is_request_over_limit =
            too_large.is_some() || (result.is_err() && self.budget.failure().is_some());
        self.has_exceeded_limit |= self.is_request_over_limit;
        let violation = host.violation.take();
        self.budget.disarm().or(violation).or(too_large).map_or(result, Err).inspect_err(|_| {
            host.partition.roll_back_to(savepoint);
            host.messages.truncate(messages);
            // A panic has skipped its end.
            host.segment = None;
        })
    }

    /// An interpreter that was stopped at a limit is dropped, which frees what the script allocated. A brief attempt has allocated little.
    fn limited<T>(&mut self, work: impl FnOnce(&mut Vm) -> Result<T, ErrorReply>) -> Result<T, ErrorReply> {
        let is_brief = self.allowance.is_brief();
        let is_full = self.vm.as_ref().is_some_and(|vm| vm.is_full());
        if is_brief && is_full {
            // Freeing it takes too long.
            self.budget.restart(&self.allowance, 0, 0);
            self.budget.exceed(Exceeded::Memory);
            return Err(self.budget.failure().expect("a limit was just exceeded"));
        }
        let mut vm = match self.vm.take().filter(|_| !is_full) {
            Some(vm) => vm,
            None => Box::new(
                Vm::new(&self.budget)
                    .map_err(|error| ErrorReply::err(format!("cannot start Lua: {error}")))?,
            ),
        };
        let started_ns = self.budget.now_ns();
        vm.restart(&self.allowance, started_ns);
        // After a panic, the interpreter is dropped, and the error makes the caller undo the script's writes.
        let result = contain(|| work(&mut vm));
        if self.budget.is_metered() {
            self.budget.end_metering();
        }
        let result = result?;
        let returned_ns = self.budget.now_ns();
        self.returned_ns = Some(returned_ns);
        self.busy_ns += returned_ns.saturating_sub(started_ns);
        let Some(failure) = self.budget.failure() else {
            *self.vm = Some(vm);
            return result;
        };
        self.has_timed_out |= self.budget.has_timed_out();
        *self.vm = is_brief.then_some(vm);
        Err(failure)
    }
}

/// A script that a refusal has ended sends none of its messages.
#[inline]
fn run_script(vm: &mut Vm, host: &mut Host<'_>, call: &Call<'_>) -> Result<Value, ErrorReply> {
    match (vm.call(call, host)?, &host.refusal) {
        (Value::Error(error), Some(refusal)) if error.code == refusal.code => Err(error),
        (reply, _) => Ok(reply),
    }
}

/// A refusal for resources discards the whole transaction, even if a script has caught it.
fn run_transaction(
    vm: &mut Vm,
    host: &mut Host<'_>,
    watch: Option<u128>,
    commands: &[Command],
) -> Result<Value, ErrorReply> {
    match watch.map(|id| host.partition.evaluate(&entry::batch(Some(id), &[]))) {
        Some(Value::NullArray) => return Ok(Value::NullArray),
        Some(Value::Error(error)) if refusal::is_for_resources(&error) => {
            host.budget.exceed(Exceeded::Resources);
            return Err(error);
        }
        _ => {}
    }
    if host.environment.is_out_of_memory() && commands.iter().any(|command| host.needs_memory(command)) {
        return Err(OUT_OF_MEMORY);
    }
    let mut replies = Vec::with_capacity(commands.len());
    let mut sources = BTreeMap::new();
    for command in commands {
        replies.push(if is_call(command) {
            match Request::parse(command) {
                Some(Request::Call(call)) => {
                    let source = *sources.entry(call.digest).or_insert(call.source);
                    vm.call(&Call { source, ..call }, host).unwrap_or_else(Value::Error)
                }
                Some(Request::Transaction { .. }) => return Err(MALFORMED),
                None => run_queued_segment(vm, host, command)?,
            }
        } else {
            host.evaluate_queued(command)
        });
        if let Some(refusal) = host.refusal.take().filter(|_| !host.environment.splits_transactions()) {
            return Err(refusal);
        }
        if host.check(&Value::Null).is_err() {
            break;
        }
    }
    Ok(Value::Array(replies))
}

/// An error ends the transaction at once, because its later commands would not see what the script does elsewhere.
#[cold]
fn run_queued_segment(vm: &mut Vm, host: &mut Host<'_>, command: &Command) -> Result<Value, ErrorReply> {
    let result = segment::run(vm, host, command, |vm, host, call| vm.call(call, host));
    match &host.violation {
        Some(violation) => Err(violation.clone()),
        None => Ok(result.unwrap_or_else(Value::Error)),
    }
}

/// Adds the records that still fit, if the batch needs an entry anyway.
fn add_optional_records(partition: &mut Partition, records: &[Command], entry_limit: usize) {
    if partition.effects_bytes() == 0 {
        return;
    }
    for record in records {
        if partition.effects_bytes() + record.encoded_len() <= entry_limit {
            drop(evaluate_alone(partition, record));
        }
    }
}
