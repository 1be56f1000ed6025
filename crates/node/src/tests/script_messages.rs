//! The messages of scripts keep the order of their connection, and that of their partition.

use keypact_resp::Value;
use keypact_support::plant::NodeBug;

use super::cluster::{Cluster, command};
use super::wan::Wan;

const SUBSCRIBER: u64 = 9;
const COUNT: &str = "EVAL redis.call('publish','c',redis.call('incr',KEYS[1])) 1 a:count";

/// Nodes 1 and 2 lead the keyspaces `a` and `b`, and node 3 has a subscriber. The link between nodes 2 and 3 is slow.
fn cluster() -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    for (name, leader) in [("a", 1), ("b", 2)] {
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE {name}")), Value::ok());
        cluster.advance(2_000);
        cluster.call(1, 1, &format!("KEYSPACE FAILOVER {name} TO {leader}"));
    }
    cluster.call(3, SUBSCRIBER, "SUBSCRIBE c");
    cluster.advance(500);
    cluster.wan = Some(Wan::new(|a, b| if a + b == 5 { 80 } else { 2 }));
    cluster
}

fn received(cluster: &mut Cluster, count: usize) -> String {
    cluster.until(|cluster| cluster.worlds[&3].pushes.len() >= count);
    let payloads = cluster.worlds[&3].pushes.iter().filter_map(|(_, push)| match push {
        Value::Push(parts) => parts.last()?.as_bytes().map(String::from_utf8_lossy),
        _ => None,
    });
    payloads.collect::<Vec<_>>().join(" ")
}

#[test]
fn scripts_at_different_leaders_publish_in_the_order_of_their_connection() {
    let script = |payload, keys| format!("EVAL redis.call('publish','c',{payload}) {keys}");
    let texts = [
        script(1, "1 b:k"),
        script(2, "1 a:k"),
        format!("ONCE t {}", script(3, "1 b:k")),
        "PUBLISH c 4".to_owned(),
        script(5, "1 b:k"),
        "MULTI".to_owned(),
        script(6, "1 a:k"),
        "INCR b:k".to_owned(),
        "EXEC".to_owned(),
    ];
    for depth in [1, texts.len()] {
        let run = || {
            let mut cluster = cluster();
            for pipeline in texts.chunks(depth) {
                let asked = cluster.ask_together(1, 2, pipeline.iter().map(|text| command(text)).collect());
                cluster.until_told(&asked);
            }
            received(&mut cluster, 6)
        };
        assert_eq!(run(), "1 2 3 4 5 6");
        assert_ne!(NodeBug::ScriptMessagesOvertake.planted_in(run), "1 2 3 4 5 6");
    }
}

#[test]
fn clients_at_different_nodes_publish_in_the_order_of_the_partition() {
    let mut cluster = cluster();
    for node in [2, 1, 2, 3, 1] {
        cluster.call(node, 2, COUNT);
    }
    assert_eq!(received(&mut cluster, 5), "1 2 3 4 5");
}

#[test]
fn a_lost_message_stops_no_later_one_and_changes_no_order() {
    for (texts, expected) in [(&[COUNT][..], "2"), (&[COUNT, "PUBLISH c last"], "2 last")] {
        let mut cluster = cluster();
        cluster.loses = Box::new(|from, to, _| (from, to) == (2, 3));
        cluster.call(2, 2, COUNT);
        for text in texts {
            cluster.call(1, 2, text);
        }
        assert_eq!(received(&mut cluster, texts.len()), expected);
    }
}
