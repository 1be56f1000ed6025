//! Property tests of maps, plans, holdings and rings.

use bytes::Bytes;
use keypact_partitioning::hash::{SLOTS, Slot, SlotTable, crc16};
use keypact_partitioning::invariants::OneOwner;
use keypact_partitioning::placement::{
    Executor, ExecutorError, ExecutorRecord, Plan, Throttle, Unit, balance, even_out,
};
use keypact_partitioning::range::{KeyOrder, RangeKey, RangeMap, Scan};
use keypact_partitioning::ring::{Point, Ring, RingConfig, RingError, RingTable, Tokens};
use keypact_partitioning::{
    Holding, HoldingError, HoldingState, Holdings, Map, MapError, Member, MoveId, Position, Slice,
};
use keypact_protocol::{NodeId, Wire};
use proptest::prelude::*;

fn members(count: u64) -> Vec<Member> {
    (1..=count).map(|id| Member::alone(NodeId(id))).collect()
}

/// Generates slot maps with random boundaries and owners.
fn slot_maps() -> impl Strategy<Value = Map<Slot>> {
    let cuts = prop::collection::btree_map(1..SLOTS, 1..6u64, 0..12);
    (cuts, 1..6u64).prop_map(|(cuts, first)| {
        let rest =
            cuts.into_iter().map(|(low, owner)| (Slot::new(low).expect("a valid slot"), vec![NodeId(owner)]));
        let lows = std::iter::once((Slot::first(), vec![NodeId(first)])).chain(rest);
        Map::from_lows(1, lows.collect()).expect("rising boundaries")
    })
}

fn rings() -> impl Strategy<Value = Ring> {
    (1..8u64, 1..12u32, any::<u64>(), any::<bool>()).prop_map(
        |(count, tokens_per_weight, seed, allocated)| {
            let tokens = if allocated { Tokens::Allocated } else { Tokens::Random };
            let config = RingConfig { tokens_per_weight, tokens, seed, tokens_max: 10_000 };
            Ring::of(config, &members(count)).expect("members are distinct")
        },
    )
}

