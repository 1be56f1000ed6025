//! The internal commands of [`crate::entry::relocation`]: ids 1820 to 1839.

use super::internal::internal;
use super::*;
use crate::convergent::commands as gossip;
use crate::entry::relocation::{source, suitability, target};

pub(crate) const CHECK: CommandId = CommandId(1820);
pub(crate) const ESTIMATE: CommandId = CommandId(1821);
pub(crate) const OPEN: CommandId = CommandId(1822);
pub(crate) const IMPORT: CommandId = CommandId(1823);
pub(crate) const SEAL: CommandId = CommandId(1824);
pub(crate) const ACTIVATE: CommandId = CommandId(1825);
pub(crate) const FENCE: CommandId = CommandId(1826);
pub(crate) const UNFENCE: CommandId = CommandId(1827);
pub(crate) const TRIM: CommandId = CommandId(1828);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    internal(CHECK, "entry-relocation-check", 3, Flags::READONLY, NONE, Read(suitability::read_check),
        Data(WORD, suitability::check_cost))
        .gossip(|_| Ok(Value::ok()), Work::Whole),
    internal(ESTIMATE, "entry-relocation-estimate", 3, Flags::READONLY, NONE, Read(suitability::read_estimate),
        Data(WORD, suitability::estimate_cost))
        .gossip(gossip::keys::estimate, Work::AllItems),
    internal(OPEN, "entry-relocation-open", -3, Flags::WRITE, NONE, Mutate(target::apply_open), Cost::Arguments(KEY))
        .gossip(|_| Ok(Value::ok()), Work::Whole),
    internal(IMPORT, "entry-relocation-import", 3, Flags::WRITE, NONE, Mutate(target::apply_import),
        Data(WORD, target::import_cost)),
    internal(SEAL, "entry-relocation-seal", 3, Flags::WRITE, NONE, Mutate(target::apply_seal), CONSTANT),
    internal(ACTIVATE, "entry-relocation-activate", 3, Flags::WRITE, NONE, Mutate(target::apply_activate),
        Data(WORD, target::activate_cost)),
    internal(FENCE, "entry-relocation-fence", 3, Flags::WRITE, NONE, Mutate(source::apply_fence),
        Data(WORD, cost::entries::checks_watches)),
    internal(UNFENCE, "entry-relocation-unfence", 3, Flags::WRITE, NONE, Mutate(source::apply_unfence), CONSTANT)
        .gossip(|_| Ok(Value::ok()), Work::Whole),
    internal(TRIM, "entry-relocation-trim", 3, Flags::WRITE, NONE, Mutate(source::apply_trim),
        Data(WORD, source::trim_cost)),
];
