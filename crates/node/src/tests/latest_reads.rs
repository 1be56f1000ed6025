//! After `SESSION SET LATEST`, a connection reads every acknowledged write of a keyspace with `READS stale`.

use keypact_resp::Value;

use super::cluster::Cluster;
use super::wan::Wan;

const PLAIN: u64 = 2;
const LATEST: u64 = 3;

#[test]
fn a_replica_that_is_behind_answers_no_read() {
    for replication in ["raft", "leader-follower"] {
        let mut cluster = Cluster::current(3, |_| ());
        let create = format!("KEYSPACE CREATE s REPLICATION {replication} READS stale");
        assert_eq!(cluster.call(1, 1, &create), Value::ok());
        cluster.advance(2_000);
        cluster.call(1, 1, "KEYSPACE FAILOVER s TO 1");
        cluster.advance(1_000);
        assert_eq!(cluster.call(3, LATEST, "SESSION SET latest"), Value::ok());
        cluster.wan = Some(Wan::new(|a, b| if a.max(b) == 3 { 80 } else { 2 }));
        for (key, read, expected) in [("s:a", "EXISTS s:a", 1), ("s:b", "DBSIZE", 2)] {
            assert_eq!(cluster.call(1, 1, &format!("SET {key} 1")), Value::ok());
            assert_eq!(cluster.run(3, PLAIN, &format!("EXISTS {key}")), ":0", "{replication}");
            assert_eq!(cluster.call(3, LATEST, read), Value::Integer(expected), "{replication}");
        }
        assert_eq!(cluster.call(3, LATEST, "READONLY"), Value::ok());
        assert_eq!(cluster.call(1, 1, "SET s:c 1"), Value::ok());
        assert_eq!(cluster.run(3, LATEST, "EXISTS s:c"), ":0", "{replication}");
    }
}

#[test]
fn every_node_serves_such_reads_in_every_replication() {
    let mut cluster = Cluster::current(4, |_| ());
    for (name, replication) in [("r", "raft"), ("c", "chain"), ("l", "leader-follower")] {
        let create = format!("KEYSPACE CREATE {name} REPLICATION {replication} READS stale");
        assert_eq!(cluster.call(1, 1, &create), Value::ok());
        for node in 1..=4 {
            assert_eq!(cluster.call(node, LATEST, "SESSION SET LATEST"), Value::ok());
            assert_eq!(cluster.call(node, LATEST, &format!("SET {name}:k {node} PX 500")), Value::ok());
            assert_eq!(cluster.call(node, LATEST, &format!("GET {name}:k")), Value::bulk(node.to_string()));
            cluster.advance(501);
            assert_eq!(cluster.call(node, LATEST, &format!("GET {name}:k")), Value::Null);
        }
    }
}
