//! Time of a group: keys that expire while nobody asks for anything, and leaders whose wall clocks are wrong.

use keypact_catalog::{CATALOG, DEFAULT, Reads};
use keypact_controller::Order;
use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::sizes::scale;
use crate::internal::NodeBug;

const DAY_MS: i64 = 86_400_000;

fn keys(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.values().map(|node| node.partition().len()).collect()
}

/// Guards memory: without reads and writes no entry would say that time went by, and expired keys would stay for ever.
#[test]
fn expired_keys_leave_the_memory_of_an_idle_cluster() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, other) = cluster.pair();
    for number in 0..1_000 {
        let at = if number % 2 == 0 { leader } else { other };
        assert_eq!(cluster.run(at, number, &format!("SET k{number} v PX {}", 500 + number % 7)), "+OK");
    }
    assert_eq!(cluster.run(leader, 1, "SET stays v PX 3600000"), "+OK");
    assert_eq!(cluster.run(leader, 1, "SET stays-for-ever v"), "+OK");
    cluster.advance(3_000);
    assert_eq!(keys(&cluster), [2, 2, 2]);
    let ticks = cluster.nodes[&leader].counters().idle_ticks;
    assert_eq!(ticks, 4, "of 256 keys each");
    let states: Vec<u64> = cluster.nodes.values().map(|node| node.partition().state_hash()).collect();
    assert!(states.iter().all(|state| *state == states[0]), "{states:?}");

    // Quiet when nothing expires.
    let last = cluster.raft(leader).last();
    cluster.advance(scale(20_000, 100_000));
    assert_eq!(cluster.raft(leader).last(), last);
}

/// A leader that can't commit does not fill its log with ticks, and a new one goes on with them.
#[test]
fn one_tick_is_under_way_at_a_time() {
    // It leads on for longer than there is between two ticks.
    let mut cluster = Cluster::with(3, |config| config.election_timeout_ms = 5_000);
    let leader = cluster.leader().expect("someone leads");
    assert_eq!(cluster.run(leader, 1, "SET k v PX 200"), "+OK");
    let last = cluster.raft(leader).last().index;
    cluster.advance(1_150);
    cluster.paused = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    cluster.advance(4_000);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.raft(leader).last().index, last + 1);
    cluster.paused.clear();
    cluster.advance(3_000);
    assert_eq!(keys(&cluster), [0, 0, 0]);
}

/// What `FLUSHALL` threw away is freed without further writes, on all replicas.
#[test]
fn flushed_keys_are_freed_by_an_idle_cluster() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let leader = cluster.leader().expect("someone leads");
    for number in 0..300 {
        cluster.run(leader, 1, &format!("SET k{number} v EX 1000"));
    }
    assert_eq!(cluster.run(leader, 1, "FLUSHALL"), "+OK");
    assert!(cluster.nodes[&leader].partition().has_discarded());
    cluster.advance(100);
    assert!(cluster.nodes.values().all(|node| !node.partition().has_discarded()));
}

/// Guards keys that are not due: stamps never fall, so what one wrong clock has expired would be gone for good.
#[test]
fn a_leader_whose_clock_is_a_day_ahead_expires_nothing_early() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, other) = cluster.pair();
    assert_eq!(cluster.run(leader, 1, "SET hour v EX 3600"), "+OK");
    cluster.skews_ms.insert(leader, DAY_MS);
    for _ in 0..20 {
        cluster.advance(100);
        assert_eq!(cluster.run(leader, 1, "GET hour"), "v");
        assert_eq!(cluster.run(leader, 1, "SET other v EX 3600"), "+OK");
    }
    let latest = cluster.wall_ms + 500;
    assert!(cluster.nodes.values().all(|node| node.partition().applied_stamp_ms() <= latest));
    assert!(cluster.nodes[&leader].clock_ahead_ms(cluster.context()) < 100, "by its own clock of the story");

    // The next leader's clock is right, and time goes on.
    cluster.crash(leader, true);
    cluster.until(|cluster| cluster.leader().is_some_and(|next| next != leader));
    assert_eq!(cluster.run(other, 2, "GET hour"), "v");
    assert_eq!(cluster.run(other, 2, "SET second v PX 1000"), "+OK");
    cluster.advance(2_000);
    assert_eq!(cluster.run(other, 2, "GET second"), "_");
    assert_eq!(cluster.run(other, 2, "GET hour"), "v");
}

