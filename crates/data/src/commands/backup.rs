//! Commands and internal entries of backup and restore: ids 832 to 863, and 1870 to 1879 for those that cluster version 2 lacks.

use super::internal::internal;
use super::*;
use crate::command::cost::entries;
use crate::entry::restore;

pub(crate) const RESTORE_CHECK: CommandId = CommandId(848);
pub(crate) const RESTORE_CLEAR: CommandId = CommandId(849);
pub(crate) const RESTORE_LOAD: CommandId = CommandId(850);

const ADMINISTER: Flags =
    Flags::STALE.and(Flags::NOSCRIPT).and(Flags::NO_MULTI).and(Flags::ADMIN).and(Flags::DANGEROUS);
const TRANSFER: Flags = ADMINISTER.and(Flags::SKIP_MONITOR).and(Flags::SKIP_SLOWLOG);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(832 "backup" -2, Flags::CONTAINER, NONE &[], Cluster "0.1.0" "as its subcommands",
        "The steps of `keypact backup` and `keypact restore`.", "", &[], Node),
    row!(833 "backup|info" 2, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Shows whether a restore is unfinished, and the keyspaces' policies.", "", &[VARIES], Node),
    row!(834 "backup|begin" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Starts a snapshot of every partition, for this connection.", "format [NOFEED]", &[VARIES], Node),
    row!(835 "backup|read" 2, TRANSFER, NONE &[], Cluster "0.1.0" "O(1)",
        "Returns the next bytes of this connection's backup.", "", &[VARIES], Node),
    row!(836 "backup|restore" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Starts a restore into an empty cluster, or into one keyspace, which then refuses data commands.",
        "format [KEYSPACE name [REPLACE]]", &[], Node),
    row!(837 "backup|load" 3, TRANSFER, NONE &[], Cluster "0.1.0" "O(N) in bytes",
        "Loads the next bytes of a backup.", "bytes", &[], Node),
    row!(838 "backup|finish" 2, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Completes this connection's restore.", "", &[], Node),
    row!(839 "backup|abort" 2, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Deletes the keys of an unfinished restore and resumes service.", "", &[], Node),
    row!(840 "backup|help" 2, ALWAYS, NONE &[], Cluster "0.1.0" "O(1)",
        "Lists the subcommands of BACKUP.", "", &[], Node),
    row!(1870 "backup|cursor" 2, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Returns the feed cursor that continues this connection's backup.", "", &[VARIES], Node),
    row!(1871 "backup|catalog" 3, TRANSFER, NONE &[], Cluster "0.1.0" "O(N) in bytes",
        "Returns the policies, users, scripts and topics, if they have changed since a revision.", "revision", &[VARIES], Node),
    internal(RESTORE_CHECK, "entry-restore-check", 3, Flags::WRITE, NONE, Mutate(restore::apply_check),
        Data(WORD, entries::restore_check)),
    internal(RESTORE_CLEAR, "entry-restore-clear", 3, Flags::WRITE, NONE, Mutate(restore::apply_clear),
        Data(WORD, entries::restore_clear)),
    internal(RESTORE_LOAD, "entry-restore-load", 3, GROW, NONE, Mutate(restore::apply_load),
        Data(WORD, entries::restore_load)),
];
