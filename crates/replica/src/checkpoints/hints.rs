//! Hints: records in the write-ahead log that say how far a replica has applied its entries.
//!
//! [Marks](super::marks) are as far apart as the node's memory allows. A node that starts with less memory uses hints to apply and release
//! the entries between them (`node: recovery/logs.rs`). Unlike a mark, a hint has no effect on the running protocol, and nothing waits for it.
//!
//! ```text
//! hint   group u64, index u64, term u64
//! ```

use bytes::Buf;
use keypact_catalog::{Durability, Feature};
use keypact_log::Position;
use keypact_protocol::GroupId;
use keypact_shared::env::Env;

use crate::replica::Core;

/// The group of the hints in the write-ahead log. The catalog never allocates this id.
pub const HINTS: GroupId = GroupId(u32::MAX as u64 - 2);
/// About the most memory that the entries after the last hints of all groups take in recovery.
const UNHINTED_BYTES: usize = 16 << 20;

pub fn decode_hints(mut hint: &[u8]) -> Option<(GroupId, Position)> {
    let mut number = || hint.try_get_u64_le().ok();
    Some((GroupId(number()?), Position { index: number()?, term: number()? }))
}

#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// The size of the log at the last hint, or its least size since.
    log_bytes: u64,
}

impl Hints {
    /// Logs a hint if the log, which has this size in memory, has grown enough.
    #[inline]
    pub(crate) fn follow_log(&mut self, log_bytes: u64, core: &Core, env: &mut Env<'_>) {
        self.log_bytes = self.log_bytes.min(log_bytes);
        let unhinted_bytes = match env.shared.options.resident_buffer_bytes {
            // A test's logs are short.
            Some(_) => UNHINTED_BYTES.min(env.config().checkpoint_after_bytes) as u64,
            None => UNHINTED_BYTES as u64,
        };
        if (log_bytes - self.log_bytes) * env.shared.memory.replica_count() > unhinted_bytes {
            self.log_bytes = log_bytes;
            log_hint(core, env);
        }
    }
}

fn log_hint(core: &Core, env: &mut Env<'_>) {
    let is_useful = env.shared.options.spill_area.is_some()
        && core.descriptor.as_ref().is_some_and(|it| it.policy.durability != Durability::None)
        && env.shared.catalog.supports(Feature::LogHints)
        && Feature::LogHints.is_in(env.shared.peers.directory_version());
    let Some(tail) = core.adapter.tail().filter(|_| is_useful) else { return };
    // Entries that wait for a job have been delivered, which is all that recovery needs to know.
    let delivered = core.output.deliveries.back().map_or(core.applied_index(), |delivery| delivery.index);
    let index = delivered.max(tail.base().index);
    if let Some(term) = tail.term_at(index) {
        let hint = [core.group.0, index, term].map(u64::to_le_bytes);
        env.io.append(HINTS, &|buffer| buffer.extend_from_slice(hint.as_flattened()));
    }
}
