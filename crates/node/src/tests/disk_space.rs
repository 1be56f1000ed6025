//! Nodes whose disk is full.

use keypact_catalog::{CATALOG, Feature};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::wire::capacity::DiskSpace;
use keypact_shared::wire::capacity::DiskSpace::{Ample, Exhausted, Full};

use super::cluster::{Cluster, command};
use super::sizes::subset;
use crate::Event;

const REPLICATIONS: [&str; 5] =
    ["raft", "chain", "leader-follower", "leader-follower ACKS 0 READS stale", "gossip ACKS 1"];

fn cluster_with(options: &str) -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    let reply = cluster.call(1, 1, &format!("KEYSPACE CREATE k {options}"));
    assert!(reply.is_ok(), "{options}: {reply:?}");
    cluster.advance(2_000);
    cluster
}

fn set_space(cluster: &mut Cluster, id: u64, space: DiskSpace) {
    let available_bytes = if space == Exhausted { 0 } else { 100 << 20 };
    cluster.nodes.get_mut(&id).expect("it runs").set_disk_space(space, available_bytes);
    cluster.input(id, Event::Wake);
    cluster.settle();
}

fn groups(cluster: &Cluster) -> Vec<GroupId> {
    cluster.nodes[&1].catalog().topology().user_keyspace(b"k").expect("it exists").groups.clone()
}

fn space_for(cluster: &Cluster, text: &str) -> Vec<DiskSpace> {
    cluster.nodes.values().map(|node| node.members().disk_space_for(0, &command(text))).collect()
}

fn logged_bytes(cluster: &Cluster, id: u64) -> usize {
    cluster.worlds[&id].log.iter().map(|(_, record)| record.len()).sum()
}

/// Writes 1 kB for each key, at each node in turn, and reads it there.
fn write(cluster: &mut Cluster, keys: core::ops::Range<u64>) {
    let nodes: Vec<u64> = cluster.nodes.keys().copied().collect();
    for (key, node) in keys.zip(nodes.into_iter().cycle()) {
        let reply = cluster.call(node, 1, &format!("SET k:{key} {key:01000}"));
        assert!(reply.is_ok(), "k:{key} at node {node}: {reply:?}");
        cluster.advance(60);
        assert_eq!(
            cluster.call(node, 1, &format!("STRLEN k:{key}")),
            Value::Integer(1_000),
            "at node {node}"
        );
    }
}

fn until_equal(cluster: &mut Cluster) {
    let groups = groups(cluster);
    cluster.until(|cluster| {
        let is_equal = |group: &GroupId| {
            let mut hashes = cluster.nodes.values().map(|node| node.state_hash(*group));
            let first = hashes.next();
            hashes.all(|hash| Some(hash) == first)
        };
        groups.iter().all(is_equal)
    });
}

#[test]
fn a_full_node_gives_up_its_roles_falls_behind_and_catches_up() {
    for (replication, space) in
        subset(&REPLICATIONS, &[0, 1]).into_iter().zip([Full, Exhausted].into_iter().cycle())
    {
        let mut cluster = cluster_with(&format!("PARTITIONS 3 REPLICATION {replication}"));
        let full = cluster.nodes[&1].raft(CATALOG).and_then(|raft| raft.leader()).expect("a leader").0;
        write(&mut cluster, 0..6);
        set_space(&mut cluster, full, space);
        cluster.advance(3_000);
        assert!(cluster.nodes[&full].only_follows(), "{replication}");
        assert_eq!(space_for(&cluster, "SET k:a v"), [Ample; 3], "{replication}");

        let before = logged_bytes(&cluster, full);
        write(&mut cluster, 6..66);
        // By then a node that has space would have got its Raft leaderships back.
        cluster.advance(if replication == "raft" { 35_000 } else { 2_000 });
        assert!(logged_bytes(&cluster, full) < before + 5_000, "{replication}");
        assert!(cluster.nodes[&full].only_follows(), "{replication}");
        cluster.until_ready();

        set_space(&mut cluster, full, Ample);
        until_equal(&mut cluster);
        // The other two could not do without it.
        cluster.advance(5_000);
        cluster.crash(full % 3 + 1, true);
        cluster.advance(5_000);
        write(&mut cluster, 66..72);
    }
}

#[test]
fn partitions_without_a_quorum_of_nodes_with_space_refuse_writes_and_still_delete() {
    for replication in subset(&["raft", "chain", "leader-follower", "gossip ACKS 1"], &[0, 3]) {
        let mut cluster = cluster_with(&format!("REPLICATION {replication}"));
        set_space(&mut cluster, 1, Full);
        cluster.advance(3_000);
        write(&mut cluster, 0..30);
        set_space(&mut cluster, 2, Full);
        cluster.advance(5_000);
        assert_eq!(space_for(&cluster, "SET k:a v"), [Full; 3], "{replication}");
        for node in 1..=3 {
            assert_eq!(cluster.call(node, 1, &format!("DEL k:{node}")), Value::Integer(1), "{replication}");
        }
        until_equal(&mut cluster);
    }
}

