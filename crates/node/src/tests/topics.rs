//! Ordered topics. Scenario `topics` checks the orders themselves.

use keypact_catalog::CATALOG;
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::Cluster;

const ORDERS: [&str; 3] = ["fifo", "causal", "total"];

fn cluster_with_topics() -> Cluster {
    let mut cluster = Cluster::current(4, |_| ());
    for order in ORDERS {
        assert_eq!(cluster.call(1, 1, &format!("TOPIC CREATE {order} ORDER {order}")), Value::ok());
    }
    cluster.advance(3_000);
    cluster
}

#[test]
fn a_publish_waits_for_no_timer_and_no_dead_node() {
    let mut cluster = cluster_with_topics();
    for nodes in [1..=4, 2..=4] {
        for (node, order) in nodes.flat_map(|node| ORDERS.map(|order| (node, order))) {
            let asked = cluster.ask(node, 1, &format!("PUBLISH {order} m"));
            cluster.advance(2);
            assert_eq!(cluster.told(asked), ":0", "{order} at node {node}");
        }
        if cluster.nodes.contains_key(&1) {
            cluster.crash(1, false);
            cluster.advance(3_000);
        }
    }
}

#[test]
fn batches_fit_a_small_value_limit() {
    let mut cluster = Cluster::current(3, |options| options.config.value_limit_bytes = 16 << 10);
    assert_eq!(cluster.call(1, 1, "TOPIC CREATE t ORDER total"), Value::ok());
    let publish = |bytes| format!("PUBLISH t {}", "x".repeat(bytes));
    assert_eq!(cluster.run(2, 1, &publish(16 << 10)), "-ERR");
    let asked = [(); 30].map(|()| cluster.ask(2, 1, &publish(10 << 10)));
    assert_eq!(cluster.until_told(&asked), [":0"; 30]);
}

#[test]
fn a_restarted_node_learns_of_new_topics_before_it_publishes() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.crash(3, true);
    cluster.advance(2_000);
    assert_eq!(cluster.call(1, 1, "TOPIC CREATE t ORDER causal"), Value::ok());
    cluster.start(3);
    assert_eq!(cluster.call(3, 1, "PUBLISH t m"), Value::Integer(0));
    let Value::Map(info) = cluster.call(1, 1, "TOPIC INFO t") else { panic!("the topic exists") };
    assert!(info.contains(&(Value::bulk("delivered"), Value::Integer(1))), "{info:?}");
}

#[test]
fn a_clock_step_removes_no_message_that_a_node_has_yet_to_fetch() {
    let mut cluster = cluster_with_topics();
    cluster.loses = Box::new(|from, to, _| from == 4 || to == 4);
    cluster.advance(3_000);
    for _ in 0..2 {
        assert_eq!(cluster.call(1, 1, "PUBLISH total m"), Value::Integer(0));
        cluster.wall_ms += 86_400_000;
        cluster.advance(3_000);
    }
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(3_000);
    let Value::Map(info) = cluster.call(4, 1, "TOPIC INFO total") else { panic!("the topic exists") };
    assert!(info.contains(&(Value::bulk("delivered"), Value::Integer(2))), "{info:?}");
}

/// A gap is reported again when the node learns of topics that it did not know at the time.
#[test]
fn a_subscriber_is_not_disconnected_for_a_gap_from_before_its_subscription() {
    let mut cluster = Cluster::current(3, |_| ());
    assert_eq!(cluster.call(1, 1, "TOPIC CREATE t ORDER total"), Value::ok());
    assert_eq!(cluster.call(1, 1, "PUBLISH t old"), Value::Integer(0));
    cluster.crash(3, true);
    cluster.advance(2_000);
    assert_eq!(cluster.call(1, 1, "TOPIC CREATE other ORDER fifo"), Value::ok());
    let is_catalog = |frame: &Frame| {
        matches!(
            frame,
            Frame::Message(PeerMessage::Group { group: CATALOG, .. })
                | Frame::Module { module: Module::Controller, .. }
        )
    };
    // Node 3 hears of the newer definitions before it finds the end of the log and skips to it.
    cluster.loses = Box::new(move |_, to, frame| {
        to == 3 && (is_catalog(&frame.0) || matches!(frame.0, Frame::Reply { .. }))
    });
    cluster.start(3);
    cluster.ask(3, 1, "PUBLISH plain m");
    cluster.advance(1_000);
    cluster.loses = Box::new(move |_, to, frame| to == 3 && is_catalog(&frame.0));
    cluster.advance(4_000);
    cluster.ask(3, 2, "SUBSCRIBE t");
    cluster.advance(100);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(2_000);
    assert!(matches!(cluster.call(3, 3, "TOPIC INFO other"), Value::Map(_)));
    assert_eq!(cluster.call(1, 1, "PUBLISH t new"), Value::Integer(1));
}
