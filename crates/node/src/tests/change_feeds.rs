//! Change feeds on whole nodes: what a reader gets, and what its cursor survives.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_data::acl::{Caller, User};
use keypact_features::FORMAT;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::Frame;

use super::cluster::{Cluster, command};
use crate::Event;

const READER: u64 = 7;

pub(super) fn ok(cluster: &mut Cluster, text: &str) {
    let node = *cluster.nodes.keys().next().expect("a node runs");
    let reply = cluster.call(node, 1, text);
    assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
}

pub(super) fn with_feed(options: &str) -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, &format!("KEYSPACE CREATE k {options}"));
    cluster
}

pub(super) fn items(value: &Value) -> &[Value] {
    let Value::Array(items) = value else { panic!("not a list: {value:?}") };
    items
}

pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Null => "-".to_owned(),
        other => items(other).iter().map(text).collect::<Vec<_>>().join(" "),
    }
}

/// The key, the operation and the values of each change, sorted.
fn describe(changes: &Value) -> String {
    let words = |change: &Value| text(&Value::Array(items(change)[..3].to_vec())).trim_end().to_owned();
    let mut changes: Vec<_> = items(changes).iter().map(words).collect();
    changes.sort();
    changes.join(", ")
}

pub(super) fn parse(reply: &Value) -> (String, Vec<String>) {
    (text(&items(reply)[0]), items(&items(reply)[1]).iter().map(describe).collect())
}

/// Reads until nothing is left, at each node in turn.
pub(super) fn read_all(cluster: &mut Cluster, cursor: &mut String, count: usize) -> Vec<String> {
    let mut all = Vec::new();
    for node in cluster.nodes.keys().copied().collect::<Vec<_>>().into_iter().cycle() {
        let (next, transactions) =
            parse(&cluster.call(node, READER, &format!("FEED READ k {cursor} COUNT {count}")));
        *cursor = next;
        if transactions.is_empty() {
            break;
        }
        all.extend(transactions);
    }
    all
}

pub(super) fn now(cluster: &mut Cluster) -> String {
    let mut cursor = "$".to_owned();
    assert_eq!(read_all(cluster, &mut cursor, 10), [""; 0]);
    cursor
}

pub(super) fn refusal(cluster: &mut Cluster, text: &str) -> String {
    let asked = cluster.ask(1, READER, text);
    cluster.until_told(&[asked]).remove(0)
}

/// Stops as soon as one node routes `k:a` away from `source`, which is before its log is copied.
fn until_switched(cluster: &mut Cluster, source: GroupId) {
    let has_switched = (0..100_000).any(|_| {
        if !cluster.settle_step() {
            cluster.wake_next();
        }
        cluster.nodes.values().any(|node| node.catalog().resolve(0, b"k:a") != Some(source))
    });
    assert!(has_switched);
}

pub(super) fn until_relocated(cluster: &mut Cluster) {
    cluster.until(|it| {
        it.nodes.values().all(|node| node.catalog().topology().relocations().iter().count() == 0)
    });
}

#[test]
fn a_transaction_across_partitions_is_one_item_after_those_it_depends_on() {
    for replication in ["raft", "chain", "leader-follower"] {
        let cluster = &mut with_feed(&format!("REPLICATION {replication} PARTITIONS 4 FEED 1mb"));
        let mut cursor = now(cluster);
        for command in
            ["SET k:a 1", "INCR k:a", "MSET k:a 3 k:b 4 k:c 5 k:d 6", "GET k:a", "DEL k:x", "DEL k:d"]
        {
            ok(cluster, command);
        }
        let expected = ["k:a set 1", "k:a set 2", "k:a set 3, k:b set 4, k:c set 5, k:d set 6", "k:d del"];
        assert_eq!(read_all(cluster, &mut cursor, 1), expected, "{replication}");
        assert_eq!(read_all(cluster, &mut "0".to_owned(), 100), expected, "{replication}");
    }
}

#[test]
fn a_flush_of_several_partitions_is_one_change() {
    let cluster = &mut with_feed("PARTITIONS 4 FEED 1mb");
    let mut cursor = now(cluster);
    ["SET k:a 1", "FLUSHALL", "SET k:b 2"].iter().for_each(|command| ok(cluster, command));
    assert_eq!(read_all(cluster, &mut cursor, 10), ["k:a set 1", "- flush", "k:b set 2"]);
}

