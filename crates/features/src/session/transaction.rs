//! `MULTI` and `EXEC`. The data commands and scripts become one log entry, or one transaction across partitions.
//! Commands that the node answers, such as `PUBLISH`, run in order after that has committed. The front end's steps run last.

use std::collections::VecDeque;

use keypact_catalog::Feature;
use keypact_data::internal::{SelectingCall, whole_batch};
use keypact_data::script::{self, Call, Digest};
use keypact_data::transaction::{Request, Watch, names_database};
use keypact_data::{Command, Flags, Place, entry, once};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::{Routing, Services};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

use super::front_end::{AbortReason, FrontStep, Remainder, Turn};
use super::publications::{is_publish, is_silent};
use super::reply_limit::{ReplyLimit, has_effect};
use super::scripts::{self, Resolved, Scripts};
use super::selected_database;

/// Largest transaction, the sources of its scripts included.
const MAX_BYTES: usize = 32 << 20;
/// The same where large values are allowed: there is room for the largest value besides.
const LARGE_MAX_BYTES: usize = MAX_BYTES + (512 << 20);
/// The reply to `EXEC` after a command could not be queued.
pub const EXEC_ABORTED: ErrorReply =
    ErrorReply::fixed("EXECABORT", "Transaction discarded because of previous errors.");
pub(super) const OUT_OF_MEMORY: ErrorReply =
    ErrorReply::fixed("OOM", "command not allowed when used memory > 'maxmemory'.");
const MISPLACED_ONCE: ErrorReply = ErrorReply::fixed(
    "ERR",
    "inside MULTI, ONCE must be the first command, with a token and no command of its own",
);
const KEYLESS_ONCE: ErrorReply =
    ErrorReply::fixed("UNSUPPORTED", "ONCE needs a command with a key; nothing was applied");
const SWAP_NOT_ALONE: ErrorReply =
    ErrorReply::fixed("ERR", "SWAPDB cannot share a transaction with WATCH or with other commands on data");

/// One position in a transaction's queue.
enum Queued {
    Command(Command),
    /// The `ONCE` that gave the transaction its token.
    Once,
    Front(Box<FrontStep>),
}

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct Transaction {
    queue: Vec<Queued>,
    front_steps: usize,
    token: Option<once::Token>,
    bytes: usize,
    /// The memory that the commands take.
    pub(super) memory_bytes: usize,
    /// The session has refused a command.
    pub(super) has_failed: bool,
    /// It takes precedence over the session's own reasons, and lets `EXEC` fail without waiting for earlier commands.
    pub(super) abort_reason: Option<Box<AbortReason>>,
    has_swap: bool,
    /// Whether a job must build its entry.
    pub(super) is_large: bool,
    /// The number of the front end's steps that are reports.
    pub(super) reports: usize,
    /// What their replies took when they were queued.
    pub(super) report_bytes: usize,
    /// The limit on the replies that no partition gives.
    pub(super) reply_bytes_max: usize,
}

/// How to run a transaction.
pub(super) struct Plan {
    pub(super) entry: Option<(Draft, Routing)>,
    /// `None` if the entry's reply is the whole reply.
    pub(super) execution: Option<Execution>,
}

/// The contents of a transaction's entry.
#[derive(Clone, Default)]
pub(super) struct Draft {
    pub(super) commands: Vec<Command>,
    pub(super) databases: Vec<u8>,
    pub(super) token: Option<once::Token>,
    pub(super) watches: Vec<Watch>,
    /// The scripts among the commands that may call `SELECT`, in order.
    pub(super) selecting: Vec<SelectingCall>,
    /// It is one such script outside `MULTI`, so its reply is no array.
    pub(super) is_single: bool,
    /// Whether it is known to span partitions. Otherwise the router may still find that it does.
    pub(super) is_across: bool,
    pub(super) bytes: usize,
    /// Whether every replica can refuse the entry as a whole.
    pub(super) is_whole: bool,
}

impl Plan {
    /// Whether it runs as a transaction across partitions. O(keys).
    pub(super) fn is_across(&self, cx: &Services<'_>) -> bool {
        self.entry.as_ref().is_some_and(|(draft, routing)| {
            draft.is_across || spans_partitions(cx, routing.database, &draft.commands)
        })
    }
}