/// A new leader has heard a majority's clocks with its votes, before it stamps anything: its first entry too is bounded.
#[test]
fn a_wrong_clock_is_bounded_from_a_leaders_first_entry_on() {
    let mut wrong_leaders = 0;
    for (skewed, skew_ms) in [1, 2, 3].into_iter().flat_map(|id| [(id, DAY_MS), (id, -DAY_MS)]) {
        let mut cluster = Cluster::asleep(3, |_| ());
        cluster.skews_ms.insert(skewed, skew_ms);
        (1..=3).for_each(|id| cluster.start(id));
        cluster.until(|cluster| cluster.leader().is_some_and(|id| cluster.raft(id).commit_index() > 0));
        let leader = cluster.leader().expect("just seen");
        wrong_leaders += usize::from(leader == skewed);
        let stamp_ms = cluster.nodes[&leader].partition().applied_stamp_ms();
        assert!(stamp_ms.abs_diff(cluster.wall_ms) <= 500 + 100, "{skewed} by {skew_ms}: {stamp_ms}");
        assert_eq!(cluster.run(leader, 1, "SET k v PX 5000"), "+OK");
        assert_eq!(cluster.run(leader, 1, "GET k"), "v");
        cluster.advance(6_500);
        assert_eq!(cluster.run(leader, 1, "GET k"), "_", "{skewed} by {skew_ms}: time goes on");
    }
    assert_eq!(wrong_leaders, 2, "the same node wins in each of these stories");
}

/// Who is handed leadership asks for no pre-votes, so it may know nobody's clock before the votes come; if it has just started not even its
/// leader's. Guards against a first entry that is stamped before the clock which came with the deciding vote is heard.
#[test]
fn a_wrong_clock_is_bounded_when_leadership_is_handed_over() {
    for (count, skew_ms) in [(3, DAY_MS), (3, -DAY_MS), (5, DAY_MS), (5, -DAY_MS)] {
        let mut cluster = Cluster::new(count, Reads::Lease);
        let (leader, target) = cluster.pair();
        cluster.skews_ms.insert(target, skew_ms);
        cluster.crash(target, false);
        cluster.start(target);
        // An entry tells the new incarnation who leads, and no clock.
        assert_eq!(cluster.run(leader, 1, "SET k v PX 5000"), "+OK");
        let context = cluster.context();
        let order = Order::Transfer { group: DEFAULT, to: NodeId(target) };
        let node = cluster.nodes.get_mut(&leader).expect("it runs");
        let world = cluster.worlds.get_mut(&leader).expect("it has a folder");
        node.operate(&order, context, world).expect("it has caught up");
        cluster.inputs(leader, Vec::new());
        cluster.settle();
        assert_eq!(cluster.leader(), Some(target), "{count} nodes");
        assert!(cluster.raft(target).commit_index() >= cluster.raft(target).term_start().expect("it leads"));
        let stamp_ms = cluster.nodes[&target].partition().applied_stamp_ms();
        assert!(stamp_ms.abs_diff(cluster.wall_ms) <= 500 + 100, "{count} nodes, {skew_ms}: {stamp_ms}");
        assert_eq!(cluster.run(target, 2, "GET k"), "v");
    }
}

