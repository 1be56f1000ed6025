//! Commands and internal entries of change feeds: ids 1840 to 1869, and 2048 to 2063.

use super::internal::internal;
use super::*;
use crate::store::feed::{self, archive, rebase};

pub(crate) const CONFIGURE: CommandId = CommandId(1860);
pub(crate) const BOUNDARY: CommandId = CommandId(1861);
pub(crate) const EXPORT: CommandId = CommandId(1862);
pub(crate) const IMPORT: CommandId = CommandId(1863);
pub(crate) const REBASE_CLOCK: CommandId = CommandId(2048);

const ALONE: Flags = Flags::NOSCRIPT.and(Flags::NO_MULTI);
const READ: Flags = ALONE.and(Flags::READONLY);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1840 "feed" -2, Flags::CONTAINER, NONE &[], Cluster "0.1.0" "as its subcommands",
        "Follows the committed changes of keyspaces.", "", &[], Node),
    row!(1841 "feed|read" -4, READ.and(Flags::SKIP_SLOWLOG), NONE &[], Cluster "0.1.0" "O(N) in partitions and changes",
        "Returns the next cursor, and the transactions after a cursor.",
        "keyspaces cursor [MATCH pattern] [COUNT count] [BLOCK milliseconds] [ALLKEYS]", &[VARIES], Node),
    row!(1842 "feed|scan" -4, READ, NONE &[], Cluster "0.1.0" "O(N) in partitions and changes",
        "Returns the current keys as changes, and then the cursor that continues them.",
        "keyspaces scan-cursor [MATCH pattern] [COUNT count] [ALLKEYS]", &[VARIES], Node),
    row!(1843 "feed|lag" 4, READ, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Shows how far a cursor is behind.", "keyspaces cursor", &[VARIES], Node),
    row!(1844 "feed|save" 5, ALONE, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Stores the cursor of a named reader.", "keyspaces name cursor", &[], Node),
    row!(1845 "feed|forget" 4, ALONE, NONE &[], Cluster "0.1.0" "O(1)",
        "Deletes a named reader.", "keyspaces name", &[], Node),
    row!(1846 "feed|readers" 2, READ, NONE &[], Cluster "0.1.0" "O(N) in readers and partitions",
        "Lists the named readers and their lag.", "", &[VARIES], Node),
    row!(1847 "feed|info" -2, READ.and(Flags::STALE), NONE &[], Cluster "0.1.0" "O(N) in keyspaces",
        "Lists the keyspaces and the sizes of their feeds.", "[LATEST]", &[VARIES], Node),
    row!(1848 "feed|help" 2, ALWAYS, NONE &[], Cluster "0.1.0" "O(1)",
        "Lists the subcommands of FEED.", "", &[], Node),
    internal(CONFIGURE, "entry-feed-configure", 2, Flags::WRITE, NONE, Mutate(feed::apply_configure), CONSTANT),
    internal(BOUNDARY, "entry-feed-boundary", 1, Flags::WRITE, NONE, Mutate(feed::apply_boundary), CONSTANT),
    internal(EXPORT, "entry-feed-export", 3, Flags::READONLY, NONE, Read(archive::read_export),
        Data(WORD, archive::export_cost)),
    internal(IMPORT, "entry-feed-import", 2, Flags::WRITE, NONE, Mutate(archive::apply_import),
        Data(WORD, archive::import_cost)),
    internal(REBASE_CLOCK, "entry-feed-rebase-clock", 2, Flags::WRITE, NONE, Mutate(rebase::apply),
        Data(WORD, rebase::cost)),
];
