//! Command execution in a gossip keyspace.

pub(crate) mod collections;
pub(crate) mod keys;
pub(crate) mod pops;
pub(crate) mod reasons;
pub(crate) mod rule;
pub(crate) mod scratch;

use std::borrow::Cow;

use keypact_resp::{ErrorReply, Value};

use super::edit::{Edit, TOO_LARGE, TOO_MANY_REMOVALS};
use super::item::{Cell, Deadline, Section};
use super::ranking::Ranking;
use super::{Delta, Origin, Store};
use crate::account::meter::{self, Part};
use crate::arguments::{SYNTAX, WRONG_TYPE};
use crate::command::context::{REPLY_COPIES, counted_bytes};
use crate::command::refusal;
use crate::store::eviction::accessed;
use crate::{Command, EvictionPolicy, entry};
pub use keys::KeyListing;
pub use rule::support;

pub(crate) type Reply = Result<Value, ErrorReply>;

/// The most bytes that one command or transaction may copy out of the store.
const READ_BYTES_MAX: usize = 512 << 20;
const READS_TOO_MUCH: ErrorReply = ErrorReply::fixed("ERR", "the command would read more than 512 MiB");

/// What a command or transaction has copied out of the store.
#[derive(Default)]
struct Usage {
    read_bytes: std::cell::Cell<usize>,
    /// The part that is still in memory.
    held_bytes: std::cell::Cell<usize>,
}

/// One command being executed.
pub(crate) struct Call<'a, 's> {
    pub(crate) edit: &'a mut Edit<'s>,
    pub(crate) command: &'a Command,
    usage: &'a Usage,
}

impl<'a> Call<'a, '_> {
    pub(crate) fn argument(&self, index: usize) -> &'a [u8] {
        self.command.argument(index).expect("the arity was checked")
    }

    pub(crate) fn arguments(&self, from: usize) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.command.arguments().iter().skip(from)
    }

    pub(crate) fn pairs(
        &self,
        from: usize,
    ) -> Result<impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a>, ErrorReply> {
        if !(self.command.arguments().len() - from).is_multiple_of(2) {
            return Err(ErrorReply::err(format!("wrong number of arguments for '{}' command", self.name())));
        }
        Ok(self.arguments(from).zip(self.arguments(from + 1)).step_by(2))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.command.spec().name
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.edit.origin.now_ms
    }

    /// The deadline to store for a time that was counted from now. A time to live of zero or less has passed by any clock.
    pub(crate) fn relative_deadline(&self, at_ms: u64) -> u64 {
        let Some(ttl_ms @ 1..) = at_ms.checked_sub(self.now_ms()) else { return at_ms };
        let settings = self.edit.origin.settings;
        let provisional =
            settings.stopwatch.and_then(|reading| super::stopwatches::deadline_after(reading, ttl_ms));
        provisional.unwrap_or(at_ms.saturating_add(settings.clock_lag_ms).min(i64::MAX.unsigned_abs()))
    }

    /// The first argument, if it is absent or has this type.
    pub(crate) fn typed_key(&self, section: Section) -> Result<&'a [u8], ErrorReply> {
        self.has(self.argument(1), section).map(|_| self.argument(1))
    }

    /// Whether the key exists; an error if it has another type.
    pub(crate) fn has(&self, key: &[u8], section: Section) -> Result<bool, ErrorReply> {
        self.edit
            .items()
            .kind(key)
            .map_or(Ok(false), |kind| if kind == section { Ok(true) } else { Err(WRONG_TYPE) })
    }

    /// The list or sorted set in the first argument.
    pub(crate) fn ranking(&self, section: Section) -> Result<Ranking<'_>, ErrorReply> {
        Ok(self.edit.items().ranking(self.typed_key(section)?, section))
    }

    /// Notes memory for an element of the reply. A write must call this before it changes anything.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), ErrorReply> {
        self.charge_copies(bytes, REPLY_COPIES)
    }

    /// The same for an element that will be in memory this many times.
    fn charge_copies(&self, bytes: usize, copies: usize) -> Result<(), ErrorReply> {
        let Usage { read_bytes, held_bytes } = self.usage;
        let bytes = bytes.saturating_add(size_of::<Value>());
        read_bytes.update(|earlier| earlier.saturating_add(bytes));
        held_bytes.update(|earlier| earlier.saturating_add(bytes.saturating_mul(copies)));
        if read_bytes.get() > READ_BYTES_MAX {
            return Err(READS_TOO_MUCH);
        }
        if held_bytes.get() > self.edit.origin.held_bytes_max || !meter::hold(Part::Buffer, held_bytes.get())
        {
            return Err(refusal::TOO_LARGE);
        }
        Ok(())
    }

    pub(crate) fn bulk<'t>(&self, text: impl Into<Cow<'t, [u8]>>) -> Reply {
        let text = text.into();
        self.charge(text.len())?;
        Ok(Value::bulk(text.into_owned()))
    }

    pub(crate) fn value(&self, cell: Cell<'_>) -> Reply {
        self.edit.items().value(cell).map_or(Ok(Value::Null), |text| self.bulk(text))
    }

    pub(crate) fn random_below(&mut self, bound: usize) -> usize {
        let seed = &mut self.edit.origin.seed;
        *seed = xxhash_rust::xxh3::xxh3_64(&seed.to_le_bytes());
        ((u128::from(*seed) * bound as u128) >> 64) as usize
    }
}

