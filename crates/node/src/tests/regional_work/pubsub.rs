//! Pub/Sub and topics with distant and absent nodes.

use keypact_resp::Value;

use super::{Cluster, cluster_in, cluster_with, isolate, succeed};

/// Takes the payloads that a node has pushed to its subscribers.
fn received(cluster: &mut Cluster, node: u64) -> Vec<Value> {
    let pushes = cluster.worlds.get_mut(&node).expect("it exists").pushes.drain(..);
    let last =
        pushes.filter_map(|(_, push)| if let Value::Push(mut parts) = push { parts.pop() } else { None });
    last.filter(|part| part.as_bytes().is_some()).collect()
}

#[test]
fn distant_subscribers_are_counted_and_served_in_order_but_not_awaited() {
    let mut cluster = cluster_in(&["us", "us", "eu", "ap"]);
    succeed(&mut cluster, 1, &["TOPIC CREATE c-fifo ORDER fifo", "TOPIC CREATE c-causal ORDER causal"]);
    for node in [2, 3] {
        cluster.call(node, 2, "SUBSCRIBE c c-fifo c-causal");
    }
    cluster.call(4, 2, "PSUBSCRIBE c*");
    cluster.call(4, 3, "SSUBSCRIBE c");
    for (publish, count) in
        [("PUBLISH c", 3), ("PUBLISH c-fifo", 3), ("PUBLISH c-causal", 3), ("SPUBLISH c", 1)]
    {
        cluster.paused.extend([3, 4]);
        for payload in ["1", "2", "3"] {
            assert_eq!(cluster.run(1, 1, &format!("{publish} {payload}")), format!(":{count}"), "{publish}");
        }
        cluster.paused.clear();
        cluster.advance(100);
        for node in 5 - count..=4 {
            assert_eq!(received(&mut cluster, node), ["1", "2", "3"].map(Value::bulk), "{publish} at {node}");
        }
    }
    cluster.call(3, 2, "UNSUBSCRIBE c");
    cluster.paused.extend([3, 4]);
    for (text, reply) in [
        ("PUBLISH other m", ":0"),
        ("PUBSUB NUMSUB c", ":1"),
        ("PUBSUB NUMSUB c-fifo", ":2"),
        ("PUBSUB NUMPAT", ":1"),
        ("PUBSUB SHARDCHANNELS", "c"),
    ] {
        assert_eq!(cluster.run(1, 1, text), reply, "{text}");
    }
    cluster.paused.insert(2);
    assert_eq!(cluster.run(1, 1, "PUBLISH c m"), "nothing", "a node of the same region is awaited");
}

#[test]
fn counts_recover_from_lost_updates_and_restarts() {
    let mut cluster = cluster_in(&["us", "eu", "ap"]);
    let channels: Vec<String> = (0..5_000).map(|number| format!("c{number}")).collect();
    isolate(&mut cluster, &[3]);
    cluster.call(3, 2, &format!("SUBSCRIBE {}", channels.join(" ")));
    cluster.call(3, 2, "PSUBSCRIBE c7");
    isolate(&mut cluster, &[]);
    assert_eq!(cluster.run(1, 1, "PUBLISH c8 m"), ":0");
    assert_eq!(received(&mut cluster, 3), [Value::bulk("m")], "delivery does not depend on the count");
    cluster.advance(1_000);
    assert!(matches!(cluster.call(1, 1, "PUBSUB CHANNELS"), Value::Array(names) if names.len() == 5_000));
    assert_eq!(cluster.run(1, 1, "PUBLISH c7 m"), ":2");
    cluster.crash(3, false);
    cluster.start(3);
    cluster.advance(2_000);
    assert_eq!(cluster.run(1, 1, "PUBLISH c7 m"), ":0");
}

#[test]
fn an_absent_edge_delays_nobody_and_serves_its_own_subscribers() {
    let mut cluster = cluster_with(&["us", "us", "us", "shop"], |options| options.maxmemory_bytes = 8 << 20);
    succeed(&mut cluster, 1, &["TOPIC CREATE f ORDER fifo", "TOPIC CREATE t ORDER total"]);
    isolate(&mut cluster, &[4]);
    for text in [
        "PUBLISH plain m",
        "PUBLISH f m",
        "PUBLISH t m",
        "ACL SETUSER ada on",
        "SCRIPT LOAD return(1)",
        "TOPIC CREATE c ORDER causal",
    ] {
        let asked = cluster.ask(1, 1, text);
        cluster.advance(if text.starts_with("TOPIC") { 100 } else { 10 });
        assert!(cluster.answer(asked).is_some_and(|reply| !matches!(reply, Value::Error(_))), "{text}");
    }
    for topic in ["f", "c"] {
        for _ in 0..48 {
            assert_eq!(
                cluster.call(1, 1, &format!("PUBLISH {topic} {}", "x".repeat(64 << 10))),
                Value::Integer(0)
            );
        }
        for node in 1..=3 {
            let Value::Map(info) = cluster.call(node, 1, &format!("TOPIC INFO {topic}")) else {
                panic!("it exists")
            };
            let retained = info.iter().find(|(name, _)| *name == Value::bulk("retained-bytes"));
            assert!(matches!(retained, Some((_, Value::Integer(bytes))) if *bytes <= 1 << 20), "{info:?}");
        }
    }
    cluster.crash(4, false);
    cluster.start(4);
    cluster.advance(2_100);
    assert_eq!(cluster.run(4, 2, "PSUBSCRIBE *"), ":1");
    assert_eq!(["PUBLISH plain 1", "PUBLISH f 2"].map(|text| cluster.run(4, 1, text)), [":1", ":1"]);
    assert_eq!(received(&mut cluster, 4), ["1", "2"].map(Value::bulk));
}
