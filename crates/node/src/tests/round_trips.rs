//! A pipeline shares its round trips, whatever its commands, and keeps its order. All times are virtual.

use keypact_catalog::Location;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::cluster::{Asked, Cluster, command};
use super::wan::Wan;
use crate::Event;

const ROUND_TRIP_MS: u64 = 80;
const REQUESTS: usize = 40;
const INCR: &str = "EVAL return(redis.call('incr',KEYS[1])) 1";
const SESSION: u64 = 2;
const SUBSCRIBER: u64 = 3;

fn succeed(cluster: &mut Cluster, texts: &[&str]) {
    for text in texts {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
}

/// A node in each of these regions. Keyspaces `a` and `b` have one partition each, which the first region leads.
fn cluster_in(regions: &'static [&str]) -> Cluster {
    let region = move |id: u64| regions[id as usize - 1];
    let mut cluster = Cluster::current(regions.len() as u64, |options| {
        let id = options.config.id.0;
        options.location = Location::new(&id.to_string(), &id.to_string()).with_region(region(id));
    });
    cluster.advance(3_000);
    succeed(
        &mut cluster,
        &["KEYSPACE CREATE a HOME us SURVIVE region", "KEYSPACE CREATE b HOME us SURVIVE region"],
    );
    cluster.advance(2_000);
    cluster.wan = Some(Wan::new(move |a, b| if region(a) == region(b) { 2 } else { ROUND_TRIP_MS }));
    succeed(&mut cluster, &["MSET a:k 0 b:k 0"]);
    cluster.advance(1_000);
    cluster
}

fn three_regions() -> Cluster {
    cluster_in(&["us", "eu", "ap"])
}

/// Sends the commands, which `;` separates, in one batch.
fn send(cluster: &mut Cluster, node: u64, texts: &str) -> Vec<Asked> {
    cluster.ask_together(node, SESSION, texts.split(';').map(command).collect())
}

fn pipeline(cluster: &mut Cluster, node: u64, texts: &str) -> String {
    let asked = send(cluster, node, texts);
    cluster.until_told(&asked).join(" ")
}

/// The payloads that a node has pushed to its subscribers.
fn received(cluster: &Cluster, node: u64) -> String {
    let payloads = cluster.worlds[&node].pushes.iter().filter_map(|(_, push)| match push {
        Value::Push(parts) => parts.last()?.as_bytes().map(String::from_utf8_lossy),
        _ => None,
    });
    payloads.collect::<Vec<_>>().join(" ")
}

fn committed(cluster: &Cluster) -> u64 {
    cluster.nodes[&1].transaction_stats().committed
}

#[test]
fn forty_requests_take_as_many_round_trips_as_one() {
    let mut cluster = three_regions();
    succeed(&mut cluster, &["TOPIC CREATE fifo ORDER fifo"]);
    // The most round trips at the leader. Another region adds one for forwarding, and a transaction has more steps there.
    let table = [
        ("INCR a:#", 1, 2),
        ("SET a:# 1;PUBLISH c #", 1, 2),
        ("SET a:# 1;PUBLISH fifo #;GET b:#", 1, 2),
        ("ONCE t@# INCR a:#;SPUBLISH c #", 1, 2),
        ("MULTI;INCR a:#;PUBLISH c #;PUBLISH d #;EXEC", 1, 2),
        (&format!("GET a:#;{INCR} a:#"), 1, 3),
        (&format!("{INCR} a:#;GET a:#;INCR a:#;GET a:#"), 1, 3),
        ("MGET a:# b:#", 1, 3),
        ("DEL a:# b:#", 2, 4),
        ("MSET a:k # b:k #;PUBLISH c #", 2, 4),
        ("MULTI;INCR a:k;INCR b:k;PUBLISH c #;EXEC", 2, 4),
    ];
    let mut slow = Vec::new();
    for (request, at_home, away) in table {
        for (node, most) in [(1, at_home), (2, away)] {
            let request = request.replace('@', &node.to_string());
            let texts: Vec<String> = (0..REQUESTS).map(|at| request.replace('#', &at.to_string())).collect();
            let began_ns = cluster.now_ns;
            let replies = pipeline(&mut cluster, node, &texts.join(";"));
            let round_trips = (cluster.now_ns - began_ns) / MS / ROUND_TRIP_MS;
            assert!(!replies.contains('-'), "{request} at node {node}: {replies}");
            slow.extend((round_trips > most).then_some((request, node, round_trips)));
            cluster.advance(400);
        }
    }
    assert_eq!(slow, []);
}

#[test]
fn a_message_waits_for_earlier_writes_and_not_for_later_ones() {
    let first_message = |texts: &str| {
        let mut cluster = three_regions();
        cluster.call(1, SUBSCRIBER, "SUBSCRIBE c");
        send(&mut cluster, 1, texts);
        cluster.until(|cluster| !received(cluster, 1).is_empty());
        ["GET a:k", "GET b:k"].map(|text| cluster.run(1, SUBSCRIBER, text))
    };
    let texts = "SET a:k 1;MULTI;PUBLISH c m;EXEC;MSET a:x 1 b:x 1;SET b:k 1";
    assert_eq!(first_message(texts), ["1", "0"]);
    assert_eq!(NodeBug::PublishPassesWrite.planted_in(|| first_message(texts)), ["0", "0"]);
}

#[test]
fn messages_keep_their_order_whatever_publishes_them() {
    // The publisher awaits the count of its neighbour.
    let mut cluster = cluster_in(&["us", "us", "eu", "ap"]);
    let script = |payload| format!("EVAL redis.call('publish','c',{payload}) 1 a:k");
    let texts = format!(
        "MSET a:k 1 b:k 1;PUBLISH c 1;MULTI;INCR a:k;PUBLISH c 2;PUBLISH c 3;EXEC;PUBLISH c 4;INCR b:k;PUBLISH c 5;{};\
         PUBLISH c 7;INCR b:k;PUBLISH c 8;MULTI;{};PUBLISH c 10;EXEC;INCR b:k;PUBLISH c 11;ONCE t {};PUBSUB NUMSUB c",
        script(6),
        script(9),
        script(12)
    );
    cluster.call(2, SUBSCRIBER, "SUBSCRIBE c");
    let asked = send(&mut cluster, 1, &texts);
    cluster.until_told(&asked);
    cluster.advance(200);
    assert_eq!(received(&cluster, 2), "1 2 3 4 5 6 7 8 9 10 11 12");
    assert_eq!(cluster.answer(asked[6]), Some(&Value::Array([2, 1, 1].map(Value::Integer).into())));
}

#[test]
fn a_keyspace_notification_does_not_pass_a_message() {
    let mut cluster = three_regions();
    let context = cluster.context();
    let world = cluster.worlds.get_mut(&1).unwrap();
    cluster.nodes.get_mut(&1).unwrap().set_notifications("E$", context, world).unwrap();
    cluster.advance(500);
    cluster.call(1, SUBSCRIBER, "PSUBSCRIBE *");
    pipeline(&mut cluster, 1, "DEL a:k b:k;PUBLISH c 1;RPUSH a:list x;PUBLISH c 2;SET b:k v");
    assert_eq!(received(&cluster, 1), "1 2 b:k");
}

#[test]
fn a_transaction_that_fails_and_a_closed_connection_publish_nothing() {
    let mut cluster = three_regions();
    cluster.call(1, SUBSCRIBER, "SUBSCRIBE c");
    let texts = format!("MULTI;{} a:k b:k;PUBLISH c 1;EXEC;PUBLISH c 2", INCR.replace(" 1", " 2"));
    assert_eq!(pipeline(&mut cluster, 1, &texts), "+OK +QUEUED +QUEUED -CROSSSLOT :1");
    send(&mut cluster, 1, "INCR a:k;PUBLISH c 3");
    cluster.input(1, Event::SessionClosed(SessionId(SESSION)));
    cluster.advance(500);
    assert_eq!(received(&cluster, 1), "2");
}

#[test]
fn a_read_between_scripts_sees_the_earlier_one_only() {
    let run = |policy: &str| {
        let mut cluster = Cluster::current(3, |_| ());
        succeed(&mut cluster, &[&format!("KEYSPACE CREATE a REPLICATION {policy}")]);
        [1, 2, 3].map(|node| {
            let texts = format!("DEL a:k;{INCR} a:k;GET a:k;STRLEN a:k;INCR a:k;GET a:k;{INCR} a:k;GET a:k");
            pipeline(&mut cluster, node, &texts).split_off(3)
        })
    };
    let expected = [":1 1 :1 :2 2 :3 3"; 3];
    for policy in ["raft", "raft READS read-index", "chain", "leader-follower ACKS 1"] {
        assert_eq!(run(policy), expected, "{policy}");
    }
    assert_ne!(NodeBug::ReadSeesLaterScript.planted_in(|| run("raft")), expected);
}

#[test]
fn a_listing_between_scripts_ends_their_batch() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, _) = cluster.pair();
    let texts = format!("{INCR} x;DBSIZE;{INCR} y;GET y;DBSIZE;{INCR} z");
    assert_eq!(pipeline(&mut cluster, leader, &texts), ":1 :1 :1 1 :2 :1");
}

