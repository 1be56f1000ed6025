//! What one connection may hold in the node, and the shares of the tracking table and of a script's arguments.

use keypact_features::TrackingOptions;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;

use super::cluster::{Cluster, command};

const MIB: usize = 1 << 20;

/// One node on which a connection may hold 64 MiB, and the tracking table 1 MiB.
fn small_node() -> Cluster {
    Cluster::current(1, |options| options.memory_budget_bytes = Some(8 << 20))
}

fn held(cluster: &Cluster) -> usize {
    cluster.nodes[&1].session_bytes(SessionId(1))
}

fn code(reply: &Value) -> &str {
    if let Value::Error(error) = reply { &error.code } else { "" }
}

/// Runs `CLIENT TRACKING` with these words on connection 1, and returns its error code.
fn track(cluster: &mut Cluster, words: &str) -> String {
    let options = TrackingOptions::parse(&command(&format!("CLIENT TRACKING {words}")), &|_| None);
    let context = cluster.context();
    let (node, world) = cluster.nodes.get_mut(&1).zip(cluster.worlds.get_mut(&1)).expect("it runs");
    let result = node.set_tracking(SessionId(1), options.expect("the words are valid"), context, world);
    result.err().map_or_else(String::new, |error| error.code.into_owned())
}

#[test]
fn all_that_a_connection_holds_is_counted_until_it_is_released() {
    let mut cluster = small_node();
    let name = "n".repeat(1_000);
    for (taking, releasing) in [
        (vec![format!("WATCH {name} {name}")], "UNWATCH"),
        (vec![format!("SUBSCRIBE {name}")], "UNSUBSCRIBE"),
        (vec![format!("PSUBSCRIBE {name}")], "RESET"),
        (vec![format!("SSUBSCRIBE {name}")], "SUNSUBSCRIBE"),
        (vec![String::from("MULTI"), format!("GET {name}")], "EXEC"),
    ] {
        taking.iter().for_each(|text| assert_eq!(code(&cluster.call(1, 1, text)), ""));
        assert!((1_001..1_500).contains(&held(&cluster)), "{} before {releasing}", held(&cluster));
        cluster.call(1, 1, releasing);
        assert_eq!(held(&cluster), 0, "{releasing}");
    }
}

#[test]
fn one_limit_covers_prefixes_subscriptions_watches_and_the_transaction() {
    let mut cluster = small_node();
    let large = "x".repeat(2 * MIB);
    assert_eq!(track(&mut cluster, &format!("ON BCAST PREFIX {}", "p".repeat(63 * MIB))), "");
    assert_eq!(track(&mut cluster, &format!("ON BCAST PREFIX {large}")), "OOM");
    assert_eq!(code(&cluster.call(1, 1, &format!("SUBSCRIBE {large}"))), "OOM");

    assert_eq!(code(&cluster.call(1, 1, &format!("WATCH {large}"))), "OOM");
    let replies = ["MULTI", "SET k v", "EXEC"].map(|text| cluster.call(1, 1, text));
    assert_eq!(replies[2], Value::NullArray, "the key was not watched");

    let replies =
        ["MULTI", "SET k v", &format!("SET k {large}"), "EXEC"].map(|text| cluster.call(1, 1, text));
    assert_eq!(replies.each_ref().map(code), ["", "", "OOM", "EXECABORT"]);
    assert_eq!(cluster.call(1, 2, "GET k"), Value::Null);

    assert_eq!(code(&cluster.call(1, 2, &format!("SUBSCRIBE {large}"))), "", "each connection has the limit");
    assert_eq!((track(&mut cluster, "OFF").as_str(), held(&cluster)), ("", 0));
    assert_eq!(code(&cluster.call(1, 1, &format!("SUBSCRIBE {large}"))), "");
}

#[test]
fn the_tracking_table_keeps_to_its_share() {
    let mut cluster = small_node();
    let name = "k".repeat(100_000);
    assert_eq!(track(&mut cluster, "ON"), "");
    assert!(cluster.call(1, 1, "CLIENT TRACKING ON").is_ok());
    for number in 0..30 {
        assert_eq!(cluster.call(1, 1, &format!("GET {number}{name}")), Value::Null);
        assert!(cluster.nodes[&1].tracking_bytes() <= MIB);
    }
    assert_eq!(cluster.nodes[&1].figures().tracking.keys, 10);
}

#[test]
fn the_arguments_of_a_script_count_towards_the_memory_of_its_request() {
    let mut cluster = small_node();
    let mut exists = |count: usize| {
        let source = format!("local\ts=('x'):rep(2^20)return(redis.call('exists'{}))", ",s".repeat(count));
        cluster.call(1, 1, &format!("EVAL {source} 0"))
    };
    assert_eq!(exists(3), Value::Integer(0));
    assert_eq!(code(&exists(65)), "OOM");
}