/// A bitwise reference implementation of CRC16/XMODEM.
fn slow_crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(
            crc ^ u16::from(*byte) << 8,
            |crc, _| {
                if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
            },
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    /// A plan yields the target map, moves each position at most once, and makes no redundant copy.
    #[test]
    fn a_plan_reaches_the_target_with_the_fewest_copies(from in slot_maps(), to in slot_maps(), order in any::<u64>()) {
        let plan = Plan::between(&from, &to, |slice| u64::from(slice.low().number()) + 1);
        let differ = (0..SLOTS).filter_map(Slot::new).filter(|slot| from.find(slot).replicas != to.find(slot).replicas);
        let covered: usize = plan.steps.iter().map(|step| {
            let high = step.slice.high().map_or(SLOTS, |high| high.number());
            usize::from(high - step.slice.low().number())
        }).sum();
        prop_assert_eq!(covered, differ.count());
        let run = plan.dry_run(&from, &Throttle::default()).expect("it fits the map that it was made for");
        prop_assert_eq!(run.copies, plan.steps.len());
        // The steps apply in any order.
        let mut map = from;
        let mut steps = plan.steps;
        if !steps.is_empty() {
            let middle = (order % steps.len() as u64) as usize;
            steps.rotate_left(middle);
        }
        for step in &steps {
            map.assign(&step.slice, &step.from, &step.to).expect("steps are independent");
        }
        let (map, to) = (map.coalesced(), to.coalesced());
        prop_assert_eq!(map.parts(), to.parts());
    }

    /// Recovery from any prefix of the log reaches the same final map.
    #[test]
    fn a_plan_can_be_resumed_anywhere(from in slot_maps(), to in slot_maps(), cut in any::<prop::sample::Index>()) {
        let throttle = Throttle { steps_max: 2, steps_per_node_max: 1, bytes_per_s: u64::MAX };
        let mut executor = Executor::new(from.clone(), throttle);
        let plan = Plan::between(&from, &to, |_| 1);
        let mut log = vec![executor.begin(1, plan).expect("it fits")];
        finish(&mut executor, &mut log);
        prop_assert!(executor.is_idle());
        let kept = cut.index(log.len()) + 1;
        let mut again = Executor::new(from, throttle);
        for record in &log[..kept] {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            let record = ExecutorRecord::decode(Bytes::from(bytes)).expect("as encoded");
            again.replay(record).expect("in order");
        }
        finish(&mut again, &mut Vec::new());
        again.assert_invariants();
        prop_assert_eq!(again.map(), executor.map());
    }

    /// A checkpoint after any record equals the replayed log: steps in flight resume, and plan numbers are
    /// not reused.
    #[test]
    fn a_checkpoint_equals_the_replayed_log(from in slot_maps(), to in slot_maps()) {
        let throttle = Throttle { steps_max: 2, steps_per_node_max: 1, bytes_per_s: u64::MAX };
        let mut executor = Executor::new(from.clone(), throttle);
        let plan = Plan::between(&from, &to, |_| 1);
        let mut log = vec![executor.begin(1, plan.clone()).expect("it fits")];
        finish(&mut executor, &mut log);
        let mut again = Executor::new(from, throttle);
        for record in log {
            again.replay(record).expect("in order");
            let reopened = Executor::decode(checkpoint(&again), throttle).expect("as encoded");
            prop_assert_eq!(&reopened, &again);
            again = reopened;
        }
        prop_assert_eq!(&again, &executor);
        prop_assert_eq!(again.begin(1, plan), Err(ExecutorError::OldPlan { plan_id: 1, newest: 1 }));
    }

    /// Despite delayed activations and merged slices, no two nodes own a position under the same version.
    #[test]
    fn owners_never_share_a_version(from in slot_maps(), wanted in prop::collection::vec(slot_maps(), 1..6), mut draws in any::<u64>()) {
        let probes = (0..SLOTS).step_by(997).filter_map(Slot::new).collect();
        let mut one_owner = OneOwner::new(probes);
        let mut nodes: Vec<Holdings<Slot>> = (0..6).map(|node| {
            let mine = from.parts().iter().filter(|part| part.owner() == NodeId(node));
            Holdings::begin(mine.map(|part| part.slice.clone()), 1, 1_000).expect("they fit")
        }).collect();
        let mut executor = Executor::new(from, Throttle { bytes_per_s: u64::MAX, ..Throttle::default() });
        let mut late: Vec<(MoveId, NodeId, NodeId, u64)> = Vec::new();
        for (round, wanted) in wanted.iter().enumerate() {
            let plan = Plan::between(executor.map(), wanted, |_| 1);
            drop(executor.begin(round as u64 + 1, plan).expect("it fits"));
            while let Some((id, _)) = executor.start_next(0) {
                let step = executor.step(id).expect("it has started").0.clone();
                let (giver, taker) = (step.from[0], step.to[0]);
                let (mut given, mut taken) = (false, false);
                while !taken {
                    given = given || nodes[giver.0 as usize].give(id, &step.slice).is_ok();
                    taken = given && nodes[taker.0 as usize].take(id, &step.slice).is_ok();
                    draws = draws.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    // Only an undelivered earlier switch can block a transfer.
                    prop_assert!(taken || !late.is_empty(), "only an undelivered switch blocks a transfer");
                    if !late.is_empty() && (!taken || draws >> 63 == 0) {
                        let (id, giver, taker, switched) = late.swap_remove((draws >> 33) as usize % late.len());
                        let told = if draws >> 62 & 1 == 0 { switched } else { executor.map().version() };
                        nodes[giver.0 as usize].release(id);
                        nodes[taker.0 as usize].activate(id, told);
                    }
                    for (node, held) in (0..).map(NodeId).zip(&nodes) {
                        prop_assert_eq!(one_owner.check(node, held), Ok(()));
                    }
                }
                drop(executor.switch(id).expect("the step is in flight"));
                late.push((id, giver, taker, executor.map().version()));
            }
        }
    }

    /// A checkpoint with one corrupt byte is rejected, or still holds an executable plan.
    #[test]
    fn a_damaged_checkpoint_does_no_harm(
        from in slot_maps(), to in slot_maps(), at in any::<prop::sample::Index>(), change in 1..=u8::MAX,
    ) {
        let mut executor = Executor::new(from.clone(), Throttle::default());
        drop(executor.begin(1, Plan::between(&from, &to, |_| 1)).expect("it fits"));
        drop(executor.start_next(0));
        let mut bytes = checkpoint(&executor).to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= change;
        if let Ok(mut executor) = Executor::<Slot>::decode(Bytes::from(bytes), Throttle::default()) {
            finish(&mut executor, &mut Vec::new());
            executor.assert_invariants();
        }
    }

    /// With one replica, exactly the units above the quotas move, which is the minimum.
    #[test]
    fn balance_is_even_and_moves_the_least(owners in prop::collection::vec(1..7u64, 1..200), count in 1..6u64) {
        let units: Vec<Unit> =
            owners.iter().map(|owner| Unit { size: 1, replicas: vec![NodeId(*owner)] }).collect();
        let placed = balance(&units, &members(count), 1).expect("members are distinct");
        let total = owners.len() as u64;
        let (low, high) = (total / count, total.div_ceil(count));
        let held = |node: u64| placed.iter().filter(|nodes| nodes[0] == NodeId(node)).count() as u64;
        prop_assert!((1..=count).all(|node| (low..=high).contains(&held(node))));
        let moved = units.iter().zip(&placed).filter(|(unit, nodes)| unit.replicas != **nodes).count() as u64;
        // The most loaded members keep the rounding remainder.
        let mut had: Vec<u64> =
            (1..=count).map(|node| owners.iter().filter(|owner| **owner == node).count() as u64).collect();
        had.sort_unstable_by(|a, b| b.cmp(a));
        let more = (total % count) as usize;
        let stay: u64 = had.iter().enumerate().map(|(at, had)| (*had).min(low + u64::from(at < more))).sum();
        prop_assert_eq!(moved, total - stay);
    }

    /// Replicas are placed on distinct hosts.
    #[test]
    fn balance_keeps_replicas_apart(hosts in prop::collection::vec((0..3u32, 0..4u32), 3..9), units in 1..60usize) {
        let members: Vec<Member> = hosts.iter().enumerate()
            .map(|(at, (zone, host))| Member::alone(NodeId(at as u64 + 1)).at(*zone, *host)).collect();
        let units = vec![Unit { size: 1, replicas: vec![NodeId(1), NodeId(2)] }; units];
        let Ok(placed) = balance(&units, &members, 2) else { return Ok(()) };
        for nodes in placed {
            let domain = |node: NodeId| members.iter().find(|member| member.node == node).map(|member| member.domain);
            prop_assert!(domain(nodes[0]) != domain(nodes[1]));
        }
    }

    /// The ring, its lookup table and its map agree on every owner, and the shares sum to one.
    #[test]
    fn ring_table_and_map_agree(ring in rings(), points in prop::collection::vec(any::<u64>(), 1..50)) {
        let table = RingTable::new(&ring).expect("the ring is not empty");
        let map = ring.map(1, 1).expect("the ring is not empty");
        let tokens = ring.tokens().flat_map(|(token, _)| [token.0, token.0.wrapping_add(1), token.0.wrapping_sub(1)]);
        for point in points.into_iter().chain(tokens).chain([0, u64::MAX]).map(Point) {
            prop_assert_eq!(Some(table.owner(point)), ring.owner(point));
            prop_assert_eq!(map.find(&point).owner(), table.owner(point));
        }
        prop_assert!((ring.shares().iter().sum::<f64>() - 1.0).abs() < 1e-9);
    }

    /// Keys move only to a joining node or from a leaving one. Allocated tokens move at most the node's
    /// share.
    #[test]
    fn keys_move_only_to_or_from_the_changed_node(ring in rings(), gone in any::<prop::sample::Index>()) {
        let newcomer = Member::alone(NodeId(99));
        let mut joined = ring.clone();
        joined.join(newcomer).expect("the node is new");
        let moved = ring.moved(&joined, newcomer.node);
        prop_assert_eq!(moved.elsewhere, 0.0);
        if ring.config().tokens == Tokens::Allocated {
            prop_assert!(moved.share <= 1.0 / joined.members().len() as f64 + 1e-9);
        }
        let leaver = joined.members()[gone.index(joined.members().len())].node;
        let mut left = joined.clone();
        left.leave(leaver).expect("the node is a member");
        prop_assert_eq!(joined.moved(&left, leaver).elsewhere, 0.0);
    }

    /// A range query's legs are the slices that overlap it, each once, and cover it without a gap.
    #[test]
    fn a_scan_touches_what_it_needs(points in prop::collection::btree_set(0..100i64, 0..8), low in 0..100i64, len in 1..60i64) {
        let order = KeyOrder::Integer;
        let point = |number: i64| order.split_point(number.to_string().as_bytes());
        let splits: Vec<RangeKey> = points.iter().map(|number| point(*number)).collect();
        let replicas = (0..=splits.len() as u64).map(|at| vec![NodeId(at + 1)]).collect();
        let map = RangeMap::new(order, &splits, replicas).expect("split points rise");
        let whole = Slice::new(point(low), Some(point(low + len))).expect("not empty");
        let mut scan = Scan::new(whole.clone());
        let mut end = whole.low().clone();
        while let Some(leg) = scan.next(map.map()) {
            prop_assert_eq!(leg.slice.low(), &end);
            end = leg.slice.high().expect("the query has an end").clone();
            scan.answered(&leg);
            // A second answer to the same leg changes nothing.
            scan.answered(&leg);
        }
        prop_assert_eq!(Some(&end), whole.high());
        prop_assert_eq!(scan.legs() as usize, map.map().overlapping(&whole).len());
    }

    #[test]
    fn crc16_matches_the_bitwise_reference(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
        prop_assert_eq!(crc16(&bytes), slow_crc16(&bytes));
    }

    /// Decoding arbitrary bytes never panics, and an encoded map round-trips.
    #[test]
    fn decoding_never_panics_and_maps_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..80), map in slot_maps()) {
        let bytes = Bytes::from(bytes);
        let _ = Map::<RangeKey>::decode(bytes.clone());
        let _ = Plan::<RangeKey>::decode(bytes.clone());
        let _ = ExecutorRecord::<Point>::decode(bytes.clone());
        let _ = Holdings::<RangeKey>::decode(bytes);
        let mut encoded = Vec::new();
        map.encode(&mut encoded);
        prop_assert_eq!(Map::decode(Bytes::from(encoded)), Ok(map));
    }
}

