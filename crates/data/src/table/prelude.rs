//! What a module needs to write table rows and their handlers. Such a module imports all of it.

pub(crate) use keypact_resp::{Arguments, ErrorReply, Value};

pub(crate) use super::Handler::{Mutate, Node, Read};
pub(crate) use super::across::Across;
pub(crate) use super::keys::{Movable, is_any};
pub(crate) use super::{CommandId, Family, Flags, Spec, Support};
pub(crate) use crate::arguments::{Reply, argument, *};
pub(crate) use crate::command::context::{View, Write};
pub(crate) use crate::command::cost::Cost::{self, Data, Elements};
pub(crate) use crate::command::cost::weights::*;
pub(crate) use crate::command::cost::{self, Estimate, Meter};
pub(crate) use crate::commands::reply::*;
pub(crate) use crate::commands::{expire, random, scan};
pub(crate) use crate::convergent::commands::reasons;
pub(crate) use crate::convergent::cost::Work;
pub(crate) use crate::convergent::item::Section;
pub(crate) use crate::events::Class;
pub(crate) use crate::integer::{integer, integer_or_error};
pub(crate) use crate::store::feed::Operation;
pub(crate) use crate::store::feed::effects::{Edit, as_given};
pub(crate) use crate::store::slot::Slot;
pub(crate) use crate::values::Kind;
pub(crate) use crate::values::collection::Collection;

/// Key positions: first, last, step, and the keys that have no fixed position.
pub(crate) type Keys = (i16, i16, i16, Movable);

pub(crate) const NONE: Keys = (0, 0, 0, Movable::None);
pub(crate) const ONE: Keys = (1, 1, 1, Movable::None);
pub(crate) const TWO: Keys = (1, 2, 1, Movable::None);
pub(crate) const REST: Keys = (1, -1, 1, Movable::None);
pub(crate) const PAIRS: Keys = (1, -1, 2, Movable::None);
pub(crate) const FROM_SECOND: Keys = (2, -1, 1, Movable::None);
pub(crate) const SECOND: Keys = (2, 2, 1, Movable::None);
pub(crate) const BEFORE_TIMEOUT: Keys = (1, -2, 1, Movable::None);
pub(crate) const ONE_AND_COUNTED: Keys = (1, 1, 1, Movable::Counted(2));
pub(crate) const STREAMS: Keys = (0, 0, 0, Movable::Streams);
pub(crate) const COUNT_1: Keys = (0, 0, 0, Movable::Counted(1));
pub(crate) const COUNT_2: Keys = (0, 0, 0, Movable::Counted(2));

pub(crate) const READ_FAST: Flags = Flags::READONLY.and(Flags::FAST);
pub(crate) const WRITE_FAST: Flags = Flags::WRITE.and(Flags::FAST);
pub(crate) const GROW: Flags = Flags::WRITE.and(Flags::DENYOOM);
pub(crate) const GROW_FAST: Flags = GROW.and(Flags::FAST);
pub(crate) const WHOLE: Flags = Flags::KEYSPACE;
pub(crate) const FLUSH: Flags = Flags::WRITE.and(Flags::DANGEROUS).and(WHOLE);
pub(crate) const ALWAYS: Flags = Flags::LOADING.and(Flags::STALE);
pub(crate) const ALWAYS_FAST: Flags = ALWAYS.and(Flags::FAST);
pub(crate) const CONNECTION: Flags = ALWAYS.and(Flags::NOSCRIPT);
pub(crate) const LOGIN: Flags = ALWAYS_FAST.and(Flags::NOSCRIPT).and(Flags::NO_AUTH).and(Flags::ALLOW_BUSY);
pub(crate) const OPERATOR: Flags = CONNECTION.and(Flags::ADMIN).and(Flags::DANGEROUS);

pub(crate) const SHARDS: &str = "request_policy:all_shards";
pub(crate) const MULTI: &str = "request_policy:multi_shard";
pub(crate) const SUM: &str = "response_policy:agg_sum";
pub(crate) const ALL_OK: &str = "response_policy:all_succeeded";
pub(crate) const VARIES: &str = "nondeterministic_output";
pub(crate) const ORDER_VARIES: &str = "nondeterministic_output_order";

pub(crate) const LOOK: &[&str] = &["RO", "access"];
pub(crate) const META: &[&str] = &["RO"];
pub(crate) const STEP: &[&str] = &["RW", "access", "update"];
pub(crate) const TAKE: &[&str] = &["RW", "access", "delete"];
pub(crate) const INSERT: &[&str] = &["RW", "insert"];
pub(crate) const DELETE: &[&str] = &["RW", "delete"];
pub(crate) const REPLACE: &[&str] = &["OW", "update"];
pub(crate) const CREATE: &[&str] = &["OW", "insert"];
pub(crate) const CHANGE: &[&str] = &["RW", "update"];

/// A fixed number of short arguments, or any number of words that need no lookup.
pub(crate) const CONSTANT: Cost = Cost::Arguments(WORD);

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
            is_extensible: false,
            in_gossip: crate::convergent::commands::rule::Rule::UNSTATED,
            across: Across::Unstated,
            first_option: None,
            call_key_flags: None,
            has_patterns: false,
            grows_strings: false,
            is_changed_in_version_5: false,
            uses_values: |_| true,
            reach: None,
            bookkeeping: None,
            growth: if $flags.contains(Flags::DENYOOM) {
                |_| crate::table::Growth::Data
            } else {
                |_| crate::table::Growth::Nothing
            },
            is_access: !matches!(Family::$group, Family::Generic | Family::Server) || $flags.contains(Flags::WRITE),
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

pub(crate) use row;
