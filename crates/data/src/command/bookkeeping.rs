//! Bounds the *bookkeeping* of a disk keyspace: pending entries, consumers, and the deadlines of a large hash's fields.
//!
//! These stay in memory while their items are on disk, and the commands that add to them lack `DENYOOM`, as in Redis. Such commands cannot
//! simply be refused while memory is full, because the consumers of a queue must go on. So a leader refuses them in steps:
//!
//! | the node | its bookkeeping | what may not add to it |
//! |---|---|---|
//! | within its limit | any | nothing |
//! | over it | within the allowance | nothing |
//! | over it | over the allowance | a group or hash that holds much already |
//! | far over it | over the allowance | any group or hash |
//!
//! A partition that holds no more than an equal share of the allowance is never refused.
//!
//! Invariant: only a leader refuses, and before it logs the command. No entry's result depends on the limit.

use crate::Command;
use crate::command::context::View;
use crate::command::cost::entries::MAX_DEPTH;
use crate::store::Store;
use crate::store::spill::{Spiller, Storage};

/// The allowance of a full node is an eighth of its limit, or this much.
const SHARED_BYTES_MIN: u64 = 8 << 20;
/// A node is far over its limit by an eighth of that, or by this much.
const EXCESS_BYTES_MIN: u64 = 32 << 20;
/// A group or hash holds much from this size on. That is about 2,000 pending entries.
pub(crate) const HELD_BYTES_MAX: usize = 256 << 10;

/// Estimates what a command adds, without the disk.
pub(crate) type Bookkeeping = fn(&View<'_>, &Command) -> Addition;

#[derive(Clone, Copy, Default)]
pub(crate) struct Addition {
    pub(crate) bytes: usize,
    /// Whether some of it goes to a group or hash that holds much.
    pub(crate) is_for_large: bool,
}

impl Addition {
    /// `bytes` for a group or hash that has `held_bytes`.
    pub(crate) fn new(bytes: usize, held_bytes: usize) -> Addition {
        Addition { bytes, is_for_large: bytes > 0 && held_bytes >= HELD_BYTES_MAX }
    }

    pub(crate) fn and(self, other: Addition) -> Addition {
        Addition { bytes: self.bytes + other.bytes, is_for_large: self.is_for_large || other.is_for_large }
    }
}

/// How far a partition's bookkeeping may grow while its node's memory is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BookkeepingLimit {
    share_bytes: u64,
    is_far_over: bool,
}

impl BookkeepingLimit {
    /// The limit of each of so many partitions in disk keyspaces, at a node whose data exceeds `limit_bytes`. There is none while their
    /// `bookkeeping_bytes` are within the allowance.
    pub fn of_full_node(
        limit_bytes: u64,
        used_bytes: u64,
        bookkeeping_bytes: u64,
        partitions: usize,
    ) -> Option<BookkeepingLimit> {
        let allowance_bytes = (limit_bytes / 8).max(SHARED_BYTES_MIN);
        (bookkeeping_bytes > allowance_bytes).then(|| BookkeepingLimit {
            share_bytes: allowance_bytes / partitions.max(1) as u64,
            is_far_over: used_bytes.saturating_sub(limit_bytes) > (limit_bytes / 8).max(EXCESS_BYTES_MIN),
        })
    }
}

/// What a command adds, together with those that it carries.
fn addition(view: &View<'_>, command: &Command, depth: usize) -> Addition {
    let Some(parts) = command.carried().filter(|_| depth < MAX_DEPTH) else {
        return command.spec().bookkeeping.map_or_else(Addition::default, |estimate| estimate(view, command));
    };
    let decoded = parts.filter_map(|at| Command::decode(command.arguments().slice(at)).ok());
    decoded.map(|part| addition(view, &part, depth + 1)).fold(Addition::default(), Addition::and)
}

impl Store {
    /// What a command that carries no others adds, if the partition belongs to a disk keyspace.
    #[inline]
    pub(crate) fn added_bookkeeping_bytes(&self, command: &Command) -> usize {
        let estimate = command.spec().bookkeeping.filter(|_| self.spill.is_some());
        estimate.map_or(0, |estimate| estimate(&self.view(self.applied_stamp_ms), command).bytes)
    }
}

impl Storage<'_> {
    /// Whether a write must be refused with `OOM`, although it may lack [`crate::Flags::DENYOOM`]. The caller has found memory full.
    pub fn exceeds_bookkeeping(&self, write: &Command, wall_ms: u64) -> bool {
        let store = self.store;
        let Some(limit) = store.local.bookkeeping_limit else { return false };
        if store.contents.residency.bookkeeping_bytes <= limit.share_bytes {
            return false;
        }
        let added = addition(&store.view(wall_ms), write, 0);
        added.is_for_large || (limit.is_far_over && added.bytes > 0)
    }
}

impl Spiller<'_> {
    /// Sets the limit for [`Storage::exceeds_bookkeeping`]. There is none while the node's memory is not full.
    pub fn limit_bookkeeping(&mut self, limit: Option<BookkeepingLimit>) {
        self.store.local.bookkeeping_limit = limit;
    }
}
