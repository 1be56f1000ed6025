//! A leader whose host rates its peers, and has its spare ones served at common times.

use std::vec::Vec;

use super::driver::{MS, World};
use crate::raft::Timer;

const PERIOD_NS: u64 = 8 * MS;

/// Node 1 leads, one millisecond after the start of a period.
fn world() -> World {
    let mut world = World::with(3, |config| (config.gather_us, config.spare_us) = (1_000, 8_000));
    world.elect_this(1);
    world.advance(20);
    world.advance(9 - world.now_ns % PERIOD_NS / MS);
    world
}

/// Proposes as a host that prefers `favourite` does, and delivers all messages without passing time.
fn write(world: &mut World, favourite: u64) {
    let raft = world.node_mut(1).raft.as_mut().unwrap();
    raft.share_pacing(|peer, _| u32::from(peer.0 == favourite));
    let request = raft.last().index;
    world.propose(1, request, "a");
    world.settle();
}

/// How many entries nodes 2 and 3 lack, and how many are not committed.
fn lags(world: &World) -> Vec<u64> {
    let leader = world.raft(1);
    let reached = [world.raft(2).last().index, world.raft(3).last().index, leader.commit_index()];
    reached.iter().map(|index| leader.last().index - index).collect()
}

#[test]
fn the_preferred_peer_commits_each_write_and_the_other_is_served_when_the_period_ends() {
    let mut world = world();
    (0..3).for_each(|_| write(&mut world, 3));
    assert_eq!(lags(&world), [3, 0, 0]);
    write(&mut world, 2);
    assert_eq!(lags(&world), [0, 1, 0], "a peer that was spare can be preferred at once");
    world.advance(6);
    assert_eq!(lags(&world), [0, 1, 0]);
    world.advance(1);
    assert_eq!(lags(&world), [0, 0, 0]);
}

#[test]
fn a_spare_peer_waits_for_the_timer_even_if_that_is_late() {
    let mut world = world();
    write(&mut world, 2);
    world.now_ns += PERIOD_NS;
    write(&mut world, 2);
    assert_eq!(lags(&world), [0, 2, 0]);
    world.fire(1, Timer::Gather);
    world.settle();
    assert_eq!(lags(&world), [0, 0, 0]);
}

#[test]
fn a_silent_favourite_delays_only_the_writes_of_one_period() {
    let mut world = world();
    world.isolate(2);
    write(&mut world, 2);
    assert_eq!(lags(&world), [1, 1, 1]);
    world.advance(7);
    assert_eq!(lags(&world), [1, 0, 0]);
    write(&mut world, 2);
    assert_eq!(lags(&world), [2, 0, 0]);
}

#[test]
fn the_host_learns_each_acknowledgement_time_once() {
    let mut world = world();
    write(&mut world, 2);
    world.propose(1, 100, "a");
    world.now_ns += 300_000;
    world.settle();
    let mut take_time = || {
        let mut time_ns = None;
        world.node_mut(1).raft.as_mut().unwrap().share_pacing(|peer, measured_ns| {
            time_ns = time_ns.or(measured_ns.filter(|_| peer.0 == 2));
            0
        });
        time_ns
    };
    assert_eq!([take_time(), take_time()], [Some(300_000), None]);
}
