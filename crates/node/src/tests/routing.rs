//! Routing between keyspaces, databases and partitions.

use std::collections::BTreeSet;

use keypact_catalog::DEFAULT;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::errors::has_code;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::Cluster;
use crate::Event;

fn cluster_with(nodes: u64, keyspaces: &[&str]) -> Cluster {
    let mut cluster = Cluster::current(nodes, |_| ());
    for keyspace in keyspaces {
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE {keyspace}")), Value::ok());
    }
    cluster
}

fn text(value: &Value) -> String {
    match value {
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(" "),
        value => value
            .as_bytes()
            .map_or_else(|| format!("{value:?}"), |bytes| String::from_utf8_lossy(bytes).into_owned()),
    }
}

#[test]
fn nodes_without_a_replica_serve_keys_across_a_failover() {
    let mut cluster = cluster_with(5, &["a REPLICAS 3"]);
    for id in 1..=5 {
        assert_eq!(cluster.call(id, 1, "INCR a:n"), Value::Integer(id.cast_signed()));
    }
    let group = cluster.nodes[&1].catalog().resolve(0, b"a:n").expect("it exists");
    let leader = cluster.nodes.values().find_map(|node| node.raft(group)?.leader()).expect("it has a leader");
    let outsider =
        cluster.nodes.values().find(|node| node.raft(group).is_none()).expect("two have none").id().0;
    cluster.crash(leader.0, true);
    assert_eq!(cluster.call(outsider, 1, "INCR a:n"), Value::Integer(6));
    assert_eq!(cluster.call(outsider, 1, "WAIT 2 300"), Value::Integer(1));
}

#[test]
fn a_pipeline_keeps_its_order_while_its_prefix_becomes_a_keyspace() {
    for is_forwarded in [false, true] {
        let mut cluster = cluster_with(3, &[]);
        cluster.advance(5_000);
        let (leader, follower) = cluster.pair();
        // The prefix is fenced before the catalog routes it to the new keyspace.
        let fence = keypact_data::entry::fence(b"a:", 0);
        cluster.input(leader, Event::Command { session: SessionId(8), seq: 0, command: fence });
        cluster.advance(20);
        let origin = if is_forwarded { follower } else { leader };
        let commands = (0..10).flat_map(|_| ["INCR a:n", "GET a:n"]);
        let asked: Vec<_> = commands.map(|command| cluster.ask(origin, 1, command)).collect();
        cluster.advance(200);
        assert!(asked.iter().all(|asked| cluster.told(*asked) == "nothing"));
        assert!(cluster.call(1, 9, "KEYSPACE CREATE a").is_ok());
        let expected: Vec<String> = (1..=10).flat_map(|n| [format!(":{n}"), n.to_string()]).collect();
        assert_eq!(cluster.until_told(&asked), expected);
        assert!(cluster.nodes[&1].partition().is_empty());
    }
}

#[test]
fn fan_out_covers_the_selected_database() {
    let mut cluster = cluster_with(3, &["a PARTITIONS 4 REPLICAS 1"]);
    assert!(cluster.call(2, 2, "SELECT 5").is_ok());
    assert_eq!(cluster.call(2, 2, "DBSIZE"), Value::Integer(0));
    assert_eq!(cluster.call(2, 2, "GET a:0"), Value::Null);
    assert_eq!(cluster.nodes[&2].catalog().keyspaces().len(), 2, "reads create no database");
    assert_eq!(cluster.call(2, 2, "SET a:0 other"), Value::ok());
    (0..20).for_each(|key| _ = cluster.ask(1, 1, &format!("SET a:{key} v")));
    assert_eq!(cluster.call(1, 1, "DBSIZE"), Value::Integer(20), "it waits for the pipeline before it");
    assert!(matches!(cluster.call(3, 1, "KEYS a:1*"), Value::Bulks(keys) if keys.len() == 11));
    assert!(text(&cluster.call(3, 1, "RANDOMKEY")).starts_with("a:"));
    assert!(cluster.call(3, 1, "FLUSHDB").is_ok());
    assert_eq!(
        (cluster.call(1, 1, "GET a:0"), cluster.call(2, 2, "GET a:0")),
        (Value::Null, Value::bulk("other"))
    );
    assert!(cluster.call(3, 1, "FLUSHALL").is_ok());
    assert_eq!(cluster.call(2, 2, "GET a:0"), Value::Null);
}

