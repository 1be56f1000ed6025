//! Large commands and replies: encoded, decoded, divided and merged in jobs, in order, while other clients are served.

use std::cell::Cell;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::parts::PART_BYTES;
use keypact_shared::wire::{Frame, PeerFrame, Signal};

use super::cluster::{Cluster, encoded};
use crate::Event;

fn words(prefix: &str, count: usize) -> String {
    (0..count).map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(" ")
}

/// Counts the parts that carry data, and fails on a frame that announces a stall.
fn count_parts(cluster: &mut Cluster) -> Rc<Cell<usize>> {
    let parts = Rc::new(Cell::new(0));
    let counted = parts.clone();
    cluster.loses = Box::new(move |_, _, frame| {
        assert!(!matches!(frame.0, Frame::Signal(Signal::Busy { .. })));
        if matches!(frame.0, Frame::Forward { .. } | Frame::Reply { .. } | Frame::Part(_)) {
            assert!(encoded(frame).len() < PART_BYTES + 100);
        }
        counted.set(counted.get() + usize::from(matches!(&frame.0, Frame::Part(part) if part.len() > 0)));
        false
    });
    parts
}

#[test]
fn a_large_reply_holds_up_only_its_own_connection_and_does_not_time_out() {
    for is_encoder_slow in [true, false] {
        let mut cluster = Cluster::current(3, |_| ());
        let (leader, follower) = cluster.pair();
        cluster.call(leader, 1, "SETRANGE big 50000 x");
        let read = format!("MGET{}", " big".repeat(50));
        let term = cluster.raft(leader).term();
        let expected = cluster.call(leader, 1, &read);
        let slow = if is_encoder_slow { leader } else { follower };
        let parts = count_parts(&mut cluster);
        cluster.hold_jobs(slow);
        let asked = [read.as_str(), "STRLEN big"].map(|command| cluster.ask(follower, 1, command));
        cluster.advance(cluster.configs[&1].forward_timeout_ms + 1_000);
        assert_eq!((cluster.held_jobs(slow), parts.get()), (1, if is_encoder_slow { 0 } else { 3 }));
        assert_eq!(asked.map(|asked| cluster.told(asked)), ["nothing"; 2]);
        assert_eq!(cluster.call(follower, 2, "STRLEN big"), Value::Integer(50_001));
        cluster.release_jobs(slow);
        assert_eq!(cluster.until_told(&asked)[1], ":50001");
        assert!(cluster.answer(asked[0]) == Some(&expected));
        assert_eq!((parts.get(), cluster.raft(leader).term()), (3, term), "it was sent once");
    }
}

#[test]
fn a_large_command_is_forwarded_in_parts_only_to_nodes_that_expect_them() {
    for (version, expected_parts) in [(3, 3), (2, 0)] {
        let mut cluster = Cluster::current(3, |options| options.highest_version = version);
        let (_, follower) = cluster.pair();
        let parts = Rc::new(Cell::new(0));
        let counted = parts.clone();
        cluster.loses = Box::new(move |_, _, frame| {
            counted.set(counted.get() + usize::from(matches!(&frame.0, Frame::Part(part) if part.len() > 0)));
            false
        });
        let large = format!("APPEND k {}", "v".repeat(2_500_000));
        let asked =
            ["APPEND k a", &large, "APPEND k z", "STRLEN k"].map(|text| cluster.ask(follower, 1, text));
        assert_eq!(cluster.until_told(&asked), [":1", ":2500001", ":2500002", ":2500002"]);
        assert_eq!(parts.get(), expected_parts);
    }
}

#[test]
fn a_reply_with_a_lost_part_is_read_again() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cluster.call(leader, 1, "SETRANGE big 3000000 x");
    let expected = cluster.call(leader, 1, "GET big");
    let mut parts = 0;
    cluster.loses = Box::new(move |_, _, frame| {
        let is_part = matches!(&frame.0, Frame::Part(part) if part.len() > 0);
        parts += usize::from(is_part);
        is_part && parts == 2
    });
    assert!(cluster.call(follower, 1, "GET big") == expected);
}

#[test]
fn many_keys_are_divided_and_merged_in_jobs() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION leader-follower ACKS 0 PARTITIONS 4").is_ok());
    for number in [0, 7, 19_999] {
        assert!(cluster.call(1, 1, &format!("SET a:{number} {number}")).is_ok());
    }
    let keys = words("a:", 20_000);
    cluster.hold_jobs(1);
    let commands = [&format!("MGET {keys}"), "SET a:1 1", &format!("DEL {keys}"), "EXISTS a:1"];
    let asked = commands.map(|command| cluster.ask(1, 1, command));
    cluster.advance(100);
    assert_eq!((cluster.held_jobs(1), cluster.told(asked[1]).as_str()), (1, "nothing"));
    assert_eq!(cluster.call(1, 2, "GET a:7"), Value::bulk("7"));
    // The plan is made again for the new catalog.
    assert!(cluster.call(1, 2, "KEYSPACE CREATE b").is_ok());
    cluster.release_jobs(1);
    assert_eq!(cluster.until_told(&asked)[1..], ["+OK", ":4", ":0"]);
    let value = |number| {
        if [0, 7, 19_999].contains(&number) { Value::bulk(format!("{number}")) } else { Value::Null }
    };
    assert!(cluster.answer(asked[0]) == Some(&Value::Array((0..20_000).map(value).collect())));
}

