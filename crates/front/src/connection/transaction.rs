//! What admission needs to know about a connection's transaction. The commands themselves are queued in the node's session.
//!
//! `EXEC` has no keys or arguments, so pauses, quotas, memory reservations and full disks judge it by this summary.

use keypact_data::Command;
use keypact_node::Node;

use super::classes::{Class, may_write};
use crate::disk::Refusal;

/// The most bytes of the front end's steps in one transaction.
const STEP_BYTES_MAX: usize = 16 << 20;

/// A summary of the commands that were admitted since `MULTI`.
#[derive(Default)]
pub(crate) struct Transaction {
    /// The memory of the steps that the session has queued for the front end.
    pub(super) step_bytes: usize,
    /// What the last valid `SELECT` chooses.
    pub(super) database: Option<u8>,
    /// The permissions changed after `MULTI`, so the queued commands may no longer be allowed.
    pub(crate) has_stale_permissions: bool,
    commands: usize,
    bytes: usize,
    /// The memory to reserve for the large replies of its commands.
    pub(crate) reply_bytes: usize,
    pub(crate) has_writes: bool,
    /// The strictest that the disks of the queued commands' partitions called for.
    pub(super) refusal: Refusal,
    /// `MULTI` itself failed. Clients send a whole transaction at once, so its commands must not run one by one.
    pub(crate) is_refused: bool,
}

impl Transaction {
    /// Adds a command that concerns only the node.
    #[inline]
    pub(crate) fn add(&mut self, command: &Command, node: &Node) {
        self.has_writes |= may_write(command, node);
        self.count(command);
    }

    /// Adds a command that the front end answers or observes. Returns whether it fits.
    pub(crate) fn add_step(&mut self, command: &Command, class: Class) -> bool {
        let bytes = self.step_bytes + size_of::<Command>() + command.arguments().buffer.len();
        if bytes > STEP_BYTES_MAX {
            return false;
        }
        self.step_bytes = bytes;
        self.count(command);
        if class == Class::Select
            && let Ok(database) = command.selected_database()
        {
            self.database = Some(database);
        }
        true
    }

    pub(crate) fn has_steps(&self) -> bool {
        self.step_bytes > 0
    }

    pub(super) fn size(&self) -> (usize, usize) {
        (self.commands, self.bytes)
    }

    fn count(&mut self, command: &Command) {
        self.commands += 1;
        self.bytes += command.arguments().buffer.len();
    }
}
