//! Links that stay cut, and the relaying of frames around them. Scenario `partial-partitions` covers the keyspaces' progress.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use keypact_catalog::{CATALOG, DEFAULT};
use keypact_protocol::{NodeId, Wire};
use keypact_shared::peers::overlay::Overlay;
use keypact_shared::wire::overlay::{Envelope, LinkState, OverlayFrame, RELAYS_MAX};
use keypact_shared::wire::{Frame, PeerFrame};

use super::cluster::{Cluster, encoded};
use crate::Event;

type Captured = Rc<RefCell<Vec<(u64, u64, PeerFrame)>>>;

/// Loses the frames for which `rule` holds, and keeps them for the test.
fn capture(cluster: &mut Cluster, rule: impl Fn(u64, u64, &Frame) -> bool + 'static) -> Captured {
    let captured = Captured::default();
    let kept = captured.clone();
    cluster.loses = Box::new(move |from, to, frame| {
        let is_lost = rule(from, to, &frame.0);
        kept.borrow_mut().extend(is_lost.then(|| (from, to, frame.clone())));
        is_lost
    });
    captured
}

fn cut(cluster: &mut Cluster, a: u64, b: u64) -> Captured {
    capture(cluster, move |from, to, _| [from, to] == [a, b] || [from, to] == [b, a])
}

fn is_relayed(cluster: &Cluster, a: u64, b: u64) -> bool {
    let relays =
        |from, to| cluster.nodes[&from].members().relayed_peers().iter().any(|(peer, _)| peer.0 == to);
    relays(a, b) && relays(b, a)
}

fn is_alive(cluster: &Cluster, at: u64, peer: u64) -> bool {
    cluster.nodes[&at].status().nodes.iter().any(|node| node.id == peer && node.alive)
}

#[test]
fn a_write_that_was_lost_on_a_cut_link_is_resent_through_the_third_node() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    let term = cluster.raft(leader).term();
    let began_ns = cluster.now_ns;
    cut(&mut cluster, leader, follower);
    let asked = cluster.ask(follower, 1, "INCR n");
    assert_eq!(cluster.until_told(&[asked]), [":1"]);
    assert!(cluster.now_ns - began_ns < 1_000_000_000, "it does not wait for the forwarding timeout");
    assert_eq!(cluster.raft(leader).term(), term);
    assert_eq!(
        cluster.nodes[&follower].members().relayed_peers(),
        [(NodeId(leader), NodeId(6 - leader - follower))]
    );
}

/// Here that request creates the coordinator of transactions. The catalog keeps its leader, so no election repeats it.
#[test]
fn an_idempotent_request_to_the_catalog_that_was_lost_on_a_cut_link_is_resent() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k PARTITIONS 1").is_ok());
    cluster.advance(2_000);
    let leads = |node: &u64| cluster.nodes[node].plane.groups.get(CATALOG).is_some_and(|it| it.core.leads());
    let controller = (1..=3).find(leads).expect("the cluster is ready");
    let other = controller % 3 + 1;
    cut(&mut cluster, controller, other);
    let asked = cluster.ask(other, 1, "MSET k:a 1 b 2");
    cluster.advance(3_000);
    assert_eq!(cluster.told(asked), "+OK");
    assert!(cluster.nodes[&controller].plane.groups.get(CATALOG).is_some_and(|it| it.core.leads()));
}

#[test]
fn a_link_whose_bulk_connection_alone_is_silent_is_relayed_until_that_recovers() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    let report = |cluster: &mut Cluster, silence_ms| {
        cluster.nodes.get_mut(&leader).unwrap().set_bulk_silence(NodeId(follower), silence_ms);
        cluster.advance(2_000);
    };
    capture(&mut cluster, move |from, _, frame| from == follower && matches!(frame, Frame::Forward { .. }));
    let term = cluster.raft(leader).term();
    let asked = cluster.ask(follower, 1, "INCR n");
    report(&mut cluster, 1_250);
    assert!(is_relayed(&cluster, leader, follower));
    assert_eq!((cluster.told(asked).as_str(), cluster.raft(leader).term()), (":1", term));
    for silence_ms in [0, 1_000] {
        report(&mut cluster, silence_ms);
        assert!(
            cluster.nodes.values().all(|node| node.members().relayed_peers().is_empty()),
            "{silence_ms} ms"
        );
    }
}

