//! This module lists the stream commands and holds the code that its submodules share. Most writes are described to the
//! change feed by comparing the stream before and after the edit. Those for which that would be slow, such as a plain
//! `XADD`, describe themselves.

mod add;
mod bookkeeping;
mod claim;
mod delete;
mod group;
mod growth;
mod idempotence;
mod info;
mod nack;
pub(crate) mod parse;
mod reach;
mod read;
mod references;

use core::ops::Range;

use super::value::{Group, Header, Id, NO_CONSUMER, Pending, id_text};
use crate::containers::packed::Reader;
use crate::table::prelude::*;
use parse::{any_id, end_id, start_id, strict_id};

const APPROXIMATE: &str = "Trimming with `~` always works in blocks of 100 entries.";

/// A delivery count stays here once `XNACK FATAL` has set it.
const MAX_DELIVERIES: u64 = i64::MAX as u64;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(170 "xadd" -5, GROW_FAST, ONE CHANGE, Stream "5.0.0" "O(log N)",
        "Appends an entry.",
        "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] [<MAXLEN | MINID> [= | ~] \
         threshold [LIMIT count]] <* | id> field value [field value ...]",
        &[VARIES], Mutate(add::xadd), Data(WORD, |meter| add::cost(meter, true)))
        .newer_options(add::has_newer_option)
        .differs(APPROXIMATE).reaching(|target| add::reach(target, true)),
    row!(171 "xtrim" -4, Flags::WRITE, ONE DELETE, Stream "5.0.0" "O(log N + M)",
        "Deletes the oldest entries.", "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
        &[VARIES], Mutate(add::xtrim), Data(WORD, |meter| add::cost(meter, false)))
        .newer_options(add::has_newer_option)
        .differs(APPROXIMATE).reaching(|target| add::reach(target, false)),
    row!(172 "xlen" 2, READ_FAST, ONE META, Stream "5.0.0" "O(1)",
        "Counts the entries.", "key", &[], Read(xlen), CONSTANT),
    row!(173 "xrange" -4, Flags::READONLY, ONE LOOK, Stream "5.0.0" "O(log N + M)",
        "Lists the entries between two ids.", "key start end [COUNT count]",
        &[], Read(|view, arguments| range(view, arguments, false)), Data(WORD, |meter| range_cost(meter, false))),
    row!(174 "xrevrange" -4, Flags::READONLY, ONE LOOK, Stream "5.0.0" "O(log N + M)",
        "Lists the entries between two ids, newest first.", "key end start [COUNT count]",
        &[], Read(|view, arguments| range(view, arguments, true)), Data(WORD, |meter| range_cost(meter, true))),
    row!(175 "xdel" -3, WRITE_FAST, ONE DELETE, Stream "5.0.0" "O(log N) per id",
        "Deletes entries.", "key id [id ...]", &[], Mutate(xdel), Cost::Arguments(2.0 * TREE_WRITE)).reaching(reach::xdel),
    row!(176 "xsetid" -3, GROW_FAST, ONE CHANGE, Stream "5.0.0" "O(log N)",
        "Sets the last id and the counters of a stream.",
        "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-entry-id]", &[], Mutate(xsetid),
        CONSTANT).reaching(reach::groups),
    row!(177 "xread" -4, Flags::READONLY.and(Flags::BLOCKING), STREAMS LOOK, Stream "5.0.0" "O(log N + M)",
        "Lists the entries after an id, or waits for one.",
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]", &[], Read(read::xread),
        Data(KEY, read::xread_cost))
        .newer_options(read::asks_for_last).options_from(1).across(Across::ReadStreams)
        .changed_in_version_5(),
    row!(178 "xreadgroup" -7, Flags::WRITE.and(Flags::BLOCKING), STREAMS LOOK, Stream "5.0.0" "O(M log N)",
        "Delivers entries to a consumer, or waits for one.",
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key \
         [key ...] id [id ...]",
        &[], Mutate(read::xreadgroup), Data(KEY, read::xreadgroup_cost))
        .newer_options(read::has_claim).options_from(1).across(Across::ReadStreams).changed_in_version_5()
        .reaching(reach::xreadgroup).with_bookkeeping(bookkeeping::xreadgroup).growth_by(growth::xreadgroup),
    row!(179 "xack" -4, WRITE_FAST, ONE CHANGE, Stream "5.0.0" "O(log N) per id",
        "Acknowledges delivered entries.", "key group id [id ...]", &[], Mutate(group::xack),
        Cost::Arguments(2.0 * TREE_WRITE)).reaching(reach::groups),
    row!(180 "xpending" -3, Flags::READONLY, ONE LOOK, Stream "5.0.0" "O(M log N)",
        "Lists or counts unacknowledged entries.",
        "key group [[IDLE min-idle-time] start end count [consumer]]", &[VARIES], Read(group::xpending),
        Data(WORD, group::xpending_cost)).changed_in_version_5(),
    row!(181 "xclaim" -6, WRITE_FAST, ONE CHANGE, Stream "5.0.0" "O(log N) per id",
        "Hands unacknowledged entries to another consumer.",
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT \
         count] [FORCE] [JUSTID] [LASTID id]",
        &[VARIES], Mutate(claim::xclaim), Data(DELIVERY, claim::xclaim_cost)).changed_in_version_5()
        .reaching(claim::xclaim_reach).with_bookkeeping(bookkeeping::xclaim).growth_by(growth::xclaim),
    row!(182 "xautoclaim" -6, WRITE_FAST, ONE DELETE, Stream "6.2.0" "O(M log N)",
        "Finds idle unacknowledged entries and claims them.",
        "key group consumer min-idle-time start [COUNT count] [JUSTID]", &[VARIES], Mutate(claim::xautoclaim),
        Data(WORD, claim::xautoclaim_cost))
        .reaching(claim::xautoclaim_reach).with_bookkeeping(bookkeeping::xautoclaim),
    row!(183 "xgroup" -2, Flags::CONTAINER, NONE &[], Stream "5.0.0" "as its subcommands",
        "Manages consumer groups.", "", &[], Node),
    row!(184 "xgroup|create" -5, GROW, SECOND INSERT, Stream "5.0.0" "O(log N)",
        "Creates a group.", "key groupname <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
        &[], Mutate(group::create), Cost::Arguments(TREE_READ)).reaching(reach::groups),
    row!(185 "xgroup|setid" -5, Flags::WRITE, SECOND CHANGE, Stream "5.0.0" "O(log N)",
        "Sets the id after which a group reads.", "key groupname <id | $> [ENTRIESREAD entries-read]",
        &[], Mutate(group::setid), Cost::Arguments(TREE_READ)).reaching(reach::groups),
    row!(186 "xgroup|destroy" 4, Flags::WRITE, SECOND DELETE, Stream "5.0.0" "O(N)",
        "Deletes a group.", "key groupname", &[], Mutate(group::destroy), Data(TREE_WRITE, group::destroy_cost))
        .reaching(reach::groups),
    row!(187 "xgroup|createconsumer" 5, GROW, SECOND INSERT, Stream "6.2.0" "O(log N)",
        "Adds a consumer to a group.", "key groupname consumername", &[], Mutate(group::create_consumer),
        Cost::Arguments(TREE_READ)).reaching(reach::groups),
    row!(188 "xgroup|delconsumer" 5, Flags::WRITE, SECOND DELETE, Stream "5.0.0" "O(M log N)",
        "Deletes a consumer and its unacknowledged deliveries.", "key groupname consumername",
        &[], Mutate(group::delete_consumer), Data(TREE_WRITE, group::delete_consumer_cost)).reaching(reach::groups),
    row!(189 "xgroup|help" 2, ALWAYS, NONE &[], Stream "5.0.0" "O(1)",
        "Lists the subcommands of XGROUP.", "", &[], Node),
    row!(190 "xinfo" -2, Flags::CONTAINER, NONE &[], Stream "5.0.0" "as its subcommands",
        "Inspects streams.", "", &[], Node),
    row!(191 "xinfo|stream" -3, Flags::READONLY, SECOND LOOK, Stream "5.0.0" "O(M log N)",
        "Describes a stream.", "key [FULL [COUNT count]]", &[], Read(info::stream_info),
        Data(WORD, info::stream_cost))
        .differs("`radix-tree-keys` and `radix-tree-nodes` are estimates, from blocks of 100 entries. As Redis 7.4 and \
                  Valkey lack them, the fields about idempotent producers and `nacked-count` appear only once they apply.")
        .changed_in_version_5(),
    row!(192 "xinfo|groups" 3, Flags::READONLY, SECOND LOOK, Stream "5.0.0" "O(M log N)",
        "Describes the groups of a stream.", "key", &[], Read(info::groups), Data(WORD, info::groups_cost)),
    row!(193 "xinfo|consumers" 4, Flags::READONLY, SECOND LOOK, Stream "5.0.0" "O(M log N)",
        "Describes the consumers of a group.", "key groupname", &[VARIES], Read(info::consumers),
        Data(WORD, info::consumers_cost)),
    row!(194 "xinfo|help" 2, ALWAYS, NONE &[], Stream "5.0.0" "O(1)",
        "Lists the subcommands of XINFO.", "", &[], Node),
    row!(1575 "xdelex" -5, WRITE_FAST, ONE DELETE, Stream "8.2.0" "O(log N) per id and group",
        "Deletes entries, with regard to the groups that refer to them.",
        "key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]", &[],
        Mutate(|write, arguments| delete::delete(write, arguments, false)),
        Data(2.0 * TREE_WRITE, |meter| delete::cost(meter, false)))
        .reaching(|target| delete::reach(target, false)),
    row!(1576 "xackdel" -6, WRITE_FAST, ONE &["RW", "update", "delete"], Stream "8.2.0" "O(log N) per id and group",
        "Acknowledges entries and deletes them.", "key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]", &[],
        Mutate(|write, arguments| delete::delete(write, arguments, true)),
        Data(2.0 * TREE_WRITE + DELIVERY, |meter| delete::cost(meter, true)))
        .reaching(|target| delete::reach(target, true)),
    row!(1577 "xnack" -7, WRITE_FAST, ONE CHANGE, Stream "8.8.0" "O(log N) per id",
        "Releases unacknowledged entries for other consumers.",
        "key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]", &[],
        Mutate(nack::xnack), Data(LISTED_DELIVERY, nack::cost))
        .reaching(nack::reach).with_bookkeeping(bookkeeping::xnack).growth_by(growth::xnack),
    row!(1578 "xcfgset" -2, WRITE_FAST, ONE CHANGE, Stream "8.6.0" "O(N)",
        "Sets how long and how many idempotent ids a stream remembers.",
        "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]", &[], Mutate(idempotence::xcfgset),
        Data(WORD, idempotence::xcfgset_cost)).reaching(reach::groups),
    row!(1579 "xidmprecord" 5, GROW_FAST, ONE CHANGE, Stream "8.6.2" "O(log N)",
        "Records the idempotent id of an existing entry.", "key pid iid stream-id", &[],
        Mutate(idempotence::xidmprecord), Cost::Arguments(2.0 * TREE_WRITE)).reaching(reach::xidmprecord),
];

