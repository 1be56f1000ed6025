//! The server's part of `MULTI`. The node queues and executes data commands; this keeps the commands that the server answers, and
//! remembers errors that the node never saw.

use keypact_data::Command;
use keypact_node::Node;
use keypact_resp::{ErrorReply, Value};

use super::classes::{Class, may_write};
use crate::disk::Refusal;

/// The most bytes of server commands in one transaction, and of their replies.
pub(crate) const DEFERRED_BYTES_MAX: usize = 16 << 20;
const MULTI_REFUSED: &str = "MULTI failed, so no command runs until EXEC or DISCARD";
const EXEC_ABORTED: ErrorReply =
    ErrorReply::fixed("EXECABORT", "Transaction discarded because of previous errors.");
const PERMISSIONS_CHANGED: ErrorReply = ErrorReply::fixed(
    "NOPERM",
    "ACLs rules changed between the moment the transaction was accumulated and the EXEC call; nothing was applied",
);

/// What the dispatcher does with a command that arrives inside `MULTI`.
pub(crate) enum Step {
    Reply(Value),
    /// The command fails, and so will `EXEC`.
    Reject {
        error: ErrorReply,
        is_select: bool,
    },
    /// The node discards the transaction, and `EXEC` gets this error.
    Abort(ErrorReply),
    /// The node answers the command.
    Submit,
    /// The node answers `EXEC`, and the server then inserts the replies to its own commands.
    SubmitAndMerge,
}

#[derive(Default)]
pub(crate) struct Transaction {
    /// Server commands and `SELECT`s, with their positions in the reply to `EXEC`.
    pub(crate) deferred: Vec<(usize, Command)>,
    /// The memory that they take.
    pub(super) deferred_bytes: usize,
    /// What the last valid `SELECT` among them chooses.
    pub(super) database: Option<u8>,
    /// The permissions changed after `MULTI`, so the queued commands may no longer be allowed.
    pub(super) has_stale_permissions: bool,
    commands: usize,
    bytes: usize,
    /// The memory to reserve for the large replies of its commands.
    pub(crate) reply_bytes: usize,
    pub(super) has_writes: bool,
    /// The strictest that the disks of the queued commands' partitions called for.
    pub(super) refusal: Refusal,
    /// A command was rejected, so `EXEC` fails.
    pub(super) is_aborted: bool,
    /// `MULTI` itself failed. Clients send a whole transaction at once, so its commands must not run one by one.
    pub(crate) is_refused: bool,
    /// The reply to `EXEC`, if the node was given `DISCARD` in its place.
    pub(crate) failure: Option<ErrorReply>,
}

impl Transaction {
    /// Takes the next command of a connection's `open` transaction, and removes the transaction if the command ends it.
    pub(crate) fn take(
        open: &mut Option<Box<Transaction>>,
        command: &Command,
        class: Class,
        node: &Node,
        is_allowed: fn(&Command) -> bool,
    ) -> Step {
        let transaction = open.as_mut().expect("the caller has checked");
        let reject = |text: &'static str, is_select| Step::Reject { error: ErrorReply::err(text), is_select };
        match class {
            Class::Exec | Class::Discard if transaction.is_refused => {
                *open = None;
                return Step::Reply(if class == Class::Exec {
                    Value::Error(EXEC_ABORTED)
                } else {
                    Value::ok()
                });
            }
            _ if transaction.is_refused => return reject(MULTI_REFUSED, class == Class::Select),
            Class::Exec if transaction.is_aborted => return Step::Abort(EXEC_ABORTED),
            Class::Exec if transaction.has_stale_permissions => return Step::Abort(PERMISSIONS_CHANGED),
            Class::Exec if !transaction.deferred.is_empty() => return Step::SubmitAndMerge,
            Class::Exec | Class::Discard => *open = None,
            // The node answers these with an error and keeps the transaction.
            Class::Multi | Class::Watch => {}
            Class::Immediate | Class::Server | Class::Select | Class::Subscription | Class::Sync => {
                if !is_allowed(command) {
                    return reject("Command not allowed inside a transaction", false);
                }
                if !transaction.defer(command) {
                    return reject("the transaction is too large", class == Class::Select);
                }
                transaction.count(command);
                if class == Class::Select {
                    transaction.database = command.selected_database().ok().or(transaction.database);
                }
                if matches!(class, Class::Immediate | Class::Server) {
                    return Step::Reply(Value::Simple("QUEUED"));
                }
            }
            _ => {
                transaction.has_writes |= may_write(command) && !node.is_read_only_script(command);
                transaction.count(command);
            }
        }
        Step::Submit
    }

    pub(super) fn size(&self) -> (usize, usize) {
        (self.commands, self.bytes)
    }

    /// Counts a command that has a position in the reply to `EXEC`.
    fn count(&mut self, command: &Command) {
        self.commands += 1;
        self.bytes += command.arguments().buffer.len();
    }

    /// Keeps the next command until `EXEC` is answered. Returns whether it fits.
    fn defer(&mut self, command: &Command) -> bool {
        let bytes = self.deferred_bytes + size_of::<Command>() + command.arguments().buffer.len();
        let fits = bytes <= DEFERRED_BYTES_MAX;
        if fits {
            self.deferred_bytes = bytes;
            self.deferred.push((self.commands, command.clone()));
        }
        fits
    }
}