#[test]
fn closing_the_failed_connection_does_not_disturb_relayed_commands() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cut(&mut cluster, leader, follower);
    cluster.advance(1_000);
    let asked = [cluster.ask(follower, 1, "INCR n"), cluster.ask(follower, 1, "INCR n")];
    cluster.input(follower, Event::Unreachable(NodeId(leader)));
    assert_eq!(cluster.until_told(&asked), [":1", ":2"]);
}

#[test]
fn traffic_returns_to_a_recovered_link_and_the_overlay_falls_silent() {
    let mut cluster = Cluster::current(3, |_| ());
    cut(&mut cluster, 1, 2);
    cluster.until(|cluster| is_relayed(cluster, 1, 2));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(500);
    assert!(is_relayed(&cluster, 1, 2), "a flapping link is not used at once");
    cluster.advance(1_500);
    assert!(cluster.nodes.values().all(|node| node.members().relayed_peers().is_empty()));
    let overlay_frames = capture(&mut cluster, |_, _, frame| matches!(frame, Frame::Overlay(_)));
    cluster.advance(5_000);
    assert_eq!(overlay_frames.borrow().len(), 0);
}

/// Traffic returns after a second, so some of these relays fail too late for that to be noticed before.
#[test]
fn a_write_that_was_lost_in_a_relay_is_resent_although_traffic_has_returned_to_the_link() {
    for recovered_ms in (500..=1_100).step_by(100) {
        let mut cluster = Cluster::current(3, |_| ());
        let (leader, follower) = cluster.pair();
        cut(&mut cluster, leader, follower);
        cluster.until(|cluster| is_relayed(cluster, leader, follower));
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(recovered_ms);
        cluster.crash(6 - leader - follower, false);
        let asked = cluster.ask(follower, 1, "INCR n");
        cluster.advance(3_000);
        assert_eq!(cluster.told(asked), ":1", "{recovered_ms} ms");
    }
}

fn cut_all(cluster: &mut Cluster, links: Vec<[u64; 2]>) {
    capture(cluster, move |from, to, _| links.contains(&[from, to]) || links.contains(&[to, from]));
}

/// Connects four nodes in a line that ends at the leader, and then repairs the link between the ends. Returns them in that order.
fn line_with_a_recovering_link() -> (Cluster, [u64; 4]) {
    let mut cluster = Cluster::current(4, |_| ());
    let leads = |node: &u64| cluster.nodes[node].plane.groups.get(DEFAULT).is_some_and(|it| it.core.leads());
    let leader = (1..=4).find(leads).expect("the cluster is ready");
    let others: Vec<u64> = (1..=4).filter(|node| *node != leader).collect();
    // The lowest id is the preferred relay, so the leader loses only one peer at each step, and keeps its majority.
    let [second, first, origin] = others[..] else { panic!("{others:?}") };
    cut_all(&mut cluster, vec![[origin, second], [first, leader]]);
    cluster.until(|cluster| is_relayed(cluster, origin, second) && is_relayed(cluster, first, leader));
    cut_all(&mut cluster, vec![[origin, second], [first, leader], [origin, leader]]);
    cluster.until(|cluster| is_relayed(cluster, origin, leader) && is_relayed(cluster, origin, second));
    let paths = cluster.nodes[&origin].shared.peers.overlay().relayed();
    assert_eq!(paths.get(&NodeId(leader)), Some(&vec![first, second]));
    cut_all(&mut cluster, vec![[origin, second], [first, leader]]);
    (cluster, [origin, first, second, leader])
}

fn count_logged(cluster: &Cluster, node: u64, text: &str) -> usize {
    cluster.worlds[&node].logged.iter().filter(|event| event.message.contains(text)).count()
}

