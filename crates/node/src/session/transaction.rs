//! `MULTI` and `EXEC`. The data commands and scripts become one log entry. Commands that the node answers, such
//! as `PUBLISH`, run in order after that entry is applied.

use std::collections::VecDeque;

use keypact_data::{Command, Flags, Place, entry, script};
use keypact_resp::{ErrorReply, Value};

use super::scripts::{self, Scripts};
use super::selected_database;
use super::watch::Watch;
use crate::services::{Routing, Services};

/// Largest transaction, the sources of its scripts included.
const MAX_BYTES: usize = 32 << 20;
const OUT_OF_MEMORY: ErrorReply =
    ErrorReply::fixed("OOM", "command not allowed when used memory > 'maxmemory'.");
const TOO_LARGE: ErrorReply = ErrorReply::fixed("ERR", "the transaction is larger than 32 MiB");
pub(super) const CROSS_PARTITION: ErrorReply = ErrorReply::fixed(
    "CROSSSLOT",
    "the keys of a transaction, watched ones included, must be in one partition",
);

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct Transaction {
    commands: Vec<Command>,
    bytes: usize,
    has_failed: bool,
}

/// How to run a transaction.
pub(super) struct Plan {
    pub(super) entry: Option<(Command, Routing)>,
    /// `None` if the entry's reply is the whole reply.
    pub(super) execution: Option<Execution>,
}

/// Where one element of the reply comes from.
enum Source {
    Entry,
    Error(ErrorReply),
    Node(Command),
}

fn is_for_partition(command: &Command) -> bool {
    command.spec().place() == Place::Partition || scripts::is_invocation(command)
}

/// Only the leader knows. Elsewhere the command is queued, and the leader refuses the whole transaction.
fn lacks_memory(cx: &Services<'_>, database: u8, command: &Command) -> bool {
    let key = command.keys().next().filter(|_| command.spec().flags.contains(Flags::DENYOOM));
    let group = key.and_then(|key| cx.locate(database, key));
    group.is_some_and(|group| super::leads(cx, group) && cx.is_out_of_memory(group))
}

impl Transaction {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn has_node_commands(&self) -> bool {
        !self.commands.iter().all(is_for_partition)
    }

    pub(super) fn queue(
        &mut self,
        cx: &Services<'_>,
        database: u8,
        command: Command,
    ) -> Result<Value, ErrorReply> {
        self.bytes += command.encoded_len();
        let refusal = if command.spec().flags.contains(Flags::NO_MULTI) || command.spec().name == "keyrange" {
            ErrorReply::err("Command not allowed inside a transaction")
        } else if lacks_memory(cx, database, &command) {
            OUT_OF_MEMORY
        } else if self.bytes > MAX_BYTES {
            TOO_LARGE
        } else {
            self.commands.push(command);
            return Ok(Value::Simple("QUEUED"));
        };
        self.has_failed = true;
        Err(refusal)
    }

    /// The error is the reply to `EXEC`; nothing has run.
    pub(super) fn plan(
        self,
        cx: &Services<'_>,
        scripts: &mut Scripts,
        mut selected: u8,
        watch: Option<&Watch>,
    ) -> Result<Plan, Value> {
        if self.has_failed {
            return Err(Value::error("EXECABORT", "Transaction discarded because of previous errors."));
        }
        if self.commands.iter().any(|command| lacks_memory(cx, selected, command)) {
            return Err(Value::error(
                "EXECABORT",
                format!("Transaction discarded because of: {OUT_OF_MEMORY}"),
            ));
        }
        let (mut sources, mut commands, mut bytes) = (VecDeque::new(), Vec::new(), 0);
        let mut database = watch.map(Watch::database);
        for command in self.commands {
            if !is_for_partition(&command) {
                sources.push_back(plan_node_command(cx, scripts, &mut selected, command));
                continue;
            }
            let spans_database = command.spec().is_keyspace_wide() || command.reads_undeclared_keys();
            if *database.get_or_insert(selected) != selected
                || (spans_database && cx.catalog().database_groups(selected).len() > 1)
            {
                return Err(CROSS_PARTITION.into());
            }
            match if scripts::is_invocation(&command) { scripts.resolve(cx, &command) } else { Ok(command) } {
                Ok(command) => {
                    bytes += command.encoded_len();
                    commands.push(command);
                    sources.push_back(Source::Entry);
                }
                Err(error) => sources.push_back(Source::Error(error)),
            }
            if bytes > MAX_BYTES {
                return Err(TOO_LARGE.into());
            }
        }
        let capture = sources.len() > commands.len();
        let group = watch.map(|watch| watch.group_for(cx, &commands)).transpose()?;
        let entry = database.map(|database| {
            let build = if commands.iter().any(script::is_call) { script::transaction } else { entry::batch };
            let entry = build(watch.map(Watch::id), &commands);
            // An entry with keys follows them if they move; the watch is missing there, so it aborts.
            let group = group.filter(|_| entry.keys().next().is_none());
            (entry, Routing { database, group, capture })
        });
        Ok(Plan { entry, execution: capture.then(|| Execution { sources, ..Execution::default() }) })
    }
}

/// Anticipates what later commands of the transaction depend on.
fn plan_node_command(
    cx: &Services<'_>,
    scripts: &mut Scripts,
    selected: &mut u8,
    command: Command,
) -> Source {
    let planned = match command.spec().name {
        "select" => selected_database(cx, &command).map(|index| *selected = index).map(|()| command),
        "script|load" => scripts.cache(command.argument(2).unwrap_or_default()).map(|_| command),
        // Inside a transaction nothing blocks.
        "wait" => Command::from_parts(&[b"wait", b"0", command.argument(2).unwrap_or_default()]),
        _ => Ok(command),
    };
    planned.map_or_else(Source::Error, Source::Node)
}

/// Assembles the reply to `EXEC`.
#[derive(Default)]
pub(super) struct Execution {
    sources: VecDeque<Source>,
    from_entry: Option<std::vec::IntoIter<Value>>,
    replies: Vec<Value>,
    /// The entry's reply, if it aborted or failed.
    failure: Option<Value>,
}

impl Execution {
    /// Takes the entry's reply first, then that of each command it returns.
    pub(super) fn advance(&mut self, reply: Value) -> Option<Command> {
        match (&self.from_entry, reply) {
            (None, Value::Array(replies)) => self.from_entry = Some(replies.into_iter()),
            (None, failure) => self.failure = Some(failure),
            (Some(_), Value::Push(confirmation)) => self.replies.push(Value::Array(confirmation)),
            (Some(_), reply) => self.replies.push(reply),
        }
        let from_entry = self.from_entry.as_mut()?;
        loop {
            match self.sources.pop_front()? {
                Source::Entry => self.replies.extend(from_entry.next()),
                Source::Error(error) => self.replies.push(error.into()),
                Source::Node(command) => return Some(command),
            }
        }
    }

    pub(super) fn into_reply(self) -> Value {
        self.failure.unwrap_or(Value::Array(self.replies))
    }
}
