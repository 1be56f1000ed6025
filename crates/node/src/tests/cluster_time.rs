//! One wrong clock of three after outages and restarts, and the order of the times in change feeds.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use keypact_resp::Value;

use super::cluster::Cluster;
use super::sizes::{pairs, subset};
use crate::internal::NodeBug;

const HOUR_MS: i64 = 3_600_000;
const ABOUT_HALF_AN_HOUR: RangeInclusive<i64> = 1_780..=1_800;

fn run_all(cluster: &mut Cluster, node: u64, texts: &[&str]) {
    for text in texts {
        let reply = cluster.call(node, 1, text);
        assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
    }
}

fn number(cluster: &mut Cluster, node: u64, text: &str) -> i64 {
    match cluster.call(node, 1, text) {
        Value::Integer(number) => number,
        Value::Array(items) if let [Value::Integer(number)] = items[..] => number,
        other => panic!("{text}: {other:?}"),
    }
}

/// All nodes are off for an hour, and only these return.
fn outage(cluster: &mut Cluster, returning: &[u64]) {
    let running: Vec<u64> = cluster.nodes.keys().copied().collect();
    running.iter().for_each(|node| cluster.crash(*node, true));
    cluster.wall_ms += HOUR_MS.unsigned_abs();
    returning.iter().for_each(|node| cluster.start(*node));
    cluster.advance(3_000);
}

/// Has keys that end during the outage and an hour after it. Node 1 returns with a wrong clock.
fn after_outage(policy: &str, error_ms: i64, returning: &[u64]) -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    let create = format!("KEYSPACE CREATE k REPLICATION {policy}");
    run_all(&mut cluster, 1, &[&create, "SET k:ended v EX 600", "SADD k:old a", "EXPIRE k:old 7200"]);
    cluster.advance(1_000);
    cluster.skews_ms.insert(1, error_ms);
    outage(&mut cluster, returning);
    cluster
}

fn start_all(cluster: &mut Cluster) {
    for node in 1..=3 {
        if !cluster.nodes.contains_key(&node) {
            cluster.start(node);
        }
    }
    cluster.advance(4_000);
}

#[test]
fn an_outage_with_one_wrong_clock_changes_no_deadline() {
    let rows: [(&str, &[u64]); 5] = [
        ("raft", &[1, 2]),
        ("chain", &[1, 2]),
        ("leader-follower ACKS 1", &[1, 2]),
        ("gossip", &[1, 2]),
        ("gossip", &[1]),
    ];
    for ((policy, returning), error_ms) in pairs(&rows, &[-HOUR_MS, 24 * HOUR_MS, -24 * HOUR_MS]) {
        let case = format!("{policy} at {returning:?}, {error_ms}");
        let cluster = &mut after_outage(policy, error_ms, returning);
        let at_ms = cluster.wall_ms + 900_000;
        let absolute = format!("SET k:absolute v PXAT {at_ms}");
        run_all(cluster, 1, &[&absolute, "SET k:first v EX 1800", "RENAME k:first k:new", "SADD k:old b"]);
        run_all(cluster, 1, &["SET k:short v PX 2000"]);
        cluster.advance(1_900);
        assert_eq!(number(cluster, 1, "EXISTS k:short"), 1, "{case}");
        cluster.advance(200);
        assert_eq!(number(cluster, 1, "EXISTS k:short"), 0, "{case}");

        start_all(cluster);
        assert_eq!(number(cluster, 3, "EXISTS k:short k:ended"), 0, "{case}");
        assert_eq!(number(cluster, 3, "PEXPIRETIME k:absolute"), at_ms.cast_signed(), "{case}");
        assert_eq!(number(cluster, 3, "SCARD k:old"), 2, "{case}");
        assert!((3_580..3_600).contains(&number(cluster, 3, "TTL k:old")), "{case}");
        assert!((1_793..=1_795).contains(&number(cluster, 3, "TTL k:new")), "{case}");
    }
}