fn checkpoint(executor: &Executor<Slot>) -> Bytes {
    let mut bytes = Vec::new();
    executor.encode(&mut bytes);
    Bytes::from(bytes)
}

fn finish(executor: &mut Executor<Slot>, log: &mut Vec<ExecutorRecord<Slot>>) {
    let mut open: Vec<MoveId> = executor.started().collect();
    loop {
        while let Some((id, record)) = executor.start_next(0) {
            open.push(id);
            log.push(record);
        }
        let Some(id) = open.pop() else { return };
        log.push(executor.switch(id).expect("the step is in flight"));
    }
}

#[test]
fn a_thousand_nodes_are_even() {
    let ring = Ring::of(RingConfig::default(), &members(1_000)).expect("members are distinct");
    let most = ring.shares().into_iter().fold(0.0, f64::max) * 1_000.0;
    assert!(most < 1.10, "max/mean {most}");
}

#[test]
fn slots_are_even() {
    let nodes: Vec<NodeId> = (1..=7).map(NodeId).collect();
    let owned = SlotTable::even(&nodes).expect("few nodes").owned();
    assert!(owned.iter().all(|(_, slots)| (2_340..=2_341).contains(slots)), "{owned:?}");
}

/// Invalid settings are rejected up front; later they would cause a panic or an unintended slice.
#[test]
fn settings_that_do_not_fit_are_refused() {
    let nodes = |count| (1..=count).map(NodeId).collect::<Vec<NodeId>>();
    assert_eq!(SlotTable::even(&[]), Err(MapError::Replicas));
    assert_eq!(SlotTable::even(&nodes(u64::from(SLOTS) + 1)), Err(MapError::Replicas));
    assert!(SlotTable::even(&nodes(u64::from(SLOTS))).is_ok());
    let range = |replicas: u64| {
        let replicas = nodes(replicas).into_iter().map(|node| vec![node]).collect();
        RangeMap::new(KeyOrder::Bytes, &[KeyOrder::Bytes.split_point(b"m")], replicas).map(drop)
    };
    let found = [1, 2, 3].map(range);
    assert_eq!(found, [Err(MapError::NotCovered), Ok(()), Err(MapError::NotCovered)]);
    for tokens in [Tokens::Allocated, Tokens::Random] {
        let config = RingConfig { tokens_per_weight: 4, tokens, tokens_max: 11, seed: 1 };
        assert_eq!(Ring::of(config, &members(3)), Err(RingError::Full));
        let mut ring = Ring::of(config, &members(2)).expect("eight tokens");
        assert_eq!((ring.join(members(3)[2]), ring.len()), (Err(RingError::Full), 8));
    }
}

