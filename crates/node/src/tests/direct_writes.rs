//! The short path of writes and of forwarded commands: what takes it, and that a pipeline keeps its order when it changes paths.

use super::cluster::{Asked, Cluster, command};

/// A cluster with its leader and a follower. Connection 1 has written and read at both.
fn warmed_up() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.worlds.values_mut().for_each(|world| world.keeps_batches = true);
    cluster.call(1, 9, "DEL n");
    cluster.advance(100);
    let (leader, follower) = cluster.pair();
    for node in [leader, follower] {
        assert_eq!(pipeline(&mut cluster, node, &["SET n 0", "GET n"]), ["+OK", "0"]);
    }
    (cluster, leader, follower)
}

fn send(cluster: &mut Cluster, node: u64, texts: &[&str]) -> Vec<Asked> {
    cluster.ask_together(node, 1, texts.iter().copied().map(command).collect())
}

fn pipeline(cluster: &mut Cluster, node: u64, texts: &[&str]) -> Vec<String> {
    let asked = send(cluster, node, texts);
    cluster.until_told(&asked)
}

#[test]
fn a_pipeline_of_plain_commands_is_one_run_at_each_node() {
    for (text, is_forwarded) in [("INCR n", false), ("INCR n", true), ("GET n", false), ("GET n", true)] {
        let (mut cluster, leader, follower) = warmed_up();
        let runs =
            |cluster: &Cluster| [leader, follower].map(|node| cluster.nodes[&node].shared.burst.number());
        let before = runs(&cluster);
        let replies = pipeline(&mut cluster, if is_forwarded { follower } else { leader }, &[text; 40]);
        let expected = (1..=40).map(|count| if text == "GET n" { "0".into() } else { format!(":{count}") });
        assert_eq!(replies, expected.collect::<Vec<_>>());
        assert_eq!(runs(&cluster), [before[0] + 1, before[1] + u64::from(is_forwarded)], "{text}");
    }
}

#[test]
fn a_write_never_passes_a_command_on_the_general_path() {
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1 n";
    let texts = ["INCR n", "GET n", "INCR n", script, "INCR n", "MSET n 10 m 1", "INCR n", "GET n", "INCR n"];
    for is_forwarded in [false, true] {
        let (mut cluster, leader, follower) = warmed_up();
        let replies = pipeline(&mut cluster, if is_forwarded { follower } else { leader }, &texts);
        assert_eq!(replies, [":1", "1", ":2", ":3", ":4", "+OK", ":11", "11", ":12"]);
    }
}

#[test]
fn a_run_that_loses_its_leader_is_resent_and_applied_once() {
    let (mut cluster, leader, follower) = warmed_up();
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    let asked = send(&mut cluster, follower, &["INCR n", "GET n", "INCR n", "INCR n", "GET n"]);
    let last = cluster.raft(leader).last().index;
    cluster.until(|cluster| (1..=3).all(|node| cluster.raft(node).last().index == last + 3));
    cluster.crash(leader, true);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert_eq!(cluster.until_told(&asked), [":1", "1", ":2", ":3", "3"]);
}

#[test]
fn a_node_without_memory_refuses_only_the_writes_of_a_run_that_need_some() {
    let (mut cluster, leader, follower) = warmed_up();
    cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(1));
    for node in [leader, follower] {
        assert_eq!(pipeline(&mut cluster, node, &["DEL m", "INCR n", "GET n"]), [":0", "-OOM", "0"]);
    }
}

#[test]
fn a_pipeline_of_plain_writes_with_tokens_is_one_run_and_applies_each_once() {
    for is_forwarded in [false, true] {
        let (mut cluster, leader, follower) = warmed_up();
        let node = if is_forwarded { follower } else { leader };
        let before = cluster.nodes[&node].shared.burst.number();
        let texts =
            ["ONCE a INCR n", "INCR n", "ONCE a INCR n", "ONCE b PX 500 INCR n", "ONCE a DECR n", "INCR n"];
        assert_eq!(pipeline(&mut cluster, node, &texts), [":1", ":2", ":1", ":3", "-ONCEMISMATCH", ":4"]);
        // Each command on the general path would end a run, and the next plain one would begin another.
        assert_eq!(cluster.nodes[&node].shared.burst.number(), before + 1);
    }
}

#[test]
fn a_token_from_the_short_path_is_recognized_on_the_general_path() {
    let (mut cluster, leader, _) = warmed_up();
    assert_eq!(pipeline(&mut cluster, leader, &["ONCE a INCR n"]), [":1"]);
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1 n";
    let texts =
        [script, "ONCE a INCR n", "ONCE b GET n", "ONCE c MSET n 7 m 1", "ONCE d SETRANGE n 1 0", "ONCE e"];
    assert_eq!(pipeline(&mut cluster, leader, &texts), [":2", ":1", "2", "+OK", ":2", "-ERR"]);
    // With a tracking client, the session layer builds every envelope.
    let texts = ["CLIENT TRACKING ON", "ONCE a INCR n", "ONCE a DECR n", "GET n"];
    assert_eq!(pipeline(&mut cluster, leader, &texts)[1..], [":1", "-ONCEMISMATCH", "70"]);
}
