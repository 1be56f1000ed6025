//! One case for each validation in maps, plans and holdings. Removing a validation fails its case.

use bytes::Bytes;
use keypact_partitioning::hash::Slot;
use keypact_partitioning::placement::{
    Executor, ExecutorError, ExecutorRecord, Plan, PlanError, Step, StepState, Throttle,
};
use keypact_partitioning::{Assigned, HoldingError, Holdings, Map, MapError, MoveId, Slice};
use keypact_protocol::{NodeId, Wire};

const QUICK: Throttle = Throttle { steps_max: 9, steps_per_node_max: 9, bytes_per_s: u64::MAX };

fn slot(number: u16) -> Slot {
    Slot::new(number).expect("a valid slot")
}

fn slots(low: u16, high: u16) -> Slice<Slot> {
    Slice::new(slot(low), Some(slot(high))).expect("not empty")
}

fn nodes(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

fn encoded(value: &impl Wire) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes
}

/// Returns a map in which n1 owns the slots below 100 and n2 the rest.
fn halves() -> Map<Slot> {
    Map::from_lows(1, vec![(slot(0), nodes(&[1])), (slot(100), nodes(&[2]))]).expect("rising")
}

fn step(low: u16, high: u16, from: u64, to: u64) -> Step<Slot> {
    Step { slice: slots(low, high), from: nodes(&[from]), to: nodes(&[to]), bytes: 1 }
}

fn id(plan: u64, step: u32) -> MoveId {
    MoveId { plan, step }
}

#[test]
fn a_map_covers_its_space_once() {
    let map = |parts: &[(Slice<Slot>, &[u64])]| {
        let part = |(slice, replicas): &(Slice<Slot>, &[u64])| Assigned {
            slice: slice.clone(),
            replicas: nodes(replicas),
        };
        Map::new(1, parts.iter().map(part).collect()).map(drop)
    };
    let rest = || Slice::new(slot(10), None).expect("not empty");
    assert_eq!(map(&[(slots(0, 10), &[1]), (rest(), &[1])]), Ok(()));
    assert_eq!(map(&[]), Err(MapError::NotCovered));
    assert_eq!(map(&[(slots(0, 10), &[1])]), Err(MapError::NotCovered), "not to its end");
    assert_eq!(map(&[(rest(), &[1])]), Err(MapError::NotCovered), "not from its beginning");
    assert_eq!(map(&[(slots(0, 9), &[1]), (rest(), &[1])]), Err(MapError::NotCovered), "a gap");
    assert_eq!(map(&[(slots(0, 11), &[1]), (rest(), &[1])]), Err(MapError::NotCovered), "an overlap");
    assert_eq!(map(&[(Slice::whole(), &[])]), Err(MapError::Replicas));
    assert_eq!(map(&[(Slice::whole(), &[1, 2, 1])]), Err(MapError::Replicas));
}

#[test]
fn a_refused_change_leaves_the_map_as_it_was() {
    let mut map = halves();
    let conflict = MapError::Conflict { expected: nodes(&[1]), found: nodes(&[2]) };
    assert_eq!(map.assign(&slots(50, 150), &nodes(&[1]), &nodes(&[3])), Err(conflict));
    assert_eq!(map.assign(&slots(0, 50), &nodes(&[1]), &[]), Err(MapError::Replicas));
    assert_eq!(map.merge(&slot(0)), Err(MapError::NothingToMerge), "the space begins there");
    assert_eq!(map.merge(&slot(50)), Err(MapError::NothingToMerge), "no boundary");
    assert_eq!(map.merge(&slot(100)), Err(MapError::NothingToMerge), "other replicas");
    assert_eq!(map.split(&slot(100)), Err(MapError::NothingToSplit));
    assert_eq!(map, halves());
    map.split(&slot(50)).expect("none there");
    assert_eq!(map.merge(&slot(70)), Err(MapError::NothingToMerge), "no boundary between equals");
    assert_eq!((slots(5, 10).split(&slot(5)), slots(5, 10).split(&slot(10))), (None, None));
}

#[test]
fn a_plan_that_does_not_fit_is_not_begun() {
    let begin = |base, steps| Executor::new(halves(), QUICK).begin(1, Plan { base, steps }).map(drop);
    assert_eq!(begin(1, vec![step(0, 50, 1, 3), step(50, 60, 1, 3)]), Ok(()));
    let other = PlanError::OtherBase { planned: 2, found: 1 };
    assert_eq!(begin(2, vec![step(0, 50, 1, 3)]), Err(ExecutorError::Plan(other)));
    // The steps are valid in sequence, but they may start in any order.
    let twice = vec![step(0, 50, 1, 3), step(40, 50, 3, 1)];
    assert_eq!(begin(1, twice), Err(ExecutorError::Plan(PlanError::Twice { step: 1 })));
}