fn id_reply(id: Id) -> Value {
    Value::bulk(id_text(id))
}

fn entry_reply(view: &View<'_>, (id, fields): (Id, &[u8])) -> Value {
    array([
        id_reply(id),
        pairs(false, Reader(fields).map(|(field, value)| [view.bulk(field), view.bulk(value)])),
    ])
}

/// The lengths of the elements that entries add to a reply.
fn reply_lengths<'a>(entries: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = usize> {
    entries.flat_map(Reader).flat_map(|(field, value)| [field.len(), value.len()])
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> ErrorReply {
    ErrorReply::new(
        "NOGROUP",
        format!("No such key '{}' or consumer group '{}'{suffix}", quoted(key), quoted(group)),
    )
}

/// The group of a command that starts with `key group`.
fn named_group(view: &View<'_>, arguments: &Arguments) -> Result<Group, ErrorReply> {
    let (key, name) = (argument(arguments, 1), argument(arguments, 2));
    view.collection(key, Kind::Stream)?.group(name).ok_or_else(|| no_key_or_group(key, name, ""))
}

/// The group of a subcommand that starts with `key group`.
fn subcommand_group(stream: &Collection<'_>, arguments: &Arguments) -> Result<Group, ErrorReply> {
    let (key, name) = (argument(arguments, 2), argument(arguments, 3));
    let message = || format!("No such consumer group '{}' for key name '{}'", quoted(name), quoted(key));
    stream.group(name).ok_or_else(|| ErrorReply::new("NOGROUP", message()))
}

