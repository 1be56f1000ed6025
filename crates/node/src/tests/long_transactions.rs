//! Transactions across partitions whose work runs in jobs, or waits for them.

use keypact_resp::Value;

use super::cluster::{Asked, Cluster};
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
    assert!(cluster.nodes[&2].is_lent(cluster.group_of("b:k")));
    assert_eq!(cluster.nodes[&2].transaction_stats().in_doubt, 1);
}