impl Draft {
    /// The group for an entry without keys. One with keys follows them if they move; the watch is missing there, so it aborts.
    fn watched_group(&self, cx: &Services<'_>, database: u8) -> Option<GroupId> {
        let key = self.watches.first()?.keys.first()?;
        let is_keyless = self.commands.iter().all(|command| command.keys().next().is_none());
        cx.catalog().resolve(database, key).filter(|_| is_keyless && !self.is_across)
    }

    /// It takes time in proportion to the commands' size.
    pub(super) fn into_entry(self) -> Command {
        let Draft {
            mut commands, databases, token, watches, selecting, is_single, is_across, is_whole, ..
        } = self;
        for call in selecting {
            commands[call.position() as usize] = call.to_command();
        }
        debug_assert!(commands.len() == databases.len(), "each command has its database");
        if is_across {
            let mut request = Request::default();
            request.commands.extend(databases.into_iter().zip(commands));
            request.token = token;
            request.watches = watches;
            request.is_single = is_single;
            return request.to_command();
        }
        debug_assert!(
            watches.len() <= 1 && databases.iter().all(|database| *database == databases[0]),
            "an entry for one partition has at most one watch and one database"
        );
        let build = match commands.iter().any(script::is_call) {
            true => script::transaction,
            false if is_whole => whole_batch,
            false => entry::batch,
        };
        let only = commands.pop_if(|_| is_single);
        let entry = only.unwrap_or_else(|| build(watches.first().map(|watch| watch.id), &commands));
        token.map(|token| once::wrap(&token, &entry)).unwrap_or(entry)
    }
}

/// Where one element of the reply comes from.
enum Source {
    Entry,
    Known(Value),
    Node(Command),
}

/// The scripts that a transaction already carries.
#[derive(Default)]
struct CarriedScripts {
    digests: SortedSet<Digest>,
    /// Of the sources that later calls left out. Across partitions, each call needs its own copy.
    omitted_bytes: usize,
}

impl CarriedScripts {
    fn resolve(
        &mut self,
        cx: &mut Services<'_>,
        scripts: &mut Scripts,
        command: Command,
    ) -> Result<Resolved, ErrorReply> {
        if !scripts::is_invocation(&command) {
            return Ok(Resolved { command, may_select: false });
        }
        let code = scripts.code(cx, &command)?;
        // Such a call may run in any partition, so it shares its source with no other.
        let may_select = code.may_select(&command, cx.catalog());
        let is_carried = !may_select && self.digests.contains(&code.digest);
        let call = Call::new(&command, &code.digest, if is_carried { &[] } else { code.source })?;
        if !may_select {
            self.digests.insert(code.digest);
        }
        self.omitted_bytes += if is_carried { code.source.len() } else { 0 };
        Ok(Resolved { command: call.to_command(), may_select })
    }
}

fn is_for_partition(command: &Command) -> bool {
    (command.spec().place() == Place::Partition && !is_swap(command)) || scripts::is_invocation(command)
}

/// It changes the catalog, which cannot commit together with a partition.
fn is_swap(command: &Command) -> bool {
    command.spec().name == "swapdb"
}

/// Only the leader knows. Elsewhere the command is queued, and the leader refuses the whole transaction.
fn lacks_memory(cx: &Services<'_>, database: u8, command: &Command) -> bool {
    let key = command.keys().next().filter(|_| command.spec().flags.contains(Flags::DENYOOM));
    let group = key.and_then(|key| cx.catalog().resolve(database, key));
    group.is_some_and(|group| cx.leads(group) && cx.is_out_of_memory(group))
}

impl Transaction {
    pub(super) fn new(cx: &Services<'_>) -> Transaction {
        Transaction { reply_bytes_max: cx.memory().budget().connection_bytes(), ..Transaction::default() }
    }

    /// The number of commands that the node answers.
    pub(super) fn len(&self) -> usize {
        self.queue.len() - self.front_steps
    }

