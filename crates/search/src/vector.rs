//! Vector fields, and exact distances in single precision.
//!
//! A sum is kept in a fixed number of lanes, and uses no fused multiply-add. So it vectorizes, and has the same bits on every processor.

use keypact_data::internal::float::{from_bfloat16, from_float16};
use keypact_data::internal::handlers::*;
use multiversion::multiversion;

use crate::words::{Fallible, count, counted, lookup, real, unsupported};

const DIMENSIONS_MAX: usize = 32_768;
const LANES: usize = 16;
/// So many vectors are read side by side, which overlaps their cache misses.
pub(crate) const GROUP: usize = 4;

/// The size of an element in a blob, and the function that reads its little-endian bits.
type Element = (usize, fn(u64) -> f32);

const ELEMENTS: &[(&str, Element)] = &[
    ("FLOAT32", (4, |bits| f32::from_bits(bits as u32))),
    ("FLOAT64", (8, |bits| f64::from_bits(bits) as f32)),
    ("FLOAT16", (2, |bits| from_float16(bits as u16))),
    ("BFLOAT16", (2, |bits| from_bfloat16(bits as u16))),
    ("INT8", (1, |bits| (bits as i8).into())),
    ("UINT8", (1, |bits| (bits as u8).into())),
];
const METRICS: &[(&str, Metric)] =
    &[("L2", Metric::SquaredEuclidean), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];
/// These tune an approximate index. They are only reported back.
const TUNING: [&str; 6] = ["M", "ef_construction", "ef_runtime", "epsilon", "initial_cap", "block_size"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Metric {
    SquaredEuclidean,
    InnerProduct,
    Cosine,
}

/// The vectors of one field.
pub(crate) struct Space {
    algorithm: &'static str,
    element: (&'static str, Element),
    pub(crate) dimensions: usize,
    metric: (&'static str, Metric),
    tuning: Vec<(&'static str, Value)>,
}

impl Space {
    pub(crate) fn parse(words: &mut Words<'_>) -> Fallible<Space> {
        let (algorithm, ()) = lookup("vector algorithm", words.value()?, &[("FLAT", ()), ("HNSW", ())])?;
        let mut element = None;
        let mut dimensions = 0;
        let mut metric = None;
        let mut tuning = Vec::new();
        for pair in counted(words)?.chunks(2) {
            let &[name, value] = pair else {
                return Err(error("each parameter of a vector field needs a value"));
            };
            match TUNING.into_iter().find(|known| is(name, known)) {
                Some(name) => tuning.push((
                    name,
                    real(value).map(|_| integer(value).map_or_else(|| copied(value), Value::Integer))?,
                )),
                None if is(name, "type") => element = Some(lookup("vector type", value, ELEMENTS)?),
                None if is(name, "dim") => dimensions = count(value)?,
                None if is(name, "distance_metric") => {
                    metric = Some(lookup("distance metric", value, METRICS)?)
                }
                None => return Err(unsupported("vector parameter", name)),
            }
        }
        require(
            (1..=DIMENSIONS_MAX).contains(&dimensions),
            "a vector field needs a DIM between 1 and 32768",
        )?;
        let (element, metric) =
            element.zip(metric).ok_or(error("a vector field needs TYPE and DISTANCE_METRIC"))?;
        Ok(Space { algorithm, element, dimensions, metric, tuning })
    }

    /// Its properties in `FT.INFO`.
    pub(crate) fn describe(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let own = [
            ("algorithm", Value::bulk(self.algorithm)),
            ("data_type", Value::bulk(self.element.0)),
            ("dim", number(self.dimensions)),
            ("distance_metric", Value::bulk(self.metric.0)),
        ];
        own.into_iter().chain(self.tuning.clone())
    }

    pub(crate) fn decode(&self, blob: &[u8]) -> Fallible<Vec<f32>> {
        let (width, read) = self.element.1;
        let size = blob.len();
        let expected = width * self.dimensions;
        if size != expected {
            return Err(ErrorReply::err(format!(
                "the vector blob size ({size}) does not match the index's expected size ({expected})"
            )));
        }
        self.prepare(
            blob.chunks(width)
                .map(|bytes| read(bytes.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte))))
                .collect(),
        )
    }

    /// Checks a vector. For the cosine it is scaled to length 1, which leaves an inner product.
    pub(crate) fn prepare(&self, mut vector: Vec<f32>) -> Fallible<Vec<f32>> {
        require(vector.len() == self.dimensions, "the vector has the wrong number of elements")?;
        let length = vector.iter().map(|x| f64::from(*x) * f64::from(*x)).sum::<f64>().sqrt();
        require(length.is_finite(), "an element of the vector is not a finite number")?;
        if self.metric.1 == Metric::Cosine && length > 0.0 {
            vector.iter_mut().for_each(|x| *x = (f64::from(*x) / length) as f32);
        }
        Ok(vector)
    }

    /// The distances from `query` to a group of documents. A document with several vectors counts with its nearest.
    pub(crate) fn distances(&self, query: &[f32], documents: [&[f32]; GROUP]) -> [f32; GROUP] {
        let mut nearest = self.to_first(query, documents);
        for (distance, vectors) in
            nearest.iter_mut().zip(documents).filter(|(_, vectors)| vectors.len() > query.len())
        {
            *distance = vectors
                .chunks(query.len())
                .map(|vector| self.to_first(query, [vector; GROUP])[0])
                .fold(*distance, f32::min);
        }
        nearest
    }

    fn to_first(&self, query: &[f32], vectors: [&[f32]; GROUP]) -> [f32; GROUP] {
        match self.metric.1 {
            Metric::SquaredEuclidean => sums::<true>(query, vectors),
            // An overflow can give NaN, which `min` replaces.
            Metric::InnerProduct => sums::<false>(query, vectors).map(|sum| (1.0 - sum).min(f32::INFINITY)),
            Metric::Cosine => sums::<false>(query, vectors).map(|sum| (1.0 - sum).clamp(0.0, 2.0)),
        }
    }
}

/// Sums the squared differences from `query`, or the products with it.
#[multiversion(targets("x86_64+avx2"))]
fn sums<const SQUARES: bool>(query: &[f32], vectors: [&[f32]; GROUP]) -> [f32; GROUP] {
    let term = |x: f32, y: f32| if SQUARES { (x - y) * (x - y) } else { x * y };
    let (blocks, rest) = query.as_chunks::<LANES>();
    let [a, b, c, d] = vectors.map(|vector| &vector.as_chunks::<LANES>().0[..blocks.len()]);
    let mut lanes = [[0.0; LANES]; GROUP];
    for (at, block) in blocks.iter().enumerate() {
        // With a further loop over the four vectors, the compiler does not vectorize this one.
        for lane in 0..LANES {
            lanes[0][lane] += term(block[lane], a[at][lane]);
            lanes[1][lane] += term(block[lane], b[at][lane]);
            lanes[2][lane] += term(block[lane], c[at][lane]);
            lanes[3][lane] += term(block[lane], d[at][lane]);
        }
    }
    // Otherwise the compiler vectorizes the loop above across the four vectors, to suit the sums below.
    let lanes = core::hint::black_box(lanes);
    core::array::from_fn(|at| {
        let last = rest.iter().zip(&vectors[at][LANES * blocks.len()..]).map(|(x, y)| term(*x, *y));
        lanes[at].into_iter().chain(last).sum()
    })
}
