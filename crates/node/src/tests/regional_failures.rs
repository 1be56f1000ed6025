//! Lost regions, wrong or missing settings of `region`, and what health and readiness say about them.

use std::collections::BTreeSet;

use keypact_catalog::Catalog;
use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::regional_placement::{
    admit, catalog, cut_off, groups, located, location, ok, placement, until_placed,
};
use crate::health::{Health, Kind, Layout, NodeState, Observer, Snapshot, Unrestricted};

fn restart_in(cluster: &mut Cluster, node: u64, region: &str) {
    cluster.crash(node, true);
    let options = cluster.options.get_mut(&node).expect("it has run");
    options.location = location(region).with_edge(options.location.is_edge());
    cluster.start(node);
    cluster.until(|cluster| catalog(cluster).locations().region_of(NodeId(node)) == region);
    until_placed(cluster);
}

/// By the observations of these nodes, and the catalog of the first.
fn health(cluster: &Cluster, nodes: &[u64]) -> Health {
    let observe = |id: &u64| {
        (*id, NodeState::Observed(Observer::default().observe(&cluster.nodes[id], cluster.context())))
    };
    Snapshot::new(Layout::of(&cluster.nodes[&nodes[0]]), nodes.iter().map(observe).collect(), &Unrestricted)
        .assess()
}

fn unmet(cluster: &Cluster) -> Vec<String> {
    let conditions = health(cluster, &[1]).conditions.into_iter();
    conditions.filter(|each| each.kind == Kind::PlacementUnmet).map(|each| each.message).collect()
}

/// Each copy's node and generation, which changes if the copy is made again.
fn copies(cluster: &Cluster, keyspace: &str) -> BTreeSet<(u64, u64)> {
    let copies = groups(cluster, keyspace).into_iter().flat_map(|group| group.copies());
    copies.map(|copy| (copy.node.0, copy.generation.0)).collect()
}

