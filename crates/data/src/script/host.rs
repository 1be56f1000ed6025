//! What `redis.call` does: checks a command and evaluates it on the partition.

use keypact_resp::{Arguments, ErrorReply, Value};

use super::drain::{DiskCredit, Drain};
use super::limits::{Budget, Capacity, Exceeded};
use super::overlap::{LogEnd, keeps_to_its_keys};
use super::segment::{SELECT_VERSION, Segment};
use super::source::ScriptFlags;
use super::wait::{WAIT_VERSION, wait};
use crate::account::meter::{self, Part};
use crate::acl::{DISK_FULL, DatabaseSet, Denial, DiskRule, Origin, Restrictions};
use crate::command::allowance::Tally;
use crate::command::context::{REPLY_COPIES, counted_bytes};
use crate::command::refusal;
use crate::command::revision::{HEADROOM_VERSION, REVISED_VERSION};
use crate::entry::script::Call;
use crate::entry::selecting::OTHER_PARTITION;
use crate::key_log::KeyLog;
use crate::usage::{Declared, ScriptUsage};
use crate::{Command, CommandId, Flags, Partition, Place, entry};

/// The first cluster version that admits scripts.
const SCRIPTS_VERSION: u32 = 2;

pub(super) const OUT_OF_MEMORY: ErrorReply =
    ErrorReply::fixed("OOM", "command not allowed when used memory > 'maxmemory'.");
const NOT_ALLOWED: ErrorReply = ErrorReply::fixed("ERR", "This Redis command is not allowed from script");
const NEEDS_UPGRADE: ErrorReply = ErrorReply::fixed(
    "UNSUPPORTED",
    "this command needs a later cluster version, which starts once every node is upgraded and connected",
);
const SELECT_NEEDS_UPGRADE: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "Script attempted to access another database, which it can once every node is upgraded; none of its writes were applied",
);
const UNFORESEEN_SELECT: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "Script attempted to access another database, for which its source must have the string 'SELECT'; none of its writes were applied",
);

/// The arguments that one batch keeps for `MONITOR`.
const MAX_TRACED_BYTES: usize = 4 << 20;
/// Beyond this many records of calls, equal ones are merged.
const MAX_CALLED: usize = 65_536;
/// The denials that one batch keeps for `ACL LOG`.
const MAX_DENIALS: usize = 32;

/// What scripts need to know about the node that evaluates them.
pub trait Environment {
    /// Whether everything that the command touches belongs to the partition.
    fn is_local(&self, command: &Command) -> bool;
    /// The partition's database.
    fn database(&self) -> u8;
    /// Whether commands that need more memory must be refused.
    fn is_out_of_memory(&self) -> bool;
    /// The reply to a `PUBLISH` or `SPUBLISH`, which is sent only after the script commits.
    fn receivers(&self, publish: &Command) -> usize;

    /// Checks that a script may send this `PUBLISH` or `SPUBLISH`.
    ///
    /// # Errors
    /// The error that `redis.call` raises.
    fn check_publish(&self, _publish: &Command) -> Result<(), ErrorReply> {
        Ok(())
    }

    /// The largest value that clients may send, which bounds a log entry.
    fn value_limits(&self) -> crate::Limits {
        crate::Limits::default()
    }

    /// Whether a script may make strings of over 16 MiB.
    #[doc(hidden)]
    fn allows_large_values(&self) -> bool {
        false
    }

    /// An injected bug: a transaction goes on after a full disk or `maxmemory` has refused one of its scripts.
    #[doc(hidden)]
    fn splits_transactions(&self) -> bool {
        false
    }

    /// What scripts may take of the reserve, while the node knows of a full disk.
    #[doc(hidden)]
    fn disk_credit(&self) -> Option<&DiskCredit> {
        None
    }

    /// Whether [`Called::command`] is wanted.
    fn is_monitored(&self) -> bool {
        false
    }

    /// Which time limit applies, and what happens to a script that exceeds it.
    fn attempt(&self) -> Attempt {
        Attempt::Only
    }

    /// The cluster version, which decides the commands that a script may run. By default, it may run all.
    #[doc(hidden)]
    fn cluster_version(&self) -> u32 {
        u32::MAX
    }

