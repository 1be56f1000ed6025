//! Limits the replies to those commands of a transaction that no partition answers, such as `INFO` or `FUNCTION DUMP`.
//!
//! They all wait in memory for the reply to `EXEC`, and their exact size is known only after the commit. So once the limit is spent, a
//! command is left out if one of its kind has had a large reply. `SELECT`, `PUBLISH` and the like therefore always run.
//!
//! A transaction with effects is [checked before its commit](super::capacity), and reaches the limit only by replies that nobody could
//! foresee, such as those of queries.

use keypact_data::{Command, CommandId, Flags};
use keypact_resp::{ErrorReply, Value};

/// A reply is large if it exceeds its command by this much.
const LARGE_BYTES: usize = 1 << 10;
pub(super) const SPENT: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the transaction's replies are too large; send fewer reports or queries in one MULTI",
);

/// Whether a command without keys changes nothing, and may have a large reply.
pub(super) fn is_report(command: &Command) -> bool {
    let name = command.spec().name;
    let has_word =
        |at, word: &[u8]| command.argument(at).is_some_and(|given| given.eq_ignore_ascii_case(word));
    match name {
        "acl|log" => return !has_word(2, b"reset"),
        "keypact" => return has_word(1, b"status"),
        _ => {}
    }
    matches!(
        name.split_once('|').unwrap_or((name, "")),
        ("info" | "metrics" | "command" | "pubsub", _)
            | (_, "help")
            | ("acl", "cat" | "getuser" | "list" | "users")
            | ("client" | "topic", "list" | "info" | "trackinginfo")
            | ("config" | "slowlog" | "commandlog", "get")
            | ("function", "dump" | "list" | "stats")
            | ("latency", "doctor" | "graph" | "histogram" | "history" | "latest")
            | ("memory", "doctor" | "malloc-stats" | "stats")
            | ("script", "exists" | "show")
    )
}

/// Whether a command may change data or the state of a node or connection.
pub(super) fn has_effect(command: &Command) -> bool {
    !command.spec().flags.contains(Flags::READONLY) && !is_report(command)
}

/// The part of a reply's memory that counts towards the limit.
pub(super) fn excess_bytes(command_bytes: usize, reply: &Value) -> usize {
    keypact_shared::wire::value::memory_bytes(reply).saturating_sub(command_bytes + LARGE_BYTES)
}

/// What is left for the replies of one transaction.
#[derive(Debug, Default)]
pub(super) struct ReplyLimit {
    left_bytes: usize,
    /// Whether the transaction has changed something by the time that one of these commands fails.
    has_effects: bool,
    large_kinds: Vec<CommandId>,
    /// The kind and the size of the command that was last admitted.
    running: Option<(CommandId, usize)>,
}

impl ReplyLimit {
    /// Allows replies that take this much memory.
    pub(super) fn new(bytes: usize, has_effects: bool) -> ReplyLimit {
        // Reports may have grown since they were found to fit.
        let margin_bytes = if has_effects { bytes / 4 } else { 0 };
        ReplyLimit { left_bytes: bytes.saturating_add(margin_bytes), has_effects, ..ReplyLimit::default() }
    }

    /// Decides whether the next command runs.
    ///
    /// # Errors
    /// The reply to a command that must not run.
    pub(super) fn admit(&mut self, command: &Command) -> Result<(), ErrorReply> {
        if self.left_bytes == 0 && self.large_kinds.contains(&command.id()) {
            return Err(self.reword(SPENT));
        }
        self.running = Some((command.id(), command.encoded_len()));
        Ok(())
    }

    /// Counts the reply to the command that was last admitted, and returns it as the client gets it.
    pub(super) fn count(&mut self, reply: Value) -> Value {
        let Some((kind, command_bytes)) = self.running.take() else { return reply };
        let excess_bytes = excess_bytes(command_bytes, &reply);
        self.left_bytes = self.left_bytes.saturating_sub(excess_bytes);
        if excess_bytes > 0 && !self.large_kinds.contains(&kind) {
            self.large_kinds.push(kind);
        }
        match reply {
            Value::Error(error) => self.reword(error).into(),
            reply => reply,
        }
    }

    /// A client repeats a transaction that got `OOM`, so one that was applied must not have that code.
    fn reword(&self, error: ErrorReply) -> ErrorReply {
        if self.has_effects && error.code == "OOM" {
            ErrorReply::err(format!(
                "the other commands were applied, but this one failed: {}",
                error.message
            ))
        } else {
            error
        }
    }
}
