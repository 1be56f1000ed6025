//! The start of a backup, while replicas wrongly believe that they lead, or have left their group.

use keypact_catalog::CATALOG;
use keypact_coordination::raft::{Body, Raft};
use keypact_features::FORMAT;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;

use super::cluster::Cluster;
use super::deadlines::cluster;
use crate::NodeInput;
use crate::backup::Salvage;

/// Gives keyspace `a` a leader that does not lead the catalog, and keeps all orders from it. Returns that node.
fn lose_orders_to_leader(cluster: &mut Cluster) -> u64 {
    let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
    let leader = controller % 3 + 1;
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE FAILOVER a TO {leader}")), Value::ok());
    cluster.advance(500);
    cluster.loses =
        Box::new(|_, _, frame| matches!(frame.0, Frame::Module { module: Module::Controller, .. }));
    leader
}

/// The deposed head is the first to answer, because the backup runs at its node.
#[test]
fn a_backup_passes_over_a_head_that_does_not_know_that_it_was_deposed() {
    let mut cluster = cluster(3, &["a REPLICATION chain"]);
    let deposed = lose_orders_to_leader(&mut cluster);
    cluster.loses = Box::new(move |from, to, frame| {
        let is_of_chain =
            matches!(frame.0, Frame::Replica { .. } | Frame::Module { module: Module::Controller, .. });
        is_of_chain && (from == deposed || to == deposed)
    });
    cluster.advance(6_000);
    let group = cluster.group_of("a:k");
    let heads =
        cluster.nodes.values().filter(|node| node.plane.groups.get(group).is_some_and(|it| it.core.leads()));
    assert_eq!(heads.count(), 2);
    let begun = cluster.call(deposed, 2, &format!("BACKUP BEGIN {FORMAT}"));
    assert!(matches!(begun, Value::Array(_)), "{begun:?}");
}

/// A backup that never ended would hold all moves, and a move may be what repairs the partition.
#[test]
fn a_backup_that_cannot_start_gives_up_although_another_partition_has_jobs() {
    let mut cluster = cluster(3, &["a REPLICATION leader-follower ACKS 1"]);
    let leader = lose_orders_to_leader(&mut cluster);
    cluster.advance(6_000);
    let busy = cluster.raft(1).leader().expect("it is elected").0;
    cluster.hold_jobs(busy);
    cluster.ask(busy, 3, "SET k v");
    cluster.settle();
    assert!(cluster.held_jobs(busy) > 0);
    let begun = cluster.ask(leader, 2, &format!("BACKUP BEGIN {FORMAT}"));
    cluster.advance(30_000);
    assert_eq!(cluster.told(begun), "-CLUSTERDOWN");
}

/// The identities in the version of a node's gossip replica.
fn writers(cluster: &Cluster, node: u64, group: GroupId) -> Vec<u64> {
    let replica = cluster.nodes[&node].plane.groups.get(group).expect("the node has a replica");
    let counts = replica.core.adapter.gossip().expect("it uses gossip").event_counts();
    counts.keys().copied().collect()
}

/// The first backup makes the move keep the old replica, which reports a write that the members have forgotten.
#[test]
fn a_backup_does_not_wait_for_gossip_writes_that_the_group_has_forgotten() {
    let mut cluster = cluster(3, &["g REPLICATION gossip PARTITIONING hash PARTITIONS 1 REPLICAS 2"]);
    cluster.advance(1_000);
    let group = cluster.group_of("g:k");
    let placements = &cluster.nodes[&1].catalog().group(group).expect("it exists").replicas;
    let (leaving, staying) = (placements[0].node.0, placements[1].node.0);
    let joining = 6 - leaving - staying;
    assert_eq!(cluster.call(leaving, 1, "SET g:k old"), Value::ok());
    let retired = writers(&cluster, leaving, group)[0];
    cluster.until(|cluster| writers(cluster, staying, group).contains(&retired));
    assert_eq!(cluster.call(staying, 1, "SET g:k new"), Value::ok());

    let first = cluster.call(staying, 2, &format!("BACKUP BEGIN {FORMAT}"));
    assert!(matches!(first, Value::Array(_)), "{first:?}");
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE MOVE g 0 {leaving} {joining}")), Value::ok());
    cluster.until(|cluster| !writers(cluster, staying, group).contains(&retired));
    assert!(writers(&cluster, leaving, group).contains(&retired));

    let second = cluster.ask(staying, 3, &format!("BACKUP BEGIN {FORMAT}"));
    cluster.advance(2_000);
    assert!(matches!(cluster.answer(second), Some(Value::Array(_))), "{}", cluster.told(second));
    for session in [2, 3] {
        assert!((0..100).any(|_| cluster.call(staying, session, "BACKUP READ") == Value::Null));
    }
    cluster.until(|cluster| cluster.nodes[&1].catalog().group(group).is_some_and(|it| !it.is_moving()));
}

