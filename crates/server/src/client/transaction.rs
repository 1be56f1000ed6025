//! The server's part of `MULTI`. The node queues and executes data commands; this keeps the commands that the server answers, and
//! remembers errors that the node never saw.

use keypact_data::Command;
use keypact_resp::ErrorReply;

use crate::disk::space::Refusal;

/// Bytes of server commands in one transaction.
const DEFERRED_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Transaction {
    /// Server commands and `SELECT`s, with their positions in the reply to `EXEC`.
    pub(super) deferred: Vec<(usize, Command)>,
    /// The permissions changed after `MULTI`, so the queued commands may no longer be allowed.
    pub(super) has_stale_permissions: bool,
    deferred_bytes: usize,
    commands: usize,
    bytes: usize,
    pub(super) has_writes: bool,
    /// The strictest that the disks of the queued commands' partitions called for.
    pub(super) refusal: Refusal,
    /// A command was rejected, so `EXEC` fails.
    pub(super) is_aborted: bool,
    /// `MULTI` itself failed. Clients send a whole transaction at once, so its commands must not run one by one.
    pub(super) is_refused: bool,
    /// The reply to `EXEC`, if the node was given `DISCARD` in its place.
    pub(super) failure: Option<ErrorReply>,
}

impl Transaction {
    pub(super) fn size(&self) -> (usize, usize) {
        (self.commands, self.bytes)
    }

    /// Counts a command that has a position in the reply to `EXEC`.
    pub(super) fn count(&mut self, command: &Command) {
        self.commands += 1;
        self.bytes += command.arguments().buffer.len();
    }

    /// Keeps the next command until `EXEC` is answered. Returns whether it fits.
    pub(super) fn defer(&mut self, command: &Command) -> bool {
        self.deferred_bytes += size_of::<Command>() + command.arguments().buffer.len();
        let fits = self.deferred_bytes <= DEFERRED_BYTES_MAX;
        if fits {
            self.deferred.push((self.commands, command.clone()));
        }
        fits
    }
}