#[test]
fn provisional_deadlines_survive_a_second_outage() {
    let rows: [(&str, &[u64], NodeBug); 2] = [
        ("raft", &[1, 2], NodeBug::LogDeadlineNotProvisional),
        ("gossip", &[1], NodeBug::GossipDeadlineNotProvisional),
    ];
    for (policy, returning, bug) in rows {
        let seconds_left = || {
            let cluster = &mut after_outage(policy, -HOUR_MS, returning);
            run_all(cluster, 1, &["SET k:new v EX 1800"]);
            cluster.advance(500);
            returning.iter().for_each(|node| cluster.crash(*node, true));
            start_all(cluster);
            number(cluster, 3, "TTL k:new")
        };
        assert!(ABOUT_HALF_AN_HOUR.contains(&seconds_left()), "{policy}");
        assert_eq!(bug.planted_in(seconds_left), -2, "{policy}");
    }
}

#[test]
fn fields_scripts_transactions_and_tokens_get_provisional_deadlines() {
    let cluster = &mut after_outage("raft FEED 1mb", -HOUR_MS, &[1, 2]);
    let once = "ONCE token EX 1800 INCR k:count";
    run_all(cluster, 1, &["HSETEX k:hash EX 1800 FIELDS 1 f v", once]);
    run_all(cluster, 1, &["EVAL return(redis.call('setex',KEYS[1],1800,1)) 1 script"]);
    run_all(cluster, 1, &["MULTI", "SET k:left v EX 1800", "SET right v EX 1800", "EXEC"]);
    run_all(cluster, 1, &["SET k:moving v EX 1799"]);
    assert!(keypact_shared::errors::has_code(&cluster.call(1, 1, "RENAME k:moving moved"), "TRYAGAIN"));
    start_all(cluster);
    run_all(cluster, 1, &["RENAME k:moving moved"]);
    for text in ["HTTL k:hash FIELDS 1 f", "TTL script", "TTL k:left", "TTL right", "TTL moved"] {
        assert!(ABOUT_HALF_AN_HOUR.contains(&number(cluster, 3, text)), "{text}");
    }
    assert_eq!(number(cluster, 3, once), 1);
    cluster.advance(1_000);
    let hashes = [1, 2, 3].map(|node| cluster.nodes[&node].partition().state_hash());
    assert_eq!(hashes, [hashes[0]; 3]);
}

#[test]
fn a_relocation_keeps_provisional_deadlines() {
    for policy in ["raft", "chain"] {
        let cluster = &mut after_outage(policy, -HOUR_MS, &[1, 2]);
        run_all(cluster, 1, &["SET k:new v EX 1800", "KEYSPACE ALTER k REPLICATION raft PARTITIONS 2"]);
        cluster.advance(2_000);
        start_all(cluster);
        cluster.until(|cluster| cluster.nodes[&1].catalog().topology().relocations().is_empty());
        assert!(ABOUT_HALF_AN_HOUR.contains(&number(cluster, 3, "TTL k:new")), "{policy}");
    }
}

#[test]
fn a_replica_that_restarts_alone_expires_nothing_by_its_own_clock() {
    let members = || number(&mut after_outage("gossip", 2 * HOUR_MS, &[1]), 1, "SCARD k:old");
    assert_eq!(members(), 1);
    assert_eq!(NodeBug::RestartTrustsOwnClock.planted_in(members), 0);
}

#[test]
fn a_replica_that_restarts_alone_remembers_what_has_expired() {
    let cluster = &mut after_outage("gossip", 0, &[1, 2, 3]);
    (2..=3).for_each(|node| cluster.crash(node, true));
    run_all(cluster, 1, &["SET k:brief v EX 20"]);
    cluster.advance(31_000);
    outage(cluster, &[1]);
    assert_eq!(number(cluster, 1, "EXISTS k:brief"), 0);
}