/// A backup makes the move keep the old replica, which has left the group before the key is deleted.
#[test]
fn a_recovery_does_not_bring_back_gossip_writes_that_the_group_has_forgotten() {
    let mut cluster = cluster(3, &["g REPLICATION gossip PARTITIONING hash PARTITIONS 1 REPLICAS 2"]);
    cluster.advance(1_000);
    let group = cluster.group_of("g:k");
    let placements = &cluster.nodes[&1].catalog().group(group).expect("it exists").replicas;
    let (leaving, staying) = (placements[0].node.0, placements[1].node.0);
    let joining = 6 - leaving - staying;
    assert_eq!(cluster.call(leaving, 1, "SET g:k old"), Value::ok());
    let retired = writers(&cluster, leaving, group)[0];
    cluster.until(|cluster| writers(cluster, staying, group).contains(&retired));
    assert_eq!(cluster.call(staying, 1, "SET g:kept 1"), Value::ok());
    cluster.until(|cluster| writers(cluster, leaving, group).len() == 2);

    let begun = cluster.call(staying, 2, &format!("BACKUP BEGIN {FORMAT}"));
    assert!(matches!(begun, Value::Array(_)), "{begun:?}");
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE MOVE g 0 {leaving} {joining}")), Value::ok());
    cluster.until(|cluster| {
        let replica = cluster.nodes[&staying].plane.groups.get(group).expect("it stays");
        replica.core.adapter.peers().iter().all(|peer| peer.node.0 != leaving)
    });
    cluster.crash(leaving, true);
    assert_eq!(cluster.call(staying, 1, "DEL g:k"), Value::Integer(1));
    cluster.until(|cluster| !writers(cluster, staying, group).contains(&retired));
    cluster.advance(1_000);
    cluster.crash(staying, true);

    for (survivors, keys) in [(vec![leaving], 2), (vec![leaving, staying], 1), (vec![staying, leaving], 1)] {
        let mut salvage = Salvage::default();
        for node in &survivors {
            salvage.add(cluster.recover(*node).expect("the node can read its files"));
        }
        let salvaged = salvage.finish(cluster.wall_ms).expect("the nodes have a catalog");
        let report = salvaged.partitions.iter().find(|report| report.keyspace == "g");
        assert_eq!(report.map(|report| report.keys), Some(keys), "{survivors:?}");
    }
}

/// The node returns without the marker, and comes to lead the partition before it hears from the catalog.
#[test]
fn a_node_that_missed_the_start_of_a_restore_does_not_serve_its_keyspace() {
    let mut cluster = cluster(3, &["a REPLICATION raft"]);
    let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
    let absent = controller % 3 + 1;
    let leader = (controller + 1) % 3 + 1;
    let group = cluster.group_of("a:k");
    assert_eq!(cluster.call(controller, 1, &format!("KEYSPACE FAILOVER a TO {leader}")), Value::ok());
    cluster.advance(500);
    cluster.crash(absent, true);
    let begun = cluster.ask(controller, 2, &format!("BACKUP RESTORE {FORMAT} KEYSPACE a REPLACE"));
    assert_eq!(cluster.until_told(&[begun]), ["+OK"]);

    cluster.loses = Box::new(move |from, to, frame| {
        to == absent && (from == controller || matches!(frame.0, Frame::Overlay(_) | Frame::Module { .. }))
    });
    cluster.start(absent);
    cluster.advance(1_000);
    let context = cluster.context();
    let (node, world) = cluster.nodes.get_mut(&leader).zip(cluster.worlds.get_mut(&leader)).expect("it runs");
    let transfer = Body::Transfer { to: NodeId(absent) };
    node.with_controller(context, world, |_, cx| cx.ask_raft(group, transfer)).expect("it leads");
    cluster.input(leader, NodeInput::Wake);
    cluster.until(|cluster| cluster.nodes[&absent].plane.groups.get(group).is_some_and(|it| it.core.leads()));
    assert!(!cluster.nodes[&absent].is_restoring(), "it has missed the marker");
    let asked = [cluster.ask(absent, 1, "GET a:k"), cluster.ask(absent, 2, "SET a:k v")];
    cluster.advance(500);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), ["-LOADING"; 2]);
}
