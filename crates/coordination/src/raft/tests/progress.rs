//! Stall detection, quiescence and divergence.

use std::vec::Vec;

use keypact_protocol::{Incarnation, Input, NodeId, Protocol, ReadLevel, Recover, Reply, RequestId};

use super::driver::{MS, World};
use crate::raft::{Body, Message, OPERATOR, Raft, Record, Role, Timer};

fn led_by_first() -> World {
    let mut world = World::new(3);
    world.elect_this(1);
    world.advance(100);
    world
}

fn quiesced() -> World {
    let mut world = led_by_first();
    world.nodes.iter_mut().for_each(|node| node.raft.as_mut().unwrap().quiesce_after(500));
    world.advance(10_000);
    assert!(world.nodes.iter().all(|node| node.effects.timers.is_empty()));
    world
}

#[test]
fn a_leader_whose_appends_are_lost_steps_down_and_another_commits() {
    let mut world = led_by_first();
    world.appends_cut.extend([(1, 2), (1, 3)]);
    world.propose(1, 7, "stuck");
    world.advance(2_500);
    assert_eq!(world.leader(), Some(1));
    world.advance(1_500);
    assert_eq!(world.replies(1), [Reply::Uncertain { id: RequestId(7) }]);
    assert_eq!(world.raft(1).commit_stalls(), 1);
    world.propose(world.leader().unwrap(), 8, "next");
    world.advance(100);
    assert_eq!(world.applied(1), ["next"]);
}

/// Only the target has the last entry on its disk, and the third member can vote for it.
fn transferring_before_the_commit() -> World {
    let mut world = led_by_first();
    world.appends_cut.insert((1, 3));
    world.node_mut(1).syncs = false;
    world.propose(1, 7, "a");
    let message = Message { term: 0, incarnation: Incarnation(0), body: Body::Transfer { to: NodeId(2) } };
    world.step(1, Input::Message { from: OPERATOR, message });
    world.network.retain(|(_, to, _)| *to != OPERATOR);
    world.settle();
    world
}

#[test]
fn a_slow_commit_leaves_the_target_of_a_transfer_a_whole_timeout() {
    let mut world = transferring_before_the_commit();
    let step_ms = world.raft(1).election_timeout_ns() / MS * 3 / 4;
    world.advance(step_ms);
    world.isolate(2);
    world.sync(1);
    for is_under_way in [true, false] {
        world.advance(step_ms);
        assert_eq!((world.leader(), world.raft(1).is_handing_over()), (Some(1), is_under_way));
    }
}

#[test]
fn a_leadership_transfer_leaves_no_proposal_uncertain() {
    let mut world = transferring_before_the_commit();
    world.node_mut(1).syncs = true;
    world.sync(1);
    world.settle();
    assert_eq!((world.leader(), world.replies(1)), (Some(2), Vec::new()));
    assert!(world.node(1).effects.deliveries.iter().any(|it| it.request == Some(RequestId(7))));
}

#[test]
fn one_stalled_follower_is_reported_on_both_sides_and_deposes_nobody() {
    let mut world = led_by_first();
    world.appends_cut.insert((1, 3));
    world.propose(1, 7, "a");
    for (stalled, lag) in [(true, 1), (false, 0)] {
        world.advance(5_000);
        assert_eq!(world.raft(1).peer_lag(NodeId(3)), Some(lag));
        assert_eq!(world.raft(1).is_peer_stalled(NodeId(3)), stalled);
        assert_eq!(world.raft(3).is_stalled(world.now_ns), stalled);
        assert_eq!(world.raft(3).leader_commit_index(), world.raft(1).commit_index());
        world.appends_cut.clear();
    }
}

#[test]
fn a_large_entry_extends_the_timeouts_but_not_the_lease() {
    let mut world = led_by_first();
    world.propose(1, 7, &"x".repeat(8 << 20));
    world.advance(100);
    world.isolate(1);
    world.advance(900);
    assert_eq!(world.leader(), Some(1));
    assert!(!world.raft(1).lease_holds(world.now_ns));
    world.advance(1_000);
    assert!(matches!(world.leader(), Some(2 | 3)));
}

