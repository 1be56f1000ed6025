//! Writes that are resent because their reply was lost.

use keypact_catalog::{CATALOG, DEFAULT, Feature};
use keypact_resp::Value;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::Cluster;

/// The last cluster version whose resends travel in envelopes.
pub(super) const ENVELOPE_VERSION: u32 = Feature::Trailers.version() - 1;
const DAY_MS: u64 = 86_400_000;

fn keeps_replies(cluster: &Cluster, id: u64) -> bool {
    cluster.nodes[&id].partition().kept_replies().is_some()
}

/// Guards against replies that expire by stamps, which step forward when a majority's clocks are set.
#[test]
fn a_resent_pop_runs_once_although_all_clocks_step_forward() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "RPUSH q a b c");
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
    let asked = cluster.ask(follower, 2, "LPOP q");
    cluster.advance(100);
    cluster.wall_ms += DAY_MS;
    cluster.advance(200);
    assert_eq!(cluster.call(leader, 3, "RPUSH q d"), Value::Integer(3));
    cluster.crash(leader, false);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&[asked]), ["a"]);
    assert_eq!(cluster.call(follower, 2, "LLEN q"), Value::Integer(3));
}

#[test]
fn an_idle_partition_releases_its_replies_after_the_last_possible_resend() {
    let mut cluster = Cluster::current(3, |_| ());
    let (_, follower) = cluster.pair();
    assert_eq!(cluster.call(follower, 2, "RPUSH q a"), Value::Integer(1));
    cluster.advance(29_000);
    assert!((1..=3).all(|id| keeps_replies(&cluster, id)));
    cluster.advance(2_000);
    assert!(!(1..=3).any(|id| keeps_replies(&cluster, id)));
}

/// Either follower may be elected, so the write is resent once to another node and once to its own.
#[test]
fn a_single_write_whose_reply_dies_with_the_leader_is_applied_once() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "DEL s");
    let (leader, _) = cluster.pair();
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
    let followers = (1..=3).filter(|id| *id != leader);
    let asked: Vec<_> = followers.map(|id| cluster.ask(id, 2, &format!("SADD s {id}"))).collect();
    cluster.advance(100);
    assert_eq!(cluster.call(leader, 3, "SCARD s"), Value::Integer(2));
    // The new leader holds its lease by the time the writes are resent.
    cluster.crash(leader, false);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), [":1", ":1"]);
}

#[test]
fn a_watch_whose_leader_dies_is_registered_with_the_next() {
    for (change, reply) in [("GET k", Value::Array(vec![Value::ok()])), ("SET k other", Value::NullArray)] {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.call(1, 1, "SET k v");
        let (leader, follower) = cluster.pair();
        cluster.crash(leader, false);
        assert_eq!(cluster.call(follower, 2, "WATCH k"), Value::ok());
        cluster.call(follower, 3, change);
        cluster.call(follower, 2, "MULTI");
        cluster.call(follower, 2, "SET k mine");
        assert_eq!(cluster.call(follower, 2, "EXEC"), reply);
    }
}

/// The transaction stays in doubt, because its coordinator's group can commit nothing, and two replicas rule out an early commit.
#[test]
fn a_resend_that_waits_for_a_lock_until_the_first_reply_has_expired_is_not_executed() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE other REPLICAS 2").is_ok());
    let (leader, follower) = cluster.pair();
    assert!(cluster.call(leader, 1, "MSET n 0 other:n 0").is_ok());
    let other = cluster.nodes[&1].catalog().resolve(0, b"other:n");
    cluster.loses = Box::new(move |_, to, frame| match frame.0 {
        Frame::Reply { .. } => to == follower,
        Frame::Message(PeerMessage::Group { group, .. }) => {
            ![Some(CATALOG), Some(DEFAULT), other].contains(&Some(group))
        }
        _ => false,
    });
    let asked = cluster.ask(follower, 2, "APPEND n 1");
    cluster.advance(100);
    for command in ["MULTI", "APPEND n 2", "SET other:n 2", "EXEC"] {
        cluster.ask(leader, 1, command);
    }
    // The first countdown ends only the marker of the earlier transaction.
    cluster.advance(65_000);
    assert!(cluster.nodes[&leader].partition().prepared_count() == 1 && !keeps_replies(&cluster, leader));
    assert!(cluster.told(asked).starts_with("-UNCERTAIN"));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.nodes[&leader].partition().prepared_count() == 0);
    cluster.advance(100);
    let value = cluster.call(leader, 3, "GET n");
    assert!(value == Value::bulk("01") || value == Value::bulk("012"), "{value:?}");
}

/// The script waits for an earlier write, which the disks hold up for longer than replies are kept.
#[test]
fn a_resend_queued_behind_a_script_finds_the_first_reply() {
    [ENVELOPE_VERSION, Feature::Trailers.version()].into_iter().for_each(check_resend_behind_a_script);
}

fn check_resend_behind_a_script(version: u32) {
    let mut cluster = Cluster::current(3, |options| {
        (options.config.disk_hang_ms, options.format, options.highest_version) = (60_000, version, version)
    });
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
    cluster.ask(follower, 2, "APPEND n 1");
    cluster.advance(100);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    cluster.ask(leader, 1, "SET other 1");
    cluster.ask(leader, 1, "EVAL return(redis.call('append','n','2')) 0");
    cluster.advance(40_000);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    cluster.advance(2_000);
    assert_eq!(cluster.call(leader, 3, "GET n"), Value::bulk("12"));
    // With trailers, the local writes have replies of their own.
    assert_eq!(keeps_replies(&cluster, leader), Feature::Trailers.is_in(version));
}

/// After a timeout, all of its bytes would be sent and logged again.
#[test]
fn a_large_write_has_more_time_to_commit() {
    let mut cluster = Cluster::current(3, |options| options.config.disk_hang_ms = 60_000);
    let (_, follower) = cluster.pair();
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    let asked = cluster.ask(follower, 2, &format!("SET k {}", "v".repeat(8 << 20)));
    cluster.advance(4_000);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert_eq!(cluster.until_told(&[asked]), ["+OK"]);
    assert_eq!(cluster.nodes[&follower].figures().resent_commands, 0);
}

#[test]
fn without_trailers_the_first_write_of_a_pipeline_stores_its_reply_unless_a_plain_write_follows() {
    for (successor, is_stored) in
        [("set", false), ("GET", true), ("LPOP", true), ("EVALSHA", true), ("?", true)]
    {
        let mut cluster = Cluster::at_version(3, ENVELOPE_VERSION);
        cluster.call(1, 1, "GET k");
        let (leader, follower) = cluster.pair();
        let mut first = super::cluster::command("INCR k");
        first.set_successor(successor.as_bytes());
        let asked = cluster.ask_together(follower, 2, vec![first]);
        assert_eq!(cluster.until_told(&asked), [":1"]);
        assert_eq!(keeps_replies(&cluster, leader), is_stored, "{successor}");
    }
}
