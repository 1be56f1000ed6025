//! Seeded random commands against real Redis and Valkey servers: replies and keyspace events must agree, in RESP2 and RESP3.

use std::collections::BTreeSet;

use bytes::BytesMut;
use keypact_data::{Command, EventClasses, Flags, Support, table};
use keypact_resp::{Limits, Value, ValueParser, Version};

use crate::redis::{Connection, Control, Redis, is_newer_than_controls};
use crate::replica::{Replica, parse};
use crate::workload::{Workload, sections, seeds};

const COMMANDS_PER_SEED: usize = 1500;
/// `XINFO` fields that depend on the time or on Redis's data structures.
const VARYING: [&[u8]; 3] = [b"idle", b"radix-tree-keys", b"radix-tree-nodes"];

/// `XINFO` fields of Redis 8, which Keypact leaves out while they have these values.
const OPTIONAL: [(&str, i64); 7] = [
    ("idmp-duration", 100),
    ("idmp-maxsize", 100),
    ("pids-tracked", 0),
    ("iids-tracked", 0),
    ("iids-added", 0),
    ("iids-duplicates", 0),
    ("nacked-count", 0),
];

fn drop_optional_fields(value: &mut Value) {
    let is_kept = |name: &Value, value: &Value| {
        !OPTIONAL
            .iter()
            .any(|&(field, default)| *name == Value::bulk(field) && *value == Value::Integer(default))
    };
    match value {
        Value::Map(pairs) => pairs.retain(|(name, value)| is_kept(name, value)),
        Value::Array(items) => {
            *items = items
                .chunks(2)
                .filter(|pair| is_kept(&pair[0], &pair[pair.len() - 1]))
                .flatten()
                .cloned()
                .collect()
        }
        _ => {}
    }
}

fn children(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(items) | Value::Set(items) => items.iter_mut().collect(),
        Value::Map(pairs) => pairs.iter_mut().flat_map(|(key, value)| [key, value]).collect(),
        _ => Vec::new(),
    }
}

fn visit(value: &mut Value, change: &dyn Fn(&mut Value)) {
    change(value);
    children(value).into_iter().for_each(|child| visit(child, change));
}

/// Sorts the children in groups of `width`.
fn sort(value: &mut Value, width: usize) {
    let items: Vec<Value> = children(value).into_iter().map(|child| child.clone()).collect();
    let mut groups: Vec<&[Value]> = items.chunks(width).collect();
    groups.sort_by_key(|group| group[0].as_bytes());
    children(value).into_iter().zip(groups.concat()).for_each(|(child, sorted)| *child = sorted);
}

/// Removes what Redis leaves open: hash order, random choices, times. Also the sign of a zero score, which differs.
fn normalize(name: &str, mut reply: Value) -> Value {
    match name {
        "KEYS" | "HKEYS" | "HVALS" | "SMEMBERS" | "SINTER" | "SUNION" | "SDIFF" => sort(&mut reply, 1),
        "HGETALL" => sort(&mut reply, 2),
        "SCAN" | "SSCAN" => children(&mut reply).into_iter().for_each(|part| sort(part, 1)),
        "SCAN OF NAMES" => children(&mut reply).into_iter().for_each(|part| sort(part, 1)),
        "HSCAN" | "ZSCAN" => children(&mut reply).into_iter().for_each(|part| sort(part, 2)),
        _ => {}
    }
    visit(&mut reply, &|value| match value {
        Value::Bulk(text) if name.contains("RAND") || (name.contains('Z') && text == "-0") => {
            *text = "0".into()
        }
        // The digits of a scanned score depend on the server's encoding of the set.
        Value::Bulk(text) if name == "ZSCAN" && text.contains(&b'.') | text.contains(&b'e') => {
            if let Ok(score) = String::from_utf8_lossy(text).parse::<f64>() {
                *text = score.to_string().into()
            }
        }
        Value::Double(score) if name.contains("RAND") => *score = 0.0,
        Value::Integer(time @ 1_000_000_000..) if name == "XINFO" => *time = 0,
        Value::Array(row) if matches!(name, "XPENDING" | "XREADGROUP") => {
            if let [_, _, Value::Integer(idle @ 0..), _] = &mut row[..] {
                *idle = i64::from(*idle > 5_000_000);
            }
        }
        _ if name == "XINFO" => {
            drop_optional_fields(value);
            for pair in children(value).as_chunks_mut::<2>().0 {
                if pair[0].as_bytes().is_some_and(|field| VARYING.contains(&field)) {
                    *pair[1] = Value::Null;
                } else if *pair[0] == Value::bulk("inactive") && *pair[1] != Value::Integer(-1) {
                    *pair[1] = Value::Integer(0);
                }
            }
        }
        _ => {}
    });
    reply
}

