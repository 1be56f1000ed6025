//! Whole nodes that are the cores of services. Services are founded by nodes 1, 2 and so on, and their further cores join.

use std::collections::{BTreeMap, BTreeSet};

use keypact_catalog::{CATALOG, Core, Location, Member, core_address};
use keypact_controller::JoinProgress;
use keypact_protocol::{Incarnation, NodeId};
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::options::NodeOptions;

use super::control::{ok, until_quiet};
use crate::health::{Layout, NodeState, Snapshot, Unrestricted};
use crate::tests::cluster::{Cluster, World};

const KEYSPACES: [(&str, &str); 5] = [
    ("raft", ""),
    ("ring", "PARTITIONING ring"),
    ("chain", "REPLICATION chain"),
    ("follower", "REPLICATION leader-follower"),
    ("gossip", "REPLICATION gossip"),
];

fn location(service: u64, number: u8, count: u8) -> Location {
    let core = Core::new(number, count, &format!("127.0.0.1:{}", 7000 + service));
    Location::new("", &format!("db{service}")).with_core(Some(core))
}

pub(super) fn settle(cluster: &mut Cluster) {
    for _ in 0..2 {
        cluster.advance(2_000);
        until_quiet(cluster);
    }
}

pub(super) fn with_one_core_each(services: u64) -> Cluster {
    Cluster::current(services, |options| {
        options.location = Location::new("", &format!("db{}", options.config.id.0));
    })
}

/// Services of one core, with keys in six partitions of each kind.
fn with_keys(services: u64) -> Cluster {
    let mut cluster = with_one_core_each(services);
    for (name, options) in KEYSPACES {
        let acks = if name == "follower" && services == 1 { "ACKS 0" } else { "" };
        ok(
            &mut cluster,
            1,
            format!("KEYSPACE CREATE {name} PARTITIONS 6 {options} {acks}").replace("  ", " ").trim(),
        );
        (0..12).for_each(|key| ok(&mut cluster, 1, &format!("SET {name}:{key} {key}")));
    }
    settle(&mut cluster);
    cluster
}

fn assert_has_keys(cluster: &mut Cluster, node: u64) {
    for (name, _) in KEYSPACES {
        for key in 0..12 {
            assert_eq!(
                cluster.call(node, 1, &format!("GET {name}:{key}")),
                Value::bulk(key.to_string()),
                "{name}"
            );
        }
    }
}

fn restart_with(cluster: &mut Cluster, node: u64, location: Location) {
    cluster.crash(node, true);
    cluster.options.get_mut(&node).unwrap().location = location;
    cluster.start(node);
    cluster.until_ready();
}

/// Admits and starts a core, and returns its id.
fn join(cluster: &mut Cluster, service: u64, number: u8, count: u8) -> u64 {
    let address = |port: u64| core_address(&format!("127.0.0.1:{}", port + service), number).unwrap();
    let mut member =
        Member { id: 0, incarnation: 1, resp: address(7000), peer: address(7100), http: address(7200) };
    let ticket = u128::from(service * 100) + u128::from(number);
    let member = loop {
        cluster.advance(10);
        let context = cluster.context();
        let world = cluster.worlds.get_mut(&1).unwrap();
        match cluster.nodes.get_mut(&1).unwrap().join(&member, ticket, context, world) {
            JoinProgress::Admitted(member) => break member,
            JoinProgress::Offered(offer) => {
                // Frames for it are decoded by its options, even before it runs.
                cluster.options.insert(offer.id, NodeOptions::new(cluster.configs[&1].clone()));
                member = offer;
            }
            JoinProgress::Waiting(_) => {}
            JoinProgress::Refused(reason) => panic!("{reason}"),
        }
    };
    let catalog = cluster.nodes[&1].catalog();
    assert_eq!(catalog.locations().core_of(member.node_id()), location(service, number, count).core());
    assert!(!catalog.is_voter(member.node_id()));
    let mut config = NodeConfig::new(member.node_id(), catalog.nodes().to_vec());
    config.incarnation = Incarnation(member.incarnation);
    config.founder = false;
    let mut options = NodeOptions::new(config.clone());
    options.location = location(service, number, count);
    cluster.configs.insert(member.id, config);
    cluster.options.insert(member.id, options);
    cluster.worlds.insert(member.id, World::default());
    cluster.start(member.id);
    member.id
}

