//! Commands that do not fit one log entry, and strings beyond a partition's limit of 16 MiB.
//!
//! A leader evaluates such a command like a script, and [stages](crate::entry::staged) it in several entries. The limit on strings is
//! replicated state, and earlier releases have logged commands that it refused. So only an [extended](super::revision) write may exceed it.

use crate::limits::PLAIN_VALUE_BYTES;
use crate::table::keys::Movable;
use crate::table::{self, Flags, Place};
use crate::values::rdb::normalize::RESTORE;
use crate::{Command, Family, entry};

/// Whether the command with this name may store its arguments, and so take large ones.
pub fn takes_large_values(name: &[u8]) -> bool {
    table::find(name).is_some_and(|spec| match spec.place() {
        Place::Partition => spec.is_write() && !spec.flags.contains(Flags::BLOCKING),
        Place::Node => matches!(spec.name, "eval" | "evalsha" | "fcall" | "once"),
    })
}

/// Whether the command with this name touches only the key that is its first argument.
pub fn has_sole_key(name: &[u8]) -> bool {
    table::find(name).is_some_and(|spec| {
        (spec.first_key, spec.last_key) == (1, 1) && matches!(spec.movable, Movable::None)
    })
}

#[doc(hidden)]
impl Command {
    /// About the size of its arguments. It takes O(1) time.
    #[inline(always)]
    pub fn buffer_bytes(&self) -> usize {
        self.arguments().buffer.len()
    }

    /// Whether it may produce a string of over [`PLAIN_VALUE_BYTES`], for which it must be [extended](Command::extend).
    #[inline(always)]
    pub fn may_need_large_values(&self) -> bool {
        self.spec.grows_strings || self.buffer_bytes() > PLAIN_VALUE_BYTES
    }

    /// Whether this write needs more than `entry_bytes` in the log, and its leader can stage it in several entries.
    #[inline]
    pub fn needs_staging(&self, entry_bytes: usize) -> bool {
        let is_of_client = || self.spec.family != Family::Internal || self.carried().is_some();
        self.buffer_bytes() > entry_bytes / 2
            && self.encoded_len() > entry_bytes
            && entry::can_evaluate(self)
            && is_of_client()
    }

    /// Whether the leaders of cluster version 3 stage it too.
    pub fn is_revised_restore(&self) -> bool {
        self.id() == RESTORE && self.is_revised()
    }
}
