//! A quantized field must answer as a `FLAT` field over the same values does.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::harness::{Partitions, Random};

const DIMENSIONS: usize = 33;

/// A vector around a point that moves with `time`.
fn drifting(random: &mut Random, time: usize) -> Vec<f32> {
    (0..DIMENSIONS).map(|at| (random.below(41) + at % 3 * time / 20) as f32 - 20.0).collect()
}

fn compare_with_flat(element: &str, metric: &str) {
    let options = format!("6 TYPE {element} DIM {DIMENSIONS} DISTANCE_METRIC {metric}");
    let schema = format!(
        "$.n AS n NUMERIC $.v[*] AS coded VECTOR HNSW {options} $.v[*] AS flat VECTOR FLAT {options}"
    );
    let mut all = Partitions::new(1, &format!("ON JSON SCHEMA {schema}"));
    let mut random = Random(ChaCha8Rng::seed_from_u64(1));
    for time in 0..1_800 {
        let n = time % 1_400;
        let key = format!("k{n:04}");
        let count = [0, 1, 1, 1, 3][random.below(5)];
        let vectors: Vec<_> = (0..count).map(|_| drifting(&mut random, time)).collect();
        all.write(&["JSON.SET", &key, "$", &format!(r#"{{"n":{n},"v":{vectors:?}}}"#)]);
        match time % 20 {
            0 => all.write(&["DEL", &format!("k{:04}", random.below(1_400))]),
            1 => all.write(&["PEXPIRE", &key, "1"]),
            _ => {}
        }
        if time % 450 != 449 {
            continue;
        }
        all.all[0].0.now_ms += 2;
        let mut probe = drifting(&mut random, time - 100);
        if element == "FLOAT64" {
            let bits = probe.iter().map(|x| f64::from(*x).to_bits());
            probe = bits.flat_map(|bits| [bits as u32, (bits >> 32) as u32]).map(f32::from_bits).collect();
        }
        let mut compare = |query: &str| {
            let [coded, flat] = ["coded", "flat"]
                .map(|field| all.ask("FT.SEARCH", &query.replace('#', field), "SORTBY d RETURN 1 d", &probe));
            assert_eq!(coded, flat, "{query} at {time}");
            flat
        };
        let nearest = compare("*=>[KNN 10 @# $v AS d]");
        assert!(nearest.starts_with("10 k"), "{nearest}");
        compare("(-@n:[250 350])=>[KNN 7 @# $v AS d]");
        compare("@n:[250 350]=>[KNN 7 @# $v HYBRID_POLICY BATCHES AS d]");
        let radius = nearest.rsplit('=').next().filter(|last| !last.starts_with('-')).unwrap_or("0");
        compare(&format!("@#:[VECTOR_RANGE {radius} $v]=>{{$yield_distance_as: d}}"));
    }
}

#[test]
fn euclidean_neighbours_survive_drift_and_changes() {
    compare_with_flat("FLOAT32", "L2");
}

#[test]
fn inner_product_neighbours_survive_drift_and_changes() {
    compare_with_flat("FLOAT32", "IP");
}

#[test]
fn cosine_neighbours_in_double_precision_survive_drift_and_changes() {
    compare_with_flat("FLOAT64", "COSINE");
}

#[test]
fn unsorted_neighbours_are_ordered_by_score_and_then_by_distance() {
    for partitions in [1, 3] {
        let mut all =
            Partitions::new(partitions, "SCHEMA t TEXT v VECTOR FLAT 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2");
        for (key, text, vector) in
            [("a", "x y", "2222"), ("b", "x y", "1111"), ("c", "x x", "3333"), ("d", "x x", "4444")]
        {
            all.write(&["HSET", key, "t", text, "v", vector]);
        }
        assert_eq!(all.ask("FT.SEARCH", "x=>[KNN 3 @v $v]", "NOCONTENT LIMIT 0 2", &[0.0]), "3 c b");
    }
}

#[test]
fn a_range_yields_distances_only_to_the_documents_that_match_by_it() {
    let mut all = Partitions::new(
        2,
        "ON JSON SCHEMA $.n AS n NUMERIC $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    );
    all.write(&["JSON.SET", "a", "$", r#"{"n":1,"v":[2,0]}"#]);
    all.write(&["JSON.SET", "b", "$", r#"{"n":2,"v":[9,0]}"#]);
    let query = "@v:[VECTOR_RANGE 1 $v]=>{$yield_distance_as: d} | @n:[2 2]";
    assert_eq!(all.search(query, "SORTBY n RETURN 2 n d"), "2 a d=1 n=1 b n=2");
    let query = "(@v:[VECTOR_RANGE 99 $v]=>{$yield_distance_as: d} @n:[1 1]) | @n:[2 2]";
    assert_eq!(all.search(query, "SORTBY n RETURN 2 n d"), "2 a d=1 n=1 b n=2");
    for options in ["AS n", "EF_RUNTIME 0", "EF_RUNTIME 1 EF_RUNTIME 1", "HYBRID_POLICY other"] {
        assert_eq!(all.search(&format!("*=>[KNN 1 @v $v {options}]"), "NOCONTENT"), "1 a", "{options}");
    }
    let query = format!("*=>[KNN {} @v $v AS d]=>{{$yield_distance_as: my-d}}", i64::MAX);
    assert_eq!(all.search(&query, "RETURN 1 my-d"), "2 a my-d=1 b my-d=64");
    assert_eq!(all.ask("FT.AGGREGATE", &query, "", &[1.0, 0.0]), "2 my-d=1 my-d=64");
    for options in ["SEARCH_WINDOW_SIZE 0", "OTHER 1"] {
        assert!(all.search(&format!("*=>[KNN 1 @v $v {options}]"), "").starts_with("ERR"), "{options}");
    }
}
