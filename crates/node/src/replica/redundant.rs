//! Writes that would change nothing, answered as lease reads. Sets that deduplicate get mostly such writes.

use keypact_data::Command;
use keypact_protocol::ReadLevel;
use keypact_resp::Value;

use super::Replica;
use crate::catalog::ReadPolicy;
use crate::env::Env;
use crate::wire::Token;

impl Replica {
    /// The reply to a write that needs no entry, and the position that the session must see from now on.
    ///
    /// The write must be free of locks, and its stream must have nothing in flight. Other streams' unapplied entries are
    /// unacknowledged, so the write may be ordered before them.
    #[inline]
    pub(crate) fn answer_redundant(&mut self, command: &Command, env: &Env<'_>) -> Option<(Value, Token)> {
        let partition = self.partition.as_ref().filter(|_| self.reads == ReadPolicy::Lease)?;
        let reply = partition.reply_if_redundant(command, self.context(env.context).wall_ms)?;
        if !self.adapter.can_read_now(ReadLevel::Lease, env.now_ns()) || self.is_out_of_memory(env.shared) {
            return None;
        }
        self.operations += 1;
        Some((reply, Token { term: self.view.term, index: partition.applied_index() }))
    }
}