#[test]
fn time_runs_on_between_one_right_and_one_wrong_clock() {
    for error_ms in [-HOUR_MS, -300, 300, HOUR_MS] {
        let cluster = &mut Cluster::current(2, |_| ());
        run_all(cluster, 1, &["SET k v PX 3000"]);
        cluster.skews_ms.insert(1, error_ms);
        cluster.advance(2_990);
        assert_eq!(number(cluster, 1, "EXISTS k"), 1, "{error_ms}");
        cluster.advance(20);
        assert_eq!(number(cluster, 1, "EXISTS k"), 0, "{error_ms}");
    }
}

#[test]
fn the_times_in_a_feed_follow_the_order_of_a_connection() {
    let is_ordered = |error_ms| {
        let cluster = &mut Cluster::current(3, |_| ());
        cluster.skews_ms.insert(1, error_ms);
        run_all(cluster, 2, &["KEYSPACE CREATE k PARTITIONS 6 FEED 1mb"]);
        cluster.advance(1_000);
        for number in 10..40 {
            let text = if number % 3 == 0 {
                format!("MSET k:{number} v k:{number}b v")
            } else {
                format!("SET k:{number} v")
            };
            run_all(cluster, 2, &[&text]);
            cluster.advance(2);
        }
        let items =
            |value: &Value| if let Value::Array(items) = value { items.clone() } else { panic!("{value:?}") };
        let reply = items(&cluster.call(2, 1, "FEED READ k 0 COUNT 100"));
        let mut times_ms = BTreeMap::new();
        for change in items(&reply[1]).iter().flat_map(items).map(|change| items(&change)) {
            let Value::Integer(time_ms) = change[3] else { panic!("{change:?}") };
            times_ms.insert(change[0].as_bytes().unwrap().to_vec(), time_ms);
        }
        assert_eq!(times_ms.len(), 40);
        times_ms.values().is_sorted()
    };
    assert!([-300, 300, HOUR_MS].into_iter().all(is_ordered));
    assert!(!NodeBug::TimeIgnoresCauses.planted_in(|| is_ordered(300)));
}

#[test]
fn a_lone_replica_whose_machine_was_suspended_sets_no_early_deadline() {
    let cluster = &mut after_outage("gossip", 0, &[1, 2, 3]);
    (2..=3).for_each(|node| cluster.crash(node, true));
    cluster.wall_ms += HOUR_MS.unsigned_abs();
    cluster.advance(200);
    run_all(cluster, 1, &["SET k:new v EX 1800"]);
    start_all(cluster);
    assert!(ABOUT_HALF_AN_HOUR.contains(&number(cluster, 3, "TTL k:new")));
}

#[test]
fn the_later_of_two_concurrent_provisional_deadlines_wins() {
    for (short, long) in [(1, 2), (2, 1)] {
        let cluster = &mut after_outage("gossip", -HOUR_MS, &[1, 2]);
        cluster.loses = Box::new(|_, _, _| true);
        run_all(cluster, short, &["EXPIRE k:old 60"]);
        run_all(cluster, long, &["EXPIRE k:old 1800"]);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(3_000);
        run_all(cluster, short, &["SADD k:old b"]);
        start_all(cluster);
        assert!(ABOUT_HALF_AN_HOUR.contains(&number(cluster, 3, "TTL k:old")));
    }
}

#[test]
fn a_backup_does_not_copy_provisional_deadlines() {
    let begin = format!("BACKUP BEGIN {}", keypact_features::FORMAT);
    for policy in subset(&["raft", "gossip"], &[0]) {
        let cluster = &mut after_outage(policy, -HOUR_MS, &[1, 2]);
        run_all(cluster, 1, &["SET k:new v EX 1800"]);
        cluster.advance(500);
        let asked = cluster.ask(1, 2, &begin);
        cluster.advance(30_000);
        let told = cluster.until_told(&[asked]);
        assert!(format!("{:?}", cluster.answer(asked)).contains("clocks to agree"), "{policy}: {told:?}");
        start_all(cluster);
        run_all(cluster, 1, &[&begin]);
    }
}
