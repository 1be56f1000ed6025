//! Checkpoints, log truncation, and snapshots for lagging members.

use keypact_log::{Entry, EntryHeader, Kind, Position};
use keypact_protocol::{Draft, Incarnation, Input, Lsn, NodeId, Protocol, Recover, SnapshotInput};

use super::driver::{MS, World};
use crate::raft::{Body, Message, ProgressState, Raft, Record, SnapshotOutcome, Timer};

fn small() -> World {
    World::with(3, |config| config.checkpoint_after_bytes = 1_000)
}

fn write(world: &mut World, count: u64) {
    for request in 0..count {
        let leader = world.leader().unwrap();
        world.propose(leader, request, &std::format!("command {request}"));
        world.settle();
    }
}

#[test]
fn a_grown_tail_is_checkpointed_and_the_log_dropped() {
    let mut world = small();
    world.elect_this(1);
    write(&mut world, 100);
    for id in 1..=3 {
        let raft = world.raft(id);
        assert!(raft.counters().checkpoints > 1);
        assert!(raft.tail().len_bytes() < 1_200, "n{id} holds {} bytes", raft.tail().len_bytes());
        assert!(world.node(id).effects.dropped_before > Lsn(10));
        world.crash(id);
        world.restart(id);
    }
    world.elect();
    world.advance(200);
    assert_eq!(world.applied(1).len(), 100);
    assert_eq!(world.applied(1), world.applied(2));
}

#[test]
fn a_checkpoint_waits_until_the_log_is_as_long_as_the_state() {
    let mut world = World::with(1, |config| {
        config.checkpoint_after_bytes = 1_000;
        config.max_command_bytes = 1_000;
        config.tail_limit_bytes = 100_000;
    });
    world.elect_this(1);
    for (state_bytes, due_bytes) in [(0, 1_000), (999, 1_000), (7_000, 7_000), (u64::MAX, 25_000)] {
        world.node_mut(1).raft.as_mut().unwrap().weigh_state(state_bytes);
        let before = world.raft(1).counters().checkpoints;
        let mut longest = 0;
        while world.raft(1).counters().checkpoints == before {
            longest = world.raft(1).log_bytes();
            write(&mut world, 1);
        }
        assert!((due_bytes - 100..=due_bytes).contains(&longest), "{state_bytes}: {longest}");
    }
}

/// Without commit records, a restarted member would apply its whole log at the next leader's first message,
/// and be unresponsive meanwhile.
#[test]
fn entries_up_to_the_commit_record_are_delivered_at_startup() {
    let mut world = World::with(3, |config| config.checkpoint_after_bytes = 100_000);
    world.elect_this(1);
    write(&mut world, 200);
    assert_eq!(world.raft(1).counters().checkpoints, 0);
    for id in 1..=3 {
        world.crash(id);
    }
    world.restart(2);
    let raft = world.raft(2);
    // At most the last sixteenth of the checkpoint threshold is missing.
    assert!(raft.commit_index() > 170 && raft.commit_index() < 201, "up to {}", raft.commit_index());
    assert_eq!(world.applied(2).len() as u64, raft.commit_index() - 1, "all but the leader's first entry");
    world.restart(1);
    world.restart(3);
    world.elect();
    world.advance(200);
    assert_eq!(world.applied(2).len(), 200);
    assert_eq!(world.applied(2), world.applied(3));
}

#[test]
fn the_log_is_dropped_only_once_the_vote_is_rewritten() {
    let mut world = small();
    world.elect_this(1);
    for request in 0..10 {
        world.propose(1, request, "some command of some length");
    }
    world.settle();
    world.node_mut(1).syncs = false;
    let before = world.node(1).effects.dropped_before;
    for request in 0..10 {
        world.propose(1, request, "some command of some length");
    }
    world.settle();
    let written =
        world.node(1).effects.log.iter().rev().find(|(_, record)| !matches!(record, Record::Commit { .. }));
    let (hard, written) = written.unwrap().clone();
    assert!(matches!(written, Record::HardState(_)), "{written:?}");
    assert_eq!(world.node(1).effects.dropped_before, before);
    // All but the new hard state is on disk.
    world.step_unsynced(1, Input::Durable(Lsn(hard.0 - 1)));
    assert_eq!(world.node(1).effects.dropped_before, before);
    world.sync(1);
    assert!(world.node(1).effects.dropped_before > before);
}

