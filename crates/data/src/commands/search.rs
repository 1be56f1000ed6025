//! The rows of the `FT.*` commands: ids 2340 to 2379. The router answers queries, and the node's search module the rest.

use crate::Command;
use crate::commands::internal::internal;
use crate::table::prelude::*;

const PART: CommandId = CommandId(2379);
const QUERY: Flags = Flags::READONLY.and(Flags::NOSCRIPT);
const DEFINE: Flags = Flags::WRITE.and(Flags::NOSCRIPT);
const SUBSET: &str = "See [search](../build/search.md) for the options that are served.";

/// Whether this is one partition's part of a query.
#[inline]
pub fn is_part(command: &Command) -> bool {
    command.id() == PART
}

/// A part of a query. The crate `search` defines its arguments.
pub fn part(arguments: [&[u8]; 4]) -> Command {
    Command::internal(PART, &arguments)
}

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(2340 "ft.create" -5, DEFINE, NONE &[], Search "8.0.0" "O(N) in the background", "Creates an index over hashes or JSON documents.",
        "index [ON type] [PREFIX count prefix [prefix ...]] SCHEMA field [field ...]", &[], Node).differs(SUBSET)
        .adding_data(),
    row!(2341 "ft.alter" -6, DEFINE, NONE &[], Search "8.0.0" "O(N) in the background", "Adds fields to an index.",
        "index SCHEMA ADD field [field ...]", &[], Node).differs("A query that names an added field waits until that field is indexed.")
        .adding_data(),
    row!(2342 "ft.dropindex" -2, DEFINE, NONE &[], Search "8.0.0" "O(1), or O(N) with DD", "Drops an index, and with DD its documents.",
        "index [DD]", &[], Node),
    row!(2343 "ft.aliasadd" 3, DEFINE, NONE &[], Search "8.0.0" "O(1)", "Gives an index another name.", "alias index", &[], Node)
        .adding_data(),
    row!(2344 "ft.aliasupdate" 3, DEFINE, NONE &[], Search "8.0.0" "O(1)", "Points an alias at an index.", "alias index", &[], Node)
        .adding_data(),
    row!(2345 "ft.aliasdel" 2, DEFINE, NONE &[], Search "8.0.0" "O(1)", "Removes an alias.", "alias", &[], Node),
    row!(3350 "ft.explain" -3, QUERY, NONE &[], Search "8.0.0" "O(N) in the query", "Returns the tree of a query as text.",
        "index query [option [option ...]]", &[], Node),
    row!(3351 "ft.explaincli" -3, QUERY, NONE &[], Search "8.0.0" "O(N) in the query", "Returns the tree of a query as a list of lines.",
        "index query [option [option ...]]", &[], Node),
    row!(2346 "ft._list" 1, QUERY, NONE &[], Search "8.0.0" "O(N) in the indexes", "Lists the indexes of the database.", "", &[], Node),
    row!(3363 "ft._definitions" 1, QUERY, NONE &[], Search "0.1.0" "O(N) in the indexes",
        "Returns the commands that create the indexes and aliases of the database.", "", &[], Node).differs("Only Keypact has it."),
    row!(2347 "ft.info" 2, QUERY, NONE &[], Search "8.0.0" "O(1) per partition", "Returns the definition and the size of an index.",
        "index", &[], Node).differs("It has fewer statistics."),
    row!(3352 "ft.tagvals" 3, QUERY.and(Flags::DANGEROUS), NONE &[], Search "8.0.0" "O(N) in the tags", "Returns the distinct values of a tag field.",
        "index field", &[], Node),
    row!(2348 "ft.search" -3, QUERY, NONE &[], Search "8.0.0" "O(N) in the matches", "Returns the documents that match a query.",
        "index query [option [option ...]]", &[], Node).differs(SUBSET),
    row!(2349 "ft.aggregate" -3, QUERY, NONE &[], Search "8.0.0" "O(N) in the matches", "Groups and reduces the matches of a query.",
        "index query [step [step ...]]", &[], Node).differs(SUBSET),
    row!(3356 "ft.cursor" -2, Flags::CONTAINER, NONE &[], Search "8.0.0" "Depends on the subcommand",
        "Manages the cursors of aggregates.", "", &[], Node),
    row!(3357 "ft.cursor|read" -4, QUERY, NONE &[], Search "8.0.0" "O(N) in the page", "Returns the next rows of a cursor.",
        "index cursor [COUNT count]", &[], Node).differs("Only the node that opened the cursor has it."),
    row!(3358 "ft.cursor|del" 4, QUERY, NONE &[], Search "8.0.0" "O(1)", "Closes a cursor.", "index cursor", &[], Node),
    row!(3359 "ft.cursor|gc" -3, QUERY, NONE &[], Search "8.0.0" "O(N) in the cursors", "Frees the node's expired cursors.",
        "index [cursor]", &[], Node),
    row!(3360 "ft.cursor|help" 2, QUERY, NONE &[], Search "8.0.0" "O(1)", "Lists the subcommands.", "", &[], Node),
    row!(3361 "ft.hybrid" -7, QUERY, NONE &[], Search "8.4.0" "O(N) in the matches and vectors", "Fuses the results of a text query and a vector query.",
        "index SEARCH query VSIM field vector [option [option ...]]", &[], Node).differs("See [vector search](../build/search-vectors.md)."),
    // A replica passes it to its indexes.
    internal(PART, "search-part", 5, Flags::READONLY.and(WHOLE), NONE, Read(|_, _| Err(error("a query needs an index"))), CONSTANT),
];