fn voters(cluster: &Cluster) -> String {
    let catalog = catalog(cluster);
    let voters = catalog.nodes().iter().map(|member| member.node_id()).filter(|id| catalog.is_voter(*id));
    voters.map(|id| catalog.locations().region_of(id)).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_wrong_region_deletes_no_copy_and_is_reported() {
    let regions = "us us us eu ap ship";
    let mut cluster = located(regions, |_| ());
    let keyspaces = [
        ("pinned", "REGIONS us"),
        ("zonal", "REPLICATION chain HOME us SURVIVE zone READERS eu,ship"),
        ("spread", "REPLICATION leader-follower HOME us SURVIVE region"),
        ("merged", "REPLICATION gossip REGIONS us,eu,ship READERS eu"),
    ];
    for (name, options) in keyspaces {
        ok(&mut cluster, 1, &format!("KEYSPACE CREATE {name} {options}"));
    }
    until_placed(&mut cluster);
    let all_copies = |cluster: &Cluster| keyspaces.map(|(name, _)| copies(cluster, name));
    let before = all_copies(&cluster);
    for (node, region, count, reason) in [
        (3, "", 3, "node 3 was in region us and has none now"),
        (4, "ue", 2, "node 4 was in region eu and is now in ue"),
        (6, "shop", 2, "node 6 was in region ship"),
        (5, "eu", 1, "needs voting nodes in 3 regions"),
    ] {
        restart_in(&mut cluster, node, region);
        let reported = unmet(&cluster);
        assert!(reported.len() == count && reported.iter().all(|it| it.contains(reason)), "{reported:?}");
        ok(&mut cluster, 1, "KEYSPACE ALTER pinned MAXSTALENESS 500");
        let stored = Catalog::from_chunk(&catalog(&cluster).to_chunk()).expect("its own checkpoint");
        assert_eq!(stored.topology(), catalog(&cluster).topology());
        restart_in(&mut cluster, node, regions.split(' ').nth(node as usize - 1).expect("it is listed"));
        assert_eq!((all_copies(&cluster), unmet(&cluster)), (before.clone(), Vec::new()), "node {node}");
    }
}

#[test]
fn a_node_that_has_really_moved_gives_its_replicas_up_to_another_or_to_an_alter() {
    let mut cluster = located("us us us eu", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE waits REGIONS us");
    ok(&mut cluster, 1, "KEYSPACE CREATE shrinks REGIONS us");
    restart_in(&mut cluster, 3, "eu");
    ok(&mut cluster, 1, "KEYSPACE ALTER shrinks REPLICAS 2");
    until_placed(&mut cluster);
    assert_eq!([placement(&cluster, "waits"), placement(&cluster, "shrinks")], ["eu us us | ", "us us | "]);
    restart_in(&mut cluster, 4, "us");
    assert_eq!((placement(&cluster, "waits"), unmet(&cluster)), ("us us us | ".to_owned(), Vec::new()));
    ok(&mut cluster, 1, "KEYSPACE ALTER waits REGIONS eu");
    until_placed(&mut cluster);
    assert_eq!(placement(&cluster, "waits"), "eu | ");
}

#[test]
fn transactions_topics_and_readiness_survive_the_largest_region() {
    let mut cluster = located("us us us eu ap", |_| ());
    ok(&mut cluster, 1, "TOPIC CREATE news ORDER total");
    ok(&mut cluster, 1, "KEYSPACE CREATE local HOME us SURVIVE zone READERS eu");
    ok(&mut cluster, 1, "MSET plain 1 local:k 1");
    ok(&mut cluster, 1, "KEYSPACE CREATE a HOME us SURVIVE region");
    ok(&mut cluster, 1, "KEYSPACE CREATE b HOME eu SURVIVE region");
    until_placed(&mut cluster);
    cut_off(&mut cluster, &[1, 2, 3]);
    cluster.advance(6_000);
    ok(&mut cluster, 4, "MSET a:k 1 b:k 1");
    assert_eq!(cluster.call(5, 1, "PUBLISH news hello"), Value::Integer(0));
    assert_eq!([4, 5].map(|node| cluster.nodes[&node].readiness(cluster.context())), [Ok(()), Ok(())]);
    let refusal = format!("{:?}", cluster.call(4, 1, "KEYSPACE CREATE later SURVIVE region"));
    assert!(
        refusal.contains("\"ERR\"") && refusal.contains("'default' must give up the prefix"),
        "{refusal}"
    );
    ok(&mut cluster, 4, "KEYSPACE CREATE later DATABASE 1 SURVIVE region");
    cut_off(&mut cluster, &[5]);
    cluster.until(|cluster| cluster.nodes[&5].readiness(cluster.context()).is_err());
}

#[test]
fn of_two_regions_the_home_gets_the_majority_of_the_shared_groups() {
    let mut cluster = located("us us us eu eu eu", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE plain");
    ok(&mut cluster, 1, "MSET a 1 plain:a 1");
    assert_eq!(voters(&cluster), "us us us eu eu");
    ok(&mut cluster, 1, "KEYSPACE CREATE k REPLICATION chain HOME eu SURVIVE zone");
    until_placed(&mut cluster);
    assert_eq!(voters(&cluster), "us us eu eu eu");
    assert_eq!(placement(&cluster, "$transactions"), "eu eu eu us us | ");
    cut_off(&mut cluster, &[1, 2, 3]);
    cluster.advance(6_000);
    assert_eq!(cluster.call(4, 1, "INCR k:n"), Value::Integer(1));
    assert_eq!(cluster.nodes[&4].readiness(cluster.context()), Ok(()));
    for (regions, expected) in [("us eu", "us eu"), ("us eu eu", "us eu eu"), ("us us eu eu eu", "us us eu")]
    {
        let mut cluster = located(regions, |_| ());
        ok(&mut cluster, 1, "KEYSPACE ALTER default HOME us");
        until_placed(&mut cluster);
        assert_eq!(voters(&cluster), expected);
    }
}

#[test]
fn a_node_without_a_region_adds_none() {
    let mut cluster = located("us us us eu ap", |_| ());
    restart_in(&mut cluster, 5, "");
    let refusal = format!("{:?}", cluster.call(1, 1, "KEYSPACE CREATE k SURVIVE region"));
    assert!(refusal.contains("the cluster has them in 2"), "{refusal}");
    restart_in(&mut cluster, 3, "ap");
    ok(&mut cluster, 1, "KEYSPACE CREATE k SURVIVE region PARTITIONS 4");
    ok(&mut cluster, 1, "KEYSPACE CREATE g REPLICATION gossip PARTITIONS 4");
    until_placed(&mut cluster);
    assert_eq!([placement(&cluster, "k"), placement(&cluster, "g")], ["ap eu us | "; 2]);
}

#[test]
fn a_node_that_never_starts_holds_no_placement_up() {
    let mut cluster = located("us us us eu ap", |_| ());
    cut_off(&mut cluster, &[6]);
    admit(&mut cluster, 6);
    ok(&mut cluster, 1, "KEYSPACE CREATE k SURVIVE region PARTITIONS 4");
    assert_eq!(placement(&cluster, "k"), "ap eu us | ");
    cluster.until(|cluster| voters(cluster) == "us eu ap");
}

#[test]
fn an_offline_edge_says_what_it_serves() {
    let mut cluster = located("us us us ship", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE cart REPLICATION gossip");
    ok(&mut cluster, 1, "KEYSPACE CREATE prices READERS ship");
    until_placed(&mut cluster);
    cut_off(&mut cluster, &[4]);
    cluster.advance(3_000);
    let Health { conditions, unavailable_partitions, .. } = health(&cluster, &[4]);
    let [condition] = &conditions[..] else { panic!("{conditions:?}") };
    assert_eq!((condition.kind, unavailable_partitions), (Kind::EdgeOffline, 3));
    assert!(
        condition.parts.brief().ends_with("reads and writes of cart, and stale reads of prices"),
        "{condition:?}"
    );
}

#[test]
fn a_region_that_is_down_gets_no_votes_until_it_returns() {
    let mut cluster = located("us us eu eu eu", |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE k HOME us SURVIVE zone REPLICAS 2 REPLICATION chain");
    ok(&mut cluster, 1, "MSET a 1 k:a 1");
    until_placed(&mut cluster);
    cut_off(&mut cluster, &[3, 4, 5]);
    cluster.advance(6_000);
    ok(&mut cluster, 1, "KEYSPACE ALTER k HOME none SURVIVE none");
    until_placed(&mut cluster);
    assert_eq!(voters(&cluster), "us us eu");
    cut_off(&mut cluster, &[]);
    cluster.until(|cluster| voters(cluster) == "us us eu eu eu");
}
