//! A batch of scripts is logged before the earlier ones are committed, if it uses none of the keys that they change.

use keypact_resp::Value;

use super::cluster::{Asked, Cluster};
use super::wan::Wan;
use crate::internal::NodeBug;

const INCR: &str = "EVAL return(redis.call('incr',KEYS[1])) 1";
/// Runs the command in its arguments. The number of keys and the keys follow.
const CALL: &str = "EVAL return(redis.call(unpack(ARGV)))";

/// A cluster whose leader has seen both scripts write and keep to their keys, with that leader and a follower.
fn warmed_up() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "DEL warm");
    let (leader, follower) = cluster.pair();
    for text in [format!("{INCR} warm"), format!("{CALL} 1 warm DEL warm")] {
        assert_eq!(cluster.call(leader, 1, &text), Value::Integer(1));
    }
    cluster.advance(100);
    (cluster, leader, follower)
}

fn last_index(cluster: &Cluster, node: u64) -> u64 {
    cluster.raft(node).last().index
}

fn hang_disks(cluster: &mut Cluster, hangs: bool) {
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = hangs);
}

/// Sends the commands 2 ms apart, each on the connection with its number.
fn send(cluster: &mut Cluster, node: u64, commands: &[(u64, String)]) -> Vec<Asked> {
    let send_one = |(session, text): &(u64, String)| {
        let asked = cluster.ask(node, *session, text);
        cluster.advance(2);
        asked
    };
    commands.iter().map(send_one).collect()
}

/// The number of entries that the commands add while nothing can be committed, and their replies afterwards.
fn run_stalled(commands: &[(u64, String)]) -> (u64, Vec<String>) {
    let (mut cluster, logged, replies) = answer_stalled(commands);
    assert_converges(&mut cluster);
    (logged, replies)
}

fn answer_stalled(commands: &[(u64, String)]) -> (Cluster, u64, Vec<String>) {
    let (mut cluster, leader, _) = warmed_up();
    let before = last_index(&cluster, leader);
    hang_disks(&mut cluster, true);
    let asked = send(&mut cluster, leader, commands);
    let logged = last_index(&cluster, leader) - before;
    assert!(cluster.nodes[&leader].partition().is_empty(), "no effect is visible before its commit");
    assert_eq!(cluster.told(asked[0]), "nothing");
    hang_disks(&mut cluster, false);
    let replies = cluster.until_told(&asked);
    (cluster, logged, replies)
}

fn assert_converges(cluster: &mut Cluster) {
    cluster.until(|cluster| {
        let states = cluster.nodes.values().map(|node| node.partition());
        let states: Vec<_> = states.map(|state| (state.applied_index(), state.state_hash())).collect();
        states.windows(2).all(|pair| pair[0] == pair[1])
    });
}

fn incr(session: u64, key: &str) -> (u64, String) {
    (session, format!("{INCR} {key}"))
}

fn call(session: u64, rest: &str) -> (u64, String) {
    (session, format!("{CALL} {rest}"))
}

#[test]
fn only_a_batch_that_the_earlier_ones_cannot_affect_is_logged_behind_them() {
    let plain = |session, text: &str| (session, text.to_owned());
    let cases = [
        (vec![incr(1, "a"), incr(2, "b"), incr(1, "c")], 3, ":1 :1 :1"),
        (vec![incr(1, "a"), incr(2, "b"), incr(3, "a"), incr(4, "c")], 2, ":1 :1 :2 :1"),
        // The second script uses more than its declared keys.
        (vec![incr(1, "a"), call(2, "1 b INCR a")], 1, ":1 :2"),
        (vec![incr(1, "a"), call(2, "1 b DBSIZE")], 1, ":1 :1"),
        (vec![incr(1, "a"), plain(2, "EVAL return(redis.call('incr','a')) 1 b")], 1, ":1 :2"),
        // The first does.
        (vec![call(1, "1 b INCR a"), incr(2, "a")], 1, ":1 :2"),
        (vec![call(1, "1 b INCR a"), incr(2, "b")], 2, ":1 :1"),
        // A batch that only reads has no entry, so none follows it.
        (vec![incr(1, "a"), call(2, "1 b EXISTS b"), incr(3, "b")], 1, ":1 :0 :1"),
        (vec![incr(1, "a"), (2, format!("ONCE token {INCR} b"))], 1, ":1 :1"),
        (vec![incr(1, "a"), plain(2, "INCR b"), incr(3, "b")], 1, ":1 :1 :2"),
        // The read must not see the later script of its connection.
        (vec![incr(1, "a"), plain(1, "EXISTS b"), incr(1, "b")], 1, ":1 :0 :1"),
    ];
    for (commands, entries, replies) in cases {
        let (logged, got) = run_stalled(&commands);
        assert_eq!((logged, got.join(" ").as_str()), (entries, replies), "{commands:?}");
    }
}

