//! The states of the reducers that need something of every row. They keep it in strings of items with a fixed size.

use keypact_data::internal::handlers::*;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::rows::{self, Row};

fn items<const BYTES: usize>(state: &[Value]) -> impl Iterator<Item = [u8; BYTES]> {
    state.iter().filter_map(Value::as_bytes).flat_map(|text| text.as_chunks().0).copied()
}

fn pack<const BYTES: usize>(items: impl Iterator<Item = [u8; BYTES]>) -> Row {
    let mut text: Vec<u8> = items.flatten().collect();
    text.shrink_to_fit();
    if text.is_empty() { Vec::new() } else { vec![Value::bulk(text)] }
}

pub(super) fn pack_numbers(numbers: impl Iterator<Item = f64>) -> Row {
    pack(numbers.map(f64::to_le_bytes))
}

pub(super) fn numbers(state: &[Value]) -> impl Iterator<Item = f64> {
    items(state).map(f64::from_le_bytes)
}

/// A hash of 128 bits, which is the same for the cells that [`rows::order`] finds equal.
fn digest(cell: &Value) -> u128 {
    match rows::first(cell) {
        Value::Double(number) if number.is_nan() => 0,
        Value::NullArray => 1,
        Value::Null => 2,
        // The sum turns -0 into 0.
        Value::Double(number) => xxh3_128_with_seed(&(number + 0.0).to_le_bytes(), 0),
        Value::Array(elements) => {
            let digests: Vec<u8> = elements.iter().flat_map(|it| digest(it).to_le_bytes()).collect();
            xxh3_128_with_seed(&digests, 1)
        }
        other => xxh3_128_with_seed(other.as_bytes().unwrap_or_default(), 2),
    }
}

pub(super) fn pack_digest(cell: &Value) -> Row {
    vec![copied(&digest(cell).to_le_bytes())]
}

pub(super) fn distinct_digests(state: &[Value]) -> Row {
    let mut digests: Vec<u128> = items(state).map(u128::from_le_bytes).collect();
    digests.sort_unstable();
    digests.dedup();
    pack(digests.into_iter().map(u128::to_le_bytes))
}

pub(super) fn digest_count(state: &[Value]) -> usize {
    items::<16>(state).count()
}