#[test]
fn a_transaction_with_many_keys_is_planned_in_a_job() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 4").is_ok());
    assert!(cluster.call(1, 1, "MSET a:0 x a:1 x a:2 x a:4999 x").is_ok());
    cluster.hold_jobs(1);
    let asked = cluster.ask(1, 1, &format!("EXISTS {}", words("a:", 5_000)));
    // The router's job finds that it spans partitions.
    cluster.run_job(1, 0);
    cluster.advance(200);
    assert_eq!((cluster.held_jobs(1), cluster.told(asked).as_str()), (1, "nothing"));
    assert_eq!(cluster.call(1, 2, "DEL a:1"), Value::Integer(1));
    cluster.release_jobs(1);
    assert_eq!(cluster.until_told(&[asked]), [":3"]);
}

#[test]
fn a_client_may_leave_while_its_job_runs() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION leader-follower ACKS 0 PARTITIONS 4").is_ok());
    let command = format!("MGET {}", words("a:", 20_000));
    for (session, jobs) in (2..).zip(0..4) {
        cluster.hold_jobs(1);
        let asked = cluster.ask(1, session, &command);
        (0..jobs).for_each(|_| cluster.run_job(1, 0));
        cluster.input(1, Event::SessionClosed(SessionId(session)));
        cluster.release_jobs(1);
        cluster.advance(100);
        assert_eq!(cluster.told(asked), "nothing");
        assert_eq!(
            (cluster.nodes[&1].figures().jobs.running, cluster.nodes[&1].figures().jobs.waiting),
            (0, 0)
        );
    }
}

#[test]
fn the_announcement_of_an_earlier_release_extends_the_timeouts() {
    for (bytes, is_replaced) in [(0, true), (16 << 20, false)] {
        let mut cluster = Cluster::current(3, |options| options.quiesce_after_ms = 0);
        let (leader, follower) = cluster.pair();
        let term = cluster.raft(leader).term();
        for id in (1..=3).filter(|id| *id != leader) {
            let frame = PeerFrame(Frame::Signal(Signal::Busy { bytes }));
            cluster.input(id, Event::Peer { from: NodeId(leader), frame });
        }
        cluster.advance(100);
        cluster.paused.insert(leader);
        cluster.advance(1_500);
        assert_eq!(cluster.raft(follower).term() > term, is_replaced);
    }
}

#[test]
fn a_congested_node_gets_no_large_replies_and_their_reads_do_not_time_out() {
    for (version, is_paused) in [(5, true), (4, false)] {
        let mut cluster = Cluster::current(3, |options| options.highest_version = version);
        let (leader, follower) = cluster.pair();
        cluster.call(leader, 1, "SETRANGE big 3000000 x");
        let expected = cluster.call(follower, 1, "GET big");
        cluster.nodes.get_mut(&follower).unwrap().set_congested(true);
        cluster.advance(100);
        let asked = cluster.ask(follower, 1, "GET big");
        cluster.advance(20_000);
        assert_eq!(cluster.answer(asked).is_none(), is_paused);
        assert_eq!(cluster.call(follower, 2, "STRLEN big"), Value::Integer(3_000_001));
        cluster.nodes.get_mut(&follower).unwrap().set_congested(false);
        cluster.advance(500);
        assert!(cluster.answer(asked) == Some(&expected));
    }
}

#[test]
fn a_congested_leader_builds_no_large_reply_and_its_read_does_not_time_out() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cluster.call(leader, 1, "SETRANGE big 3000000 x");
    let expected = cluster.call(leader, 1, "GET big");
    cluster.nodes.get_mut(&leader).unwrap().set_congested(true);
    let asked = [leader, follower].map(|node| cluster.ask(node, 1, "GET big"));
    cluster.advance(20_000);
    assert!(asked.iter().all(|asked| cluster.answer(*asked).is_none()));
    assert_eq!(cluster.call(leader, 2, "APPEND big y"), Value::Integer(3_000_002));
    cluster.nodes.get_mut(&leader).unwrap().set_congested(false);
    cluster.advance(500);
    assert!(asked.iter().all(|asked| cluster.answer(*asked) == Some(&expected)));
}