fn as_received(reply: Value, resp3: bool) -> Value {
    let mut bytes = BytesMut::new();
    reply.encode(if resp3 { Version::Resp3 } else { Version::Resp2 }, &mut bytes);
    ValueParser::new(Limits::default()).next(&mut bytes).expect("RESP").expect("a whole reply")
}

/// The events published since the last call, as `name key`.
fn events(subscriber: &mut Connection) -> Vec<String> {
    let (mut events, mut message) = (Vec::new(), subscriber.answer(&[b"PING"]));
    while let [_, _, Value::Bulk(channel), Value::Bulk(key)] = &children(&mut message)[..] {
        events.push(format!("{} {}", channel["__keyevent@0__:".len()..].escape_ascii(), key.escape_ascii()));
        message = subscriber.receive();
    }
    events
}

/// Redis's reply to a command to which ours was `ours`.
fn ask(redis: &mut Connection, words: &[String], ours: &Value) -> Value {
    let parts: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
    if parse(words).is_ok_and(|command| command.spec().flags.contains(Flags::BLOCKING)) {
        redis.answer(&[b"MULTI"]);
        redis.answer(&parts);
        return children(&mut redis.answer(&[b"EXEC"]))[0].clone();
    }
    let popped = match ours {
        Value::Bulk(_) if words[0] == "SPOP" => core::slice::from_ref(ours),
        Value::Array(members) | Value::Set(members) if words[0] == "SPOP" && !members.is_empty() => members,
        _ => return redis.answer(&parts),
    };
    // Redis must lose the same members: as many as it would have chosen, all of which it has.
    let expected =
        children(&mut redis.answer(&[b"SRANDMEMBER", parts[1], parts.get(2).unwrap_or(&&b"1"[..])])).len();
    let removal: Vec<&[u8]> =
        [b"SREM", parts[1]].into_iter().chain(popped.iter().filter_map(Value::as_bytes)).collect();
    assert_eq!((redis.answer(&removal), popped.len()), (Value::Integer(expected as i64), expected));
    ours.clone()
}

/// Each side restores the other's dump of every key, which must leave the contents as they were.
fn exchange_dumps(replica: &mut Replica, redis: &mut Connection) {
    redis.answer(&[b"HELLO", b"2"]);
    let mut ours =
        |parts: &[&[u8]]| as_received(replica.apply(&Command::from_parts(parts).expect("a command")), false);
    // The bytes of a HyperLogLog, and the last bits of a stored distance, may differ.
    let comparable = |key: &&[u8]| !key.starts_with(b"hll") && *key != b"near";
    for key in
        children(&mut ours(&[b"KEYS", b"*"])).iter().filter_map(|key| key.as_bytes()).filter(comparable)
    {
        let contents = |server: &mut dyn FnMut(&[&[u8]]) -> Value| {
            [
                "GET K",
                "LRANGE K 0 -1",
                "SMEMBERS K",
                "HGETALL K",
                "ZRANGE K 0 -1 WITHSCORES",
                "XINFO STREAM K FULL COUNT 0",
            ]
            .map(|line| {
                let words: Vec<&str> = line.split(' ').collect();
                let parts: Vec<_> =
                    words.iter().map(|word| if *word == "K" { key } else { word.as_bytes() }).collect();
                normalize(words[0], server(&parts))
            })
        };
        let (before, dumps) = (contents(&mut ours), [ours(&[b"DUMP", key]), redis.answer(&[b"DUMP", key])]);
        let restore =
            |side: usize| [b"RESTORE", key, b"0", dumps[side].as_bytes().expect("a payload"), b"REPLACE"];
        assert_eq!(
            (redis.answer(&restore(0)), ours(&restore(1))),
            (Value::ok(), Value::ok()),
            "{}",
            key.escape_ascii()
        );
        assert_eq!(contents(&mut ours), before);
        assert_eq!(contents(&mut |parts| redis.answer(parts)), before);
    }
}

/// Whether Keypact follows another server than `control` for this command.
fn is_disputed(control: Control, words: &[String]) -> bool {
    let is_newer = || parse(words).is_ok_and(|command| command.is_revised());
    match (control, &words[0][..]) {
        // A corrupted command can turn into a newer form.
        (Control::Redis7, _) => is_newer(),
        (Control::Redis8, "BITCOUNT") => words.len() == 3,
        // As in Redis 7, an empty string sorts as 0.
        (Control::Redis8, "SORT" | "SORT_RO") => !words.iter().any(|word| word == "ALPHA"),
        (Control::Valkey, _) => words.iter().any(|word| word == "0x10"),
        _ => false,
    }
}

