//! Extended leases, which must never outlast the followers' promises, and ranked elections.

use keypact_protocol::NodeId;

use super::driver::{MS, World};
use crate::raft::{Distances, Role};

fn set(world: &mut World, id: u64, distances: Distances) {
    world.node_mut(id).raft.as_mut().unwrap().set_distances(distances);
}

fn distances(round_trip_ms: u64, durable_round_trip_ms: u64) -> Distances {
    Distances { round_trip_ms, durable_round_trip_ms, preferred: None }
}

/// Only the leader, node 1, has measured 400 ms.
fn led_from_afar(durable_ms: [u64; 3]) -> World {
    let mut world = World::new(3);
    world.elect_this(1);
    for (id, durable_ms) in (1..).zip(durable_ms) {
        set(&mut world, id, distances(if id == 1 { 400 } else { 0 }, durable_ms));
    }
    world.advance(200);
    world
}

#[test]
fn a_lease_grows_by_what_a_quorum_has_promised() {
    let cases = [([400, 400, 400], 1_900), ([400, 0, 100], 500), ([400, 0, 0], 300), ([0, 400, 400], 300)];
    for (durable_ms, lease_ms) in cases {
        let world = led_from_afar(durable_ms);
        assert!(world.raft(1).lease_holds(world.now_ns + (lease_ms - 100) * MS), "{durable_ms:?}");
        assert!(!world.raft(1).lease_holds(world.now_ns + lease_ms * MS), "{durable_ms:?}");
    }
}

#[test]
fn nobody_is_elected_during_an_extended_lease() {
    let disturbances: [fn(&mut World); 3] = [
        |_| (),
        |world| {
            for id in [2, 3] {
                world.crash(id);
                world.restart_with(id, distances(0, 400));
            }
        },
        // The followers receive a request for a shorter timeout, but their replies are lost.
        |world| {
            set(world, 1, distances(0, 400));
            world.fire(1, crate::raft::Timer::Heartbeat);
            assert!(world.deliver_one() && world.deliver_one());
            world.network.clear();
        },
    ];
    for (case, disturb) in disturbances.into_iter().enumerate() {
        let mut world = led_from_afar([400; 3]);
        disturb(&mut world);
        world.isolate(1);
        let (term, lease_ms) =
            (world.raft(1).term(), (world.raft(1).lease_until_ns().unwrap() - world.now_ns) / MS);
        assert!(lease_ms > 1_800, "case {case}");
        world.advance(lease_ms);
        assert_eq!([2, 3].map(|id| world.raft(id).term()), [term; 2], "case {case}");
        world.advance(1_000);
        assert!([2, 3].iter().any(|id| world.raft(*id).role() == Role::Leader), "case {case}");
    }
}

#[test]
fn the_best_live_candidate_wins_the_next_term() {
    for seed in 0..20 {
        let mut world = World::seeded(5, seed, |_| ());
        world.elect_this(1);
        let ranking = [1, 5, 4, 3, 2];
        for (rank, id) in ranking.into_iter().enumerate() {
            let preferred = Some(ranking[..rank].iter().map(|id| (NodeId(*id), 40)).collect());
            set(&mut world, id, Distances { preferred, ..distances(100, 100) });
        }
        world.advance(2_000);
        let term = world.raft(1).term();
        world.crash(1);
        world.crash(5);
        world.advance(1_000);
        assert_eq!((world.leader(), world.raft(4).term()), (Some(4), term + 1), "seed {seed}");
    }
}