/// The earliest failures are noticed before traffic returns, and the latest after it. The origin has no link to the second relay.
#[test]
fn a_write_that_was_lost_in_either_of_two_relays_is_resent_and_the_loss_is_logged() {
    for position in [1, 2] {
        for recovered_ms in [300, 700, 900] {
            let case = format!("relay {position} fails after {recovered_ms} ms");
            let (mut cluster, line) = line_with_a_recovering_link();
            let [origin, first, second, leader] = line;
            let notice = format!("node {origin} reports that messages may have been lost");
            cluster.advance(recovered_ms);
            assert!(is_relayed(&cluster, origin, leader), "{case}");
            let earlier_notices = count_logged(&cluster, leader, &notice);
            cluster.crash(line[position], false);
            let asked = cluster.ask(origin, 1, "INCR n");
            cluster.advance(3_000);
            assert_eq!(cluster.told(asked), ":1", "{case}");
            let failure =
                format!("the former path to node {leader} through node {first}, {second} has failed");
            assert_eq!(count_logged(&cluster, origin, &failure), 1, "{case}");
            assert!(count_logged(&cluster, leader, &notice) > earlier_notices, "{case}");
        }
    }
}

#[test]
fn leaving_two_working_relays_reports_no_loss() {
    let (mut cluster, [origin, _, _, leader]) = line_with_a_recovering_link();
    cluster.advance(5_000);
    for (node, peer) in [(origin, leader), (leader, origin)] {
        assert_eq!(count_logged(&cluster, node, &format!("the link to node {peer} works again")), 1);
        assert_eq!(count_logged(&cluster, node, &format!("the former path to node {peer} ")), 0);
    }
}

#[test]
fn a_dead_paused_or_restarted_node_causes_no_detour() {
    let mut cluster = Cluster::current(5, |_| ());
    cluster.paused.insert(5);
    cluster.advance(2_000);
    cluster.paused.clear();
    cluster.advance(1_000);
    for is_noticed in [true, false] {
        cluster.crash(4, is_noticed);
        cluster.advance(2_000);
        cluster.start(4);
        cluster.advance(2_000);
    }
    let logged = cluster.worlds.values().flat_map(|world| &world.logged);
    assert_eq!(logged.filter(|event| event.message.contains("relaying")).count(), 0);
    assert!((1..=5).all(|node| is_alive(&cluster, 1, node)));
}

#[test]
fn a_restarted_node_is_relayed_only_if_its_link_stays_down() {
    for (down_ms, needs_relay) in [(700, false), (1_500, true)] {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.advance(500);
        cluster.crash(2, true);
        cluster.advance(1_000);
        cut(&mut cluster, 1, 2);
        cluster.start(2);
        cluster.advance(down_ms);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(500);
        let has_relay = |node| !cluster.nodes[&node].members().relayed_peers().is_empty();
        assert_eq!([1, 2].map(has_relay), [needs_relay; 2], "{down_ms} ms");
    }
}

#[test]
fn a_node_that_skips_rounds_does_not_call_a_connected_peer_silent() {
    let mut overlay = Overlay::new(NodeId(1), 1, 1);
    let peer = NodeId(2);
    overlay.round(&[(peer, 400)].into(), 0);
    for expected in [LinkState::Silent, LinkState::OneWay] {
        let frames = overlay.tables(&[]);
        let [(_, PeerFrame(Frame::Overlay(OverlayFrame::Table(table))))] = &frames[..] else {
            panic!("{frames:?}")
        };
        assert_eq!(table.route(peer.0).map(|route| route.link), Some(expected));
        overlay.heard_directly(peer, 1);
    }
}

#[test]
fn a_publish_stops_waiting_for_a_peer_that_died_behind_a_relay() {
    let mut cluster = Cluster::current(3, |_| ());
    cut(&mut cluster, 1, 2);
    cluster.until(|cluster| is_relayed(cluster, 1, 2));
    cluster.input(1, Event::Unreachable(NodeId(2)));
    cluster.crash(2, false);
    cluster.advance(1_000);
    assert_eq!(cluster.run(1, 1, "PUBLISH news hello"), ":0");
}

