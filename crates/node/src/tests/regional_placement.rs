//! Placement by region, and edge nodes, on whole nodes.

use keypact_catalog::{CATALOG, Catalog, DEFAULT, GroupDescriptor, Location, Policy};
use keypact_controller::JoinProgress;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::options::NodeOptions;

use super::cluster::{Cluster, World, members};
use super::sizes::subset;
use crate::health::{Layout, NodeState, Observer, Snapshot, Unrestricted};

pub(super) fn location(region: &str) -> Location {
    Location::default().with_region(region).with_edge(region == "ship")
}

/// One node for each word. Those of region `ship` are edges.
pub(super) fn located(regions: &str, set: impl Fn(&mut NodeOptions)) -> Cluster {
    let regions: Vec<&str> = regions.split(' ').collect();
    let mut cluster = Cluster::current(regions.len() as u64, |options| {
        options.location = location(regions[options.config.id.0 as usize - 1]);
        set(options);
    });
    cluster.until(|cluster| {
        cluster.nodes.keys().all(|id| !catalog(cluster).locations().region_of(NodeId(*id)).is_empty())
    });
    until_placed(&mut cluster);
    cluster
}

pub(super) fn catalog(cluster: &Cluster) -> &Catalog {
    let all = cluster.nodes.values().map(|node| node.catalog());
    all.max_by_key(|catalog| catalog.applied_index()).expect("a node runs")
}

pub(super) fn groups<'a>(cluster: &'a Cluster, keyspace: &str) -> Vec<&'a GroupDescriptor> {
    let keyspace = catalog(cluster).topology().keyspace_named(keyspace).expect("the keyspace exists");
    keyspace.groups.iter().filter_map(|group| catalog(cluster).group(*group)).collect()
}

pub(super) fn ok(cluster: &mut Cluster, node: u64, text: &str) {
    assert_eq!(cluster.call(node, 1, text), Value::ok(), "{text}");
}

pub(super) fn cut_off(cluster: &mut Cluster, nodes: &[u64]) {
    let nodes = nodes.to_vec();
    cluster.loses = Box::new(move |from, to, _| nodes.contains(&from) != nodes.contains(&to));
}

/// Adds a member without starting it.
pub(super) fn admit(cluster: &mut Cluster, id: u64) {
    let is_admitted = (0..100).any(|_| {
        cluster.advance(10);
        let context = cluster.context();
        let node = cluster.nodes.get_mut(&1).expect("it runs");
        let world = cluster.worlds.get_mut(&1).expect("it has a directory");
        matches!(node.join(&members(id)[id as usize - 1], 7, context, world), JoinProgress::Admitted(_))
    });
    assert!(is_admitted);
}

/// Waits until the controller has nothing more to change.
pub(super) fn until_placed(cluster: &mut Cluster) {
    for _ in 0..40 {
        let revision = catalog(cluster).revision();
        cluster.advance(500);
        let catalog = catalog(cluster);
        let is_busy =
            catalog.groups().any(GroupDescriptor::is_moving) || !catalog.topology().plan().is_empty();
        if catalog.revision() == revision && !is_busy && catalog.topology().relocations().is_empty() {
            return;
        }
    }
    panic!("the placement keeps changing");
}

/// The regions of the preferred leader, of the other members and of the readers. All partitions must agree.
pub(super) fn placement(cluster: &Cluster, keyspace: &str) -> String {
    let describe = |group: &GroupDescriptor| {
        let mut regions: Vec<&str> =
            group.copies().map(|copy| catalog(cluster).locations().region_of(copy.node)).collect();
        regions[usize::from(group.policy.home().is_some())..group.replicas.len()].sort_unstable();
        let (members, readers) = regions.split_at(group.replicas.len());
        format!("{} | {}", members.join(" "), readers.join(" "))
    };
    let mut all: Vec<String> = groups(cluster, keyspace).into_iter().map(describe).collect();
    all.dedup();
    all.join("; ")
}

