//! Codes of one bit for each dimension, and the distances that can be estimated from them.
//!
//! This is RaBitQ (Gao and Long, SIGMOD 2024). A vector's *residual* is its difference from a centre. The code has the signs of the
//! residual after a random rotation. Scaled by one factor, the signs give an unbiased estimate of the residual's inner product with any
//! other vector, and the error is about normally distributed. That holds for any centre: a poor one only widens the error.
//!
//! The rotation is fixed, and sums are kept in a fixed number of lanes, so all processors compute the same bits.

use std::borrow::Cow;
use std::sync::LazyLock;

use multiversion::multiversion;

use super::slices::{Slice, WIDTH, Weights, mismatches};
use super::{DIMENSIONS_MAX, LANES, doubles};

/// A lower bound lies so many standard deviations below the estimate.
const DEVIATIONS: f64 = 4.0;
/// The share of the signs' variance that the residual does not explain.
const UNEXPLAINED: f64 = 1.0 - core::f64::consts::FRAC_2_PI;
/// The least allowance for the relative rounding errors of the estimate and of the exact distance.
const ROUNDING_MIN: f64 = 1e-5;
/// A bound on the mean error that a query's weights cause in each dimension, in standard deviations of its elements. The error is
/// greater only for nearly parallel or opposite vectors, whose estimates vary so little that the margin has room for it.
const WEIGHT_BIAS: f64 = 0.002;
const ROTATION_ROUNDS: usize = 4;

static RANDOM_SIGNS: LazyLock<Vec<i8>> = LazyLock::new(|| {
    let words = (0..(ROTATION_ROUNDS * DIMENSIONS_MAX) as u64 / 64)
        .map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()));
    words.flat_map(|word| (0..64).map(move |bit| if word >> bit & 1 == 0 { 1 } else { -1 })).collect()
});

/// How the vectors of one field are encoded.
#[derive(Clone, Copy)]
pub(crate) struct Quantizer {
    pub(super) dimensions: usize,
    /// Whether the distance is the squared Euclidean one, and not 1 minus the inner product.
    pub(super) is_euclidean: bool,
    pub(super) has_doubles: bool,
}

/// A centre or a query.
pub(super) struct Point {
    pub(super) elements: Vec<f32>,
    rotated: Vec<f32>,
    squared_length: f64,
}

/// The codes of up to 256 vectors, each in a slot.
#[derive(Clone)]
pub(super) struct Block {
    slices: Box<[Slice]>,
    /// A residual's inner product with itself if the distance is Euclidean, and otherwise with the centre.
    offsets: [f32; WIDTH],
    /// The signs times this stand for the residual.
    scales: [f32; WIDTH],
}

impl Quantizer {
    /// The rotation needs an even length.
    fn bits(self) -> usize {
        self.dimensions.next_multiple_of(2)
    }

    /// Bounds the relative rounding errors. Those of an exact distance add up along each lane if its terms are alike.
    fn rounding(self) -> f64 {
        let additions = (self.dimensions / LANES) as f64;
        ROUNDING_MIN.max(additions * f64::from(f32::EPSILON) / 4.0)
    }

    /// The elements of stored vectors, in single precision.
    pub(super) fn singles(self, stored: &[f32]) -> Cow<'_, [f32]> {
        if self.has_doubles { doubles(stored).map(|x| x as f32).collect() } else { Cow::Borrowed(stored) }
    }

    fn rotate(self, mut vector: Vec<f32>) -> Vec<f32> {
        vector.resize(self.bits(), 0.0);
        rotate(&mut vector, &RANDOM_SIGNS[..ROTATION_ROUNDS * self.bits()]);
        vector
    }

    pub(super) fn point(self, elements: Vec<f32>) -> Point {
        Point {
            rotated: self.rotate(elements.clone()),
            squared_length: product(&elements, &elements),
            elements,
        }
    }

    pub(super) fn empty_block(self) -> Block {
        Block {
            slices: vec![Slice::default(); self.bits() + 1].into(),
            offsets: [0.0; WIDTH],
            scales: [0.0; WIDTH],
        }
    }

    pub(super) fn block_bytes(self) -> usize {
        size_of::<Block>() + (self.bits() + 1) * size_of::<Slice>()
    }

    /// About what a field's first code takes: a whole block, and three centres.
    pub(crate) fn first_code_bytes(self) -> usize {
        self.block_bytes() + 3 * 2 * self.bits() * size_of::<f32>()
    }

    pub(super) fn encode(self, vector: &[f32], centre: &Point, block: &mut Block, slot: usize) {
        let residual: Vec<f32> = vector.iter().zip(&centre.elements).map(|(x, c)| x - c).collect();
        let squared_length = product(&residual, &residual);
        let offset = if self.is_euclidean { squared_length } else { product(&residual, &centre.elements) };
        let rotated = self.rotate(residual);
        block.slices.iter_mut().zip(&rotated).for_each(|(slice, x)| slice.set(slot, *x > 0.0));
        let magnitudes = sum_of_magnitudes(&rotated) + f64::MIN_POSITIVE;
        block.offsets[slot] = offset as f32;
        block.scales[slot] =
            if magnitudes.is_finite() { (squared_length / magnitudes) as f32 } else { f32::NAN };
    }
}

