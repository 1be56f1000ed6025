//! A move of all three replicas, with a failure at each of its steps. Nodes 4 to 6 replace nodes 1 to 3, and each fails with its predecessor.

use alloc::vec::Vec;

use keypact_log::Position;
use keypact_protocol::{NodeId, Wire};

use crate::control::{Content, Frame, Lease, Phase, Placement, Signal};
use crate::leader_follower::{Body, Controller, Durability, Message, Succession, SuccessionConfig};

const MS: u64 = 1_000_000;
const ALL: [u64; 6] = [1, 2, 3, 4, 5, 6];

fn epoch(controller: &Controller) -> u64 {
    controller.succession().current().epoch
}

fn voters(controller: &Controller) -> Vec<u64> {
    controller.succession().voters().map(|node| node.0).collect()
}

/// A new controller takes over from the saved state.
fn take_over(group: &Succession, acks: usize) -> Controller {
    let mut saved = Vec::new();
    group.encode(&mut saved);
    let group = Succession::decode(saved.into()).expect("it was just encoded");
    let mut controller = Controller::new(group, Lease::new(1_000 * MS, 0), 0);
    controller.add_members_as_learners();
    let placed =
        |node: u64| Placement::new(NodeId(node), 1, if node > 3 { Phase::Joining } else { Phase::Leaving });
    controller.set_target([4, 5, 6, 1, 2, 3].map(placed).into(), acks, Durability::Synced, 0);
    controller
}

/// Node 1 reports who has caught up, and finishes its writes.
fn drain(controller: &mut Controller, synced: &[u64]) {
    for signal in [Signal::Progress { synced: synced.into() }, Signal::Drained] {
        controller.report(NodeId(1), &Frame::signal(epoch(controller), signal), 0);
    }
}

/// Each member reports a log that ends at this index of epoch `term`.
fn seal(controller: &mut Controller, term: u64, ends: &[(u64, u64)], now_ms: u64) {
    let epoch = controller.succession().sealing().expect("a leader change is in progress").epoch;
    for &(node, index) in ends {
        let message = Message { epoch, body: Body::Sealed { last: Position { index, term }, visible: 0 } };
        controller.report(NodeId(node), &Frame(Content::Message { message, intact: true }), now_ms * MS);
    }
}

/// In epoch 2, node 1 leads and nodes 4 to 6 are learners.
fn copying(acks: usize) -> Controller {
    let group = Succession::new(SuccessionConfig::new([1, 2, 3].map(NodeId).into(), acks));
    let mut controller = take_over(&group, acks);
    drain(&mut controller, &[1, 2, 3]);
    seal(&mut controller, 1, &[(1, 5)], 0);
    assert_eq!((epoch(&controller), controller.succession().config().members.len()), (2, 6));
    take_over(controller.succession(), acks)
}

#[test]
fn a_failover_needs_no_learner_and_promotes_none() {
    let mut controller = copying(1);
    controller.tick(1_100 * MS);
    seal(&mut controller, 2, &[(5, 10), (6, 10), (2, 9)], 1_100);
    assert_eq!(controller.leader(), None, "node 3 may have acknowledged a write");
    seal(&mut controller, 2, &[(3, 8)], 1_100);
    assert_eq!((controller.leader(), voters(&controller)), (Some(NodeId(2)), [1, 2, 3].into()));
    assert!(!controller.succession().current().forced);
}

#[test]
fn one_epoch_replaces_the_voters_and_survives_its_leader() {
    for acks in 0..=2 {
        let mut controller = copying(acks);
        drain(&mut controller, &ALL);
        seal(&mut controller, 2, &ALL.map(|node| (node, 10)), 0);
        assert_eq!((controller.leader(), voters(&controller)), (Some(NodeId(4)), [4, 5, 6].into()));

        // Node 4 fails before it has sent an entry of its own.
        controller.tick(1_100 * MS);
        seal(&mut controller, 2, &[(5, 10), (6, 10)], 1_100);
        if acks == 0 {
            // An asynchronous failover first waits for a member that has an entry of the last epoch.
            controller.tick(7_000 * MS);
        }
        assert_eq!(controller.leader(), Some(NodeId(5)), "acks {acks}");
    }
}

#[test]
fn the_voters_stay_while_too_few_learners_have_the_whole_log() {
    let mut controller = copying(1);
    drain(&mut controller, &ALL);
    seal(&mut controller, 2, &[(1, 10), (2, 10), (3, 9), (4, 10), (5, 9), (6, 9)], 0);
    assert_eq!((controller.leader(), voters(&controller)), (Some(NodeId(1)), [1, 2, 3].into()));
}

#[test]
fn a_leaving_voter_takes_over_from_a_leader_that_stops() {
    let mut controller = copying(1);
    for signal in [Signal::Progress { synced: [1, 3, 4].into() }, Signal::Stopping, Signal::Drained] {
        controller.report(NodeId(1), &Frame::signal(2, signal), 0);
    }
    seal(&mut controller, 2, &[(1, 10), (4, 10), (3, 10)], 0);
    assert_eq!(controller.leader(), Some(NodeId(3)));
}

#[test]
fn force_promotes_a_learner_if_no_voter_is_left() {
    let mut controller = copying(1);
    controller.tick(1_100 * MS);
    seal(&mut controller, 2, &[(5, 7)], 1_100);
    controller.failover(None, true, 2_000 * MS).expect("node 5 is sealed");
    assert_eq!(controller.leader(), Some(NodeId(5)));
    assert!(voters(&controller).contains(&5) && controller.succession().current().forced);
}
