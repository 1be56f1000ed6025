//! Internal entries, and behaviour that has no counterpart in Redis.

use keypact_data::{EventClasses, EvictionPolicy, Loader, Partition, blocking, entry};
use keypact_partitioning::range::KeyOrder;
use keypact_resp::Value;

use crate::replica::{Replica, START_MS, command};

fn numbered(count: usize, word: fn(usize) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

const _: () = {
    const fn owned<T: Send + core::panic::UnwindSafe>() {}
    const fn shared<T: Sync + core::panic::RefUnwindSafe>() {}
    owned::<Partition>();
    owned::<Loader>();
    shared::<Loader>();
};

#[test]
fn snapshots_stay_at_version_1_until_a_version_2_entry() {
    let mut replica = Replica::new();
    replica.run("SETRANGE paged 100000 x");
    replica.run(&format!("SET {} long-key", "k".repeat(127)));
    assert_eq!(replica.snapshot()[0][8..12], *b"KPS\x01");
    replica.restart();
    assert_eq!(replica.run("GETRANGE paged -2 -1"), r#""\x00x""#);
    assert_eq!(replica.run(&format!("GET {}", "k".repeat(127))), r#""long-key""#);
    replica.run("SADD set a");
    assert_eq!(replica.snapshot()[0][8..12], *b"KPS\x02");
}

#[test]
fn a_watch_ends_with_a_change_an_expiry_or_its_deadline() {
    for (key, between, wait_ms, commits) in [
        ("a", "SET other 1", 0, true),
        ("a", "SETNX a 2", 0, true),
        ("a", "SET a 1", 0, false),
        ("a", "PERSIST a", 0, false),
        ("a", "FLUSHDB", 0, false),
        ("a", "DBSIZE", 100, false),
        ("missing", "FLUSHDB", 499, true),
        ("missing", "DEL missing", 0, true),
        ("missing", "RENAME a missing", 0, false),
        ("missing", "DBSIZE", 500, false),
    ] {
        let mut replica = Replica::new();
        replica.run("SET a 1 PX 100");
        replica.apply(&entry::watch(7, true, 500, &[key.as_bytes()]));
        replica.restart();
        replica.run(between);
        replica.now_ms += wait_ms;
        replica.apply(&entry::watch(7, false, 500, &[]));
        let exec = entry::batch(Some(7), &[command("INCR n"), command("STRLEN n")]);
        assert_eq!(
            replica.reply(&exec),
            if commits { "[:1, :1]" } else { "(nil array)" },
            "{key}, {between}"
        );
        assert_eq!(replica.apply(&exec), Value::NullArray, "a registration is used once");
    }
}

#[test]
fn effects_are_rejected_only_after_a_change() {
    for (between, wait_ms, stale) in [("GET a", 1, false), ("SET b 1", 0, true), ("GET a", 100, true)] {
        let mut replica = Replica::new();
        replica.run("SADD set a");
        replica.run("SET a 1 PX 100");
        replica.partition.begin_evaluation(replica.now_ms, 0);
        replica.partition.evaluate(&command("SET result 1"));
        let effects = replica.partition.end_evaluation().unwrap();
        replica.now_ms += wait_ms;
        replica.run(between);
        replica.restart();
        assert_eq!(entry::is_stale(&replica.apply(&effects)), stale, "{between}");
        assert_eq!(replica.run("EXISTS result") == ":0", stale);
    }
}

#[test]
fn keys_behind_a_fence_or_in_other_slots_are_refused() {
    let mut replica = Replica::new();
    replica.run("SET cart:1 x");
    assert!(replica.reply(&entry::fence(b"cart:", 1)).starts_with("-NOTEMPTY"));
    assert_eq!(replica.run("DEL cart:1"), ":1");
    assert!(replica.apply(&entry::fence(b"cart:", 2)).is_ok());
    replica.apply(&entry::set_slots(0, 15_495));
    replica.restart();
    assert!(replica.reply(&entry::unfence(b"cart:", 1)).starts_with("-STALE"));
    // The slot of `a` is 15,495.
    let batch = entry::batch(None, &[command("SET b 1"), command("SET cart:{b} 1")]);
    for refused in [command("GET cart:{b}"), command("SET a 1"), command("ZUNIONSTORE b 1 a"), batch.clone()]
    {
        assert!(entry::is_wrong_partition(&replica.apply(&refused)), "{refused:?}");
    }
    assert!(replica.partition.is_empty());
    replica.apply(&entry::unfence(b"cart:", 2));
    assert_eq!(replica.reply(&batch), "[+OK, +OK]");
}

#[test]
fn a_split_moves_every_key_once_despite_restarts_repeats_and_expiry() {
    let (mut source, mut target, order) = (Replica::new(), Replica::new(), KeyOrder::Integer);
    source.partition.initialize(&entry::set_range(order, None, None));
    source.run(&format!("MSET {}", numbered(5000, |n| format!("k:{n} v"))));
    source.run(&format!("ZADD k:7000 {}", numbered(600, |n| format!("{n} {n:0400}"))));
    let (hash, point) = (source.partition.state_hash(), source.partition.split_point().unwrap());
    assert_eq!(point.number(), Some(2500));
    source.run("COPY k:7000 k:6000");
    source.run("PEXPIRE k:6000 1");
    source.apply(&entry::set_range(order, None, Some(&point)));
    target.partition.initialize(&entry::set_range(order, Some(&point), None));
    assert!(source.reply(&entry::trim(&order.split_point(b"9000"))).starts_with("-ERR"));
    let (mut cursor, mut pages) = (Value::bulk(""), Vec::new());
    while let Value::Bulk(at) = cursor {
        pages.push(entry::import(source.apply(&entry::export(&point, &at)).as_bytes().unwrap()));
        cursor = target.apply(pages.last().unwrap());
        source.now_ms += 1;
        source.restart();
        target.restart();
        assert!(pages.iter().all(|page| target.apply(page) == cursor));
    }
    assert!(cursor.is_null() && pages.len() >= 3);
    assert_eq!(source.reply(&entry::trim(&point)), ":453");
    assert!(entry::is_wrong_partition(&source.apply(&command("DBSIZE"))));
    assert_eq!(source.reply(&entry::trim(&point)), ":0");
    assert_eq!(source.partition.state_hash().wrapping_add(target.partition.state_hash()), hash);
    assert!(entry::is_wrong_partition(&source.apply(&command("GET k:2500"))));
    assert_eq!(source.run("KEYRANGE k (8 [10"), r#"["k:9", "k:10"]"#);
    assert_eq!(source.run("KEYRANGE k [k:8 (k:10"), r#"["k:8", "k:9"]"#);
    assert_eq!(source.run("KEYRANGE k + -"), "[]");
    assert_eq!(target.run("KEYRANGE k - + REV COUNT 2"), r#"["k:7000", "k:4999"]"#);
}

#[test]
fn eviction_spares_hot_keys_and_is_the_same_on_a_follower() {
    for policy in ["lru", "lfu", "ttl", "volatile-lru", "volatile-random"] {
        let (mut leader, mut follower) = (Replica::new(), Replica::new());
        leader.partition.set_eviction_policy(EvictionPolicy::parse(policy.as_bytes()).unwrap());
        for n in 0..1000 {
            let line = if n < 100 { format!("SET hot{n} v") } else { format!("SET cold{n} v EX 1000") };
            assert_eq!(leader.run(&line), follower.run(&line));
        }
        let (touch, target) =
            (format!("TOUCH {}", numbered(100, |n| format!("hot{n}"))), leader.partition.memory_bytes() / 2);
        leader.partition.read(START_MS + 5000, &command(&touch));
        assert!(follower.partition.plan_eviction(target).is_none(), "the default is noeviction");
        while let Some(eviction) = leader.partition.plan_eviction(target) {
            assert_eq!(leader.apply(&eviction), follower.apply(&eviction));
        }
        assert!((target - 200..=target).contains(&leader.partition.memory_bytes()), "{policy}");
        assert_eq!(leader.partition.state_hash(), follower.partition.state_hash());
        assert_eq!(follower.run(&touch), ":100", "{policy}");
        let statistics = leader.partition.statistics();
        assert_eq!(statistics.keys + statistics.evicted, 1000);
    }
}

#[test]
fn after_a_clock_rebase_unix_times_are_right_and_expired_keys_stay_gone() {
    let mut replica = Replica::new();
    replica.run("SET old v EX 60");
    replica.now_ms += 3_600_000;
    replica.run("SET during v PX 500");
    replica.apply(&entry::rebase_clock(START_MS));
    replica.restart();
    assert_eq!(replica.partition.clock_offset_ms(), 3_600_000);
    replica.run(&format!("SET after v PXAT {}", START_MS + 200));
    assert_eq!(
        ["PTTL old", "PTTL during", "PTTL after"].map(|line| replica.run(line)),
        [":-2", ":500", ":200"]
    );
    assert_eq!(replica.run("PEXPIRETIME during"), format!(":{}", START_MS + 500));
    assert_eq!(replica.run("XADD stream * f v"), format!("\"{START_MS}-0\""));
}

#[test]
fn statistics_events_and_object_report_what_happened() {
    let mut replica = Replica::new();
    replica.partition.set_notifications(EventClasses::parse(b"Exn").unwrap());
    for line in ["SET a 1 PX 100", "SET b 1 PX 9000", "MGET a b c"] {
        replica.run(line);
    }
    replica.now_ms += 3000;
    let lines = ["OBJECT IDLETIME b", "OBJECT ENCODING b", "OBJECT REFCOUNT a", "MEMORY USAGE b"];
    assert_eq!(
        lines.map(|line| replica.run(line)),
        [":3", "\"int\"", "(nil)", &format!(":{}", replica.partition.memory_bytes())]
    );
    let seen = replica.partition.statistics();
    assert_eq!((seen.hits, seen.misses, seen.expired, seen.expires, seen.average_ttl_ms), (5, 2, 1, 1, 6000));
    assert!(replica.partition.take_events().iter().map(|event| event.name).eq(["new", "new", "expired"]));
    replica.partition.set_eviction_policy(EvictionPolicy::AllKeysLfu);
    assert_eq!(["SET c 1", "GET c", "OBJECT FREQ c"].map(|line| replica.run(line))[2], ":6");
}

#[test]
fn a_waiter_is_served_only_when_its_key_has_something_for_it() {
    for (waiter, useless, useful) in [
        ("BLMOVE k to LEFT LEFT 1.5", "RPUSH to a", "COPY to k REPLACE"),
        ("BZMPOP 1.5 1 k MIN", "ZADD z 1 a", "RENAME z k"),
        ("XREAD BLOCK 1500 STREAMS k 5", "XADD k 5 f v", "XADD k 6 f v"),
        ("XREADGROUP GROUP g c BLOCK 1500 STREAMS k >", "XADD k 5 f v", "SET k text"),
    ] {
        let (mut replica, waiter) = (Replica::new(), command(waiter));
        assert_eq!(
            (blocking::timeout_ms(&waiter), blocking::wait_keys(&waiter)),
            (Ok(Some(1500)), vec!["k".into()])
        );
        replica.run("XGROUP CREATE k g 5 MKSTREAM");
        replica.run(useless);
        assert!(!replica.partition.can_serve(&waiter), "{waiter:?}");
        replica.partition.track_ready_keys(true);
        replica.run(useful);
        assert_eq!(replica.partition.take_ready_keys(), ["k"]);
        assert!(replica.partition.can_serve(&waiter) && !replica.apply(&waiter).is_null(), "{waiter:?}");
    }
}

#[test]
fn oversize_results_are_refused_and_change_nothing() {
    let (mut replica, large) = (Replica::new(), "x".repeat(1_000_000));
    for line in ["HSET h f", "XADD s 1 f", "SET t"] {
        replica.run(&format!("{line} {large}"));
    }
    replica.run("XGROUP CREATE s g 0");
    let before = replica.partition.state_hash();
    for line in [
        "HRANDFIELD h -9223372036854775807",
        "HRANDFIELD h -600 WITHVALUES",
        "LCS t t",
        "SETBIT t 8388608 1",
        "BITFIELD t SET u8 0 1 SET u8 8388607 1",
        &format!("HMGET h{}", " f".repeat(600)),
        &format!("XCLAIM s g c 0{} FORCE", " 1".repeat(600)),
    ] {
        assert!(replica.run(line).starts_with("-ERR"), "{line:.40}");
    }
    assert_eq!(replica.partition.state_hash(), before);
}

#[test]
fn the_writes_of_a_transaction_share_the_reply_limit() {
    let (mut replica, large) = (Replica::new(), "x".repeat(1_000_000));
    for line in ["SET t", "RPUSH l", "ZADD z 1"] {
        replica.run(&format!("{line} {large}"));
    }
    let before = replica.partition.state_hash();
    let takers = ["GETDEL t", "GETSET t v", "SET t v GET", "LPOP l", "RPOPLPUSH l m", "ZPOPMIN z"];
    let commands: Vec<_> = core::iter::repeat_n("GETEX t", 600).chain(takers).map(command).collect();
    let Value::Array(replies) = replica.apply(&entry::batch(None, &commands)) else { panic!("an array") };
    let (served, refused) = replies.split_at((512 << 20) / (large.len() + 48));
    assert!(served.iter().all(|reply| matches!(reply, Value::Bulk(_))));
    assert!(refused.iter().all(|reply| matches!(reply, Value::Error(_))));
    assert_eq!(replica.partition.state_hash(), before);
}

#[test]
fn a_cursor_of_a_gossip_keyspace_starts_a_scan_over() {
    let mut replica = Replica::new();
    replica.run(&format!("SADD s {}", numbered(5000, |n| format!("{n:0100}"))));
    let first_page = replica.apply(&command("SSCAN s 0"));
    assert_eq!(replica.apply(&command("SSCAN s 2443977276441")), first_page);
}

#[test]
fn a_large_set_is_scanned_hashed_and_freed_in_steps() {
    let mut replica = Replica::new();
    replica.run(&format!("SADD s {}", numbered(5000, |n| format!("{n:0100}"))));
    let (mut cursor, mut seen) = ("0".to_owned(), Vec::new());
    while seen.is_empty() || cursor != "0" {
        let Value::Array(page) = replica.apply(&command(&format!("SSCAN s {cursor} MATCH 0* COUNT 50")))
        else {
            panic!("a page")
        };
        let [Value::Bulk(next), Value::Array(members)] = &page[..] else { panic!("a cursor and members") };
        assert!(members.len() <= 51);
        seen.extend(members.iter().map(|member| member.as_bytes().unwrap().to_vec()));
        cursor = next.escape_ascii().to_string();
        replica.run(&format!("SADD s new{cursor}"));
    }
    seen.sort();
    assert!(seen.into_iter().eq((0..5000).map(|n| format!("{n:0100}").into_bytes())));
    replica.apply(&entry::state_hash());
    replica.run("DEL s");
    let partition = &mut replica.partition;
    assert!(
        core::iter::from_fn(|| partition.is_hashing().then(|| partition.continue_hashing(1))).count() > 10
    );
    assert!((0..).take_while(|_| partition.reclaim(10)).count() > 10);
}

#[test]
fn approximate_trimming_removes_hundreds() {
    let mut replica = Replica::new();
    (0..450).for_each(|_| drop(replica.run("XADD s MAXLEN 440 * f v")));
    let Value::Map(info) = replica.apply(&command("XINFO STREAM s")) else { panic!("a map") };
    assert_eq!(info[1], (Value::bulk("radix-tree-keys"), Value::Integer(5)));
    let trims =
        ["400", "10 LIMIT 150", "120", "0"].map(|rest| replica.run(&format!("XTRIM s MAXLEN ~ {rest}")));
    assert_eq!(trims, [":0", ":90", ":200", ":150"]);
}

#[test]
fn only_an_sadd_of_existing_members_to_a_live_set_is_redundant() {
    let mut replica = Replica::new();
    for line in ["SADD s a b", "PEXPIRE s 10", "HSET h a 1"] {
        replica.run(line);
    }
    let reply = |line, after_ms| replica.partition.reply_if_redundant(&command(line), START_MS + after_ms);
    assert_eq!(reply("SADD s b a", 9), Some(Value::Integer(0)));
    assert_eq!(reply("SADD s b a", 10), None);
    assert!(["SADD s a c", "SADD h a", "SADD new a", "SREM s a"].iter().all(|line| reply(line, 0).is_none()));
}

#[test]
fn a_page_is_imported_in_parts_despite_restarts_and_repeats() {
    let (mut source, mut target, order) = (Replica::new(), Replica::new(), KeyOrder::Bytes);
    let point = order.split_point(b"m");
    source.partition.initialize(&entry::set_range(order, None, None));
    source.run("SETRANGE x 2500 v");
    source.apply(&entry::set_range(order, None, Some(&point)));
    target.partition.initialize(&entry::set_range(order, Some(&point), None));
    let page = source.apply(&entry::export(&point, b""));
    let part = |offset| entry::import_part(page.as_bytes().unwrap(), offset, 1000);
    assert_eq!(target.apply(&entry::import_part(&[0; 2000], 0, 1000)), Value::Integer(1000));
    for (offset, next) in [(1000, 0), (0, 1000), (0, 1000), (2000, 1000), (1000, 2000)] {
        assert_eq!(target.apply(&part(offset)), Value::Integer(next));
        target.restart();
    }
    assert!(target.apply(&part(2000)).is_null() && target.apply(&part(0)).is_null());
    assert_eq!(target.partition.state_hash(), source.partition.state_hash());
}