#[test]
fn an_idle_group_releases_its_log_on_request() {
    let mut world = World::new(3);
    world.elect_this(1);
    world.propose(1, 1, "a");
    world.settle();
    world.step(1, Input::Compact);
    world.settle();
    assert_eq!(world.raft(1).counters().checkpoints, 1);
    assert!(world.raft(1).tail().is_empty());
    let dropped = world.node(1).effects.dropped_before;
    // Nothing was delivered since, so only the hard state is rewritten.
    world.step(1, Input::Compact);
    world.settle();
    assert_eq!(world.raft(1).counters().checkpoints, 1);
    assert!(world.node(1).effects.dropped_before > dropped);
    world.crash(1);
    world.restart(1);
    assert_eq!((world.raft(1).commit_index(), world.applied(1).len()), (2, 1));
}

/// A host drops whole segments, so it may keep any suffix of the released records. This is seed 7200009111 of scenario `node`.
#[test]
fn a_log_with_replaced_entries_is_recovered_before_its_first_checkpoint() {
    let mut world = World::new(3);
    let mut append = |term: u64, index: u64| {
        let prev = Position { index: index - 1, term: if index > 1 { term } else { 0 } };
        let header = EntryHeader { term, index, stamp_ms: 1, seed: 0, kind: Kind::Command };
        let entries = [Entry::seal(Draft::copy_of(b"x"), header)].into_iter().collect();
        let body = Body::Append { prev, entries, commit: 0, shared: 0, round: 1 };
        let message = Message { term, incarnation: Incarnation(1), body };
        world.step(3, Input::Message { from: NodeId(term), message });
    };
    [(1, 1), (1, 2), (2, 1)].into_iter().for_each(|(term, index)| append(term, index));
    world.step(3, Input::Compact);
    world.sync(3);
    let effects = &world.node(3).effects;
    for first in 0..=effects.dropped_before.0 {
        let mut recovering = Raft::begin(world.config.clone(), None, 0).unwrap();
        for (lsn, record) in effects.log.iter().filter(|(lsn, _)| lsn.0 >= first) {
            recovering.replay(*lsn, record.clone()).unwrap();
        }
        assert_eq!(recovering.finish().last(), Position { index: 1, term: 2 });
    }
}

/// Guards against truncating the disk log up to the in-memory base instead of the checkpoint.
#[test]
fn entries_evicted_during_a_checkpoint_stay_on_disk() {
    let mut world = World::new(3);
    world.elect_this(1);
    write(&mut world, 3);
    world.step(1, Input::Compact);
    let asked = world.node_mut(1).effects.checkpoint_asked.take();
    let covered = world.raft(1).delivered;
    write(&mut world, 10);
    world.advance(100);
    let last = world.raft(1).last();
    assert!(world.raft(1).tail().base().index > covered + 5, "entries after the checkpoint are evicted");
    assert!(world.raft(1).log_bytes() > 10 * world.raft(1).tail().len_bytes(), "and still counted");
    let dropped = world.node(1).effects.dropped_before;
    world.node_mut(1).effects.checkpoint_asked = asked;
    world.settle();
    assert!(world.node(1).effects.dropped_before > dropped);
    world.crash(1);
    world.restart(1);
    assert_eq!(world.raft(1).last(), last);
    assert_eq!(world.raft(1).tail().base().index, covered);
}

#[test]
fn a_lagging_member_gets_a_snapshot_while_entries_arrive() {
    let mut world = small();
    world.elect_this(1);
    write(&mut world, 10);
    world.isolate(3);
    write(&mut world, 100);
    world.heal();
    for request in 0..400 {
        world.propose(1, request, "more");
        for _ in 0..4 {
            world.deliver_one();
        }
        for id in 1..=3 {
            world.serve_host(id);
        }
        if request % 10 == 0 {
            world.advance(20);
        }
    }
    world.advance(2_000);
    assert!(world.raft(3).counters().snapshots_installed > 0);
    assert_eq!(world.applied(3), world.applied(1));
    let peer = world.raft(1).peers().find(|peer| peer.id == NodeId(3)).unwrap();
    assert_eq!(peer.state, ProgressState::Replicate);
    world.crash(3);
    world.restart(3);
    world.advance(1_000);
    assert_eq!(world.applied(3), world.applied(1));
}