    /// Replaces the standard limits.
    #[doc(hidden)]
    fn capacity(&self) -> Option<Capacity> {
        None
    }

    /// The memory that a script's commands may take beyond the size of their arguments and their data.
    #[doc(hidden)]
    fn headroom_bytes(&self) -> usize {
        usize::MAX
    }

    /// The longest reply that the replicas should keep in case its request is resent.
    #[doc(hidden)]
    fn kept_reply_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Set if the batch follows entries that are not applied yet. [`Engine::can_overlap`](super::Engine::can_overlap) must hold for each
    /// of its requests, and the attempt must be the first.
    #[doc(hidden)]
    fn log_end(&self) -> Option<LogEnd> {
        None
    }

    /// Whether the batch's entry will be proposed as it is, so that the partition should keep the evaluated values for it.
    #[doc(hidden)]
    fn keeps_outcome(&self) -> bool {
        false
    }
}

/// A script that runs out of time leaves no trace, so it can run again where it may take longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Attempt {
    /// A script that runs out of time gets an error.
    Only,
    /// It gets no reply, and the batch ends before it.
    First,
    /// The longer time limit applies, and then the error.
    Second,
}

/// A command that a script ran.
#[derive(Debug)]
#[non_exhaustive]
pub struct Called {
    /// The command's id.
    pub id: CommandId,
    /// The database that the script had selected.
    pub database: u8,
    /// Whether the reply was an error.
    pub has_failed: bool,
    /// The whole command, while a client monitors the node.
    pub command: Option<Box<Command>>,
    /// How many more calls this record stands for. Only a script with tens of thousands of calls has such records.
    #[doc(hidden)]
    pub repeats: u32,
    /// For the traffic profile.
    #[doc(hidden)]
    pub usage: ScriptUsage,
}

/// The partition under evaluation, and what scripts have produced beside its writes.
pub(super) struct Host<'a> {
    pub(super) partition: &'a mut Partition,
    pub(super) environment: &'a dyn Environment,
    pub(super) budget: &'a Budget,
    pub(super) wall_ms: u64,
    pub(super) seed: u64,
    pub(super) messages: Vec<Command>,
    pub(super) called: Vec<Called>,
    pub(super) denials: Vec<(Origin, Denial)>,
    pub(super) reads: KeyLog,
    pub(super) traced_bytes: usize,
    /// Where the arguments of each command are gathered, until their size is known.
    pub(super) argument_buffer: Vec<u8>,
    /// Of the messages and replies.
    pub(super) output_bytes: usize,
    /// What the writes may grow to during the current request.
    pub(super) max_effects_bytes: usize,
    /// What the commands of the current request have used.
    pub(super) tally: Tally,
    /// The current script has called a command that writes or publishes, with or without effect.
    pub(super) has_called_write: bool,
    /// The current script has used data beyond its declared keys.
    pub(super) has_left_keys: bool,
    /// Why the current request must be discarded.
    pub(super) violation: Option<ErrorReply>,
    /// A full disk or `maxmemory` has refused one of its commands. As in Redis, a script can catch that.
    pub(super) refusal: Option<ErrorReply>,
    /// Set while a script runs that may leave the partition.
    pub(super) segment: Option<Box<Segment>>,
    /// Set while a script runs for which a disk is full.
    pub(super) drain: Option<Box<Drain>>,
}

/// The state of one running script.
pub(super) struct Caller<'a> {
    declared: Declared<'a>,
    restrictions: Option<Box<Restrictions>>,
    /// The selected database.
    pub(super) database: u8,
    /// The database whose data commands run in this partition.
    pub(super) partition_database: Option<u8>,
    may_write: bool,
    pub(super) may_grow: bool,
}

impl Caller<'_> {
    /// Has a full disk refuse each of the script's writes.
    pub(super) fn refuse_writes(&mut self) {
        self.restrictions.get_or_insert_default().disk_rule = DiskRule::Nothing;
    }
}

