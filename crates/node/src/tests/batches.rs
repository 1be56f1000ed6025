//! Frames that hold the messages of many groups.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use keypact_protocol::Wire;
use keypact_shared::wire::{Frame, PeerFrame};

use super::cluster::{Cluster, command, encoded};

type Sent = Rc<RefCell<Vec<PeerFrame>>>;

fn with_partitions(version: u32) -> (Cluster, Sent) {
    let mut cluster = Cluster::at_version(3, version);
    let sent = Sent::default();
    cluster.worlds.values_mut().for_each(|world| world.keeps_batches = true);
    assert!(cluster.call(1, 1, "KEYSPACE CREATE p PARTITIONS 12").is_ok());
    cluster.advance(100);
    let recorded = Rc::clone(&sent);
    cluster.loses = Box::new(move |_, _, frame| {
        recorded.borrow_mut().push(frame.clone());
        false
    });
    (cluster, sent)
}

#[test]
fn a_turn_sends_each_peer_one_frame_once_all_nodes_understand_it() {
    for version in [2, 3] {
        let (mut cluster, sent) = with_partitions(version);
        let asked =
            cluster.ask_together(1, 2, (0..200).map(|key| command(&format!("INCR p:{key}"))).collect());
        let counts: Vec<usize> = sent.take().iter().map(PeerFrame::message_count).collect();
        assert!(counts.iter().sum::<usize>() > 100, "{counts:?}");
        match version {
            2 => assert!(counts.iter().all(|count| *count == 1)),
            _ => assert_eq!(counts.len(), 2, "{counts:?}"),
        }
        assert_eq!(cluster.until_told(&asked), [":1"; 200]);
    }
}

#[test]
fn a_large_command_keeps_its_place_between_batches() {
    let (mut cluster, sent) = with_partitions(3);
    let (_, follower) = cluster.pair();
    let append = |bytes: usize| command(&format!("APPEND k {}", "x".repeat(bytes)));
    let asked = cluster.ask_together(follower, 2, [1, 1, 100_000, 1, 1, 1].map(append).into());
    assert!(sent.take().iter().map(PeerFrame::message_count).eq([2, 1, 3]));
    assert_eq!(cluster.until_told(&asked), [":1", ":2", ":100002", ":100003", ":100004", ":100005"]);
    assert!(sent.take().iter().any(|frame| frame.message_count() > 1 && frame.is_reply()));
}

#[test]
fn a_batch_that_is_cut_nested_or_too_long_is_refused() {
    let small = PeerFrame::for_driver(Bytes::from_static(b"abc"));
    let batch = |frames| PeerFrame(Frame::Batch(frames));
    let whole = encoded(&batch(vec![small.clone()]));
    assert_eq!(encoded(&PeerFrame::decode(whole.clone()).unwrap()), whole);
    assert!((2..whole.len()).all(|length| PeerFrame::decode(whole.slice(..length)).is_err()));
    for frames in [vec![batch(vec![small.clone()])], vec![small; 1_025]] {
        assert!(PeerFrame::decode(encoded(&batch(frames))).is_err());
    }
}
