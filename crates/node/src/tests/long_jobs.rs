//! Jobs that take long or never end, on every replication with a log.

use keypact_protocol::GroupId;
use keypact_replica::ReplicaReport;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;

use super::cluster::Cluster;
use super::sizes::{pairs, subset};

const REPLICATIONS: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1"];
const UNION: &str = "ZUNIONSTORE a:union 2 a:ranks a:ranks";
const NODES: [u64; 3] = [1, 2, 3];

/// Keyspaces `a` and `b` on three nodes. [`UNION`] is a job, and commands on single elements are not.
fn cluster_with(replication: &str, set: impl Fn(&mut NodeOptions)) -> Cluster {
    let mut cluster = Cluster::current(3, |options| {
        options.inline_budget_ns = 100_000;
        set(options);
    });
    for name in ["a", "b"] {
        assert_eq!(
            cluster.call(1, 1, &format!("KEYSPACE CREATE {name} REPLICATION {replication}")),
            Value::ok()
        );
    }
    let members: String = (0..1_000).map(|at| format!(" {at} m{at}")).collect();
    assert_eq!(cluster.call(1, 1, &format!("ZADD a:ranks{members}")), Value::Integer(1_000));
    cluster.advance(100);
    cluster
}

fn report(cluster: &Cluster, id: u64) -> ReplicaReport {
    let reports = cluster.nodes[&id].replica_reports(cluster.context());
    reports.into_iter().find(|report| report.keyspace == "a").expect("every node has a replica")
}

fn terms(cluster: &Cluster) -> Vec<(u64, u64, Option<u64>)> {
    let reports = cluster.nodes.values().flat_map(|node| node.replica_reports(cluster.context()));
    reports.map(|report| (report.group, report.term, report.leader)).collect()
}

fn until_equal(cluster: &mut Cluster) {
    let group = GroupId(report(cluster, 1).group);
    cluster.until(|cluster| {
        let hashes = NODES.map(|id| cluster.nodes[&id].state_hash(group));
        hashes[0].is_some() && hashes == [hashes[0]; 3]
    });
}

#[test]
fn a_job_of_ten_seconds_causes_no_failover_and_delays_no_other_keyspace() {
    for replication in REPLICATIONS {
        let mut cluster = cluster_with(replication, |_| ());
        let before = terms(&cluster);
        let leader = report(&cluster, 1).leader.unwrap();
        NODES.into_iter().for_each(|id| cluster.hold_jobs(id));
        let union = cluster.ask(leader % 3 + 1, 2, UNION);
        cluster.advance(100);
        let behind = cluster.ask(leader, 3, "ZCARD a:union");
        for count in 1..=20 {
            let asked = ["INCR b:n", "GET b:n"].map(|text| cluster.ask(count % 3 + 1, 4, text));
            cluster.advance(30);
            assert_eq!(asked.map(|asked| cluster.told(asked)), [format!(":{count}"), count.to_string()]);
            cluster.advance(470);
        }
        assert_eq!(NODES.map(|id| cluster.held_jobs(id)), [1; 3], "{replication}");
        assert_eq!(terms(&cluster), before, "{replication}");
        NODES.into_iter().for_each(|id| cluster.release_jobs(id));
        assert_eq!(cluster.until_told(&[union, behind]), [":1000"; 2], "{replication}");
        until_equal(&mut cluster);
        assert_eq!(terms(&cluster), before, "{replication}");
    }
}

/// Each node in turn is the leader, a follower, or a chain's head, middle or tail.
#[test]
fn a_group_continues_without_a_replica_whose_job_is_stuck_until_it_ends() {
    for (replication, stuck) in pairs(&REPLICATIONS, &NODES) {
        let case = format!("{replication}, node {stuck}");
        let other = stuck % 3 + 1;
        let mut cluster = cluster_with(replication, |options| options.job_timeout_ms = 2_000);
        let before = terms(&cluster);
        cluster.hold_jobs(stuck);
        cluster.ask(other, 2, UNION);
        cluster.advance(1_900);
        assert_eq!((cluster.held_jobs(stuck), terms(&cluster)), (1, before), "{case}");
        cluster.advance(4_000);
        assert!(report(&cluster, other).leader.is_some_and(|leader| leader != stuck), "{case}");
        for (count, id) in (1..).zip(NODES) {
            let asked = ["INCR a:n", "ZCARD a:union"].map(|text| cluster.ask(id, 3, text));
            cluster.advance(50);
            let expected = [format!(":{count}"), String::from(":1000")];
            assert_eq!(asked.map(|asked| cluster.told(asked)), expected, "{case}, through node {id}");
        }
        cluster.release_jobs(stuck);
        until_equal(&mut cluster);
        cluster.advance(3_000);
        assert_eq!(cluster.call(other, 4, &format!("KEYSPACE FAILOVER a TO {stuck}")), Value::ok(), "{case}");
        cluster.until(|cluster| report(cluster, other).leader == Some(stuck));
        assert_eq!(cluster.call(stuck, 4, "INCR a:n"), Value::Integer(4), "{case}");
    }
}

