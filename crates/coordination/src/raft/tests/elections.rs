//! Elections: a single stable leader, and no vote before it is durable.

use alloc::{format, vec};

use keypact_log::Position;
use keypact_protocol::{Incarnation, Input, NodeId, Reply, RequestId};

use super::driver::{MS, World};
use crate::raft::{Body, Message, Role, Timer};

#[test]
fn three_members_elect_one_leader_and_stay_with_it() {
    let mut world = World::new(3);
    let leader = world.elect();
    let term = world.raft(leader).term();
    world.advance(5_000);
    assert_eq!(world.leader(), Some(leader));
    for id in 1..=3 {
        assert_eq!(world.raft(id).term(), term);
        assert_eq!(world.raft(id).leader(), Some(NodeId(leader)));
        assert_eq!(world.raft(id).commit_index(), 1, "n{id} knows that the first entry is committed");
    }
}

#[test]
fn a_single_member_leads_at_once_and_commits() {
    let mut world = World::new(1);
    assert_eq!(world.leader(), Some(1));
    world.propose(1, 7, "a");
    assert_eq!(world.applied(1), ["a"]);
    assert_eq!(world.node(1).effects.deliveries[1].request, Some(RequestId(7)));
}

#[test]
fn a_killed_leader_is_replaced_soon_after_the_hint() {
    for seed in 1..20 {
        let mut world = World::seeded(3, seed, |_| {});
        let old = world.elect();
        world.advance(200);
        world.crash(old);
        let killed_ns = world.now_ns;
        for id in 1..=3 {
            world.step(id, Input::Unreachable(NodeId(old)));
        }
        while world.leader().is_none() {
            world.advance(5);
            assert!(world.now_ns < killed_ns + 450 * MS, "seed {seed}");
        }
        // Not before the old leader's lease has expired. It was last renewed within a heartbeat of the crash.
        assert!(world.now_ns >= killed_ns + 245 * MS, "seed {seed}");
    }
}

#[test]
fn a_partitioned_member_does_not_depose_the_leader() {
    let mut world = World::new(3);
    let leader = world.elect();
    let term = world.raft(leader).term();
    let cut = if leader == 3 { 1 } else { 3 };
    world.isolate(cut);
    world.advance(10_000);
    assert_eq!(world.raft(cut).role(), Role::PreCandidate);
    assert_eq!(world.raft(cut).term(), term, "pre-votes raise no term");
    world.heal();
    world.advance(1_000);
    assert_eq!((world.leader(), world.raft(leader).term()), (Some(leader), term));
    assert_eq!(world.raft(cut).leader(), Some(NodeId(leader)));
}

#[test]
fn a_member_with_a_higher_term_rejoins_a_leader() {
    let mut world = World::new(3);
    world.elect_this(1);
    // n3 has had no leader contact for a long time, so a vote request that only it receives raises its term.
    world.isolate(3);
    world.advance(1_000);
    let last = world.raft(1).last();
    let stray = Message { term: 9, incarnation: Incarnation(1), body: Body::Vote { last, transfer: false } };
    world.step(3, Input::Message { from: NodeId(2), message: stray });
    assert_eq!(world.raft(3).term(), 9);
    world.heal();
    world.advance(2_000);
    let leader = world.leader().unwrap();
    assert!(world.raft(leader).term() > 9);
    assert_eq!(world.raft(3).leader(), Some(NodeId(leader)));
}

#[test]
fn a_vote_waits_for_the_disk() {
    let mut world = World::new(3);
    world.now_ns += 600 * MS;
    for id in 1..=3 {
        world.node_mut(id).syncs = false;
    }
    world.fire(1, Timer::Election);
    world.settle();
    assert_eq!(world.raft(1).role(), Role::Candidate);
    assert!(world.network.is_empty(), "the request waits until the own vote is synced");
    world.sync(1);
    world.settle();
    assert_eq!(world.raft(1).role(), Role::Candidate, "the other votes are not yet synced");
    world.sync(2);
    world.settle();
    assert_eq!(world.raft(1).role(), Role::Leader);
}

#[test]
fn a_voter_that_crashes_does_not_vote_twice() {
    let mut world = World::new(3);
    world.now_ns += 600 * MS;
    let last = world.raft(2).last();
    let ask =
        |term| Message { term, incarnation: Incarnation(1), body: Body::Vote { last, transfer: false } };
    world.step(2, Input::Message { from: NodeId(1), message: ask(5) });
    world.crash(2);
    world.restart(2);
    world.now_ns += 600 * MS;
    world.network.clear();
    world.step(2, Input::Message { from: NodeId(3), message: ask(5) });
    let (_, to, reply) = world.network.pop_front().unwrap();
    assert_eq!((to, reply.body), (NodeId(3), Body::VoteReply { granted: false, candidate: Incarnation(1) }));
}

