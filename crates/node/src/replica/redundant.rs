//! Writes that would change nothing, answered as lease reads. Sets that deduplicate get mostly such writes.

use keypact_data::Command;
use keypact_protocol::ReadLevel;
use keypact_resp::Value;

use super::Replica;
use crate::catalog::ReadPolicy;
use crate::env::Env;
use crate::wire::Token;

/// Checking a longer command would hold up the main thread.
const ARGUMENTS_MAX: usize = 256;

impl Replica {
    /// The reply to a write that needs no entry, and the position that the session must see from now on.
    ///
    /// The write must be free of locks, and its stream must have nothing in flight. Other streams' unapplied entries are
    /// unacknowledged, so the write may be ordered before them.
    #[inline]
    pub(crate) fn answer_redundant(&mut self, command: &Command, env: &Env<'_>) -> Option<(Value, Token)> {
        let is_short = command.arguments().len() <= ARGUMENTS_MAX;
        let partition = self.delivered_state().filter(|_| self.reads == ReadPolicy::Lease && is_short)?;
        let reply = partition.reply_if_redundant(command, self.context(env.context).wall_ms)?;
        if !self.adapter.can_read_now(ReadLevel::Lease, env.now_ns()) || self.is_out_of_memory(env.shared) {
            return None;
        }
        self.operations += 1;
        Some((reply, Token { term: self.view.term, index: self.applied_index() }))
    }
}
