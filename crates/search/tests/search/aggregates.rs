//! The steps and expressions of `FT.AGGREGATE`, with one partition and with several.

use crate::harness::{Partitions, command};

fn orders(partitions: usize) -> Partitions {
    let mut all = Partitions::new(partitions, "SCHEMA buyer TAG SORTABLE total NUMERIC tags TAG");
    all.write(&["HSET", "a", "buyer", "ann", "total", "10.50", "tags", "red, tall"]);
    all.write(&["HSET", "b", "buyer", "Bob", "total", "9", "tags", "red"]);
    all.write(&["HSET", "c", "buyer", "BOB", "total", "30"]);
    all
}

fn aggregate(all: &mut Partitions, steps: &str) -> String {
    all.ask("FT.AGGREGATE", "*", steps, &[])
}

#[test]
fn steps_are_planned_as_in_redis() {
    for mut all in [orders(1), orders(3)] {
        for (steps, expected) in [
            ("LIMIT 0 1 SORTBY 2 @total DESC", "3 total=30"),
            ("LIMIT 0 0 SORTBY 1 @total MAX 1", "3"),
            ("SORTBY 1 @total MAX 1 LIMIT 1 2", "3 total=10.5 total=30"),
            ("SORTBY 1 @total FILTER @total>9 LIMIT 0 2", "2 total=10.5"),
            ("LIMIT 0 2 GROUPBY 0 REDUCE COUNT 0 AS n LIMIT 0 5", "1 n=2"),
            ("GROUPBY 1 @buyer REDUCE COUNT 0 AS n", "2 buyer=ann n=1 buyer=bob n=2"),
            ("SORTBY 1 @buyer LOAD 1 @buyer", "3 buyer=ann buyer=Bob buyer=BOB"),
            ("LOAD 1 @buyer SORTBY 1 @buyer", "3 buyer=BOB buyer=Bob buyer=ann"),
            ("LOAD * SORTBY 1 @total LIMIT 1 1", "3 total=10.50 buyer=ann tags=red, tall"),
            (
                "APPLY split(@tags) AS t GROUPBY 1 @t REDUCE COUNT 0 AS n SORTBY 1 @t",
                "3 t=nil n=1 t=red n=2 t=tall n=1",
            ),
            ("GROUPBY 0 REDUCE SUM 1 @tags AS s REDUCE COUNT_DISTINCTISH 1 @buyer AS d", "1 s=nan d=2"),
            ("SORTBY 1 @total FILTER @total>9 WITHCURSOR COUNT 1", "3 total=10.5 0"),
            ("SORTBY 2 @total DESC LIMIT 1 5 WITHCURSOR", "3 total=10.5 total=9 0"),
        ] {
            assert_eq!(aggregate(&mut all, steps), expected, "{steps}");
        }
        (0..20).for_each(|key| all.write(&["HSET", &key.to_string(), "total", "1"]));
        assert_eq!(aggregate(&mut all, "SORTBY 1 @total"), format!("23{}", " total=1".repeat(10)));
    }
}

#[test]
fn expressions_have_the_values_of_redis() {
    let mut all = orders(1);
    for (expression, expected) in [
        ("2^3^2", "512"),
        ("-2^2+7%4*2", "10"),
        ("!1==2", "1"),
        ("1||0&&0", "1"),
        ("'10'<'9'&&'10'>9&&'x'!=1&&NULL<-inf", "1"),
        ("1/3", "0.333333333333"),
        ("1e-5", "1e-05"),
        ("2^70", "1.18059162072e+21"),
        ("to_str(sqrt('x'))", "nan"),
        ("case(0,to_number('x'),'no')", "no"),
        ("upper('aé')", "Aé"),
        ("upper(1)", "nil"),
        ("contains('aaa','aa')", "2"),
        ("substr('abcdef',-4,-1)", "cde"),
        ("format('%s%%%s',0.5,NULL)", "0.5%(null)"),
        ("split('_a;;b_',';','_')", "a b"),
        ("floor(geodistance('13.4,52.5',13.4,52.6))", "11122"),
        ("month(1709251199)", "1706745600"),
        ("dayofweek(0)+dayofyear(1709251199)", "63"),
        ("year(1700000000000)", "55840"),
        ("day(-1)", "nil"),
        ("timefmt(1700000000)", "2023-11-14T22:13:20Z"),
        ("timefmt(0,'%c,%Z,%D')", "Thu Jan  1 00:00:00 1970,GMT,01/01/70"),
        ("parsetime('14Nov2023,10:13PM','%d%B%Y,%I:%M%p')", "1699999980"),
        ("parsetime('soon','%F')", "nil"),
    ] {
        let reply = aggregate(&mut all, &format!("APPLY {expression} AS x LIMIT 0 1"));
        assert_eq!(reply, format!("3 x={expected}"), "{expression}");
    }
    assert_eq!(aggregate(&mut all, "FILTER 'x'<1"), "0");
    let deep = ["(", "!", "-", "2^", "abs("].map(|level| level.repeat(10_000));
    for wrong in ["1<2<3", "'x'+1", "year()", "substr(1,2,3)"].into_iter().chain(deep.iter().map(|it| &**it))
    {
        assert!(aggregate(&mut all, &format!("APPLY {wrong} AS x")).starts_with("ERR"), "{wrong:.20}");
    }
}