impl<'a> Host<'a> {
    pub(super) fn new(
        partition: &'a mut Partition,
        environment: &'a dyn Environment,
        budget: &'a Budget,
        wall_ms: u64,
        seed: u64,
    ) -> Host<'a> {
        Host {
            partition,
            environment,
            budget,
            wall_ms,
            seed,
            messages: Vec::new(),
            called: Vec::new(),
            denials: Vec::new(),
            reads: KeyLog::default(),
            traced_bytes: 0,
            argument_buffer: Vec::new(),
            output_bytes: 0,
            max_effects_bytes: 0,
            tally: Tally::default(),
            has_called_write: false,
            has_left_keys: false,
            violation: None,
            refusal: None,
            segment: None,
            drain: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.partition.effects_bytes() + self.output_bytes
    }

    /// Checks the limits after a command. A script is about to get its reply.
    #[inline]
    pub(super) fn check(&mut self, reply: &Value) -> mlua::Result<()> {
        let is_too_large = self.partition.effects_bytes() > self.max_effects_bytes;
        self.budget.check_size(if is_too_large { usize::MAX } else { self.bytes() })?;
        if self.budget.is_metered() { self.check_memory(counted_bytes(reply) as usize) } else { Ok(()) }
    }

    #[inline(never)]
    fn check_memory(&mut self, reply_bytes: usize) -> mlua::Result<()> {
        let output_bytes = REPLY_COPIES * self.output_bytes + self.tally.kept_bytes;
        // The reply replaces the command's arguments, until the interpreter has its copy.
        let fits = meter::hold(Part::Buffer, reply_bytes);
        if !fits || self.partition.evaluation().charge_output(output_bytes).is_err() {
            return Err(self.budget.exceed(Exceeded::Resources));
        }
        self.budget.follow_heap(reply_bytes + reply_bytes / 2)
    }

    /// Notes that a full disk or `maxmemory` refuses a command, and returns that error.
    #[cold]
    fn refuse(&mut self, error: ErrorReply) -> ErrorReply {
        self.refusal.insert(error).clone()
    }