pub(crate) fn count(number: usize) -> Reply {
    Ok(Value::Integer(number as i64))
}

pub(crate) fn unsupported(what: &str, reason: &str) -> ErrorReply {
    ErrorReply::new(
        "UNSUPPORTED",
        format!("{} is not available in a gossip keyspace. {reason}", what.to_uppercase()),
    )
}

impl Store {
    /// Executes a command, or a batch from [`entry::batch`], and returns the reply and the delta for the other replicas.
    ///
    /// A read returns an empty delta. Commands that [`support`] rejects get `-UNSUPPORTED`.
    pub fn execute(&mut self, command: &Command, origin: Origin) -> (Value, Delta) {
        let mut edit = Edit::new(self, origin);
        let reply = run(&mut Call { edit: &mut edit, command, usage: &Usage::default() });
        (reply.unwrap_or_else(Value::Error), edit.finish())
    }
}

/// Each step of an edit changes the store and the delta alike, so the replicas still converge if a command panics between two steps.
fn run(call: &mut Call<'_, '_>) -> Reply {
    let bytes_before = call.edit.delta_bytes();
    let result = crate::containment::contain(|| run_and_record_access(call));
    call.edit.end_hiding().and(result).unwrap_or_else(|panic| {
        if call.edit.delta_bytes() == bytes_before {
            return Err(panic.into());
        }
        Err(keypact_resp::ErrorReply::fixed(
            "UNCERTAIN",
            "the command met a bug in Keypact, which the node has logged; a part of it may have been applied",
        ))
    })
}

fn run_and_record_access(call: &mut Call<'_, '_>) -> Reply {
    let (command, policy, now_ms) = (call.command, call.edit.origin.settings.eviction, call.now_ms());
    if policy == EvictionPolicy::NoEviction
        || (command.last_mark && !command.spec().is_write())
        || command.spec().family() == crate::Family::Internal
        || !command.spec().is_access
    {
        return dispatch(call);
    }
    // The command may replace the item that holds a key's history.
    let before: smallvec::SmallVec<[_; 2]> = command
        .keys()
        .map(|key| policy.is_lfu().then(|| call.edit.items().access(key, policy, now_ms)).flatten())
        .collect();
    let reply = dispatch(call);
    for (key, before) in command.keys().zip(before) {
        let access = accessed(before, policy, now_ms, |odds| call.random_below(odds));
        call.edit.items().set_access(key, access);
    }
    reply
}

