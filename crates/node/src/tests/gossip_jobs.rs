//! Long work in a gossip keyspace runs in jobs, and changes no result.

use keypact_data::internal::account::Purpose;
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::cluster::Cluster;
use super::restart::{add_members, cluster_with, until_converged};
use super::sizes::subset;

const MEMBERS: i64 = 3_000;

fn with_large_set(policy: &str) -> (Cluster, GroupId) {
    let (mut cluster, group) = cluster_with(policy, |_| ());
    add_members(&mut cluster, "a:set", MEMBERS);
    until_converged(&mut cluster, group);
    (cluster, group)
}

fn is_working(cluster: &Cluster, id: u64, group: GroupId) -> bool {
    cluster.nodes[&id].plane.groups.get(group).unwrap().is_working(cluster.now_ns)
}

#[test]
fn a_long_read_sees_one_state_and_delays_nothing() {
    let (mut cluster, group) = with_large_set("gossip");
    cluster.hold_jobs(1);
    let read = cluster.ask(1, 1, "SINTERCARD 1 a:set");
    assert_eq!(cluster.run(1, 2, "SADD a:set new"), ":1");
    assert_eq!((cluster.told(read).as_str(), is_working(&cluster, 1, group)), ("nothing", true));
    cluster.release_jobs(1);
    assert_eq!((cluster.told(read), is_working(&cluster, 1, group)), (format!(":{MEMBERS}"), false));
}

#[test]
fn commands_on_a_whole_large_value_are_jobs_and_others_are_not() {
    let long =
        ["SMEMBERS a:set", "SUNION a:set", "SPOP a:set 2000", "DEL a:set", "SET a:set v", "EXPIRE a:set 0"];
    let short =
        ["SADD a:set x", "SPOP a:set", "SCARD a:set", "SSCAN a:set 0", "SET a:other v", "DEL a:other"];
    for text in long.into_iter().chain(short).chain(["SSCAN a:set 0 COUNT 10"]) {
        let (mut cluster, group) = with_large_set("gossip");
        cluster.hold_jobs(1);
        let asked = cluster.ask(1, 1, text);
        cluster.settle();
        assert_eq!(cluster.told(asked) == "nothing", long.contains(&text), "{text}");
        cluster.release_jobs(1);
        assert!(!cluster.until_told(&[asked])[0].starts_with('-'), "{text}");
        until_converged(&mut cluster, group);
    }
}

#[test]
fn peers_get_time_to_apply_a_long_write_before_it_is_uncertain() {
    // The second wait is longer than the command timeout.
    for (peers_ms, expected) in subset(&[(8_000, ":1"), (13_000, ":1"), (16_000, "-UNCERTAIN")], &[1, 2]) {
        let (mut cluster, _) = with_large_set("gossip ACKS 1");
        (1..=3).for_each(|id| cluster.hold_jobs(id));
        let asked = ["DEL a:set", "SADD a:set later"].map(|text| cluster.ask(1, 1, text));
        cluster.advance(4_000);
        cluster.release_jobs(1);
        cluster.advance(peers_ms);
        cluster.release_jobs(2);
        let replies = cluster.until_told(&asked);
        assert!(replies.iter().all(|reply| reply.starts_with(expected)), "after {peers_ms} ms: {replies:?}");
    }
}

#[test]
fn commands_and_deltas_queue_behind_a_long_write() {
    for policy in ["gossip", "gossip ACKS 1"] {
        let (mut cluster, group) = with_large_set(policy);
        cluster.hold_jobs(1);
        let asked = ["DEL a:set", "SADD a:set later", "SCARD a:set"].map(|text| cluster.ask(1, 1, text));
        assert_eq!(cluster.run(2, 1, "SET a:peer v"), "+OK");
        assert_eq!(cluster.call(1, 2, "SET elsewhere v"), Value::ok());
        cluster.advance(1_000);
        assert!(
            asked.iter().all(|asked| cluster.told(*asked) == "nothing") && is_working(&cluster, 1, group)
        );
        cluster.release_jobs(1);
        assert_eq!(cluster.until_told(&asked), [":1", ":1", ":1"]);
        let hash = until_converged(&mut cluster, group);
        assert_eq!(cluster.call(1, 1, "EXISTS a:peer"), Value::Integer(1));
        cluster.crash(1, true);
        assert_eq!(cluster.recover(1).unwrap().state_hash(group), Some(hash));
    }
}

