//! Clusters whose nodes support different versions.

use keypact_catalog::{CATALOG, CLUSTER_VERSION, Catalog, Reads};
use keypact_controller::Order;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::errors::has_code;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::Cluster;

impl Cluster {
    /// Restarts a node with a release that supports up to `highest_version`, on a directory that began at `format`.
    fn install(&mut self, id: u64, format: u32, highest_version: u32) {
        self.crash(id, true);
        let mut options = NodeOptions::new(self.configs[&id].clone());
        options.format = format;
        options.highest_version = highest_version;
        self.options.insert(id, options);
        self.start(id);
        self.advance(2_000);
    }

    fn versions(&self) -> Vec<u32> {
        self.nodes.values().map(|node| node.cluster_version()).collect()
    }

    /// 0 for a directory that was never raised.
    fn formats(&self) -> Vec<u32> {
        self.worlds.values().map(|world| world.format).collect()
    }
}

fn at_version_2(nodes: u64) -> Cluster {
    Cluster::current(nodes, |options| options.highest_version = 2)
}

#[test]
fn a_new_cluster_starts_at_the_newest_version_and_remembers_it() {
    let mut cluster = Cluster::current(3, |_| ());
    assert_eq!((cluster.versions(), cluster.formats()), (vec![CLUSTER_VERSION; 3], vec![0; 3]));
    cluster.advance(500);
    cluster.crash(1, true);
    let recovered = cluster.recover(1).expect("its own directory");
    assert_eq!(recovered.cluster_version(), CLUSTER_VERSION);
    let catalog = recovered.catalog();
    assert_eq!(Catalog::from_chunk(&catalog.to_chunk()).as_ref(), Ok(catalog));
}

#[test]
fn nodes_can_be_downgraded_until_the_last_one_is_upgraded() {
    for (old, new) in [(2, 3), (2, 6), (3, 4), (3, 6), (4, 5), (4, 6), (5, 6)] {
        let mut cluster = Cluster::at_version(3, old);
        for (step, (id, version)) in (1..).zip([(1, new), (2, new), (1, old), (3, new)]) {
            cluster.install(id, old, version);
            assert_eq!(cluster.call(id, 1, "HINCRBY h f 1"), Value::Integer(step));
            assert_eq!(has_code(&cluster.call(id, 1, "DELEX k"), "UNSUPPORTED"), old < 3);
            assert_eq!((cluster.versions(), cluster.formats()), (vec![old; 3], vec![0; 3]));
        }
        cluster.install(1, old, new);
        assert_eq!((cluster.versions(), cluster.formats()), (vec![new; 3], vec![new; 3]));
        assert_eq!(cluster.call(2, 1, "HINCRBY h f 1"), Value::Integer(5));
    }
}

#[test]
fn three_releases_agree_on_the_lowest_version() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let steps = [(1, 3, 1, 0), (2, 2, 1, 0), (3, 3, 2, 2), (2, 3, 3, 3)];
    for (step, (id, release, version, format)) in (1..).zip(steps) {
        cluster.install(id, 1, release);
        assert_eq!(cluster.call(id, 1, "INCR n"), Value::Integer(step));
        assert_eq!((cluster.versions(), cluster.formats()), (vec![version; 3], vec![format; 3]));
    }
}

#[test]
fn a_member_that_is_down_delays_the_upgrade_until_it_is_removed() {
    let mut cluster = at_version_2(3);
    cluster.install(1, 2, 3);
    cluster.install(2, 2, 3);
    cluster.crash(3, true);
    cluster.advance(5_000);
    assert_eq!((cluster.versions(), cluster.formats()), (vec![2; 2], vec![0; 3]));
    cluster.operate(&Order::Remove(NodeId(3)));
    cluster.until(|cluster| cluster.versions() == [3, 3]);
}

#[test]
fn the_upgrade_waits_until_a_removed_node_has_left_every_raft_group() {
    let mut cluster = at_version_2(4);
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k REPLICAS 3 PARTITIONS 4").is_ok());
    (1..=3).for_each(|id| cluster.install(id, 2, 3));
    cluster.hand_over(CATALOG, 1);
    cluster.loses = Box::new(
        |_, _, frame| matches!(frame.0, Frame::Message(PeerMessage::Group { group, .. }) if group > keypact_catalog::DEFAULT),
    );
    cluster.operate(&Order::Remove(NodeId(4)));
    cluster.advance(3_000);
    assert_eq!(cluster.versions(), [2; 4]);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.versions()[..3] == [3; 3]);
}

#[test]
fn lost_advertisements_are_repeated() {
    let mut cluster = at_version_2(3);
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Advertisement(..)));
    (1..=3).for_each(|id| cluster.install(id, 2, 3));
    assert_eq!(cluster.versions(), [2; 3]);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.versions() == [3; 3]);
}

#[test]
fn a_node_stops_in_a_cluster_of_a_later_version() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.install(3, 3, 3);
    assert_eq!(
        cluster.nodes[&3].fatal(),
        Some("the cluster is at version 6, but this node is limited to version 3")
    );
}
