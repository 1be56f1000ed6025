//! What `redis.call` does: checks a command and evaluates it on the partition.

use keypact_resp::{Arguments, ErrorReply, Value};

use super::source::ScriptFlags;
use crate::{Command, Flags, Partition, Place, blocking, entry, table};

pub(super) const OUT_OF_MEMORY: ErrorReply =
    ErrorReply::fixed("OOM", "command not allowed when used memory > 'maxmemory'.");
const NOT_ALLOWED: ErrorReply = ErrorReply::fixed("ERR", "This Redis command is not allowed from script");
const OTHER_PARTITION: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "Script attempted to access keys outside its partition; none of its writes were applied",
);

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
}

/// The partition under evaluation, and what scripts have produced beside its writes.
pub(super) struct Host<'a> {
    pub(super) partition: &'a mut Partition,
    pub(super) environment: &'a dyn Environment,
    pub(super) wall_ms: u64,
    pub(super) seed: u64,
    pub(super) messages: Vec<Command>,
    /// Of the messages and replies.
    pub(super) output_bytes: usize,
    /// Why the current request must be discarded.
    pub(super) violation: Option<ErrorReply>,
}

/// What one script may do.
pub(super) struct Permissions {
    writes: bool,
    growth: bool,
}

impl Host<'_> {
    pub(super) fn bytes(&self) -> usize {
        self.partition.effects_bytes() + self.output_bytes
    }

    /// A script with flags is admitted or refused as a whole; one without is checked command by command.
    pub(super) fn admit(
        &self,
        flags: Option<ScriptFlags>,
        read_only: bool,
    ) -> Result<Permissions, ErrorReply> {
        let growth = !self.environment.is_out_of_memory();
        match flags {
            None => Ok(Permissions { writes: !read_only, growth }),
            Some(flags) if flags.no_writes() => Ok(Permissions { writes: false, growth }),
            Some(_) if read_only => {
                Err(ErrorReply::err("Can not execute a script with write flag using *_ro command."))
            }
            Some(flags) if growth || flags.allows_oom() => Ok(Permissions { writes: true, growth: true }),
            Some(_) => Err(OUT_OF_MEMORY),
        }
    }

    pub(super) fn call(
        &mut self,
        arguments: Option<Arguments>,
        resp3: bool,
        may: &mut Permissions,
    ) -> Result<Value, ErrorReply> {
        let mut command = parse(arguments)?;
        command.set_resp3(resp3);
        let spec = command.spec();
        if spec.flags.contains(Flags::NOSCRIPT) {
            return Err(NOT_ALLOWED);
        }
        if spec.name.starts_with("xread") && blocking::timeout_ms(&command)?.is_some() {
            return Err(ErrorReply::err(format!(
                "{} command is not allowed with BLOCK option from scripts",
                spec.name
            )));
        }
        if !may.writes && (spec.is_write() || spec.flags.contains(Flags::MAY_REPLICATE)) {
            return Err(ErrorReply::err("Write commands are not allowed from read-only scripts."));
        }
        if !may.growth && spec.flags.contains(Flags::DENYOOM) {
            return Err(OUT_OF_MEMORY);
        }
        // As in Redis, a script that has written is not stopped halfway for lack of memory.
        may.growth |= spec.is_write();
        match spec.place() {
            Place::Partition => Ok(self.evaluate(&command)),
            Place::Node => self.answer(command),
        }
    }

    pub(super) fn evaluate(&mut self, command: &Command) -> Value {
        let reply = self.environment.is_local(command).then(|| self.partition.evaluate(command));
        reply.filter(|reply| !entry::is_wrong_partition(reply)).unwrap_or_else(|| {
            self.violation = Some(OTHER_PARTITION);
            OTHER_PARTITION.into()
        })
    }

    fn answer(&mut self, command: Command) -> Result<Value, ErrorReply> {
        let number = |number: u64| Value::bulk(number.to_string());
        match (command.spec().name, command.argument(1)) {
            ("ping", None) => Ok(Value::Simple("PONG")),
            ("ping" | "echo", Some(_)) => Ok(Value::Bulk(command.arguments().slice(1))),
            ("time", _) => {
                Ok(Value::Array(vec![number(self.wall_ms / 1000), number(self.wall_ms % 1000 * 1000)]))
            }
            ("select", Some(index)) if index == self.environment.database().to_string().as_bytes() => {
                Ok(Value::ok())
            }
            ("select", _) => Err(ErrorReply::err("a script cannot select another database")),
            ("publish" | "spublish", _) => {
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
    let name = arguments
        .get(0)
        .ok_or(ErrorReply::err("Please specify at least one argument for this redis lib call"))?;
    table::find(name).ok_or(ErrorReply::err("Unknown Redis command called from script"))?;
    Command::parse(arguments)
        .map_err(|_| ErrorReply::err("Wrong number of args calling Redis command from script"))
}
