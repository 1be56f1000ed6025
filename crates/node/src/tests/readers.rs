//! Readers and `MAXSTALENESS`, for every protocol with a log. Node 4 has the reader, and node 5 is its neighbor.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_replica::Replica;
use keypact_resp::Value;
use keypact_shared::wire::Frame;
use keypact_shared::wire::readers::ReaderMessage;

use super::cluster::Cluster;
use super::regional_placement::{cut_off, groups, located, ok, until_placed};
use super::sizes::{pairs, subset};
use crate::Event;

const PROTOCOLS: [&str; 3] = ["raft", "chain", "leader-follower"];

fn with_keyspace(options: &str) -> Cluster {
    let mut cluster = located("us us us eu eu", |options| {
        options.memory_budget_bytes = Some(16 << 20);
        options.config.checkpoint_after_bytes = 256 << 10;
    });
    ok(&mut cluster, 1, &format!("KEYSPACE CREATE k HOME us SURVIVE zone READS stale REPLICATION {options}"));
    until_placed(&mut cluster);
    cluster
}

fn replica(cluster: &Cluster, node: u64) -> Option<&Replica> {
    cluster.nodes.get(&node)?.plane.groups.get(groups(cluster, "k")[0].id)
}

fn leader(cluster: &Cluster) -> Option<u64> {
    (1..=3).find(|node| replica(cluster, *node).is_some_and(|replica| replica.core.leads()))
}

fn until_copied(cluster: &mut Cluster) {
    cluster.until(|cluster| {
        let pair = replica(cluster, 4).zip(leader(cluster).and_then(|node| replica(cluster, node)));
        pair.is_some_and(|(reader, leader)| {
            let view = reader.core.view();
            view.serves_stale
                && view.applied == leader.core.view().applied
                && reader.core.state_hash() == leader.core.state_hash()
        })
    });
}

fn fill(cluster: &mut Cluster, prefix: &str) {
    for number in 0..40 {
        ok(cluster, 1, &format!("SET k:{prefix}{number} {}", "x".repeat(1_000 + 2_000 * number)));
    }
}

fn snapshots(cluster: &Cluster) -> u64 {
    cluster.nodes[&4].counters().snapshots_installed
}

#[test]
fn a_reader_catches_up_through_lost_frames_restarts_and_absence() {
    for protocol in subset(&PROTOCOLS, &[0]) {
        let mut cluster = with_keyspace(protocol);
        fill(&mut cluster, "a");
        let mut random = 1u32;
        cluster.loses = Box::new(move |_, _, frame| {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            matches!(frame.0, Frame::Reader { .. }) && random >> 29 == 0
        });
        ok(&mut cluster, 1, "KEYSPACE ALTER k READERS eu");
        until_copied(&mut cluster);
        fill(&mut cluster, "b");
        until_copied(&mut cluster);
        assert_eq!(snapshots(&cluster), 1, "{protocol}");
        cut_off(&mut cluster, &[4]);
        cluster.crash(4, true);
        cluster.start(4);
        assert_eq!(cluster.call(4, 1, "STRLEN k:b39"), Value::Integer(79_000), "{protocol}");
        cluster.advance(11_000);
        fill(&mut cluster, "c");
        for node in 1..=3 {
            assert!(cluster.nodes[&node].memory_report().snapshot_bytes <= 512 << 10, "{protocol}");
        }
        cut_off(&mut cluster, &[]);
        until_copied(&mut cluster);
        assert_eq!(snapshots(&cluster), 1, "{protocol}: one since the restart");
    }
}

#[test]
fn a_reader_follows_a_new_leader_without_a_snapshot() {
    for protocol in PROTOCOLS {
        let mut cluster = with_keyspace(&format!("{protocol} READERS eu"));
        ok(&mut cluster, 1, "SET k:a 1");
        cluster.crash(leader(&cluster).expect("one leads"), true);
        cluster.advance(4_000);
        ok(&mut cluster, 4, "SET k:a 2");
        until_copied(&mut cluster);
        assert_eq!(snapshots(&cluster), 0, "{protocol}");
    }
}

#[test]
fn a_reader_gives_up_writes_that_a_failover_lost() {
    let mut cluster = with_keyspace("leader-follower ACKS 0 READERS eu");
    until_copied(&mut cluster);
    let old = leader(&cluster).expect("one leads");
    cut_off(&mut cluster, &[old, 4]);
    (0..5).for_each(|_| ok(&mut cluster, old, "SET k:lost 1"));
    assert_eq!(cluster.call(4, 1, "GET k:lost"), Value::bulk("1"));
    cluster.crash(old, true);
    cut_off(&mut cluster, &[]);
    until_copied(&mut cluster);
    cut_off(&mut cluster, &[4]);
    cluster.crash(4, true);
    cluster.start(4);
    assert_eq!(cluster.call(4, 1, "GET k:lost"), Value::Null);
}

