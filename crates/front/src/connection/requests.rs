//! Starts a command that the node will answer, or rejects one that will not run.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use keypact_data::table::{self, CommandId};
use keypact_data::{Command, Flags};
use keypact_node::internal::AbortReason;
use keypact_node::{Node, SessionId};
use keypact_resp::{Arguments, ErrorReply, Value};

use super::Request;
use super::input::reparse;
use super::postponed::may_publish;
use super::registry::Clients;
use crate::text::redaction::{may_hold_secret, redacted};

/// What the dispatcher does with the reply to an awaited command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FollowUp {
    None,
    Blocking,
    /// A blocking command of a client that has left or has to leave, or `SHUTDOWN`.
    Cancelled,
    Select(u8),
    Subscription,
    Multi,
    Exec,
    RdbTransfer,
    DryRun,
    /// The reply may name a key that the user may not read.
    HideKeys,
    /// If the node has no capacity for this command's cursor, a sibling may have.
    NewCursor,
}

/// What waits for the dispatcher before it goes to a client.
pub(crate) enum Completed {
    /// That of the connection's awaited command.
    Reply(Value),
    /// It must not overtake such a reply.
    Message(Value),
}

impl Clients {
    /// Answers a command that will not run. That fails its transaction, and after a `SELECT` the data commands that follow.
    #[cold]
    pub(crate) fn reject(&mut self, node: &mut Node, id: SessionId, error: ErrorReply, is_select: bool) {
        let connection = self.current(id);
        connection.profile.is_select_refused |= is_select;
        // The session may still hold a transaction whose `EXEC` was submitted before this command. That one must not fail.
        if connection.transaction.is_some()
            && let Some(open) = node.open_transaction(id)
        {
            open.abort(AbortReason::RejectedCommand);
        }
        self.reply_now(id, Value::Error(error));
    }

    /// Reserves a position for a reply that comes later.
    #[inline]
    pub(crate) fn begin(
        &mut self,
        id: SessionId,
        command: &Command,
        is_timed: bool,
        follow_up: Option<FollowUp>,
    ) -> u64 {
        let is_timed = is_timed || self.hotkeys.is_active();
        if is_timed {
            self.now_ns = self.platform.now_ns();
        }
        let text = resp_text(command.arguments());
        self.in_flight_bytes += text.len();
        let is_read = command.spec().flags.contains(Flags::READONLY);
        let started_ns = self.now_ns;
        let observed = self.observed.take();
        let ticket = self.ticket.take();
        let request = Request { id: command.id(), text, started_ns, is_timed, is_read, observed, ticket };
        let connection = self.current(id);
        let seq = connection.begin(request);
        if connection.profile.is_subscribed && may_publish(command) {
            connection.postponed.follow(seq);
        }
        connection.awaited = follow_up.map(|follow_up| (seq, follow_up));
        seq
    }
}

/// The command in RESP; without a copy unless it was an inline command.
#[inline(always)]
pub(crate) fn resp_text(arguments: &Arguments) -> Bytes {
    if arguments.buffer.first() == Some(&b'*') {
        return arguments.buffer.clone();
    }
    encode_inline(arguments)
}

#[cold]
fn encode_inline(arguments: &Arguments) -> Bytes {
    let mut text = BytesMut::new();
    keypact_resp::encode_command(&arguments.iter().collect::<Vec<_>>(), &mut text);
    text.freeze()
}

/// A request as the slow log may show it.
pub(super) fn loggable_text(id: CommandId, text: &[u8]) -> Cow<'_, [u8]> {
    if !table::by_id(id).is_some_and(may_hold_secret) {
        return Cow::Borrowed(text);
    }
    match reparse(text) {
        Some(command) => Cow::Owned(resp_text(&redacted(&command)).into()),
        None => Cow::Borrowed(&[]),
    }
}
