//! Transactions across partitions whose work runs in jobs, or waits for them.

use keypact_resp::Value;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::{Asked, Cluster, encoded};
use super::deadlines::cluster;

const MINUTE_MS: u64 = 60_000;
/// Longer than every timeout.
const STEP_MS: u64 = 11_000;

/// Node 1 leads `a`, node 2 leads `b`, and the coordinator exists.
fn two_keyspaces() -> Cluster {
    let mut cluster = cluster(3, &["a", "b"]);
    for (name, node) in [("a", 1), ("b", 2)] {
        if cluster.key_leader(&format!("{name}:k")) != node {
            assert_eq!(cluster.call(1, 1, &format!("KEYSPACE FAILOVER {name} TO {node}")), Value::ok());
        }
    }
    for text in ["MSET a:k 0 b:k 0", "SADD a:s 1 2", "SADD b:s 2 3"] {
        assert!(!matches!(cluster.call(3, 1, text), Value::Error(_)), "{text}");
    }
    cluster.advance(1_000);
    cluster
}

/// Runs the jobs that are held now at every node, and holds those that follow.
fn run_held_jobs(cluster: &mut Cluster) {
    let held: Vec<_> = cluster.nodes.keys().map(|id| (*id, cluster.held_jobs(*id))).collect();
    for (id, count) in held {
        (0..count).for_each(|_| cluster.run_job(id, 0));
    }
}

/// Lets every job take `STEP_MS`, until the command is answered.
fn run_slowly(cluster: &mut Cluster, asked: Asked) -> String {
    for _ in 0..30 {
        cluster.advance(STEP_MS);
        if cluster.told(asked) != "nothing" {
            break;
        }
        run_held_jobs(cluster);
    }
    cluster.told(asked)
}

#[test]
fn every_step_of_a_transaction_may_outlast_the_timeouts() {
    let mut cluster = two_keyspaces();
    let retries = cluster.nodes[&3].transaction_stats().retries;
    cluster.hold_all_jobs();
    let asked = cluster.ask(3, 2, "SUNIONSTORE b:union a:s b:s");
    let behind = cluster.ask(3, 2, "SCARD b:union");
    cluster.advance(100);
    let locked_out = [1, 2, 3].map(|node| cluster.ask(node, 3, &format!("SADD a:s x{node}")));
    assert_eq!(run_slowly(&mut cluster, asked), ":3");
    cluster.release_all_jobs();
    assert_eq!(cluster.until_told(&[behind]), [":3"]);
    assert_eq!(cluster.until_told(&locked_out), [":1"; 3]);
    assert_eq!(cluster.nodes[&3].transaction_stats().retries, retries);
}

#[test]
fn a_transaction_waits_for_a_long_command_without_starting_over() {
    let mut cluster = two_keyspaces();
    let retries = cluster.nodes[&3].transaction_stats().retries;
    cluster.hold_jobs(2);
    cluster.ask(2, 1, "SET b:other 1");
    cluster.settle();
    let asked = cluster.ask(3, 2, "MSET a:k 1 b:k 1");
    cluster.advance(100);
    let second = cluster.ask(1, 2, "RENAME a:k other");
    cluster.assert_unanswered_after(MINUTE_MS, &[asked, second]);
    cluster.release_jobs(2);
    assert_eq!(cluster.until_told(&[asked, second]), ["+OK", "+OK"]);
    assert_eq!(cluster.call(3, 2, "GET other"), Value::bulk("1"));
    assert_eq!(cluster.nodes[&3].transaction_stats().retries, retries);
}

#[test]
fn a_transaction_is_not_starved_by_jobs_that_follow_each_other() {
    let mut cluster = two_keyspaces();
    cluster.hold_jobs(2);
    cluster.ask(2, 9, "INCR b:other");
    cluster.settle();
    let asked = cluster.ask(3, 2, "MSET a:k 1 b:k 1");
    for session in 10..40 {
        cluster.ask(2, session, "INCR b:other");
        cluster.advance(100);
        cluster.run_job(2, 0);
    }
    assert_eq!(cluster.told(asked), "+OK");
}

#[test]
fn locks_expire_when_a_working_driver_is_cut_off() {
    let mut cluster = two_keyspaces();
    cluster.hold_jobs(3);
    cluster.ask(3, 2, "SUNIONSTORE b:union a:s b:s");
    cluster.advance(100);
    let locked_out = cluster.ask(1, 2, "SADD a:s x");
    cluster.assert_unanswered_after(STEP_MS, &[locked_out]);
    cluster.loses = Box::new(|from, to, _| from == 3 || to == 3);
    cluster.advance(1_200);
    assert_eq!(cluster.told(locked_out), ":1");
}

#[test]
fn a_prepared_transaction_is_listed_while_its_partition_is_lent() {
    let mut cluster = two_keyspaces();
    cluster.hold_jobs(2);
    cluster.ask(3, 2, "MSET a:k 1 b:k 1");
    cluster.settle();
    while cluster.nodes[&2].transaction_stats().in_doubt == 0 {
        cluster.run_job(2, 0);
    }
    cluster.advance(500);
    assert!(cluster.nodes[&2].replicas().is_lent(cluster.group_of("b:k")));
    assert_eq!(cluster.nodes[&2].transaction_stats().in_doubt, 1);
}

