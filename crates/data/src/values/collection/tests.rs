//! These tests compare operations on many items with the same changes made one at a time.

use proptest::prelude::*;

use super::Collection;
use super::map::hash_of;
use crate::containers::packed::{self, Reader};
use crate::values::Kind;
use crate::values::stream::value::{Group, Pending};

/// Everything that replicas must agree on, and whether the operation counts as a write.
fn assert_same(bulk: &mut Collection<'_>, single: &mut Collection<'_>) {
    let summary =
        |value: &mut Collection<'_>| (value.is_packed(), value.memory_bytes(), value.take_changed());
    assert_eq!(summary(bulk), summary(single));
    assert!(bulk.iter().eq(single.iter()) && bulk.index.iter().eq(single.index.iter()));
}

/// Integers, words, two words with equal hashes, and a few that need a page of their own.
fn name(number: u16) -> Vec<u8> {
    match number % 400 {
        0 => format!("{number:03000}").into_bytes(),
        1..4 => COLLIDING[usize::from(number % 2)].into(),
        4..200 => number.to_string().into_bytes(),
        _ => format!("word{number}").into_bytes(),
    }
}

const COLLIDING: [&str; 2] = ["c12442", "c181391"];

/// Generates operations with their numbers. The lengths lie around the thresholds for packing and for rebuilding.
fn steps() -> impl Strategy<Value = Vec<(u8, Vec<u16>)>> {
    let numbers = |lengths| prop::collection::vec(0..3000u16, lengths);
    prop::collection::vec((0..6u8, prop_oneof![numbers(0..8), numbers(55..80), numbers(400..1500)]), 1..8)
}

fn ranks_below(len: usize, numbers: &[u16]) -> Vec<usize> {
    let ranks: std::collections::BTreeSet<_> = numbers.iter().map(|number| usize::from(*number)).collect();
    ranks.into_iter().filter(|rank| *rank < len).collect()
}

#[test]
fn the_colliding_names_collide() {
    assert_eq!(hash_of(COLLIDING[0].as_bytes()), hash_of(COLLIDING[1].as_bytes()));
}

