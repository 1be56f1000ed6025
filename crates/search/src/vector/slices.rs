//! Compares a query with the codes of 256 vectors at once.
//!
//! The codes are bit-sliced: a [`Slice`] has one dimension's bit of all vectors. The 256 sums are sliced in the same way, so adding a
//! dimension to all of them takes a few logical instructions. That is portable, and quicker than counting each code's bits.

use core::hint::black_box;

use multiversion::multiversion;
use multiversion::target::match_target;

const LANES: usize = 8;
/// The number of vectors that share slices.
pub(super) const WIDTH: usize = LANES * u32::BITS as usize;
/// A weight is 0, 1, 2 or 4, with a sign.
const EXPONENTS: usize = 3;
/// So many dimensions are added before a carry runs through the higher digits.
const BATCH: usize = 16;
/// So many slices are prefetched with each batch. That is more than it adds, because a fifth of the weights are 0.
const PREFETCHED: usize = 20;
/// The sums of the longest vectors fit into so many binary digits.
const DIGITS_MAX: usize = 24;

/// One bit of each vector.
#[derive(Clone, Copy, Default)]
#[repr(align(32))]
pub(super) struct Slice([u32; LANES]);

impl Slice {
    #[inline]
    pub(super) fn set(&mut self, vector: usize, bit: bool) {
        let lane = &mut self.0[vector % LANES];
        *lane = *lane & !(1 << (vector / LANES)) | u32::from(bit) << (vector / LANES);
    }

    /// Adds two bits to each of its own, and returns the carries.
    #[inline(always)]
    fn add(&mut self, a: Slice, b: Slice) -> Slice {
        let mut carry = Slice::default();
        for lane in 0..LANES {
            let odd = a.0[lane] ^ b.0[lane];
            carry.0[lane] = a.0[lane] & b.0[lane] | odd & self.0[lane];
            self.0[lane] ^= odd;
        }
        carry
    }
}

/// A dimension in which the query has a weight.
#[derive(Clone, Copy, Default)]
struct Term {
    dimension: u32,
    /// All bits are set if the weight is positive.
    sign: u32,
}

/// A quantized query.
pub(super) struct Weights {
    /// By the exponent of their weight. Each list has whole batches.
    terms: [Vec<Term>; EXPONENTS],
    /// The sum of their magnitudes.
    pub(super) total: u32,
}

impl Weights {
    pub(super) fn new(weights: &[i8]) -> Weights {
        let terms = core::array::from_fn(|exponent| {
            let padding = Term { dimension: weights.len() as u32, sign: 0 };
            let mut terms = vec![padding; weights.len() + BATCH];
            let mut count = 0;
            // A branch would be mispredicted for a third of the dimensions.
            for (dimension, weight) in (0..).zip(weights) {
                terms[count] = Term { dimension, sign: u32::from(*weight > 0).wrapping_neg() };
                count += usize::from(weight.unsigned_abs() == 1 << exponent);
            }
            terms[count] = padding;
            terms.truncate(count.next_multiple_of(BATCH));
            terms
        });
        Weights { terms, total: weights.iter().map(|weight| u32::from(weight.unsigned_abs())).sum() }
    }
}

/// For each vector, sums the magnitudes of the weights whose sign differs from its own. An empty slice must follow the last dimension.
/// Meanwhile `next` is fetched from memory, since the processor cannot predict the order of the weights.
#[multiversion(targets("x86_64+avx2"))]
pub(super) fn mismatches(weights: &Weights, slices: &[Slice], next: &[Slice]) -> [u32; WIDTH] {
    let mut ahead = next.as_chunks::<PREFETCHED>().0.iter();
    let used = (u32::BITS - weights.total.leading_zeros()) as usize;
    let mut digits = [Slice::default(); DIGITS_MAX];
    for (exponent, terms) in weights.terms.iter().enumerate() {
        for batch in terms.as_chunks::<BATCH>().0 {
            for line in ahead.next().into_iter().flat_map(|slices| slices.as_chunks::<2>().0) {
                match_target! {
                    "x86_64+avx2" => {
                        use core::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
                        _mm_prefetch::<_MM_HINT_T1>(line.as_ptr().cast());
                    }
                    _ => {
                        black_box(line[0].0[0]);
                    }
                }
            }
            let (low, high) = digits[exponent..].split_first_chunk_mut().expect("there are enough digits");
            let mut carry = add_batch(low, batch, slices);
            for digit in &mut high[..used.saturating_sub(exponent + low.len())] {
                carry = digit.add(carry, Slice::default());
            }
        }
    }
    let mut sums = [0; WIDTH];
    // One step gives eight digits of four vectors in each lane, as its four bytes.
    for (byte, digits) in digits.as_chunks::<8>().0.iter().enumerate().take(used.div_ceil(8)) {
        let mut bytes = [0; WIDTH / 4];
        for (shift, bytes) in bytes.as_chunks_mut::<LANES>().0.iter_mut().enumerate() {
            for digit in black_box(digits).iter().rev() {
                for (bytes, lane) in bytes.iter_mut().zip(digit.0) {
                    *bytes = *bytes << 1 | lane >> shift & 0x0101_0101;
                }
            }
        }
        for (quarter, sums) in sums.as_chunks_mut::<{ WIDTH / 4 }>().0.iter_mut().enumerate() {
            for (sum, bytes) in sums.iter_mut().zip(black_box(&bytes)) {
                *sum |= (bytes >> (8 * quarter) & 0xff) << (8 * byte);
            }
        }
    }
    sums
}

/// A tree of carry-save adders. It returns the carry into the fifth digit.
#[inline(always)]
fn add_batch([ones, twos, fours, eights]: &mut [Slice; 4], batch: &[Term; BATCH], slices: &[Slice]) -> Slice {
    let read = |term: Term| Slice(slices[term.dimension as usize].0.map(|lane| lane ^ term.sign));
    let mut carries = [Slice::default(); 4];
    for (carry, &[a, b, c, d]) in carries.iter_mut().zip(batch.as_chunks().0) {
        let [a, b, c, d] = [read(a), read(b), read(c), read(d)];
        *carry = twos.add(ones.add(a, b), ones.add(c, d));
        // Otherwise the compiler vectorizes across the terms, and not across the lanes.
        black_box((&mut *ones, carry));
    }
    let [a, b, c, d] = carries;
    black_box(eights.add(fours.add(a, b), fours.add(c, d)))
}