/// Found by seed 420003798 of `swarm`.
#[test]
fn a_flush_that_a_split_overtakes_is_one_change() {
    let cluster = &mut with_feed("PARTITIONING range FEED 1mb");
    ["SET k:a 1", "SET k:z 1"].iter().for_each(|command| ok(cluster, command));
    let mut cursor = now(cluster);
    let delayed = Rc::new(RefCell::new(Vec::new()));
    let kept = Rc::clone(&delayed);
    cluster.loses = Box::new(move |_, to, frame| {
        let is_forward = matches!(frame.0, Frame::Forward { .. });
        kept.borrow_mut().extend(is_forward.then(|| (to, frame.clone())));
        is_forward
    });
    let sender = cluster.key_leader("k:a") % 3 + 1;
    let flush = cluster.ask(sender, 8, "FLUSHALL");
    cluster.loses = Box::new(|_, _, _| false);
    ok(cluster, "KEYSPACE SPLIT k m");
    cluster.until(|it| it.group_of("k:a") != it.group_of("k:z"));
    assert_eq!(cluster.told(flush), "nothing");
    for (to, frame) in delayed.take() {
        cluster.input(to, Event::Peer { from: NodeId(sender), frame });
    }
    assert_eq!(cluster.until_told(&[flush]), ["+OK"]);
    assert_eq!(read_all(cluster, &mut cursor, 10), ["- flush"]);
}

#[test]
fn a_blocked_reader_hears_of_a_change_without_time_passing() {
    let cluster = &mut with_feed("PARTITIONS 4 FEED 1mb");
    let cursor = now(cluster);
    let asked = [1, 2, 3].map(|node| cluster.ask(node, READER, &format!("FEED READ k {cursor} BLOCK 0")));
    cluster.advance(1_500);
    assert_eq!(asked.map(|asked| cluster.told(asked)), ["nothing"; 3]);
    assert!(cluster.nodes[&1].client_state(SessionId(READER)).blocked);
    ok(cluster, "SET k:a 1");
    cluster.settle();
    for asked in asked {
        assert_eq!(parse(cluster.answer(asked).expect("it has heard")).1, ["k:a set 1"]);
    }
}

#[test]
fn a_blocked_reader_gets_its_cursor_at_the_timeout() {
    let cluster = &mut with_feed("PARTITIONS 2 FEED 1mb");
    let asked = cluster.ask(2, READER, "FEED READ k $ BLOCK 500");
    cluster.advance(400);
    assert_eq!(cluster.told(asked), "nothing");
    cluster.advance(110);
    let (mut cursor, transactions) = parse(cluster.answer(asked).expect("it has timed out"));
    assert!(transactions.is_empty());
    ok(cluster, "SET k:a 1");
    assert_eq!(read_all(cluster, &mut cursor, 10), ["k:a set 1"]);
}

#[test]
fn a_cursor_survives_every_change_of_the_keyspace_and_a_restart() {
    let cluster = &mut with_feed("PARTITIONS 2 FEED 1mb");
    let mut away = now(cluster);
    let mut expected = Vec::new();
    let mut present = away.clone();
    let changes = [
        "ALTER k REPLICATION chain PARTITIONING ring PARTITIONS 3",
        "ALTER k REPLICATION raft PARTITIONING range",
        "SPLIT k m",
        "ALTER k FEED 2mb",
        "MERGE k m",
    ];
    for (round, change) in changes.into_iter().enumerate() {
        ok(cluster, &format!("KEYSPACE {change}"));
        until_relocated(cluster);
        ok(cluster, &format!("MSET k:a {round} k:z {round}"));
        expected.push(format!("k:a set {round}, k:z set {round}"));
        assert_eq!(read_all(cluster, &mut present, 10), expected[round..], "{change}");
    }
    cluster.advance(500);
    (1..=3).for_each(|node| cluster.crash(node, false));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.until_ready();
    assert_eq!(read_all(cluster, &mut away, 2), expected);
    assert_eq!(read_all(cluster, &mut "0".to_owned(), 2), expected);
}

#[test]
fn a_reader_that_has_missed_changes_gets_an_error() {
    let cluster = &mut with_feed("FEED 4kb");
    let behind = now(cluster);
    (0..60).for_each(|index| ok(cluster, &format!("SET k:{index} {}", "x".repeat(100))));
    assert_eq!(refusal(cluster, &format!("FEED READ k {behind}")), "-FEEDGAP");
    let interrupted = now(cluster);
    ok(cluster, "KEYSPACE ALTER k FEED off");
    assert_eq!(refusal(cluster, &format!("FEED READ k {interrupted}")), "-NOFEED");
    ok(cluster, "KEYSPACE ALTER k FEED 4kb");
    assert_eq!(refusal(cluster, &format!("FEED READ k {interrupted}")), "-FEEDGAP");
}