#[test]
fn reads_between_the_scripts_of_a_deposed_leader_run_at_the_next() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(leader);
    let slow = "EVAL for\ti=1,200000\tdo\tend\treturn(redis.call('incr',KEYS[1])) 1";
    let asked = send(&mut cluster, leader, &format!("{slow} n;GET n;{INCR} n;GET n"));
    cluster.until(|cluster| cluster.held_jobs(leader) == 1);
    cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
    cluster.until(|cluster| cluster.raft(follower).leader().is_some_and(|new| new.0 != leader));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.release_jobs(leader);
    assert_eq!(cluster.until_told(&asked), [":1", "1", ":2", "2"]);
}

fn two_keyspaces() -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    succeed(&mut cluster, &["KEYSPACE CREATE a", "KEYSPACE CREATE b", "MSET a:k 0 b:k 0"]);
    cluster
}

#[test]
fn merged_commands_get_their_own_replies_in_order() {
    let mut cluster = two_keyspaces();
    let before = committed(&cluster);
    let texts = "MSET a:k 1 b:k x;MULTI;INCR a:k;INCR b:k;EXEC;MSET a:k 1 b:k;DEL a:k b:k;DEL a:k b:k;MSET a:k 5 b:k 6;\
                 EXISTS a:k b:k;MGET b:k a:k";
    let asked = send(&mut cluster, 1, texts);
    assert_eq!(cluster.until_told(&asked)[5..], ["-ERR", ":2", ":0", "+OK", ":2", "5"]);
    let exec = cluster.answer(asked[4]);
    assert!(matches!(exec, Some(Value::Array(it)) if matches!(it[..], [Value::Integer(2), Value::Error(_)])));
    assert_eq!(committed(&cluster) - before, 2, "one has the writes, and one the reads");
}