    /// The commands that the node runs.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.queue.iter().filter_map(|queued| match queued {
            Queued::Command(command) => Some(command),
            Queued::Once | Queued::Front(_) => None,
        })
    }

    /// The commands that the node or the front end answers.
    fn all_commands(&self) -> impl Iterator<Item = &Command> {
        self.queue.iter().filter_map(|queued| match queued {
            Queued::Command(command) => Some(command),
            Queued::Front(step) => match &**step {
                FrontStep::Answer(command) => Some(command),
                FrontStep::Observe(_) => None,
            },
            Queued::Once => None,
        })
    }

    /// The commands that run after the commit.
    pub(super) fn later_commands(&self) -> impl Iterator<Item = &Command> {
        self.all_commands().filter(|command| !is_for_partition(command))
    }

    /// Whether the refusal of a single command could leave it half applied.
    pub(super) fn has_effects(&self) -> bool {
        self.queue.len() > 1 && self.all_commands().any(has_effect)
    }

    fn reply_limit(&self) -> ReplyLimit {
        ReplyLimit::new(self.reply_bytes_max, self.has_effects())
    }

    pub(super) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(super) fn queue_front_step(&mut self, step: Box<FrontStep>) {
        self.front_steps += 1;
        self.queue.push(Queued::Front(step));
    }

    /// What is left to do after the node's reply to `EXEC`, if anything.
    #[inline]
    pub(super) fn remainder(&self) -> Option<Remainder> {
        let turns = self.queue.iter().map(|queued| match queued {
            Queued::Command(_) | Queued::Once => Turn::Node,
            Queued::Front(step) => Turn::Front(step.clone()),
        });
        (self.front_steps > 0).then(|| Remainder { turns: turns.collect(), limit: self.reply_limit() })
    }

    /// The first reason counts, unless `EXEC` itself is denied.
    pub(super) fn abort(&mut self, reason: AbortReason) {
        if !self.is_aborted() || matches!(reason, AbortReason::DeniedExec(_)) {
            self.abort_reason = Some(Box::new(reason));
        }
    }

    #[inline]
    pub(super) fn is_aborted(&self) -> bool {
        self.abort_reason.is_some()
    }

    pub(super) fn has_node_commands(&self) -> bool {
        !self.commands().all(is_for_partition)
    }

    /// Whether its node commands only publish, and do so whenever it commits. With a token, that depends on whether it is a repeat.
    pub(super) fn only_publishes(&self) -> bool {
        self.token.is_none()
            && !self.is_large
            && self.has_node_commands()
            && self.commands().all(|command| is_for_partition(command) || is_publish(command))
    }

    /// Whether applying its entry cannot cause a message.
    pub(super) fn is_silent(&self, has_notifications: bool) -> bool {
        self.commands().all(|command| is_publish(command) || is_silent(command, has_notifications))
    }

    pub(super) fn queue(
        &mut self,
        cx: &Services<'_>,
        database: u8,
        mut command: Command,
    ) -> Result<Value, ErrorReply> {
        // A transaction can repeat such a command, so that its reply is far larger than the data.
        if command.returns_values() && command.spec().place() == Place::Partition {
            super::mark_version_5(&mut command, cx.catalog(), cx.memory().budget());
        }
        self.bytes += command.encoded_len();
        self.is_large = super::assembly::is_large(cx, self.bytes);
        let refusal = if command.spec().flags.contains(Flags::NO_MULTI) || command.spec().name == "keyrange" {
            ErrorReply::err("Command not allowed inside a transaction")
        } else if (self.has_swap && (is_swap(&command) || is_for_partition(&command)))
            || (is_swap(&command) && !self.has_failed && self.commands().any(is_for_partition))
        {
            SWAP_NOT_ALONE
        } else if command.spec().name == "once" {
            match super::once::parse(cx, &command) {
                Ok((token, None)) if self.len() == 0 => {
                    self.token = Some(token);
                    self.queue.push(Queued::Once);
                    return Ok(Value::Simple("QUEUED"));
                }
                parsed => parsed.err().unwrap_or(MISPLACED_ONCE),
            }
        } else if self.token.is_none() && lacks_memory(cx, database, &command) {
            OUT_OF_MEMORY
        } else if self.bytes > max_bytes(cx) {
            too_large(max_bytes(cx))
        } else if NodeBug::QueuedScriptUnrestricted.is_planted() && command.caller_permissions().is_some() {
            let mut copy = Command::parse(command.arguments().clone())?;
            copy.inherit_from(&command);
            self.queue.push(Queued::Command(copy));
            return Ok(Value::Simple("QUEUED"));
        } else {
            self.has_swap |= is_swap(&command);
            self.memory_bytes += super::memory::queued_bytes(&command);
            self.queue.push(Queued::Command(command));
            return Ok(Value::Simple("QUEUED"));
        };
        self.has_failed = true;
        Err(refusal)
    }

    fn check(&self, cx: &Services<'_>, selected: u8, watches: Option<&[Watch]>) -> Result<(), Value> {
        if self.has_failed {
            return Err(EXEC_ABORTED.into());
        }
        if self.has_swap && watches.is_some_and(|watches| !watches.is_empty()) {
            return Err(discarded_because_of(&SWAP_NOT_ALONE).into());
        }
        // A repeat needs no memory, and only the partition knows whether this is one.
        if self.token.is_none() && self.commands().any(|command| lacks_memory(cx, selected, command)) {
            return Err(discarded_because_of(&OUT_OF_MEMORY).into());
        }
        Ok(())
    }

    /// The error is the reply to `EXEC`; nothing has run.
    pub(super) fn plan(
        self,
        cx: &mut Services<'_>,
        scripts: &mut Scripts,
        mut selected: u8,
        watches: Option<Vec<Watch>>,
    ) -> Result<Plan, Value> {
        self.check(cx, selected, watches.as_deref())?;
        let limit = self.reply_limit();
        let mut sources = VecDeque::with_capacity(self.len());
        let mut commands = Vec::with_capacity(self.len());
        let mut databases = Vec::with_capacity(self.len());
        let mut selecting = Vec::new();
        let mut bytes = 0;
        if self.token.is_some() {
            sources.push_back(Source::Known(Value::ok()));
        }
        // Only a transaction across partitions reports that it was a repeat.
        let mut is_across = self.token.is_some() && self.commands().any(is_publish);
        let mut carried = CarriedScripts::default();
        for queued in self.queue {
            let Queued::Command(command) = queued else { continue };
            if !is_for_partition(&command) {
                sources.push_back(plan_node_command(cx, scripts, &mut selected, command));
                continue;
            }
            is_across |= leaves_partition(cx, selected, &command);
            match carried.resolve(cx, scripts, command) {
                Ok(Resolved { command, may_select }) => {
                    if may_select {
                        selecting.push(SelectingCall::new(command.clone(), commands.len() as u32, selected));
                    }
                    bytes += command.encoded_len();
                    commands.push(command);
                    databases.push(selected);
                    sources.push_back(Source::Entry);
                }
                // Another node may know the script, and the token's partition and fingerprint depend on it.
                Err(error) if self.token.is_some() => return Err(error.into()),
                Err(error) => sources.push_back(Source::Known(error.into())),
            }
            if bytes > max_bytes(cx) {
                return Err(too_large(max_bytes(cx)).into());
            }
        }
        if self.token.is_some() && commands.iter().all(|command| command.keys().next().is_none()) {
            return Err(KEYLESS_ONCE.into());
        }
        let token = self.token.map(|token| bind(token, &sources, &commands));
        let watches = watches.ok_or(Value::NullArray)?;
        is_across |= !may_be_one_entry(cx, &databases, &commands, &watches);
        let bytes_max = if carried.omitted_bytes > MAX_BYTES { MAX_BYTES } else { max_bytes(cx) };
        bytes += carried.omitted_bytes;
        if bytes > bytes_max && (is_across || spans_partitions(cx, databases[0], &commands)) {
            return Err(too_large(bytes_max).into());
        }
        let capture = is_across || sources.len() > commands.len() || !selecting.is_empty();
        let database = databases.first().copied().or(watches.first().map(|watch| watch.database));
        let entry = database.map(|database| {
            let mut draft = Draft { commands, databases, token, watches, selecting, ..Draft::default() };
            draft.is_across = is_across;
            draft.bytes = bytes;
            draft.is_whole = cx.catalog().supports(Feature::MeteredRequests);
            let group = draft.watched_group(cx, database);
            (draft, Routing { database, group, capture })
        });
        Ok(Plan { entry, execution: capture.then(|| Execution { sources, limit, ..Execution::default() }) })
    }
}

