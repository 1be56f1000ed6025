//! A service fails, or is cut off, while its replicas move to other cores.

use keypact_catalog::{GroupDescriptor, PlacementState};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_support::plant::NodeBug;

use super::control::{ok, until_quiet};
use super::cores::{raise, settle, snapshot, with_one_core_each};
use crate::tests::cluster::{Cluster, Fate};
use crate::tests::sizes::subset;

const KEYSPACES: [(&str, &str); 6] = [
    ("k-raft", ""),
    ("k-chain", "REPLICATION chain"),
    ("k-async", "REPLICATION leader-follower ACKS 0"),
    ("k-sync", "REPLICATION leader-follower ACKS 1"),
    ("k-deferred", "REPLICATION leader-follower ACKS 1 DURABILITY everysec"),
    ("k-gossip", "REPLICATION gossip ACKS 1"),
];

/// Three services with two cores each. Nodes 1 to 3 are the first cores, and nodes 4 to 6 the second.
fn with_two_lanes(keyspaces: &[(&str, &str)]) -> Cluster {
    let mut cluster = with_one_core_each(3);
    for service in 1..=3 {
        assert_eq!(raise(&mut cluster, service, 2), [service, service + 3]);
    }
    for (name, options) in keyspaces {
        ok(&mut cluster, 1, format!("KEYSPACE CREATE {name} PARTITIONS 2 {options}").trim());
    }
    settle(&mut cluster);
    cluster
}

fn groups<'a>(cluster: &'a Cluster, node: u64, keyspace: &str) -> impl Iterator<Item = &'a GroupDescriptor> {
    let catalog = cluster.nodes[&node].catalog();
    let groups = &catalog.topology().user_keyspace(keyspace.as_bytes()).unwrap().groups;
    groups.iter().map(|group| catalog.group(*group).unwrap())
}

/// From now on, no message passes between these nodes and the others.
fn cut_off(cluster: &mut Cluster, nodes: &[u64]) {
    let nodes = nodes.to_vec();
    let crosses = move |from: u64, to: u64| nodes.contains(&from) != nodes.contains(&to);
    let crosses_too = crosses.clone();
    cluster.network(move |packet| if crosses(packet.from, packet.to) { Fate::Lost } else { Fate::Arrives });
    cluster.loses = Box::new(move |from, to, _| crosses_too(from, to));
}

/// The keys `a` and `b` are in different partitions.
fn keys(keyspace: &str) -> [String; 2] {
    ["a", "b"].map(|tag| format!("{keyspace}:{{{tag}}}"))
}

/// The service fails this long after the first cores began to give up their replicas.
fn assert_survives(service: u64, after_ms: u64) {
    let mut cluster = with_two_lanes(&KEYSPACES);
    let all_keys = || KEYSPACES.iter().flat_map(|(name, _)| keys(name));
    assert!(matches!(cluster.call(1, 1, "KEYSPACE DRAIN 1 2 3"), Value::Array(_)));
    cluster.until(|cluster| groups(cluster, 1, "k-sync").any(GroupDescriptor::is_moving));
    cluster.advance(after_ms);
    all_keys().for_each(|key| ok(&mut cluster, service, &format!("SET {key} before")));
    cluster.crash(service, true);
    cluster.crash(service + 3, true);
    cluster.advance(10_000);
    let other = service % 3 + 4;
    for key in all_keys() {
        let moment = format!("{key} without service {service} after {after_ms} ms");
        assert_eq!(cluster.call(other, 1, &format!("GET {key}")), Value::bulk("before"), "{moment}");
        assert_eq!(cluster.call(other, 1, &format!("SET {key} after")), Value::ok(), "{moment}");
    }
}

#[test]
fn every_replication_survives_any_service_at_any_step_of_a_change_of_lanes() {
    let moments = [(1, 0), (2, 50), (3, 100), (1, 150), (2, 250), (3, 400), (1, 600), (2, 900)];
    for (service, after_ms) in subset(&moments, &[0, 2, 4]) {
        assert_survives(service, after_ms);
    }
}

/// A move of the keyspace's partitions to the second cores, which cannot end because node 6 is down.
fn stuck_in_move(keyspace: &str, options: &str) -> Cluster {
    let mut cluster = with_two_lanes(&[(keyspace, options)]);
    assert!(matches!(cluster.call(1, 1, "KEYSPACE DRAIN 1 2 3"), Value::Array(_)));
    let is_joining = |group: &GroupDescriptor| {
        group.placement(NodeId(6)).is_some_and(|placement| placement.state == PlacementState::Joining)
    };
    cluster.worlds.get_mut(&6).unwrap().disk_hangs = true;
    cluster.until(|cluster| groups(cluster, 1, keyspace).any(is_joining));
    cluster.crash(6, true);
    cluster.worlds.get_mut(&6).unwrap().disk_hangs = false;
    cluster.advance(5_000);
    assert!(groups(&cluster, 1, keyspace).any(is_joining));
    cluster
}

/// A key of the partition that is moving, and the node that leads it.
fn moving_key(cluster: &Cluster, keyspace: &str) -> (String, u64) {
    let group = groups(cluster, 1, keyspace).find(|group| group.is_moving()).unwrap();
    let is_in_group = |key: &String| cluster.nodes[&1].catalog().resolve(0, key.as_bytes()) == Some(group.id);
    (keys(keyspace).into_iter().find(is_in_group).unwrap(), group.leader.map_or(1, |leader| leader.0))
}

