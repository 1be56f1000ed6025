//! Decides which writes a leader evaluates before it logs them.
//!
//! No replica may refuse a committed entry for reasons of its own. So a write that may need much memory first runs under the leader's
//! meter, where it can wait or be refused as a whole.

use keypact_catalog::Feature;
use keypact_data::{Command, entry, script};
use keypact_shared::env::{Env, Shared};
use keypact_support::plant::NodeBug;

use crate::memory::misses::LOAD_BYTES_MAX;
use crate::replica::Core;

/// A pop with a higher estimate is logged as it is, so that no meter can keep a queue from draining. Its reply is too long to be kept.
const EVALUATED_POP_BYTES_MAX: usize = 64 << 20;

/// Whether the leader logs the command's effects instead of the command.
#[inline]
pub(crate) fn is_evaluated(command: &Command, core: &Core, env: &Env<'_>) -> bool {
    script::is_call(command)
        || needs_staging(command, env)
        || ((may_exceed_limits(command, core, env.shared) || may_load_much(command, core))
            && entry::can_evaluate(command))
}

/// Only effects can span several entries.
#[inline]
fn needs_staging(command: &Command, env: &Env<'_>) -> bool {
    let entry_bytes = env.config().entry_limit_bytes().min(env.shared.options.staging_above_bytes);
    command.needs_staging(entry_bytes)
        && (command.is_revised_restore() || env.shared.catalog.supports(Feature::LargeValues))
}

/// Whether the write may multiply its input, or return a large reply.
#[inline(never)]
pub(crate) fn may_exceed_limits(write: &Command, core: &Core, shared: &Shared) -> bool {
    // This bug shows only after a wrong estimate, which no workload can arrange.
    if NodeBug::FollowerIgnoresMark.is_planted() {
        return false;
    }
    let Some(estimates) = core.partition().map(|partition| partition.estimates()) else { return false };
    let limited_bytes = estimates.limited_bytes(write);
    let taken_bytes = estimates.taken_bytes(write);
    if limited_bytes == 0 && taken_bytes == 0 {
        return false;
    }
    // Only an evaluation can leave a reply out of those that the replicas keep.
    let kept_bytes_max = shared.memory.kept_reply_bytes_max();
    limited_bytes > shared.jobs.unmetered_bytes_max().min(kept_bytes_max)
        || (taken_bytes > kept_bytes_max && taken_bytes <= EVALUATED_POP_BYTES_MAX)
}

/// Whether it may need much of what is on disk. That includes a `RENAME` of such data, so later writes wait until they can be judged.
///
/// A write also counts if its values are still on disk although it has waited for them, and damage may be the reason.
#[inline]
fn may_load_much(write: &Command, core: &Core) -> bool {
    let storage = core.partition().map(|partition| partition.storage());
    let Some(storage) = storage.filter(|storage| storage.has_cold_values()) else { return false };
    let needs = storage.needs(write);
    needs.is_unbounded() || needs.bytes() > LOAD_BYTES_MAX || (storage.may_have_damage() && !needs.is_empty())
}