#[test]
fn a_scan_misses_no_key_while_keyspaces_are_dropped_and_split() {
    let mut cluster = cluster_with(3, &["a PARTITIONS 2", "r PARTITIONING range"]);
    let keys: BTreeSet<String> = (10..70).map(|key| format!("r:{key}")).collect();
    keys.iter().for_each(|key| _ = cluster.ask(1, 1, &format!("SET {key} v")));
    assert_eq!(cluster.call(1, 1, "DBSIZE"), Value::Integer(60));
    let mut cursor = String::from("0");
    let mut found = BTreeSet::new();
    let mut changes = Vec::new();
    for round in 0.. {
        let reply = text(&cluster.call(round % 3 + 1, 1, &format!("SCAN {cursor} COUNT 2")));
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().filter(|cursor| cursor.parse::<u64>().is_ok()).expect(&reply);
        found.extend(words);
        match round {
            _ if cursor == "0" => break,
            2 => changes
                .extend(["KEYSPACE DROP a", "KEYSPACE SPLIT r r:40"].map(|change| cluster.ask(1, 9, change))),
            _ => cluster.advance(100),
        }
    }
    assert_eq!(changes.iter().map(|change| cluster.told(*change)).collect::<Vec<_>>(), ["+OK"; 2]);
    assert_eq!(found, keys);
    assert_eq!(text(&cluster.call(2, 1, "KEYRANGE r (r:37 + COUNT 4")), "r:38 r:39 r:40 r:41");
    assert_eq!(text(&cluster.call(2, 1, "KEYRANGE r [r:39 [r:40 REV")), "r:40 r:39");
}

#[test]
fn commands_span_partitions_only_where_the_contract_allows() {
    let mut cluster = cluster_with(3, &["a PARTITIONS 8", "g REPLICATION gossip PARTITIONS 8"]);
    assert!(has_code(&cluster.call(2, 1, "MSET g:1 v g:2 v g:3 v"), "UNSUPPORTED"));
    assert!(has_code(&cluster.call(2, 1, "BLPOP a:1 k 0"), "CROSSSLOT"));
    assert!(cluster.call(2, 1, "MSET a:1 1 a:2 2 a:3 3").is_ok());
    assert!(cluster.call(2, 1, "RENAME a:2 k").is_ok());
    assert_eq!(text(&cluster.call(2, 1, "MGET a:1 a:2 k")), "1 Null 2");
    assert!(cluster.call(2, 1, "MSET a:{t}1 v a:{t}2 v").is_ok());
    (1..4).for_each(|key| _ = cluster.ask(2, 1, &format!("SET g:{key} {key}")));
    assert_eq!(text(&cluster.call(2, 1, "MGET g:3 g:0 g:1 a:{t}1 g:3")), "3 Null 1 v 3");
    assert_eq!(cluster.call(2, 1, "DEL g:0 g:1 g:2 g:3"), Value::Integer(3));
}

#[test]
fn a_session_token_carries_a_write_to_a_lagging_follower() {
    let mut cluster = cluster_with(3, &[]);
    cluster.advance(5_000);
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(move |_, to, frame| {
        to == follower && matches!(frame.0, Frame::Message(PeerMessage::Group { group: DEFAULT, .. }))
    });
    assert!(cluster.call(leader, 1, "SET k v").is_ok() && cluster.call(follower, 2, "READONLY").is_ok());
    assert_eq!(cluster.call(follower, 2, "GET k"), Value::Null);
    let token = text(&cluster.call(leader, 1, "SESSION GET"));
    assert!(has_code(&cluster.call(follower, 2, "SESSION SET s1-2.x"), "ERR"));
    assert!(cluster.call(follower, 2, &format!("SESSION SET {token}")).is_ok());
    assert_eq!(cluster.call(follower, 2, "GET k"), Value::bulk("v"));
    assert_eq!(cluster.call(follower, 2, "WAIT 2 100"), Value::Integer(1));
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.call(leader, 1, "WAIT 2 0"), Value::Integer(2));
}

#[test]
fn local_scans_count_each_key_on_one_node() {
    let mut cluster = Cluster::current(3, |options| {
        options.local_scans = true;
        options.default_policy = "PARTITIONS 3 REPLICAS 1".parse().ok();
    });
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 3 REPLICAS 1").is_ok());
    for key in (0..10).flat_map(|n| [format!("{n}"), format!("a:{n}")]) {
        assert!(cluster.call(1, 1, &format!("SET {key} v")).is_ok());
    }
    let counts = [1, 2, 3].map(|id| cluster.ask(id, 1, "DBSIZE"));
    let counts: Vec<u64> =
        cluster.until_told(&counts).iter().map(|count| count[1..].parse().expect("a count")).collect();
    assert!(counts.iter().sum::<u64>() == 20 && !counts.contains(&0), "{counts:?}");
}

