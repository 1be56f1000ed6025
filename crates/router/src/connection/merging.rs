//! Runs consecutive commands that span partitions as one transaction, so that a pipeline of them shares its round trips.
//!
//! They still take effect in their order, after all earlier commands and before all later ones. Running them side by side would lose that.
//! If the transaction is refused, nothing was applied, and each runs again alone: one command must not decide the reply to another.

use keypact_data::transaction::{self, names_database};
use keypact_data::{Command, Family, entry};
use keypact_resp::Value;
use keypact_shared::env::{Env, Shared};
use keypact_shared::errors;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::{Connection, Plan, plan};
use crate::connection::queue::{Queued, Request};
use crate::fan_out::{FanOut, goes_key_by_key};

const COMMANDS_MAX: usize = 256;
/// The main thread copies and plans the merged commands.
const ARGUMENTS_MAX: usize = 4_096;
const BYTES_MAX: usize = 256 << 10;

struct Member {
    queued: Queued,
    /// The number of its commands, if it is an `EXEC`.
    exec_length: Option<usize>,
}

#[derive(Default)]
pub(super) struct Merger {
    /// The commands of the running transaction, if that has several.
    members: Vec<Member>,
    /// The commands up to this order run alone.
    separated_order: u64,
}

impl Merger {
    pub(super) fn is_running(&self) -> bool {
        !self.members.is_empty()
    }
}

/// Whether a command takes one round, and means the same inside a longer transaction.
fn is_plain(command: &Command) -> bool {
    let spec = command.spec();
    goes_key_by_key(command)
        || spec.name == "mset"
        || (spec.family() != Family::Internal
            && command.keys().count() == 1
            && !(spec.is_keyspace_wide() || command.reads_undeclared_keys() || names_database(command)))
}

/// The commands of an `EXEC` without a watch, a token or scripts.
fn commands_of_exec(command: &Command) -> Option<Vec<Command>> {
    entry::unpack_batch(command).filter(|(watch, _)| watch.is_none()).map(|(_, commands)| commands)
}

/// The number of arguments of a command that can share a transaction. A feed would show all commands of that as one item.
fn mergeable_arguments(Request { header, command }: &Request, shared: &Shared) -> Option<usize> {
    if command.arguments().len() > ARGUMENTS_MAX || command.arguments().buffer.len() > BYTES_MAX {
        return None;
    }
    let exec = commands_of_exec(command);
    let commands = exec.as_deref().unwrap_or(core::slice::from_ref(command));
    let takes_part = |key| {
        let keyspace = shared.catalog.keyspace_of(header.database, key);
        keyspace.is_some_and(|it| it.policy.supports_transactions() && it.policy.feed_bytes() == 0)
    };
    (commands.iter().all(is_plain) && command.keys().all(takes_part))
        .then(|| commands.iter().map(|command| command.arguments().len()).sum())
}

impl Connection {
    /// The number of arguments of a queued command that spans partitions, and may be merged with its neighbours.
    pub(super) fn mergeable(&self, queued: &Queued, shared: &Shared) -> Option<usize> {
        let request = &queued.request;
        let is_candidate = request.header.order > self.merger.separated_order
            && !queued.is_overtaken
            && matches!(plan(request, queued.pinned_to, shared), Plan::Transaction)
            && !FanOut::reads_near_copies(request, self.queue.is_read_only, &shared.catalog);
        if is_candidate { mergeable_arguments(request, shared) } else { None }
    }

    /// The transaction for `first`, which has left the queue, and for as many of the next commands as can join it.
    pub(super) fn merge(&mut self, first: Queued, shared: &Shared) -> Request {
        let has_candidates = !self.queue.unrouted.is_empty() && !self.has_stray_writes();
        let Some(mut arguments) = has_candidates.then(|| self.mergeable(&first, shared)).flatten() else {
            return first.request;
        };
        let header = first.request.header;
        let mut bytes = first.request.command.arguments().buffer.len();
        let mut merged = vec![first];
        let mut at = 0;
        while let Some(next) = self.queue.unrouted.get(at).filter(|_| merged.len() < COMMANDS_MAX) {
            // A read would otherwise hold its locks throughout a commit, and could become uncertain.
            let count =
                self.mergeable(next, shared).filter(|_| next.request.header.is_write == header.is_write);
            arguments += count.unwrap_or(0);
            bytes += next.request.command.arguments().buffer.len();
            match count {
                Some(_) if arguments <= ARGUMENTS_MAX && bytes <= BYTES_MAX => {
                    merged.extend(self.queue.unrouted.remove(at))
                }
                None if NodeBug::MergePassesRead.is_planted() && !next.request.header.is_write => at += 1,
                _ => break,
            }
        }
        if merged.len() == 1 {
            return merged.remove(0).request;
        }
        let mut transaction = transaction::Request::default();
        for queued in merged {
            let Request { header, command } = &queued.request;
            let exec = commands_of_exec(&queued.request.command);
            let exec_length = exec.as_ref().map(Vec::len);
            let commands = exec.unwrap_or_else(|| vec![command.clone()]);
            transaction.commands.extend(commands.into_iter().map(|command| (header.database, command)));
            self.merger.members.push(Member { queued, exec_length });
        }
        Request { header, command: transaction.to_command() }
    }

    /// Answers the commands of the merged transaction, or queues them again.
    pub(super) fn end_merged(&mut self, reply: Value, env: &mut Env<'_>) {
        let (header, _) = *self.barrier.take().expect("a merged transaction is a barrier");
        let members = core::mem::take(&mut self.merger.members);
        let waited_ns = env.now_ns().saturating_sub(header.arrived_ns.max(self.queue.progress_ns));
        let is_late = waited_ns > env.shared.options.command_timeout_ms * MS;
        let is_error = |reply: &Value| matches!(reply, Value::Error(_));
        match reply {
            // Reads share the limit on a reply's size, which may have caused an error.
            Value::Array(replies) if header.is_write || !replies.iter().any(is_error) => {
                let mut replies = replies.into_iter();
                for Member { queued, exec_length } in members {
                    let reply = match exec_length {
                        Some(length) => Value::Array(replies.by_ref().take(length).collect()),
                        None => replies.next().expect("a transaction answers each of its commands"),
                    };
                    self.queue.answer_transaction(&queued.request.header, reply, env);
                }
                self.restart_deadlines(env);
            }
            error @ Value::Error(_) if is_late || errors::has_code(&error, "UNCERTAIN") => members
                .iter()
                .for_each(|it| self.queue.answer_transaction(&it.queued.request.header, error.clone(), env)),
            unwanted => {
                env.shared.discard_reply(unwanted);
                self.merger.separated_order = members.last().map_or(0, |it| it.queued.request.header.order);
                members.into_iter().rev().for_each(|it| self.queue.unrouted.push_front(it.queued));
            }
        }
    }
}
