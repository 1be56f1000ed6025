//! Queues, probes, and which peers are kept.

use tokio::runtime::Runtime;

use super::*;
use crate::testing::{ends, message, runtime};
use crate::wire::compression;

const PEER: NodeId = NodeId(2);

fn member(id: u64) -> Member {
    Member { id, incarnation: 1, resp: String::new(), peer: String::new(), http: String::new() }
}

fn links(limits: &Limits) -> Links {
    Links::new(NodeId(1), &[member(1), member(2)], limits)
}

fn connect(runtime: &Runtime, links: &mut Links, traffic: Traffic) -> (LinkId, std::net::TcpStream) {
    let (ours, theirs) = ends(runtime).unwrap();
    (links.connect(PEER, traffic, Socket::Main(ours.into_split().1.into()), true).unwrap(), theirs)
}

#[test]
fn dropped_messages_are_counted() {
    let runtime = runtime();
    let mut links = links(&Limits { bulk_bytes: 100, ..Limits::default() });
    [PEER, NodeId(9)].into_iter().for_each(|to| links.send(to, Traffic::Bulk, &message(0)));
    assert_eq!(links.figures.dropped_unconnected, 2);
    let _bulk = connect(&runtime, &mut links, Traffic::Bulk);
    (0..100).for_each(|number| links.send(PEER, Traffic::Bulk, &message(number)));
    let (sent, dropped) = (links.figures.messages_out, links.figures.dropped_full);
    assert!(sent > 1 && dropped > 1 && sent + dropped == 100, "{sent} queued, {dropped} dropped");
    assert!(links.write().is_empty());
    links.frame_bytes = 2;
    links.send(PEER, Traffic::Bulk, &message(0));
    assert_eq!((links.figures.dropped_long, links.sends().count()), (1, 0));
}

#[test]
fn silence_of_the_bulk_connection_counts_only_while_the_control_connection_delivers() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let [(control, _a), (bulk, _b)] = CLASSES.map(|traffic| connect(&runtime, &mut links, traffic));
    let ticks = [(Some(bulk), 0), (Some(control), 100), (None, 100), (Some(control), 200), (Some(bulk), 0)];
    for (delivers, expected_ms) in ticks {
        delivers.into_iter().for_each(|id| links.link(id).unwrap().silent_ms = 0);
        links.tick(100, 5_000);
        assert_eq!(links.bulk_silences().collect::<Vec<_>>(), [(PEER, expected_ms)]);
    }
}

#[test]
fn one_silent_connection_is_noticed_and_both_are_reset() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let [(control, _a), (bulk, _b)] = CLASSES.map(|traffic| connect(&runtime, &mut links, traffic));
    let reader = runtime.spawn(std::future::pending::<()>());
    links.link(control).unwrap().reader = Some(reader.abort_handle());
    for _ in 0..3 {
        assert_eq!(links.tick(100, 300), []);
        assert_eq!(links.sends().count(), 2, "both are probed");
        assert!(links.write().is_empty());
        links.link(control).unwrap().silent_ms = 0;
    }
    assert_eq!(links.tick(100, 300), [bulk]);
    assert_eq!(links.reset(PEER), 2);
    assert!(runtime.block_on(reader).unwrap_err().is_cancelled());
    let _again = connect(&runtime, &mut links, Traffic::Bulk);
    assert!(links.link(bulk).is_none(), "the end of the old connection cannot affect the new one");
}

#[test]
fn the_synced_position_precedes_a_message_unless_the_peer_is_old() {
    let runtime = runtime();
    for has_probes in [true, false] {
        let mut links = links(&Limits::default());
        let (id, _theirs) = connect(&runtime, &mut links, Traffic::Bulk);
        links.link(id).unwrap().has_probes = has_probes;
        links.synced = Lsn(7);
        let mut expected = Vec::new();
        match has_probes {
            true => frame::encode_probe(Lsn(7), &mut expected),
            false => assert_eq!(links.tick(100, 0), []),
        }
        for number in 0..2 {
            links.send(PEER, Traffic::Bulk, &message(number));
            frame::encode_message(&message(number), 1_000, &mut expected);
        }
        assert_eq!(links.link(id).unwrap().unsent(), Some(&expected[..]));
    }
}

#[test]
fn a_full_socket_is_not_written() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let (id, _theirs) = connect(&runtime, &mut links, Traffic::Bulk);
    links.link(id).unwrap().is_full = true;
    links.send(PEER, Traffic::Bulk, &message(0));
    assert!(links.sends().count() == 0 && links.write().is_empty() && !links.has_work());
    links.mark_writable(id);
    assert_eq!(links.sends().count(), 1);
}

#[test]
fn a_removed_node_is_kept_while_connected_or_needed() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let number = links.peers[0].number;
    let _bulk = connect(&runtime, &mut links, Traffic::Bulk);
    links.keep(&[member(1)], &[]);
    assert_eq!(links.reset(PEER), 1);
    links.keep(&[member(1)], &[(PEER, Incarnation(1))]);
    assert!(links.address(PEER, number).is_some());
    links.keep(&[member(1)], &[]);
    assert!(links.peers.is_empty());
    links.expect(&[(NodeId(1), Incarnation(1)), (PEER, Incarnation(1))]);
    assert!(links.peers.len() == 1 && links.address(PEER, number).is_none(), "it has a new entry");
    let _bulk = connect(&runtime, &mut links, Traffic::Bulk);
    links.expect(&[(PEER, Incarnation(1))]);
    assert!(links.has(PEER, Traffic::Bulk));
}

#[test]
fn a_new_address_disconnects_the_old_process() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let number = links.peers[0].number;
    let (id, _theirs) = connect(&runtime, &mut links, Traffic::Bulk);
    links.add(&[member(1), member(2)]);
    assert!(links.link(id).is_some());
    links.add(&[member(1), Member { peer: "elsewhere:1".to_owned(), ..member(2) }]);
    assert!(links.link(id).is_none());
    assert_eq!(links.address(PEER, number).as_deref(), Some("elsewhere:1"));
}

#[test]
fn a_long_queue_is_compressed_over_many_turns() {
    let runtime = runtime();
    let mut links = links(&Limits::default());
    let _bulk = connect(&runtime, &mut links, Traffic::Bulk);
    links.compress(|peer| peer == PEER);
    links.send(PEER, Traffic::Bulk, &PeerFrame::for_driver(vec![0; 8 * compression::TURN_BYTES].into()));
    while links.has_work() {
        let before = links.queued_bytes();
        assert!(links.write().is_empty());
        assert!(before - links.queued_bytes() < 2 * compression::TURN_BYTES);
    }
    assert_eq!(links.figures.compression_input_bytes, links.figures.bytes_out);
    assert!(links.figures.compression_output_bytes < links.figures.bytes_out / 100);
}