#[test]
fn a_running_plan_blocks_other_map_changes() {
    let mut executor = Executor::new(halves(), QUICK);
    let plan = |base| Plan { base, steps: vec![step(0, 50, 1, 3)] };
    drop(executor.begin(1, plan(1)).expect("it fits"));
    for _ in ["it waits", "it has started"] {
        assert_eq!(executor.begin(2, plan(1)), Err(ExecutorError::Busy));
        assert_eq!(executor.split(&slot(7)), Err(ExecutorError::Busy));
        assert_eq!(executor.merge(&slot(100)), Err(ExecutorError::Busy));
        drop(executor.start_next(0));
    }
    drop(executor.switch(id(1, 0)).expect("the step is in flight"));
    let back = Plan { base: 2, steps: vec![step(0, 50, 3, 1)] };
    drop(executor.begin(2, back).expect("it fits"));
    drop(executor.start_next(0).expect("a step can start"));
    assert_eq!(executor.switch(id(1, 0)), Err(ExecutorError::Stale(id(1, 0))), "a delayed message");
    assert_eq!(executor.map().version(), 2);
}

/// A configured limit of 0 must not block a plan forever.
#[test]
fn a_throttle_of_zeros_lets_one_step_go() {
    let throttle = Throttle { steps_max: 0, steps_per_node_max: 0, bytes_per_s: 0 };
    let mut executor = Executor::new(halves(), throttle);
    let steps = vec![step(0, 50, 1, 3), step(100, 150, 2, 4)];
    drop(executor.begin(1, Plan { base: 1, steps }).expect("it fits"));
    assert!(executor.start_next(0).is_some() && executor.start_next(1_000_000).is_none());
    // A per-node limit of 2 admits exactly two steps on one node.
    let mut executor = Executor::new(halves(), Throttle { steps_per_node_max: 2, ..QUICK });
    let steps = vec![step(0, 10, 1, 3), step(10, 20, 1, 3), step(20, 30, 1, 3)];
    drop(executor.begin(1, Plan { base: 1, steps }).expect("it fits"));
    assert!(executor.start_next(0).is_some() && executor.start_next(0).is_some());
    assert!(executor.start_next(0).is_none());
}

/// Steps of unknown size (0 bytes) are weighted equally.
#[test]
fn steps_without_sizes_take_turns() {
    let owners = |owners: [u64; 4]| {
        let lows = [0, 10, 20, 30].into_iter().zip(owners);
        Map::from_lows(1, lows.map(|(low, owner)| (slot(low), nodes(&[owner]))).collect()).expect("rising")
    };
    let order = |bytes| {
        let plan = Plan::between(&owners([1, 5, 1, 5]), &owners([2, 2, 3, 3]), |_| bytes);
        plan.steps.iter().map(|step| step.to[0].0).collect::<Vec<u64>>()
    };
    assert_eq!((order(0), order(1)), (vec![2, 3, 2, 3], vec![2, 3, 2, 3]));
}

#[test]
fn out_of_order_records_are_refused() {
    let begun = |plan_id| {
        let steps = vec![step(0, 50, 1, 3), step(50, 60, 1, 3)];
        ExecutorRecord::Begun { plan_id, plan: Plan { base: 1, steps } }
    };
    let cancelled = |steps| ExecutorRecord::Cancelled { plan_id: 2, steps };
    let mut executor = Executor::new(halves(), QUICK);
    let stale = |step| Err(ExecutorError::Stale(id(2, step)));
    assert_eq!(executor.replay(begun(2)), Ok(()));
    assert_eq!(executor.replay(begun(2)), Err(ExecutorError::OldPlan { plan_id: 2, newest: 2 }));
    assert_eq!(executor.replay(ExecutorRecord::Switched(id(2, 0))), stale(0), "it has not begun");
    assert_eq!(executor.replay(ExecutorRecord::Started(id(2, 0))), Ok(()));
    assert_eq!(executor.replay(ExecutorRecord::Started(id(2, 0))), stale(0), "it has begun");
    assert_eq!(executor.replay(cancelled(vec![0])), stale(0), "it has begun");
    assert_eq!(executor.replay(cancelled(vec![1])), Ok(()));
    assert_eq!(executor.states(), [StepState::Started, StepState::Cancelled]);
}