#[test]
fn a_key_is_removed_sooner_while_expired_events_are_on() {
    for (classes, left) in [("", 1), ("Ex", 0)] {
        let mut cluster = Cluster::current(1, |_| ());
        let context = cluster.context();
        let world = cluster.worlds.get_mut(&1).expect("node 1");
        cluster.nodes.get_mut(&1).expect("node 1").set_notifications(classes, context, world).unwrap();
        assert!(cluster.call(1, 1, "SET k v PX 50").is_ok());
        cluster.advance(160);
        assert_eq!(keys(&cluster), [left], "classes {classes:?}");
    }
}

/// Any replica may be the one that is read, so each node has the wrong clock in turn.
#[test]
fn a_relocation_from_gossip_keeps_keys_that_one_wrong_clock_takes_for_expired() {
    let survives = |wrong: u64| {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.skews_ms.insert(wrong, DAY_MS);
        cluster.advance(1_000);
        for text in
            ["KEYSPACE CREATE k REPLICATION gossip", "SET k:a v EX 3600", "KEYSPACE ALTER k REPLICATION raft"]
        {
            assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
            cluster.advance(500);
        }
        cluster.until(|cluster| cluster.nodes[&1].catalog().topology().relocations().is_empty());
        cluster.call(1, 1, "EXISTS k:a") == Value::Integer(1)
    };
    assert!((1..=3).all(survives));
    assert!(!NodeBug::RelocationByOwnClock.planted_in(|| (1..=3).all(survives)));
}

/// Node 1 restarts while others are down, so it cannot tell which clock is wrong. The group's time jumps once they return.
#[test]
fn a_restarted_gossip_replica_sets_no_early_deadline_while_one_clock_is_behind() {
    let rows: [(u64, &[u64]); 3] = [(1, &[3]), (2, &[3]), (1, &[2, 3])];
    for (wrong, down) in rows {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.skews_ms.insert(wrong, -DAY_MS);
        cluster.advance(1_000);
        for text in ["KEYSPACE CREATE k REPLICATION gossip", "MSET k:expire v k:gone v"] {
            assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
        }
        cluster.advance(500);
        down.iter().chain(&[1]).for_each(|node| cluster.crash(*node, true));
        cluster.start(1);
        cluster.advance(1_000);
        let dump = cluster.call(1, 1, "DUMP k:expire");
        let restore = [&b"RESTORE"[..], b"k:restore", b"3600000", dump.as_bytes().expect("the key exists")];
        let restored = cluster.ask_together(1, 1, vec![Command::from_parts(&restore).unwrap()]);
        assert_eq!(cluster.until_told(&restored), ["+OK"]);
        assert_eq!(cluster.call(1, 1, "SET k:set v EX 3600"), Value::ok());
        for text in ["EXPIRE k:expire 3600", "EXPIRE k:gone 0"] {
            assert_eq!(cluster.call(1, 1, text), Value::Integer(1), "{text}");
        }
        assert_eq!(cluster.call(1, 1, "EXISTS k:gone"), Value::Integer(0));
        down.iter().for_each(|node| cluster.start(*node));
        cluster.advance(5_000);
        for (node, key) in (1..=3).flat_map(|node| ["set", "expire", "restore"].map(|key| (node, key))) {
            let left = cluster.call(node, 2, &format!("TTL k:{key}"));
            assert!(
                matches!(left, Value::Integer(3_590..=3_600)),
                "{wrong}, {down:?}: {key} at {node}: {left:?}"
            );
        }
    }
}

/// Nodes 1 and 2 restart without node 3. The new keyspace has no earlier entry whose timestamp could hold its time.
#[test]
fn a_restarted_leader_sets_no_early_deadline_while_one_clock_is_behind() {
    for (wrong, replication) in [(1, "raft"), (2, "raft"), (1, "chain"), (2, "leader-follower ACKS 1")] {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.skews_ms.insert(wrong, -DAY_MS);
        cluster.advance(1_000);
        assert_eq!(cluster.call(1, 1, "SET plain v"), Value::ok());
        (1..=3).for_each(|node| cluster.crash(node, true));
        (1..=2).for_each(|node| cluster.start(node));
        cluster.advance(3_000);
        for text in [&format!("KEYSPACE CREATE k REPLICATION {replication} REPLICAS 3"), "SET k:a v EX 3600"]
        {
            assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
        }
        cluster.start(3);
        cluster.advance(5_000);
        let left = cluster.call(1, 1, "TTL k:a");
        assert!(matches!(left, Value::Integer(3_590..=3_600)), "{wrong}, {replication}: {left:?}");
    }
}