#[test]
fn only_the_partitions_that_need_the_full_node_refuse_writes() {
    let mut cluster = cluster_with("PARTITIONS 3 REPLICAS 1");
    set_space(&mut cluster, 2, Exhausted);
    let is_at_2 = |key: &String| {
        let group = cluster.nodes[&2].catalog().resolve(0, key.as_bytes()).expect("it exists");
        cluster.nodes[&2].raft(group).is_some()
    };
    let (there, elsewhere): (Vec<String>, Vec<String>) =
        (0..20).map(|key| format!("k:{key}")).partition(is_at_2);
    assert_eq!(space_for(&cluster, &format!("SET {} v", elsewhere[0])), [Ample; 3]);
    assert_eq!(space_for(&cluster, &format!("SET {} v", there[0])), [Exhausted; 3]);
    assert_eq!(space_for(&cluster, &format!("MSET other v {} v", there[0])), [Exhausted; 3]);
    assert_eq!(space_for(&cluster, "SET other v"), [Ample; 3]);
    cluster.crash(3, true);
    assert_eq!(space_for(&cluster, "SET other v"), [Exhausted; 2]);
}

#[test]
fn a_peer_that_reports_no_free_space_is_taken_to_have_a_log_segment() {
    let mut cluster = Cluster::current(3, |options| {
        (options.format, options.highest_version) = (5, 5);
        options.log_segment_bytes = 4 << 20;
    });
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k").is_ok());
    cluster.advance(2_000);
    set_space(&mut cluster, 2, Full);
    set_space(&mut cluster, 3, Full);
    cluster.advance(3_000);
    let is_served = |name: &str, bytes: usize| {
        let write = command(&format!("{name} k:a k:{}", "x".repeat(bytes)));
        cluster.nodes[&1].members().may_use_reserve(0, &write)
    };
    assert!(is_served("HDEL", 2 << 20));
    assert!(!is_served("HDEL", 4 << 20));
    assert!(is_served("DEL", 4 << 20));
}

#[test]
fn deletions_reach_a_node_that_is_bypassed() {
    for replication in subset(&REPLICATIONS, &[0, 4]) {
        let mut cluster = cluster_with(&format!("REPLICATION {replication}"));
        write(&mut cluster, 0..60);
        set_space(&mut cluster, 3, Full);
        cluster.advance(3_000);
        write(&mut cluster, 60..70);
        (0..65).for_each(|key| assert_eq!(cluster.call(3, 1, &format!("DEL k:{key}")), Value::Integer(1)));
        cluster.until(|cluster| cluster.nodes[&3].used_memory() < 25_000);

        cluster.advance(3_000);
        let before = logged_bytes(&cluster, 3);
        write(&mut cluster, 70..100);
        assert!(logged_bytes(&cluster, 3) < before + 5_000, "{replication}: it is bypassed again");
    }
}

#[test]
fn an_exhausted_node_takes_no_more_of_a_backlog_than_its_log_has_room_for() {
    let mut cluster = Cluster::current(3, |options| options.log_segment_bytes = 64 << 10);
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k").is_ok());
    set_space(&mut cluster, 3, Exhausted);
    cluster.advance(1_000);
    write(&mut cluster, 0..100);
    let before = logged_bytes(&cluster, 3);
    cluster.crash(2, true);
    cluster.advance(5_000);
    assert!(logged_bytes(&cluster, 3) < before + (40 << 10));
    set_space(&mut cluster, 3, Ample);
    until_equal(&mut cluster);
}

#[test]
fn a_full_node_stays_bypassed_after_a_restart_and_in_new_keyspaces() {
    for replication in subset(&REPLICATIONS, &[2, 3]) {
        let mut cluster = Cluster::current(3, |_| ());
        set_space(&mut cluster, 2, Full);
        assert!(
            cluster.call(2, 1, &format!("KEYSPACE CREATE k PARTITIONS 3 REPLICATION {replication}")).is_ok()
        );
        cluster.advance(3_000);
        write(&mut cluster, 0..30);
        cluster.crash(2, true);
        cluster.start(2);
        set_space(&mut cluster, 2, Full);
        cluster.advance(3_000);
        let before = logged_bytes(&cluster, 2);
        write(&mut cluster, 30..60);
        assert!(logged_bytes(&cluster, 2) < before + 5_000, "{replication}");
        set_space(&mut cluster, 2, Ample);
        until_equal(&mut cluster);
    }
}

#[test]
fn a_cluster_at_version_2_replicates_to_a_full_node() {
    let mut cluster = Cluster::current(3, |options| (options.format, options.highest_version) = (2, 2));
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k").is_ok());
    set_space(&mut cluster, 3, Full);
    assert!(
        !cluster.nodes[&3].supports(Feature::CapacityReports)
            && !cluster.nodes[&1].members().knows_of_full_disk()
    );
    write(&mut cluster, 0..3);
    until_equal(&mut cluster);
}
