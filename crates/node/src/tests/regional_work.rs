//! Work that concerns one region does not wait for another.

mod pubsub;
mod reads;
mod transactions;

use keypact_catalog::Location;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;

use super::cluster::Cluster;

/// One node for each of these regions. That of `shop` is an edge.
fn cluster_in(regions: &[&str]) -> Cluster {
    cluster_with(regions, |_| ())
}

fn cluster_with(regions: &[&str], set: fn(&mut NodeOptions)) -> Cluster {
    let mut cluster = Cluster::current(regions.len() as u64, |options| {
        let id = options.config.id.0;
        let region = regions[id as usize - 1];
        options.location =
            Location::new(&id.to_string(), &id.to_string()).with_region(region).with_edge(region == "shop");
        set(options);
    });
    cluster.until(|cluster| {
        cluster.nodes.values().all(|node| {
            (1..).zip(regions).all(|(id, region)| node.catalog().locations().region_of(NodeId(id)) == *region)
        })
    });
    cluster.advance(3_000);
    cluster
}

/// Cuts these nodes off from the others, and restores all other links.
fn isolate(cluster: &mut Cluster, nodes: &[u64]) {
    let nodes = nodes.to_vec();
    cluster.loses = Box::new(move |from, to, _| nodes.contains(&from) != nodes.contains(&to));
}

fn succeed(cluster: &mut Cluster, node: u64, commands: &[&str]) {
    for text in commands {
        assert_eq!(cluster.call(node, 1, text), Value::ok(), "{text}");
    }
}