/// No time passes between the arrivals, and with a skew each node's clock is behind that of the one before.
#[test]
fn waiters_are_served_in_arrival_order_whatever_their_clocks_say() {
    for skew_ms in [0, 20] {
        let mut cluster = cluster_with(3, &[]);
        cluster.skews_ms.extend([(2, skew_ms), (3, 2 * skew_ms)]);
        cluster.call(1, 1, "DEL q");
        let waiters = [3, 2, 1].map(|id| {
            let asked = cluster.ask(id, 2, "BLPOP q 0");
            cluster.settle();
            asked
        });
        cluster.advance(1_500);
        cluster.call(1, 1, "RPUSH q a b c");
        assert_eq!(cluster.until_told(&waiters), ["a", "b", "c"], "skew {skew_ms} ms");
    }
}

#[test]
fn waiters_keep_their_order_when_elements_arrive_right_after_a_failover() {
    let mut cluster = cluster_with(3, &[]);
    cluster.call(1, 1, "DEL q");
    let (leader, _) = cluster.pair();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let waiters = [0, 1, 2, 3].map(|turn| {
        let asked = cluster.ask(followers[turn % 2], 2 + turn as u64, "BLPOP q 0");
        cluster.advance(30);
        asked
    });
    cluster.crash(leader, true);
    assert_eq!(cluster.call(followers[0], 1, "RPUSH q a b c d"), Value::Integer(4));
    assert_eq!(cluster.until_told(&waiters), ["a", "b", "c", "d"]);
}

/// All block in one millisecond, so their nodes' clocks cannot tell the new leader who came first.
#[test]
fn waiters_keep_their_arrival_order_in_a_failover_whatever_their_clocks_say() {
    for (skew_ms, first) in [(0, 0), (0, 1), (20, 0), (20, 1)] {
        let mut cluster = cluster_with(3, &[]);
        cluster.skews_ms.extend([(2, skew_ms), (3, 2 * skew_ms)]);
        cluster.call(1, 1, "DEL q");
        let (leader, _) = cluster.pair();
        let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        let waiters = [0, 1, 2, 3].map(|turn| {
            let asked = cluster.ask(followers[(first + turn) % 2], 2 + turn as u64, "BLPOP q 0");
            cluster.settle();
            asked
        });
        cluster.crash(leader, true);
        assert_eq!(cluster.call(followers[0], 1, "RPUSH q a b c d"), Value::Integer(4));
        assert_eq!(cluster.until_told(&waiters), ["a", "b", "c", "d"], "skew {skew_ms} ms, first {first}");
    }
}

#[test]
fn a_cache_keeps_the_keys_that_are_read_under_every_replication() {
    for replication in ["raft", "chain", "leader-follower"] {
        let mut cluster =
            cluster_with(3, &[&format!("c REPLICATION {replication} MAXMEMORY 100kb EVICTION lru")]);
        let set = |cluster: &mut Cluster, key: u64| {
            assert!(cluster.call(1, 1, &format!("SET c:{key} {key:01000}")).is_ok())
        };
        (0..3).for_each(|key| set(&mut cluster, key));
        for round in 1..=15 {
            (0..15).for_each(|key| set(&mut cluster, 100 * round + key));
            cluster.advance(1_000);
            for node in 1..=3 {
                assert!(
                    !cluster.call(node, 1, &format!("GET c:{}", node - 1)).is_null(),
                    "{replication}, round {round}"
                );
            }
        }
        assert!(matches!(cluster.call(1, 1, "DBSIZE"), Value::Integer(50..100)), "{replication}");
    }
}

#[test]
fn waiters_at_nodes_without_a_replica_keep_their_order_in_a_failover() {
    let mut cluster = Cluster::current(5, |options| options.default_policy = "REPLICAS 3".parse().ok());
    cluster.call(1, 1, "DEL q");
    let group = cluster.nodes[&1].catalog().resolve(0, b"q").expect("a partition");
    let leads =
        |id: &u64| cluster.nodes[id].raft(group).is_some_and(|raft| raft.leader() == Some(NodeId(*id)));
    let leader = (1..=5).find(leads).expect("a leader");
    let mut others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    others.sort_by_key(|id| cluster.nodes[id].raft(group).is_none());
    assert!(cluster.nodes[&others[2]].raft(group).is_none());
    let waiters = [0, 2, 1, 3].map(|turn| {
        let asked = cluster.ask(others[turn], 2, "BLPOP q 0");
        cluster.advance(30);
        asked
    });
    cluster.crash(leader, true);
    assert_eq!(cluster.call(others[0], 1, "RPUSH q a b c d"), Value::Integer(4));
    assert_eq!(cluster.until_told(&waiters), ["a", "b", "c", "d"]);
}
