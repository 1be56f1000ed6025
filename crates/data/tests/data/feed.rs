//! A copy that only repeats a partition's feed equals the partition, and every replica has the same feed.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_data::internal::feed::{self, Missing, Operation, Point, Setting};
use keypact_data::internal::spill::Block;
use keypact_data::{Command, Partition};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use crate::replica::{Replica, command, parse};
use crate::story::render;
use crate::workload::{Workload, seeds};

pub(crate) const AMPLE_BYTES: u64 = 1 << 40;

pub(crate) fn with_feed(limit_bytes: u64) -> Replica {
    let mut replica = Replica::new();
    assert!(replica.apply(&feed::configure(Setting { version: 1, limit_bytes })).is_ok());
    replica
}

pub(crate) fn log(replica: &Replica) -> &feed::Log {
    replica.partition.feed().log().expect("the feed is on")
}

/// The encoded changes of each record after a position.
pub(crate) fn records_from(replica: &Replica, position: u64) -> Vec<Bytes> {
    let pieces = log(replica).read(position, usize::MAX);
    pieces.iter().flat_map(|piece| feed::records(piece, 0)).map(|record| record.changes).collect()
}

fn words_of(changes: &[u8]) -> Vec<Vec<&[u8]>> {
    let words = feed::changes(changes).map(|change| match change.operation {
        Operation::Flush => vec![&b"flushdb"[..]],
        it => it.name().split(' ').map(str::as_bytes).chain([change.key]).chain(change.values()).collect(),
    });
    words.collect()
}

/// A copy whose time stands still, so that only the feed removes keys.
pub(crate) fn new_copy() -> Replica {
    Replica { now_ms: 0, ..Replica::new() }
}

pub(crate) fn repeat(copy: &mut Replica, changes: &[u8]) {
    for words in words_of(changes) {
        let mut command = Command::from_parts(&words).expect("a change is a command");
        command.revise();
        let reply = copy.apply(&command);
        assert!(!matches!(reply, Value::Error(_)), "{command:?}: {reply:?}");
    }
}

fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) | Value::Set(items) => items,
        Value::Map(pairs) => pairs.into_iter().flat_map(<[Value; 2]>::from).collect(),
        other => panic!("not a list: {other:?}"),
    }
}

