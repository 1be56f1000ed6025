//! What a front end contributes to a session's transaction: commands that only it can answer, and reasons to abort.
//!
//! Its steps wait in the transaction's queue among the other commands. They are not part of the log entry, do not count towards its
//! limits, and do not change the fingerprint of a `ONCE` token. They run last, outside the node, because a command such as `INFO` or
//! `CONFIG SET` uses the whole node.

use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};
use keypact_shared::ids::SessionId;

use super::reply_limit::{ReplyLimit, excess_bytes, is_report};
use super::transaction::{EXEC_ABORTED, Transaction, discarded_because_of};
use super::{Backlog, Input, Sessions};

const PERMISSIONS_CHANGED: ErrorReply = ErrorReply::fixed(
    "NOPERM",
    "ACLs rules changed between the moment the transaction was accumulated and the EXEC call; nothing was applied",
);

/// What the front end does at one position of a transaction.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum FrontStep {
    /// It answers this command, such as `INFO`.
    Answer(Command),
    /// It learns the outcome of this command, such as `SELECT`, which it gives to the node next.
    Observe(Command),
}

/// A reason to abort a transaction that only the front end can detect.
#[derive(Debug)]
#[non_exhaustive]
pub enum AbortReason {
    /// A command was answered with an error before it reached the session.
    RejectedCommand,
    /// The user's permissions have changed since `MULTI`.
    StalePermissions,
    /// `EXEC` itself was denied with this error.
    DeniedExec(ErrorReply),
}

impl AbortReason {
    /// The reply to `EXEC`.
    pub fn into_error(self) -> ErrorReply {
        match self {
            AbortReason::RejectedCommand => EXEC_ABORTED,
            AbortReason::StalePermissions => PERMISSIONS_CHANGED,
            AbortReason::DeniedExec(error) => discarded_because_of(&error),
        }
    }
}

/// Runs the [`FrontStep`]s of one transaction.
pub trait FrontEnd {
    /// Runs a command. `was_overtaken` means that the node has already run commands that were queued after it.
    fn answer(&mut self, command: &Command, was_overtaken: bool) -> Value;

    /// Takes the node's reply to a command, or the error of the whole transaction.
    fn observe(&mut self, command: &Command, reply: &Value);
}

/// A session's transaction, between the reply to `MULTI` and the submission of `EXEC`.
pub struct OpenTransaction<'a> {
    transaction: &'a mut Transaction,
    backlog: &'a mut Backlog,
}

impl OpenTransaction<'_> {
    /// Queues a step after all commands that the session has received. The caller limits the memory of its steps.
    pub fn queue(self, step: FrontStep) {
        if self.backlog.is_empty() {
            self.transaction.queue_front_step(Box::new(step));
        } else {
            // An earlier script is still being compiled, and the step must not pass it.
            self.backlog.push_back(Input::Front(Box::new(step)));
        }
    }

    /// Takes a command that the front end is about to queue. Returns whether it must run the command now, for
    /// [`OpenTransaction::expect_reply`]. That holds only for commands that change nothing. One report always fits.
    pub fn asks_for_trial(self, command: &Command) -> bool {
        let transaction = self.transaction;
        if !is_report(command) {
            return false;
        }
        transaction.reports += 1;
        transaction.reports > 1 && transaction.report_bytes <= transaction.reply_bytes_max
    }

    /// Notes that the command will have a reply of about this size, so that `EXEC` can be refused before its commit.
    pub fn expect_reply(self, command: &Command, reply: &Value) {
        self.transaction.report_bytes += excess_bytes(command.encoded_len(), reply);
    }

    /// Makes `EXEC` fail.
    pub fn abort(self, reason: AbortReason) {
        self.transaction.abort(reason);
    }

    /// Whether it was given an [`AbortReason`].
    #[inline]
    pub fn is_aborted(&self) -> bool {
        self.transaction.is_aborted()
    }
}

/// Who handles one position of an executed transaction.
#[derive(Debug)]
pub(super) enum Turn {
    Node,
    Front(Box<FrontStep>),
}

/// What remains of a transaction's queue once the node has answered `EXEC`.
#[derive(Debug, Default)]
pub struct Remainder {
    pub(super) turns: Vec<Turn>,
    pub(super) limit: ReplyLimit,
}

impl Remainder {
    /// Takes the node's reply to `EXEC`, runs the front end's steps in order, and returns the reply for the client.
    pub fn run(self, reply: Value, front: &mut dyn FrontEnd) -> Value {
        let Value::Array(from_node) = reply else {
            // A null means that a watched key has changed, which is not an error.
            if !reply.is_null() {
                self.report_failure(&reply, front);
            }
            return reply;
        };
        let mut from_node = from_node.into_iter();
        let mut replies = Vec::new();
        let mut limit = self.limit;
        for turn in self.turns {
            match turn {
                Turn::Node => replies.extend(from_node.next()),
                Turn::Front(step) => match *step {
                    FrontStep::Answer(command) => replies.push(match limit.admit(&command) {
                        Ok(()) => limit.count(front.answer(&command, from_node.len() > 0)),
                        Err(error) => error.into(),
                    }),
                    FrontStep::Observe(command) => {
                        front.observe(&command, from_node.as_slice().first().unwrap_or(&Value::Null));
                    }
                },
            }
        }
        replies.extend(from_node);
        Value::Array(replies)
    }

    fn report_failure(self, error: &Value, front: &mut dyn FrontEnd) {
        for turn in self.turns {
            if let Turn::Front(step) = turn
                && let FrontStep::Observe(command) = *step
            {
                front.observe(&command, error);
            }
        }
    }
}

impl Sessions {
    #[inline]
    pub fn open_transaction(&mut self, session: SessionId) -> Option<OpenTransaction<'_>> {
        let client = self.clients.get_mut(&session)?;
        Some(OpenTransaction { transaction: client.transaction.as_mut()?, backlog: &mut client.backlog })
    }

    pub fn take_remainder(&mut self, session: SessionId) -> Remainder {
        self.clients.get_mut(&session).map(|client| std::mem::take(&mut client.remainder)).unwrap_or_default()
    }
}