#[test]
fn every_option_can_be_altered_and_keeps_the_data() {
    let keyspaces = [("default", "raft"), ("k", "raft"), ("k", "leader-follower")];
    for (keyspace, replication) in subset(&keyspaces, &[0, 2]) {
        let mut cluster = located("us us us eu eu eu ap", |_| ());
        if keyspace != "default" {
            ok(&mut cluster, 1, &format!("KEYSPACE CREATE k PARTITIONS 3 REPLICATION {replication}"));
            assert_eq!(placement(&cluster, "k"), "ap eu us | ");
        }
        ok(&mut cluster, 1, "SET k:a 1");
        for (options, expected) in [
            ("HOME us SURVIVE zone READERS eu,ap", "us us us | eu ap"),
            ("SURVIVE region READERS none", "us ap eu | "),
            ("HOME ap", "ap eu us | "),
            ("HOME none SURVIVE none REGIONS eu", "eu eu eu | "),
        ] {
            ok(&mut cluster, 1, &format!("KEYSPACE ALTER {keyspace} {options}"));
            until_placed(&mut cluster);
            assert_eq!(placement(&cluster, keyspace), expected, "{keyspace} {replication} {options}");
            assert_eq!(cluster.call(7, 2, "GET k:a"), Value::bulk("1"));
            let stored = Catalog::from_chunk(&catalog(&cluster).to_chunk()).expect("its own checkpoint");
            assert_eq!(stored.topology(), catalog(&cluster).topology());
        }
        for node in [1, 2, 3, 7] {
            assert_eq!(cluster.nodes[&node].status().keys, 0, "node {node} is outside REGIONS");
        }
    }
}