#[test]
fn a_leader_does_not_count_its_own_pause_as_silence() {
    let mut world = led_by_first();
    world.now_ns += 400 * MS;
    world.fire(1, Timer::Heartbeat);
    assert_eq!(world.raft(1).role(), Role::Leader);
}

#[test]
fn a_quiesced_leader_confirms_its_first_read_and_takes_writes() {
    let mut world = quiesced();
    world.read(1, 7, ReadLevel::Lease);
    assert_eq!(world.replies(1), []);
    world.settle();
    assert!(matches!(world.replies(1)[..], [Reply::ReadFrom { .. }]));
    world.advance(5_000);
    world.propose(1, 8, "a");
    world.advance(5_000);
    assert!((1..=3).all(|id| world.applied(id) == ["a"] && world.raft(id).is_quiesced()));
    assert_eq!(world.raft(1).term(), 1);
}

#[test]
fn a_quiesced_group_elects_when_one_member_is_told_that_the_leader_is_gone() {
    let mut world = quiesced();
    world.crash(1);
    world.step(2, Input::Unreachable(NodeId(1)));
    world.advance(5_000);
    assert!(world.raft(world.leader().unwrap()).is_quiesced());
    world.restart(1);
    world.advance(2_000);
    assert_eq!(world.raft(1).last(), world.raft(2).last());
}

#[test]
fn a_false_hint_or_a_restart_does_not_depose_a_quiesced_leader() {
    let mut world = quiesced();
    world.step(2, Input::Unreachable(NodeId(1)));
    world.advance(5_000);
    world.crash(3);
    world.restart(3);
    world.node_mut(3).raft.as_mut().unwrap().quiesce_after(500);
    world.advance(5_000);
    assert!((1..=3).all(|id| world.raft(id).term() == 1 && world.raft(id).is_quiesced()));
}

/// The leader's commit index refers to the leader's log. Beyond the entries that an append matched, the
/// follower's log may differ.
#[test]
fn a_follower_commits_only_what_an_append_has_matched() {
    let mut world = led_by_first();
    let prev = world.raft(1).last();
    world.isolate(1);
    world.propose(1, 7, "never committed");
    world.elect_this(2);
    let (term, commit) = (world.raft(2).term(), world.raft(2).commit_index());
    assert_eq!(commit, world.raft(1).last().index);
    let body = Body::Append { prev, entries: Vec::new(), commit, shared: 0, round: 1 };
    let message = Message { term, incarnation: world.config.incarnation, body };
    world.step(1, Input::Message { from: NodeId(2), message });
    assert_eq!(world.raft(1).commit_index(), prev.index);
}

/// Member 2 loses an entry that only 1 and 2 had, and elects 3.
#[test]
fn a_follower_stops_when_the_leader_contradicts_what_it_committed() {
    let mut world = led_by_first();
    let older = world.node(2).durable;
    world.isolate(3);
    world.propose(1, 7, "acknowledged");
    world.settle();
    world.heal();
    world.isolate(1);
    world.node_mut(2).durable = older;
    world.crash(2);
    world.history.clear();
    world.checks_invariants = false;
    world.restart(2);
    world.elect_this(3);
    world.heal();
    world.propose(3, 8, "later");
    world.advance(1_000);
    assert_eq!(world.raft(1).divergence().map(|found| found.entry.index), Some(2));
    assert_eq!(world.applied(1), ["acknowledged"]);
    assert_eq!(world.raft(3).peer_lag(NodeId(1)), Some(3), "it acknowledged nothing");
}

#[test]
fn a_compacted_log_without_its_checkpoint_is_refused() {
    let mut world = led_by_first();
    world.propose(1, 7, "a");
    let (lsn, entry) = world.node(1).effects.log.last().cloned().unwrap();
    for record in [entry, Record::Commit { index: 2 }] {
        let error = Raft::begin(world.config.clone(), None, 0).unwrap().replay(lsn, record).unwrap_err();
        assert!(error.what.contains("checkpoint is missing"));
    }
}