fn slots(low: u16, high: u16) -> Slice<Slot> {
    let slot = |number| Slot::new(number).expect("a valid slot");
    Slice::new(slot(low), Some(slot(high))).expect("not empty")
}

/// A full node must be able to transfer whole slices, or it could never free an entry.
#[test]
fn a_full_node_can_give_whole_slices() {
    let parts = || [slots(0, 10), slots(10, 20), slots(30, 40)];
    let give = |limit, low, high| {
        let mut held = Holdings::begin(parts(), 1, limit).expect("they fit");
        let given = held.give(MoveId { plan: 1, step: 0 }, &slots(low, high));
        held.assert_invariants();
        (given, held.held().len())
    };
    assert_eq!(give(3, 30, 40), (Ok(()), 3), "as a whole");
    assert_eq!(give(3, 0, 20), (Ok(()), 3), "two, as a whole");
    assert_eq!(give(3, 5, 20), (Err(HoldingError::Full), 3), "one split exceeds the limit");
    assert_eq!(give(4, 5, 20), (Ok(()), 4));
    assert_eq!(give(4, 3, 7), (Err(HoldingError::Full), 3), "two splits, capacity for one");
    assert_eq!(give(5, 3, 7), (Ok(()), 5));
    assert_eq!(give(5, 20, 40), (Err(HoldingError::NotServed), 3));
}

