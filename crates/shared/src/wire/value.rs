//! Forwarded replies from cluster version 2 on.

use bytes::Bytes;
use keypact_protocol::DecodeError;
pub use keypact_resp::binary::{encode, size};
use keypact_resp::{Value, binary};

pub fn decode(bytes: Bytes) -> Result<Value, DecodeError> {
    binary::decode(bytes).ok_or(DecodeError::new("a forwarded reply"))
}

/// A reply or command with more elements is never handled on the main thread.
pub(crate) const ELEMENTS_MAX: usize = 16 << 10;

/// The number of a reply's elements and its [`size`]; `None` if it has more than [`ELEMENTS_MAX`], which bounds the time.
#[inline]
pub fn measure(value: &Value) -> Option<(usize, usize)> {
    let mut elements = 0;
    let bytes = walk(value, &mut elements)?;
    Some((elements, bytes))
}

fn walk(value: &Value, elements: &mut usize) -> Option<usize> {
    let mut count = |more: usize| {
        *elements += more;
        (*elements <= ELEMENTS_MAX).then(|| size(&Value::Null))
    };
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            let head = count(items.len())?;
            items.iter().try_fold(head, |sum, item| Some(sum + walk(item, elements)?))
        }
        Value::Map(pairs) => {
            let head = count(2 * pairs.len())?;
            pairs
                .iter()
                .try_fold(head, |sum, (key, value)| Some(sum + walk(key, elements)? + walk(value, elements)?))
        }
        scalar => Some(size(scalar)),
    }
}

/// About the memory that a reply takes. It looks at a bounded number of elements.
pub fn memory_bytes(value: &Value) -> usize {
    estimate_memory(value, 1_024)
}

fn estimate_memory(value: &Value, samples: usize) -> usize {
    fn extrapolate<T>(items: &[T], samples: usize, bytes: impl Fn(&T, usize) -> usize) -> usize {
        // An odd step meets both the fields and the values of a flat list of pairs.
        let taken = items.iter().step_by(items.len().div_ceil((samples / 4).max(samples.clamp(1, 16))) | 1);
        let count = taken.len().max(1);
        taken.map(|item| bytes(item, samples / count)).sum::<usize>().saturating_mul(items.len()) / count
    }
    size_of::<Value>()
        + match value {
            Value::Array(items) | Value::Set(items) | Value::Push(items) => {
                extrapolate(items, samples, estimate_memory)
            }
            Value::Map(pairs) => extrapolate(pairs, samples, |(key, value), samples| {
                estimate_memory(key, 1) + estimate_memory(value, samples)
            }),
            scalar => size(scalar),
        }
}

/// The estimated time to encode, decode or copy so many elements and bytes.
#[inline]
pub fn cost_ns(elements: usize, bytes: usize) -> u64 {
    (40 * elements + bytes / 4) as u64
}