fn fails_over_while_copying() -> bool {
    let mut cluster = stuck_in_move("k", "REPLICATION leader-follower");
    let (key, leader) = moving_key(&cluster, "k");
    ok(&mut cluster, leader, &format!("SET {key} before"));
    for node in [leader, leader + 3].into_iter().filter(|node| *node != 6) {
        cluster.crash(node, true);
    }
    cluster.advance(10_000);
    cluster.call(leader % 3 + 1, 1, &format!("APPEND {key} !")) == Value::Integer(7)
}

#[test]
fn a_leader_follower_group_fails_over_while_its_new_replicas_are_copied() {
    assert!(fails_over_while_copying());
    assert!(!NodeBug::JoinersVote.planted_in(fails_over_while_copying));
}

#[test]
fn a_sibling_acknowledges_no_write() {
    for options in ["REPLICATION leader-follower ACKS 1", "REPLICATION gossip ACKS 1"] {
        let mut cluster = stuck_in_move("k", options);
        let (key, leader) = moving_key(&cluster, "k");
        ok(&mut cluster, leader, &format!("SET {key} 1"));
        cut_off(&mut cluster, &[leader, leader + 3]);
        let reply = cluster.call(leader, 1, &format!("SET {key} 2"));
        assert!(matches!(reply, Value::Error(_)), "{options}: {reply:?}");
    }
}

#[test]
fn wait_counts_each_other_service_once() {
    for options in ["REPLICATION leader-follower ACKS 0", "REPLICATION chain"] {
        let mut cluster = stuck_in_move("k", options);
        let (key, _) = moving_key(&cluster, "k");
        assert_eq!(cluster.call(1, 2, &format!("SET {key} 1")), Value::ok());
        assert_eq!(cluster.call(1, 2, "WAIT 5 500"), Value::Integer(2), "{options}");
        let disks = Value::Array(vec![Value::Integer(1), Value::Integer(2)]);
        assert_eq!(cluster.call(1, 2, "WAITAOF 1 5 2000"), disks, "{options}");
    }
}

#[test]
fn can_stop_counts_the_voters_of_a_move_and_not_its_learners() {
    let mut cluster = stuck_in_move("k", "REPLICATION leader-follower");
    let layout = snapshot(&cluster).layout().clone();
    let partitions = &layout.keyspaces.iter().find(|keyspace| keyspace.name == "k").unwrap().partitions;
    let mut voters = partitions.iter().find(|it| !it.leaving.is_empty()).unwrap().voters.clone();
    voters.sort_unstable();
    assert_eq!(voters, [1, 2, 3]);
    cluster.start(6);
    settle(&mut cluster);
    assert_eq!(snapshot(&cluster).obstacles_to_stopping(&[1]), []);
}

#[test]
fn a_learner_is_promoted_in_a_group_that_cannot_commit_without_it() {
    let mut cluster = Cluster::current(5, |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE k REPLICATION leader-follower REPLICAS 2");
    until_quiet(&mut cluster);
    ok(&mut cluster, 1, "SET k:key before");
    let group = groups(&cluster, 1, "k").next().unwrap().clone();
    let leader = group.leader.unwrap().0;
    let follower = group.replicas.iter().map(|it| it.node.0).find(|node| *node != leader).unwrap();
    let free = (1..=5).find(|node| group.placement(NodeId(*node)).is_none()).unwrap();
    cluster.crash(follower, true);
    cluster.advance(5_000);
    ok(&mut cluster, leader, &format!("KEYSPACE MOVE k 0 {follower} {free}"));
    cluster.advance(10_000);
    assert_eq!(cluster.call(leader, 1, "APPEND k:key !"), Value::Integer(7));
}

#[test]
fn a_service_that_is_cut_off_uses_the_replicas_of_all_its_cores() {
    let keyspaces =
        [("cart", "REPLICATION gossip"), ("raft", ""), ("stale", "REPLICATION leader-follower READS stale")];
    for service in subset(&[1, 2, 3], &[2]) {
        let mut cluster = with_two_lanes(&keyspaces);
        for key in [keys("raft"), keys("stale")].concat() {
            ok(&mut cluster, 1, &format!("SET {key} kept"));
        }
        cluster.advance(2_000);
        cut_off(&mut cluster, &[service, service + 3]);
        let began_ns = cluster.now_ns;
        for core in [service, service + 3] {
            assert_eq!(cluster.call(core, 2, "READONLY"), Value::ok());
            for key in keys("cart") {
                assert_eq!(cluster.call(core, 1, &format!("SADD {key} {core}")), Value::Integer(1));
                assert_eq!(cluster.call(core, 1, &format!("SISMEMBER {key} {service}")), Value::Integer(1));
            }
            for (session, key) in [(1, keys("stale")), (2, keys("raft"))] {
                for key in key {
                    assert_eq!(cluster.call(core, session, &format!("GET {key}")), Value::bulk("kept"));
                }
            }
        }
        assert!(cluster.now_ns - began_ns < 200_000_000, "no command has waited for another host");
    }
}
