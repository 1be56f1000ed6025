//! What the readers of a feed cost the others: idle watchers, open scans, and saves that overtake each other.

use keypact_features::{DRAINED, FORMAT};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;

use super::change_feeds::{items, now, ok, parse, text, with_feed};
use super::cluster::{Asked, Cluster};
use crate::Event;
use crate::health::{Observer, ToolFault};
use crate::internal::NodeBug;

fn watch(cluster: &mut Cluster, node: u64, count: u64, block_ms: u64) -> Vec<Asked> {
    let cursor = now(cluster);
    let read = |n| format!("FEED READ k {cursor} MATCH k:config:{n} BLOCK {block_ms}");
    (0..count).map(|n| cluster.ask(node, 100 + n, &read(n))).collect()
}

fn write_other_keys(cluster: &mut Cluster, count: u64) {
    for n in 0..count {
        ok(cluster, &format!("MSET k:a{n} {n:0100} k:b{n} 1"));
        cluster.advance(10);
    }
}

#[test]
fn a_write_costs_many_idle_watchers_no_more_traffic_than_a_few() {
    let traffic = |watchers| {
        let cluster = &mut with_feed("PARTITIONS 3 FEED 1mb");
        watch(cluster, 2, watchers, 0);
        write_other_keys(cluster, 3);
        let before = cluster.sent_bytes;
        write_other_keys(cluster, 20);
        cluster.sent_bytes - before
    };
    let few = traffic(2);
    let many = traffic(50);
    assert!(many <= few + few / 10, "{few} and {many} bytes");
}

/// What the second of three watchers gets, after far more other changes than the feed retains.
fn changes_of_woken_watcher() -> Vec<String> {
    let cluster = &mut with_feed("PARTITIONS 2 FEED 4kb");
    let asked = watch(cluster, 2, 3, 0);
    write_other_keys(cluster, 100);
    ["MSET k:config:1 first k:a 1 k:b 2", "SET k:config:1 second"].iter().for_each(|it| {
        ok(cluster, it);
        cluster.advance(20);
    });
    assert_eq!([asked[0], asked[2]].map(|asked| cluster.told(asked)), ["nothing"; 2]);
    let changes = parse(cluster.answer(asked[1]).expect("it has heard")).1;
    ok(cluster, "FLUSHALL");
    cluster.advance(20);
    let flushes = cluster.answer(asked[0]).map(|reply| parse(reply).1);
    [changes, flushes.unwrap_or_default()].concat()
}

#[test]
fn a_parked_watcher_gets_the_first_change_that_it_wants() {
    assert_eq!(changes_of_woken_watcher(), ["k:config:1 set first", "- flush"]);
    assert_ne!(NodeBug::SharedReadOvershoots.planted_in(changes_of_woken_watcher)[0], "k:config:1 set first");
}

#[test]
fn a_parked_watcher_times_out_leaves_and_fails_like_any_other() {
    let cluster = &mut with_feed("FEED 4kb");
    let timed = watch(cluster, 2, 2, 2_000);
    write_other_keys(cluster, 100);
    cluster.input(2, Event::SessionClosed(SessionId(101)));
    assert_eq!(cluster.nodes[&2].session_stats().blocked_clients, 1);
    cluster.until_told(&timed[..1]);
    let (cursor, changes) = parse(cluster.answer(timed[0]).expect("it was told"));
    assert_eq!(changes, [""; 0]);
    ok(cluster, "SET k:config:0 new");
    assert_eq!(parse(&cluster.call(3, 1, &format!("FEED READ k {cursor}"))).1, ["k:config:0 set new"]);

    let failing = watch(cluster, 2, 2, 0);
    write_other_keys(cluster, 3);
    ok(cluster, "KEYSPACE ALTER k FEED off");
    assert_eq!(cluster.until_told(&failing), ["-NOFEED"; 2]);
}

#[test]
fn a_shared_read_that_is_behind_reads_without_pauses() {
    let cluster = &mut with_feed("FEED 64mb");
    let asked = watch(cluster, 2, 2, 0);
    write_other_keys(cluster, 3);
    // The shared read asks now, so its next round is 5 ms away.
    ok(cluster, "SET k:a 1");
    (0..8).for_each(|n| ok(cluster, &format!("SETRANGE k:large{n} 0 {}", "x".repeat(1 << 20))));
    ok(cluster, "SET k:config:0 new");
    cluster.advance(11);
    assert_eq!(cluster.answer(asked[0]).map(|reply| parse(reply).1), Some(vec!["k:config:0 set new".into()]));
}

#[test]
fn a_delayed_save_does_not_move_a_reader_back_but_a_later_one_may() {
    for has_progress in [false, true] {
        let cluster = &mut with_feed("FEED 1mb");
        ok(cluster, "FEED SAVE k mirror $");
        let cursors = ["SET k:a 1", "SET k:a 2", "SET k:a 3"].map(|write| {
            ok(cluster, write);
            now(cluster)
        });
        let controller = cluster.nodes[&1].status().groups[0].leader.expect("it is elected");
        let slow = controller % 3 + 1;
        let delayed =
            cluster.ask(slow, 5, &format!("FEED SAVE k mirror {}", cursors[2 * usize::from(has_progress)]));
        let overtaking = cluster.ask(controller, 5, &format!("FEED SAVE k mirror {}", cursors[1]));
        let expected = if has_progress { "+OK" } else { "-TRYAGAIN" };
        assert_eq!(cluster.until_told(&[overtaking, delayed]), ["+OK", expected]);
        let unread = |cluster: &mut Cluster| parse(&cluster.call(slow, 5, "FEED READ k @mirror")).1.len();
        assert_eq!(unread(cluster), usize::from(!has_progress));
        assert_eq!(cluster.call(slow, 5, &format!("FEED SAVE k mirror {}", cursors[0])), Value::ok());
        assert_eq!(unread(cluster), 2);
    }
}