/// The logs are a day ahead of two clocks that agree, so those count, and the leader rebases.
#[test]
fn a_restart_expires_nothing_early_after_the_clocks_were_set_back() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.skews_ms.extend([(1, DAY_MS), (2, DAY_MS), (3, DAY_MS)]);
    cluster.advance(1_000);
    assert_eq!(cluster.call(1, 1, "SET k v EX 3600"), Value::ok());
    (1..=3).for_each(|node| cluster.crash(node, true));
    cluster.skews_ms.clear();
    (1..=2).for_each(|node| cluster.start(node));
    cluster.advance(10_000);
    let left = cluster.call(1, 1, "TTL k");
    assert!(matches!(left, Value::Integer(3_585..=3_595)), "{left:?}");
}

#[test]
fn a_node_with_a_wrong_clock_reports_times_within_the_bound_of_the_majority() {
    for skew_ms in [DAY_MS, -DAY_MS] {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.skews_ms.insert(1, skew_ms);
        cluster.advance(1_000);
        let reply = cluster.call(1, 1, "BACKUP CATALOG 0");
        let Value::Array(parts) = &reply else { panic!("{reply:?}") };
        let Value::Integer(time_ms) = parts[0] else { panic!("{reply:?}") };
        assert!(cluster.wall_ms.abs_diff(time_ms as u64) <= cluster.configs[&1].clock_skew_bound_ms);
    }
}

/// The controller appoints this leader, so no votes bring it the clocks of its group. This is seed 521755030 of scenario `swarm`.
#[test]
fn a_leader_that_restarts_without_its_followers_expires_nothing_early() {
    let rows = [("leader-follower ACKS 1", false), ("chain", false), ("leader-follower ACKS 0", true)];
    let survivals = rows.map(|(replication, are_clocks_lost)| {
        // The ninth node has no vote, so it gets no clock with the catalog's heartbeats.
        let mut cluster = Cluster::current(9, |_| ());
        let leader = 9;
        let create = format!("KEYSPACE CREATE k REPLICATION {replication} REPLICAS 3 PARTITIONS 9");
        assert_eq!(cluster.call(1, 1, &create), Value::ok());
        let replica = |node: u64, key: &str| {
            cluster.nodes[&node].plane.groups.get(cluster.nodes[&1].catalog().resolve(0, key.as_bytes())?)
        };
        let mut keys = (0..1_000).map(|number| format!("k:{number}"));
        let key = keys.find(|key| replica(leader, key).is_some_and(|it| it.core.leads())).unwrap();
        let (followers, others): (Vec<u64>, Vec<u64>) =
            (1..leader).partition(|node| replica(*node, &key).is_some());
        assert_eq!(cluster.call(1, 1, &format!("SET {key} v EX 3600")), Value::ok());
        cluster.hand_over(CATALOG, others[0]);
        cluster.advance(2_000);

        cluster.skews_ms.insert(leader, DAY_MS);
        followers.iter().chain([&leader]).for_each(|node| cluster.crash(*node, true));
        cluster.loses = Box::new(move |_, to, frame| {
            are_clocks_lost && to == leader && format!("{frame:?}").contains("wall_ms")
        });
        cluster.start(leader);
        cluster.advance(3_000);
        cluster.loses = Box::new(|_, _, _| false);
        followers.iter().for_each(|node| cluster.start(*node));
        cluster.advance(2_000);
        cluster.call(others[0], 2, &format!("EXISTS {key}")) == Value::Integer(1)
    });
    assert_eq!(survivals, [true; 3]);
}
