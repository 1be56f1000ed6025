//! Clusters of nine, in which nodes 6 to 9 have no vote in the catalog and no replica of `default`.

use keypact_catalog::CATALOG;
use keypact_coordination::raft::ChangeRefusal;
use keypact_protocol::{Context, NodeId};

use super::cluster::Cluster;
use crate::Node;

fn nine_nodes() -> Cluster {
    let mut cluster = Cluster::current(9, |_| ());
    cluster.advance(3_000);
    cluster
}

#[test]
fn a_node_without_a_vote_reports_the_catalog_as_its_voters_do_and_no_other_group() {
    let cluster = nine_nodes();
    let catalog = |node: &Node| {
        let group = node.status().groups.swap_remove(0);
        let members: Vec<_> = group.members.iter().map(|member| (member.node, member.seat)).collect();
        (group.term, group.leader, group.commit, group.applied, members)
    };
    let voter = &cluster.nodes[&1];
    let subscriber = &cluster.nodes[&9];
    assert_eq!(catalog(subscriber), catalog(voter));
    assert_eq!([voter, subscriber].map(|node| node.status().groups.len()), [2, 1]);
    let reports = subscriber.replica_reports(cluster.context());
    let roles: Vec<_> = reports.iter().map(|report| (report.group, report.role)).collect();
    assert_eq!(roles, [(CATALOG.0, "subscriber")]);
}

#[test]
fn a_node_without_a_vote_names_the_leader_when_it_refuses_an_order() {
    let mut cluster = nine_nodes();
    let leader = cluster.nodes[&1].status().groups[0].leader.expect("the cluster is ready");
    let context = cluster.context();
    let node = cluster.nodes.get_mut(&9).unwrap();
    let world = cluster.worlds.get_mut(&9).unwrap();
    for order in [
        keypact_controller::Order::Remove(NodeId(8)),
        keypact_controller::Order::Transfer { group: CATALOG, to: NodeId(2) },
    ] {
        let refusal = ChangeRefusal::NotLeader { leader }.into();
        assert_eq!(node.execute_order(&order, context, world), Err(refusal));
    }
}

#[test]
fn a_node_without_a_vote_compares_its_clock_with_those_of_the_voters() {
    let cluster = nine_nodes();
    let ahead = Context { wall_ms: cluster.wall_ms + 60_000, ..cluster.context() };
    let ahead_ms = cluster.nodes[&9].clock_ahead_ms(ahead);
    assert!((59_900..=60_100).contains(&ahead_ms), "{ahead_ms}");
}

#[test]
fn a_node_without_a_replica_is_ready_only_while_it_reaches_a_quorum_of_default() {
    let mut cluster = nine_nodes();
    let is_ready = |cluster: &Cluster| cluster.nodes[&9].readiness(cluster.context()).is_ok();
    cluster.crash(1, true);
    cluster.crash(2, true);
    cluster.advance(3_000);
    assert!(is_ready(&cluster));
    cluster.crash(3, true);
    cluster.advance(3_000);
    assert!(!is_ready(&cluster));
    cluster.start(3);
    cluster.until(is_ready);
}
