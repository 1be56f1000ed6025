//! Compares the collections with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{BuildHasher, Hash};
use std::ops::Bound;

use foldhash::fast::FixedState;
use proptest::collection::vec;
use proptest::prelude::*;
use serde::Serialize;

use super::{SortedMap, SortedSet};

const KEYS: u16 = 600;

type Bounds = (Bound<u16>, Bound<u16>);

#[derive(Clone, Debug)]
enum Step {
    Insert(Vec<(u16, u8)>),
    Append(u16),
    Count(u16),
    Remove(Vec<u16>),
    Pop(usize),
    Retain(u16),
    Extract { bounds: Bounds, divisor: u16, limit: usize },
}

fn entries() -> impl Strategy<Value = Vec<(u16, u8)>> {
    vec((0..KEYS, any::<u8>()), 0..300)
}

fn bounds() -> impl Strategy<Value = Bounds> {
    let bound = |kind: u8, key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][kind as usize];
    (0..KEYS, 1..KEYS, 0..3u8, 0..3u8)
        .prop_map(move |(start, width, lower, upper)| (bound(lower, start), bound(upper, start + width)))
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        entries().prop_map(Step::Insert),
        (0..200u16).prop_map(Step::Append),
        (0..KEYS).prop_map(Step::Count),
        vec(0..KEYS, 0..300).prop_map(Step::Remove),
        (0..70usize).prop_map(Step::Pop),
        (1..9u16).prop_map(Step::Retain),
        (bounds(), 1..4u16, 0..200usize).prop_map(|(bounds, divisor, limit)| Step::Extract {
            bounds,
            divisor,
            limit
        }),
    ]
}

/// Applies a step to either kind of map, and describes what the calls returned.
macro_rules! apply {
    ($map:ident, $step:expr) => {
        match $step.clone() {
            Step::Insert(entries) => text(entries.into_iter().map(|(key, value)| $map.insert(key, value))),
            Step::Append(count) => {
                let next = $map.last_key_value().map_or(0, |(key, _)| key + 1);
                $map.extend((next..next + count).map(|key| (key, 0)));
                text($map.iter_mut())
            }
            Step::Count(key) => text([$map.entry(key).and_modify(|value| *value /= 2).or_insert(7)]),
            Step::Remove(keys) => text(keys.iter().map(|key| $map.remove(key))),
            Step::Pop(count) => text((0..count).map(|_| $map.pop_first())),
            Step::Retain(divisor) => {
                $map.retain(|key, _| key % divisor == 0);
                text($map.values_mut())
            }
            Step::Extract { bounds, divisor, limit } => {
                text($map.extract_if(bounds, |key, _| key % divisor == 0).take(limit))
            }
        }
    };
}

fn text(items: impl IntoIterator<Item: Debug>) -> String {
    format!("{:?}", Vec::from_iter(items))
}

/// Takes items from both ends in turn.
fn from_both_ends<T>(mut items: impl DoubleEndedIterator<Item = T>) -> Vec<T> {
    let turns = [true, false].into_iter().cycle();
    turns.map_while(|is_front| if is_front { items.next() } else { items.next_back() }).collect()
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap()
}

fn outward_forms(value: &(impl Debug + Hash + Serialize)) -> (String, u64, Vec<u8>) {
    (format!("{value:?}"), FixedState::default().hash_one(value), encoded(value))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_map_behaves_like_a_b_tree(first in entries(), steps in vec((step(), bounds(), 0..KEYS), 0..24)) {
        let mut map = SortedMap::from_iter(first.clone());
        let mut model = BTreeMap::from_iter(first);
        for (step, bounds, key) in steps {
            prop_assert_eq!(apply!(map, step), apply!(model, step));
            map.assert_invariants();
            prop_assert!(map.iter().eq(&model));
            prop_assert!(map.range(bounds).eq(model.range(bounds)));
            prop_assert_eq!(from_both_ends(map.range(bounds)), from_both_ends(model.range(bounds)));
            prop_assert_eq!(from_both_ends(map.keys()), from_both_ends(model.keys()));
            prop_assert_eq!(map.get(&key), model.get(&key));
        }
        prop_assert_eq!(outward_forms(&map), outward_forms(&model));
        prop_assert!(map.into_iter().eq(model));
    }

    #[test]
    fn decoding_accepts_any_order_and_keeps_the_last_duplicate(entries in entries()) {
        let bytes = encoded(&entries);
        let map: SortedMap<u16, u8> = postcard::from_bytes(&bytes).unwrap();
        let model: BTreeMap<u16, u8> = postcard::from_bytes(&bytes).unwrap();
        prop_assert_eq!(outward_forms(&map), outward_forms(&model));
        let set: SortedSet<(u16, u8)> = postcard::from_bytes(&bytes).unwrap();
        prop_assert_eq!(outward_forms(&set), outward_forms(&BTreeSet::from_iter(entries)));
    }

    #[test]
    fn sets_combine_like_b_trees(first in vec(0..200u8, 0..150), second in vec(0..200u8, 0..150)) {
        let [a, b] = [first.clone(), second.clone()].map(SortedSet::from_iter);
        let [model_a, model_b] = [first, second].map(BTreeSet::from_iter);
        prop_assert!(a.union(&b).eq(model_a.union(&model_b)));
        prop_assert!(a.intersection(&b).eq(model_a.intersection(&model_b)));
        prop_assert!(a.difference(&b).eq(model_a.difference(&model_b)));
        prop_assert!(a.symmetric_difference(&b).eq(model_a.symmetric_difference(&model_b)));
        prop_assert_eq!(a.is_subset(&b), model_a.is_subset(&model_b));
        prop_assert_eq!(a.is_disjoint(&b), model_a.is_disjoint(&model_b));
        prop_assert_eq!(a == b, model_a == model_b);
    }
}
