//! Malformed encodings, and delta parts that arrive out of order.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, DotContext, ReplicaId};
use keypact_protocol::Wire;

use super::encoded;
use crate::causal::{CausalDelta, DotMap, DotSet};
use crate::{Delta, Lattice, MvRegister, OrMap, OrSet, Tally};

const ONE: ReplicaId = ReplicaId(1);
const OTHER: ReplicaId = ReplicaId(2);

fn decodes<W: Wire>(parts: &[&[u8]]) -> bool {
    W::decode(Bytes::from(parts.concat())).is_ok()
}

#[test]
fn invalid_states_do_not_decode() {
    let mut set: OrSet<u64> = OrSet::default();
    let delta = set.add(5, ONE);
    set.add(6, ONE);
    // Events 1 and 2 of replica 1, both applied; two keys with one dot each.
    let (context, none) = (&[1, 1, 0, 1][..], &[0][..]);
    let (five, six) = (&[5, 1, 1, 1][..], &[6, 1, 1, 2][..]);
    assert_eq!(encoded(&set), [context, none, &[2], five, six].concat());
    let state = |parts: &[&[u8]]| decodes::<OrSet<u64>>(parts);
    assert!(!state(&[context, none, &[2], six, five]), "keys out of order");
    assert!(!state(&[context, none, &[2], five, &[5, 1, 1, 2]]), "a key twice");
    assert!(!state(&[context, none, &[2], five, &[6, 0]]), "a key without dots");
    assert!(!state(&[context, none, &[1], &[5, 2, 1, 2, 1, 1]]), "dots out of order");
    assert!(!state(&[&[1, 1, 0, 0], none, &[2], five, six]), "a live dot outside the context");
    assert!(!state(&[context, &[1, 1, 0, 2], &[2], five, six]), "unapplied dots outside the context");
    assert!(!state(&[context, none, &[2], five, six, none]), "a trailing byte");
    let register = |entries: &[u8]| decodes::<MvRegister<u64>>(&[context, none, entries]);
    assert!(register(&[2, 1, 1, 9, 1, 2, 9]) && !register(&[2, 1, 2, 9, 1, 1, 9]));
    let first = &[1, 1, 0, 0][..];
    assert_eq!(encoded(&delta), [&[0], first, &[1], five].concat());
    let delta = |parts: &[&[u8]]| decodes::<CausalDelta<DotMap<u64, DotSet>>>(parts);
    assert!(!delta(&[]) && !delta(&[&[8], first, &[1], five]), "no such kind");
    assert!(!delta(&[&[2], first, none, &[1], five]), "a flag for an empty dot set");
    assert!(!delta(&[&[2], first, first, &[1], five]), "a dot that is both applied and unapplied");
}

#[test]
fn a_counter_in_a_map_keeps_other_replicas_shares() {
    let mut map: OrMap<u64, Tally> = OrMap::default();
    for (by, replica) in [(2, ONE), (3, OTHER), (4, ONE)] {
        map.update(7, replica, |tally, event| tally.add(by, event));
    }
    assert_eq!(map.get(&7).map(Tally::value), Some(9));
}

#[test]
fn parts_are_small_and_a_seal_alone_applies_no_events() {
    let mut map: OrMap<u64, DotMap<u64, DotSet>> = OrMap::default();
    for key in 0..200 {
        map.update(1, ONE, |inner, event| inner.update(key, event, DotSet::renew));
    }
    let parts = map.delta_since(&DotContext::new()).split(100);
    let longest = parts.iter().map(Delta::encoded_len).max();
    assert!(parts.len() > 10 && longest <= Some(100), "{} parts, {longest:?} bytes", parts.len());
    let mut reader = OrMap::default();
    let seal = parts.last().expect("there are some");
    assert!(!seal.is_empty());
    reader.apply(seal.clone());
    assert!(reader.version().is_empty(), "no event counts as applied");
    for part in parts {
        reader.apply(part);
    }
    assert_eq!(reader, map);
}

#[test]
fn a_delta_has_only_what_is_missing() {
    let (mut register, mut other) = (MvRegister::default(), MvRegister::default());
    register.assign(1u64, ONE);
    let seen = register.version();
    register.apply(other.assign(2, OTHER));
    let delta = register.delta_since(&seen);
    assert_eq!(delta.store().entries().map(|(_, value)| *value).collect::<Vec<u64>>(), [2]);
    assert_eq!(CausalDelta::decode(encoded(&delta)), Ok(delta));
}

#[test]
fn forgetting_a_replica_does_not_affect_others() {
    let mut set: OrSet<u64> = OrSet::default();
    for replica in [ONE, OTHER] {
        set.add(5, replica);
        set.remove(&5, replica);
    }
    set.forget(ONE);
    assert!(!set.context().contains(Dot::new(ONE, 1)) && set.context().contains(Dot::new(OTHER, 1)));
}
