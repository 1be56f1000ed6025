//! Reads of unused databases, and scans within one keyspace.

use std::collections::BTreeSet;

use keypact_catalog::CATALOG;
use keypact_resp::Value;

use super::{Cluster, cluster_in, isolate, succeed};

#[test]
fn an_unused_database_is_read_locally_until_it_may_have_keys() {
    let writes = [["SELECT 5", "SET k v"], ["SELECT 0", "SWAPDB 0 5"]];
    for (write, cuts_leader) in writes.into_iter().flat_map(|write| [(write, false), (write, true)]) {
        let mut cluster = cluster_in(&["us", "eu", "ap"]);
        let leader = cluster.nodes[&1].raft(CATALOG).and_then(|raft| raft.leader()).expect("it is ready").0;
        let reader = if cuts_leader { leader } else { leader % 3 + 1 };
        let writer = (leader + 1) % 3 + 1;
        succeed(&mut cluster, reader, &["SET k v", "SELECT 5"]);
        isolate(&mut cluster, &[reader]);
        for other in (1..=3).filter(|other| *other != reader) {
            cluster.input(other, crate::NodeInput::Unreachable(keypact_protocol::NodeId(reader)));
        }
        cluster.advance(700);
        assert_eq!(["EXISTS k", "DBSIZE"].map(|text| cluster.run(reader, 1, text)), [":0", ":0"]);
        succeed(&mut cluster, writer, &write);
        let asked = cluster.ask(reader, 1, "EXISTS k");
        cluster.advance(10);
        assert_eq!(cluster.told(asked), "nothing", "{write:?}");
        isolate(&mut cluster, &[]);
        assert_eq!(cluster.until_told(&[asked]), [":1"], "{write:?}");
    }
}

/// Adds one page to `keys`, and returns the next cursor.
fn scan(cluster: &mut Cluster, cursor: &str, options: &str, keys: &mut BTreeSet<String>) -> String {
    let reply = cluster.call(1, 1, &format!("SCAN {cursor} {options}"));
    let Value::Array(parts) = &reply else { panic!("{options}: {reply:?}") };
    let [cursor, Value::Array(page)] = &parts[..] else { panic!("{options}: {reply:?}") };
    let text = |value: &Value| String::from_utf8_lossy(value.as_bytes().expect("a string")).into_owned();
    keys.extend(page.iter().map(text));
    text(cursor)
}

fn count(cluster: &mut Cluster, options: &str, after_first_page: &dyn Fn(&mut Cluster)) -> usize {
    let mut keys = BTreeSet::new();
    let mut cursor = scan(cluster, "0", options, &mut keys);
    after_first_page(cluster);
    while cursor != "0" {
        cursor = scan(cluster, &cursor, options, &mut keys);
    }
    keys.len()
}

#[test]
fn a_scan_asks_only_the_keyspaces_that_its_pattern_can_match() {
    let mut cluster = cluster_in(&["us", "eu", "ap"]);
    succeed(
        &mut cluster,
        1,
        &[
            "KEYSPACE CREATE g REPLICATION gossip PARTITIONS 2",
            "KEYSPACE CREATE go",
            "SET g:1 v",
            "SET g:2 v",
            "SET go:1 v",
            "SET gone:1 v",
            "SET g v",
        ],
    );
    let check = |cluster: &mut Cluster, rows: &[(&str, usize)]| {
        for (pattern, expected) in rows {
            let asked = cluster.ask(1, 1, &format!("KEYS {pattern}"));
            cluster.until_told(&[asked]);
            assert_eq!(cluster.keys_told(asked), Some(*expected), "{pattern}");
            assert_eq!(
                count(cluster, &format!("MATCH x* COUNT 100 match {pattern}"), &|_| ()),
                *expected,
                "{pattern}"
            );
        }
    };
    check(
        &mut cluster,
        &[("*", 5), ("g*", 5), ("g", 1), ("go*", 2), ("g?1", 1), ("g[:o]*", 4), ("gone:*", 1), ("\\go:*", 1)],
    );
    cluster.advance(2_000);
    isolate(&mut cluster, &[1]);
    cluster.crash(1, false);
    cluster.start(1);
    check(&mut cluster, &[("g:*", 2), ("g:1", 1), ("g\\:[12]", 2)]);
}

#[test]
fn a_scan_follows_its_keys_into_another_keyspace() {
    let mut cluster = Cluster::current(3, |_| ());
    let pairs: Vec<String> = (0..200).map(|number| format!("a:{number} v")).collect();
    succeed(&mut cluster, 1, &["KEYSPACE CREATE other", &format!("MSET {}", pairs.join(" "))]);
    for change in ["KEYSPACE CREATE a PARTITIONS 2 ADOPT", "KEYSPACE DROP a KEEP"] {
        let relocate = |cluster: &mut Cluster| {
            let reply = cluster.call(1, 1, change);
            assert!(!matches!(reply, Value::Error(_)), "{change}: {reply:?}");
            cluster.until(|cluster| cluster.nodes[&1].catalog().topology().relocations().is_empty());
        };
        assert_eq!(count(&mut cluster, "MATCH a:* COUNT 20", &relocate), 200, "{change}");
    }
}
