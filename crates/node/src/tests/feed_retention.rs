//! The changes that nodes keep on disk for a named reader which has fallen behind a feed's memory.

use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::change_feeds::{items, now, ok, parse, read_all, refusal, text, until_relocated};
use super::cluster::Cluster;
use super::regional_placement::{located, until_placed};
use super::sizes::{scale, subset};
use crate::Event;
use crate::internal::NodeBug;

const AMPLE_BYTES: u64 = 1 << 30;

/// Returns the cluster and the cursor of its reader `slow`. Each partition of `k` holds 4 KiB in memory.
fn with_reader(nodes: u64, options: &str, disk_bytes: u64) -> (Cluster, String) {
    let mut cluster = Cluster::current(nodes, |options| options.feed_disk_bytes = disk_bytes);
    ok(&mut cluster, format!("KEYSPACE CREATE k FEED 4kb {options}").trim_end());
    let cursor = now(&mut cluster);
    ok(&mut cluster, &format!("FEED SAVE k slow {cursor}"));
    cluster.advance(200);
    (cluster, cursor)
}

/// Runs transactions of about 400 bytes that depend on each other, and returns them as a reader must get them.
fn write(cluster: &mut Cluster, numbers: core::ops::Range<u64>) -> Vec<String> {
    let one = |n: u64| {
        let pairs = ["a", "b", "c", "d"].map(|key| (format!("k:{key}"), format!("{n:090}")));
        ok(
            cluster,
            &format!("MSET {}", pairs.clone().map(|(key, value)| format!("{key} {value}")).join(" ")),
        );
        pairs.map(|(key, value)| format!("{key} set {value}")).join(", ")
    };
    numbers.map(one).collect()
}

fn files(cluster: &Cluster) -> Vec<usize> {
    cluster.worlds.values().map(|world| world.feed_files.len()).collect()
}

fn fetched_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.values().map(|node| node.figures().feed_retention.fetched_bytes).sum()
}

fn leader(cluster: &Cluster) -> u64 {
    let group = cluster.nodes.values().find_map(|node| node.catalog().resolve(0, b"k:a")).expect("it exists");
    let mut leaders =
        cluster.nodes.iter().filter(|(_, it)| it.plane.groups.get(group).is_some_and(|it| it.core.leads()));
    *leaders.next().expect("it has taken writes").0
}

#[test]
fn a_named_reader_gets_every_transaction_and_the_files_go_once_it_has_saved() {
    let layouts =
        ["", "PARTITIONS 4", "PARTITIONS 4 REPLICATION chain", "REPLICATION leader-follower ACKS 0"];
    let transactions = scale(100, 200);
    for options in subset(&layouts, &[1, 3]) {
        let (cluster, start) = &mut with_reader(3, options, AMPLE_BYTES);
        let expected = write(cluster, 0..transactions);
        let lag = cluster.call(2, 1, "FEED LAG k @slow");
        assert!(
            matches!(&lag, Value::Map(fields) if matches!(fields[0].1, Value::Integer(bytes) if bytes >= 400 * transactions as i64)),
            "{lag:?}"
        );
        for count in [1, 7, 1_000] {
            assert_eq!(read_all(cluster, &mut start.clone(), count), expected, "{options}");
        }
        assert!(files(cluster).iter().all(|count| *count > 0) && fetched_bytes(cluster) == 0);
        ok(cluster, "FEED SAVE k slow $");
        cluster.until(|cluster| files(cluster) == [0; 3]);
        assert_eq!(refusal(cluster, &format!("FEED READ k {start}")), "-FEEDGAP");
    }
}

#[test]
fn nothing_is_written_without_a_reader_before_the_upgrade_or_with_a_limit_of_zero() {
    for (save, version, disk_bytes) in [(false, 4, AMPLE_BYTES), (true, 3, AMPLE_BYTES), (true, 4, 0)] {
        let cluster = &mut Cluster::current(3, |options| {
            (options.format, options.highest_version, options.feed_disk_bytes) =
                (version, version, disk_bytes)
        });
        ok(cluster, "KEYSPACE CREATE k FEED 4kb");
        let cursor = now(cluster);
        ok(cluster, if save { "FEED SAVE k slow $" } else { "DBSIZE" });
        write(cluster, 0..30);
        assert_eq!(
            (files(cluster), &*refusal(cluster, &format!("FEED READ k {cursor}"))),
            (vec![0; 3], "-FEEDGAP")
        );
    }
}