/// Each round flips random signs, applies the Hadamard transform to the longest part at either end that it fits, and mixes the halves.
#[multiversion(targets("x86_64+avx2"))]
fn rotate(vector: &mut [f32], signs: &[i8]) {
    let length = vector.len();
    let span = 1 << length.ilog2();
    let mut scratch = vec![0.0; span];
    for (round, signs) in signs.chunks(length).enumerate() {
        vector.iter_mut().zip(signs).for_each(|(x, sign)| *x *= f32::from(*sign));
        let start = if round % 2 == 0 { 0 } else { length - span };
        let part = &mut vector[start..start + span];
        // In this form of the transform all passes are alike, so all of them vectorize.
        for _ in 0..span.ilog2() {
            scratch.copy_from_slice(part);
            let (low, high) = scratch.split_at(span / 2);
            for ((pair, a), b) in part.as_chunks_mut().0.iter_mut().zip(low).zip(high) {
                *pair = butterfly(*a, *b);
            }
        }
        if span < length {
            let (low, high) = vector.split_at_mut(length / 2);
            low.iter_mut().zip(high).for_each(|(a, b)| [*a, *b] = butterfly(*a, *b));
        }
    }
}

#[inline(always)]
fn butterfly(a: f32, b: f32) -> [f32; 2] {
    use core::f32::consts::FRAC_1_SQRT_2;
    [(a + b) * FRAC_1_SQRT_2, (a - b) * FRAC_1_SQRT_2]
}