#[test]
fn a_scan_beyond_the_limit_soon_gets_an_error_that_names_it() {
    let cluster = &mut with_feed("FEED 1mb");
    (0..50).for_each(|n| ok(cluster, &format!("SET k:{n} v")));
    (0..64).for_each(|_| assert_ne!(text(&items(&cluster.call(1, 1, "FEED SCAN k 0 COUNT 1"))[0]), "0"));
    let asked = cluster.ask(2, 1, "FEED SCAN k 0");
    cluster.advance(1_200);
    let Some(Value::Error(error)) = cluster.answer(asked) else { panic!("{}", cluster.told(asked)) };
    assert!(error.code == "TRYAGAIN" && error.message.contains("64 scans"), "{error}");
}

/// Four nodes, and a keyspace whose leader is being read. Returns that node, and the one without a replica.
fn being_read(begin: &str) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::current(4, |_| ());
    ok(&mut cluster, "KEYSPACE CREATE k FEED 1mb");
    (0..50).for_each(|n| ok(&mut cluster, &format!("SET k:{n} v")));
    let catalog = cluster.nodes[&1].catalog();
    let group = catalog.group(catalog.resolve(0, b"k:0").expect("it exists")).expect("it exists").clone();
    let leads = |node: &u64| cluster.nodes[node].plane.groups.get(group.id).is_some_and(|it| it.core.leads());
    let leader = (1..=4).find(leads).expect("it has taken writes");
    let spare = (1..=4).find(|node| group.placement(NodeId(*node)).is_none()).expect("it has three replicas");
    assert!(matches!(cluster.call(spare, 9, begin), Value::Array(_)));
    (cluster, leader, spare)
}

fn moves(cluster: &mut Cluster) -> String {
    format!("{:?}", items(&cluster.call(1, 1, "KEYSPACE MOVES")))
}

#[test]
fn a_scan_or_a_backup_holds_up_a_move_by_name_but_no_drain() {
    for (begin, reader) in
        [("FEED SCAN k 0 COUNT 1".to_owned(), "a FEED SCAN"), (format!("BACKUP BEGIN {FORMAT}"), "a backup")]
    {
        let (mut cluster, leader, spare) = being_read(&begin);
        ok(&mut cluster, &format!("KEYSPACE MOVE k 0 {leader} {spare}"));
        cluster.advance(10_000);
        assert!(moves(&mut cluster).contains(&format!("{reader} is running")), "{}", moves(&mut cluster));
        ok(&mut cluster, &format!("KEYSPACE DRAIN {leader}"));
        cluster.advance(10_000);
        assert_eq!(moves(&mut cluster), "[]");
        if reader == "a backup" {
            let mut pages = core::iter::repeat_with(|| cluster.call(spare, 9, "BACKUP READ"));
            let end = pages.find(|page| !matches!(page, Value::Array(_)));
            assert!(matches!(&end, Some(Value::Error(it)) if it.message.ends_with(DRAINED)), "{end:?}");
        }
    }
}

#[test]
fn a_scan_does_not_hold_up_the_replacement_of_a_dead_node() {
    let (mut cluster, leader, spare) = being_read("FEED SCAN k 0 COUNT 1");
    let dead = (2..=4).find(|node| ![leader, spare].contains(node)).expect("it has two followers");
    cluster.crash(dead, true);
    cluster.advance(5_000);
    ok(&mut cluster, &format!("KEYSPACE MOVE k 0 {dead} {spare}"));
    cluster.advance(10_000);
    assert_eq!(moves(&mut cluster), "[]");
}

#[test]
fn health_has_the_followers_that_are_behind_have_a_gap_or_omit_a_keyspace() {
    let cluster = &mut with_feed("FEED 4kb");
    let mut observer = Observer::default();
    let mut faults_after = |cluster: &mut Cluster, commands: &[&str], ms| {
        commands.iter().for_each(|command| ok(cluster, command));
        cluster.advance(ms);
        observer.observe(&cluster.nodes[&2], cluster.context()).tools
    };
    let name = || "backup-live".to_owned();
    let saves = ["FEED SAVE * backup-live $", "FEED SAVE * search $"];
    assert_eq!(faults_after(cluster, &saves, 3_000), [ToolFault::Omits(name(), "default".to_owned())]);
    let changes = ["KEYSPACE ALTER default FEED 1mb", "KEYSPACE CREATE g REPLICATION gossip", saves[0]];
    assert_eq!(faults_after(cluster, &changes, 3_000), []);
    assert_eq!(faults_after(cluster, &[], 31_000), [ToolFault::Stopped(name())]);
    assert_eq!(faults_after(cluster, &[saves[0], "SET k:a 1"], 3_000), []);
    assert_eq!(faults_after(cluster, &[], 30_000), [ToolFault::Behind(name())]);
    write_other_keys(cluster, 100);
    assert_eq!(faults_after(cluster, &[], 3_000), [ToolFault::Gap(name())]);
}
