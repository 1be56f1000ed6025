//! The errors that refuse a command for lack of resources. Unlike other errors, they refuse all of its transaction or script.

use keypact_resp::{ErrorReply, Value};

use super::Command;
use super::allowance::TOO_SLOW;
use super::context::REPLY_TOO_LARGE;
pub use crate::account::meter::TOO_LARGE;
use crate::entry::refusals::for_each_error;

/// `TOO_LARGE` with advice, for a command that names a large collection on disk.
pub(crate) const TOO_MANY_RUNS: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the command needs more of a collection on disk than fits in memory; use a range, COUNT or a scan, or raise 'maxmemory'",
);

/// The reply to a `RESTORE` whose payload could not be expanded within its memory.
pub(crate) const TOO_EXPANDED: ErrorReply =
    ErrorReply::fixed("ERR", "Bad data format, or the value needs more memory than the node can spare");

/// Whether the error refuses a command because of the memory or the time that it would take.
pub(crate) fn is_for_resources(error: &ErrorReply) -> bool {
    [TOO_LARGE, TOO_MANY_RUNS, TOO_EXPANDED, TOO_SLOW, REPLY_TOO_LARGE].contains(error)
}

/// Whether the reply is such an error. The limits on the main thread are cautious, so a job may still serve the command.
#[inline]
pub fn is_refusal(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if is_for_resources(error))
}

/// The first such error in the reply to a command, or to any command of a transaction.
#[inline]
pub fn find(command: &Command, reply: &Value) -> Option<ErrorReply> {
    match reply {
        Value::Error(_) | Value::Array(_) => find_among_errors(command, reply),
        _ => None,
    }
}

fn find_among_errors(command: &Command, reply: &Value) -> Option<ErrorReply> {
    let mut first = None;
    for_each_error(command, reply, &mut |_, error| {
        if first.is_none() && is_for_resources(error) {
            first = Some(error.clone());
        }
    });
    first
}