pub(super) fn raise(cluster: &mut Cluster, service: u64, count: u8) -> Vec<u64> {
    restart_with(cluster, service, location(service, 1, count));
    cluster.until(|cluster| cluster.nodes[&1].catalog().locations().core_of(NodeId(service)).is_some());
    let nodes = [service]
        .into_iter()
        .chain((2..=count).map(|number| join(cluster, service, number, count)))
        .collect();
    settle(cluster);
    nodes
}

/// How many partitions of a keyspace each lane has. Each must be in one lane, with this many replicas.
fn lanes(cluster: &Cluster, keyspace: &str, replicas: usize) -> Vec<usize> {
    let catalog = cluster.nodes[&1].catalog();
    let mut counts = BTreeMap::<u8, usize>::new();
    for group in &catalog.topology().user_keyspace(keyspace.as_bytes()).unwrap().groups {
        let placements = &catalog.group(*group).unwrap().replicas;
        let lane = |node: NodeId| catalog.locations().core_of(node).map_or(1, |core| core.number);
        let lanes: BTreeSet<u8> = placements.iter().map(|placement| lane(placement.node)).collect();
        assert_eq!((placements.len(), lanes.len()), (replicas, 1), "{keyspace}: {placements:?}");
        *counts.entry(lane(placements[0].node)).or_default() += 1;
    }
    counts.into_values().collect()
}

pub(super) fn snapshot(cluster: &Cluster) -> Snapshot {
    let states = cluster.nodes.keys().map(|id| (*id, NodeState::Unobserved));
    Snapshot::new(Layout::of(&cluster.nodes[&1]), states.collect(), &Unrestricted)
}

#[test]
fn partitions_spread_over_the_lanes_once_all_hosts_have_them() {
    let mut cluster = with_keys(3);
    raise(&mut cluster, 1, 3);
    raise(&mut cluster, 2, 3);
    assert_eq!(lanes(&cluster, "raft", 3), [6], "one host still has a single core");
    let third = raise(&mut cluster, 3, 3);
    for name in ["raft", "chain", "follower", "gossip"] {
        assert_eq!(lanes(&cluster, name, 3), [2, 2, 2], "{name}");
    }
    assert!(lanes(&cluster, "ring", 3).len() > 1);
    assert_eq!(lanes(&cluster, "default", 3), [1]);
    assert_eq!(snapshot(&cluster).assess().conditions, []);

    ok(&mut cluster, 1, "KEYSPACE CREATE later PARTITIONS 9");
    assert_eq!(lanes(&cluster, "later", 3), [3, 3, 3]);
    assert_eq!(cluster.call(1, 1, "KEYSPACE MOVES"), Value::Array(Vec::new()));
    assert!(matches!(cluster.call(1, 1, "KEYSPACE CREATE wide REPLICAS 4"), Value::Error(_)));

    assert_eq!(snapshot(&cluster).obstacles_to_stopping(&[3]), []);
    third.iter().for_each(|node| cluster.crash(*node, true));
    cluster.advance(5_000);
    assert_has_keys(&mut cluster, 4);
    ok(&mut cluster, 4, "KEYSPACE CREATE without-third");
}

#[test]
fn one_host_keeps_one_copy_and_removes_its_surplus_cores() {
    let mut cluster = with_keys(1);
    let nodes = raise(&mut cluster, 1, 3);
    assert_eq!(lanes(&cluster, "raft", 1), [2, 2, 2]);
    assert_eq!(snapshot(&cluster).assess().conditions, []);
    assert_eq!(snapshot(&cluster).layout().with_siblings(&nodes[1..2]), [2, 1, 3]);

    // The others need not know of the new count.
    restart_with(&mut cluster, 1, location(1, 1, 2));
    cluster.until(|cluster| cluster.nodes[&3].is_gone());
    assert!(cluster.nodes[&3].replica_reports(cluster.context()).iter().all(|it| it.group == CATALOG.0));
    cluster.crash(3, true);
    settle(&mut cluster);
    assert_eq!(lanes(&cluster, "raft", 1), [3, 3]);
    assert_has_keys(&mut cluster, 2);
}

#[test]
fn a_host_with_most_of_the_cores_is_still_one_of_three() {
    let mut cluster = with_keys(3);
    let large = raise(&mut cluster, 3, 4);
    large.iter().for_each(|node| cluster.skews_ms.extend([(*node, 3_600_000)]));
    cluster.advance(5_000);
    let context = cluster.context();
    for node in cluster.nodes.values() {
        assert!((node.members().time(context).as_millis() as u64).abs_diff(context.wall_ms) < 1_000);
    }
    large.iter().for_each(|node| cluster.crash(*node, true));
    cluster.advance(5_000);
    cluster.until_ready();
    assert_has_keys(&mut cluster, 1);
}