#[test]
fn the_batches_in_flight_are_limited() {
    let commands: Vec<_> = (0..20).map(|key| incr(1, &key.to_string())).collect();
    assert_eq!(run_stalled(&commands), (16, vec![":1".to_owned(); 20]));
}

#[test]
fn scripts_gather_briefly_unless_many_wait_at_a_single_replica() {
    for (nodes, at_once) in [(1, 2), (3, 1)] {
        let mut cluster = Cluster::current(nodes, |_| ());
        cluster.call(1, 1, "DEL warm");
        let leader = cluster.leader().expect("a write has succeeded");
        cluster.call(leader, 1, &format!("{INCR} warm"));
        cluster.advance(100);
        let before = last_index(&cluster, leader);
        hang_disks(&mut cluster, true);
        let asked: Vec<_> =
            (0..12).map(|key| cluster.ask(leader, key + 1, &format!("{INCR} {key}"))).collect();
        assert_eq!(last_index(&cluster, leader), before + at_once);
        cluster.advance(3);
        assert_eq!(last_index(&cluster, leader), before + at_once + 1);
        hang_disks(&mut cluster, false);
        assert_eq!(cluster.until_told(&asked), [":1"; 12]);
    }
}

#[test]
fn a_script_that_ignores_the_keys_in_flight_misses_their_writes() {
    let commands = [incr(1, "a"), incr(2, "a")];
    assert_eq!(run_stalled(&commands).1, [":1", ":2"]);
    // With the bug, the leader also installs the wrong value, so the replicas never agree.
    assert_eq!(NodeBug::OverlapIgnoresKeys.planted_in(|| answer_stalled(&commands).2), [":1", ":1"]);
}

#[test]
fn a_flush_or_an_expiry_in_flight_holds_back_the_next_batch() {
    for first in [call(1, "1 a FLUSHDB"), incr(1, "a")] {
        let (mut cluster, leader, _) = warmed_up();
        let ttl_ms = if first.1.ends_with("FLUSHDB") { 60_000 } else { 10 };
        assert!(cluster.call(leader, 1, &format!("SET b 5 PX {ttl_ms}")).is_ok());
        cluster.advance(20);
        let before = last_index(&cluster, leader);
        hang_disks(&mut cluster, true);
        let asked = send(&mut cluster, leader, &[first, incr(2, "b")]);
        assert_eq!(last_index(&cluster, leader), before + 1);
        hang_disks(&mut cluster, false);
        assert_eq!(cluster.until_told(&asked)[1], ":1");
    }
}

#[test]
fn the_batches_of_a_deposed_leader_take_effect_once() {
    for reach_followers in [false, true] {
        let (mut cluster, leader, follower) = warmed_up();
        let before = last_index(&cluster, leader);
        cluster.loses = Box::new(move |from, to, _| to == leader || (from == leader && !reach_followers));
        let commands = [incr(1, "a"), incr(1, "b"), incr(2, "c"), call(2, "1 d EXISTS d"), incr(1, "a")];
        let asked = send(&mut cluster, leader, &commands);
        assert_eq!(last_index(&cluster, leader), before + 3);
        cluster.until(|cluster| !reach_followers || last_index(cluster, follower) == before + 3);
        cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
        cluster.until(|cluster| cluster.raft(follower).leader().is_some_and(|new| new.0 != leader));
        assert_eq!(cluster.call(follower, 3, "INCRBY b 10"), Value::Integer(10 + i64::from(reach_followers)));
        cluster.loses = Box::new(|_, _, _| false);
        let second = if reach_followers { ":1" } else { ":11" };
        assert_eq!(cluster.until_told(&asked), [":1", second, ":1", ":0", ":2"]);
        assert_eq!(
            cluster.call(leader, 3, "MGET a b c"),
            Value::Array(["2", "11", "1"].map(Value::bulk).into())
        );
        assert_converges(&mut cluster);
    }
}

#[test]
fn a_script_on_other_keys_takes_no_longer_for_the_one_before_it() {
    for replication in ["raft", "chain", "leader-follower"] {
        let mut cluster = Cluster::current(3, |_| ());
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE s REPLICATION {replication}")).is_ok());
        assert_eq!(cluster.call(1, 1, &format!("{INCR} s:warm")), Value::Integer(1));
        cluster.advance(100);
        cluster.wan = Some(Wan::new(|_, _| 20));
        let mut second_ms = |keys: [&str; 2]| {
            cluster.advance(200);
            cluster.ask(1, 1, &format!("{INCR} {}", keys[0]));
            cluster.advance(2);
            let asked = cluster.ask(1, 2, &format!("{INCR} {}", keys[1]));
            let mut elapsed_ms = 0;
            while cluster.told(asked) == "nothing" {
                cluster.advance(1);
                elapsed_ms += 1;
            }
            elapsed_ms
        };
        let apart = second_ms(["s:a", "s:b"]);
        let shared = second_ms(["s:c", "s:c"]);
        assert!(apart + 15 <= shared, "{replication}: {apart} ms on two keys, {shared} ms on one");
    }
}
