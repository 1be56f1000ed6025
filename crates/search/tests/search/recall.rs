//! Queries that use the codes find what exact ones find, for any number of dimensions and for data that is far from the origin or clustered.
//!
//! An error in the estimates that grows faster than their margin shows only with thousands of dimensions, and only among near vectors.

use keypact_data::Command;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::harness::{Partitions, Random};

const METRICS: [&str; 3] = ["L2", "COSINE", "IP"];
const CLUSTERS: usize = 3;

/// Each vector is the sum of a constant, the centre of its cluster, and noise.
#[derive(Clone, Copy, Debug)]
struct Shape {
    shift: f32,
    cluster_distance: f32,
}

const SCATTERED: Shape = Shape { shift: 0.0, cluster_distance: 0.0 };
const CLUSTERED: Shape = Shape { shift: 0.0, cluster_distance: 10.0 };
const SHAPES: [Shape; 5] = [
    SCATTERED,
    CLUSTERED,
    Shape { shift: 20.0, cluster_distance: 0.0 },
    Shape { shift: 20.0, cluster_distance: 1.0 },
    Shape { shift: 10_000.0, cluster_distance: 10.0 },
];

fn noise(random: &mut Random, dimensions: usize) -> Vec<f32> {
    (0..dimensions).map(|_| random.below(2_001) as f32 / 1_000.0 - 1.0).collect()
}

fn draw(shape: Shape, dimensions: usize, count: usize) -> Vec<Vec<f32>> {
    let mut random = Random(ChaCha8Rng::seed_from_u64(dimensions as u64));
    let centres: Vec<_> = (0..CLUSTERS).map(|_| noise(&mut random, dimensions)).collect();
    let mut around = |centre: &Vec<f32>| {
        let pairs = noise(&mut random, dimensions).into_iter().zip(centre);
        pairs.map(|(noise, centre)| shape.shift + shape.cluster_distance * centre + noise).collect()
    };
    centres.iter().cycle().take(count).map(&mut around).collect()
}

fn store(vectors: &[Vec<f32>], metric: &str) -> Partitions {
    let dimensions = vectors[0].len();
    let schema = format!("SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC {metric}");
    let mut all = Partitions::new(1, &schema);
    for (number, vector) in vectors.iter().enumerate() {
        let key = format!("k{number:04}");
        let blob: Vec<u8> = vector.iter().flat_map(|x| x.to_le_bytes()).collect();
        let write = Command::from_parts(&[b"HSET", key.as_bytes(), b"v", &blob]);
        all.all[0].0.apply(&write.expect("the command is valid"));
    }
    all
}

/// Asks for the neighbours of the first stored vectors and of their opposites, and for the range that just includes them.
fn compare_policies(shape: Shape, metric: &str, dimensions: usize, count: usize, queries: usize) {
    let vectors = draw(shape, dimensions, count);
    let mut all = store(&vectors, metric);
    for (number, stored) in vectors.iter().take(queries).enumerate() {
        let sign = if number % 4 == 3 { -1.0 } else { 1.0 };
        let probe: Vec<f32> = stored.iter().map(|x| sign * x).collect();
        let mut compare = |query: &str| {
            let [exact, coded] = ["ADHOC_BF", "BATCHES"].map(|policy| {
                all.ask("FT.SEARCH", &query.replace('#', policy), "SORTBY d RETURN 1 d", &probe)
            });
            assert_eq!(coded, exact, "{query} for vector {number} of {shape:?}, {metric}, {dimensions}");
            exact
        };
        let nearest = compare("*=>[KNN 3 @v $v HYBRID_POLICY # AS d]");
        assert!(nearest.starts_with("3 k"), "{nearest}");
        // An inner product can give a negative distance, which is no valid radius.
        if let Some(radius) = nearest.rsplit('=').next().filter(|last| !last.starts_with('-')) {
            compare(&format!("@v:[VECTOR_RANGE {radius} $v]=>{{$yield_distance_as: d; $hybrid_policy: #}}"));
        }
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the environment chooses only the size of the test")]
fn every_shape_of_data_has_full_recall() {
    let is_full = std::env::var_os("KEYPACT_FULL_TESTS").is_some_and(|value| value == "1");
    let sizes: &[usize] =
        if is_full { &[3, 32, 33, 100, 384, 1_536, 4_096, 8_191, 32_768] } else { &[3, 33, 384] };
    for &dimensions in sizes {
        for shape in SHAPES {
            for metric in METRICS {
                // A page chooses its centre once it has 32 vectors.
                compare_policies(shape, metric, dimensions, 40, 4);
            }
        }
    }
}

#[test]
fn near_vectors_are_found_among_thousands_of_dimensions() {
    compare_policies(CLUSTERED, "COSINE", 8_192, 12, 2);
    compare_policies(CLUSTERED, "L2", 32_768, 9, 1);
}
