//! A listing at an own port confirms the catalog wherever there may be shares, and nowhere else.

use keypact_catalog::{CATALOG, OwnPort};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;

use super::control::{ok, until_quiet};
use crate::tests::cluster::Cluster;

/// The connection at each node's own port.
const LISTER: u64 = 7;
const KEYS: i64 = 30;

/// Three nodes, none of which has opened its own port. So no shares are assigned.
fn cluster_with(own_port: OwnPort, partitions: usize) -> Cluster {
    let mut cluster = Cluster::current(3, |options| {
        options.location = options.location.clone().with_own_port(own_port);
    });
    until_quiet(&mut cluster);
    if partitions > 1 {
        ok(&mut cluster, 1, &format!("KEYSPACE ALTER default PARTITIONS {partitions}"));
        cluster.until(|cluster| cluster.nodes[&1].catalog().topology().default_groups().len() == partitions);
        until_quiet(&mut cluster);
    }
    cluster
}

/// Connects to every own port, and fills the database through that of node 1.
fn connect_and_fill(cluster: &mut Cluster, database: u8) {
    for node in 1..=3 {
        cluster.nodes.get_mut(&node).unwrap().mark_own_port(SessionId(LISTER));
        assert_eq!(cluster.call(node, LISTER, &format!("SELECT {database}")), Value::ok());
    }
    for key in 0..KEYS {
        assert_eq!(cluster.call(1, LISTER, &format!("SET key-{key} v")), Value::ok());
    }
    until_quiet(cluster);
}

/// Has the shares assigned while a node is paused, and returns that node.
fn assign_shares_during_pause(cluster: &mut Cluster) -> u64 {
    let leader = cluster.nodes[&1].raft(CATALOG).unwrap().leader().unwrap().0;
    let late = leader % 3 + 1;
    cluster.nodes.get_mut(&late).unwrap().announce_own_port();
    cluster.until(|cluster| {
        let location = cluster.nodes[&leader].catalog().locations().get(NodeId(late));
        location.is_some_and(|location| location.own_port() == OwnPort::Open)
    });
    cluster.paused.insert(late);
    for node in cluster.nodes.values_mut() {
        node.announce_own_port();
    }
    cluster.until(|cluster| cluster.nodes[&leader].catalog().tables().has_shares());
    late
}

#[test]
fn a_node_that_has_missed_the_first_shares_lists_only_its_own() {
    // Database 1 has a single partition, whose listings would otherwise need no fan-out.
    for database in [0, 1] {
        let mut cluster = cluster_with(OwnPort::Wanted, 3);
        connect_and_fill(&mut cluster, database);
        assert_eq!(cluster.call(1, LISTER, "DBSIZE"), Value::Integer(KEYS), "there are no shares yet");

        let late = assign_shares_during_pause(&mut cluster);
        assert!(!cluster.nodes[&late].catalog().tables().has_shares());
        let asked: Vec<_> = (1..=3).map(|node| cluster.ask(node, LISTER, "DBSIZE")).collect();
        cluster.paused.clear();
        let replies = cluster.until_told(&asked);
        let sizes = replies.iter().map(|reply| reply.trim_start_matches(':').parse::<i64>().unwrap());
        assert_eq!(sizes.sum::<i64>(), KEYS, "database {database}: {replies:?}");
    }
}

#[test]
fn a_cluster_that_needs_no_shares_lists_without_the_quorum_of_the_catalog() {
    for (own_port, partitions) in [(OwnPort::Unset, 3), (OwnPort::Wanted, 1)] {
        let mut cluster = cluster_with(own_port, partitions);
        ok(&mut cluster, 1, "KEYSPACE CREATE g DATABASE 1 REPLICATION gossip");
        connect_and_fill(&mut cluster, 1);
        cluster.crash(2, true);
        cluster.crash(3, true);
        cluster.advance(3_000);
        assert_eq!(cluster.call(1, LISTER, "DBSIZE"), Value::Integer(KEYS), "{own_port:?}");
    }
}