fn dispatch(call: &mut Call<'_, '_>) -> Reply {
    let spec = call.command.spec();
    let handler = rule::admit(spec, call.edit.origin.settings)?;
    let has_expired = |key| call.edit.items().passed_deadline(key, call.now_ms()).is_some();
    if spec.family() == crate::Family::Internal || !call.command.keys().any(has_expired) {
        return handler(call);
    }
    if call.edit.hides_large_value_and_nothing_else(call.command.keys(), call.now_ms())
        && let Some(reply) = try_as_miss(call, handler)
    {
        return reply;
    }
    if spec.is_write() {
        call.edit.check_deletion(call.command.keys().filter(|key| has_expired(key)))?;
        for_each_expired(call, Edit::hide);
        return handler(call);
    }
    // Another replica may have extended the deadline, so a read hides expired values without deleting them.
    let mut copy = call.edit.store().clone();
    let mut edit = Edit::new(&mut copy, call.edit.origin);
    let mut call = Call { edit: &mut edit, command: call.command, usage: call.usage };
    for_each_expired(&mut call, Edit::expire);
    handler(&mut call)
}

/// Runs a command whose keys all look missing on an empty store, which spares the hiding of their values. Returns `None` if it writes.
fn try_as_miss(call: &Call<'_, '_>, handler: fn(&mut Call<'_, '_>) -> Reply) -> Option<Reply> {
    let mut empty = Store::default();
    let mut edit = Edit::new(&mut empty, call.edit.origin);
    let reply = handler(&mut Call { edit: &mut edit, command: call.command, usage: call.usage });
    edit.has_written_nothing().then_some(reply)
}

fn for_each_expired<'s>(call: &mut Call<'_, 's>, remove: fn(&mut Edit<'s>, &[u8], &Deadline)) {
    for key in call.command.keys() {
        if let Some(deadline) = call.edit.items().passed_deadline(key, call.now_ms()) {
            remove(call.edit, key, &deadline);
        }
    }
}

/// `EXEC`. All writes share one delta, so every replica sees all of them or none. If a command meets a limit, the whole
/// transaction is refused.
pub(crate) fn batch(call: &mut Call<'_, '_>) -> Reply {
    let (watch, commands) = entry::unpack_batch(call.command).ok_or(SYNTAX)?;
    if watch.is_some() {
        return Err(unsupported("watch", reasons::CONDITIONAL));
    }
    for command in &commands {
        rule::admit(command.spec(), call.edit.origin.settings)?;
    }
    let has_write = commands.iter().any(|command| command.spec().is_write());
    let savepoint = has_write.then(|| call.edit.savepoint());
    let replies: Result<Vec<Value>, ErrorReply> =
        commands.iter().map(|command| run_queued(call, command)).collect();
    if let Some(savepoint) = savepoint.filter(|_| replies.is_err()) {
        call.edit.roll_back(savepoint);
    }
    replies.map(Value::Array)
}

/// Runs one command of a transaction. It fails only if the whole transaction must be refused.
fn run_queued(call: &mut Call<'_, '_>, command: &Command) -> Reply {
    let earlier_bytes = call.usage.held_bytes.get();
    let reply = match run(&mut Call { edit: call.edit, command, usage: call.usage }) {
        Err(error) | Ok(Value::Error(error)) if is_for_resources(&error) => return Err(error),
        reply => reply.unwrap_or_else(Value::Error),
    };
    // Of the command's copies, only its reply remains.
    call.usage.held_bytes.set(earlier_bytes.saturating_add(REPLY_COPIES * counted_bytes(&reply) as usize));
    let fits = call.usage.held_bytes.get() <= call.edit.origin.held_bytes_max
        && meter::hold(Part::Buffer, call.usage.held_bytes.get())
        && meter::hold(Part::Growth, call.edit.delta_bytes());
    if fits { Ok(reply) } else { Err(refusal::TOO_LARGE) }
}

/// Whether an error stems from a limit that a transaction's commands share.
fn is_for_resources(error: &ErrorReply) -> bool {
    refusal::is_for_resources(error) || [TOO_LARGE, TOO_MANY_REMOVALS, READS_TOO_MUCH].contains(error)
}