#[test]
fn a_reader_of_all_feeds_learns_of_one_that_came_and_went() {
    let cluster = &mut with_feed("FEED 1mb");
    let cursor = parse(&cluster.call(1, READER, "FEED READ * $")).0;
    ["KEYSPACE CREATE b FEED 1mb", "SET b:0 v", "KEYSPACE ALTER b FEED off"]
        .iter()
        .for_each(|it| ok(cluster, it));
    assert_eq!(refusal(cluster, &format!("FEED READ * {cursor}")), "-FEEDGAP");
    assert_eq!(read_all(cluster, &mut cursor.clone(), 10), [""; 0]);
}

#[test]
fn the_oldest_start_cuts_no_transaction_with_a_partition_that_was_replaced_without_its_feed() {
    let restarts = [
        &["DROP other KEEP"][..],
        &["ALTER default FEED off", "ALTER default PARTITIONS 2", "ALTER default FEED 1mb"],
        // The old log is still archived, but no longer in the lineage.
        &["ALTER default PARTITIONS 2", "CREATE new ADOPT"],
        &["ALTER default PARTITIONS 2", "CREATE new ADOPT", "ALTER default PARTITIONS 3"],
    ];
    for changes in restarts {
        let cluster = &mut with_feed("FEED 1mb");
        ["KEYSPACE ALTER default FEED 1mb", "KEYSPACE CREATE other", "MSET a 1 k:a 1"]
            .iter()
            .for_each(|it| ok(cluster, it));
        for change in changes {
            ok(cluster, &format!("KEYSPACE {change}"));
            until_relocated(cluster);
        }
        ok(cluster, "MSET a 2 k:a 2");
        assert_eq!(parse(&cluster.call(2, READER, "FEED READ * 0")).1, ["a set 2, k:a set 2"], "{changes:?}");
    }
}

#[test]
fn the_oldest_start_cuts_no_transaction_of_a_keyspace_that_was_gossip_in_between() {
    let cluster = &mut with_feed("FEED 1mb");
    ["KEYSPACE CREATE b FEED 1mb", "MSET b:a 1 k:a 1", "SET k:b 1"].iter().for_each(|it| ok(cluster, it));
    for change in ["FEED off", "REPLICATION gossip", "REPLICATION raft", "FEED 1mb"] {
        ok(cluster, &format!("KEYSPACE ALTER b {change}"));
        until_relocated(cluster);
    }
    ok(cluster, "MSET b:a 2 k:a 2");
    assert_eq!(parse(&cluster.call(2, READER, "FEED READ * 0")).1, ["k:b set 1", "b:a set 2, k:a set 2"]);
    assert_eq!(read_all(cluster, &mut "0".to_owned(), 10), ["k:a set 1", "k:b set 1", "k:a set 2"]);
    let catalog = cluster.nodes[&1].catalog();
    let stored = keypact_catalog::Catalog::from_chunk(&catalog.to_chunk()).expect("it decodes");
    assert_eq!(stored.topology().retired_groups(), catalog.topology().retired_groups());
    ok(cluster, "KEYSPACE DROP b");
    cluster.until(|it| it.nodes[&1].catalog().topology().retired_groups().is_empty());
}

#[test]
fn the_oldest_start_skips_transactions_only_for_the_retired_groups_of_its_own_keyspaces() {
    let cluster = &mut with_feed("FEED 1mb");
    ["KEYSPACE ALTER default FEED 1mb", "KEYSPACE CREATE b", "MSET b:a 1 k:a 1", "SET k:b 1"]
        .iter()
        .for_each(|it| ok(cluster, it));
    for (change, expected) in
        [("ALTER b PARTITIONS 2", &["k:a set 1", "k:b set 1"][..]), ("DROP b KEEP", &["k:b set 1"])]
    {
        ok(cluster, &format!("KEYSPACE {change}"));
        until_relocated(cluster);
        assert_eq!(parse(&cluster.call(2, READER, "FEED READ * 0")).1, expected, "{change}");
    }
}

