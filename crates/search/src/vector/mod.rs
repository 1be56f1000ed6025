//! Vector fields, and exact distances.
//!
//! A sum is kept in a fixed number of lanes, and uses no fused multiply-add. So it vectorizes, and has the same bits on every processor.
//!
//! Vectors are stored as `f32`. An element of a `FLOAT64` field takes two of them, which hold the halves of its bits.

mod code;
pub(crate) mod codes;
mod options;
mod slices;

use keypact_data::internal::float::{from_bfloat16, from_float16};
use keypact_data::internal::handlers::*;
use multiversion::multiversion;

pub(crate) use self::code::Quantizer;
use self::options::Algorithm;
pub(crate) use self::options::Domain;
use crate::words::Fallible;

const DIMENSIONS_MAX: usize = 32_768;
/// Codes of fewer bits tell too little.
const QUANTIZED_DIMENSIONS_MIN: usize = 32;
const LANES: usize = 16;
/// So many vectors are read side by side, which overlaps their cache misses.
pub(crate) const GROUP: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Element {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    UInt8,
}

impl Element {
    fn bytes(self) -> usize {
        match self {
            Element::Float64 => 8,
            Element::Float32 => 4,
            Element::Float16 | Element::BFloat16 => 2,
            Element::Int8 | Element::UInt8 => 1,
        }
    }

    fn read(self, blob: &[u8]) -> Vec<f64> {
        fn each<const N: usize, T: Into<f64>>(blob: &[u8], read: impl Fn([u8; N]) -> T) -> Vec<f64> {
            blob.as_chunks().0.iter().map(|bytes| read(*bytes).into()).collect()
        }
        match self {
            Element::Float32 => each(blob, f32::from_le_bytes),
            Element::Float64 => each(blob, f64::from_le_bytes),
            Element::Float16 => each(blob, |bytes| from_float16(u16::from_le_bytes(bytes))),
            Element::BFloat16 => each(blob, |bytes| from_bfloat16(u16::from_le_bytes(bytes))),
            Element::Int8 => each(blob, i8::from_le_bytes),
            Element::UInt8 => each(blob, u8::from_le_bytes),
        }
    }

    /// Rounds a number of a JSON document to this type's precision, so that it equals the same number in a query's blob.
    fn round(self, number: f64) -> f64 {
        let to_bits = |bits: i32, least_exponent: i32| {
            let unit = libm::scalbn(1.0, (libm::frexp(number).1 - bits).max(least_exponent));
            libm::rint(f64::from(number as f32) / unit) * unit
        };
        match self {
            Element::Float64 => number,
            Element::Float16 => to_bits(11, -24),
            Element::BFloat16 => to_bits(8, -133),
            Element::Float32 => (number as f32).into(),
            // Redis leaves such a document out, but release cb0a1e9 indexed it.
            Element::Int8 | Element::UInt8 if number.fract() != 0.0 => (number as f32).into(),
            // As in Redis, a larger integer wraps around.
            Element::Int8 => (number as i64 as i8).into(),
            Element::UInt8 => (number as i64 as u8).into(),
        }
    }
}

