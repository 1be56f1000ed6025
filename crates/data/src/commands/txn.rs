//! Commands and internal entries of transactions across partitions: ids 768 to 799, and 1552.

use super::internal::internal;
use super::*;
use crate::command::cost::entries;
use crate::entry::transaction::{fields, state, steps};

pub(crate) const REQUEST: CommandId = CommandId(780);
pub(crate) const RECORDS: CommandId = CommandId(781);
pub(crate) const EXPORT_KEY: CommandId = CommandId(782);
pub(crate) const PUT_KEY: CommandId = CommandId(783);
pub(crate) const PROBE: CommandId = CommandId(784);
pub(crate) const PUT_FIELDS: CommandId = CommandId(1552);

const INSPECT: Flags = Flags::STALE.and(Flags::NOSCRIPT).and(Flags::NO_MULTI);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(768 "txn" -2, Flags::CONTAINER, NONE &[], Cluster "0.1.0" "as its subcommands",
        "Inspects transactions across partitions.", "", &[], Node),
    row!(769 "txn|list" 2, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Lists the transactions that are prepared and not yet finished.", "", &[VARIES], Node),
    row!(770 "txn|info" -2, INSPECT.and(Flags::ADMIN).and(Flags::DANGEROUS), NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Shows an unfinished transaction and its keys, or this node's counters.", "[id]", &[VARIES], Node),
    row!(771 "txn|help" 2, ALWAYS, NONE &[], Cluster "0.1.0" "O(1)",
        "Lists the subcommands of TXN.", "", &[], Node),
    internal(REQUEST, "entry-transaction", -4, INSPECT, NONE, Node, Cost::Node),
    internal(RECORDS, "entry-transaction-records", -2, Flags::WRITE, NONE, Mutate(state::apply_records),
        Data(TREE_WRITE, entries::transaction_records)),
    internal(EXPORT_KEY, "entry-export-key", 2, Flags::READONLY, ONE, Read(steps::read_export),
        Data(WORD, entries::export_key)),
    internal(PUT_KEY, "entry-put-key", 4, Flags::WRITE, ONE, Mutate(steps::apply_put), Data(WORD, entries::put_key))
        .ignoring_values(),
    internal(PUT_FIELDS, "entry-put-fields", 3, Flags::WRITE, ONE, Mutate(fields::apply_put_fields),
        Data(WORD, entries::put_fields)),
    internal(PROBE, "entry-probe", 3, Flags::WRITE, ONE, Mutate(steps::apply_probe), Data(KEY, entries::carrier)),
];