#[test]
fn a_row_has_its_matched_terms_but_not_its_score_field() {
    let mut all = Partitions::new(1, "SCORE_FIELD weight SCHEMA text TEXT tag TAG");
    all.write(&["HSET", "a", "text", "running", "tag", "Red", "weight", "0.5"]);
    let reply = all.ask("FT.AGGREGATE", "run @tag:{red|blue}", "LOAD * APPLY matched_terms() AS terms", &[]);
    assert_eq!(reply, "1 terms=+run red text=running tag=Red");
}

#[test]
fn dialect_3_shows_all_values_and_computes_with_the_first() {
    for sortable in ["", " SORTABLE"] {
        let mut all = Partitions::new(2, &format!("ON JSON SCHEMA $.n[*] AS n NUMERIC{sortable}"));
        all.write(&["JSON.SET", "a", "$", r#"{"n":[100,2]}"#]);
        all.write(&["JSON.SET", "b", "$", r#"{"n":[9,20]}"#]);
        let steps = "LOAD 1 @n APPLY @n+1 AS m SORTBY 1 @n";
        assert_eq!(aggregate(&mut all, steps), "2 n=9 m=10 n=100 m=101");
        assert_eq!(aggregate(&mut all, &format!("{steps} DIALECT 3")), "2 n=[9,20] m=10 n=[100,2] m=101");
        assert_eq!(all.search("*", "SORTBY n NOCONTENT DIALECT 3"), "2 b a");
    }
}

#[test]
fn steps_that_multiply_their_input_are_bounded() {
    let mut all = orders(2);
    all.set_limit(1 << 20);
    let doubling = "APPLY format('%s%s',@buyer,@buyer) AS buyer ".repeat(60);
    let combining = format!("APPLY split('a,b') AS t GROUPBY 70{}", " @t".repeat(70));
    for steps in [doubling, combining] {
        assert!(aggregate(&mut all, &steps).starts_with("OOM"));
        assert!(aggregate(&mut all, &format!("LIMIT 0 1 {steps}")).starts_with("OOM"));
        assert_eq!(all.memory.used_bytes(), 0);
    }
}

/// 300 documents of 10 KB. The field `text` differs in each, and `same` does not.
fn reviews(partitions: usize) -> Partitions {
    let schema = "SCHEMA product TAG SORTABLE n NUMERIC word TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    let mut all = Partitions::new(partitions, schema);
    let same = "x".repeat(5_000);
    for n in 0..300 {
        let key = format!("k{n}");
        let product = format!("p{}", n % 2);
        let text = format!("{n}{same}");
        let vector = format!("{n:03}?");
        let n = n.to_string();
        let fields =
            ["product", &product, "n", &n, "text", &text, "same", &same, "word", "good", "v", &vector];
        all.write(&[&["HSET", &key][..], &fields].concat());
    }
    all
}

#[test]
fn a_small_result_needs_little_memory() {
    let hybrid = "FT.HYBRID i SEARCH good VSIM @v $v KNN 2 K 300 COMBINE RRF 2 WINDOW 300 PARAMS 2 v 000? LOAD 1 @text";
    let aggregates = [
        "* LOAD 1 @text GROUPBY 1 @product REDUCE COUNT_DISTINCT 1 @text",
        "* LOAD 1 @same GROUPBY 1 @product REDUCE TOLIST 1 @same",
        "* LOAD 1 @text GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @text 3 AS s GROUPBY 1 @s GROUPBY 0 REDUCE COUNT 0",
        "* LOAD 1 @text SORTBY 1 @n LIMIT 290 3",
        "* LOAD * LIMIT 290 3",
        "* LOAD 1 @text APPLY strlen(@text)+@n AS size SORTBY 1 @size LIMIT 290 3",
        "good ADDSCORES LOAD 1 @text APPLY @__score*@n AS __score SORTBY 1 @__score LIMIT 290 3",
        "* LOAD 1 @text SORTBY 1 @n MAX 300 FILTER startswith(@text,'29')",
        "* LOAD 1 @text SORTBY 2 @n DESC MAX 300 GROUPBY 1 @product REDUCE FIRST_VALUE 1 @text",
        "* LOAD 1 @text LIMIT 0 300 GROUPBY 1 @product REDUCE COUNT 0 WITHCURSOR",
        "*=>[KNN\t300\t@v\t$v] PARAMS 2 v 000? DIALECT 2 LOAD 1 @text APPLY -@n AS m SORTBY 1 @m MAX 2",
    ];
    let queries = aggregates.map(|steps| format!("FT.AGGREGATE i {steps}"));
    let hybrids = [hybrid.to_owned(), format!("{hybrid} GROUPBY 1 @product REDUCE FIRST_VALUE 1 @text")];
    for mut all in [reviews(1), reviews(2)] {
        for query in queries.iter().chain(&hybrids) {
            all.is_compact = false;
            all.set_limit(usize::MAX);
            let expected = all.send(&command(query));
            assert!(expected.contains('=') && !expected.starts_with("ERR"), "{query}: {expected}");
            all.is_compact = true;
            all.set_limit(600 << 10);
            let reply = all.send(&command(query));
            assert!(reply == expected, "{query}: {reply:.100}");
        }
    }
}

#[test]
fn reducers_of_numbers_keep_no_cell_for_each() {
    let mut all = Partitions::new(2, "SCHEMA list TAG");
    for key in 0..200 {
        let list: Vec<String> =
            (0..100).map(|n| (1_000_000_000_000_u64 + 100 * key + n).to_string()).collect();
        all.write(&["HSET", &key.to_string(), "list", &list.join(",")]);
    }
    all.set_limit(500 << 10);
    let steps = "APPLY split(@list) AS n GROUPBY 0 REDUCE STDDEV 1 @n AS s REDUCE QUANTILE 2 @n 0.5 AS q";
    assert_eq!(aggregate(&mut all, steps), "1 s=5773.64702766 q=1000000009999");
}

#[test]
fn a_sample_does_not_depend_on_the_partitions() {
    let steps = "GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @n 100 AS s";
    let sample = aggregate(&mut reviews(1), steps);
    assert_eq!(sample, aggregate(&mut reviews(3), steps));
    let numbers = sample["1 s=".len()..].split(' ').map(|n| n.parse::<usize>().unwrap());
    let (low, high): (Vec<_>, Vec<_>) = numbers.partition(|n| *n < 150);
    assert!(low.len() + high.len() == 100 && low.len().abs_diff(high.len()) < 30, "{sample}");
}

#[test]
fn rows_are_chosen_again_if_one_changes_before_it_is_loaded() {
    let mut all = reviews(2);
    let steps = "LOAD 1 @product SORTBY 1 @n LIMIT 290 1";
    all.interleaved.push_back("HSET k290 n 1000");
    assert_eq!(aggregate(&mut all, steps), "300 product=p1 n=291");
    // Each of these attempts is disturbed, so the last one asks for complete rows.
    all.interleaved
        .extend(["DEL k291", "DEL none", "DEL k292", "DEL none", "DEL k293", "DEL none", "DEL k294"]);
    assert_eq!(aggregate(&mut all, steps), "297 product=p0 n=294");
}