#[test]
fn a_packed_search_agrees_with_reading_every_item() {
    // These bytes also occur as lengths, and the sizes lie around the longest length of one byte.
    let sizes = [0, 1, 2, 3, 127, 128, 300];
    let keys: Vec<_> =
        sizes.into_iter().flat_map(|size| [0u8, 1, 2, 0x80].map(|byte| vec![byte; size])).collect();
    for first in 0..keys.len() {
        let mut bytes = Vec::new();
        for step in 0..keys.len() {
            let value = if step % 3 == 2 { &keys[step][..] } else { &[] };
            packed::push(&mut bytes, (&keys[(first + 5 * step) % keys.len()], value));
            for bytes in [&bytes[..], &bytes[..bytes.len() - 1]] {
                for key in &keys {
                    let found = Reader(bytes).enumerate().find(|(_, item)| item.0 == key.as_slice());
                    let span = |rank| packed::offset(bytes, rank)..packed::offset(bytes, rank + 1);
                    assert_eq!(packed::find(bytes, key), found.map(|(rank, item)| (span(rank), item.1)));
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn lists(steps in steps()) {
        let [mut bulk, mut single] = [(); 2].map(|()| Collection::new(Kind::List));
        for (operation, numbers) in steps {
            let names: Vec<_> = numbers.iter().copied().map(name).collect();
            let items = names.iter().map(|name| (&name[..], &[][..]));
            match operation {
                0 | 1 => {
                    bulk.append(items.clone(), names.len());
                    items.for_each(|item| single.insert(single.len(), item));
                }
                2 | 3 => {
                    bulk.prepend(items.clone(), names.len());
                    items.for_each(|item| single.insert(0, item));
                }
                _ => {
                    let ranks = ranks_below(bulk.len(), &numbers);
                    bulk.remove_each(&ranks);
                    ranks.into_iter().rev().for_each(|rank| single.remove(rank..rank + 1));
                }
            }
            assert_same(&mut bulk, &mut single);
        }
    }

    #[test]
    fn hashes_and_sets(kind in prop::sample::select(vec![Kind::Hash, Kind::Set]), steps in steps()) {
        let [mut bulk, mut single] = [(); 2].map(|()| Collection::new(kind));
        for (operation, numbers) in steps {
            let names: Vec<_> = numbers.iter().copied().map(name).collect();
            let item = |index: usize| (&names[index][..], if kind == Kind::Hash { &names[index / 2][..] } else { &[] });
            let all = 0..names.len();
            if operation < 4 {
                let added = all.map(item).filter(|(field, value)| single.set_field(field, value)).count();
                assert_eq!(bulk.set_fields(names.len(), item), added);
            } else {
                let removed = names.iter().filter(|name| single.remove_field(name)).count();
                assert_eq!(bulk.remove_fields(names.len(), |index| &names[index]), removed);
            }
            assert_same(&mut bulk, &mut single);
            let (mut finder, mut sorted) = (bulk.finder(), (0..3000).step_by(3).map(name).collect::<Vec<_>>());
            sorted.sort_by_key(|name| hash_of(name));
            assert!(sorted.iter().chain(&names).all(|name| finder.find(name) == single.field(name)));
        }
    }

    #[test]
    fn a_packed_set_lists_its_integers_in_order_and_then_the_rest_as_added(
        batches in prop::collection::vec(prop::collection::vec(-200..300i64, 0..20), 1..50),
    ) {
        let (mut set, mut model) = (Collection::new(Kind::Set), Vec::<i64>::new());
        let name = |number: &i64| if number % 5 == 0 { format!("0{number}") } else { number.to_string() };
        for batch in batches {
            let names: Vec<_> = batch.iter().map(name).collect();
            set.set_fields(names.len(), |index| (names[index].as_bytes(), &[]));
            for number in batch {
                if !model.contains(&number) {
                    model.push(number);
                }
            }
            model.sort_by_key(|number| if number % 5 == 0 { i64::MAX } else { *number });
            assert!(set.is_packed());
            assert!(set.fields().map(|item| item.0).eq(model.iter().map(|number| name(number).into_bytes())));
        }
    }

    #[test]
    fn ranks_are_found_in_any_order(len in 1..700u16, picks in prop::collection::vec(0..700usize, 1..20)) {
        let (mut hash, names) = (Collection::new(Kind::Hash), (1..=len).map(name).collect::<Vec<_>>());
        hash.set_fields(names.len(), |index| (&names[index], b"value"));
        let (all, mut picker) = (hash.iter().collect::<Vec<_>>(), hash.picker());
        for rank in picks.iter().map(|pick| pick % all.len()) {
            assert_eq!(picker.at(rank), Some(all[rank]));
            let items = all[rank..].iter().copied().take(picks.len());
            assert!(hash.range(rank..rank + picks.len(), false).eq(items.clone()));
            assert!(hash.range(rank..rank + picks.len(), true).eq(items.rev()));
        }
    }

    #[test]
    fn members_below_a_bound_are_counted(numbers in prop::collection::btree_set(4..400u16, 0..300), step in 0..2u8) {
        let mut names: Vec<_> = numbers.into_iter().map(name).collect();
        names.sort();
        let scores = (0..).map(|rank: u32| f64::from(rank * u32::from(step)));
        let set = Collection::of_members(names.iter().map(Vec::as_slice).zip(scores).collect());
        for bound in (0..400).step_by(7).map(name) {
            assert_eq!(set.count_below_member(&bound, false), names.partition_point(|name| *name < bound));
            assert_eq!(set.count_below_member(&bound, true), names.partition_point(|name| *name <= bound));
        }
    }

    #[test]
    fn sorted_sets(steps in steps()) {
        let [mut bulk, mut single] = [(); 2].map(|()| Collection::new(Kind::SortedSet));
        for (operation, numbers) in steps {
            let names: Vec<_> = numbers.iter().copied().map(name).collect();
            let score = |index: usize| [-0.0, 0.0, f64::INFINITY, -1.5, index as f64][index % 5];
            let members: Vec<_> = names.iter().enumerate().map(|(index, name)| (&name[..], score(index))).collect();
            let decide = |old: Option<f64>, given| (old != Some(given) && (operation > 0 || old < Some(given))).then_some(given);
            match operation {
                0..3 => {
                    bulk.set_scores(&members, decide);
                    for &(member, given) in &members {
                        single.update_score(member, |old| decide(old, given));
                    }
                }
                3 => {
                    let removed = names.iter().filter(|name| single.remove_member(name)).count();
                    assert_eq!(bulk.remove_named(names.len(), |index| &names[index]), removed);
                }
                4 => {
                    let start = numbers.first().map_or(0, |first| usize::from(*first) % 40).min(bulk.len());
                    let ranks = start..bulk.len().min(start + numbers.len());
                    let removed: Vec<_> = single.scored(ranks.clone(), false).map(|(member, _)| member.to_vec()).collect();
                    removed.iter().for_each(|member| _ = single.remove_member(member));
                    bulk.remove_members(ranks);
                }
                _ => {
                    let (source, mut rebuilt) = (single.clone(), Collection::new(Kind::SortedSet));
                    source.members_by_hash().for_each(|(member, score)| rebuilt.update_score(member, |_| Some(score)));
                    (bulk, single) = (Collection::of_members(source.members_by_hash().collect()).into_owned(), rebuilt.into_owned());
                }
            }
            assert_same(&mut bulk, &mut single);
        }
    }

    #[test]
    fn pending_entries(steps in steps()) {
        let [mut bulk, mut single] = [(); 2].map(|()| Collection::new(Kind::Stream));
        for (operation, numbers) in steps {
            let group = Group { number: 1 + u64::from(operation == 0), last: 0, read: None };
            if operation < 4 {
                let pending = |rank: usize| Pending {
                    id: rank as u128,
                    delivered_ms: 5,
                    deliveries: operation.into(),
                    consumer: (rank % (1 + usize::from(operation))) as u64,
                };
                let entries: Vec<_> = ranks_below(usize::MAX, &numbers).into_iter().map(pending).collect();
                bulk.set_all_pending(group, &entries);
                entries.into_iter().for_each(|pending| single.set_pending(group, pending));
            } else {
                let ids: Vec<_> = numbers.into_iter().map(u128::from).collect();
                let count = ids.iter().filter(|id| single.acknowledge(group, **id)).count();
                assert_eq!(bulk.acknowledge_all(group, ids), count);
            }
            assert_same(&mut bulk, &mut single);
        }
    }
}
