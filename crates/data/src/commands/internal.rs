//! Ids and rows of the internal entries, which [`crate::entry`] builds and executes.

use super::*;
use crate::command::cost::entries;
use crate::convergent::commands as gossip;
use crate::entry::{self, once, range, sequence, staged};
use crate::store::provisional;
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
pub(crate) const BEGIN_PROVISIONAL: CommandId = CommandId(3072);
pub(crate) const END_PROVISIONAL: CommandId = CommandId(3073);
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
pub(crate) const STAGE: CommandId = CommandId(1536);
pub(crate) const STAGED_EFFECTS: CommandId = CommandId(1537);
pub(crate) const KEEP_REPLY: CommandId = CommandId(2060);
pub(crate) const KEEP_READS: CommandId = CommandId(2061);
pub(crate) const LOOK_UP: CommandId = CommandId(2062);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    internal(BATCH, "entry-batch", -3, Flags::WRITE, COUNT_2, Mutate(entry::apply_batch),
        Data(KEY, entries::carrier))
        .gossip(gossip::batch, Work::Batch),
    internal(GROWING_BATCH, "entry-growing-batch", -3, GROW, COUNT_2, Mutate(entry::apply_batch),
        Data(KEY, entries::carrier))
        .gossip(gossip::batch, Work::Batch),
    internal(WATCH, "entry-watch", -3, Flags::WRITE, COUNT_2, Mutate(entry::apply_watch),
        Cost::Arguments(TREE_WRITE))
        .gossip(|_| Err(gossip::unsupported("watch", reasons::CONDITIONAL)), Work::Whole),
    internal(UNWATCH, "entry-unwatch", 2, Flags::WRITE, NONE, Mutate(entry::apply_unwatch),
        Data(WORD, entries::unwatch))
        .gossip(|_| Ok(Value::ok()), Work::Whole),
    internal(EFFECTS, "entry-effects", -3, Flags::WRITE, NONE, Mutate(entry::apply_effects),
        Data(KEY, entries::carrier)),
    internal(STAGE, "entry-stage", 3, Flags::WRITE, NONE, Mutate(staged::apply_part), CONSTANT),
    internal(STAGED_EFFECTS, "entry-staged-effects", 2, Flags::WRITE, NONE, Mutate(staged::apply_all),
        Data(WORD, staged::cost)),
    internal(FENCE, "entry-fence", 3, Flags::WRITE, NONE, Mutate(entry::apply_fence), Data(WORD, entries::fence))
        .gossip(gossip::keys::check_prefix, Work::AllKeys),
    internal(UNFENCE, "entry-unfence", 3, Flags::WRITE, NONE, Mutate(entry::apply_unfence), CONSTANT)
        .gossip(|_| Ok(Value::ok()), Work::Whole),
    internal(EVICT, "entry-evict", -3, Flags::WRITE, NONE, Mutate(entry::apply_evict),
        Elements(2.0 * KEY, entries::evict)),
    internal(REBASE_CLOCK, "entry-rebase-clock", 2, Flags::WRITE, NONE, Mutate(entry::apply_rebase_clock), CONSTANT),
    internal(BEGIN_PROVISIONAL, "entry-begin-provisional-time", 1, Flags::WRITE, NONE, Mutate(provisional::apply_begin),
        CONSTANT),
    internal(END_PROVISIONAL, "entry-end-provisional-time", 1, Flags::WRITE, NONE, Mutate(provisional::apply_end),
        Data(WORD, provisional::end_cost)),
    internal(STATE_HASH, "entry-state-hash", 1, Flags::WRITE, NONE, Mutate(entry::apply_state_hash), CONSTANT),
    internal(SET_RANGE, "entry-set-range", 4, Flags::WRITE, NONE, Mutate(range::apply_set_range),
        Data(WORD, entries::checks_watches)),
    internal(IMPORT, "entry-import", -2, Flags::WRITE, NONE, Mutate(range::apply_import),
        Data(WORD, entries::import_page)),
    internal(TRIM, "entry-trim", 2, Flags::WRITE, NONE, Mutate(range::apply_trim), Data(WORD, entries::trim_range)),
    internal(EXPORT, "entry-export", 3, Flags::READONLY, NONE, Read(range::read_export),
        Data(WORD, entries::export_page)),
    internal(SPLIT_POINT, "entry-split-point", 1, Flags::READONLY, NONE, Read(range::read_split_point), CONSTANT),
    internal(SET_SLOTS, "entry-set-slots", 2, Flags::WRITE, NONE, Mutate(entry::apply_set_slots),
        Data(WORD, entries::checks_watches)),
    internal(ONCE, "entry-once", -4, Flags::WRITE, COUNT_2, Mutate(once::apply), Data(WORD, entries::once))
        .gossip(|_| Err(gossip::unsupported("once", reasons::CONDITIONAL)), Work::Whole),
    internal(GROWING_ONCE, "entry-growing-once", -4, GROW, COUNT_2, Mutate(once::apply), Data(WORD, entries::once))
        .gossip(|_| Err(gossip::unsupported("once", reasons::CONDITIONAL)), Work::Whole),
    internal(ONCE_CALL, "entry-once-call", -4, Flags::WRITE, COUNT_2, Mutate(once::apply), CONSTANT)
        .gossip(|_| Err(gossip::unsupported("once", reasons::CONDITIONAL)), Work::Whole),
    internal(ONCE_RECORD, "entry-once-record", -4, Flags::WRITE, COUNT_2, Mutate(once::apply_record), CONSTANT)
        .ignoring_values(),
    internal(EXPIRE_REPLIES, "entry-expire-replies", 2, Flags::WRITE, NONE, Mutate(once::apply_expire_replies),
        Data(WORD, entries::expire_replies)),
    internal(KEEP_REPLY, "entry-keep-reply", 3, Flags::WRITE, NONE, Mutate(sequence::apply_reply), CONSTANT),
    internal(KEEP_READS, "entry-keep-reads", 3, Flags::WRITE, NONE, Mutate(sequence::apply_reads),
        Data(WORD, entries::keep_reads)),
    internal(LOOK_UP, "entry-look-up", 2, Flags::WRITE, NONE, Mutate(sequence::apply_look_up), CONSTANT),
];

/// The row of an entry that no client can name.
pub(crate) const fn internal(
    id: CommandId,
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: Keys,
    handler: Handler,
    cost: Cost,
) -> Spec {
    Spec { id, name, arity, ..row!(0 "" 0, flags, keys &[], Internal "" "", "", "", &[], handler, cost) }
}