#[test]
fn lost_chunks_and_replies_are_retransmitted() {
    let mut world = small();
    world.elect_this(1);
    world.isolate(3);
    write(&mut world, 100);
    world.heal();
    let mut dropped = 0_u64;
    for _ in 0..20_000 {
        let about_snapshots = world.network.front().is_some_and(|(_, _, message)| {
            matches!(message.body, Body::Snapshot { .. } | Body::SnapshotReply { .. })
        });
        if about_snapshots && dropped.is_multiple_of(3) {
            world.network.pop_front();
        }
        dropped += u64::from(about_snapshots);
        let any = world.deliver_one();
        for id in 1..=3 {
            world.serve_host(id);
        }
        if !any && world.network.is_empty() {
            if world.raft(3).counters().snapshots_installed > 0 {
                break;
            }
            world.now_ns += 50_000_000;
            world.fire(1, crate::raft::Timer::Heartbeat);
        }
    }
    assert!(dropped > 10);
    world.advance(1_000);
    assert_eq!(world.applied(3), world.applied(1));
}

#[test]
fn a_failed_read_or_install_restarts_the_transfer() {
    let mut world = small();
    world.elect_this(1);
    world.isolate(3);
    write(&mut world, 60);
    world.heal();
    world.step(1, Input::Timer(crate::raft::Timer::Heartbeat));
    while world.raft(1).counters().snapshot_chunks_sent < 2 {
        if !world.deliver_one() {
            world.advance(10);
        }
        world.serve_host(1);
        world.serve_host(3);
    }
    world.step(1, Input::Snapshot(SnapshotInput::ReadFailed { to: NodeId(3) }));
    world.step(3, Input::Snapshot(SnapshotInput::InstallFailed));
    world.advance(3_000);
    assert_eq!(world.applied(3), world.applied(1));
}

#[test]
fn an_old_snapshot_does_not_discard_acknowledged_entries() {
    let mut world = small();
    world.elect_this(1);
    world.isolate(3);
    write(&mut world, 60);
    world.heal();
    let mut chunks = std::vec::Vec::new();
    for _ in 0..500 {
        if let Some((from, to, message)) = world.network.front().cloned()
            && matches!(message.body, Body::Snapshot { .. })
        {
            chunks.push((from, to, message));
        }
        if !world.deliver_one() {
            world.now_ns += 50_000_000;
            world.fire(1, crate::raft::Timer::Heartbeat);
        }
        world.serve_host(1);
        world.serve_host(3);
    }
    write(&mut world, 5);
    world.advance(200);
    let last = world.raft(3).last();
    let state = world.applied(3);
    assert!(world.network.is_empty() && chunks.len() > 3, "{} chunks", chunks.len());
    for (from, to, message) in chunks {
        world.step(to.0, Input::Message { from, message });
        world.serve_host(3);
    }
    assert_eq!((world.raft(3).last(), world.applied(3)), (last, state));
    assert!(world.network.iter().any(|(_, _, message)| matches!(
        message.body,
        Body::SnapshotReply { outcome: SnapshotOutcome::Installed, .. }
    )));
}

#[test]
fn nothing_is_appended_or_delivered_during_an_install() {
    let mut world = small();
    world.elect_this(1);
    world.settle();
    // Member 3 has an entry that it does not know to be committed, and then misses entries that get
    // compacted.
    world.cut.extend([(3, 1), (3, 2)]);
    world.propose(1, 0, "a");
    world.settle();
    let held = world.raft(3).last();
    assert!(world.raft(3).commit_index() < held.index);
    world.isolate(3);
    write(&mut world, 100);
    world.heal();
    while !world.raft(3).is_installing() {
        world.serve_host(3);
        beat(&mut world);
        assert!(world.now_ns < 10_000 * MS, "the snapshot arrives");
    }
    world.network.clear();
    let delivered = world.node(3).effects.deliveries.len();
    let say = |body| {
        let message = Message { term: world.raft(1).term(), incarnation: Incarnation(1), body };
        Input::Message { from: NodeId(1), message }
    };
    let entry =
        world.raft(1).tail().slots_from(world.raft(1).last().index).unwrap().next().unwrap().entry.clone();
    let prev = Position { index: entry.index() - 1, term: entry.term() };
    let heartbeat = say(Body::Heartbeat { commit: held, round: 0 });
    let append =
        say(Body::Append { prev, entries: std::vec![entry], commit: held.index, shared: 0, round: 0 });
    world.step(3, heartbeat);
    world.step(3, append);
    assert_eq!((world.raft(3).last(), world.node(3).effects.deliveries.len()), (held, delivered));
    assert!(world.network.iter().all(|(_, _, reply)| matches!(reply.body, Body::HeartbeatReply { .. })));
    world.settle();
    assert_eq!(world.raft(3).counters().snapshots_installed, 1);
}