/// The elements of a stored `FLOAT64` vector.
fn doubles(stored: &[f32]) -> impl Iterator<Item = f64> {
    let join = |[low, high]: &[f32; 2]| u64::from(high.to_bits()) << 32 | u64::from(low.to_bits());
    stored.as_chunks().0.iter().map(join).map(f64::from_bits)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Metric {
    SquaredEuclidean,
    InnerProduct,
    Cosine,
}

/// The vectors of one field.
pub(crate) struct Space {
    algorithm: Algorithm,
    element: (&'static str, Element),
    dimensions: usize,
    metric: (&'static str, Metric),
    /// The options of Redis's graphs. They are only reported back.
    tuning: options::Tuning,
}

impl Space {
    pub(crate) fn parse(words: &mut Words<'_>) -> Fallible<Space> {
        options::parse(words)
    }

    pub(crate) fn needs_version_5(&self) -> bool {
        self.algorithm == Algorithm::Vamana || self.tuning.has("RERANK")
    }

    /// Its properties in `FT.INFO`.
    pub(crate) fn describe(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let own = [
            ("algorithm", Value::bulk(self.algorithm.name())),
            ("data_type", Value::bulk(self.element.0)),
            ("dim", number(self.dimensions)),
            ("distance_metric", Value::bulk(self.metric.0)),
        ];
        own.into_iter().chain(self.tuning.describe(self.algorithm, self.dimensions))
    }

    /// It is `None` if the field is always searched exactly.
    pub(crate) fn quantizer(&self) -> Option<Quantizer> {
        let quantizer = Quantizer {
            dimensions: self.dimensions,
            is_euclidean: self.metric.1 == Metric::SquaredEuclidean,
            has_doubles: self.element.1 == Element::Float64,
        };
        (self.algorithm != Algorithm::Flat && self.dimensions >= QUANTIZED_DIMENSIONS_MIN)
            .then_some(quantizer)
    }

    /// The size of one stored vector.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.dimensions * self.element.1.bytes().max(size_of::<f32>())
    }

    pub(crate) fn decode(&self, blob: &[u8]) -> Fallible<Vec<f32>> {
        let size = blob.len();
        let expected = self.element.1.bytes() * self.dimensions;
        if size != expected {
            return Err(ErrorReply::err(format!(
                "vector blob size ({size}) does not match index's expected size ({expected})."
            )));
        }
        self.prepare(self.element.1.read(blob))
    }

    /// Reads the elements of a JSON array.
    pub(crate) fn convert(&self, numbers: impl Iterator<Item = f64>) -> Fallible<Vec<f32>> {
        self.prepare(numbers.take(self.dimensions + 1).map(|number| self.element.1.round(number)).collect())
    }

    /// Checks a vector. For the cosine it is scaled to length 1, which leaves an inner product.
    fn prepare(&self, mut vector: Vec<f64>) -> Fallible<Vec<f32>> {
        require(vector.len() == self.dimensions, "the vector has the wrong number of elements")?;
        let length = vector.iter().map(|x| x * x).sum::<f64>().sqrt();
        require(length.is_finite(), "an element of the vector is not a finite number of its type")?;
        if self.metric.1 == Metric::Cosine && length > 0.0 {
            vector.iter_mut().for_each(|x| *x /= length);
        }
        if self.element.1 != Element::Float64 {
            return Ok(vector.iter().map(|x| *x as f32).collect());
        }
        let halves = vector.iter().flat_map(|x| [x.to_bits() as u32, (x.to_bits() >> 32) as u32]);
        Ok(halves.map(f32::from_bits).collect())
    }

    /// Rounds a distance to the precision in which they are computed.
    pub(crate) fn rounded(&self, distance: f64) -> f64 {
        if self.element.1 == Element::Float64 { distance } else { (distance as f32).into() }
    }

    /// The score that `FT.HYBRID` gives to a distance. As in Redis, it rises with the distance for the inner product.
    pub(crate) fn score(&self, distance: f64) -> f64 {
        match self.metric.1 {
            Metric::SquaredEuclidean => 1.0 / (1.0 + distance),
            Metric::InnerProduct => (1.0 + distance) / 2.0,
            Metric::Cosine => (1.0 + (1.0 - distance)) / 2.0,
        }
    }

    /// The distances from `query` to a group of documents. A document with several vectors counts with its nearest.
    pub(crate) fn distances(&self, query: &[f32], documents: [&[f32]; GROUP]) -> [f64; GROUP] {
        let mut nearest = self.to_first(query, documents);
        for (distance, vectors) in nearest.iter_mut().zip(documents) {
            for group in vectors[query.len()..].chunks(GROUP * query.len()) {
                let padded = core::array::from_fn(|at| &group[at * query.len() % group.len()..]);
                *distance = self.to_first(query, padded).into_iter().fold(*distance, f64::min);
            }
        }
        nearest
    }

    fn to_first(&self, query: &[f32], vectors: [&[f32]; GROUP]) -> [f64; GROUP] {
        let complements = || self.sums::<false>(query, vectors).map(|sum| self.rounded(1.0 - sum));
        match self.metric.1 {
            Metric::SquaredEuclidean => self.sums::<true>(query, vectors),
            // An overflow can give NaN, which `min` replaces.
            Metric::InnerProduct => complements().map(|distance| distance.min(f64::INFINITY)),
            Metric::Cosine => complements().map(|distance| distance.clamp(0.0, 2.0)),
        }
    }

    fn sums<const SQUARES: bool>(&self, query: &[f32], vectors: [&[f32]; GROUP]) -> [f64; GROUP] {
        if self.element.1 != Element::Float64 {
            return sums::<SQUARES>(query, vectors).map(f64::from);
        }
        let term = |(x, y): (f64, f64)| if SQUARES { (x - y) * (x - y) } else { x * y };
        vectors.map(|vector| doubles(query).zip(doubles(vector)).map(term).sum())
    }
}

/// Sums the squared differences from `query`, or the products with it.
#[multiversion(targets("x86_64+avx2"))]
fn sums<const SQUARES: bool>(query: &[f32], vectors: [&[f32]; GROUP]) -> [f32; GROUP] {
    let (blocks, rest) = query.as_chunks::<LANES>();
    let [a, b, c, d] = vectors.map(|vector| &vector.as_chunks::<LANES>().0[..blocks.len()]);
    let mut lanes = [[0.0; LANES]; GROUP];
    for (at, block) in blocks.iter().enumerate() {
        // With a further loop over the four vectors, the compiler does not vectorize this one.
        add_terms::<SQUARES>(&mut lanes[0], block, &a[at]);
        add_terms::<SQUARES>(&mut lanes[1], block, &b[at]);
        add_terms::<SQUARES>(&mut lanes[2], block, &c[at]);
        add_terms::<SQUARES>(&mut lanes[3], block, &d[at]);
    }
    // Otherwise the compiler vectorizes the loop above across the four vectors, to suit the sums below.
    let lanes = core::hint::black_box(lanes);
    core::array::from_fn(|at| {
        let last = rest.iter().zip(&vectors[at][LANES * blocks.len()..]);
        lanes[at].into_iter().chain(last.map(|(x, y)| term::<SQUARES>(*x, *y))).sum()
    })
}

/// One loop for all four vectors would be too large to unroll in a build with a profile, and its sums would then stay in memory.
#[inline(always)]
fn add_terms<const SQUARES: bool>(sums: &mut [f32; LANES], query: &[f32; LANES], vector: &[f32; LANES]) {
    for lane in 0..LANES {
        sums[lane] += term::<SQUARES>(query[lane], vector[lane]);
    }
}

#[inline(always)]
fn term<const SQUARES: bool>(x: f32, y: f32) -> f32 {
    if SQUARES { (x - y) * (x - y) } else { x * y }
}
