//! The scores of each scorer, and their independence of the partitioning.

use crate::harness::*;

/// The lengths are 5, 3, 6 and 4.
fn shop(partitions: usize) -> Partitions {
    let mut all = Partitions::new(partitions, "SCHEMA t TEXT WEIGHT 2.5 u TEXT g TAG n NUMERIC");
    for [key, t, u, g] in [
        ["a", "desk lamps", "lamps", "new"],
        ["b", "lamp", "oil", "new"],
        ["c", "desk chair", "red lamp", "sale"],
        ["d", "rug", "red desk", "new,sale"],
    ] {
        all.write(&["HSET", key, "t", t, "u", u, "g", g, "n", "1"]);
    }
    all
}

fn bm25(having: f64, frequency: f64, length: f64) -> f64 {
    let rarity = (1.0 + (4.0 - having + 0.5) / (having + 0.5)).ln();
    rarity * frequency * 2.2 / (frequency + 1.2 * (0.25 + 0.75 * length / 4.5))
}

#[test]
fn scores_follow_the_formulas_of_redis() {
    let word = bm25(1.0, 3.0, 5.0);
    let stem = bm25(1.0, 2.0, 5.0);
    for mut all in [1, 3].map(shop) {
        for (query, scorer, key, expected) in [
            ("lamps", "BM25STD", "a", word + stem),
            ("@t:lamps", "BM25STD", "a", word + stem),
            ("lamps=>{$weight:3}", "BM25STD", "a", 3.0 * word + stem),
            ("lamps", "BM25STD", "b", bm25(2.0, 2.0, 3.0)),
            ("lam*", "BM25STD", "a", word),
            ("@t:desk", "BM25STD", "a", bm25(3.0, 2.0, 5.0)),
            ("chair ~@g:{sale} @n:[1 1]", "BM25STD", "c", bm25(1.0, 2.0, 6.0) + bm25(2.0, 1.0, 6.0)),
            ("*", "BM25STD", "b", 2.2 / 1.9),
            ("-chair", "BM25STD", "a", 0.0),
            ("lamps", "BM25STD.TANH", "a", ((word + stem) / 4.0).tanh()),
            ("lamps", "BM25STD.NORM", "b", bm25(2.0, 2.0, 3.0) / (word + stem)),
            ("chair", "BM25", "c", 2.0 * 2.0 / (2.0 + 1.2 * (0.5 + 0.5 * 4.5))),
            // The words are three positions apart.
            ("desk lamp", "TFIDF", "c", (2.0 + 1.0) / 2.0 / 3.0),
            ("desk lamp", "TFIDF.DOCNORM", "c", (2.0 + 1.0) / 6.0 / 3.0),
            ("desk lamps", "DISMAX", "a", 2.0 + 3.0),
            ("desk", "DOCSCORE", "a", 1.0),
        ] {
            let reply = all.search(query, &format!("NOCONTENT WITHSCORES SCORER {scorer}"));
            let score: f64 =
                reply.split(' ').skip_while(|word| *word != key).nth(1).unwrap().parse().unwrap();
            assert!((score - expected).abs() < 1e-6, "{query} by {scorer}: {score}, not {expected}");
        }
    }
}

/// The formulas are those of the page "Scoring documents" in Redis's manual. Redis rounds rarities and distances down, and measures distances
/// from the rarest word on. Here those numbers are whole and the rarest word comes first, so the formulas hold as they are written.
#[test]
fn scorers_apply_document_scores_distances_and_unions_as_documented() {
    let document_score = 0.5;
    // With the field's weight, `a` has `lamp` 3 times and `oak` 5 times, and its length is 10. The mean length is 14 / 3.
    let rarity = |having: f64| (1.0 + 3.0 / having).log2();
    let sum = 3.0 * rarity(1.0) + rarity(3.0) + rarity(3.0);
    let distance = f64::hypot(3.0, 4.0);
    let saturation = 1.2 * (0.25 + 0.75 * 10.0 / (14.0 / 3.0));
    let okapi = f64::ln(1.0 + 2.5 / 1.5) * 3.0 * 2.2 / (3.0 + saturation);
    for partitions in [1, 3] {
        let mut all = Partitions::new(partitions, "SCORE_FIELD s SCHEMA t TEXT u TEXT WEIGHT 2");
        all.write(&["HSET", "a", "t", "lamp oak oak red oak oak oak desk", "u", "lamp", "s", "0.5"]);
        all.write(&["HSET", "b", "t", "red desk", "s", "1"]);
        all.write(&["HSET", "c", "t", "desk red", "s", "1"]);
        for (query, scorer, expected) in [
            ("lamp red desk", "TFIDF", document_score * sum / 5.0 / distance),
            ("lamp red desk", "TFIDF.DOCNORM", document_score * sum / 10.0 / distance),
            ("lamp", "BM25STD", document_score * okapi),
            ("lamp", "BM25STD.TANH BM25STD_TANH_FACTOR 2", (document_score * okapi / 2.0).tanh()),
            ("red (lamp|oak)", "DISMAX", 1.0 + 5.0),
            ("lamp red desk", "DOCSCORE", document_score),
        ] {
            let reply = all.search(query, &format!("NOCONTENT WITHSCORES SCORER {scorer}"));
            let score: f64 = reply.strip_prefix("1 a ").unwrap_or_else(|| panic!("{reply}")).parse().unwrap();
            assert!((score - expected).abs() < 1e-6, "{query} by {scorer}: {score}, not {expected}");
        }
    }
}

#[test]
fn a_pattern_with_many_terms_scores_the_same_in_any_partitioning() {
    let [one, several] = [1, 4].map(|partitions| {
        let mut all = Partitions::new(partitions, "SCHEMA t TEXT u TEXT");
        for number in 0..300 {
            let [t, u] = [number, number * number % 400].map(|number| format!("word{number}"));
            all.write(&["HSET", &number.to_string(), "t", &t, "u", &u]);
        }
        ["wo*", "@t:wo*", "@u:*rd1*"].map(|query| all.search(query, "NOCONTENT WITHSCORES LIMIT 0 300"))
    });
    assert!(one[1].starts_with("300 "));
    assert_eq!(one, several);
}

#[test]
fn a_score_has_the_last_digit_of_redis() {
    let mut all = Partitions::new(1, "SCHEMA t TEXT");
    all.write(&["HSET", "k", "t", "lamp"]);
    assert_eq!(all.search("lamp", "NOCONTENT WITHSCORES"), "1 k 0.28768207245178085");
}
