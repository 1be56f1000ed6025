//! Ids and rows of the internal entries, which [`crate::entry`] builds and executes.

use super::*;
use crate::entry::{self, range};
use crate::once;
use crate::table::Handler;

pub(crate) const BATCH: CommandId = CommandId(1024);
/// A batch with a command that may need more memory.
pub(crate) const GROWING_BATCH: CommandId = CommandId(1025);
pub(crate) const WATCH: CommandId = CommandId(1026);
pub(crate) const UNWATCH: CommandId = CommandId(1027);
pub(crate) const EFFECTS: CommandId = CommandId(1028);
pub(crate) const FENCE: CommandId = CommandId(1029);
pub(crate) const UNFENCE: CommandId = CommandId(1030);
pub(crate) const EVICT: CommandId = CommandId(1031);
pub(crate) const REBASE_CLOCK: CommandId = CommandId(1032);
pub(crate) const STATE_HASH: CommandId = CommandId(1033);
pub(crate) const SET_RANGE: CommandId = CommandId(1034);
pub(crate) const IMPORT: CommandId = CommandId(1035);
pub(crate) const TRIM: CommandId = CommandId(1036);
pub(crate) const EXPORT: CommandId = CommandId(1037);
pub(crate) const SPLIT_POINT: CommandId = CommandId(1038);
pub(crate) const SET_SLOTS: CommandId = CommandId(1039);
pub(crate) const ONCE: CommandId = CommandId(1040);
pub(crate) const GROWING_ONCE: CommandId = CommandId(1041);
/// An envelope around a script call, which the leader evaluates.
pub(crate) const ONCE_CALL: CommandId = CommandId(1042);
pub(crate) const ONCE_RECORD: CommandId = CommandId(1043);
pub(crate) const EXPIRE_REPLIES: CommandId = CommandId(1044);

pub(crate) const ROWS: &[Spec] = &[
    internal(BATCH, "entry-batch", -3, Flags::WRITE, COUNT_2, Mutate(entry::apply_batch)),
    internal(GROWING_BATCH, "entry-growing-batch", -3, GROW, COUNT_2, Mutate(entry::apply_batch)),
    internal(WATCH, "entry-watch", -3, Flags::WRITE, COUNT_2, Mutate(entry::apply_watch)),
    internal(UNWATCH, "entry-unwatch", 2, Flags::WRITE, NONE, Mutate(entry::apply_unwatch)),
    internal(EFFECTS, "entry-effects", -3, Flags::WRITE, NONE, Mutate(entry::apply_effects)),
    internal(FENCE, "entry-fence", 3, Flags::WRITE, NONE, Mutate(entry::apply_fence)),
    internal(UNFENCE, "entry-unfence", 3, Flags::WRITE, NONE, Mutate(entry::apply_unfence)),
    internal(EVICT, "entry-evict", -3, Flags::WRITE, NONE, Mutate(entry::apply_evict)),
    internal(REBASE_CLOCK, "entry-rebase-clock", 2, Flags::WRITE, NONE, Mutate(entry::apply_rebase_clock)),
    internal(STATE_HASH, "entry-state-hash", 1, Flags::WRITE, NONE, Mutate(entry::apply_state_hash)),
    internal(SET_RANGE, "entry-set-range", 4, Flags::WRITE, NONE, Mutate(range::apply_set_range)),
    internal(IMPORT, "entry-import", -2, Flags::WRITE, NONE, Mutate(range::apply_import)),
    internal(TRIM, "entry-trim", 2, Flags::WRITE, NONE, Mutate(range::apply_trim)),
    internal(EXPORT, "entry-export", 3, Flags::READONLY, NONE, Read(range::read_export)),
    internal(SPLIT_POINT, "entry-split-point", 1, Flags::READONLY, NONE, Read(range::read_split_point)),
    internal(SET_SLOTS, "entry-set-slots", 2, Flags::WRITE, NONE, Mutate(entry::apply_set_slots)),
    internal(ONCE, "entry-once", -4, Flags::WRITE, COUNT_2, Mutate(once::apply)),
    internal(GROWING_ONCE, "entry-growing-once", -4, GROW, COUNT_2, Mutate(once::apply)),
    internal(ONCE_CALL, "entry-once-call", -4, Flags::WRITE, COUNT_2, Mutate(once::apply)),
    internal(ONCE_RECORD, "entry-once-record", -4, Flags::WRITE, COUNT_2, Mutate(once::apply_record)),
    internal(
        EXPIRE_REPLIES,
        "entry-expire-replies",
        2,
        Flags::WRITE,
        NONE,
        Mutate(once::apply_expire_replies),
    ),
];

/// The row of an entry that no client can name.
pub(super) const fn internal(
    id: CommandId,
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: Keys,
    handler: Handler,
) -> Spec {
    Spec { id, name, arity, ..row!(0 "" 0, flags, keys &[], Internal "" "", "", "", &[], handler) }
}