#[test]
fn a_restarted_member_withholds_votes_for_an_election_timeout() {
    let mut world = World::new(3);
    world.elect_this(1);
    world.settle();
    world.crash(2);
    world.restart(2);
    let last = world.raft(1).last();
    let ask = Message { term: 50, incarnation: Incarnation(1), body: Body::Vote { last, transfer: false } };
    world.network.clear();
    world.now_ns += 299 * MS;
    world.step(2, Input::Message { from: NodeId(3), message: ask.clone() });
    assert!(world.network.is_empty(), "a lease may still rely on it");
    assert_eq!(world.raft(2).counters().votes_withheld, 1);
    world.now_ns += 2 * MS;
    world.step(2, Input::Message { from: NodeId(3), message: ask });
    assert_eq!(world.network[0].2.body, Body::VoteReply { granted: true, candidate: Incarnation(1) });
}

#[test]
fn a_leader_without_a_majority_steps_down_and_reports_uncertain() {
    let mut world = World::new(3);
    world.elect_this(1);
    world.isolate(1);
    world.propose(1, 1, "lost");
    world.advance(400);
    assert_eq!(world.raft(1).role(), Role::Follower);
    assert_eq!(world.raft(1).counters().stepped_down_no_quorum, 1);
    assert_eq!(world.replies(1), [Reply::Uncertain { id: RequestId(1) }]);
}

#[test]
fn a_leader_whose_disk_hangs_steps_down_and_does_not_campaign() {
    let mut world = World::new(3);
    world.elect_this(1);
    world.node_mut(1).syncs = false;
    world.propose(1, 1, "a");
    world.settle();
    assert!(world.applied(1).contains(&"a".into()), "two disks are a majority");
    world.advance(1_200);
    assert_eq!(world.raft(1).counters().stepped_down_disk_hangs, 1);
    world.advance(3_000);
    let leader = world.leader().unwrap();
    assert_ne!(leader, 1);
    // It does not campaign even when partitioned from the new leader.
    world.isolate(1);
    world.advance(3_000);
    assert!(world.raft(1).counters().campaigns_held_back > 0);
    assert_eq!(world.raft(1).counters().pre_votes, world.raft(1).counters().elections);
}

#[test]
fn leaders_stop_changing_when_all_disks_are_slow() {
    // Returns whether the leader kept its place during a write that took `ms` on every disk.
    let survives = |world: &mut World, id: u64, ms: u64| {
        let leader = world.leader().unwrap();
        let term = world.raft(leader).term();
        (1..=3).for_each(|node| world.node_mut(node).syncs = false);
        world.propose(leader, id, "a");
        world.settle();
        world.advance(ms);
        (1..=3).for_each(|node| world.node_mut(node).syncs = true);
        world.settle();
        world.advance(3_000);
        world.leader() == Some(leader) && world.raft(leader).term() == term
    };
    let mut world = World::new(3);
    world.elect_this(1);
    assert!(!survives(&mut world, 1, 1_200));
    assert!((2..12).all(|id| survives(&mut world, id, 1_200)));
    assert!(!survives(&mut world, 12, 2_700), "a much longer write is still a hang");
    world.advance(30_000);
    assert!(!survives(&mut world, 13, 1_200), "the configured limit returns");
}

/// Runs until a leader has committed in its term, while each sync of the `slow` nodes takes `sync_ms`.
fn elect_with_slow_disks(world: &mut World, slow: &[u64], sync_ms: u64) -> Option<u64> {
    let mut running = vec![None; slow.len()];
    slow.iter().for_each(|id| world.node_mut(*id).syncs = false);
    (0..60_000).step_by(10).find_map(|now_ms| {
        for (id, sync) in slow.iter().zip(&mut running) {
            if let Some((lsn, _)) = sync.take_if(|(_, end_ms)| now_ms >= *end_ms) {
                world.sync_through(*id, lsn);
            }
            let node = world.node(*id);
            let unsynced = node.effects.log.last().filter(|(lsn, _)| *lsn > node.durable);
            *sync = sync.or(unsynced.map(|(lsn, _)| (*lsn, now_ms + sync_ms)));
        }
        world.advance(10);
        let leader = world.leader()?;
        let raft = world.raft(leader);
        (raft.commit == raft.tail.last().index).then_some(leader)
    })
}

#[test]
fn a_leader_is_elected_although_votes_take_longer_than_the_timeout() {
    let groups: [(u64, &[u64]); 4] = [(3, &[1, 2, 3]), (3, &[2, 3]), (5, &[1, 2, 3, 4, 5]), (5, &[1, 2, 3])];
    for (count, slow) in groups {
        for (seed, sync_ms) in (0..30).zip([300, 600, 900].into_iter().cycle()) {
            let case = format!("{slow:?} of {count}, {sync_ms} ms, seed {seed}");
            let mut world = World::seeded(count, seed, |_| {});
            let leader = elect_with_slow_disks(&mut world, slow, sync_ms).expect(&case);
            slow.iter().for_each(|id| world.node_mut(*id).syncs = true);
            world.advance(100);
            world.crash(leader);
            world.advance(1_100);
            assert!(world.leader().is_some(), "the configured timeout returns: {case}");
        }
    }
}

