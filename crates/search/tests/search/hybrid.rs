//! `FT.HYBRID` ranks over the whole index, however it is partitioned.

use crate::harness::{Partitions, command};

/// By the text, the order is a, b, c. By the vector it is d, c, b, a, with the distances 0, 1, 4 and 9.
fn ask(partitions: usize, clauses: &str) -> String {
    let mut all = Partitions::new(
        partitions,
        "SCHEMA t TEXT g TAG v VECTOR HNSW 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
    );
    for (key, text, tag, vector) in [
        ("a", "x x x", "odd", "3"),
        ("b", "x x y", "even", "2"),
        ("c", "x y y", "odd", "1"),
        ("d", "y y y", "even", "0"),
    ] {
        all.write(&["HSET", key, "t", text, "g", tag, "v", vector]);
    }
    let reply = all.send(&command(&format!("FT.HYBRID i SEARCH x VSIM @v $q {clauses} PARAMS 2 q 0")));
    ["total_results=", "results=", "__key=", "__score=", " warnings= execution_time=0"]
        .iter()
        .fold(reply, |reply, name| reply.replace(name, ""))
}

#[test]
fn scores_are_fused_by_rank_or_by_weight() {
    for (clauses, expected) in [
        ("LIMIT 0 1", "4 a 0.032018442623"),
        ("LIMIT 0 1 LOAD 4 @g AS h @__key", "4 h=odd a"),
        ("COMBINE RRF 4 CONSTANT 0 WINDOW 2", "4 a 1 d 1 b 0.5 c 0.5"),
        ("KNN 2 K 1 FILTER @g:{odd} COMBINE RRF 2 CONSTANT 1", "3 c 0.75 a 0.5 b 0.333333333333"),
        ("RANGE 2 RADIUS 1 COMBINE LINEAR 4 ALPHA 0 BETA 2", "4 d 2 c 1 a 0 b 0"),
        ("FILTER 3 * POLICY ADHOC YIELD_SCORE_AS s COMBINE RRF 2 WINDOW 1 LOAD 1 @__key", "2 a d s=1"),
        ("COMBINE LINEAR 6 ALPHA 0 BETA 1 YIELD_SCORE_AS s LIMIT 1 1", "4 c s=0.5"),
        ("LOAD 1 @g GROUPBY 1 @g REDUCE COUNT 0 AS n SORTBY 2 @g ASC", "2 g=even n=2 g=odd n=2"),
    ] {
        for partitions in [1, 3] {
            assert_eq!(ask(partitions, clauses), expected, "{clauses} in {partitions} partitions");
        }
    }
}

#[test]
fn combine_takes_its_alias_after_the_count_and_needs_no_arguments() {
    for (short, counted) in [
        ("RRF 2 CONSTANT 1 YIELD_SCORE_AS s", "RRF 4 CONSTANT 1 YIELD_SCORE_AS s"),
        (
            "LINEAR 4 ALPHA 0 BETA 1 YIELD_SCORE_AS s LIMIT 1 1",
            "LINEAR 6 ALPHA 0 BETA 1 YIELD_SCORE_AS s LIMIT 1 1",
        ),
        ("RRF 0", "RRF 2 CONSTANT 60"),
        ("LINEAR 0", "LINEAR 4 ALPHA 0.3 BETA 0.7"),
        ("RRF 0 YIELD_SCORE_AS s", "RRF 2 YIELD_SCORE_AS s"),
    ] {
        let expected = ask(3, &format!("COMBINE {counted}"));
        assert!(expected.starts_with("4 "), "{expected}");
        assert_eq!(ask(3, &format!("COMBINE {short}")), expected, "{short}");
    }
}

#[test]
fn malformed_clauses_are_refused() {
    for clauses in [
        "KNN 2 K 0",
        "KNN 1 K",
        "RANGE 2 EPSILON 1",
        "FILTER 0",
        "FILTER 99 *",
        "YIELD_SCORE_AS g",
        "YIELD_SCORE_AS s COMBINE RRF 2 YIELD_SCORE_AS s",
        "COMBINE RRF 2 YIELD_SCORE_AS s YIELD_SCORE_AS other",
        "COMBINE LINEAR 2 ALPHA 1",
        "COMBINE RRF 2 WINDOW 0",
        "NOSORT SORTBY 1 @g",
        "LOAD 1 g",
        "DIALECT 2",
    ] {
        assert!(ask(1, clauses).starts_with("ERR"), "{clauses}");
    }
}