/// Every move splits a slice. Without merging, a few round trips would fill the table.
#[test]
fn a_returning_slice_merges_with_its_neighbours() {
    let mut held = Holdings::begin([Slice::<Slot>::whole()], 1, 3).expect("it fits");
    for round in 1..100 {
        let moved = slots(round * 10, round * 10 + 10);
        let [away, back] = [2 * round - 1, 2 * round].map(|plan| MoveId { plan: plan.into(), step: 0 });
        assert_eq!(held.give(away, &moved), Ok(()));
        assert_eq!(held.release(away), std::slice::from_ref(&moved));
        assert_eq!(held.take(back, &moved), Ok(true));
        assert_eq!(held.held().len(), 3, "an inactive slice is not merged");
        let version = back.plan + 1;
        assert!(held.activate(back, version));
        let whole = Holding { slice: Slice::whole(), since: version, state: HoldingState::Serving };
        assert_eq!(held.held(), [whole]);
    }
}

/// A key may exceed the length limit of encoded lists.
#[test]
fn a_split_point_may_be_a_long_key() {
    let record = ExecutorRecord::Split(KeyOrder::Bytes.position(&vec![b'k'; (1 << 20) + 1]));
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    let bytes = Bytes::from(bytes);
    assert!(
        ExecutorRecord::<RangeKey>::decode(bytes.slice(..bytes.len() - 1)).is_err(),
        "one byte is missing"
    );
    assert_eq!(ExecutorRecord::decode(bytes), Ok(record));
}

