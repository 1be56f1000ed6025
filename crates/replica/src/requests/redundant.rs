//! Answers writes that would change nothing as lease reads. A set that deduplicates, for example, gets mostly such `SADD`s.

use keypact_catalog::ReadPolicy;
use keypact_data::Command;
use keypact_protocol::ReadLevel;
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::wire::Token;

use crate::memory::eviction::Evictions;
use crate::replica::Core;

/// Checking a longer command would hold up the main thread.
const ARGUMENTS_MAX: usize = 256;

/// The reply to a write that needs no entry, and the position that the session must see from now on.
///
/// Other streams' unapplied entries are unacknowledged, so the write may be ordered before them.
#[inline]
pub(crate) fn answer(
    command: &Command,
    core: &Core,
    evictions: &Evictions,
    env: &Env<'_>,
) -> Option<(Value, Token)> {
    let is_short = command.arguments().len() <= ARGUMENTS_MAX;
    let partition = core.delivered_state().filter(|_| core.read_policy == ReadPolicy::Lease && is_short)?;
    let reply = partition.reply_if_redundant(command, core.context(env.context).wall_ms)?;
    if !core.adapter.can_read_now(ReadLevel::Lease, env.now_ns()) || evictions.is_out_of_memory(env.shared) {
        return None;
    }
    Some((reply, core.position()))
}
