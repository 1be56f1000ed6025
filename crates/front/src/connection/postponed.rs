//! Keeps a subscriber's own message behind the reply to the command that has published it, as Redis does.
//!
//! The node does not report who has published a message, and all messages must keep their order. So each waits for the commands that were in
//! flight when it arrived, up to the last one that may publish. No such command blocks. A stopping node's `MOVING` waits here too,
//! for the reply that ends a transaction.

use std::collections::VecDeque;

use keypact_data::{Command, Flags};
use keypact_resp::Value;

/// The messages of one connection that wait for replies.
#[derive(Default)]
pub(crate) struct Postponed {
    /// The number of the first command whose reply a new message need not wait for.
    until: u64,
    queue: VecDeque<WaitingMessage>,
    /// The size of all messages in `queue`.
    bytes: usize,
}

struct WaitingMessage {
    /// The number of the first command whose reply it need not wait for.
    until: u64,
    message: Value,
    bytes: usize,
}

pub(crate) fn may_publish(command: &Command) -> bool {
    command.spec().flags.contains(Flags::MAY_REPLICATE) || command.spec().name == "exec"
}

impl Postponed {
    /// From now on, messages follow the reply to this command.
    pub(super) fn follow(&mut self, seq: u64) {
        self.until = seq + 1;
    }

    /// Whether a new message would wait for a command after this one.
    pub(super) fn waits_beyond(&self, seq: u64) -> bool {
        self.until > seq + 1
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps a message, or returns it if the first `answered` commands include all that it must follow.
    pub(super) fn keep(&mut self, message: Value, bytes: usize, answered: u64) -> Option<Value> {
        if self.until <= answered {
            return Some(message);
        }
        self.bytes += bytes;
        self.queue.push_back(WaitingMessage { until: self.until, message, bytes });
        None
    }

    /// The next message that is due after `answered` commands, with its size.
    #[inline]
    pub(super) fn pop(&mut self, answered: u64) -> Option<(Value, usize)> {
        let WaitingMessage { message, bytes, .. } =
            self.queue.pop_front_if(|first| first.until <= answered)?;
        self.bytes -= bytes;
        if self.queue.is_empty() {
            debug_assert_eq!(self.bytes, 0, "only queued messages are counted");
            self.queue.shrink_to(4);
        }
        Some((message, bytes))
    }
}
