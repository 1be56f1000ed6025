//! The epochs of followers: a command of an earlier one never takes effect after a fence.

use keypact_catalog::{CATALOG, Destination};
use keypact_coordination::raft::Raft;
use keypact_data::Command;
use keypact_features::FORMAT;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::deadlines::cluster;
use crate::internal::NodeBug;

const OLD: u64 = 7;
const NEW: u64 = 8;

fn reply(cluster: &mut Cluster, node: u64, session: u64, text: &str) -> String {
    let asked = cluster.ask(node, session, text);
    cluster.until_told(&[asked]).remove(0)
}

/// A node wakes with an earlier run's command, before it has learned of the later run. Returns whether the command had no effect.
fn is_late_command_fenced(policy: &str, command: &str) -> bool {
    let mut cluster = cluster(3, &[&format!("a REPLICATION {policy}")]);
    let live = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
    let frozen = live % 3 + 1;
    assert_eq!(reply(&mut cluster, frozen, OLD, "FOLLOWER FENCE * 1 5"), "+OK");
    assert_eq!(reply(&mut cluster, frozen, OLD, "FOLLOWER ATTACH *"), ":1");
    assert_eq!(reply(&mut cluster, frozen, OLD, "SET a:k first"), "+OK");
    cluster.advance(500);
    cluster.paused.insert(frozen);
    assert_eq!(reply(&mut cluster, live, NEW, "FOLLOWER FENCE 0 2 6"), "+OK");
    assert_eq!(reply(&mut cluster, live, NEW, "FOLLOWER ATTACH 0"), ":2");
    assert_eq!(reply(&mut cluster, live, NEW, "SET a:k new"), "+OK");
    cluster.advance(100);

    cluster.paused.clear();
    let late = cluster.ask(frozen, OLD, command);
    cluster.until_told(&[late]);
    cluster.advance(3_000);
    reply(&mut cluster, live, NEW, "GET a:k") == "new"
}

#[test]
fn a_frozen_node_cannot_write_for_an_earlier_epoch() {
    let policies = ["raft", "chain", "leader-follower", "leader-follower ACKS 0", "gossip"];
    let commands = ["MSET a:k old other old", "FLUSHDB", "SWAPDB 0 1", "ONCE token SET a:k old"];
    let cases = policies.map(|policy| (policy, "SET a:k old")).into_iter();
    for (policy, command) in cases.chain(commands.map(|command| ("raft", command))) {
        assert!(is_late_command_fenced(policy, command), "{policy}: {command}");
    }
    for policy in ["raft", "gossip"] {
        let run = || is_late_command_fenced(policy, "SET a:k old");
        assert!(!NodeBug::FencedConnectionWrites.planted_in(run), "{policy}");
    }
}

#[test]
fn a_frozen_node_cannot_load_keys_for_an_earlier_restore() {
    for policy in ["raft", "gossip"] {
        let mut cluster = cluster(3, &[&format!("a REPLICATION {policy}")]);
        let live = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
        let frozen = live % 3 + 1;
        assert_eq!(reply(&mut cluster, live, 1, "SET a:k old"), "+OK");
        cluster.call(live, 1, &format!("BACKUP BEGIN {FORMAT}"));
        let mut stream = Vec::new();
        while let Value::Array(page) = cluster.call(live, 1, "BACKUP READ") {
            stream.extend_from_slice(page[1].as_bytes().expect("a page has bytes"));
        }
        assert!(stream.windows(3).any(|bytes| bytes == b"old"));
        let restore = format!("BACKUP RESTORE {FORMAT} KEYSPACE a REPLACE");
        assert_eq!(reply(&mut cluster, frozen, OLD, &restore), "+OK");
        cluster.paused.insert(frozen);
        for text in [restore.as_str(), "BACKUP FINISH", "SET a:k new"] {
            assert_eq!(reply(&mut cluster, live, NEW, text), "+OK", "{policy}: {text}");
        }
        cluster.advance(100);

        cluster.paused.clear();
        let load = Command::from_parts(&[&b"BACKUP"[..], b"LOAD", &stream]).unwrap();
        let late = cluster.ask_together(frozen, OLD, vec![load]);
        cluster.until_told(&late);
        assert_eq!(cluster.answer(late[0]), Some(&Value::error("ERR", "another restore has taken over")));
        cluster.advance(3_000);
        assert_eq!(reply(&mut cluster, live, NEW, "GET a:k"), "new", "{policy}");
    }
}

