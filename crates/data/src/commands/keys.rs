//! Commands on keys of any type.

mod dump;
pub(crate) mod object;
mod sort;

use super::*;
use crate::convergent::commands::{keys as gossip_keys, scratch};

const SORT_KEYS: Keys = (1, 1, 1, Movable::Store(2));
const SORT_PATTERNS: &str = "`BY` and `GET` patterns need a keyspace with one partition, and must begin with its prefix. `ALPHA` compares bytes.";
const OTHER_DATABASE: ErrorReply = ErrorReply::fixed(
    "UNSUPPORTED",
    "a script cannot reach another database with this command; use DUMP, SELECT and RESTORE",
);
const NO_SWAP: ErrorReply = ErrorReply::fixed(
    "UNSUPPORTED",
    "SWAPDB is not available in a script, or at a node that is not upgraded",
);
const REPLICA_ACCESSES: &str =
    "Each replica counts its own accesses, and [the hottest one decides](../operate/monitoring.md#hotkeys).";
const GOSSIP_ACCESSES: &str =
    "The same as in other keyspaces, but reads count only if the keyspace has an `EVICTION` policy.";

/// `DBSIZE` leaves out at most this many keys that have expired but are not yet removed.
const MAX_EXPIRED_COUNTED: usize = 65_536;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(40 "del" -2, Flags::WRITE, REST &["RM", "delete"], Generic "1.0.0" "O(N) in keys",
        "Deletes keys.", "key ...", &[MULTI, SUM], Mutate(del), Elements(KEY, cost::drops_keys))
        .across(Across::ByPartition).gossip(gossip_keys::del, Work::Whole).gossip_differs(reasons::WRITES_SURVIVE)
        .ignoring_values().deleting_keys(),
    row!(41 "unlink" -2, WRITE_FAST, REST &["RM", "delete"], Generic "4.0.0" "O(N) in keys",
        "Deletes keys, like DEL.", "key ...", &[MULTI, SUM], Mutate(del), Elements(KEY, cost::drops_keys))
        .across(Across::ByPartition).gossip(gossip_keys::del, Work::Whole).gossip_differs(reasons::WRITES_SURVIVE)
        .ignoring_values().deleting_keys(),
    row!(42 "exists" -2, READ_FAST, REST META, Generic "1.0.0" "O(N) in keys",
        "Counts which of the keys exist; one named twice counts twice.", "key ...", &[MULTI, SUM], Read(exists),
        Cost::Arguments(KEY)).across(Across::ByPartition).gossip(gossip_keys::exists, Work::Named).ignoring_values(),
    row!(43 "touch" -2, READ_FAST, REST META, Generic "3.2.1" "O(N) in keys",
        "Marks keys as used and counts those that exist.", "key ...", &[MULTI, SUM], Read(touch),
        Cost::Arguments(KEY)).counts_as_access().across(Across::ByPartition).gossip(gossip_keys::exists, Work::Named)
        .ignoring_values(),
    row!(44 "type" 2, READ_FAST, ONE META, Generic "1.0.0" "O(1)",
        "Returns the type of a key's value.", "key", &[], Read(kind), CONSTANT).gossip(gossip_keys::kind, Work::Named)
        .ignoring_values(),
    row!(45 "expire" -3, WRITE_FAST, ONE CHANGE, Generic "1.0.0" "O(1)",
        "Sets when a key expires, in seconds from now.", "key seconds [NX | XX | GT | LT]", &[], Mutate(expire::expire),
        CONSTANT).options_from(3).gossip(|call| gossip_keys::expire(call, expire::Clock::SECONDS), Work::TimeToLive)
        .gossip_differs(reasons::LATEST_DEADLINE).ignoring_values(),
    row!(46 "pexpire" -3, WRITE_FAST, ONE CHANGE, Generic "2.6.0" "O(1)",
        "Sets when a key expires, in milliseconds from now.", "key milliseconds [NX | XX | GT | LT]",
        &[], Mutate(expire::pexpire), CONSTANT).options_from(3)
        .gossip(|call| gossip_keys::expire(call, expire::Clock::MILLISECONDS), Work::TimeToLive)
        .gossip_differs(reasons::LATEST_DEADLINE).ignoring_values(),
    row!(47 "expireat" -3, WRITE_FAST, ONE CHANGE, Generic "1.2.0" "O(1)",
        "Sets when a key expires, as a Unix time in seconds.", "key unix-time-seconds [NX | XX | GT | LT]",
        &[], Mutate(expire::expireat), CONSTANT).options_from(3)
        .gossip(|call| gossip_keys::expire(call, expire::Clock::UNIX_SECONDS), Work::Whole)
        .gossip_differs(reasons::LATEST_DEADLINE).ignoring_values(),
    row!(48 "pexpireat" -3, WRITE_FAST, ONE CHANGE, Generic "2.6.0" "O(1)",
        "Sets when a key expires, as a Unix time in milliseconds.", "key unix-time-milliseconds [NX | XX | GT | LT]",
        &[], Mutate(expire::pexpireat), CONSTANT).options_from(3)
        .gossip(|call| gossip_keys::expire(call, expire::Clock::UNIX_MILLISECONDS), Work::Whole)
        .gossip_differs(reasons::LATEST_DEADLINE).ignoring_values(),
    row!(49 "ttl" 2, READ_FAST, ONE LOOK, Generic "1.0.0" "O(1)",
        "Returns how many seconds a key has left.", "key", &[VARIES], Read(expire::ttl), CONSTANT)
        .gossip(|call| gossip_keys::deadline(call, call.now_ms(), 1000), Work::Named).ignoring_values(),
    row!(50 "pttl" 2, READ_FAST, ONE LOOK, Generic "2.6.0" "O(1)",
        "Returns how many milliseconds a key has left.", "key", &[VARIES], Read(expire::pttl), CONSTANT)
        .gossip(|call| gossip_keys::deadline(call, call.now_ms(), 1), Work::Named).ignoring_values(),
    row!(51 "expiretime" 2, READ_FAST, ONE LOOK, Generic "7.0.0" "O(1)",
        "Returns when a key expires, as a Unix time in seconds.", "key", &[], Read(expire::expiretime), CONSTANT)
        .gossip(|call| gossip_keys::deadline(call, 0, 1000), Work::Named).ignoring_values(),
    row!(52 "pexpiretime" 2, READ_FAST, ONE LOOK, Generic "7.0.0" "O(1)",
        "Returns when a key expires, as a Unix time in milliseconds.", "key", &[], Read(expire::pexpiretime),
        CONSTANT).gossip(|call| gossip_keys::deadline(call, 0, 1), Work::Named).ignoring_values(),
    row!(53 "persist" 2, WRITE_FAST, ONE CHANGE, Generic "2.2.0" "O(1)",
        "Removes a key's expiry.", "key", &[], Mutate(expire::persist), CONSTANT)
        .gossip(gossip_keys::persist, Work::Named).gossip_differs(reasons::PERSIST_WINS).ignoring_values(),
    row!(54 "dbsize" 1, READ_FAST.and(WHOLE), NONE &[], Server "1.0.0" "O(1)",
        "Counts all keys.", "", &[SHARDS, SUM], Read(dbsize), Data(WORD, dbsize_cost)).across(Across::Everywhere)
        .gossip(gossip_keys::dbsize, Work::KeyCount),
    row!(55 "flushall" -1, FLUSH, NONE &[], Server "1.0.0" "O(1), memory is freed later",
        "Deletes all keys.", "[ASYNC | SYNC]", &[SHARDS, ALL_OK], Mutate(flush),
        Data(WORD, cost::entries::checks_watches)).across(Across::Everywhere).gossip(gossip_keys::flush, Work::Flush)
        .gossip_differs(reasons::WRITES_SURVIVE).deleting_keys(),
    row!(56 "flushdb" -1, FLUSH, NONE &[], Server "1.0.0" "O(1), memory is freed later",
        "Deletes all keys.", "[ASYNC | SYNC]", &[SHARDS, ALL_OK], Mutate(flush),
        Data(WORD, cost::entries::checks_watches)).across(Across::Everywhere).gossip(gossip_keys::flush, Work::Flush)
        .gossip_differs(reasons::WRITES_SURVIVE).deleting_keys(),
    row!(57 "keys" 2, Flags::READONLY.and(Flags::DANGEROUS).and(WHOLE), NONE &[], Generic "1.0.0" "O(N) in all keys",
        "Lists all keys that match a pattern.", "pattern", &[SHARDS, ORDER_VARIES], Read(scan::keys),
        Data(WORD, scan::keys_cost)).gossip(gossip_keys::keys, Work::AllKeys),
    row!(58 "scan" -2, Flags::READONLY.and(WHOLE), NONE &[], Generic "2.8.0" "O(1) a call, O(N) for all keys",
        "Lists keys, some in each call.", "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        &[VARIES, "request_policy:special"], Read(scan::scan), Data(WORD, scan::scan_cost))
        .gossip(gossip_keys::scan, Work::KeyScan),
    row!(59 "randomkey" 1, Flags::READONLY.and(WHOLE), NONE &[], Generic "1.0.0" "O(1)",
        "Returns one of the keys.", "", &[SHARDS, VARIES], Read(scan::randomkey), Data(WORD, scan::randomkey_cost))
        .gossip(gossip_keys::randomkey, Work::RandomKey),
    row!(230 "rename" 3, Flags::WRITE, TWO TAKE, Generic "1.0.0" "O(1)",
        "Renames a key.", "key newkey",
        &[], Mutate(|write, arguments| rename(write, arguments, true)),
        Data(KEY, duplicate_cost)).other_keys(REPLACE).across(Across::Transfer)
        .gossip_since_3(scratch::copy, Work::Rewrite).gossip_differs(reasons::REWRITES).changed_in_version_5()
        .adding_data(),
    row!(231 "renamenx" 3, WRITE_FAST, TWO TAKE, Generic "1.0.0" "O(1)",
        "Renames a key unless the new name exists.", "key newkey",
        &[], Mutate(|write, arguments| rename(write, arguments, false)),
        Data(KEY, duplicate_cost)).other_keys(CREATE).across(Across::Transfer).not_in_gossip(reasons::CONDITIONAL)
        .changed_in_version_5().adding_data(),
    row!(232 "copy" -3, GROW, TWO LOOK, Generic "6.2.0" "O(1)",
        "Copies a key.", "source destination [DB destination-db] [REPLACE]",
        &[], Mutate(copy), Data(KEY, duplicate_cost)).other_keys(REPLACE)
        .differs("The `DB` option is refused in scripts.").across(Across::Transfer)
        .gossip_since_3(scratch::copy, Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(233 "sort" -2, GROW.and(Flags::DANGEROUS), SORT_KEYS LOOK, Generic "1.0.0" "O(N log N)",
        "Sorts a list, set or sorted set.",
        "key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE destination]",
        &[], Mutate(sort::sort), Data(WORD, sort::cost)).other_keys(REPLACE)
        .differs(SORT_PATTERNS).with_patterns().options_from(2).across(Across::Gather).changed_in_version_5(),
    row!(234 "sort_ro" -2, Flags::READONLY.and(Flags::DANGEROUS), ONE LOOK, Generic "7.0.0" "O(N log N)",
        "SORT without STORE.", "key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA]",
        &[], Read(sort::sort_ro), Data(WORD, sort::cost))
        .differs(SORT_PATTERNS).counts_as_access().with_patterns().options_from(2).changed_in_version_5(),
    row!(235 "object" -2, Flags::CONTAINER, NONE &[], Generic "2.2.3" "as its subcommands",
        "Inspects keys.", "", &[], Node),
    row!(236 "object|encoding" 3, Flags::READONLY, SECOND META, Generic "2.2.3" "O(1)",
        "Names a value's representation.", "key", &[VARIES], Read(object::encoding), CONSTANT)
        .differs("Gives the closest Redis encoding. The thresholds differ."),
    row!(237 "object|refcount" 3, Flags::READONLY, SECOND META, Generic "2.2.3" "O(1)",
        "Counts the references to a value.", "key", &[VARIES], Read(object::refcount), CONSTANT)
        .differs("Always 1."),
    row!(238 "object|idletime" 3, Flags::READONLY, SECOND META, Generic "2.2.3" "O(1)",
        "Returns the seconds since a key was used.", "key", &[VARIES], Read(object::idletime), CONSTANT)
        .differs(REPLICA_ACCESSES).ignoring_values().gossip(gossip_keys::access_figure, Work::Named).gossip_differs(GOSSIP_ACCESSES),
    row!(239 "object|freq" 3, Flags::READONLY, SECOND META, Generic "4.0.0" "O(1)",
        "Returns a key's logarithmic access counter.", "key", &[VARIES], Read(object::freq), CONSTANT)
        .differs(REPLICA_ACCESSES).ignoring_values().gossip(gossip_keys::access_figure, Work::Named),
    row!(240 "object|help" 2, ALWAYS, NONE &[], Generic "6.2.0" "O(1)",
        "Lists the subcommands of OBJECT.", "", &[], Node),
    row!(241 "memory" -2, Flags::CONTAINER, NONE &[], Server "4.0.0" "as its subcommands",
        "Reports memory use.", "", &[], Node),
    row!(242 "memory|usage" -3, Flags::READONLY, SECOND META, Server "4.0.0" "O(1)",
        "Estimates the bytes that a key takes.", "key [SAMPLES count]", &[], Read(object::memory_usage), CONSTANT)
        .differs("The figure that counts towards memory limits. `SAMPLES` has no effect."),
    row!(243 "memory|help" 2, ALWAYS, NONE &[], Server "4.0.0" "O(1)",
        "Lists the subcommands of MEMORY.", "", &[], Node),
    row!(246 "dump" 2, Flags::READONLY, ONE LOOK, Generic "2.6.0" "O(N)",
        "Serializes a value in Redis's format.", "key", &[VARIES], Read(dump::dump), Data(WORD, dump::dump_cost))
        .differs("The payload is not compressed. [Which servers restore it](formats.md#dump-payloads) depends on the value.")
        .counts_as_access().gossip_since_3(scratch::read, Work::Rewrite),
    row!(247 "restore" -4, GROW.and(Flags::DANGEROUS), ONE REPLACE, Generic "2.6.0" "O(N log N)",
        "Creates a key from the result of DUMP.",
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        &[], Mutate(dump::restore), Data(WORD, dump::restore_cost))
        .extended_by(|arguments| crate::values::rdb::module::is_own_payload(argument(arguments, 3)))
        .differs("Reads payloads up to Redis 8.8 and Valkey 9, except arrays, and module values other than JSON documents and suggestions.")
        .gossip_since_3(scratch::restore, Work::Payload).gossip_differs(reasons::REWRITES)
        .growing_strings().changed_in_version_5(),
    // The node runs it as a transaction, so only a script reaches the handler.
    row!(244 "move" 3, WRITE_FAST, ONE STEP, Generic "1.0.0" "O(N)",
        "Moves a key to another database.", "key db", &[], Mutate(|_, _| Err(OTHER_DATABASE)), CONSTANT)
        .differs("Refused in scripts.").across(Across::Transfer).changed_in_version_5().adding_data(),
    // The node changes the catalog instead. Only a script, or a node of an earlier release, reaches the handler.
    row!(245 "swapdb" 3, FLUSH.and(Flags::FAST), NONE &[], Server "4.0.0" "O(N) in partitions",
        "Exchanges two databases.", "index1 index2", &[], Mutate(|_, _| Err(NO_SWAP)), CONSTANT)
        .differs("[Policies move with the data](../operate/changing-keyspaces.md#swapping-databases). Refused in scripts, and in a transaction with other commands on data.")
        .gossip_by_node(),
];

fn del(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Ok(number(arguments.iter().skip(1).filter(|key| write.delete(key)).count()))
}

fn exists(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(arguments.iter().skip(1).filter_map(|key| view.peek(key)).count()))
}