#[test]
fn a_peer_applies_a_long_delta_in_a_job() {
    let (mut cluster, group) = with_large_set("gossip");
    cluster.hold_jobs(2);
    assert_eq!(cluster.call(1, 1, "DEL a:set"), Value::Integer(1));
    assert!(is_working(&cluster, 2, group) && cluster.nodes[&2].used_memory() > 100_000);
    // The job is lost, and gossip repeats the delta.
    cluster.crash(2, true);
    cluster.start(2);
    until_converged(&mut cluster, group);
    assert_eq!(cluster.call(2, 1, "SCARD a:set"), Value::Integer(0));
}

#[test]
fn a_repair_is_merged_in_jobs_between_local_writes() {
    let (mut cluster, group) = with_large_set("gossip");
    cluster.crash(3, true);
    (0..5).for_each(|n| add_members(&mut cluster, &format!("a:set{n}"), MEMBERS));
    // Only a repair has what the peers' caches of recent deltas lose with a restart.
    for id in [1, 2] {
        cluster.input(id, crate::Event::LogLong(group));
        cluster.settle();
        cluster.crash(id, true);
    }
    (1..=3).for_each(|id| cluster.start(id));
    cluster.hold_jobs(3);
    cluster.until(|cluster| is_working(cluster, 3, group));
    let mut asked = Vec::new();
    while cluster.held_jobs(3) > 0 {
        if is_working(&cluster, 3, group) && asked.len() < 5 {
            asked.push(cluster.ask(3, 1, &format!("SADD a:local {}", asked.len())));
        }
        cluster.run_job(3, 0);
    }
    cluster.release_jobs(3);
    assert!(asked.len() > 1 && cluster.until_told(&asked).iter().all(|told| told == ":1"));
    until_converged(&mut cluster, group);
    assert!(cluster.worlds[&3].logged.iter().any(|event| event.message.contains("repaired from a peer")));
    assert_eq!(cluster.call(1, 1, "SCARD a:local"), Value::Integer(asked.len() as i64));
    assert_eq!(cluster.call(3, 1, "SCARD a:set4"), Value::Integer(MEMBERS));
}

#[test]
fn a_large_value_expires_in_a_job() {
    let (mut cluster, group) = with_large_set("gossip");
    assert_eq!(cluster.call(1, 1, "PEXPIRE a:set 100"), Value::Integer(1));
    (1..=3).for_each(|id| cluster.hold_jobs(id));
    cluster.until(|cluster| (1..=3).all(|id| is_working(cluster, id, group)));
    assert!(cluster.nodes.values().all(|node| node.used_memory() > 100_000));
    (1..=3).for_each(|id| cluster.release_jobs(id));
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.used_memory() == 0));
}

#[test]
fn a_keyspace_is_dropped_during_a_job_and_freed_by_another() {
    let (mut cluster, _) = with_large_set("gossip");
    cluster.hold_jobs(1);
    let asked = cluster.ask(1, 1, "DEL a:set");
    assert_eq!(cluster.call(1, 2, "KEYSPACE DROP a"), Value::ok());
    assert_eq!((cluster.told(asked).as_str(), cluster.held_jobs(1)), ("-UNCERTAIN", 2));
    cluster.release_jobs(1);
    assert_eq!(cluster.call(1, 1, "EXISTS a:set"), Value::Integer(0));
}

#[test]
fn a_large_request_waits_for_the_account_and_is_refused_whole_if_it_cannot_fit() {
    let (mut cluster, _) = cluster_with("gossip", |options| options.request_memory_bytes = Some(1 << 20));
    assert!(cluster.call(1, 1, &format!("SET a:value {}", "x".repeat(10_000))).is_ok());
    let reading = |count: usize| format!("MGET{}", " a:value".repeat(count));
    let transaction = |cluster: &mut Cluster, count| {
        for text in ["MULTI", "INCR a:count", &reading(count)] {
            cluster.call(1, 1, text);
        }
        cluster.ask(1, 1, "EXEC")
    };

    let other = cluster.nodes[&1].shared.jobs.account().occupy(Purpose::Entries, 900_000);
    let asked = [cluster.ask(1, 2, &reading(40)), transaction(&mut cluster, 40)];
    cluster.settle();
    assert_eq!(asked.map(|asked| cluster.told(asked)), ["nothing"; 2]);
    drop(other);
    assert!(cluster.until_told(&asked).iter().all(|told| told.starts_with('x')));

    let asked = [cluster.ask(1, 2, &reading(60)), transaction(&mut cluster, 60)];
    assert_eq!(cluster.until_told(&asked), ["-OOM"; 2]);
    assert_eq!(cluster.call(1, 1, "GET a:count"), Value::bulk("1"));
}
