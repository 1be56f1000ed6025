//! A group loses its leader together with the catalog's. The successor waits for the old lease, and no longer.

use keypact_protocol::{GroupId, ReadLevel};
use keypact_support::units::MS;

use super::{KEYSPACES, THREE, continents, create, cut_off, lead_catalog, leadership, until_led_from};
use crate::tests::cluster::Cluster;

/// A cluster in which this node leads the catalog and the keyspace's only group.
fn led_by(node: u64, keyspace: (&str, &str)) -> (Cluster, GroupId) {
    let mut cluster = continents(THREE);
    let home = THREE[node as usize - 1];
    let group = create(&mut cluster, keyspace, &format!("HOME {home} SURVIVE region"));
    until_led_from(&mut cluster, &[group], home);
    lead_catalog(&mut cluster, node);
    assert!(cluster.call(node, 1, &format!("SET {}:a 0", keyspace.0)).is_ok());
    (cluster, group)
}

fn has_lease(cluster: &Cluster, node: u64, group: GroupId) -> bool {
    let replica = cluster.nodes[&node].plane.groups.get(group).expect("the node has a replica");
    replica.core.adapter.can_read_now(ReadLevel::Lease, cluster.now_ns)
}

/// Cuts off the node, which goes on renewing its lease with itself, until the catalog names another leader of the group.
fn replace(cluster: &mut Cluster, node: u64, group: GroupId) {
    assert!(has_lease(cluster, node, group));
    cut_off(cluster, THREE, THREE[node as usize - 1]);
    cluster.until(|cluster| {
        let mut leaders = cluster.nodes.values().filter_map(|it| it.catalog().group(group)?.leader);
        leaders.any(|leader| leader.0 != node)
    });
    assert!(!has_lease(cluster, node, group), "node {node} has been replaced, and still serves reads");
}

/// The chain's repair is being committed when the other group's promotion is due.
#[test]
fn writes_resume_after_about_two_and_a_half_seconds() {
    let (mut cluster, _) = led_by(2, KEYSPACES[1]);
    let group = create(&mut cluster, KEYSPACES[2], "HOME us SURVIVE region");
    until_led_from(&mut cluster, &[group], "us");
    assert!(cluster.call(2, 1, "SET l:a 0").is_ok());
    cluster.advance(500);
    let writes = [cluster.ask(3, 2, "SET c:a 1"), cluster.ask(3, 3, "SET l:a 1")];
    let began_ns = cluster.now_ns;
    replace(&mut cluster, 2, group);
    assert_eq!(cluster.until_told(&writes), ["+OK"; 2]);
    let elapsed_ms = (cluster.now_ns - began_ns) / MS;
    // An election of 1.5 s and four round trips of 260 ms, or the horizon and two.
    assert!(elapsed_ms <= 2_550, "{elapsed_ms} ms");
}

/// The survivors are close to each other, so they would be done before the end of a lease that was not limited.
#[test]
fn a_remote_leader_grants_no_lease_beyond_its_horizon() {
    for keyspace in &KEYSPACES[1..] {
        let (mut cluster, group) = led_by(1, *keyspace);
        replace(&mut cluster, 1, group);
    }
}

/// One survivor has missed the old leader's last rounds, so its own promise bounds nothing.
#[test]
fn the_latest_promise_of_the_quorum_counts() {
    for absent in ["us", "eu"] {
        let (mut cluster, group) = led_by(1, KEYSPACES[2]);
        let before = leadership(&cluster, group);
        cut_off(&mut cluster, THREE, absent);
        cluster.advance(3_000);
        assert_eq!(leadership(&cluster, group), before);
        replace(&mut cluster, 1, group);
    }
}

#[test]
fn a_group_that_survives_the_leader_of_the_catalog_keeps_its_own() {
    let (mut cluster, group) = led_by(2, KEYSPACES[2]);
    lead_catalog(&mut cluster, 1);
    let before = leadership(&cluster, group);
    cut_off(&mut cluster, THREE, "ap");
    cluster.advance(6_000);
    assert_eq!(leadership(&cluster, group), before);
    assert!(cluster.call(3, 2, "SET l:a 1").is_ok());
}