#[test]
fn frames_that_were_held_up_in_the_failed_link_are_not_delivered_after_later_ones() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(2, 1, "SUBSCRIBE news");
    let held_up = cut(&mut cluster, 1, 2);
    cluster.call(1, 1, "PUBLISH news first");
    cluster.until(|cluster| is_relayed(cluster, 1, 2));
    cluster.call(1, 1, "PUBLISH news second");
    for (from, to, frame) in held_up.take() {
        cluster.input(to, Event::Peer { from: NodeId(from), frame });
    }
    let received = format!("{:?}", cluster.worlds[&2].pushes);
    assert!(received.contains("second") && !received.contains("first"), "{received}");
}

#[test]
fn a_peer_that_hears_nobody_counts_as_down() {
    let mut cluster = Cluster::current(3, |_| ());
    capture(&mut cluster, |_, to, _| to == 3);
    cluster.advance(2_000);
    assert!(!is_alive(&cluster, 1, 3) && is_alive(&cluster, 1, 2));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(500);
    assert!(is_alive(&cluster, 1, 3) && is_alive(&cluster, 3, 1));
}

#[test]
fn a_command_that_was_dropped_while_its_sender_seemed_deaf_is_sent_again() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    capture(&mut cluster, move |_, to, _| to == follower);
    cluster.until(|cluster| cluster.nodes[&leader].shared.peers.overlay().ignores(NodeId(follower)));
    // The follower hears again, but the leader has yet to learn that.
    capture(&mut cluster, move |from, _, frame| from == follower && matches!(frame, Frame::Overlay(_)));
    cluster.advance(100);
    let forwarded = cluster.nodes[&follower].counters().forwarded;
    let asked = cluster.ask(follower, 1, "GET k");
    cluster.until(|cluster| cluster.nodes[&follower].counters().forwarded > forwarded);
    assert_eq!(cluster.told(asked), "nothing");
    let healed_ns = cluster.now_ns;
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&[asked]), ["_"]);
    assert!(cluster.now_ns - healed_ns < 1_000_000_000, "it does not wait for the forwarding timeout");
}

#[test]
fn nothing_is_relayed_while_a_member_runs_an_earlier_release() {
    let mut cluster = Cluster::current(3, |options| {
        (options.format, options.highest_version) = (2, if options.config.id.0 == 3 { 2 } else { 3 })
    });
    let lost = capture(&mut cluster, |from, to, frame| from + to == 3 || matches!(frame, Frame::Overlay(_)));
    cluster.advance(3_000);
    assert!(!lost.borrow().is_empty());
    assert!(lost.borrow().iter().all(|(_, _, frame)| !matches!(frame.0, Frame::Overlay(_))));
}

fn relayed(incarnation: u64, remaining: Vec<u64>, bytes: Bytes) -> PeerFrame {
    let envelope = Envelope { origin: 3, incarnation, remaining, is_bulk: false, is_reply: false };
    PeerFrame(Frame::Overlay(OverlayFrame::Relayed(envelope, bytes)))
}

#[test]
fn a_relayed_frame_counts_only_from_the_current_incarnation() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.crash(3, true);
    let payload = encoded(&PeerFrame(Frame::Overlay(OverlayFrame::PathChanged)));
    for (incarnation, bytes, counts) in
        [(0, payload.clone(), false), (1, Bytes::new(), false), (1, payload, true)]
    {
        cluster.input(1, Event::Peer { from: NodeId(2), frame: relayed(incarnation, Vec::new(), bytes) });
        assert_eq!(is_alive(&cluster, 1, 3), counts);
    }
}

#[test]
fn relayed_frames_survive_encoding_and_are_bounded() {
    let payload = encoded(&PeerFrame::for_driver(Bytes::from_static(b"poll")));
    let decode = |hops| PeerFrame::decode(encoded(&relayed(1, vec![9; hops], payload.clone())));
    assert_eq!(decode(0).unwrap().driver_message(NodeId(2)), Some((NodeId(3), &b"poll"[..])));
    assert_eq!(decode(RELAYS_MAX).unwrap().driver_message(NodeId(2)), None);
    assert!(decode(RELAYS_MAX + 1).is_err());
}