/// Stops the only replica of keyspace `a`, and fences run 1 with run 2. Returns a live node and the stopped one.
fn fence_without_a_partition() -> (Cluster, u64, u64) {
    let mut cluster = cluster(3, &["a REPLICAS 1 PARTITIONS 1"]);
    let group = cluster.nodes[&1].shared.catalog.resolve(0, b"a:k").expect("the keyspace exists");
    let down = cluster.nodes[&1].shared.catalog.group(group).expect("it exists").replicas[0].node.0;
    let live = down % 3 + 1;
    assert_eq!(reply(&mut cluster, down, OLD, "FOLLOWER FENCE * 1 5"), "+OK");
    assert_eq!(reply(&mut cluster, down, OLD, "FOLLOWER ATTACH *"), ":1");
    assert_eq!(reply(&mut cluster, down, OLD, "SET a:k first"), "+OK");
    cluster.paused.insert(down);
    cluster.advance(5_000);
    let Value::Integer(epoch) = cluster.call(live, NEW, "FOLLOWER FENCE * 2 6") else {
        panic!("the fence names its epoch");
    };
    assert_eq!(cluster.nodes[&live].shared.catalog.followers().epoch(Destination::All), epoch.unsigned_abs());
    assert_eq!(reply(&mut cluster, live, NEW, "FOLLOWER ATTACH *"), ":2");
    (cluster, live, down)
}

#[test]
fn a_fence_leaves_an_unavailable_partition_for_later() {
    let (mut cluster, live, down) = fence_without_a_partition();
    assert_eq!(reply(&mut cluster, live, NEW, "SET other new"), "+OK");
    cluster.paused.clear();
    let write = cluster.ask(live, NEW, "SET a:k new");
    assert_eq!(cluster.until_told(&[write]), ["+OK"]);
    assert_eq!(cluster.nodes[&live].shared.catalog.followers().late_fences().count(), 0);
    assert_eq!(reply(&mut cluster, down, OLD, "SET a:k old"), "-TRYAGAIN");
    assert_eq!(reply(&mut cluster, live, NEW, "GET a:k"), "new");
    assert_eq!(reply(&mut cluster, live, 1, "FOLLOWER FENCE *"), "+OK");
}

#[test]
fn only_a_tool_waits_for_the_late_fence_of_a_partition() {
    let (mut cluster, live, down) = fence_without_a_partition();
    let other_tool = NEW + 1;
    assert_eq!(reply(&mut cluster, live, other_tool, "FOLLOWER ATTACH *"), ":2");
    // The catalog can commit nothing, so the partition stays listed although it has returned.
    let set_disks = |cluster: &mut Cluster, hang: bool| {
        let others = cluster.worlds.iter_mut().filter(|(node, _)| **node != down);
        others.for_each(|(_, world)| world.disk_hangs = hang);
    };
    set_disks(&mut cluster, true);
    cluster.paused.clear();
    assert_eq!(reply(&mut cluster, live, 1, "SET a:k application"), "+OK");
    let writes = [(NEW, "SET a:k tool"), (other_tool, "MSET a:k tool other tool")];
    let asked = writes.map(|(session, text)| cluster.ask(live, session, text));
    cluster.advance(300);
    assert_eq!(asked.map(|asked| cluster.answer(asked).cloned()), [None, None]);
    assert_eq!(reply(&mut cluster, live, 1, "GET a:k"), "application");
    set_disks(&mut cluster, false);
    assert_eq!(cluster.until_told(&asked), ["+OK", "+OK"]);
}

#[test]
fn a_fence_concerns_only_attached_connections_of_its_databases() {
    let mut cluster = Cluster::current(1, |_| ());
    for (session, text, expected) in [
        (OLD, "FOLLOWER ATTACH 0", ":0"),
        (NEW, "FOLLOWER FENCE 1", "+OK"),
        (OLD, "SET k v", "+OK"),
        (NEW, "FOLLOWER FENCE *", "+OK"),
        (OLD, "SET k v", "-TRYAGAIN"),
        (OLD, "FOLLOWER ATTACH 0", "-TRYAGAIN"),
        (OLD, "FUNCTION FLUSH", "-TRYAGAIN"),
        (NEW, "SET k v", "+OK"),
        (OLD, "RESET", "+RESET"),
        (OLD, "SET k v", "+OK"),
    ] {
        assert_eq!(reply(&mut cluster, 1, session, text), expected, "{text}");
    }
}

#[test]
fn only_the_next_run_takes_over_also_after_a_restart() {
    let mut cluster = Cluster::current(1, |_| ());
    for arguments in ["3 1 5", "3 1 5", "* 2 6", "3", "3 2 6"] {
        assert_eq!(cluster.call(1, 1, &format!("FOLLOWER FENCE {arguments}")), Value::ok(), "{arguments}");
    }
    cluster.crash(1, true);
    cluster.start(1);
    cluster.until_ready();
    for arguments in ["3 1 5", "3 2 7", "3 4 7", "16", "x", "3 3", "3 0 1", "3 3 1 1"] {
        assert_eq!(reply(&mut cluster, 1, 1, &format!("FOLLOWER FENCE {arguments}")), "-ERR", "{arguments}");
    }
    assert_eq!(reply(&mut cluster, 1, 1, "FOLLOWER ATTACH 9"), ":2");
}

#[test]
fn epochs_need_cluster_version_5() {
    let mut cluster = Cluster::at_version(3, 4);
    for text in ["FOLLOWER ATTACH 0", "FOLLOWER FENCE 0"] {
        assert_eq!(reply(&mut cluster, 1, 1, text), "-UNSUPPORTED", "{text}");
    }
}