#[test]
fn stale_reads_stay_in_the_region_until_they_would_be_too_old() {
    for protocol in PROTOCOLS {
        let mut cluster = with_keyspace(&format!("{protocol} READERS eu MAXSTALENESS 500"));
        ok(&mut cluster, 1, "SET k:a 1");
        until_copied(&mut cluster);
        cluster.advance(500);
        cluster.loses = Box::new(|_, to, frame| to == 4 && matches!(frame.0, Frame::Reader { .. }));
        ok(&mut cluster, 4, "READONLY");
        ok(&mut cluster, 4, "SET k:a 2");
        assert_eq!([4, 5].map(|node| cluster.run(node, 2, "GET k:a")), ["1", "1"], "{protocol}");
        assert_eq!(cluster.call(4, 1, "GET k:a"), Value::bulk("2"), "{protocol}: the writer sees its write");
        cluster.advance(500);
        for node in [4, 5] {
            assert_eq!(cluster.call(node, 2, "GET k:a"), Value::bulk("2"), "{protocol}");
        }
    }
}

/// The answers from before the write are too old when they arrive, and the later ones name a position that the reader lacks.
#[test]
fn delayed_answers_to_probes_do_not_make_a_reader_fresh() {
    for protocol in subset(&PROTOCOLS, &[0]) {
        let mut cluster = with_keyspace(&format!("{protocol} READERS eu MAXSTALENESS 500"));
        ok(&mut cluster, 1, "SET k:a 1");
        until_copied(&mut cluster);
        cluster.advance(500);
        let delayed = Rc::new(RefCell::new(Vec::new()));
        let captured = Rc::clone(&delayed);
        cluster.loses = Box::new(move |from, to, sent| {
            let Frame::Reader { frame, .. } = &sent.0 else { return false };
            if to == 4 && matches!(frame.message, ReaderMessage::Fresh(..)) {
                captured.borrow_mut().push(Event::Peer { from: NodeId(from), frame: sent.clone() });
            }
            to == 4
        });
        cluster.until(|_| !delayed.borrow().is_empty());
        ok(&mut cluster, 1, "SET k:a 2");
        assert_eq!(cluster.run(4, 2, "GET k:a"), "1", "{protocol}: the reader lacks the write");
        let before_write = delayed.borrow().len();
        cluster.advance(510);
        let answers = delayed.take();
        assert!(answers.len() > before_write, "{protocol}: the reader still probes");
        for answer in answers {
            cluster.input(4, answer);
            assert_eq!(cluster.call(4, 2, "GET k:a"), Value::bulk("2"), "{protocol}");
        }
    }
}

#[test]
fn members_that_are_cut_off_keep_to_the_bound_too() {
    for (protocol, node) in pairs(&PROTOCOLS, &[1, 2, 3]) {
        let mut cluster = with_keyspace(&format!("{protocol} MAXSTALENESS 500"));
        ok(&mut cluster, 1, "SET k:a 1");
        cluster.advance(500);
        cut_off(&mut cluster, &[node]);
        assert_eq!(cluster.run(node, 2, "GET k:a"), "1", "{protocol} at {node}");
        cluster.advance(3_000);
        assert!(matches!(cluster.call(node, 2, "GET k:a"), Value::Error(_)), "{protocol} at {node}");
    }
}

#[test]
fn a_node_that_missed_the_creation_follows_the_bound_of_default() {
    for (bound, expected) in [("none", "_"), ("500", "-CLUSTERDOWN")] {
        let mut cluster = located("us eu ap", |_| ());
        ok(&mut cluster, 1, &format!("KEYSPACE ALTER default MAXSTALENESS {bound}"));
        cut_off(&mut cluster, &[3]);
        cluster.advance(3_000);
        ok(&mut cluster, 1, "KEYSPACE CREATE k MAXSTALENESS 500");
        ok(&mut cluster, 1, "SET k:a 1");
        ok(&mut cluster, 3, "READONLY");
        let read = cluster.ask(3, 1, "GET k:a");
        assert_eq!(cluster.until_told(&[read]), [expected]);
    }
}

#[test]
fn a_reader_that_is_cut_off_hides_expired_keys() {
    let mut cluster = with_keyspace("raft READERS eu");
    ok(&mut cluster, 1, "SET k:short 1 PX 8000");
    ok(&mut cluster, 1, "SET k:extended 1 PX 8000");
    ok(&mut cluster, 1, "SET k:long 1");
    until_copied(&mut cluster);
    cut_off(&mut cluster, &[4]);
    assert_eq!(cluster.call(1, 1, "PERSIST k:extended"), Value::Integer(1));
    assert_eq!(cluster.call(4, 1, "GET k:short"), Value::bulk("1"));
    cluster.advance(8_000);
    assert_eq!(cluster.call(4, 1, "GET k:short"), Value::Null);
    let listing = cluster.ask(4, 1, "KEYS k:*");
    assert_eq!(cluster.until_told(&[listing]), ["k:long"]);
    assert_eq!(cluster.keys_told(listing), Some(1));
    cut_off(&mut cluster, &[]);
    until_copied(&mut cluster);
    assert_eq!(cluster.call(4, 1, "GET k:extended"), Value::bulk("1"));
}

#[test]
fn a_connection_that_wrote_before_a_failover_still_reads_at_the_reader() {
    let mut cluster = with_keyspace("leader-follower READERS eu");
    ok(&mut cluster, 4, "READONLY");
    ok(&mut cluster, 4, "SET k:a 1");
    until_copied(&mut cluster);
    let next = leader(&cluster).expect("one leads") % 3 + 1;
    ok(&mut cluster, 1, &format!("KEYSPACE FAILOVER k TO {next}"));
    fill(&mut cluster, "b");
    until_copied(&mut cluster);
    cut_off(&mut cluster, &[4]);
    assert_eq!(cluster.call(4, 1, "GET k:a"), Value::bulk("1"));
}
