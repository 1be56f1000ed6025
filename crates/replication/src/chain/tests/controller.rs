//! When the controller removes members, and when it must not.

use alloc::vec::Vec;

use keypact_protocol::NodeId;

use super::{GROUP, life};
use crate::chain::{Body, Controller, Layout, Message};
use crate::control::{Frame, Lease, Phase, Placement, Signal};

const MS: u64 = 1_000_000;

fn renew(controller: &mut Controller, node: u64, start: u64, now_ms: u64) {
    let body = Body::Renew { life: life(1, start), sent_ns: 0 };
    let message = Message { group: GROUP, epoch: controller.layout().epoch, body };
    controller.report(NodeId(node), &message.into(), now_ms * MS);
}

fn serving(controller: &Controller) -> Vec<u64> {
    controller.layout().serving().map(|member| member.node.0).collect()
}

fn chain() -> Controller {
    let mut controller =
        Controller::new(GROUP, Layout::new(&[1, 2, 3].map(NodeId)), Lease::new(1_000 * MS, 0), 0);
    for node in [3, 1, 2, 3, 1, 2] {
        renew(&mut controller, node, 1, 0);
    }
    assert_eq!(serving(&controller), [1, 2, 3], "a new chain has its configured order");
    controller
}

#[test]
fn after_all_members_fail_the_chain_does_not_wait_for_the_slowest() {
    let mut controller = chain();
    renew(&mut controller, 1, 2, 100);
    renew(&mut controller, 2, 2, 200);
    controller.tick(1_100 * MS);
    assert_eq!(serving(&controller), [1]);
}

#[test]
fn a_member_that_its_predecessor_cannot_reach_leaves_when_its_lease_expires() {
    let mut controller = chain();
    controller.report(NodeId(1), &Frame::signal(controller.layout().epoch, Signal::Suspect { node: 2 }), 0);
    for node in 1..=3 {
        renew(&mut controller, node, 1, 900);
    }
    controller.tick(1_000 * MS);
    assert_eq!(serving(&controller), [1, 2, 3]);
    controller.tick(1_001 * MS);
    assert_eq!(serving(&controller), [1, 3]);
}

#[test]
fn a_leaving_member_stays_until_its_replacement_serves_and_it_gives_up_its_lease() {
    let mut controller = chain();
    let phases = [(1, Phase::Leaving), (2, Phase::Active), (3, Phase::Active), (4, Phase::Joining)];
    controller.set_target(phases.map(|(node, phase)| Placement::new(NodeId(node), 1, phase)).into());
    controller.tick(0);
    renew(&mut controller, 4, 1, 0);
    assert!(controller.tick(0).orders.is_empty());
    let epoch = controller.layout().epoch;
    let body = Body::Synced { node: NodeId(4), life: life(1, 1) };
    controller.report(NodeId(3), &Message { group: GROUP, epoch, body }.into(), 0);
    assert_eq!(
        controller.tick(0).orders,
        [(NodeId(1), Frame::signal(epoch + 1, Signal::Drain { successor: None }))]
    );
    controller.report(NodeId(1), &Frame::signal(epoch, Signal::Drained), 0);
    assert_eq!(serving(&controller), [1, 2, 3, 4], "it may hold a lease of the newer epoch");
    controller.report(NodeId(1), &Frame::signal(epoch + 1, Signal::Drained), 0);
    controller.tick(0);
    assert_eq!(serving(&controller), [2, 3, 4]);
    assert!(controller.is_settled());
}

#[test]
fn a_shorter_lease_does_not_cut_earlier_grants_short() {
    let mut controller = chain();
    controller.resize_lease(3_000 * MS, 0);
    renew(&mut controller, 3, 1, 100);
    controller.resize_lease(1_000 * MS, 100 * MS);
    renew(&mut controller, 3, 1, 200);
    renew(&mut controller, 1, 1, 3_000);
    renew(&mut controller, 2, 1, 3_000);
    controller.tick(3_100 * MS);
    assert_eq!(serving(&controller), [1, 2, 3]);
    controller.tick(3_101 * MS);
    assert_eq!(serving(&controller), [1, 2]);
}

#[test]
fn reordering_moves_one_member_and_only_from_a_complete_chain() {
    let cases: [(&[u64], &[u64]); 5] =
        [(&[1, 2, 3], &[]), (&[1, 3, 2], &[2]), (&[3, 2, 1], &[2]), (&[2, 1], &[]), (&[3, 2, 1, 4], &[])];
    for (order, expected) in cases {
        let order: Vec<NodeId> = order.iter().copied().map(NodeId).collect();
        let drained: Vec<u64> = chain().reorder(&order).orders.iter().map(|(node, _)| node.0).collect();
        assert_eq!(drained, expected, "{order:?}");
    }
}