#[test]
fn the_oldest_start_cuts_no_transaction_whose_archive_an_asynchronous_keeper_has_lost() {
    let cluster = &mut with_feed("FEED 1mb");
    ["KEYSPACE CREATE b FEED 1mb", "MSET b:a 1 k:a 1", "SET k:b 1"].iter().for_each(|it| ok(cluster, it));
    let source = cluster.group_of("b:a");
    ok(cluster, "KEYSPACE ALTER b REPLICATION leader-follower REPLICAS 1 ACKS 0 DURABILITY none");
    cluster.until(|it| it.nodes.values().all(|node| node.catalog().group(source).is_none()));
    let keeper = cluster.key_leader("b:a");
    cluster.crash(keeper, true);
    cluster.start(keeper);
    cluster.until_ready();
    assert_eq!(parse(&cluster.call(2, READER, "FEED READ * 0")).1, ["k:b set 1"]);
}

#[test]
fn the_oldest_start_cuts_no_transaction_whose_archive_was_dropped_before_the_feed_restarted() {
    let cluster = &mut with_feed("FEED 1mb");
    ["KEYSPACE CREATE b FEED 4kb", "MSET b:a 1 k:a 1", "KEYSPACE ALTER b REPLICATION chain"]
        .iter()
        .for_each(|it| ok(cluster, it));
    until_relocated(cluster);
    (0..3).for_each(|_| ok(cluster, &format!("SET b:a {}", "x".repeat(2_000))));
    ["KEYSPACE ALTER b FEED off", "DEL b:a", "KEYSPACE ALTER b FEED 4kb", "MSET b:a 2 k:a 2"]
        .iter()
        .for_each(|it| ok(cluster, it));
    assert_eq!(parse(&cluster.call(2, READER, "FEED READ * 0")).1, ["b:a set 2, k:a set 2"]);
}

#[test]
fn a_retired_partition_that_loses_its_log_fails_old_cursors_and_moves_the_oldest_start() {
    let cluster = &mut with_feed("REPLICATION leader-follower REPLICAS 1 ACKS 0 DURABILITY none FEED 1mb");
    let before = now(cluster);
    let source = cluster.group_of("k:a");
    let holder = cluster.key_leader("k:a");
    ["INCR k:a", "KEYSPACE ALTER k REPLICATION raft REPLICAS 3 DURABILITY always"]
        .iter()
        .for_each(|it| ok(cluster, it));
    until_switched(cluster, source);
    cluster.crash(holder, true);
    cluster.start(holder);
    cluster.until_ready();
    until_relocated(cluster);
    ok(cluster, "INCR k:a");
    assert_eq!(refusal(cluster, &format!("FEED READ k {before}")), "-FEEDLOST");
    assert_eq!(read_all(cluster, &mut "0".to_owned(), 10), ["k:a set 2"]);
}

#[test]
fn a_relocation_ends_if_its_keyspace_is_dropped_while_the_feed_is_copied() {
    let cluster = &mut with_feed("FEED 4mb");
    ok(cluster, "KEYSPACE ALTER default FEED 1mb");
    // The copy takes two pages, and time must pass between them.
    (0..8).for_each(|_| ok(cluster, &format!("SET k:a {}", "x".repeat(100_000))));
    let source = cluster.group_of("k:a");
    ok(cluster, "KEYSPACE ALTER k PARTITIONS 2");
    until_switched(cluster, source);
    cluster.settle();
    cluster.ask(1, 1, "KEYSPACE DROP k");
    cluster.settle();
    assert!(cluster.nodes.values().any(|node| node.catalog().group(source).is_none()));
    until_relocated(cluster);
}

#[test]
fn a_scan_shows_the_keys_of_its_start_and_its_cursor_has_the_rest() {
    let cluster = &mut with_feed("PARTITIONS 3 FEED 1mb");
    (0..30).for_each(|index| ok(cluster, &format!("SET k:{index:02} old")));
    let mut position = "0".to_owned();
    let mut copy = Vec::new();
    let mut round = 0;
    let mut cursor = loop {
        let reply = cluster.call(round % 3 + 1, READER, &format!("FEED SCAN k {position} COUNT 2"));
        let [next, changes, cursor] = items(&reply) else { panic!("{reply:?}") };
        copy.extend(items(changes).iter().map(|change| describe(&Value::Array(vec![change.clone()]))));
        position = text(next);
        if position == "0" {
            break text(cursor);
        }
        ok(cluster, &format!("SET k:{round:02} new"));
        round += 1;
    };
    copy.sort();
    assert_eq!(copy, (0..30).map(|index| format!("k:{index:02} set old")).collect::<Vec<_>>());
    let mut rest = read_all(cluster, &mut cursor, 100);
    rest.sort();
    assert!(round > 1);
    assert_eq!(rest, (0..round).map(|index| format!("k:{index:02} set new")).collect::<Vec<_>>());
}

