//! One module per command family, each with its table rows and handlers.
//!
//! Ids 1 to 255 and 1024 to 2047 are partition commands. Each module with ids in between names its range. Ids 2048 to 4095
//! need cluster version 4.

use keypact_resp::{Arguments, ErrorReply, Value};

use crate::cost::Cost::{self, Data, Elements};
use crate::cost::weights::*;
use crate::cost::{self, Estimate, Meter};
use crate::events::Class;
use crate::feed::Operation;
use crate::feed::effects::{Edit, as_given};
use crate::integer::{integer, integer_or_error};
use crate::partition::{Reply, View, Write, argument};
use crate::store::slot::Slot;
use crate::table::Handler::{Mutate, Node, Read};
use crate::table::keys::{Movable, is_any};
use crate::table::owner::Owner;
use crate::table::{CommandId, Family, Flags, Spec, Support};
use crate::types::Kind;
use crate::types::collection::Collection;
pub(crate) use parse::*;
use reply::*;

/// Key positions: first, last, step, and the keys that have no fixed position.
type Keys = (i16, i16, i16, Movable);

const NONE: Keys = (0, 0, 0, Movable::None);
const ONE: Keys = (1, 1, 1, Movable::None);
const TWO: Keys = (1, 2, 1, Movable::None);
const REST: Keys = (1, -1, 1, Movable::None);
const PAIRS: Keys = (1, -1, 2, Movable::None);
const FROM_SECOND: Keys = (2, -1, 1, Movable::None);
const SECOND: Keys = (2, 2, 1, Movable::None);
const BEFORE_TIMEOUT: Keys = (1, -2, 1, Movable::None);
const ONE_AND_COUNTED: Keys = (1, 1, 1, Movable::Counted(2));
const STREAMS: Keys = (0, 0, 0, Movable::Streams);
const COUNT_1: Keys = (0, 0, 0, Movable::Counted(1));
const COUNT_2: Keys = (0, 0, 0, Movable::Counted(2));

const READ_FAST: Flags = Flags::READONLY.and(Flags::FAST);
const WRITE_FAST: Flags = Flags::WRITE.and(Flags::FAST);
const GROW: Flags = Flags::WRITE.and(Flags::DENYOOM);
const GROW_FAST: Flags = GROW.and(Flags::FAST);
const WHOLE: Flags = Flags::KEYSPACE;
const FLUSH: Flags = Flags::WRITE.and(Flags::DANGEROUS).and(WHOLE);
const ALWAYS: Flags = Flags::LOADING.and(Flags::STALE);
const ALWAYS_FAST: Flags = ALWAYS.and(Flags::FAST);
const CONNECTION: Flags = ALWAYS.and(Flags::NOSCRIPT);
const LOGIN: Flags = ALWAYS_FAST.and(Flags::NOSCRIPT).and(Flags::NO_AUTH).and(Flags::ALLOW_BUSY);
const OPERATOR: Flags = CONNECTION.and(Flags::ADMIN).and(Flags::DANGEROUS);

const SHARDS: &str = "request_policy:all_shards";
const MULTI: &str = "request_policy:multi_shard";
const SUM: &str = "response_policy:agg_sum";
const ALL_OK: &str = "response_policy:all_succeeded";
const VARIES: &str = "nondeterministic_output";
const ORDER_VARIES: &str = "nondeterministic_output_order";

const LOOK: &[&str] = &["RO", "access"];
const META: &[&str] = &["RO"];
const STEP: &[&str] = &["RW", "access", "update"];
const TAKE: &[&str] = &["RW", "access", "delete"];
const INSERT: &[&str] = &["RW", "insert"];
const DELETE: &[&str] = &["RW", "delete"];
const REPLACE: &[&str] = &["OW", "update"];
const CREATE: &[&str] = &["OW", "insert"];
const CHANGE: &[&str] = &["RW", "update"];

/// A fixed number of short arguments, or any number of words that need no lookup.
const CONSTANT: Cost = Cost::Arguments(WORD);

macro_rules! row {
    ($id:literal $name:literal $arity:literal, $flags:expr, $keys:ident $key_flags:expr, $group:ident $since:literal
     $complexity:literal, $summary:literal, $syntax:expr, $tips:expr, $handler:expr) => {
        row!($id $name $arity, $flags, $keys $key_flags, $group $since $complexity, $summary, $syntax, $tips,
            $handler, Cost::Node)
    };
    ($id:literal $name:literal $arity:literal, $flags:expr, $keys:ident $key_flags:expr, $group:ident $since:literal
     $complexity:literal, $summary:literal, $syntax:expr, $tips:expr, $handler:expr, $cost:expr) => {
        Spec {
            id: CommandId($id),
            name: $name,
            arity: $arity,
            flags: $flags,
            first_key: $keys.0,
            last_key: $keys.1,
            key_step: $keys.2,
            key_flags: $key_flags,
            group: Family::$group.group(),
            family: Family::$group,
            movable: $keys.3,
            other_key_flags: &[],
            support: Support::Same,
            has_newer_option: None,
            since: $since,
            complexity: $complexity,
            summary: $summary,
            syntax: $syntax,
            tips: $tips,
            handler: $handler,
            cost: $cost,
        }
    };
}

pub(crate) mod acl;
pub(crate) mod backup;
mod bitmap;
mod cluster;
pub(crate) mod expire;
pub(crate) mod feed;
mod geo;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
pub(crate) mod internal;
pub(crate) mod key_range;
mod keys;
pub(crate) mod list;
mod operations;
pub(crate) mod parse;
pub(crate) mod pop;
mod profile;
pub(crate) mod random;
pub(crate) mod relocation;
pub(crate) mod reply;
pub(crate) mod scan;
mod sentinel;
mod server;
mod session;
mod set;
pub(crate) mod sorted_set;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod topic;
mod tracking;
pub(crate) mod txn;

/// The rows that the server or a module of the node answers, except those that run on a partition.
pub(crate) const OWNERS: &[(Owner, &[Spec])] = &[
    (Owner::Controller, cluster::ROWS),
    (Owner::Transactions, txn::ROWS),
    (Owner::Backup, backup::ROWS),
    (Owner::Acl, acl::ROWS),
    (Owner::Feed, feed::ROWS),
    (Owner::Server, server::ROWS),
    (Owner::Server, operations::ROWS),
    (Owner::Server, tracking::ROWS),
    (Owner::Server, sentinel::ROWS),
    (Owner::Server, profile::ROWS),
];

/// All rows, by family.
pub(crate) const FAMILIES: &[&[Spec]] = &[
    string::ROWS,
    keys::ROWS,
    hash::ROWS,
    hash::expiry::ROWS,
    list::ROWS,
    set::ROWS,
    sorted_set::ROWS,
    stream::ROWS,
    bitmap::ROWS,
    hyperloglog::ROWS,
    geo::ROWS,
    key_range::ROWS,
    internal::ROWS,
    relocation::ROWS,
    server::ROWS,
    tracking::ROWS,
    operations::ROWS,
    session::ROWS,
    cluster::ROWS,
    txn::ROWS,
    topic::ROWS,
    backup::ROWS,
    acl::ROWS,
    sentinel::ROWS,
    profile::ROWS,
    feed::ROWS,
    #[cfg(test)]
    &[
        row!(4095 "only-in-tests" 2, READ_FAST, ONE META, Generic "0.1.0" "O(1)", "Has the last number of cluster version 4.",
        "key", &[], Read(|_, _| Ok(Value::Integer(4))), CONSTANT),
    ],
];
