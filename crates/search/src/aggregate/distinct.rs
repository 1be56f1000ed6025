//! The estimate of `COUNT_DISTINCTISH`: a HyperLogLog (Flajolet et al., 2007) with Redis's hash and size, so that it gives the same number.
//!
//! A value is reduced to an *observation*: its register and its rank. There are few different ones, so the set of those stays small.

use keypact_data::internal::handlers::*;

use crate::rows;

const REGISTERS: usize = 256;
const RANK_BITS: u32 = 24;
const SEED: u64 = 0x5f61_767a;

/// FNV-1a.
fn hash(state: u64, value: &Value) -> u64 {
    let of_bytes = |bytes: &[u8]| {
        bytes.iter().fold(state, |state, byte| (state ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
    };
    match rows::first(value) {
        Value::Double(number) => of_bytes(&number.to_le_bytes()),
        Value::Array(items) => items.iter().fold(state, hash),
        other => other.as_bytes().map_or(state.wrapping_add(1), of_bytes),
    }
}

pub(super) fn observe(value: &Value) -> Value {
    let wide = hash(SEED, value);
    let bits = (wide ^ (wide >> 32)) as u32;
    let rank = bits.trailing_zeros().min(RANK_BITS) + 1;
    Value::Double((rank * REGISTERS as u32 + (bits >> RANK_BITS)).into())
}

pub(super) fn estimate(observations: &[Value]) -> f64 {
    let mut ranks = [0; REGISTERS];
    for observation in observations.iter().filter_map(rows::as_number).map(|number| number as usize) {
        let rank = &mut ranks[observation % REGISTERS];
        *rank = (observation / REGISTERS).max(*rank);
    }
    let size = REGISTERS as f64;
    let empty = ranks.iter().filter(|rank| **rank == 0).count() as f64;
    let harmonic_sum: f64 = ranks.iter().map(|rank| libm::ldexp(1.0, -(*rank as i32))).sum();
    let raw = 0.7213 / (1.0 + 1.079 / size) * size * size / harmonic_sum;
    let hashes = libm::ldexp(1.0, 32);
    let corrected = if raw <= 2.5 * size && empty > 0.0 {
        size * libm::log(size / empty)
    } else if raw > hashes / 30.0 {
        -hashes * libm::log(1.0 - raw / hashes)
    } else {
        raw
    };
    corrected.floor()
}
