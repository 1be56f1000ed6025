//! Promotion rules that random runs seldom reach, or cannot judge because the policy allows losses.

use alloc::vec::Vec;

use keypact_log::Position;
use keypact_protocol::{NodeId, Wire};

use crate::control::{Content, FailoverError, Frame, Lease, Phase, Placement, Signal};
use crate::leader_follower::{Body, Controller, Durability, Message, Succession, SuccessionConfig};

const MS: u64 = 1_000_000;

fn active(nodes: &[u64]) -> Vec<Placement> {
    nodes.iter().map(|node| Placement::new(NodeId(*node), 1, Phase::Active)).collect()
}

/// Three members, led by node 1 with a lease granted at time 0.
fn group(acks: usize, durability: Durability) -> Controller {
    let group = Succession::new(SuccessionConfig::new([1, 2, 3].map(NodeId).into(), acks));
    let mut controller = Controller::new(group, Lease::new(1_000 * MS, 0), 0);
    controller.set_target(active(&[1, 2, 3]), acks, durability, 0);
    controller.report(NodeId(1), &Message { epoch: 1, body: Body::Renew { sent_ns: 0, last: 1 } }.into(), 0);
    controller
}

/// The member reports a log of `index` entries from epoch 1.
fn sealed(controller: &mut Controller, node: u64, index: u64, intact: bool, now_ms: u64) {
    let epoch = controller.succession().sealing().expect("a leader change is in progress").epoch;
    let last = Position { index, term: u64::from(index > 0) };
    let message = Message { epoch, body: Body::Sealed { last, visible: 0 } };
    controller.report(NodeId(node), &Frame(Content::Message { message, intact }), now_ms * MS);
}

#[test]
fn after_a_removal_a_follower_without_the_earlier_writes_is_promoted_only_by_force() {
    let mut controller = group(1, Durability::Synced);
    controller.set_target(active(&[1, 3]), 1, Durability::Synced, 0);
    controller.report(NodeId(1), &Frame::signal(1, Signal::Progress { synced: [1, 2, 3].into() }), 0);
    controller.report(NodeId(1), &Frame::signal(1, Signal::Drained), 0);
    sealed(&mut controller, 1, 10, true, 0);
    assert_eq!(controller.succession().config().members, [NodeId(1), NodeId(3)]);
    assert!(!controller.is_settled(), "node 2 must keep its copy until the new configuration has committed");

    // Node 1 dies with the controller. Entry 10 was acknowledged by node 2 only.
    let mut saved = Vec::new();
    controller.succession().encode(&mut saved);
    let mut controller = Controller::new(
        Succession::decode(saved.into()).expect("it was just encoded"),
        Lease::new(1_000 * MS, 0),
        0,
    );
    controller.set_target(active(&[1, 3]), 1, Durability::Synced, 0);
    controller.tick(1_100 * MS);
    let mut caught_up = controller.clone();
    sealed(&mut caught_up, 3, 10, true, 1_100);
    assert_eq!(caught_up.leader(), Some(NodeId(3)));

    sealed(&mut controller, 3, 9, true, 60_000);
    assert_eq!(controller.failover(None, false, 60_000 * MS).err(), Some(FailoverError::WouldLoseWrites));
    controller.failover(None, true, 60_000 * MS).expect("node 3 is sealed");
    assert_eq!(controller.leader(), Some(NodeId(3)));
    assert!(controller.succession().current().forced);
}

#[test]
fn a_leader_that_restarts_empty_does_not_wipe_its_followers() {
    let mut controller = group(0, Durability::Unlogged);
    controller.report(NodeId(1), &Message { epoch: 1, body: Body::Resigned }.into(), 0);
    sealed(&mut controller, 1, 0, false, 0);
    controller.tick(3_000 * MS);
    assert_eq!(controller.leader(), None);
    sealed(&mut controller, 3, 10, true, 3_000);
    assert_eq!(controller.leader(), Some(NodeId(3)));
    let [loss] = controller.succession().losses() else { panic!("one loss is reported") };
    assert!(loss.answered && loss.member == NodeId(1) && loss.after == 10, "{loss}");
}

#[test]
fn an_asynchronous_failover_waits_for_the_most_advanced_follower() {
    let mut controller = group(0, Durability::Synced);
    controller.tick(1_100 * MS);
    sealed(&mut controller, 2, 5, true, 1_101);
    sealed(&mut controller, 3, 9, true, 1_150);
    controller.tick(1_400 * MS);
    assert_eq!(controller.leader(), Some(NodeId(3)));
}

#[test]
fn acks_are_raised_even_while_a_follower_is_down() {
    let mut controller = group(0, Durability::Synced);
    controller.set_target(active(&[1, 2, 3]), 2, Durability::Synced, 0);
    controller.report(NodeId(1), &Frame::signal(1, Signal::Progress { synced: [1, 2].into() }), 0);
    controller.report(NodeId(1), &Frame::signal(1, Signal::Drained), 0);
    assert!(controller.is_changing_acks());
    sealed(&mut controller, 1, 10, true, 0);
    assert_eq!((controller.succession().config().acks, controller.is_changing_acks()), (2, false));
}

#[test]
fn a_replaced_replica_does_not_count_towards_the_quorum() {
    let mut controller = group(1, Durability::Synced);
    let mut replicas = active(&[1, 2]);
    replicas.push(Placement::new(NodeId(3), 2, Phase::Joining));
    assert!(controller.set_target(replicas, 1, Durability::Synced, 0).save);
    sealed(&mut controller, 2, 5, true, 0);
    sealed(&mut controller, 3, 0, true, 60_000);
    assert_eq!(controller.leader(), None);
    sealed(&mut controller, 1, 9, false, 60_000);
    assert_eq!(controller.leader(), Some(NodeId(1)));
}

#[test]
fn frames_survive_the_wire_and_truncation_is_an_error() {
    let configure = Signal::Configure { leader: 2, after: (9, 1), members: [1, 2].into(), acks: 1 };
    let restarted = Content::Message { message: Message { epoch: 3, body: Body::Seal }, intact: false };
    let reply = Content::Reply { message: Message { epoch: 3, body: Body::Seal }, commit: 300 };
    for frame in [Frame::signal(2, configure), Frame(restarted), Frame(reply)] {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        assert!((0..bytes.len()).all(|len| Frame::<Message>::decode(bytes[..len].to_vec().into()).is_err()));
        assert_eq!(Frame::decode(bytes.into()), Ok(frame));
    }
}

#[test]
fn a_promotion_waits_for_a_grant_from_before_the_lease_was_shortened() {
    let mut controller = group(1, Durability::Synced);
    controller.resize_lease(200 * MS, 0);
    controller.tick(300 * MS);
    sealed(&mut controller, 2, 1, true, 1_000);
    sealed(&mut controller, 3, 1, true, 1_000);
    assert_eq!(controller.leader(), None);
    controller.tick(1_001 * MS);
    assert_eq!(controller.leader(), Some(NodeId(2)));
}