/// Member 3 has returned, and lacks entries that members 1 and 2 have compacted.
fn lagging() -> World {
    let mut world = small();
    world.elect_this(1);
    beat(&mut world);
    world.isolate(3);
    write(&mut world, 100);
    world.heal();
    world
}

/// Runs a heartbeat and its consequences, except for member 3's checkpoint and snapshot effects.
fn beat(world: &mut World) {
    world.now_ns += 50 * MS;
    world.fire(1, Timer::Heartbeat);
    while world.deliver_one() || world.serve_host(1) || world.serve_host(2) {}
}

#[test]
fn no_checkpoint_is_written_while_a_snapshot_comes_in() {
    let mut world = lagging();
    while world.raft(3).incoming.is_none() {
        beat(&mut world);
        assert!(world.now_ns < 10_000 * MS, "the snapshot begins");
    }
    world.step(3, Input::Compact);
    assert!(world.node(3).effects.checkpoint_asked.is_none());
}

#[test]
fn no_snapshot_is_accepted_while_a_checkpoint_is_written() {
    let mut world = lagging();
    world.step(3, Input::Compact);
    assert!(world.node(3).effects.checkpoint_asked.is_some());
    (0..40).for_each(|_| beat(&mut world));
    assert!(world.raft(1).counters().snapshot_chunks_sent > 0);
    assert!(world.raft(3).incoming.is_none());
}

#[test]
fn a_snapshot_overtaken_by_the_log_is_abandoned() {
    let mut world = small();
    world.elect_this(1);
    beat(&mut world);
    world.isolate(3);
    let mut entries = std::vec![];
    for request in 0..100 {
        world.propose(1, request, "some command");
        entries.extend(world.raft(1).tail().slot(world.raft(1).last().index).map(|slot| slot.entry.clone()));
        world.settle();
    }
    world.heal();
    while world.raft(3).incoming.is_none() {
        beat(&mut world);
    }
    // The entries arrive after all, and are acknowledged, during the snapshot transfer.
    let (term, prev) = (world.raft(1).term(), world.raft(3).last());
    entries.retain(|entry| entry.index() > prev.index);
    let last = entries.last().map(|entry| entry.index());
    let body = Body::Append { prev, entries, commit: 0, shared: 0, round: 0 };
    world.step(
        3,
        Input::Message { from: NodeId(1), message: Message { term, incarnation: Incarnation(1), body } },
    );
    world.network.clear();
    while world.serve_host(3) || world.deliver_one() || world.serve_host(1) {}
    assert!(world.raft(3).incoming.is_none());
    assert_eq!(world.raft(3).counters().snapshots_installed, 0);
    assert_eq!(Some(world.raft(3).last().index), last);
}

/// Each network hop is accompanied by enough writes to advance towards the next checkpoint. The state has
/// about a hundred chunks.
#[test]
fn a_snapshot_completes_under_continuous_writes() {
    let mut world = World::with(3, |config| {
        config.max_command_bytes = 100;
        config.checkpoint_after_bytes = 1_000;
        config.tail_limit_bytes = 4_000;
    });
    world.elect_this(1);
    world.isolate(3);
    write(&mut world, 300);
    world.heal();
    for hop in 0.. {
        assert!(hop < 500, "{:?}", world.raft(1).counters());
        world.propose(1, 1_000 + hop, "some command");
        for _ in 0..world.network.len() {
            world.deliver_one();
        }
        while world.serve_host(1) || world.serve_host(2) || world.serve_host(3) {}
        world.now_ns += 10 * MS;
        if hop % 5 == 0 {
            world.fire(1, Timer::Heartbeat);
        }
        if world.raft(3).counters().snapshots_installed > 0 {
            break;
        }
    }
    world.advance(1_000);
    assert_eq!(world.applied(3), world.applied(1));
}
