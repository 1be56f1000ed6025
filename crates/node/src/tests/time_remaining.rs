//! The time remaining that `KEYSPACE MOVES` shows, compared with the virtual time that the work then takes.

use keypact_resp::Value;
use keypact_support::units::MS;

use super::change_feeds::items;
use super::cluster::{Cluster, command, encoded};
use crate::{Event, NodeOptions};

const KEYS_PER_MIB: usize = 64;
const VALUE_BYTES: usize = 16 << 10;
/// Frames of this size carry data.
const DATA_FRAME_BYTES: usize = 16 << 10;

fn slow_moves(options: &mut NodeOptions) {
    options.move_bytes_per_second = 1 << 20;
}

fn create(cluster: &mut Cluster, name: &str, options: &str, mib: usize) {
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE {name} REPLICAS 1 {options}")), Value::ok());
    let value = "v".repeat(VALUE_BYTES);
    for first in (0..mib * KEYS_PER_MIB).step_by(KEYS_PER_MIB) {
        let writes = (first..first + KEYS_PER_MIB).map(|key| command(&format!("SET {name}:{key} {value}")));
        let asked = cluster.ask_together(1, 1, writes.collect());
        assert_eq!(cluster.until_told(&asked), ["+OK"; KEYS_PER_MIB]);
    }
    let group = cluster.group_of(&format!("{name}:0"));
    cluster.input(holder(cluster, name), Event::LogLong(group));
    // The catalog's leader learns the size of a group that is not moving only every five seconds.
    cluster.advance(6_000);
}

fn holder(cluster: &Cluster, name: &str) -> u64 {
    let group = cluster.group_of(&format!("{name}:0"));
    cluster.nodes[&1].catalog().group(group).expect("it exists").replicas[0].node.0
}

fn begin_move(cluster: &mut Cluster, name: &str) {
    let from = holder(cluster, name);
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE MOVE {name} 0 {from} {}", from % 3 + 1)), Value::ok());
}

/// A numeric field of each row.
fn column(cluster: &mut Cluster, name: &str) -> Vec<Option<u64>> {
    let number = |row: &Value| {
        let Value::Map(fields) = row else { panic!("not a map: {row:?}") };
        match fields.iter().find(|(key, _)| *key == Value::bulk(name.to_owned())) {
            Some((_, Value::Integer(number))) => Some(*number as u64),
            Some((_, Value::Null)) => None,
            other => panic!("{name} is {other:?}"),
        }
    };
    items(&cluster.call(1, 1, "KEYSPACE MOVES")).iter().map(number).collect()
}

/// Lets all work end, and checks that it has taken about as long as this estimate.
fn assert_ends_in(cluster: &mut Cluster, seconds: Option<u64>) {
    let estimate_ms = 1_000 * seconds.expect("a rate is known");
    let began_ns = cluster.now_ns;
    while !column(cluster, "bytes").is_empty() {
        assert!(cluster.now_ns < began_ns + 60_000 * MS, "the work does not end");
        cluster.advance(100);
    }
    let taken_ms = (cluster.now_ns - began_ns) / MS;
    assert!(taken_ms > 3_000 && taken_ms.abs_diff(estimate_ms) <= 2_000, "{taken_ms} ms for {seconds:?} s");
}

#[test]
fn a_move_ends_at_about_the_estimated_time() {
    for replication in ["raft", "chain", "leader-follower"] {
        let mut cluster = Cluster::current(3, slow_moves);
        create(&mut cluster, "k", &format!("REPLICATION {replication}"), 10);
        begin_move(&mut cluster, "k");
        cluster.advance(500);
        assert_eq!(column(&mut cluster, "remaining_seconds"), [None], "{replication}");
        cluster.advance(3_500);
        let copied_bytes = column(&mut cluster, "bytes_copied")[0].expect("the replica has reported");
        assert!((2 << 20..5 << 20).contains(&copied_bytes), "{replication}: {copied_bytes}");
        let seconds = column(&mut cluster, "remaining_seconds")[0];
        assert_ends_in(&mut cluster, seconds);
    }
}

#[test]
fn the_total_includes_the_queued_moves() {
    let mut cluster = Cluster::current(3, slow_moves);
    for name in ["a", "b"] {
        create(&mut cluster, name, "REPLICATION raft", 6);
    }
    for name in ["a", "b"] {
        begin_move(&mut cluster, name);
    }
    cluster.advance(4_000);
    let own = column(&mut cluster, "remaining_seconds");
    let total = column(&mut cluster, "total_remaining_seconds");
    assert!(own[0].is_some() && own[1].is_none() && total[0] == total[1], "{own:?}, {total:?}");
    assert_ends_in(&mut cluster, total[0]);
}

/// Gossip sends no snapshot, and its repair is as fast as the network.
#[test]
fn the_estimate_of_a_stalled_move_rises_and_then_disappears() {
    for replication in ["raft", "gossip"] {
        let mut cluster = Cluster::current(3, slow_moves);
        create(&mut cluster, "k", &format!("REPLICATION {replication}"), 10);
        let mut passed_bytes = 0;
        cluster.loses = Box::new(move |_, _, frame| {
            let bytes = encoded(frame).len();
            let is_data = bytes >= DATA_FRAME_BYTES;
            passed_bytes += if is_data { bytes } else { 0 };
            is_data && passed_bytes > 3 << 20
        });
        begin_move(&mut cluster, "k");
        let estimates = [4_000, 2_000, 10_000].map(|ms| {
            cluster.advance(ms);
            column(&mut cluster, "remaining_seconds")[0]
        });
        let is_honest = matches!(estimates, [Some(first), Some(second), None] if first < second);
        assert!(is_honest, "{replication}: {estimates:?}");
        assert_eq!(column(&mut cluster, "total_remaining_seconds"), [None]);
    }
}

#[test]
fn a_cluster_of_version_5_shows_no_progress_of_a_move() {
    let mut cluster = Cluster::current(3, |options| {
        slow_moves(options);
        options.format = 5;
        options.highest_version = 5;
    });
    create(&mut cluster, "k", "REPLICATION raft", 5);
    begin_move(&mut cluster, "k");
    cluster.advance(3_000);
    for name in ["bytes_copied", "remaining_seconds", "total_remaining_seconds"] {
        assert_eq!(column(&mut cluster, name), [None], "{name}");
    }
}

#[test]
fn a_change_ends_at_about_the_estimated_time() {
    let mut cluster = Cluster::current(3, |options| options.copy_pause_ns = 50 * MS);
    create(&mut cluster, "k", "REPLICATION raft", 10);
    assert_eq!(cluster.call(1, 1, "KEYSPACE ALTER k PARTITIONS 2"), Value::ok());
    cluster.advance(3_000);
    let seconds = column(&mut cluster, "remaining_seconds")[0];
    for node in cluster.nodes.values() {
        let own = node.changes(cluster.context())[0].remaining_seconds;
        assert!(own.zip(seconds).is_some_and(|(own, leaders)| own.abs_diff(leaders) <= 1), "{own:?}");
    }
    assert_ends_in(&mut cluster, seconds);
}