/// Sizes are untrusted estimates, so no sum may overflow.
#[test]
fn huge_sizes_do_not_overflow() {
    let [from, to] = [[1, 2, 3], [2, 3, 1]].map(|owners| {
        let part = |(low, owner)| (Slot::new(low).expect("a valid slot"), vec![NodeId(owner)]);
        Map::from_lows(1, [0, 100, 200].into_iter().zip(owners).map(part).collect()).expect("rising")
    });
    let plan = Plan::between(&from, &to, |_| u64::MAX);
    let run = plan.dry_run(&from, &Throttle::default()).expect("it fits the map");
    assert_eq!((run.copies, run.bytes, plan.steps[0].copied_bytes()), (3, u64::MAX, u64::MAX));
    assert!(run.flows.values().all(|flow| flow.in_bytes == u64::MAX && flow.out_bytes == u64::MAX));
    let mut executor = Executor::new(from, Throttle::default());
    drop(executor.begin(1, plan).expect("it fits the map"));
    assert!(executor.start_next(0).is_some() && executor.start_next(u64::MAX - 1).is_none());
    let units = vec![Unit { size: u64::MAX, replicas: vec![NodeId(1)] }; 5];
    let placed = even_out(&units, &members(5), 2, u64::MAX, 100).expect("enough hosts");
    assert!(placed.iter().all(|nodes| nodes.len() == 2));
    let even = even_out(&units, &members(5), 1, 10, 100).expect("enough hosts");
    assert!((1..=5).all(|node| even.contains(&vec![NodeId(node)])), "equal sizes, however large, one each");
}

/// Guards against a joining node that gets only a third of its share, and against fragmented placements.
#[test]
fn replicas_are_even_move_the_least_and_stay_together() {
    for (count, replicas) in [(3, 2), (5, 3), (9, 3), (12, 5)] {
        let mut placed: Vec<Vec<NodeId>> = vec![Vec::new(); usize::from(SLOTS)];
        let (before, after) = (members(count), members(count + 1));
        for (members, what) in [(&before[..], "new"), (&after[..], "one more"), (&after[1..], "one less")] {
            let units: Vec<Unit> =
                placed.iter().map(|nodes| Unit { size: 1, replicas: nodes.clone() }).collect();
            let next = balance(&units, members, replicas).expect("there are enough hosts");
            let all = placed.len() * replicas;
            let (low, high) = (all / members.len(), all.div_ceil(members.len()));
            let held =
                |nodes: &[Vec<NodeId>], node| nodes.iter().filter(|nodes| nodes.contains(&node)).count();
            let (mut needed, mut owned) = (0, Vec::new());
            for Member { node, .. } in members {
                let now = held(&next, *node);
                assert!((low..=high).contains(&now), "{what}: {node} holds {now}, and not {low}");
                needed += now.saturating_sub(held(&placed, *node));
                owned.push(next.iter().filter(|nodes| nodes[0] == *node).count());
            }
            let pairs = || placed.iter().zip(&next);
            let copies: usize =
                pairs().map(|(old, new)| new.iter().filter(|node| !old.contains(node)).count()).sum();
            // The algorithm is greedy; the minimum would require solving a flow problem.
            let most = needed + needed / 10 + members.len();
            assert!(copies <= most, "{what}: {copies} copies, where {needed} might do");
            let spread = owned.iter().max().unwrap() - owned.iter().min().unwrap();
            assert!(spread <= placed.len() / members.len() / 20, "{what}: {owned:?}");
            let runs = pairs().collect::<Vec<_>>().windows(2).filter(|pair| pair[0] != pair[1]).count();
            assert!(runs < 10 * members.len(), "{what}: {runs} different neighbours");
            placed = next;
        }
    }
}