#[test]
fn a_merge_stops_at_any_other_command() {
    let run = || pipeline(&mut two_keyspaces(), 1, "MSET a:k 1 b:k 1;GET a:k;MSET a:k 2 b:k 2;GET a:k");
    assert_eq!(run(), "+OK 1 +OK 2");
    assert_eq!(NodeBug::MergePassesRead.planted_in(run), "+OK 2 +OK 2");
}

#[test]
fn a_refusal_of_one_merged_command_spares_the_others() {
    let mut cluster = two_keyspaces();
    succeed(&mut cluster, &["KEYSPACE CREATE full MAXMEMORY 1kb EVICTION noeviction"]);
    succeed(&mut cluster, &[&format!("SET full:k {}", "x".repeat(4_000))]);
    cluster.advance(1_000);
    let texts = "MSET a:k 1 b:k 1;MSET a:k 2 full:x 2;DEL a:x b:k;GET a:k";
    assert_eq!(pipeline(&mut cluster, 1, texts), "+OK -OOM :1 1");
}

#[test]
fn commands_in_a_keyspace_with_a_feed_stay_separate() {
    let mut cluster = two_keyspaces();
    succeed(&mut cluster, &["KEYSPACE CREATE fed FEED 1mb"]);
    let before = committed(&cluster);
    assert_eq!(pipeline(&mut cluster, 1, "MSET a:k 1 fed:k 1;MSET a:k 2 fed:k 2"), "+OK +OK");
    assert_eq!(committed(&cluster) - before, 2);
}