fn compare(
    control: Control,
    seed: u64,
    redis: &mut Connection,
    subscriber: &mut Connection,
) -> Result<(), String> {
    let (mut workload, mut replica) = (Workload::for_control(control, seed), Replica::new());
    // Every other seed runs as a disk keyspace without any memory for values.
    if seed % 2 == 1 {
        crate::spill::attach(&mut replica);
    }
    replica.partition.set_notifications(EventClasses::parse(b"EA").expect("classes"));
    redis.answer(&[b"FLUSHALL"]);
    for step in 0..COMMANDS_PER_SEED {
        let resp3 = step / 100 % 2 == 1;
        if step % 100 == 0 {
            redis.answer(&[b"HELLO", if resp3 { b"3" } else { b"2" }]);
        }
        replica.now_ms += 1;
        replica.partition.spiller().spill_down_to(0).expect("the disk has no faults");
        let words = workload.command();
        if is_disputed(control, &words) {
            continue;
        }
        let ours = parse(&words).map_or_else(Value::Error, |mut command| {
            command.set_resp3(resp3);
            if control != Control::Redis7 {
                command.revise();
            }
            replica.apply(&command)
        });
        let ours = as_received(ours, resp3);
        let omits_values = words.iter().any(|word| word == "NOVALUES" || word == "NOSCORES");
        let name = if omits_values { "SCAN OF NAMES" } else { &words[0] };
        let theirs = (normalize(name, ask(redis, &words, &ours)), events(subscriber));
        let our_events = replica
            .partition
            .take_events()
            .into_iter()
            .map(|event| format!("{} {}", event.name.replace("spop", "srem"), event.key.escape_ascii()));
        let ours = (normalize(name, ours), our_events.collect());
        // Cursors are each server's own, so only whole scans can be compared.
        let partial_scan = words[0].ends_with("SCAN")
            && !words.join(" ").contains(" 0 COUNT 60000")
            && matches!((&ours.0, &theirs.0), (Value::Array(_), Value::Array(_)));
        if ours != theirs && !partial_scan {
            let [words, ours, theirs] = [format!("{words:?}"), format!("{ours:?}"), format!("{theirs:?}")];
            let same =
                ours.bytes().zip(theirs.bytes()).take_while(|(a, b)| a == b).count().saturating_sub(100);
            return Err(format!(
                "seed {seed}, step {step}: {words:.300}\n  ours  {:.300}\n  Redis {:.300}",
                &ours[same..],
                &theirs[same..]
            ));
        }
    }
    if control == Control::Redis7 {
        exchange_dumps(&mut replica, redis);
    }
    events(subscriber);
    replica.partition.assert_invariants();
    Ok(())
}

/// Each section is the focus of four seeds, two of them with large values.
fn compare_with(control: Control) {
    let server = Redis::start(control);
    let (mut redis, mut subscriber) = (server.connect(), server.connect());
    redis.answer(&[b"CONFIG", b"SET", b"notify-keyspace-events", b"EA", b"sanitize-dump-payload", b"yes"]);
    subscriber.answer(&[b"PSUBSCRIBE", b"*"]);
    let failures: Vec<String> = seeds(4 * sections(Some(control)).len() as u64)
        .filter_map(|seed| compare(control, seed, &mut redis, &mut subscriber).err())
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "needs redis-server 7.0"]
fn random_commands_get_the_replies_and_events_of_redis_7() {
    compare_with(Control::Redis7);
}

#[test]
#[ignore = "needs Redis 8.8, named by KEYPACT_REDIS_8"]
fn random_commands_get_the_replies_and_events_of_redis_8() {
    compare_with(Control::Redis8);
}

#[test]
#[ignore = "needs valkey-server 9.1"]
fn random_commands_get_the_replies_and_events_of_valkey() {
    compare_with(Control::Valkey);
}

/// Version 1 commands have the recorded replies in `tests/commands`. Those left out here have their own tests.
#[test]
fn the_workload_reaches_every_later_command() {
    let mut succeeded = BTreeSet::new();
    let focuses = |control| (0..sections(Some(control)).len() as u64).map(move |seed| (control, seed));
    for (control, seed) in Control::ALL.into_iter().flat_map(focuses) {
        let (mut workload, mut replica) = (Workload::for_control(control, seed), Replica::new());
        for command in (0..COMMANDS_PER_SEED).filter_map(|_| parse(&workload.command()).ok()) {
            if !matches!(replica.apply(&command), Value::Error(_)) {
                succeeded.insert(command.id());
            }
        }
    }
    // No control has Redis's modules, so `bloom.rs` and `json.rs` state the replies of those commands.
    let logged = table::TABLE.iter().filter(|spec| spec.place() != keypact_data::Place::Node);
    for spec in logged.filter(|spec| spec.min_cluster_version() > 1 && !spec.name.contains('.')) {
        // The node runs `MOVE` as a transaction and `SWAPDB` in the catalog, which `tests/e2e` covers.
        let left_out = ["move", "swapdb", "object", "memory", "keyrange", "dump", "restore"]
            .iter()
            .any(|name| spec.name.starts_with(name))
            || is_newer_than_controls(spec);
        assert!(
            succeeded.contains(&spec.id) || left_out || matches!(spec.support(), Support::Unsupported(_)),
            "{spec:?}"
        );
    }
}