fn touch(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(arguments.iter().skip(1).filter_map(|key| view.slot(key)).count()))
}

fn kind(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(Value::Simple(view.peek(argument(arguments, 1)).map_or("none", |slot| slot.kind().name())))
}

fn dbsize(view: &View<'_>, _: &Arguments) -> Reply {
    let (store, contents) = (view.store, &view.store.contents);
    let expired = match store.scope.source.leftovers {
        None => contents.count_expired(view.at_ms, MAX_EXPIRED_COUNTED),
        Some(_) => contents
            .count_expired_among(view.at_ms, MAX_EXPIRED_COUNTED, &|key| !store.scope.is_leftover(key)),
    };
    Ok(number(contents.len() - store.count_leftovers() - expired))
}

/// `SYNC` and `ASYNC` mean the same: memory is always freed incrementally.
fn flush(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 1);
    words.next().map(|mode| either(mode, ["async", "sync"])).transpose()?;
    words.finish()?;
    write.store.clear();
    crate::containment::injected::note_flush();
    Ok(Value::ok())
}

/// Gives `destination` the value and expiry of `source`, which exists.
fn duplicate(write: &mut Write<'_>, source: &[u8], destination: &[u8]) {
    let copy = write.view().slot(source).map(|slot| slot.renamed(destination));
    write.store.replace(write.store.locate(destination), destination, copy);
}