fn subcommand_syntax(arguments: &Arguments, container: &str) -> ErrorReply {
    let name = quoted(argument(arguments, 1));
    ErrorReply::err(format!(
        "unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

/// The delivery count after one more delivery.
fn delivered_again(count: u64, revised: bool) -> u64 {
    if revised && count == MAX_DELIVERIES { count } else { count.wrapping_add(1) }
}

/// Marks a consumer as seen, and as active if it gets entries, creating it if needed. Returns its number.
fn see_consumer(
    write: &mut Write<'_>,
    key: &[u8],
    (group_name, group): (&[u8], Group),
    name: &[u8],
    is_active: bool,
) -> Result<u64, ErrorReply> {
    let is_new = write.view().collection(key, Kind::Stream)?.consumer(group, name).is_none();
    let (event, now_ms) = (if is_new { "xgroup-createconsumer" } else { "" }, write.stamp_ms);
    let revised = write.revised;
    write.edit_stream(key, Some(group_name), event, |stream| match revised {
        true => Ok(stream.touch_consumer(group, name, now_ms, is_active)),
        false => Ok(stream.see_consumer(group, name, now_ms)),
    })
}

fn xlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(view.collection(argument(arguments, 1), Kind::Stream)?.len()))
}

/// The first id, the last id and the count of `XRANGE` or `XREVRANGE`.
fn parse_range(arguments: &Arguments, reverse: bool) -> Result<(Id, Id, usize), ErrorReply> {
    let [first, last] = if reverse { [3, 2] } else { [2, 3] }.map(|index| argument(arguments, index));
    let (first, last) = (start_id(first)?, end_id(last)?);
    let (mut words, mut count) = (Words::new(arguments, 4), usize::MAX);
    while words.keyword("count", 1) {
        count = words.integer()?.max(0) as usize;
    }
    words.finish().map(|()| (first, last, count))
}

fn range(view: &View<'_>, arguments: &Arguments, reverse: bool) -> Reply {
    let (first, last, count) = parse_range(arguments, reverse)?;
    let stream = view.collection(argument(arguments, 1), Kind::Stream)?;
    if count == 0 && stream.exists() {
        return Ok(Value::NullArray);
    }
    let entries = || stream.entries(stream.entry_ranks(first, last), reverse).take(count);
    view.check_reply_size(reply_lengths(entries().map(|(_, fields)| fields)))?;
    Ok(array(entries().map(|entry| entry_reply(view, entry))))
}

fn xdel(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.edit_stream(argument(arguments, 1), None, "xdel", |stream| {
        if !stream.exists() {
            return Ok(Value::Integer(0));
        }
        let before = stream.len();
        for id in parse::ids_at(arguments, 2..arguments.len())? {
            delete::delete_entry(stream, id);
        }
        Ok(number(before - stream.len()))
    })
}

fn xsetid(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let last = strict_id(argument(arguments, 2))?;
    let (mut words, mut added, mut max_deleted) = (Words::new(arguments, 3), None, 0);
    while !words.is_empty() {
        if words.keyword("entriesadded", 1) {
            added =
                Some(u64::try_from(words.integer()?).map_err(|_| error("entries_added must be positive"))?);
        } else {
            max_deleted = strict_id(words.option("maxdeletedid").ok_or(SYNTAX)?)?;
            require(
                last >= max_deleted,
                "The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
            )?;
        }
    }
    write.store.local.has_stream_reset = true;
    let revised = write.revised;
    write.edit_stream(argument(arguments, 1), None, "xsetid", |stream| {
        if !stream.exists() {
            return Err(NO_SUCH_KEY);
        }
        let old = stream.header();
        require(
            !revised || last >= old.max_deleted,
            "The ID specified in XSETID is smaller than current max_deleted_entry_id",
        )?;
        require(
            !stream.has_entry_after(last),
            "The ID specified in XSETID is smaller than the target stream top item",
        )?;
        let added = added.unwrap_or(old.added);
        require(
            added >= stream.len() as u64,
            "The entries_added specified in XSETID is smaller than the target stream length",
        )?;
        stream.set_header(Header {
            last,
            added,
            max_deleted: if max_deleted == 0 { old.max_deleted } else { max_deleted },
        });
        Ok(Value::ok())
    })
}

/// The time to record or change one pending entry.
const DELIVERY: f64 = 2.0 * TREE_WRITE;
/// The time to record or change one pending entry in a group that keeps a list of idle entries.
const LISTED_DELIVERY: f64 = 3.0 * DELIVERY;

fn delivery_ns(stream: &Collection<'_>, group: Group) -> f64 {
    if stream.has_idle_list(group) { LISTED_DELIVERY } else { DELIVERY }
}

/// Estimates the time to build a group's list of idle entries.
fn idle_list_ns(stream: &Collection<'_>, group: Group) -> f64 {
    if stream.has_idle_list(group) { 0.0 } else { stream.pending_count(group, None) as f64 * 2.0 * DELIVERY }
}

/// Estimates the time to put `count` entries with `bytes` in all into a reply. The entry at `rank` is sampled for the number
/// of fields.
fn entries_ns(stream: &Collection<'_>, rank: usize, count: usize, bytes: f64) -> f64 {
    if count == 0 {
        return 0.0;
    }
    let fields = Reader(stream.at(rank).map_or(&[], |(_, fields)| fields)).take(32);
    let (sampled, sampled_bytes) = fields
        .fold((0, 16), |(count, bytes), (field, value)| (count + 1, bytes + 2 + field.len() + value.len()));
    count as f64 * 3.0 * ITEM + bytes * (BYTE + 2.0 * ITEM * f64::from(sampled) / sampled_bytes as f64)
}

/// Like [`entries_ns`], for the first or last `count` entries at `ranks`.
fn slice_ns(stream: &Collection<'_>, ranks: Range<usize>, count: usize, reverse: bool) -> f64 {
    let count = count.min(ranks.len());
    let start = if reverse { ranks.end - count } else { ranks.start };
    entries_ns(stream, start, count, stream.bytes_in(start..start + count) as f64)
}

/// Like [`entries_ns`], for `count` entries that are not known yet.
fn scattered_ns(stream: &Collection<'_>, count: usize) -> f64 {
    entries_ns(stream, 0, count, cost::sample_ns(stream, count, 0.0) / BYTE)
}

fn range_cost(meter: &Meter<'_>, reverse: bool) -> Estimate {
    let ((first, last, count), stream) = (parse_range(meter.arguments, reverse)?, meter.first(Kind::Stream)?);
    Ok(slice_ns(&stream, stream.entry_ranks(first, last), count, reverse))
}