#[test]
fn the_files_outlast_a_restart_of_all_nodes() {
    for nodes in [1, 3] {
        let (cluster, cursor) = &mut with_reader(nodes, "PARTITIONS 2", AMPLE_BYTES);
        let mut expected = write(cluster, 0..100);
        // After these checkpoints, a restart finds none of the trimmed records in the write-ahead log.
        let groups: Vec<_> = cluster.nodes[&1].catalog().groups().map(|group| group.id).collect();
        (1..=nodes)
            .for_each(|node| groups.iter().for_each(|group| cluster.input(node, Event::LogLong(*group))));
        cluster.advance(100);
        (1..=nodes).for_each(|node| cluster.crash(node, true));
        (1..=nodes).for_each(|node| cluster.start(node));
        cluster.until_ready();
        cluster.advance(3_000);
        expected.extend(write(cluster, 100..150));
        assert_eq!(read_all(cluster, cursor, 50), expected);
        ok(cluster, "FEED FORGET k slow");
        cluster.until(|cluster| files(cluster).iter().all(|count| *count == 0));
    }
}

#[test]
fn a_leader_fetches_what_it_lacks_from_the_nodes_that_had_the_replica() {
    let (cluster, cursor) = &mut with_reader(3, "REPLICAS 1", AMPLE_BYTES);
    let mut expected = Vec::new();
    for round in 0..3 {
        expected.extend(write(cluster, round * 40..(round + 1) * 40));
        if round < 2 {
            let from = leader(cluster);
            let to = leader(cluster) % 3 + 1;
            ok(cluster, &format!("KEYSPACE MOVE k 0 {from} {to}"));
            cluster.until(|it| {
                it.nodes[&from]
                    .catalog()
                    .groups()
                    .all(|it| it.policy.feed_bytes() == 0 || it.placement(NodeId(from)).is_none())
            });
            cluster.advance(1_000);
        }
    }
    assert_eq!(read_all(cluster, cursor, 9), expected);
    assert!(fetched_bytes(cluster) > 20_000);
}

#[test]
fn damaged_files_are_replaced_by_those_of_other_nodes_until_none_is_left() {
    let (cluster, cursor) = &mut with_reader(3, "", AMPLE_BYTES);
    let expected = write(cluster, 0..60);
    let first = leader(cluster);
    for (number, node) in [first, first % 3 + 1, (first + 1) % 3 + 1].into_iter().enumerate() {
        assert_eq!(read_all(cluster, &mut cursor.clone(), 1_000), expected);
        assert_eq!(fetched_bytes(cluster) > 0, number > 0);
        let blocks = cluster.worlds.get_mut(&node).expect("it exists").feed_files.values_mut().flatten();
        blocks.skip(10).step_by(5).for_each(|(_, body)| body.clear());
    }
    assert_eq!(refusal(cluster, &format!("FEED READ k {cursor}")), "-FEEDGAP");
}

/// What a reader gets of the changes before, between and after two relocations, of which no log is in memory any more.
fn read_across_relocations() -> (Vec<String>, Vec<String>) {
    let (cluster, cursor) = &mut with_reader(3, "PARTITIONS 2", AMPLE_BYTES);
    let mut expected = write(cluster, 0..60);
    for (round, change) in [(1, "PARTITIONS 3"), (2, "PARTITIONS 1 REPLICATION chain")] {
        ok(cluster, &format!("KEYSPACE ALTER k {change}"));
        until_relocated(cluster);
        expected.extend(write(cluster, round * 60..(round + 1) * 60));
    }
    (read_all(cluster, cursor, 5), expected)
}

#[test]
fn a_reader_follows_relocations_whose_logs_have_left_memory() {
    let (found, expected) = read_across_relocations();
    assert_eq!(found, expected);
    let (found, expected) = NodeBug::RetainedFenceForgotten.planted_in(read_across_relocations);
    assert_ne!(found, expected);
}

