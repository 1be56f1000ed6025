//! Whole nodes that share hosts. Each letter of a layout is the host of one node.

use keypact_catalog::{CATALOG, Location};
use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::control::{ok, until_quiet};
use crate::health::{Kind, Layout, NodeState, Snapshot, Unrestricted};
use crate::tests::cluster::Cluster;
use crate::tests::sizes::subset;

const KEYSPACES: [&str; 4] = [
    "raft PARTITIONS 4",
    "chain REPLICATION chain PARTITIONS 2",
    "synchronous REPLICATION leader-follower ACKS 1 PARTITIONS 2",
    "gossip REPLICATION gossip ACKS 1 PARTITIONS 2",
];

fn on_hosts(layout: &'static str) -> Cluster {
    let mut cluster = Cluster::current(layout.len() as u64, |options| {
        let at = options.config.id.0 as usize - 1;
        options.location = Location::new("", &layout[at..=at]);
    });
    for keyspace in KEYSPACES {
        ok(&mut cluster, 1, &format!("KEYSPACE CREATE {keyspace}"));
    }
    ok(&mut cluster, 1, "MSET key before raft:key before");
    settle(&mut cluster);
    cluster
}

fn settle(cluster: &mut Cluster) {
    cluster.advance(2_000);
    until_quiet(cluster);
}

fn nodes_on(layout: &str, host: char) -> Vec<u64> {
    (1..).zip(layout.chars()).filter(|(_, its)| *its == host).map(|(node, _)| node).collect()
}

fn snapshot(cluster: &Cluster) -> Snapshot {
    let layout = Layout::of(cluster.nodes.values().next().unwrap());
    Snapshot::new(
        layout,
        cluster.nodes.keys().map(|id| (*id, NodeState::Unobserved)).collect(),
        &Unrestricted,
    )
}

fn kinds(cluster: &Cluster) -> Vec<Kind> {
    snapshot(cluster).assess().conditions.iter().map(|condition| condition.kind).collect()
}

fn voters(cluster: &Cluster) -> usize {
    let leader = cluster.nodes.values().find(|it| it.raft(CATALOG).unwrap().leader() == Some(it.id()));
    leader.unwrap().raft(CATALOG).unwrap().membership().voters()
}

#[test]
fn any_host_can_be_lost_with_as_many_voters_as_allow_that() {
    let rows = [("abca", 3), ("aaabc", 3), ("aabbc", 5), ("abcabc", 6), ("aaaabcd", 5), ("aaabbbccc", 5)];
    for (layout, wanted) in subset(&rows, &[0, 2, 3]) {
        let mut cluster = on_hosts(layout);
        assert_eq!((voters(&cluster), kinds(&cluster)), (wanted, vec![]), "{layout}");
        for (host, other) in subset(&[('a', 'b'), ('b', 'c'), ('c', 'a')], &[0]) {
            let lost = nodes_on(layout, host);
            let node = nodes_on(layout, other)[0];
            assert_eq!(snapshot(&cluster).obstacles_to_stopping(&lost), [], "{layout}");
            lost.iter().for_each(|id| cluster.crash(*id, true));
            cluster.advance(5_000);
            ok(
                &mut cluster,
                node,
                &format!("MSET key {host} raft:key {host} chain:key {host} synchronous:key {host}"),
            );
            ok(&mut cluster, node, &format!("KEYSPACE CREATE without-{host}"));
            lost.iter().for_each(|id| cluster.start(*id));
            cluster.until_ready();
            settle(&mut cluster);
            assert_eq!((voters(&cluster), kinds(&cluster)), (wanted, vec![]), "{layout} after losing {host}");
        }
    }
}

#[test]
fn too_few_hosts_are_a_warning_unless_the_cluster_is_a_trial_on_one_machine() {
    for layout in ["aaa", "aab", "abab"] {
        let cluster = on_hosts(layout);
        let health = snapshot(&cluster).assess();
        assert!(health.is_healthy() && kinds(&cluster).contains(&Kind::TooFewHosts), "{layout}");
        assert!(health.causes[0].message.starts_with("catalog would not survive the loss of host a"));
        let obstacles = snapshot(&cluster).obstacles_to_stopping(&nodes_on(layout, 'a'));
        assert!(obstacles[0].permanent, "{obstacles:?}");
        assert_eq!(voters(&cluster), layout.len());
    }
    assert_eq!(kinds(&Cluster::current(4, |_| ())), []);
}

#[test]
fn replicas_leave_a_crowded_host_once_another_takes_them_again() {
    let mut cluster = on_hosts("abcac");
    assert!(matches!(cluster.call(1, 1, "KEYSPACE DRAIN 3 5"), Value::Array(_)));
    settle(&mut cluster);
    let catalog = cluster.nodes[&1].catalog();
    assert!(catalog.groups().all(|group| [3, 5].iter().all(|id| group.placement(NodeId(*id)).is_none())));
    assert!(kinds(&cluster).contains(&Kind::TooFewHosts));

    ok(&mut cluster, 1, "KEYSPACE DRAIN 3 5 CANCEL");
    cluster.until(|cluster| kinds(cluster).contains(&Kind::HostCrowded));
    settle(&mut cluster);
    assert_eq!(kinds(&cluster), []);
}

#[test]
fn a_move_onto_a_host_that_has_a_replica_is_refused() {
    let mut cluster = on_hosts("abca");
    let catalog = cluster.nodes[&1].catalog();
    let group = catalog.group(catalog.topology().user_keyspace(b"raft").unwrap().groups[0]).unwrap();
    let (holder, free) = if group.placement(NodeId(1)).is_some() { (1, 4) } else { (4, 1) };
    let refusal = cluster.call(1, 1, &format!("KEYSPACE MOVE raft 0 2 {free}"));
    assert!(format!("{refusal:?}").contains("would not survive"), "{refusal:?}");

    // Within the host, the two nodes swap their vote in one step.
    let group = cluster.nodes[&1].catalog().topology().user_keyspace(b"raft").unwrap().groups[0];
    ok(&mut cluster, 1, &format!("KEYSPACE MOVE raft 0 {holder} {free}"));
    cluster.until(|cluster| {
        let membership = cluster.nodes[&2].raft(group).unwrap().membership();
        assert_eq!(membership.voters(), 3);
        membership.member(NodeId(holder)).is_none()
    });
}