#[test]
fn non_members_and_other_incarnations_are_rejected() {
    let mut world = World::new(3);
    world.elect_this(1);
    let say = |incarnation, body: &Body| {
        let (incarnation, body) = (Incarnation(incarnation), body.clone());
        Message { term: 99, incarnation, body }
    };
    let answer = Body::HeartbeatReply { round: 1 };
    let heartbeat = Body::Heartbeat { commit: Position::default(), round: 1 };
    // Replies count towards quorums, so they must come from a member's current incarnation. An old
    // incarnation is always rejected.
    for (from, message) in
        [(3, say(2, &answer)), (8, say(1, &answer)), (3, say(0, &heartbeat)), (2, say(1, &heartbeat))]
    {
        world.step(2, Input::Message { from: NodeId(from), message });
    }
    assert_eq!(world.raft(2).counters().refused_strangers, 4);
    assert!(world.raft(2).term() < 99);
}

#[test]
fn a_partial_partition_does_not_depose_the_leader() {
    // n1 leads, and n3 can reach only n2. n2 has contact with n1, so it keeps refusing n3's pre-votes.
    let mut world = World::new(3);
    world.elect_this(1);
    let term = world.raft(1).term();
    world.cut.insert((1, 3));
    world.cut.insert((3, 1));
    world.advance(20_000);
    assert_eq!((world.leader(), world.raft(1).term()), (Some(1), term));
    assert_eq!(world.raft(3).term(), term);
}

#[test]
fn a_disk_hang_during_pre_vote_ends_the_campaign() {
    let mut world = World::new(3);
    world.now_ns += 600 * MS;
    world.node_mut(1).syncs = false;
    // A higher term must be persisted, but the write hangs.
    let last = world.raft(1).last();
    let ask = Message { term: 5, incarnation: Incarnation(1), body: Body::Vote { last, transfer: false } };
    world.step(1, Input::Message { from: NodeId(3), message: ask });
    world.network.clear();
    world.now_ns += 900 * MS;
    world.fire(1, Timer::Election);
    assert_eq!(world.raft(1).role(), Role::PreCandidate);
    world.now_ns += 200 * MS;
    world.settle();
    assert_eq!((world.raft(1).role(), world.raft(1).term()), (Role::Follower, 5));
    assert_eq!(world.raft(1).counters().campaigns_held_back, 1);
}

#[test]
fn members_in_older_terms_grant_pre_votes() {
    let mut world = World::new(3);
    world.now_ns += 600 * MS;
    let last = world.raft(1).last();
    let ask = Message { term: 5, incarnation: Incarnation(1), body: Body::Vote { last, transfer: false } };
    world.step(1, Input::Message { from: NodeId(3), message: ask });
    world.network.clear();
    world.now_ns += 600 * MS;
    world.fire(1, Timer::Election);
    world.settle();
    assert_eq!((world.leader(), world.raft(1).term()), (Some(1), 6), "at the first try");
}

#[test]
fn a_vote_for_an_earlier_incarnation_does_not_count() {
    let mut world = World::new(3);
    world.now_ns += 600 * MS;
    world.fire(1, Timer::Election);
    while world.raft(1).role() != Role::Candidate {
        assert!(world.deliver_one(), "a majority would vote for it");
    }
    let reply = |candidate| Message {
        term: world.raft(1).term(),
        incarnation: Incarnation(1),
        body: Body::VoteReply { granted: true, candidate: Incarnation(candidate) },
    };
    let (earlier, present) = (reply(0), reply(1));
    world.step(1, Input::Message { from: NodeId(2), message: earlier });
    assert_eq!(world.raft(1).role(), Role::Candidate);
    world.step(1, Input::Message { from: NodeId(2), message: present });
    assert_eq!(world.raft(1).role(), Role::Leader);
}

#[test]
fn timeout_now_is_accepted_only_from_the_leader() {
    let mut world = World::new(3);
    world.elect_this(1);
    world.settle();
    let term = world.raft(1).term();
    let campaign = Message { term, incarnation: Incarnation(1), body: Body::TimeoutNow };
    world.step(2, Input::Message { from: NodeId(3), message: campaign.clone() });
    assert_eq!((world.raft(2).role(), world.raft(2).term()), (Role::Follower, term));
    world.step(2, Input::Message { from: NodeId(1), message: campaign });
    assert_eq!((world.raft(2).role(), world.raft(2).term()), (Role::Candidate, term + 1));
}

#[test]
fn without_pre_votes_a_campaign_begins_with_the_vote() {
    let mut world = World::with(3, |config| config.pre_vote = false);
    world.now_ns += 600 * MS;
    world.fire(1, Timer::Election);
    assert_eq!((world.raft(1).role(), world.raft(1).term()), (Role::Candidate, 1));
    world.settle();
    assert_eq!(world.raft(1).role(), Role::Leader);
    // A candidate with a stale log still gets no vote.
    world.isolate(3);
    world.propose(1, 1, "a");
    world.settle();
    world.isolate(1);
    world.cut.retain(|(from, to)| *from == 1 || *to == 1);
    world.now_ns += 600 * MS;
    world.fire(3, Timer::Election);
    world.settle();
    assert_eq!((world.raft(3).role(), world.raft(3).term()), (Role::Candidate, 2));
}
