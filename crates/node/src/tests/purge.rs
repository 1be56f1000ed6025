//! Every group releases the log, so that a node which `REGIONS` excludes ends up with none of the keyspace's values.

use keypact_catalog::CATALOG;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::regional_placement::{cut_off, located, ok, until_placed};
use super::sizes::subset;
use crate::Event;

fn has_secret(cluster: &Cluster, node: u64) -> bool {
    let world = &cluster.worlds[&node];
    let chunks = world.checkpoints.values().flat_map(|(_, chunks)| chunks);
    let mut stored = world.log.iter().map(|(_, record)| record).chain(chunks);
    stored.any(|bytes| bytes.windows(6).any(|window| window == b"secret"))
}

fn purges(cluster: &Cluster, node: u64) -> usize {
    cluster.worlds[&node].logged.iter().filter(|event| event.message.starts_with("purged")).count()
}

/// Has every kind of group that can hold the log back. Node 4 votes, and node 5 is an edge.
fn cluster() -> Cluster {
    let mut cluster = located("us us us eu ship", |_| ());
    let kinds = ["raft", "chain", "gossip", "leader-follower", "leader-follower DURABILITY none"];
    for (number, kind) in kinds.iter().enumerate() {
        let options = format!("REPLICAS 4 PARTITIONS 2 READERS ship REPLICATION {kind}");
        ok(&mut cluster, 1, &format!("KEYSPACE CREATE other{number} {options}"));
        ok(&mut cluster, 4, &format!("SET other{number}:a 1"));
    }
    ok(&mut cluster, 4, "TOPIC CREATE news ORDER fifo");
    assert_eq!(cluster.call(4, 1, "PUBLISH news hello"), Value::Integer(0));
    cluster
}

#[test]
fn values_leave_the_disks_of_excluded_nodes() {
    let changes = [
        ("CREATE k READERS eu,ship", "ALTER k READERS none REGIONS us"),
        ("CREATE k REPLICATION gossip", "ALTER k REGIONS us"),
        ("CREATE k REPLICATION chain", "ALTER k REGIONS us PARTITIONS 3"),
        ("ALTER default REPLICAS 4", "CREATE k ADOPT REGIONS us"),
    ];
    for (before, change) in subset(&changes, &[0, 3]) {
        let mut cluster = cluster();
        ok(&mut cluster, 1, &format!("KEYSPACE {before}"));
        ok(&mut cluster, 1, "SET k:a secret");
        until_placed(&mut cluster);
        assert!(has_secret(&cluster, 4), "{before}");
        ok(&mut cluster, 1, &format!("KEYSPACE {change}"));
        for node in [4, 5] {
            cluster.until(|cluster| purges(cluster, node) == 1);
            assert!(!has_secret(&cluster, node), "{change}, node {node}");
        }
        assert_eq!((cluster.call(4, 1, "GET k:a"), purges(&cluster, 1)), (Value::bulk("secret"), 0));
    }
}

#[test]
fn a_restart_repeats_only_an_unfinished_purge_and_a_new_keyspace_needs_none() {
    let mut cluster = cluster();
    ok(&mut cluster, 1, "KEYSPACE CREATE k");
    for _ in 0..2 {
        ok(&mut cluster, 1, "KEYSPACE ALTER k REGIONS us,eu REPLICAS 4");
        until_placed(&mut cluster);
        ok(&mut cluster, 1, "SET k:a secret");
        ok(&mut cluster, 1, "KEYSPACE ALTER k REGIONS us REPLICAS 3");
        cluster.until(|cluster| cluster.worlds[&4].purging.is_some());
        for expected in [1, 0] {
            cluster.crash(4, true);
            assert_eq!(has_secret(&cluster, 4), expected == 1);
            cluster.start(4);
            cluster.advance(6_000);
            assert_eq!(purges(&cluster, 4), expected);
        }
    }
    ok(&mut cluster, 1, "KEYSPACE CREATE new REGIONS us");
    cluster.advance(6_000);
    assert_eq!((purges(&cluster, 4), cluster.call(4, 2, "GET other2:a")), (0, Value::bulk("1")));
}

/// An idle gossip replica and a former voter's uncommitted entries are the cases that have nothing to checkpoint.
#[test]
fn no_idle_group_keeps_the_log_from_shrinking() {
    let mut cluster = cluster();
    for round in 1..=3 {
        if round == 3 {
            cluster.crash(5, true);
            cluster.start(5);
        }
        ok(&mut cluster, 1, &format!("SET other0:a {round}"));
        cluster.advance(3_000);
        for node in [4, 5] {
            let end = cluster.worlds[&node].durable;
            cluster.input(node, Event::LogSize { bytes: round << 30 });
            cluster.until(|cluster| cluster.worlds[&node].dropped_before.0 > end);
        }
    }
    ok(&mut cluster, 5, "SET other2:b 2");
    cluster.input(5, Event::LogLong(CATALOG));
    cut_off(&mut cluster, &[5]);
    cluster.advance(1_000);
    cluster.crash(5, true);
    cluster.start(5);
    assert_eq!(
        ["GET other2:a", "GET other2:b"].map(|read| cluster.call(5, 1, read)),
        ["1", "2"].map(Value::bulk)
    );
}

#[test]
fn a_voter_that_was_removed_while_it_was_down_settles_its_log_and_can_vote_again() {
    let mut cluster = located("us us us eu ap", |_| ());
    let seat = |cluster: &Cluster, node| {
        let raft = cluster.nodes[&node].raft(CATALOG).expect("every node has one");
        (raft.seat().is_some_and(|seat| seat.votes()), raft.last().index - raft.commit_index())
    };
    // The snapshot has several chunks.
    for number in 0..12 {
        let reply = cluster.call(1, 1, &format!("SCRIPT LOAD return({number})--{}", "x".repeat(50_000)));
        assert!(reply.as_bytes().is_some(), "{reply:?}");
    }
    cluster.crash(3, true);
    cluster.advance(3_000);
    ok(&mut cluster, 1, "KEYSPACE CREATE k SURVIVE region");
    until_placed(&mut cluster);
    cluster.start(3);
    cluster.until(|cluster| seat(cluster, 3) == (false, 0));
    assert_eq!(cluster.nodes[&3].counters().snapshots_installed, 1);
    ok(&mut cluster, 1, "KEYSPACE DROP k");
    cluster.until(|cluster| (1..=5).all(|node| seat(cluster, node) == (true, 0)));
}

#[test]
fn a_purge_continues_when_its_keyspace_is_dropped() {
    let mut cluster = cluster();
    for command in ["KEYSPACE CREATE k", "SET k:a secret", "KEYSPACE ALTER k REGIONS us"] {
        ok(&mut cluster, 1, command);
    }
    cluster.until(|cluster| cluster.worlds[&4].purging.is_some());
    ok(&mut cluster, 1, "KEYSPACE DROP k");
    assert!(has_secret(&cluster, 4));
    cluster.until(|cluster| !has_secret(cluster, 4));
}