/// A flush covers gossip first, and then the other keyspaces as one transaction. Its first step may end in a job.
#[test]
fn a_flush_reaches_the_keyspaces_with_feeds_after_gossip() {
    for inline_budget_ns in [0, 1_000_000] {
        let cluster = &mut Cluster::current(3, |options| options.inline_budget_ns = inline_budget_ns);
        ok(cluster, "KEYSPACE CREATE k PARTITIONS 2 FEED 1mb");
        ok(cluster, "KEYSPACE CREATE g REPLICATION gossip");
        ["SET k:a 1", "SET g:a 1", "SET a 1", "FLUSHALL"].iter().for_each(|command| ok(cluster, command));
        for key in ["k:a", "g:a", "a"] {
            assert_eq!(cluster.call(1, 1, &format!("EXISTS {key}")), Value::Integer(0), "{key}");
        }
    }
}

#[test]
fn a_flush_that_fails_after_gossip_is_uncertain() {
    let cluster = &mut with_feed("PARTITIONS 3 FEED 1mb");
    ok(cluster, "KEYSPACE CREATE g REPLICATION gossip");
    ["SET k:a 1", "SET g:a 1"].iter().for_each(|command| ok(cluster, command));
    cluster.loses =
        Box::new(|_, _, frame| matches!(frame.0, Frame::Module { module: Module::Transactions, .. }));
    let reply = cluster.call(1, 1, "FLUSHALL");
    assert!(matches!(&reply, Value::Error(error) if error.code == "UNCERTAIN"), "{reply:?}");
    assert_eq!(
        ["g:a", "k:a"].map(|key| cluster.call(1, 1, &format!("EXISTS {key}"))),
        [0, 1].map(Value::Integer)
    );
}

/// Only the partition that the reader's node leads begins its scan before the flush.
#[test]
fn a_scan_that_starts_during_a_flush_empties_the_copy_and_starts_over() {
    let cluster = &mut with_feed("PARTITIONS 3 FEED 1mb");
    (0..30).for_each(|index| ok(cluster, &format!("SET k:{index:02} old")));
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Module { module: Module::Feed, .. }));
    let first = cluster.ask(1, READER, "FEED SCAN k 0 COUNT 2");
    cluster.settle();
    ok(cluster, "FLUSHALL");
    ok(cluster, "SET k:new 1");
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until_told(&[first]);
    let mut reply = cluster.answer(first).expect("it was told").clone();
    let mut seen = Vec::new();
    let mut cursor = loop {
        let [next, changes, cursor] = items(&reply) else { panic!("{reply:?}") };
        seen.extend(items(changes).iter().map(|change| describe(&Value::Array(vec![change.clone()]))));
        if text(next) == "0" {
            break text(cursor);
        }
        reply = cluster.call(2, READER, &format!("FEED SCAN k {} COUNT 2", text(next)));
    };
    assert!(seen.iter().any(|change| change.ends_with("set old")), "{seen:?}");
    assert_eq!(seen[seen.len() - 2..], ["- flush", "k:new set 1"]);
    assert_eq!(read_all(cluster, &mut cursor, 10), [""; 0]);
}

#[test]
fn a_scan_fails_if_the_shares_that_complete_it_may_be_gone() {
    let cluster = &mut with_feed("PARTITIONS 2 FEED 4kb");
    let pairs: Vec<_> = (0..20).map(|index| format!("k:{index} v")).collect();
    ok(cluster, &format!("MSET {}", pairs.join(" ")));
    let mut position = text(&items(&cluster.call(1, READER, "FEED SCAN k 0 COUNT 1"))[0]);
    (0..6).for_each(|_| ok(cluster, &format!("SET k:0 {}", "x".repeat(2_000))));
    loop {
        assert_ne!(position, "0", "the copy was called exact");
        match cluster.call(1, READER, &format!("FEED SCAN k {position}")) {
            Value::Error(error) => return assert_eq!(error.code, "FEEDGAP"),
            reply => position = text(&items(&reply)[0]),
        }
    }
}