fn rename(write: &mut Write<'_>, arguments: &Arguments, overwrite: bool) -> Reply {
    let (source, destination) = (argument(arguments, 1), argument(arguments, 2));
    if !write.exists(source) {
        return Err(NO_SUCH_KEY);
    }
    let moves = source != destination && (overwrite || !write.exists(destination));
    if moves {
        duplicate(write, source, destination);
        if keypact_protocol::Bug::RenameDropsDeadline.is_planted() {
            write.store.set_deadline(write.store.locate(destination), destination, None);
        }
        write.store.replace(write.store.locate(source), source, None);
        write.store.notify(Class::Generic, "rename_from", source);
        write.store.notify(Class::Generic, "rename_to", destination);
    }
    Ok(if overwrite { Value::ok() } else { number(moves) })
}

fn copy(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (source, destination, mut words) =
        (argument(arguments, 1), argument(arguments, 2), Words::new(arguments, 3));
    let [overwrite] = words.flags(["replace"]);
    if words.keyword("db", 1) {
        words.integer()?;
        return Err(OTHER_DATABASE);
    }
    words.finish()?;
    require(source != destination, "source and destination objects are the same")?;
    let copies = write.exists(source) && (overwrite || !write.exists(destination));
    if copies {
        duplicate(write, source, destination);
        write.store.notify(Class::Generic, "copy_to", destination);
    }
    Ok(number(copies))
}

fn dbsize_cost(meter: &Meter<'_>) -> Estimate {
    let counted = |deadlines| meter.backlog(deadlines).min(MAX_EXPIRED_COUNTED) as f64;
    let contents = &meter.store.contents;
    let each_ns = if meter.store.scope.source.leftovers.is_some() { KEY } else { SCANNED_ITEM };
    let scanned = if meter.store.must_scan_leftovers() { contents.len() } else { 0 };
    Ok(scanned as f64 * SCANNED_KEY
        + counted(&contents.deadlines) * each_ns
        + counted(&contents.field_deadlines) * (KEY + TREE_READ))
}

/// A paged value is shared, and any other is copied.
fn duplicate_cost(meter: &Meter<'_>) -> Estimate {
    let source = meter.each_key(1..2, |slot| {
        let items = if slot.is_string() { 0 } else { slot.collection().len() };
        meter.share(items as f64 * SORTED_ITEM + slot.payload_bytes() as f64 * BYTE);
        slot.inline_value().len() as f64 * BYTE
    });
    Ok(source + meter.each_key(2..3, cost::free_ns))
}