/// All that clients can read, except for idle times and the counts that a stream only estimates.
pub(crate) fn contents(partition: &Partition) -> BTreeSet<String> {
    let read = |words: &[&[u8]]| partition.read(0, &Command::from_parts(words).expect("a command"));
    let mut lines = BTreeSet::new();
    for key in items(read(&[b"KEYS", b"*"])) {
        let key = key.as_bytes().expect("a key");
        let mut add = |values: &[Value]| {
            let line = values.iter().map(|value| render(value, false)).collect::<Vec<_>>().join(" ");
            lines.insert(format!("{}: {line}", key.escape_ascii()));
        };
        add(&[read(&[b"TYPE", key]), read(&[b"PEXPIRETIME", key])]);
        match read(&[b"TYPE", key]).as_bytes().expect("a type") {
            b"string" => add(&[read(&[b"GET", key])]),
            b"list" => add(&[read(&[b"LRANGE", key, b"0", b"-1"])]),
            b"set" => items(read(&[b"SMEMBERS", key])).chunks(1).for_each(add),
            b"zset" => add(&[read(&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"])]),
            b"ReJSON-RL" => add(&[read(&[b"JSON.GET", key])]),
            b"trietype0" => add(&[read(&[b"DUMP", key])]),
            b"MBbloom--" => {
                let mut cursor = "0".to_owned();
                while let [Value::Integer(next @ 1..), chunk] =
                    &items(read(&[b"BF.SCANDUMP", key, cursor.as_bytes()]))[..]
                {
                    add(core::slice::from_ref(chunk));
                    cursor = next.to_string();
                }
            }
            b"hash" => items(read(&[b"HGETALL", key])).chunks(2).for_each(|pair| {
                let deadline =
                    read(&[b"HPEXPIRETIME", key, b"FIELDS", b"1", pair[0].as_bytes().expect("a field")]);
                add(&[pair[0].clone(), pair[1].clone(), deadline]);
            }),
            _ => {
                let info = items(read(&[b"XINFO", b"STREAM", key]));
                let is_kept =
                    |it: &&[Value]| matches!(it[0].as_bytes(), Some(b"last-generated-id" | b"entries-added"));
                info.chunks(2).filter(is_kept).for_each(&mut add);
                add(&[read(&[b"XRANGE", key, b"-", b"+"])]);
                for group in items(read(&[b"XINFO", b"GROUPS", key])).into_iter().map(items) {
                    let name = group[1].as_bytes().expect("a name");
                    add(&group[..8]);
                    for consumer in items(read(&[b"XINFO", b"CONSUMERS", key, name])).into_iter().map(items) {
                        add(&[&group[..2], &consumer[..4]].concat());
                    }
                    for it in
                        items(read(&[b"XPENDING", key, name, b"-", b"+", b"1000000"])).into_iter().map(items)
                    {
                        add(&[&group[..2], &it[..2], &it[3..]].concat());
                    }
                }
            }
        }
    }
    lines
}

fn assert_copy(source: &Replica, copy: &Replica, seed: u64) {
    let (wanted, found) = (contents(&source.partition), contents(&copy.partition));
    let difference: Vec<_> = wanted.symmetric_difference(&found).map(|it| &it[..it.len().min(300)]).collect();
    assert!(difference.is_empty(), "seed {seed}: {difference:#?}");
}

#[test]
fn a_copy_from_the_feed_or_from_a_scan_equals_the_partition_and_replicas_agree() {
    let mut operations = BTreeSet::new();
    for seed in seeds(96) {
        let mut workload = Workload::new(seed, seed % 3 > 0);
        let (mut source, mut restarted, mut copy) =
            (with_feed(AMPLE_BYTES), with_feed(AMPLE_BYTES), new_copy());
        let (mut scanned, mut scan_start) = (new_copy(), 0);
        for step in 0..700 {
            let Ok(mut command) = parse(&workload.command()) else { continue };
            command.revise();
            source.now_ms += workload.below(3) as u64;
            restarted.now_ms = source.now_ms;
            if command.spec().place() == keypact_data::Place::Partition && command.spec().is_write() {
                assert_eq!(source.apply(&command), restarted.apply(&command));
            }
            if workload.below(100) == 0 {
                restarted.restart();
            }
            if step >= 500 && scan_start == 0 {
                scan_start = log(&source).end_position();
                source.partition.walker().begin_feed_scan(1);
            }
            let page = source.partition.walker().feed_scan_page(1, 1, &|_| true);
            page.inspect(|page| repeat(&mut scanned, &page.changes));
        }
        while let Some(page) = source.partition.walker().feed_scan_page(1, 100, &|_| true) {
            repeat(&mut scanned, &page.changes);
        }
        assert_eq!(log(&source).read(0, usize::MAX), log(&restarted).read(0, usize::MAX), "seed {seed}");
        while source.partition.has_deadline_at_or_before(source.now_ms) {
            source.partition.skip(source.partition.applied_index() + 1, source.now_ms);
        }
        for changes in records_from(&source, 0) {
            operations.extend(feed::changes(&changes).map(|change| change.operation.name()));
            repeat(&mut copy, &changes);
        }
        records_from(&source, scan_start).iter().for_each(|changes| repeat(&mut scanned, changes));
        assert_copy(&source, &copy, seed);
        assert_copy(&source, &scanned, seed);
    }
    assert_eq!(operations.len(), 46, "every operation occurs: {operations:?}");
}

#[test]
fn a_change_has_the_size_of_the_change_and_states_results() {
    let mut source = with_feed(AMPLE_BYTES);
    for index in 0..2_000 {
        for line in [
            "RPUSH list %",
            "HSET hash % v",
            "ZADD zset % m%",
            "XADD stream %-1 f v",
            "APPEND text 0123456789",
        ] {
            source.run(&line.replace('%', &index.to_string()));
        }
    }
    source.run("XGROUP CREATE stream g 0");
    let now_ms = source.now_ms;
    for (line, expected) in [
        ("LMOVE list list LEFT RIGHT", "rpush list 0; lpop list 1".to_owned()),
        ("HINCRBY hash n 5", "hset hash n 5".to_owned()),
        ("ZPOPMAX zset", "zrem zset m1999".to_owned()),
        ("ZINCRBY zset 0.5 m3", "zadd zset 3.5 m3".to_owned()),
        ("APPEND text end", "setrange text 20000 end".to_owned()),
        ("EXPIRE list 10", format!("pexpireat list {}", now_ms + 10_000)),
        ("XDEL stream 700-1", "xdel stream 700-1".to_owned()),
        (
            "XREADGROUP GROUP g c COUNT 2 STREAMS stream >",
            format!(
                "xgroup createconsumer stream g c; xgroup setid stream g 1-1 ENTRIESREAD -1; \
                 xclaim stream g c 0 0-1 1-1 TIME {now_ms} RETRYCOUNT 1 FORCE JUSTID"
            ),
        ),
        ("XACK stream g 0-1", "xack stream g 0-1".to_owned()),
        ("XGROUP DESTROY stream g", "xgroup destroy stream g".to_owned()),
        ("XGROUP DESTROY stream g", String::new()),
        ("SET text other NX", String::new()),
        ("LTRIM list 0 -1", String::new()),
    ] {
        let position = log(&source).end_position();
        source.run(line);
        let records = records_from(&source, position);
        let text = |words: Vec<&[u8]>| String::from_utf8(words.join(&b' ')).expect("text");
        let found: Vec<String> = records.iter().flat_map(|changes| words_of(changes)).map(text).collect();
        assert_eq!(found.join("; "), expected, "{line}");
    }
}

#[test]
fn a_scan_has_small_pages_although_most_pending_entries_were_trimmed() {
    let (mut source, mut copy) = (with_feed(AMPLE_BYTES), new_copy());
    source.run("XGROUP CREATE s all 0 MKSTREAM");
    source.run("XGROUP CREATE s some 0");
    for number in 1..=5_000 {
        source.run(&format!("XADD s MAXLEN 1200 {number} f v"));
        source.run("XREADGROUP GROUP all c STREAMS s >");
        let option = if number % 3 == 0 { "" } else { "NOACK " };
        source.run(&format!("XREADGROUP GROUP some c {option}STREAMS s >"));
    }
    (4_000..4_900).for_each(|number| _ = source.run(&format!("XDEL s {number}")));
    source.partition.walker().begin_feed_scan(1);
    while let Some(page) = source.partition.walker().feed_scan_page(1, 1, &|_| true) {
        assert!(feed::changes(&page.changes).count() < 600);
        repeat(&mut copy, &page.changes);
    }
    assert_copy(&source, &copy, 0);
}

#[test]
fn a_feed_keeps_its_limit_and_a_larger_record_and_refuses_what_it_lacks() {
    let mut source = with_feed(4_096);
    let start = log(&source).end();
    for _ in 0..1_000 {
        source.run("INCR n");
        assert!(source.partition.feed().bytes() < 4_096 + 512);
    }
    assert!(source.partition.feed().bytes() >= 4_096);
    assert_eq!(log(&source).check(start.position, start), Err(Missing::Trimmed));
    let before = log(&source).end();
    source.run(&format!("SET large {}", "x".repeat(100_000)));
    source.run("INCR n");
    source.restart();
    assert_eq!(log(&source).check(before.position, before), Ok(()));
    assert_eq!(records_from(&source, before.position).len(), 2);
    let (other, beyond) = (Point { tag: before.tag ^ 2, ..before }, Point { position: u64::MAX, tag: 0 });
    assert_eq!([other, beyond].map(|it| log(&source).check(before.position, it)), [Err(Missing::Lost); 2]);
    let end = log(&source).end();
    for (version, limit_bytes) in [(3, 0), (2, 8_192), (4, 4_096)] {
        source.apply(&feed::configure(Setting { version, limit_bytes }));
        assert_eq!(source.partition.feed().log().is_some(), version == 4);
        source.restart();
    }
    assert_eq!(log(&source).check(end.position, end), Err(Missing::Trimmed));
}

/// Copies the logs of a retired group in small pages, each of them twice.
fn archive(source: &mut Replica, group: u64, target: &mut Replica) {
    let mut cursor = Some(Bytes::new());
    while let Some(from) = cursor {
        let reply = items(source.partition.read(0, &feed::export(GroupId(group), &from, 100)));
        for _ in 0..2 {
            assert!(target.apply(&feed::import(reply[0].as_bytes().expect("a page"))).is_ok());
        }
        target.restart();
        cursor = reply[1].as_bytes().map(Bytes::copy_from_slice);
    }
}

#[test]
fn retired_logs_pass_from_keeper_to_keeper_until_the_limit_follows_them() {
    let mut replicas = [(); 3].map(|()| with_feed(4_096));
    for (replica, size) in replicas.iter_mut().zip([1_000, 2_000]) {
        replica.run("RPUSH list a b c");
        replica.run(&format!("SET text {}", "x".repeat(size)));
    }
    let [first, second, third] = &mut replicas;
    archive(first, 10, second);
    archive(second, 11, third);
    let kept = |replica: &Replica, group| {
        replica
            .partition
            .feed()
            .archived_log(GroupId(group))
            .map(|log| (log.read(0, usize::MAX).concat(), log.end()))
    };
    for (replica, group) in [(first, 10), (second, 11)] {
        assert_eq!(kept(third, group), Some((log(replica).read(0, usize::MAX).concat(), log(replica).end())));
    }
    third.apply(&command(&format!("SET text {}", "x".repeat(3_000))));
    assert_eq!([10, 11].map(|group| kept(third, group).is_some()), [false, true]);
    third.apply(&command(&format!("SET text {}", "x".repeat(3_000))));
    assert_eq!((kept(third, 11), third.partition.feed().bytes()), (None, log(third).end_position()));
}

#[test]
fn a_copy_has_the_same_times_after_a_clock_rebase_and_replicas_agree() {
    let mut operations = BTreeSet::new();
    for seed in seeds(24) {
        let mut workload = Workload::new(seed, seed % 3 > 0);
        let (mut source, mut restarted, mut copy) =
            (with_feed(AMPLE_BYTES), with_feed(AMPLE_BYTES), new_copy());
        for _ in 0..500 {
            let Ok(mut command) = parse(&workload.command()) else { continue };
            command.revise();
            if command.spec().place() == keypact_data::Place::Partition && command.spec().is_write() {
                assert_eq!(source.apply(&command), restarted.apply(&command));
            }
        }
        restarted.restart();
        let (before, rebase) = (log(&source).end_position(), feed::rebase_clock(source.now_ms - 60_000));
        assert!(source.apply(&rebase).is_ok() && restarted.apply(&rebase).is_ok());
        assert_eq!(log(&source).read(0, usize::MAX), log(&restarted).read(0, usize::MAX), "seed {seed}");
        for changes in records_from(&source, before) {
            operations.extend(feed::changes(&changes).map(|change| change.operation.name()));
        }
        records_from(&source, 0).iter().for_each(|changes| repeat(&mut copy, changes));
        assert_copy(&source, &copy, seed);
    }
    assert!(operations.contains("pexpireat") && operations.contains("hpexpireat"), "{operations:?}");
}

#[test]
fn a_clock_rebase_repeats_the_delivery_times_of_pending_entries() {
    for is_deleted in [false, true] {
        let (mut source, mut copy) = (with_feed(AMPLE_BYTES), new_copy());
        for line in
            ["XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"]
        {
            source.run(line);
        }
        if is_deleted {
            source.run("XDEL s 1");
        }
        let wall_ms = source.now_ms - 60_000;
        source.apply(&feed::rebase_clock(wall_ms));
        copy.now_ms = wall_ms + 7;
        records_from(&source, 0).iter().for_each(|changes| repeat(&mut copy, changes));
        source.now_ms += 7;
        let pending = "XPENDING s g - + 10";
        assert_eq!(copy.run(pending), source.run(pending), "deleted: {is_deleted}");
        assert_copy(&source, &copy, 0);
    }
}

#[test]
fn a_feed_on_disk_has_the_same_records_and_snapshot_and_frees_its_files() {
    let [mut plain, mut spilled] = [(); 2].map(|()| with_feed(4_096));
    let (area, _) = crate::spill::attach(&mut spilled);
    spilled.partition.feed_mut().allow_spills(&area);
    for replica in [&mut plain, &mut spilled] {
        (0..200).for_each(|n| _ = replica.run(&format!("SET k{n} {n:040}")));
    }
    area.spill_blocks(0, u64::MAX).unwrap();
    let first = log(&plain).first().position;
    assert_eq!((area.block_bytes(), records_from(&spilled, first).len()), (0, 0));
    let pins: Vec<_> = log(&spilled).blocks_between(0, u64::MAX).iter().map(Block::pin).collect();
    assert_eq!(records_from(&spilled, first), records_from(&plain, first));
    drop(pins);

    let export = feed::export(GroupId(7), b"", 1_000);
    assert!(spilled.partition.storage().needs_disk(&export));
    assert_eq!(spilled.partition.read(0, &export), plain.partition.read(0, &export));
    plain.partition.begin_snapshot();
    spilled.partition.begin_snapshot();
    assert!(!spilled.partition.walker().prepare_chunk(1 << 18, false), "only a job reads the disk");
    assert_eq!(spilled.partition.next_chunk(1 << 18), plain.partition.next_chunk(1 << 18));
    drop(spilled);
    assert_eq!(area.counts().file_bytes, 0);
}

#[test]
fn a_scan_and_an_export_give_the_same_however_far_they_run_ahead() {
    let is_wanted = |key: &[u8]| !key.ends_with(b"3");
    let copy = |steps: usize| {
        let mut replica = with_feed(AMPLE_BYTES);
        let (area, _) = crate::spill::attach(&mut replica);
        (0..2_000).for_each(|n| _ = replica.run(&format!("SET k{n} {n:040}")));
        (0..3_000).for_each(|n| _ = replica.run(&format!("HSET h{} {n} {n:0200}", n % 4)));
        replica.partition.walker().begin_feed_scan(1);
        replica.partition.begin_export(1);
        replica.run("FLUSHALL");
        let partition = &mut replica.partition;
        assert!(partition.storage().old_value_bytes() > 1 << 20);
        partition.walker().copy_ahead(&area, 512);
        (0..steps).for_each(|_| partition.walker().take_long_steps());
        assert_eq!(partition.storage().old_value_bytes() == 0, steps == 10_000);
        partition.walker().copy_ahead(&area, 0);
        area.spill_blocks(0, u64::MAX).unwrap();
        let mut changes = Vec::new();
        while let Some(page) = partition.walker().feed_scan_page(1, 7, &is_wanted) {
            changes.extend_from_slice(&page.changes);
            partition.walker().take_long_steps();
        }
        let mut records = Vec::new();
        while let Some(page) = partition.export_page(1, 300, &is_wanted) {
            records.extend_from_slice(&page.bytes);
            assert!(!page.is_last || page.keys == 1_803);
            partition.walker().take_long_steps();
        }
        assert_eq!(area.counts().read_bytes > 0, steps > 0);
        (changes, records)
    };
    let expected = copy(0);
    for steps in [1, 30, 77, 150, 10_000] {
        assert!(copy(steps) == expected, "{steps} steps");
    }
}