#[test]
fn impossible_placements_are_refused_with_the_reason() {
    let mut cluster = located("us us us eu ap ship", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE z HOME us SURVIVE zone");
    for (command, reason) in [
        ("CREATE k HOME mars", "the regions are ap, eu, ship, us"),
        ("CREATE k HOME ship", "no node that can lead"),
        ("CREATE k REGIONS ship", "edge nodes host only"),
        ("CREATE k HOME us REGIONS eu", "is not among REGIONS"),
        ("CREATE k REGIONS us READERS eu", "outside REGIONS"),
        ("CREATE k REGIONS eu REPLICAS 3", "needs 3 nodes"),
        ("CREATE k REGIONS us,,eu", "a region's name"),
        ("CREATE k SURVIVE zone", "name it with HOME"),
        ("CREATE k HOME eu SURVIVE zone", "in 3 zones"),
        ("CREATE k REGIONS us,eu SURVIVE region", "is impossible"),
        ("CREATE k REPLICAS 5 SURVIVE region", "is impossible"),
        ("CREATE k REPLICATION gossip MAXSTALENESS 5", "gossip has no leader"),
        ("ALTER z HOME ap", "in 3 zones"),
        ("MOVE z 0 1 4", "a region that the policy excludes"),
        ("DRAIN 1", "cannot do without the node"),
    ] {
        let reply = cluster.call(1, 1, &format!("KEYSPACE {command}"));
        assert!(
            matches!(&reply, Value::Error(error) if error.to_string().contains(reason)),
            "{command}: {reply:?}"
        );
    }
    let mut old = Cluster::at_version(1, 2);
    assert!(
        format!("{:?}", old.call(1, 1, "KEYSPACE CREATE k MAXSTALENESS 5")).contains("cluster version 3")
    );
}

/// Three of five nodes are in the lost region, so the catalog must give up voters there.
#[test]
fn survive_region_holds_for_protocols_that_need_the_catalog() {
    let mut cluster = located("us us us eu ap", |_| ());
    for name in ["raft", "chain", "leader-follower"] {
        ok(&mut cluster, 1, &format!("KEYSPACE CREATE {name} REPLICATION {name} HOME us SURVIVE region"));
        ok(&mut cluster, 1, &format!("SET {name}:a 1"));
    }
    until_placed(&mut cluster);
    let contract = format!("{:?}", cluster.call(1, 1, "KEYSPACE CONTRACT chain"));
    assert!(contract.contains("Losing us: writes resume elsewhere"), "{contract}");
    assert!(
        format!("{:?}", cluster.call(1, 1, "KEYSPACE CONTRACT default"))
            .contains("Losing us: writes are unav")
    );
    cut_off(&mut cluster, &[1, 2, 3]);
    cluster.advance(6_000);
    for name in ["raft", "chain", "leader-follower"] {
        assert_eq!(cluster.call(4, 1, &format!("INCR {name}:a")), Value::Integer(2), "{name}");
    }
}

#[test]
fn an_absent_edge_is_no_fault_and_serves_alone() {
    let mut cluster = located("us us us ship", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE g REPLICATION gossip");
    ok(&mut cluster, 1, "KEYSPACE ALTER default READERS ship READS stale");
    ok(&mut cluster, 1, "SET price 7");
    until_placed(&mut cluster);
    cluster.advance(2_000);
    assert_eq!(
        [placement(&cluster, "g"), placement(&cluster, "default")],
        ["ship us us us | ", "us us us | ship"]
    );
    assert_eq!(cluster.nodes[&1].raft(CATALOG).expect("it votes").membership().members().len(), 3);
    cut_off(&mut cluster, &[4]);
    cluster.crash(4, true);
    cluster.start(4);
    assert_eq!(cluster.call(4, 1, "INCR g:n"), Value::Integer(1));
    assert_eq!(cluster.call(4, 1, "GET price"), Value::bulk("7"));
    assert_eq!(cluster.call(1, 1, "INCR g:n"), Value::Integer(1));
    assert_eq!(cluster.nodes[&4].readiness(cluster.context()), Ok(()));
    ok(&mut cluster, 1, "KEYSPACE CREATE later REPLICATION gossip");
    ok(&mut cluster, 1, "KEYSPACE ALTER default PARTITIONS 2");
    until_placed(&mut cluster);
    let observe = |id: u64| {
        (id, NodeState::Observed(Observer::default().observe(&cluster.nodes[&id], cluster.context())))
    };
    let health =
        Snapshot::new(Layout::of(&cluster.nodes[&1]), (1..=3).map(observe).collect(), &Unrestricted).assess();
    assert_eq!(health.conditions, []);
    assert!(cluster.nodes[&1].replica_reports(cluster.context()).iter().all(|report| report.lag == 0));
    ok(&mut cluster, 1, "SET price 8");
    cut_off(&mut cluster, &[]);
    cluster.advance(8_000);
    assert_eq!([1, 4].map(|node| cluster.call(node, 1, "GET g:n")), [Value::bulk("2"), Value::bulk("2")]);
    cut_off(&mut cluster, &[4]);
    assert_eq!(cluster.call(4, 1, "GET price"), Value::bulk("8"));
    assert_eq!(cluster.call(4, 1, "EXISTS price a b c d"), Value::Integer(1), "across partitions");
    assert_eq!(cluster.call(4, 1, "DBSIZE"), Value::Integer(2));
}

#[test]
fn founding_edges_never_lead_and_can_leave_once_they_are_ready() {
    for core in 1..=3 {
        let mut cluster = Cluster::current(3, |options| {
            options.location = location(if options.config.id.0 == core { "us" } else { "ship" })
        });
        for edge in (1..=3).filter(|id| *id != core) {
            assert!(
                cluster.worlds[&edge]
                    .logged
                    .iter()
                    .all(|event| !event.message.contains("this node is the leader"))
            );
            cluster.crash(edge, true);
        }
        ok(&mut cluster, core, "SET a 1");
        ok(&mut cluster, core, "KEYSPACE CREATE g REPLICATION gossip");
        cluster.advance(6_000);
        assert_eq!(cluster.call(core, 1, "INCR g:n"), Value::Integer(1));
        for (command, changed) in [("9 XX", 0), ("1 NX", 1), ("9 NX", 0), ("2 GT", 1), ("9 LT", 0)] {
            assert_eq!(
                cluster.call(core, 1, &format!("EXPIRE g:n {command}")),
                Value::Integer(changed),
                "{command}"
            );
        }
        // The edges never saw the counter, so its memory need not wait for them.
        cluster.until(|cluster| cluster.nodes[&core].status().keys == 1);
    }
}

#[test]
fn an_edge_that_joins_never_votes() {
    let mut cluster = located("us us us", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE g REPLICATION gossip");
    admit(&mut cluster, 4);
    let config = NodeConfig { founder: false, ..NodeConfig::new(NodeId(4), members(4)) };
    let mut options = NodeOptions::new(config);
    options.location = location("ship");
    cluster.options.insert(4, options);
    cluster.worlds.insert(4, World::default());
    cluster.start(4);
    until_placed(&mut cluster);
    assert_eq!(
        [placement(&cluster, "g"), placement(&cluster, "default")],
        ["ship us us us | ", "us us us | "]
    );
    assert!(cluster.worlds[&4].log.iter().all(|(group, _)| ![CATALOG, DEFAULT].contains(group)));
    assert!(cluster.nodes[&4].is_settled());
}

#[test]
fn released_formats_are_unchanged_without_regions() {
    let stored = postcard::to_vec(&Location::new("z", "h")).expect("it encodes");
    assert_eq!(stored, b"\x01z\x01h");
    let plain = postcard::to_vec(&Policy::default()).expect("it encodes");
    assert!(plain.ends_with(&[0, 0, 1]), "max_memory, eviction and the flags");
    let policy: Policy = "HOME us REGIONS us,eu READERS eu MAXSTALENESS 9".parse().expect("it is legal");
    assert_eq!(policy.to_string().parse().as_ref(), Ok(&policy));
    let all = (policy, location("ship"), Policy::default(), location("us"));
    assert_eq!(postcard::from_bytes(&postcard::to_vec(&all).expect("it encodes")), Ok(all));
    let ranges: Policy = "PARTITIONING range SPLIT garden home".parse().expect("it is legal");
    assert_eq!(ranges.partitions, 3);
}