#[test]
fn a_checkpoint_of_another_plan_is_refused() {
    let decode = |steps: Vec<Step<Slot>>, states: &[u8]| {
        let mut bytes = halves().framed();
        bytes.extend_from_slice(&Plan { base: 1, steps }.framed());
        bytes.extend_from_slice(&1u64.to_le_bytes());
        bytes.extend_from_slice(states);
        Executor::<Slot>::decode(Bytes::from(bytes), QUICK).is_ok()
    };
    let steps = || vec![step(0, 50, 1, 3), step(50, 60, 1, 3)];
    assert!(decode(steps(), &[0, 1]));
    assert!(!decode(steps(), &[0]) && !decode(steps(), &[0, 1, 0]), "a state for each step");
    assert!(!decode(steps(), &[0, 2]), "a done step is not reflected in the map");
    assert!(!decode(vec![step(0, 50, 1, 3), step(40, 60, 1, 3)], &[0, 0]), "some slots are moved twice");
}

#[test]
fn invalid_encodings_are_refused() {
    let plan = |from: &[u64], to: &[u64]| {
        let steps = vec![Step { from: nodes(from), to: nodes(to), ..step(0, 50, 1, 3) }];
        Plan::<Slot>::decode(Bytes::from(encoded(&Plan { base: 1, steps }))).is_ok()
    };
    assert!(plan(&[1, 2], &[3]));
    assert!(!plan(&[], &[3]) && !plan(&[1], &[]) && !plan(&[1], &[3, 3]));
    let mut more = encoded(&halves());
    more.push(0);
    assert!(Map::<Slot>::decode(Bytes::from(more)).is_err(), "one byte more");
    // An encoded list has at most 2^20 elements.
    let cancelled = |count: usize| {
        let few = encoded(&ExecutorRecord::<Slot>::Cancelled { plan_id: 1, steps: vec![] });
        let mut bytes = few[..few.len() - 4].to_vec();
        bytes.extend_from_slice(&(count as u32).to_le_bytes());
        bytes.resize(few.len() + 4 * count, 0);
        ExecutorRecord::<Slot>::decode(Bytes::from(bytes)).is_ok()
    };
    assert!(cancelled(1 << 20) && !cancelled((1 << 20) + 1));
}

#[test]
fn overlapping_or_excess_holdings_are_refused() {
    let begin = |slices: &[Slice<Slot>], limit| Holdings::begin(slices.to_vec(), 1, limit);
    assert_eq!(begin(&[slots(0, 10), slots(5, 20)], 9), Err(HoldingError::Held));
    assert_eq!(begin(&[slots(0, 10), slots(20, 30)], 1), Err(HoldingError::Full));
    let mut held = begin(&[slots(0, 10)], 2).expect("it fits");
    assert_eq!(held.take(id(1, 0), &slots(5, 20)), Err(HoldingError::Held));
    assert_eq!(held.take(id(1, 0), &slots(20, 30)), Ok(true));
    assert_eq!(held.take(id(1, 0), &slots(20, 30)), Ok(false), "a duplicate");
    assert_eq!(held.take(id(1, 1), &slots(20, 30)), Err(HoldingError::Held), "another step's");
    assert_eq!(held.take(id(1, 1), &slots(40, 50)), Err(HoldingError::Full));
}

#[test]
fn a_table_of_holdings_is_sorted_and_bounded() {
    let both = [slots(0, 10), slots(20, 30)];
    let bytes = encoded(&Holdings::begin(both.clone(), 1, 2).expect("they fit"));
    let decode = |bytes: Vec<u8>| Holdings::<Slot>::decode(Bytes::from(bytes)).is_ok();
    assert!(decode(bytes.clone()));
    // The newest plan, the limit, the count; then both holdings, equally long.
    let with_limit = |limit: u32| [&bytes[..8], &limit.to_le_bytes(), &bytes[12..]].concat();
    assert!(decode(with_limit(1 << 20)) && !decode(with_limit(1)) && !decode(with_limit((1 << 20) + 1)));
    let (first, second) = bytes[16..].split_at((bytes.len() - 16) / 2);
    assert!(!decode([&bytes[..16], second, first].concat()), "not in order");
    let unlimited = Holdings::<Slot>::new(usize::MAX);
    assert!(decode(encoded(&unlimited)), "an unlimited table is encodable");
}