#[test]
fn a_named_reader_continues_at_any_node() {
    let cluster = &mut with_feed("PARTITIONS 2 FEED 1mb");
    ["SET k:a 1", "FEED SAVE k mirror $", "SET k:a 2"].iter().for_each(|command| ok(cluster, command));
    assert_eq!(parse(&cluster.call(3, READER, "FEED READ k @mirror")).1, ["k:a set 2"]);
    cluster.until(|it| it.nodes[&2].feed_readers().first().is_some_and(|reader| reader.lag_bytes > 0));
    assert_eq!(cluster.call(2, READER, "FEED FORGET k mirror"), Value::Integer(1));
    assert_eq!(refusal(cluster, "FEED READ k @mirror"), "-NOREADER");
}

/// Runs a command as the server passes it on for a user. Only `root` may change users.
fn run_as(cluster: &mut Cluster, node: u64, name: &str, text: &str) -> String {
    let rules = ["on", if name == "root" { "+@all" } else { "+feed" }];
    let user =
        User::new(name.as_bytes(), 1).and_then(|it| it.with_rules(&mut rules.into_iter().map(str::as_bytes)));
    let mut command = command(text);
    command.set_caller(
        Caller::new((node, 1), user.expect("it is valid").permissions(), false).named(name.as_bytes()),
    );
    let asked = cluster.ask_together(node, READER, vec![command]);
    cluster.until_told(&asked);
    match cluster.answer(asked[0]) {
        Some(Value::Error(error)) => error.code.to_string(),
        _ => "done".to_owned(),
    }
}

#[test]
fn a_named_reader_belongs_to_the_user_who_first_saved_it() {
    let cluster = &mut with_feed("FEED 1mb");
    ok(cluster, "FEED SAVE k old $");
    for (user, text, expected) in [
        ("ada", "FEED SAVE k mine $", "done"),
        ("bob", "FEED SAVE k mine $", "NOPERM"),
        ("bob", "FEED FORGET k mine", "NOPERM"),
        ("root", "FEED SAVE k mine $", "done"),
        ("ada", "FEED SAVE k mine @mine", "done"),
        ("root", "FEED FORGET k mine", "done"),
        ("bob", "FEED SAVE k mine $", "done"),
        ("bob", "FEED SAVE k old @old", "done"),
        ("ada", "FEED FORGET k old", "NOPERM"),
    ] {
        assert_eq!(run_as(cluster, 2, user, text), expected, "{user}: {text}");
    }
    (2..128).for_each(|n| assert_eq!(run_as(cluster, 1, "bob", &format!("FEED SAVE k r{n} @old")), "done"));
    let outcomes = ["bob", "ada"].map(|user| run_as(cluster, 1, user, "FEED SAVE k more $"));
    assert_eq!(outcomes, ["ERR", "done"]);
}

