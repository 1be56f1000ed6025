//! The order of a sequence, and the size of its positions.

extern crate std;

use std::vec::Vec;

use proptest::prelude::*;

use crate::{Lattice, Position, ReplicaId, Sequence};

/// A replica, a place, and how many elements to remove and to insert there.
type Edit = (u64, usize, usize, u32);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    prop::collection::vec((0..3_u64, 0..1_000_usize, 0..3_usize, 0..4_u32), 0..30)
}

/// Checks each edit against a vector.
fn edited(edits: &[Edit]) -> Sequence<u32> {
    let (mut sequence, mut model) = (Sequence::new(), Vec::new());
    for (&(replica, place, removed, inserted), first) in edits.iter().zip((100..).step_by(4)) {
        let start = place % (model.len() + 1);
        let indexes = start..model.len().min(start + removed);
        sequence.splice(indexes.clone(), first..first + inserted, ReplicaId(replica));
        model.splice(indexes, first..first + inserted);
        assert!(sequence.iter().eq(&model));
        assert_eq!(sequence.get(start), model.get(start));
        assert!(sequence.position(start).is_none_or(|position| sequence.index_of(position) == start));
    }
    sequence
}

proptest! {
    /// Each replica writes a passage at the same place, with its elements in any order.
    #[test]
    fn concurrent_passages_do_not_interleave(
        edits in edits(),
        place in 0..1_000_usize,
        passages in prop::array::uniform3(prop::array::uniform5(0..60_usize)),
    ) {
        let base = edited(&edits);
        let (start, mut merged) = (place % (base.len() + 1), base.clone());
        for (replica, offsets) in (0..).zip(passages) {
            let mut own = base.clone();
            for (len, offset) in offsets.into_iter().enumerate() {
                merged.apply(own.insert(start + offset % (len + 1), [replica], ReplicaId(replica.into())));
            }
        }
        let mut authors: Vec<u32> = merged.iter().skip(start).take(15).copied().collect();
        authors.dedup();
        authors.sort_unstable();
        prop_assert_eq!(authors, [0, 1, 2]);
    }
}

#[test]
fn positions_stay_short_when_replicas_take_turns() {
    let places: [fn(usize) -> usize; 4] = [|_| 0, |len| len, |_| 1, |len| len - 1];
    for (place, turn) in places.into_iter().flat_map(|place| [(place, 1), (place, 7)]) {
        let mut sequence = edited(&[(0, 0, 0, 2)]);
        for step in 0..600 {
            let index = place(sequence.len());
            sequence.insert(index, [0], ReplicaId(step / turn % 3));
            assert!(sequence.position(index).unwrap().as_bytes().len() <= 24, "step {step}");
        }
    }
}

#[test]
fn malformed_positions_are_refused() {
    assert!(Position::from_bytes(b"\x02\x80\x80\x81\x05\x01").is_some());
    for bytes in
        [&b""[..], b"\x01", b"\x02\x80\x80\x81\x05", b"\x02\x80\x80\x81\x00\x01", b"\x03\x80\x80\x80\x01"]
    {
        assert_eq!(Position::from_bytes(bytes), None);
    }
}
