//! Balance, failure domains, and how much moves.

use std::collections::BTreeSet;

use keypact_catalog::testing::member;
use keypact_catalog::{CatalogCommand, Change, SYSTEM_DATABASE, System, Update};

use super::*;

fn planner(catalog: &Catalog) -> Planner<'_> {
    Planner::new(catalog, &|_| true, &[])
}

fn create(catalog: &mut Catalog, name: &str, options: &str) {
    let layout = planner(catalog).layout(name, options.parse().expect("a legal policy"));
    catalog.add_keyspace(name, 0, layout);
}

fn partitions(catalog: &Catalog) -> Vec<Vec<NodeId>> {
    catalog.groups().filter(|group| group.id != DEFAULT).map(|group| target_nodes(catalog, group)).collect()
}

/// The fewest and the most of the first `replicas` replicas of each partition that any node has.
fn spread(catalog: &Catalog, replicas: usize) -> (usize, usize) {
    let partitions = partitions(catalog);
    let count = |member: &Member| {
        partitions.iter().filter(|nodes| nodes[..replicas].contains(&member.node_id())).count()
    };
    catalog
        .nodes()
        .iter()
        .map(count)
        .fold((usize::MAX, 0), |(min, max), count| (min.min(count), max.max(count)))
}

/// Rebalances, and returns the receiver of each copy.
fn rebalance(catalog: &mut Catalog) -> Vec<NodeId> {
    let before = partitions(catalog);
    for (group, nodes) in planner(catalog).rebalance() {
        catalog.complete_move(group, nodes);
    }
    assert_eq!(planner(catalog).rebalance(), [], "a second run finds nothing to do");
    let pairs = partitions(catalog).into_iter().zip(before);
    pairs.flat_map(|(after, before)| after.into_iter().filter(move |node| !before.contains(node))).collect()
}

#[test]
fn replicas_and_leaders_are_spread_evenly() {
    let mut catalog = Catalog::of_nodes(12);
    create(&mut catalog, "wide", "PARTITIONS 48");
    assert_eq!((spread(&catalog, 3), spread(&catalog, 1)), ((12, 12), (4, 4)));
    let mut catalog = Catalog::of_nodes(3);
    (0..9).for_each(|index| create(&mut catalog, &format!("k{index}"), ""));
    assert_eq!(spread(&catalog, 1), (3, 3));
}

#[test]
fn replicas_are_in_distinct_zones_or_on_distinct_hosts() {
    for (partitioning, by_zone) in [("hash", true), ("hash", false), ("ring", true), ("ring", false)] {
        let mut catalog = Catalog::of_nodes(7);
        let options = format!("PARTITIONS 20 PARTITIONING {partitioning}");
        create(&mut catalog, "before", &options);
        for id in 1..=7 {
            let domain = (id / 3).to_string();
            catalog.change(Change::Locate(
                NodeId(id),
                if by_zone { Location::new(&domain, "") } else { Location::new("", &domain) },
            ));
        }
        rebalance(&mut catalog);
        create(&mut catalog, "after", &options);
        for nodes in partitions(&catalog) {
            assert_eq!(nodes.iter().map(|node| node.0 / 3).collect::<BTreeSet<_>>().len(), 3, "{nodes:?}");
        }
    }
}

#[test]
fn a_joining_node_takes_about_its_share_and_nothing_else_moves() {
    for (partitioning, replicas) in [("hash", 3), ("ring", 1), ("ring", 3)] {
        let mut catalog = Catalog::of_nodes(3);
        create(&mut catalog, "k", &format!("PARTITIONS 120 PARTITIONING {partitioning} REPLICAS {replicas}"));
        for id in 4..=10 {
            catalog.commit(&CatalogCommand::Admit { member: member(id, 1) }.encode());
            let receivers = rebalance(&mut catalog);
            let share = 120 * replicas / id as usize;
            assert!(receivers.iter().all(|node| node.0 == id), "{partitioning} {id}: {receivers:?}");
            assert!(
                receivers.len().abs_diff(share) <= share / 3,
                "{partitioning} {id}: {} for {share}",
                receivers.len()
            );
        }
    }
}

#[test]
fn a_node_that_is_down_neither_gets_nor_loses_replicas() {
    let mut catalog = Catalog::of_nodes(4);
    create(&mut catalog, "k", "PARTITIONS 8 REPLICATION gossip");
    let without_4 = || Planner::new(&catalog, &|node| node != NodeId(4), &[]);
    assert_eq!(without_4().rebalance(), []);
    assert!(
        !without_4()
            .layout("new", "PARTITIONS 8".parse().expect("legal"))
            .nodes
            .concat()
            .contains(&NodeId(4))
    );
}

#[test]
fn leaders_are_balanced_around_that_of_default_and_without_gossip_groups() {
    for (fixed, keyspaces) in [(1, 6), (2, 6), (3, 6), (1, 5), (3, 5)] {
        let mut catalog = Catalog::of_nodes(3);
        for index in 0..keyspaces {
            create(&mut catalog, &format!("k{index}"), "");
            create(&mut catalog, &format!("g{index}"), "REPLICATION gossip PARTITIONS 2");
        }
        for (group, nodes) in planner(&catalog).with_fixed_leader(Some(NodeId(fixed))).rebalance() {
            catalog.complete_move(group, nodes);
        }
        let movable = || catalog.groups().filter(|group| has_movable_leader(group));
        let led = [1, 2, 3].map(|id| {
            movable().filter(|group| group.replicas[0].node.0 == id).count() + usize::from(id == fixed)
        });
        assert!(led.iter().all(|count| (2..=3).contains(count)), "{led:?}");
    }
}

#[test]
fn the_coordinator_survives_as_many_failures_as_the_catalog() {
    for (nodes, replicas) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (7, 7), (12, 5)] {
        let mut catalog = Catalog::of_nodes(nodes);
        let name = System::Transactions.name();
        catalog.add_keyspace(name, SYSTEM_DATABASE, planner(&catalog).layout(name, Policy::default()));
        assert_eq!(planner(&catalog).repair(), [], "version 2 has at most three");
        assert_eq!(partitions(&catalog)[0].len(), replicas.min(3));

        let upgrade = Update::RaiseVersion { version: 3, nodes: catalog.nodes().to_vec() };
        assert!(catalog.commit(&upgrade.encode()).is_ok());
        assert_eq!(planner(&catalog).layout(name, Policy::default()).nodes[0].len(), replicas);
        for (group, nodes) in planner(&catalog).repair() {
            catalog.complete_move(group, nodes);
        }
        assert_eq!(partitions(&catalog)[0].len(), replicas, "{nodes} nodes");
    }
}