/// `lag_bytes`, `lag_ms` and `complete_ms`.
fn lag(cluster: &mut Cluster, node: u64, cursor: &str) -> [i64; 3] {
    match cluster.call(node, READER, &format!("FEED LAG k {cursor}")) {
        Value::Map(fields) => [0, 1, 2].map(|at| if let Value::Integer(it) = fields[at].1 { it } else { -1 }),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_wrong_clock_neither_hides_a_lag_nor_makes_a_later_time_complete() {
    for skew_ms in [-400, 400] {
        let cluster = &mut with_feed("FEED 1mb");
        let asked = cluster.key_leader("k:a") % 3 + 1;
        cluster.skews_ms.insert(asked, skew_ms);
        cluster.advance(1_000);
        let cursor = now(cluster);
        let [bytes, age_ms, complete_ms] = lag(cluster, asked, &cursor);
        assert_eq!((bytes, age_ms), (0, 0));
        assert!(complete_ms <= cluster.context().wall_ms as i64, "{skew_ms}");
        ok(cluster, "SET k:a 1");
        let [bytes, age_ms, _] = lag(cluster, asked, &cursor);
        assert!(bytes > 0 && age_ms > 0, "{skew_ms}");
    }
}

#[test]
fn a_new_keyspace_gets_a_feed_while_a_named_reader_follows_all() {
    let cluster = &mut with_feed("FEED 1mb");
    for (command, name, bytes) in [
        ("FEED SAVE k one $", "k", 1 << 20),
        ("KEYSPACE CREATE early", "early", 0),
        ("FEED SAVE * all $", "default", 0),
        ("KEYSPACE CREATE plain", "plain", 1 << 20),
        ("KEYSPACE CREATE adopted ADOPT", "adopted", 1 << 20),
        ("KEYSPACE CREATE off FEED off", "off", 0),
        ("KEYSPACE CREATE g REPLICATION gossip", "g", 0),
        ("KEYSPACE ALTER default FEED 8kb", "default", 8 << 10),
        ("KEYSPACE CREATE small DATABASE 2", "small", 8 << 10),
        ("FEED FORGET * all", "k", 1 << 20),
        ("KEYSPACE CREATE late", "late", 0),
    ] {
        ok(cluster, command);
        until_relocated(cluster);
        let keyspace = cluster.nodes[&1].catalog().topology().user_keyspace(name.as_bytes());
        assert_eq!(keyspace.map(|it| it.policy.feed_bytes()), Some(bytes), "{command}");
    }
}

#[test]
fn a_drop_waits_a_limited_time_for_a_named_reader_to_finish_the_feed() {
    for does_finish in [true, false] {
        let cluster = &mut with_feed("PARTITIONS 2 FEED 1mb");
        let mut cursor = now(cluster);
        ["FEED SAVE k mirror $", "SET k:a last"].iter().for_each(|command| ok(cluster, command));
        let drops = [1, 2].map(|node| cluster.ask(node, 2, "KEYSPACE DROP k"));
        cluster.advance(100);
        let late = cluster.ask(3, 3, "SET k:a late");
        cluster.advance(2_900);
        assert_ne!(cluster.answer(late), Some(&Value::ok()));
        assert_eq!(drops.map(|drop| cluster.told(drop)), ["nothing"; 2]);
        if does_finish {
            assert_eq!(read_all(cluster, &mut cursor, 10), ["k:a set last"]);
            ok(cluster, &format!("FEED SAVE k mirror {cursor}"));
        }
        cluster.advance(2_500);
        assert_eq!(cluster.answer(drops[0]).is_some(), does_finish);
        cluster.advance(1_500);
        assert_eq!(drops.map(|drop| cluster.answer(drop).cloned()), [Some(Value::ok()), Some(Value::ok())]);
        assert_eq!(refusal(cluster, &format!("FEED READ k {cursor}")), "-NOFEED");
    }
}

/// Such a `default` has no fence in its log. Feeds would still attribute the key to the closed keyspace.
#[test]
fn a_leader_follower_default_does_not_take_the_keys_of_a_closed_keyspace() {
    let cluster = &mut Cluster::current(3, |_| ());
    ok(cluster, "KEYSPACE ALTER default REPLICATION leader-follower");
    until_relocated(cluster);
    ["KEYSPACE CREATE k FEED 1mb", "FEED SAVE k mirror $"].iter().for_each(|command| ok(cluster, command));
    let drop = cluster.ask(1, 2, "KEYSPACE DROP k");
    cluster.advance(100);
    let early = cluster.ask(3, 3, "SET k:a early");
    cluster.advance(2_000);
    assert_ne!(cluster.answer(early), Some(&Value::ok()));
    cluster.until_told(&[drop]);
    ok(cluster, "SET k:a late");
}

#[test]
fn a_drop_that_waits_for_a_named_reader_ends_after_a_restart() {
    let cluster = &mut with_feed("FEED 1mb");
    ok(cluster, "FEED SAVE * all $");
    cluster.ask(1, 2, "KEYSPACE DROP k");
    cluster.advance(500);
    assert!(cluster.nodes[&1].catalog().topology().user_keyspace(b"k").is_some_and(|it| it.is_closed()));
    (1..=3).for_each(|node| cluster.crash(node, false));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.advance(6_000);
    cluster.until(|it| it.nodes.values().all(|node| node.catalog().topology().user_keyspace(b"k").is_none()));
    ok(cluster, "SET k:a 1");
}

#[test]
fn a_backup_can_leave_out_the_keyspaces_with_feeds() {
    let cluster = &mut with_feed("FEED 1mb");
    ["SET k:followed 1", "SET copied 1"].iter().for_each(|command| ok(cluster, command));
    assert_eq!(refusal(cluster, &format!("BACKUP BEGIN {FORMAT} FEED")), "-ERR");
    ok(cluster, &format!("BACKUP BEGIN {FORMAT} NOFEED"));
    let mut stream = String::new();
    while let Value::Array(page) = cluster.call(1, 1, "BACKUP READ") {
        stream += &text(&page[1]);
    }
    assert!(stream.contains("copied") && !stream.contains("followed"), "{stream:?}");
}

#[test]
fn only_the_latest_list_of_feeds_waits_for_the_catalog() {
    let mut cluster = with_feed("FEED 1mb");
    cluster.loses = Box::new(|from, to, _| from == 3 || to == 3);
    cluster.advance(5_000);
    ok(&mut cluster, "KEYSPACE CREATE late FEED 1mb");
    assert_eq!(items(&cluster.call(3, READER, "FEED INFO")).len(), 2);
    let refused = cluster.call(3, READER, "FEED INFO LATEST");
    assert!(matches!(&refused, Value::Error(error) if error.code == "TRYAGAIN"), "{refused:?}");
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(items(&cluster.call(3, READER, "FEED INFO latest")).len(), 3);
    for text in ["FEED INFO k", "FEED INFO LATEST k"] {
        assert_eq!(refusal(&mut cluster, text), "-ERR", "{text}");
    }
}

#[test]
fn gossip_and_older_clusters_refuse_a_feed() {
    let cluster = &mut with_feed("FEED 1mb");
    assert_eq!(refusal(cluster, "KEYSPACE CREATE g REPLICATION gossip FEED 1mb"), "-ERR");
    assert_eq!(refusal(cluster, "KEYSPACE ALTER k REPLICATION gossip"), "-ERR");
    let old = &mut Cluster::at_version(3, 2);
    for text in ["KEYSPACE CREATE k FEED 1mb", "FEED READ default 0"] {
        let reply = old.call(1, READER, text);
        assert!(matches!(&reply, Value::Error(it) if it.message.contains("cluster version")), "{reply:?}");
    }
}

#[test]
fn expiry_times_are_repeated_after_all_clocks_were_set_back() {
    let mut cluster = with_feed("FEED 1mb");
    cluster.skews_ms.extend((1..=3).map(|node| (node, 60_000)));
    cluster.advance(1_000);
    ok(&mut cluster, "SET k:a v EX 3600");
    let mut cursor = now(&mut cluster);
    cluster.skews_ms.clear();
    cluster.advance(5_000);
    let Value::Integer(at_ms) = cluster.call(1, 1, "PEXPIRETIME k:a") else { panic!("not a time") };
    assert!((3_590_000..3_600_000).contains(&(at_ms.cast_unsigned() - cluster.context().wall_ms)));
    assert_eq!(read_all(&mut cluster, &mut cursor, 10), [format!("k:a pexpireat {at_ms}")]);
}

/// The leader's catalog decides which keys a scan shows, and it had not seen the keyspace become active.
#[test]
fn a_scan_waits_until_its_leader_knows_that_the_keyspace_is_active() {
    use keypact_catalog::{CATALOG, DEFAULT};
    use keypact_shared::wire::message::PeerMessage;

    let cluster = &mut Cluster::current(3, |_| ());
    cluster.advance(5_000);
    let origin = cluster.nodes[&1].raft(CATALOG).and_then(|raft| raft.leader()).expect("it is elected").0;
    let behind = origin % 3 + 1;
    // The keyspace becomes active only after this node has written its manifest.
    cluster.worlds.get_mut(&origin).expect("it exists").checkpoints_hang = true;
    cluster.ask(origin, 9, "KEYSPACE CREATE k PARTITIONS 3 REPLICAS 1 FEED 1mb");
    cluster.until(|cluster| cluster.nodes[&behind].catalog().groups().count() == 4);
    cluster.loses = Box::new(move |_, to, frame| {
        let is_catalog = matches!(
            frame.0,
            Frame::Message(PeerMessage::Group { group: CATALOG, .. })
                | Frame::Module { module: Module::Controller, .. }
        );
        to == behind && is_catalog
    });
    cluster.worlds.get_mut(&origin).expect("it exists").checkpoints_hang = false;
    let is_active = |cluster: &Cluster, id| cluster.nodes[&id].catalog().resolve(0, b"k:0") != Some(DEFAULT);
    cluster.until(|cluster| is_active(cluster, origin));
    for key in 10..22 {
        assert_eq!(cluster.call(origin, 1, &format!("SET k:{key} v")), Value::ok());
    }
    let asked = cluster.ask(origin, READER, "FEED SCAN k 0 COUNT 100");
    cluster.advance(100);
    assert!(!is_active(cluster, behind));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until_told(&[asked]);
    let reply = cluster.answer(asked).expect("it was answered");
    assert_eq!((text(&items(reply)[0]), items(&items(reply)[1]).len()), ("0".to_owned(), 12));
}
