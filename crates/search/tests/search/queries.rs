//! Queries on the indexes of one or several partitions, compared with tables of examples and with a scan.

use std::collections::BTreeMap;

use keypact_search::*;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::harness::*;

fn catalogue(partitions: usize) -> Partitions {
    let schema = "ON JSON SCHEMA $.t AS t TEXT $.u AS u TEXT WEIGHT 3 NOSTEM $.g AS g TAG INDEXMISSING INDEXEMPTY $.n AS n NUMERIC \
        $.p AS p GEO $.v AS v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
    let mut all = Partitions::new(partitions, schema);
    for (key, document) in [
        ("a", r#"{"t":"The running foxes","g":["Red","b-c"],"n":1,"v":[1,0],"p":"13.4,52.5"}"#),
        ("b", r#"{"t":"a fox runs home","u":"Über","g":"d e","n":2.5,"v":[0,1]}"#),
        ("c", r#"{"t":["home","fox"],"u":"running","g":"","n":-3,"v":[4,0]}"#),
        ("d", r#"{"t":"home of the fox","n":2.5}"#),
        ("e", r#"{"t":"fox","n":"not a number"}"#),
    ] {
        all.write(&["JSON.SET", key, "$", document]);
    }
    all
}

#[test]
fn a_word_is_found_by_another_form_in_its_language() {
    for (language, text, query) in [
        // Its stem is shorter than a position that an earlier step of the stemmer has marked.
        ("greek", "μπορείτε να ανεύρετε το βιβλίο", "ανεύρετε μπορούμε"),
        ("russian", "книгами", "книга"),
        ("german", "Häuser", "haus"),
        ("dutch", "boeken", "boek"),
        ("turkish", "kitaplar", "kitap"),
    ] {
        let mut all = Partitions::new(1, &format!("LANGUAGE {language} SCHEMA t TEXT"));
        all.write(&["HSET", "k", "t", text]);
        assert_eq!(all.search(query, "NOCONTENT"), "1 k", "{language}");
    }
}

#[test]
fn single_quotes_make_no_phrase_in_dialect_1() {
    let mut all = catalogue(1);
    assert_eq!(all.search("(@t:'home fox')", "NOCONTENT"), "1 d");
    assert_eq!(all.search("(@t:'hom* fox')", "SORTBY __key NOCONTENT DIALECT 1"), "3 b c d");
}

#[test]
fn each_form_of_query_finds_its_documents() {
    let cases = r#"* > a b c d; fox > a b c d; run > a b; running > a b c; "running" > a c; @t:'foxes' > a; üBER > b; the > ; the home > b c d
        ; "home fox" > d; "fox home" > ; (fox home)=>{$slop:1} > b d; @u:run* > c; *oxes > a; *nni* > a c; %hone% > b c d; w'f?x' > b c d
        ; @t|u:(über|foxes) -home > a; home run | @n:[1] > a b; @g:{red} > a; @g:{b\-c | d\ e} > a b; @g:{"b-c"} > a; @g:{re*} > a
        ; @g:{""} > c; ismissing(@g) > d; -@g:{red} > b c d; @n:[(1 +inf] > b d; @n:[-inf (1] > c; @n!=2.5 > a c; @n:[3 1] > ; ~nothing > a b c d
        ; @p:[13.41 52.5 1 km] > a; @p:[13.41 52.5 600 m] > ; @v:[VECTOR_RANGE 2 $v] > a b; home=>[KNN 1 @v $v] > b; *=>[KNN 9 @v $v] > a b c"#;
    for mut all in [1, 3].map(catalogue) {
        for (query, keys) in cases.split(';').map(|case| case.rsplit_once(" > ").unwrap()) {
            let expected = format!("{} {keys}", keys.split_whitespace().count());
            assert_eq!(all.search(query, "SORTBY __key NOCONTENT"), expected.trim(), "{query}");
        }
    }
}

#[test]
fn replies_do_not_depend_on_the_number_of_partitions() {
    for mut all in [1, 3].map(catalogue) {
        assert_eq!(all.search("*", "SORTBY n DESC LIMIT 1 2 RETURN 6 n n none $.u AS x"), "4 d n=2.5 a n=1");
        assert_eq!(all.search("*=>[KNN 2 @v $v AS far]", "SORTBY n DESC RETURN 1 far"), "2 b far=2 a far=0");
        assert_eq!(all.search("@n:[-3 -3]", "RETURN 1 t DIALECT 3"), r#"1 c t=[["home","fox"]]"#);
        // One of four documents has the word, with weight 3. Its length is 6, and the mean length 3.75.
        let k1 = f64::from(1.2f32);
        let score = (1.0f64 + 3.5 / 1.5).ln() * 3.0 * (k1 + 1.0) / (3.0 + k1 * (0.25 + 0.75 * 6.0 / 3.75));
        assert_eq!(all.search("über", "WITHSCORES NOCONTENT")[..14], format!("1 b {score}")[..14]);
        for (query, steps, expected) in [
            ("*", "GROUPBY 1 @n REDUCE COUNT 0 AS c SORTBY 2 @c DESC LIMIT 0 2", "3 n=2.5 c=2 n=-3 c=1"),
            (
                "*",
                "GROUPBY 0 REDUCE AVG 1 @n AS a REDUCE SUM 1 n AS s REDUCE MIN 1 n AS l REDUCE MAX 1 n AS h",
                "1 a=0.75 s=3 l=-3 h=2.5",
            ),
            (
                "*",
                "GROUPBY 0 REDUCE TOLIST 1 n AS l REDUCE COUNT_DISTINCT 1 n AS d REDUCE QUANTILE 2 n 0.5 AS q",
                "1 l=-3 1 2.5 d=3 q=1",
            ),
            (
                "*",
                "GROUPBY 0 REDUCE STDDEV 1 n AS s REDUCE FIRST_VALUE 4 u BY n ASC AS f",
                "1 s=2.59807621135 f=running",
            ),
            (
                "home",
                "LOAD 1 @__key APPLY 1+@n*2 AS m FILTER @m>0&&exists(@u) SORTBY 1 @m MAX 5",
                "1 __key=b n=2.5 m=6 u=Über",
            ),
            ("*=>[KNN 2 @v $v AS far]", "GROUPBY 0 REDUCE SUM 1 far AS s APPLY @s/4 AS h", "1 s=2 h=0.5"),
        ] {
            assert_eq!(all.ask("FT.AGGREGATE", query, steps, &[1.0, 0.0]), expected, "{steps}");
        }
    }
}

#[test]
fn what_is_not_served_is_named() {
    let (mut all, deep) = (catalogue(1), "(".repeat(100_000));
    for (query, options, named) in [
        ("fox", "SCORER HAMMING", "`HAMMING`"),
        ("fox", "HIGHLIGHT", "HIGHLIGHT/SUMMARIZE is not supported with JSON"),
        ("fox=>{$phonetic:true}", "", "`phonetic`"),
        ("@other:fox", "", "`other`"),
        ("@n:{1}", "", "`n` is NUMERIC"),
        ("*", "SORTBY other", "`other`"),
        ("ismissing(@n)", "", "INDEXMISSING"),
        ("*=>[KNN 1 @v $w]", "PARAMS 2 w abc", "size (3)"),
        ("@g:{red", "", "expected `}`"),
        (&deep, "", "128 levels"),
    ] {
        let reply = all.search(query, options);
        assert!(reply.starts_with("ERR") && reply.contains(named), "{reply}");
    }
}

#[test]
fn expired_keys_and_fields_are_hidden_before_they_are_removed() {
    let mut all = Partitions::new(1, "SCHEMA g TAG INDEXMISSING");
    for key in (0..2_000).map(|number| number.to_string()) {
        all.write(&["HSET", &key, "g", "x", "other", "y"]);
        all.write(&if key.len() < 4 {
            vec!["PEXPIRE", &key, "5"]
        } else {
            vec!["HPEXPIRE", &key, "5", "FIELDS", "1", "g"]
        });
    }
    assert_eq!(all.search("@g:{x}", "LIMIT 0 0"), "2000");
    all.all[0].0.now_ms += 5;
    all.write(&["SET", "tick", "1"]);
    assert!(all.all[0].0.partition.len() > 1_900);
    assert_eq!(
        [all.search("@g:{x}", ""), all.search("ismissing(@g)", "LIMIT 999 1")],
        ["0", "1000 1999 other=y"]
    );
}

/// No field expires here, because an expired field alone makes a query check each document.
#[test]
fn hundreds_of_expired_keys_change_no_count_or_score() {
    let mut all = Partitions::new(1, "SCHEMA t TEXT");
    all.write(&["HSET", "kept", "t", "lamp"]);
    let replies = |all: &mut Partitions| ["lamp", "*"].map(|query| all.search(query, "NOCONTENT WITHSCORES"));
    let alone = replies(&mut all);
    for key in (0..600).map(|number| number.to_string()) {
        all.write(&["HSET", &key, "t", "desk lamp"]);
        all.write(&["PEXPIRE", &key, "5"]);
    }
    assert_eq!(all.search("lamp", "LIMIT 0 0"), "601");
    all.all[0].0.now_ms += 5;
    all.write(&["SET", "tick", "1"]);
    assert!(all.all[0].0.partition.len() > 500, "most expired keys are still stored");
    assert_eq!(replies(&mut all), alone);
}

#[test]
fn a_document_that_changes_before_it_is_fetched_still_matches() {
    let churn = ["DEL 1", "DEL x", "DEL 2", "DEL x", "DEL 3", "DEL x", "DEL 4"];
    for (writes, expected) in [
        (&["HSET 1 other new"][..], "8 1 n=1 other=new 2 n=2"),
        (&["HSET 1 g y"], "7 2 n=2 3 n=3"),
        (&["DEL 2"], "7 1 n=1 3 n=3"),
        (&["HSET 1 n 9"], "8 2 n=2 3 n=3"),
        // The page loses a document in every attempt.
        (&churn, "4 5 n=5"),
    ] {
        let mut all = Partitions::new(3, "SCHEMA g TAG n NUMERIC");
        for key in (0..8).map(|number| number.to_string()) {
            all.write(&["HSET", &key, "g", "x", "n", &key]);
        }
        all.interleaved.extend(writes);
        assert_eq!(all.search("@g:{x}", "SORTBY n LIMIT 1 2 RETURN 2 n other"), expected, "{writes:?}");
    }
}

#[test]
fn a_query_ends_when_the_share_of_memory_is_spent() {
    let mut all = Partitions::new(2, "SCHEMA t TEXT n NUMERIC");
    for key in (0..100).map(|number| number.to_string()) {
        all.write(&["HSET", &key, "t", &"x ".repeat(500), "n", &key, "big", &format!("{key:>30000}")]);
    }
    all.set_limit(1 << 20);
    let numbered = |step: &str| (0..100).map(|number| format!("{step}{number} ")).collect::<String>();
    for (name, query, options) in [
        ("FT.SEARCH", "*", "LIMIT 0 100".to_owned()),
        ("FT.SEARCH", "*", format!("LIMIT 0 1 RETURN 300 {}", numbered("big AS a"))),
        ("FT.SEARCH", "*", format!("LIMIT 0 100 RETURN 3 n AS {}", "a".repeat(30_000))),
        ("FT.SEARCH", &"x* ".repeat(20_000), "NOCONTENT".to_owned()),
        ("FT.AGGREGATE", "*", "LOAD *".to_owned()),
        ("FT.AGGREGATE", "*", format!("LOAD 1 big {} LIMIT 0 1", numbered("APPLY upper(@big) AS a"))),
        ("FT.AGGREGATE", "*", format!("LOAD 1 big LIMIT 0 1 {}", numbered("APPLY @big AS a"))),
        ("FT.AGGREGATE", "*", "LOAD 1 big GROUPBY 1 @big LIMIT 0 1".to_owned()),
        ("FT.AGGREGATE", "*", "LOAD 1 big GROUPBY 0 REDUCE TOLIST 1 big".to_owned()),
        ("FT.AGGREGATE", "*", format!("GROUPBY 1 @n REDUCE COUNT 0 AS {}", "a".repeat(30_000))),
    ] {
        let reply = all.ask(name, query, &options, &[]);
        assert!(reply.starts_with("OOM"), "{query:.20} {options:.60}: {reply:.60}");
        assert_eq!(all.memory.used_bytes(), 0);
    }
    let repeated_word = format!("\"{}\"", "x ".repeat(500));
    assert!(all.search(&repeated_word, "NOCONTENT").starts_with("100 "), "its places are held once");
    // What a query only passes over does not count.
    assert!(all.search("*", "SORTBY n LIMIT 98 2").starts_with("100 98 n=98"));
    let lengths = "LOAD 1 big APPLY strlen(upper(@big)) AS l GROUPBY 0 REDUCE SUM 1 l AS s";
    assert_eq!(all.ask("FT.AGGREGATE", "*", lengths, &[]), "1 s=3000000");
}

#[test]
fn documents_that_only_a_query_keeps_count_against_the_account() {
    let mut all = Partitions::new(1, "SCHEMA n NUMERIC");
    all.all[0].1.set_limits(&all.memory, usize::MAX);
    all.write(&["HSET", "k", "n", "1", "big", &"x".repeat(100_000)]);
    assert_eq!(all.search("*", "NOCONTENT"), "1 k");
    let clone = all.all[0].1.clone();
    all.write(&["DEL", "k"]);
    assert_eq!(all.search("*", "NOCONTENT"), "0");
    assert!(all.memory.used_bytes() > 100_000);
    drop(clone);
    assert_eq!(all.memory.used_bytes(), 0);
}

#[test]
fn only_a_query_that_does_not_fit_alone_is_refused() {
    let all = Partitions::new(1, "SCHEMA n NUMERIC");
    all.memory.set_limits(8 << 20, 8 << 20);
    let [large, other, small] = [(); 3].map(|()| all.query_memory().account());
    large.add(6 << 20).unwrap();
    let error = large.sibling().add(3 << 20).unwrap_err();
    assert!(error.code == "OOM" && error != CONTENDED, "a query does not wait for itself");
    assert_eq!(other.sibling().add(3 << 20), Err(CONTENDED));
    assert_eq!(other.add(0), Err(CONTENDED), "all steps of the attempt end");
    all.memory.set_limits(8 << 20, 0);
    assert_eq!(small.add(all.memory.small_bytes()), Ok(()));
    drop(large.sibling().cancel_guard());
    assert_eq!(large.add(0), Err(TIMED_OUT));
    drop((large, other, small));
    assert_eq!(all.memory.used_bytes(), 0);
}

type Test = Box<dyn Fn(&[usize; 3]) -> bool>;

/// A query on documents with a tag, a number and a word, and the test that it stands for.
fn condition(random: &mut Random, depth: usize) -> (String, Test) {
    let (value, width) = (random.below(100), random.below(3) * 20);
    match random.below(if depth == 0 { 3 } else { 7 }) {
        0 => (format!("@g:{{t{}}}", value % 3), Box::new(move |it| it[0] == value % 3)),
        1 => (
            format!("@n:[{value} {}]", value + width),
            Box::new(move |it| (value..=value + width).contains(&it[1])),
        ),
        2 => (format!("*x{}", value % 5), Box::new(move |it| it[2] == value % 5)),
        choice => {
            let [(a, first), (b, second)] = [(); 2].map(|()| condition(random, depth - 1));
            match choice {
                3 => (format!("(-({a}))"), Box::new(move |it| !first(it))),
                4 => (format!("({a} | {b})"), Box::new(move |it| first(it) || second(it))),
                _ => (format!("({a} {b})"), Box::new(move |it| first(it) && second(it))),
            }
        }
    }
}

#[test]
fn random_queries_agree_with_a_scan() {
    for seed in 0..4 {
        let schema = "ON JSON SCHEMA $[0] AS g TAG $[1] AS n NUMERIC $[2] AS t TEXT $[3] AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 37 DISTANCE_METRIC L2";
        let mut all = Partitions::new(1 + seed as usize % 3, schema);
        let mut random = Random(ChaCha8Rng::seed_from_u64(seed));
        let mut model = BTreeMap::new();
        for _ in 0..150 {
            for _ in 0..10 {
                let (key, [tag, number, word]) =
                    (random.below(500).to_string(), [3, 100, 5].map(|bound| random.below(bound)));
                all.write(&[
                    "JSON.SET",
                    &key,
                    "$",
                    &format!(r#"["t{tag}",{number},"wx{word}",{:?}]"#, [number; 37]),
                ]);
                model.insert(key.clone(), [tag, number, word]);
                if random.below(6) == 0 {
                    all.write(&["DEL", &key]);
                    model.remove(&key);
                }
            }
            let (query, test) = condition(&mut random, 3);
            let mut found: Vec<_> = model.iter().filter(|(_, document)| test(document)).collect();
            let page = |found: &[(&String, _)]| {
                found
                    .iter()
                    .skip(2)
                    .take(5)
                    .fold(found.len().to_string(), |text, (key, _)| format!("{text} {key}"))
            };
            assert_eq!(all.search(&query, "SCORER DOCSCORE NOCONTENT LIMIT 2 5"), page(&found), "{query}");
            found.sort_by_key(|(_, document)| document[1]);
            assert_eq!(all.search(&query, "NOCONTENT SORTBY n LIMIT 2 5"), page(&found), "{query}");
            found.sort_by_key(|(key, document)| (document[1].abs_diff(50), *key));
            found.truncate(6);
            assert_eq!(
                all.ask(
                    "FT.SEARCH",
                    &format!("{query}=>[KNN 6 @v $v AS d]"),
                    "SORTBY d NOCONTENT LIMIT 2 5",
                    &[50.0; 37]
                ),
                page(&found),
                "{query}"
            );
        }
    }
}