#[test]
fn a_leadership_stays_put_while_the_jobs_of_all_replicas_are_stuck() {
    for replication in subset(&REPLICATIONS, &[0, 1]) {
        let mut cluster = cluster_with(replication, |options| options.job_timeout_ms = 2_000);
        NODES.into_iter().for_each(|id| cluster.hold_jobs(id));
        cluster.ask(1, 2, UNION);
        cluster.advance(6_000);
        let before = terms(&cluster);
        cluster.advance(10_000);
        assert_eq!(terms(&cluster), before, "{replication}");
        NODES.into_iter().for_each(|id| cluster.release_jobs(id));
        until_equal(&mut cluster);
        assert_eq!(cluster.call(1, 4, "INCR a:n"), Value::Integer(1), "{replication}");
    }
}

#[test]
fn a_keyspace_is_dropped_and_created_again_during_its_jobs() {
    for replication in REPLICATIONS {
        let mut cluster = cluster_with(replication, |_| ());
        let leader = report(&cluster, 1).leader.unwrap();
        NODES.into_iter().for_each(|id| cluster.hold_jobs(id));
        let mut asked = Vec::new();
        for (session, text) in (2..).zip(["ZUNION 2 a:ranks a:ranks", UNION]) {
            asked.push(cluster.ask(leader, session, text));
            cluster.advance(100);
        }
        assert!(
            cluster.nodes[&leader].replicas().is_lent(GroupId(report(&cluster, 1).group)),
            "{replication}"
        );
        assert_eq!(cluster.call(1, 1, "KEYSPACE DROP a"), Value::ok(), "{replication}");
        let told = cluster.until_told(&asked);
        // A forwarded read is sent again, and finds the keys gone.
        let is_read_ended = ["-CLUSTERDOWN", "*0"].contains(&told[0].as_str());
        assert!(is_read_ended && told[1] == "-UNCERTAIN", "{replication}: {told:?}");
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE a REPLICATION {replication}")), Value::ok());
        assert_eq!(cluster.call(2, 1, "INCR a:n"), Value::Integer(1), "{replication}");
        NODES.into_iter().for_each(|id| cluster.release_jobs(id));
        assert_eq!(cluster.call(3, 1, "EXISTS a:n a:ranks a:union"), Value::Integer(1), "{replication}");
        until_equal(&mut cluster);
        for node in cluster.nodes.values() {
            assert_eq!((node.figures().jobs.running, node.figures().jobs.waiting), (0, 0), "{replication}");
        }
    }
}

#[test]
fn the_entries_that_wait_for_a_followers_job_stay_within_the_limit_of_its_log() {
    const LIMIT_BYTES: usize = 256 << 10;
    const VALUE_BYTES: usize = 8 << 10;
    for replication in REPLICATIONS {
        let mut cluster = cluster_with(replication, |options| {
            options.config.value_limit_bytes = 32 << 10;
            options.config.tail_limit_bytes = LIMIT_BYTES;
            options.config.checkpoint_after_bytes = 64 << 10;
        });
        let leader = report(&cluster, 1).leader.unwrap();
        let slow = leader % 3 + 1;
        cluster.hold_jobs(slow);
        assert_eq!(cluster.call(leader, 1, UNION), Value::Integer(1_000));
        let write = format!("SET a:large {}", "x".repeat(VALUE_BYTES));
        for _ in 0..4 * LIMIT_BYTES / VALUE_BYTES {
            cluster.ask(leader, 2, &write);
            cluster.advance(5);
        }
        let ReplicaReport { last, applied, .. } = report(&cluster, slow);
        let waiting_bytes = (last - applied) as usize * VALUE_BYTES;
        assert!(
            (LIMIT_BYTES / 2..=LIMIT_BYTES + 2 * VALUE_BYTES).contains(&waiting_bytes),
            "{replication}: {waiting_bytes}"
        );
        cluster.release_jobs(slow);
        cluster.advance(3_000);
        assert_eq!(cluster.call(slow, 1, "INCR a:n"), Value::Integer(1), "{replication}");
        until_equal(&mut cluster);
    }
}
