//! Tests of the lattice laws and of each type's semantics.

mod laws;
mod numbers;
mod refusals;
mod sequences;

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{COUNTER_MAX, DotContext, ReplicaId, VectorClock};
use keypact_protocol::Wire;

use crate::{CounterFull, GCounter, Lattice, OrMap, PnCounter, Tally};

/// All delta orders converge, but while one is missing, a replica may show a value that no complete history
/// has.
#[test]
fn a_counter_in_a_map_shows_too_much_while_a_delta_between_two_is_missing() {
    let mut writer: OrMap<u64, Tally> = OrMap::default();
    let add = |by| writer.update(7, ReplicaId(1 << 16), |tally, event| tally.add(by, event));
    let [first, second, third] = [1, 2, 4].map(add);
    let mut reader: OrMap<u64, Tally> = OrMap::default();
    let shows = [third, first, second].map(|delta| {
        reader.apply(delta);
        reader.get(&7).map_or(0, Tally::value)
    });
    assert_eq!(shows, [7, 8, 7]);
}

fn encoded(value: &impl Wire) -> Bytes {
    let mut out = Vec::new();
    value.encode(&mut out);
    Bytes::from(out)
}

/// Versions serve as digests, so a replica whose version could not be decoded could no longer synchronize.
#[test]
fn a_counter_is_full_before_its_version_overflows() {
    let one = ReplicaId(1);
    let mut signed = PnCounter::default();
    assert_eq!(signed.add(i64::MIN, one), Err(CounterFull));
    assert!(signed.version().is_empty(), "nothing changed");
    signed.add(i64::MAX - 1, one).expect("one below the limit");
    signed.add(-1, one).expect("at the limit");
    assert_eq!(signed.add(-1, one), Err(CounterFull));
    assert_eq!(signed.value(), i128::from(i64::MAX) - 2);
    let mut growing = GCounter::default();
    assert_eq!(growing.increment(COUNTER_MAX + 1, one), Err(CounterFull));
    growing.increment(COUNTER_MAX, one).expect("at the limit");
    assert_eq!(growing.increment(1, one), Err(CounterFull));
    for version in [signed.version(), growing.version()] {
        assert_eq!(DotContext::decode(encoded(&version)), Ok(version));
    }
    assert_eq!(PnCounter::decode(encoded(&signed)), Ok(signed));
    assert_eq!(GCounter::decode(encoded(&growing)), Ok(growing));
}

#[test]
fn counters_beyond_the_limit_do_not_decode() {
    let counts = |count: u64| encoded(&[(ReplicaId(1), count)].into_iter().collect::<VectorClock>());
    assert!(GCounter::decode(counts(COUNTER_MAX)).is_ok());
    assert!(GCounter::decode(counts(COUNTER_MAX + 1)).is_err());
    let both = |up, down| PnCounter::decode([counts(up), counts(down)].concat().into());
    assert!(both(COUNTER_MAX - 1, 1).is_ok());
    assert!(both(COUNTER_MAX, 1).is_err() && both(u64::MAX, 1).is_err());
}
