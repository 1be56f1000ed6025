//! Limits the replies to those commands of a transaction that no partition answers, such as `INFO` or `FUNCTION DUMP`.
//!
//! They all wait in memory for the reply to `EXEC`, and their size is known only afterwards. So once the limit is spent, a command is
//! refused if one of its kind has had a large reply. `SELECT`, `PUBLISH` and the like therefore always run.

use keypact_data::{Command, CommandId};
use keypact_resp::{ErrorReply, Value};

/// A reply is large if it exceeds its command by this much.
const LARGE_BYTES: usize = 1 << 10;
const SPENT: ErrorReply =
    ErrorReply::fixed("OOM", "the transaction's replies are too large; send this command outside MULTI");

/// What is left for the replies of one transaction.
#[derive(Debug, Default)]
pub struct ReplyLimit {
    left_bytes: usize,
    large_kinds: Vec<CommandId>,
    /// The kind and the size of the command that was last admitted.
    running: Option<(CommandId, usize)>,
}

impl ReplyLimit {
    /// Allows replies that take this much memory.
    pub fn new(bytes: usize) -> ReplyLimit {
        ReplyLimit { left_bytes: bytes, ..ReplyLimit::default() }
    }

    /// Decides whether the next command runs.
    ///
    /// # Errors
    /// The reply to a command that must not run.
    pub fn admit(&mut self, command: &Command) -> Result<(), ErrorReply> {
        if self.left_bytes == 0 && self.large_kinds.contains(&command.id()) {
            return Err(SPENT);
        }
        self.running = Some((command.id(), command.encoded_len()));
        Ok(())
    }

    /// Counts the reply to the command that was last admitted.
    pub fn count(&mut self, reply: &Value) {
        let Some((kind, command_bytes)) = self.running.take() else { return };
        let excess_bytes =
            crate::wire::value::memory_bytes(reply).saturating_sub(command_bytes + LARGE_BYTES);
        self.left_bytes = self.left_bytes.saturating_sub(excess_bytes);
        if excess_bytes > 0 && !self.large_kinds.contains(&kind) {
            self.large_kinds.push(kind);
        }
    }
}