/// Sums in double precision, in which no product of two elements overflows or vanishes.
#[inline(always)]
fn sum(a: &[f32], b: &[f32], term: impl Fn(f64, f64) -> f64) -> f64 {
    let (a_blocks, a_rest) = a.as_chunks::<LANES>();
    let (b_blocks, b_rest) = b.as_chunks::<LANES>();
    let mut lanes = [0.0; LANES];
    for (a, b) in a_blocks.iter().zip(b_blocks) {
        for lane in 0..LANES {
            lanes[lane] += term(a[lane].into(), b[lane].into());
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| term((*a).into(), (*b).into()));
    core::hint::black_box(lanes).into_iter().chain(rest).sum()
}

#[multiversion(targets("x86_64+avx2"))]
fn product(a: &[f32], b: &[f32]) -> f64 {
    sum(a, b, |a, b| a * b)
}

#[multiversion(targets("x86_64+avx2"))]
fn sum_of_magnitudes(vector: &[f32]) -> f64 {
    sum(vector, vector, |x, _| x.abs())
}

#[multiversion(targets("x86_64+avx2"))]
pub(super) fn squared_distance(a: &[f32], b: &[f32]) -> f64 {
    sum(a, b, |a, b| (a - b) * (a - b))
}

/// Rounds each element to 0, 1, 2 or 4 steps. Leaves the errors in `vector`.
#[multiversion(targets("x86_64+avx2"))]
fn quantize(vector: &mut [f32], step: f32) -> Weights {
    let mut weights = vec![0; vector.len()];
    for (weight, x) in weights.iter_mut().zip(vector) {
        let exceeds = |steps: f32| i8::from(x.abs() > steps * step);
        let magnitude = exceeds(0.5) + exceeds(1.5) + 2 * exceeds(3.0);
        *weight = if *x < 0.0 { -magnitude } else { magnitude };
        *x -= f32::from(*weight) * step;
    }
    Weights::new(&weights)
}

/// A query as seen from one centre.
pub(super) struct Estimator {
    weights: Weights,
    /// A lower bound is `base + offset_weight * offset + scale * (slope * mismatch - intercept)`.
    base: f32,
    offset_weight: f32,
    slope: f32,
    intercept: f32,
    /// An estimate lies `scale * margin` above its lower bound.
    margin: f32,
}

impl Estimator {
    pub(super) fn new(quantizer: Quantizer, query: &Point, centre: &Point) -> Estimator {
        let precision = quantizer.rounding();
        // The offsets give the residuals' products with any multiple of the centre, so only the rest of the query is estimated.
        let (base, multiple, offset_weight, gain) = if quantizer.is_euclidean {
            let distance = squared_distance(&query.elements, &centre.elements);
            let rounding = precision * (distance + (distance * query.squared_length).sqrt());
            (distance - rounding - f64::from(f32::MIN_POSITIVE), 1.0, 1.0 - precision, 2.0)
        } else {
            let along = product(&query.elements, &centre.elements);
            let multiple = along / centre.squared_length.max(f64::MIN_POSITIVE);
            let rounding = precision * (1.0 + (query.squared_length * centre.squared_length).sqrt());
            (1.0 - along - rounding, multiple, -multiple, 1.0)
        };
        let mut rest: Vec<f32> =
            query.rotated.iter().zip(&centre.rotated).map(|(q, c)| q - multiple as f32 * c).collect();
        let dimensions = rest.len() as f64;
        let squared_length = product(&rest, &rest);
        // The rotated elements are about normally distributed, and the greatest weight stands for two standard deviations.
        let step = (squared_length / dimensions).sqrt() / 2.0;
        let full_agreement = sum_of_magnitudes(&rest);
        let weights = quantize(&mut rest, step as f32);
        // Rounding makes the weights 5 % too small on average. For a near vector that error grows with the dimensions, and the
        // deviation only with their root. So a weight is given the value that makes the estimate exact if all signs agree.
        let unit = full_agreement / f64::from(weights.total.max(1));
        let deviation = (UNEXPLAINED * squared_length + product(&rest, &rest)).sqrt();
        let bias = WEIGHT_BIAS * (squared_length * dimensions).sqrt();
        let margin = DEVIATIONS * deviation + bias + precision * (query.squared_length * dimensions).sqrt();
        Estimator {
            weights,
            base: base as f32,
            offset_weight: offset_weight as f32,
            slope: (gain * 2.0 * unit) as f32,
            intercept: (gain * (full_agreement + margin)) as f32,
            margin: (gain * margin) as f32,
        }
    }

    /// Visits the slots whose lower bound is at most `limit`, with that bound and the likeliest distance. It prefetches `next`.
    pub(super) fn select(
        &self,
        block: &Block,
        next: &Block,
        limit: f32,
        mut visit: impl FnMut(usize, f32, f32),
    ) {
        let mut bounds = [0.0; WIDTH];
        let selected = lower_bounds(
            self,
            block,
            &mismatches(&self.weights, &block.slices, &next.slices),
            limit,
            &mut bounds,
        );
        for (first, mut bits) in (0..).step_by(u32::BITS as usize).zip(selected) {
            while bits != 0 {
                let slot = first + bits.trailing_zeros() as usize;
                visit(slot, bounds[slot], bounds[slot] + block.scales[slot] * self.margin);
                bits &= bits - 1;
            }
        }
    }
}

/// Fills `bounds`, and returns a bit for each that is at most `limit`.
#[multiversion(targets("x86_64+avx2"))]
fn lower_bounds(
    estimator: &Estimator,
    block: &Block,
    mismatches: &[u32; WIDTH],
    limit: f32,
    bounds: &mut [f32; WIDTH],
) -> [u32; WIDTH / 32] {
    let Estimator { base, offset_weight, slope, intercept, .. } = *estimator;
    for slot in 0..WIDTH {
        let scaled = block.scales[slot] * (slope * mismatches[slot].cast_signed() as f32 - intercept);
        let bound = base + offset_weight * block.offsets[slot] + scaled;
        // After an overflow, nothing is known.
        bounds[slot] = if bound < f32::INFINITY { bound } else { f32::NEG_INFINITY };
    }
    let mut selected = [0; WIDTH / 32];
    for (bits, bounds) in selected.iter_mut().zip(bounds.as_chunks::<32>().0) {
        for (bit, bound) in core::hint::black_box(bounds).iter().enumerate() {
            *bits |= u32::from(*bound <= limit) << bit;
        }
    }
    selected
}
