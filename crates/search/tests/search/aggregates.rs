//! The steps and expressions of `FT.AGGREGATE`, with one partition and with several.

use crate::harness::Partitions;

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
    all.memory.set_limit(1 << 20);
    let doubling = "APPLY format('%s%s',@buyer,@buyer) AS buyer ".repeat(60);
    let combining = format!("APPLY split('a,b') AS t GROUPBY 70{}", " @t".repeat(70));
    for steps in [doubling, combining] {
        assert!(aggregate(&mut all, &steps).starts_with("OOM"));
        assert!(aggregate(&mut all, &format!("LIMIT 0 1 {steps}")).starts_with("OOM"));
        assert_eq!(all.memory.used_bytes(), 0);
    }
}