/// Ties a token to all queued commands, in order. `MULTI` counts too, since one command's reply has another shape.
fn bind(token: once::Token, sources: &VecDeque<Source>, commands: &[Command]) -> once::Token {
    let mut commands = commands.iter();
    let queued = sources.iter().filter_map(|source| match source {
        Source::Entry => commands.next(),
        Source::Node(command) => Some(command),
        Source::Known(_) => None,
    });
    token.bind(&Command::from_parts(&[b"multi"]).into_iter().chain(queued.cloned()).collect::<Vec<_>>())
}

/// Whether the command may reach other partitions than those of its keys.
fn leaves_partition(cx: &Services<'_>, database: u8, command: &Command) -> bool {
    let groups = |database| cx.catalog().routes().groups(database).len();
    let spans_database = command.spec().is_keyspace_wide() || command.reads_undeclared_keys();
    let has_other_database =
        || (0..super::DATABASES as u8).any(|other| other != database && groups(other) > 0);
    names_database(command)
        || (spans_database
            && (groups(database) > 1 || (command.spec().name == "flushall" && has_other_database())))
}

fn spans_partitions(cx: &Services<'_>, database: u8, commands: &[Command]) -> bool {
    let mut groups = commands.iter().flat_map(Command::keys).map(|key| cx.catalog().resolve(database, key));
    groups.next().is_some_and(|first| groups.any(|group| group != first))
}