    /// A script with flags is admitted or refused as a whole; one without is checked command by command.
    pub(super) fn admit<'c>(
        &mut self,
        flags: Option<ScriptFlags>,
        call: &'c Call<'_>,
    ) -> Result<Caller<'c>, ErrorReply> {
        let has_memory = !self.environment.is_out_of_memory();
        let (may_write, may_grow) = match flags {
            None => (!call.read_only, has_memory),
            Some(flags) if flags.no_writes() => (false, has_memory),
            Some(_) if call.read_only => {
                return Err(ErrorReply::err("Can not execute a script with write flag using *_ro command."));
            }
            Some(flags) if has_memory || flags.allows_oom() => (true, true),
            Some(_) => return Err(self.refuse(OUT_OF_MEMORY)),
        };
        let restrictions = (!call.user.is_empty()).then(|| Box::new(Restrictions::decode(call.user)));
        let must_drain = restrictions.as_ref().is_some_and(|it| it.disk_rule == DiskRule::Draining);
        self.drain = must_drain.then(|| Box::new(Drain::begin(self)));
        let declared = Declared::new(call.keys);
        let database = self.segment.as_ref().map_or_else(|| self.environment.database(), |it| it.selected);
        Ok(Caller {
            declared,
            restrictions,
            database,
            partition_database: Some(database),
            may_write,
            may_grow,
        })
    }

    #[inline]
    pub(super) fn call(
        &mut self,
        arguments: Option<Arguments>,
        resp3: bool,
        caller: &mut Caller<'_>,
    ) -> Result<Value, ErrorReply> {
        match self.segment {
            None => self.execute(arguments, resp3, caller),
            Some(_) => Ok(self.call_in_segment(arguments, resp3, caller)),
        }
    }

    /// Whether the command is refused while memory is full.
    pub(super) fn needs_memory(&self, command: &Command) -> bool {
        command.spec().flags.contains(Flags::DENYOOM)
            || self.partition.storage().exceeds_bookkeeping(command, self.wall_ms)
    }

    /// An error means that the command was refused before it ran.
    pub(super) fn execute(
        &mut self,
        arguments: Option<Arguments>,
        resp3: bool,
        caller: &mut Caller<'_>,
    ) -> Result<Value, ErrorReply> {
        let mut command = parse(arguments)?;
        command.set_resp3(resp3);
        let spec = command.spec();
        if spec.flags.contains(Flags::NOSCRIPT) {
            return Err(NOT_ALLOWED);
        }
        if let Some(restrictions) = &caller.restrictions {
            self.authorize(restrictions, caller.database, &command)?;
        }
        self.select_behaviour(&mut command)?;
        let is_write = spec.is_write() || spec.flags.contains(Flags::MAY_REPLICATE);
        self.has_called_write |= is_write;
        if is_write && !caller.may_write {
            return Err(ErrorReply::err("Write commands are not allowed from read-only scripts."));
        }
        if !caller.may_grow && self.needs_memory(&command) {
            return Err(self.refuse(OUT_OF_MEMORY));
        }
        // As in Redis, a script that has written is not stopped halfway for lack of memory.
        caller.may_grow |= spec.is_write();
        let is_traced = self.environment.is_monitored() && self.traced_bytes < MAX_TRACED_BYTES;
        let traced = is_traced.then(|| {
            self.traced_bytes += command.encoded_len();
            Box::new(command.clone())
        });
        let usage = ScriptUsage::of(&command, &mut caller.declared);
        if !self.admits_reach(&command, &usage) {
            return Ok(Value::Null);
        }
        let reply = match spec.place() {
            Place::Partition if caller.partition_database == Some(caller.database) => {
                if self.partition.changed_keys().is_enabled() && spec.flags.contains(Flags::READONLY) {
                    command.keys().for_each(|key| self.reads.record(key));
                }
                match self.drain {
                    None => self.evaluate(&command, false),
                    Some(_) => self.evaluate_in_drain(&command),
                }
            }
            Place::Partition if self.segment.is_some() => {
                self.suspend(&command, caller.database);
                return Ok(Value::Null);
            }
            Place::Partition => self.refuse_database(),
            Place::Node => self.answer(command, caller)?,
        };
        let has_failed = matches!(reply, Value::Error(_));
        self.record(Called {
            id: spec.id,
            database: caller.database,
            has_failed,
            command: traced,
            repeats: 0,
            usage,
        });
        Ok(reply)
    }

    /// Refuses a command for another database, in a script that the client's node has sent as an ordinary call.
    #[cold]
    fn refuse_database(&mut self) -> Value {
        let is_supported = self.environment.cluster_version() >= SELECT_VERSION;
        let error = if is_supported { UNFORESEEN_SELECT } else { SELECT_NEEDS_UPGRADE };
        self.violation.insert(error).clone().into()
    }

    /// Marks a command with the latest behaviour that all nodes support.
    #[inline]
    fn select_behaviour(&self, command: &mut Command) -> Result<(), ErrorReply> {
        // A new replica can lead before its node has a catalog, and so a cluster version.
        let version = self.environment.cluster_version().max(SCRIPTS_VERSION);
        if command.required_version() > version {
            return Err(NEEDS_UPGRADE);
        } else if version >= REVISED_VERSION {
            command.revise();
        } else {
            command.normalize();
        }
        if command.may_need_large_values() && self.environment.allows_large_values() {
            command.extend();
        }
        if command.is_changed_in_version_5() && version >= HEADROOM_VERSION {
            command.mark_version_5(Some(self.environment.headroom_bytes()));
        }
        Ok(())
    }

    /// Notes a command that uses more than the declared keys. Only those were compared with the unapplied entries, so if there are any,
    /// the caller's next check of the budget leaves the script for a second attempt.
    fn admits_reach(&mut self, command: &Command, usage: &ScriptUsage) -> bool {
        let leaves_keys = match command.spec().place() {
            Place::Partition => usage.undeclared.key || !keeps_to_its_keys(command),
            Place::Node => command.spec().name == "info",
        };
        self.has_left_keys |= leaves_keys;
        let must_wait = leaves_keys && self.environment.log_end().is_some();
        if must_wait {
            self.budget.exceed(Exceeded::Time);
        }
        !must_wait
    }

    fn record(&mut self, call: Called) {
        let is_equal = |other: &&mut Called| (other.id, other.has_failed) == (call.id, call.has_failed);
        match self.called.iter_mut().skip(MAX_CALLED).find(is_equal) {
            Some(other) => {
                other.repeats = other.repeats.saturating_add(1);
                other.usage.merge(&call.usage);
            }
            None => self.called.push(call),
        }
    }

    fn authorize(
        &mut self,
        restrictions: &Restrictions,
        database: u8,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        match restrictions.permissions.check_in(DatabaseSet::of(database), command, b"") {
            Ok(()) if restrictions.disk_rule == DiskRule::Nothing && command.spec().is_write() => {
                Err(self.refuse(DISK_FULL))
            }
            Ok(()) => Ok(()),
            Err(denial) => {
                let error = denial.script_error();
                if self.denials.len() < MAX_DENIALS {
                    self.denials.push((restrictions.origin, denial));
                }
                Err(error)
            }
        }
    }

    /// `redis.acl_check_cmd`: 1 if the caller may run the command.
    pub(super) fn check_permission(
        &self,
        arguments: Option<Arguments>,
        caller: &Caller<'_>,
    ) -> Result<Value, ErrorReply> {
        let command = parse(arguments)?;
        let database = DatabaseSet::of(caller.database);
        let allows = |it: &Restrictions| it.permissions.check_in(database, &command, b"").is_ok();
        Ok(Value::Integer(caller.restrictions.as_deref().is_none_or(allows).into()))
    }

    /// A transaction's command beside its scripts.
    pub(super) fn evaluate_queued(&mut self, command: &Command) -> Value {
        self.evaluate(command, true)
    }

    pub(super) fn evaluate(&mut self, command: &Command, is_queued: bool) -> Value {
        if self.budget.expect(|| self.partition.estimates().inline_cost_ns(command)).is_err() {
            // The caller's next check of the budget ends the request.
            return Value::Null;
        }
        // A transaction gives each partition its own part of `DBSIZE` or a flush, whereas a script would see only one.
        let is_part = is_queued && matches!(command.spec().name, "dbsize" | "flushdb" | "flushall");
        let is_local = is_part || self.environment.is_local(command);
        let mut run = |tally: &mut Tally| self.partition.evaluate_part(command, tally);
        let reply = is_local
            .then(|| if is_queued { run(&mut self.tally) } else { self.tally.for_call(command, run) });
        let Some(reply) = reply.filter(|reply| !entry::is_wrong_partition(reply)) else {
            return self.violation.insert(OTHER_PARTITION).clone().into();
        };
        if let Some(refusal) = refusal::find(command, &reply) {
            // The command may be half done, so the script must not continue.
            self.violation = Some(refusal);
            self.budget.exceed(Exceeded::Resources);
        }
        reply
    }

    fn answer(&mut self, command: Command, caller: &mut Caller<'_>) -> Result<Value, ErrorReply> {
        let number = |number: u64| Value::bulk(number.to_string());
        match (command.spec().name, command.argument(1)) {
            ("ping", None) => Ok(Value::Simple("PONG")),
            ("ping" | "echo", Some(_)) => Ok(Value::Bulk(command.arguments().slice(1))),
            ("time", _) => {
                Ok(Value::Array(vec![number(self.wall_ms / 1000), number(self.wall_ms % 1000 * 1000)]))
            }
            ("select", _) => {
                caller.database = command.selected_database()?;
                Ok(Value::ok())
            }
            ("info", _) => Ok(super::info::info(&command, self.partition, self.environment.database())),
            ("wait" | "waitaof", _) if self.environment.cluster_version() < WAIT_VERSION => {
                Err(NEEDS_UPGRADE)
            }
            ("wait" | "waitaof", _) => wait(&command),
            ("publish" | "spublish", _) => {
                self.environment.check_publish(&command)?;
                let receivers = self.environment.receivers(&command);
                self.output_bytes += command.encoded_len() + size_of::<Command>();
                self.messages.push(command);
                Ok(Value::Integer(receivers as i64))
            }
            _ => Err(NOT_ALLOWED),
        }
    }
}

fn parse(arguments: Option<Arguments>) -> Result<Command, ErrorReply> {
    let arguments =
        arguments.ok_or(ErrorReply::err("Lua redis lib command arguments must be strings or integers"))?;
    arguments
        .get(0)
        .ok_or(ErrorReply::err("Please specify at least one argument for this redis lib call"))?;
    Command::parse(arguments).map_err(|error| match error.message.starts_with("unknown") {
        true => ErrorReply::err("Unknown Redis command called from script"),
        false => ErrorReply::err("Wrong number of args calling Redis command from script"),
    })
}