#[test]
fn a_scan_ends_although_its_start_has_left_memory() {
    let (cluster, _) = &mut with_reader(3, "PARTITIONS 4", AMPLE_BYTES);
    write(cluster, 0..5);
    let mut page = cluster.call(1, 2, "FEED SCAN k 0 COUNT 1");
    let expected = write(cluster, 5..scale(100, 200));
    while text(&items(&page)[0]) != "0" {
        page = cluster.call(1, 2, &format!("FEED SCAN k {} COUNT 1", text(&items(&page)[0])));
    }
    assert_eq!(read_all(cluster, &mut text(&items(&page)[2]), 100), expected);
}

#[test]
fn a_reader_beyond_the_limit_gets_a_gap_and_then_costs_nothing() {
    let (cluster, cursor) = &mut with_reader(3, "", 1 << 20);
    write(cluster, 0..100);
    assert!(cluster.worlds.values().all(|world| world.feed_files.values().flatten().count() <= 64));
    let warnings = cluster.worlds[&1].logged.iter().filter(|event| event.message.contains("feed_disk_bytes"));
    assert_eq!((warnings.count(), &*refusal(cluster, &format!("FEED READ k {cursor}"))), (1, "-FEEDGAP"));
    cluster.advance(40_000);
    write(cluster, 0..30);
    assert_eq!(files(cluster), [0; 3]);

    ok(cluster, "FEED SAVE k slow $");
    cluster.advance(200);
    let expected = write(cluster, 0..30);
    assert_eq!(parse(&cluster.call(1, 1, "FEED READ k @slow")).1, expected);
}

#[test]
fn a_busy_keyspace_does_not_take_the_disk_space_of_a_quiet_one() {
    let (cluster, _) = &mut with_reader(1, "", 2 << 20);
    ok(cluster, "KEYSPACE CREATE quiet FEED 4kb");
    ok(cluster, "FEED SAVE quiet slow $");
    (0..20).for_each(|n| ok(cluster, &format!("SET quiet:a {n:0500}")));
    write(cluster, 0..300);
    assert_eq!(refusal(cluster, "FEED READ k @slow"), "-FEEDGAP");
    assert_eq!(parse(&cluster.call(1, 1, "FEED READ quiet @slow")).1.len(), 20);
}

#[test]
fn a_leader_without_disk_space_serves_its_reader_from_the_other_nodes() {
    let (cluster, cursor) = &mut with_reader(3, "", AMPLE_BYTES);
    let leader = leader(cluster);
    cluster.nodes.get_mut(&leader).expect("it runs").set_disk_headroom(0);
    for round in 0..8 {
        let expected = write(cluster, round * 20..(round + 1) * 20);
        assert_eq!(read_all(cluster, cursor, 1_000), expected);
    }
    assert_eq!(files(cluster)[leader as usize - 1], 0);
}

#[test]
fn the_files_yield_to_a_disk_that_fills_up() {
    let (cluster, _) = &mut with_reader(1, "", AMPLE_BYTES);
    write(cluster, 0..100);
    assert_ne!(files(cluster), [0]);
    cluster.nodes.get_mut(&1).expect("it runs").set_disk_headroom(0);
    cluster.until(|cluster| files(cluster) == [0]);
}

#[test]
fn a_purge_ends_only_once_the_files_are_gone() {
    let cluster = &mut located("us us us eu", |options| options.feed_disk_bytes = AMPLE_BYTES);
    ok(cluster, "KEYSPACE CREATE k FEED 4kb REPLICAS 4");
    until_placed(cluster);
    ok(cluster, "FEED SAVE k slow $");
    cluster.advance(200);
    let expected = write(cluster, 0..50);
    cluster.until(|cluster| files(cluster)[3] > 0);
    ok(cluster, "KEYSPACE ALTER k REGIONS us REPLICAS 3");
    cluster
        .until(|cluster| cluster.worlds[&4].logged.iter().any(|event| event.message.starts_with("purged")));
    assert_eq!(files(cluster)[3], 0);
    assert_eq!(parse(&cluster.call(4, 1, "FEED READ k @slow")).1, expected);
}