/// Without a watch the keys are not looked up here: the router notices if an entry spans partitions.
fn may_be_one_entry(cx: &Services<'_>, databases: &[u8], commands: &[Command], watches: &[Watch]) -> bool {
    match watches {
        [] => databases.iter().all(|database| *database == databases[0]),
        [watch] => {
            let group = watch.keys.first().and_then(|key| cx.catalog().resolve(watch.database, key));
            databases.iter().all(|database| *database == watch.database)
                && commands
                    .iter()
                    .flat_map(Command::keys)
                    .all(|key| cx.catalog().resolve(watch.database, key) == group)
        }
        _ => false,
    }
}

/// Anticipates what later commands of the transaction depend on.
fn plan_node_command(
    cx: &mut Services<'_>,
    scripts: &mut Scripts,
    selected: &mut u8,
    command: Command,
) -> Source {
    let planned = match command.spec().name {
        "select" => selected_database(cx, &command).map(|index| *selected = index).map(|()| command),
        "script|load" => scripts.cache(cx, command.argument(2).unwrap_or_default()).map(|_| command),
        // Inside a transaction nothing blocks.
        "wait" => Command::from_parts(&[b"wait", b"0", command.argument(2).unwrap_or_default()]),
        "waitaof" => {
            let [local, replicas] = [1, 2].map(|at| command.argument(at).unwrap_or_default());
            Command::from_parts(&[b"waitaof", local, replicas, b"1"])
        }
        _ => Ok(command),
    };
    planned.map_or_else(|error| Source::Known(error.into()), Source::Node)
}

/// Assembles the reply to `EXEC`.
#[derive(Default)]
pub(super) struct Execution {
    sources: VecDeque<Source>,
    from_entry: Option<std::vec::IntoIter<Value>>,
    replies: Vec<Value>,
    /// The entry's reply, if it aborted or failed.
    failure: Option<Value>,
    pub(super) limit: ReplyLimit,
}

impl Execution {
    /// Takes the entry's reply first, then that of each command it returns.
    pub(super) fn advance(&mut self, reply: Value) -> Option<Command> {
        match (&self.from_entry, reply) {
            (None, Value::Array(replies)) => self.from_entry = Some(replies.into_iter()),
            (None, failure) => self.failure = Some(failure),
            (Some(_), Value::Push(confirmation)) => self.replies.push(Value::Array(confirmation)),
            (Some(_), reply) => {
                let reply = self.limit.count(reply);
                self.replies.push(reply);
            }
        }
        let from_entry = self.from_entry.as_mut()?;
        loop {
            match self.sources.pop_front()? {
                Source::Entry => self.replies.extend(from_entry.next()),
                Source::Known(reply) => self.replies.push(reply),
                Source::Node(command) => match self.limit.admit(&command) {
                    Ok(()) => return Some(command),
                    Err(error) => self.replies.push(error.into()),
                },
            }
        }
    }

    /// Whether [`Execution::advance`] has further commands to return.
    pub(super) fn has_node_commands(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, Source::Node(_)))
    }

    /// The transaction is a repeat, so its messages were published by the first call, if at all.
    pub(super) fn skip_publishes(&mut self) {
        let publishes = self
            .sources
            .iter_mut()
            .filter(|source| matches!(source, Source::Node(command) if is_publish(command)));
        publishes.for_each(|source| *source = Source::Known(Value::Integer(0)));
    }

    pub(super) fn into_reply(self) -> Value {
        self.failure.unwrap_or(Value::Array(self.replies))
    }
}

fn max_bytes(cx: &Services<'_>) -> usize {
    if cx.options().allows_large_values(cx.catalog()) { LARGE_MAX_BYTES } else { MAX_BYTES }
}

pub(super) fn discarded_because_of(error: &ErrorReply) -> ErrorReply {
    ErrorReply::new("EXECABORT", format!("Transaction discarded because of: {error}"))
}

fn too_large(limit_bytes: usize) -> ErrorReply {
    ErrorReply::err(format!("the transaction is larger than {} MiB", limit_bytes >> 20))
}
