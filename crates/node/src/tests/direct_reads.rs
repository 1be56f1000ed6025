//! The short path of reads: what it answers, and what it leaves to the router.

use keypact_catalog::DEFAULT;
use keypact_protocol::Context;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_support::units::MS;

use super::cluster::{Cluster, command};
use crate::internal::NodeBug;

/// A cluster with a few keys, and the node that leads their group. A read has just renewed the time for direct ones.
fn with_keys() -> (Cluster, u64) {
    let mut cluster = Cluster::current(3, |_| ());
    let long = format!("SET long {}", "v".repeat(2_000));
    for text in ["SET a 1", &long, "HSET hash field 2", "SET brief 3 PX 5000"] {
        assert!(!matches!(cluster.call(1, 1, text), Value::Error(_)), "{text}");
    }
    let leads = |node: &u64| cluster.nodes[node].plane.groups.get(DEFAULT).is_some_and(|it| it.core.leads());
    let leader = (1..=3).find(leads).expect("a write has succeeded");
    assert_eq!(cluster.call(leader, 1, "GET a"), Value::bulk("1"));
    (cluster, leader)
}

fn read_at(cluster: &mut Cluster, node: u64, session: u64, text: &str, context: Context) -> Option<Value> {
    let node = cluster.nodes.get_mut(&node).expect("the node runs");
    node.read_now(SessionId(session), &mut command(text), context).map(|reply| reply.into_value())
}

fn read(cluster: &mut Cluster, node: u64, session: u64, text: &str) -> Option<Value> {
    read_at(cluster, node, session, text, cluster.context())
}

#[test]
fn a_direct_read_has_the_reply_and_the_counts_of_a_routed_one() {
    let (mut cluster, leader) = with_keys();
    let counts = |cluster: &Cluster| {
        let node = &cluster.nodes[&leader];
        let statistics = node.plane.groups.get(DEFAULT).unwrap().core.statistics().unwrap();
        [node.counters().reads_answered, statistics.hits, statistics.misses]
    };
    for text in ["GET a", "GET long", "GET missing", "GET hash", "HGET hash field", "EXISTS a", "PTTL brief"]
    {
        let before = counts(&cluster);
        let direct = read(&mut cluster, leader, 1, text);
        let between = counts(&cluster);
        assert_eq!(direct, Some(cluster.call(leader, 1, text)), "{text}");
        let after = counts(&cluster);
        assert!((0..3).all(|at| between[at] - before[at] == after[at] - between[at]), "{text}");
    }
    for text in ["SET a 2", "MGET a long", "DBSIZE", "KEYS *", "SORT_RO a", "BLPOP list 1", "PING"] {
        assert_eq!(read(&mut cluster, leader, 1, text), None, "{text}");
    }
    assert_eq!(read(&mut cluster, leader % 3 + 1, 1, "GET a"), None, "a follower forwards it");
}

#[test]
fn a_direct_read_never_passes_a_command_of_its_connection() {
    let reply_behind_write = || {
        let (mut cluster, leader) = with_keys();
        assert_eq!(read(&mut cluster, leader, 1, "GET a"), Some(Value::bulk("1")));
        cluster.ask(leader, 1, "SET a 2");
        assert_eq!(read(&mut cluster, leader, 2, "GET a"), Some(Value::bulk("1")));
        read(&mut cluster, leader, 1, "GET a")
    };
    assert_eq!(reply_behind_write(), None);
    assert_eq!(NodeBug::DirectReadPassesWrite.planted_in(reply_behind_write), Some(Value::bulk("1")));
}

#[test]
fn the_state_of_a_connection_decides_only_its_own_reads() {
    let (mut cluster, leader) = with_keys();
    for (session, text) in [(2, "MULTI"), (3, "READONLY"), (4, "SELECT 1")] {
        assert_eq!(cluster.call(leader, session, text), Value::ok());
        assert_eq!(read(&mut cluster, leader, 1, "GET a"), Some(Value::bulk("1")), "{text}");
        assert_eq!(read(&mut cluster, leader, session, "GET a"), None, "{text}");
    }
}

#[test]
fn a_run_ends_when_a_clock_advances() {
    let (mut cluster, leader) = with_keys();
    let now = cluster.context();
    assert_eq!(read(&mut cluster, leader, 1, "GET a"), Some(Value::bulk("1")));
    let without_lease = Context { now_ns: now.now_ns + 60_000 * MS, ..now };
    assert_eq!(read_at(&mut cluster, leader, 1, "GET a", without_lease), None);

    assert_eq!(cluster.call(leader, 1, "SET brief 3 PX 10"), Value::ok());
    let now = cluster.context();
    assert_eq!(read(&mut cluster, leader, 1, "GET brief"), Some(Value::bulk("3")));
    let expired = Context { wall_ms: now.wall_ms + 15, ..now };
    assert_eq!(
        read_at(&mut cluster, leader, 1, "GET a", expired),
        None,
        "the step must first be charged to the lease"
    );
    cluster.nodes.get_mut(&leader).unwrap().observe_clocks(expired);
    assert_eq!(read_at(&mut cluster, leader, 1, "GET brief", expired), None, "it needs a tick");
    assert_eq!(read_at(&mut cluster, leader, 1, "GET a", expired), Some(Value::bulk("1")));
}
