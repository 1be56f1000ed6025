//! Commands on keys of any type.

use super::*;

/// `DBSIZE` leaves out at most this many keys that have expired but are not yet removed.
const MAX_EXPIRED_COUNTED: usize = 65_536;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(40 "del" -2, Flags::WRITE, REST &["RM", "delete"], Generic "1.0.0" "O(N) in keys",
        "Deletes keys.", "key ...", &[MULTI, SUM], Mutate(del)),
    row!(41 "unlink" -2, WRITE_FAST, REST &["RM", "delete"], Generic "4.0.0" "O(N) in keys",
        "Deletes keys, like DEL.", "key ...", &[MULTI, SUM], Mutate(del)),
    row!(42 "exists" -2, READ_FAST, REST META, Generic "1.0.0" "O(N) in keys",
        "Counts which of the keys exist; one named twice counts twice.", "key ...", &[MULTI, SUM], Read(exists)),
    row!(43 "touch" -2, READ_FAST, REST META, Generic "3.2.1" "O(N) in keys",
        "Marks keys as used and counts those that exist.", "key ...", &[MULTI, SUM], Read(touch)),
    row!(44 "type" 2, READ_FAST, ONE META, Generic "1.0.0" "O(1)",
        "Returns the type of a key's value.", "key", &[], Read(kind)),
    row!(45 "expire" -3, WRITE_FAST, ONE CHANGE, Generic "1.0.0" "O(1)",
        "Sets when a key expires, in seconds from now.", "key seconds [NX | XX | GT | LT]", &[], Mutate(expire::expire)),
    row!(46 "pexpire" -3, WRITE_FAST, ONE CHANGE, Generic "2.6.0" "O(1)",
        "Sets when a key expires, in milliseconds from now.", "key milliseconds [NX | XX | GT | LT]",
        &[], Mutate(expire::pexpire)),
    row!(47 "expireat" -3, WRITE_FAST, ONE CHANGE, Generic "1.2.0" "O(1)",
        "Sets when a key expires, as a Unix time in seconds.", "key unix-time-seconds [NX | XX | GT | LT]",
        &[], Mutate(expire::expireat)),
    row!(48 "pexpireat" -3, WRITE_FAST, ONE CHANGE, Generic "2.6.0" "O(1)",
        "Sets when a key expires, as a Unix time in milliseconds.", "key unix-time-milliseconds [NX | XX | GT | LT]",
        &[], Mutate(expire::pexpireat)),
    row!(49 "ttl" 2, READ_FAST, ONE LOOK, Generic "1.0.0" "O(1)",
        "Returns how many seconds a key has left.", "key", &[VARIES], Read(expire::ttl)),
    row!(50 "pttl" 2, READ_FAST, ONE LOOK, Generic "2.6.0" "O(1)",
        "Returns how many milliseconds a key has left.", "key", &[VARIES], Read(expire::pttl)),
    row!(51 "expiretime" 2, READ_FAST, ONE LOOK, Generic "7.0.0" "O(1)",
        "Returns when a key expires, as a Unix time in seconds.", "key", &[], Read(expire::expiretime)),
    row!(52 "pexpiretime" 2, READ_FAST, ONE LOOK, Generic "7.0.0" "O(1)",
        "Returns when a key expires, as a Unix time in milliseconds.", "key", &[], Read(expire::pexpiretime)),
    row!(53 "persist" 2, WRITE_FAST, ONE CHANGE, Generic "2.2.0" "O(1)",
        "Removes a key's expiry.", "key", &[], Mutate(expire::persist)),
    row!(54 "dbsize" 1, READ_FAST.and(WHOLE), NONE &[], Server "1.0.0" "O(1)",
        "Counts all keys.", "", &[SHARDS, SUM], Read(dbsize)),
    row!(55 "flushall" -1, FLUSH, NONE &[], Server "1.0.0" "O(1), memory is freed later",
        "Deletes all keys.", "[ASYNC | SYNC]", &[SHARDS, ALL_OK], Mutate(flush)),
    row!(56 "flushdb" -1, FLUSH, NONE &[], Server "1.0.0" "O(1), memory is freed later",
        "Deletes all keys.", "[ASYNC | SYNC]", &[SHARDS, ALL_OK], Mutate(flush)),
    row!(57 "keys" 2, Flags::READONLY.and(Flags::DANGEROUS).and(WHOLE), NONE &[], Generic "1.0.0" "O(N) in all keys",
        "Lists all keys that match a pattern.", "pattern", &[SHARDS, ORDER_VARIES], Read(scan::keys)),
    row!(58 "scan" -2, Flags::READONLY.and(WHOLE), NONE &[], Generic "2.8.0" "O(1) a call, O(N) for all keys",
        "Lists keys, some in each call.", "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        &[VARIES, "request_policy:special"], Read(scan::scan)),
    row!(59 "randomkey" 1, Flags::READONLY.and(WHOLE), NONE &[], Generic "1.0.0" "O(1)",
        "Returns one of the keys.", "", &[SHARDS, VARIES], Read(scan::randomkey)),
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
    let contents = &view.store.contents;
    Ok(number(contents.len() - contents.deadlines.count_until(view.at_ms, MAX_EXPIRED_COUNTED)))
}

/// `SYNC` and `ASYNC` mean the same: memory is always freed incrementally.
fn flush(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 1);
    words.next().map(|mode| either(mode, ["async", "sync"])).transpose()?;
    words.finish()?;
    write.store.clear();
    Ok(Value::ok())
}