/// With this limit an entry holds 68 KiB, and writes are staged in parts of 256 bytes.
fn small_entries() -> Cluster {
    let mut cluster = Cluster::current(3, |options| options.config.value_limit_bytes = 4 << 10);
    for text in ["KEYSPACE CREATE a", "KEYSPACE CREATE b", "MSET a:k 0 b:k 0"] {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
    for member in 0..24 {
        assert_eq!(cluster.call(1, 1, &format!("SADD a:s {member:04000}")), Value::Integer(1));
    }
    cluster
}

#[test]
fn a_value_larger_than_an_entry_moves_between_partitions() {
    let mut cluster = small_entries();
    assert_eq!(cluster.call(2, 2, "RENAME a:s b:s"), Value::ok());
    for id in 1..=3 {
        cluster.crash(id, true);
        cluster.start(id);
    }
    cluster.until_ready();
    assert_eq!(["SCARD a:s", "SCARD b:s"].map(|text| cluster.call(3, 2, text)), [0, 24].map(Value::Integer));
}

#[test]
fn a_leader_that_dies_while_staging_leaves_no_parts_behind() {
    let mut cluster = small_entries();
    let leader = cluster.key_leader("b:s");
    let group = cluster.group_of("b:s");
    let has_parts = |cluster: &Cluster, id: u64| {
        let partition =
            cluster.nodes[&id].plane.groups.get(group).and_then(|replica| replica.core.partition());
        partition.is_some_and(|partition| partition.has_staged_operations())
    };
    // The leader is cut off once it has sent a few parts.
    let mut bytes = 0;
    cluster.loses = Box::new(move |from, _, frame| {
        let is_raft = matches!(frame.0, Frame::Message(PeerMessage::Group { group: of, .. }) if of == group);
        bytes += if from == leader && is_raft { encoded(frame).len() } else { 0 };
        from == leader && bytes > 10_000
    });
    let client = leader % 3 + 1;
    let asked = cluster.ask(client, 2, "ONCE token RENAME a:s b:s");
    cluster.until(|cluster| has_parts(cluster, client));
    cluster.crash(leader, true);
    cluster.until_told(&[asked]);
    assert_eq!(cluster.call(client, 2, "ONCE token RENAME a:s b:s"), Value::ok());
    assert_eq!(
        ["SCARD a:s", "SCARD b:s"].map(|text| cluster.call(client, 2, text)),
        [0, 24].map(Value::Integer)
    );
    cluster.until(|cluster| !cluster.nodes.keys().any(|id| has_parts(cluster, *id)));
}

#[test]
fn a_transactions_script_runs_in_a_job() {
    let mut cluster = two_keyspaces();
    for text in ["MULTI", "EVAL return(redis.call('incr',KEYS[1])) 1 b:k", "INCR a:k"] {
        cluster.call(3, 2, text);
    }
    cluster.hold_jobs(2);
    let asked = cluster.ask(3, 2, "EXEC");
    cluster.assert_unanswered_after(STEP_MS, &[asked]);
    assert!(cluster.nodes[&2].replicas().is_lent(cluster.group_of("b:k")));
    cluster.release_jobs(2);
    assert_eq!(cluster.until_told(&[asked]), [":1"]);
    assert_eq!(cluster.call(3, 2, "MGET a:k b:k"), Value::Array(vec![Value::bulk("1"); 2]));
}

#[test]
fn replanning_does_not_extend_the_deadline_while_the_catalog_cannot_commit() {
    let mut cluster = Cluster::current(3, |options| options.command_timeout_ms = 2_000);
    for text in ["KEYSPACE CREATE a", "KEYSPACE CREATE b", "SET a:k 0", "SET b:k 0"] {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
    // The coordinator's group cannot be created.
    cluster.loses = Box::new(
        |_, _, frame| matches!(frame.0, Frame::Message(PeerMessage::Group { group, .. }) if group == keypact_catalog::CATALOG),
    );
    let asked = cluster.ask(1, 2, &format!("MSET{}", " a:k 1 b:k 1".repeat(1_100)));
    cluster.advance(3_000);
    assert!(matches!(cluster.answer(asked), Some(Value::Error(_))), "{}", cluster.told(asked));
}

/// Large writes queue as scripts do, but lock only their own keys. So they keep coming while a transaction holds its reservation.
#[test]
fn a_transaction_does_not_wait_for_large_writes_that_came_after_it() {
    let mut cluster = Cluster::current(3, |options| options.staging_above_bytes = 256);
    for text in ["KEYSPACE CREATE other", "MSET k old other:k old"] {
        assert!(cluster.call(1, 1, text).is_ok(), "{text}");
    }
    cluster.wan = Some(super::wan::Wan::new(|_, _| 10));
    let large_write = format!("SET large {}", "x".repeat(512));
    let mut sessions = 10..;
    let mut keep_writing = |cluster: &mut Cluster, count: usize| {
        for session in sessions.by_ref().take(count) {
            cluster.ask(1, session, &large_write);
            cluster.advance(3);
        }
    };
    keep_writing(&mut cluster, 20);
    let transaction = cluster.ask(1, 1, "MSET k new other:k new");
    keep_writing(&mut cluster, 150);
    assert!(
        cluster.answer(transaction).is_some_and(keypact_resp::Value::is_ok),
        "{}",
        cluster.told(transaction)
    );
}
