//! The options of `FT.CREATE` that concern the whole index.

use keypact_search::{Definition, Row};

use crate::harness::{Partitions, command};

fn parse(options: &str) -> Option<Definition> {
    Definition::parse(&command(&format!("FT.CREATE i {options} SCHEMA a AS b TAG"))).ok()
}

#[test]
fn a_key_enters_and_leaves_as_it_passes_the_filter() {
    let mut index = Partitions::new(2, "FILTER @age>16||startswith(@__key,'vip') SCHEMA n NUMERIC");
    for write in ["HSET a age 17", "HSET b age 9", "HSET c n 1", "HSET vip n 1"] {
        index.write(&write.split(' ').collect::<Vec<_>>());
    }
    assert_eq!(index.search("*", "NOCONTENT"), "2 a vip");
    index.write(&["HSET", "a", "age", "3", "n", "no number"]);
    index.write(&["HSET", "b", "age", "100"]);
    assert_eq!(index.search("*", "NOCONTENT"), "2 b vip");
    assert!(index.all.iter().all(|(_, index)| index.failure_count() == 0));
}

#[test]
fn a_filter_finds_json_values_through_the_schema() {
    let mut index = Partitions::new(1, "ON JSON FILTER @n>1&&!exists(@other) SCHEMA $.size AS n NUMERIC");
    index.write(&["JSON.SET", "a", "$", r#"{"size":2,"other":1}"#]);
    index.write(&["JSON.SET", "b", "$", r#"{"size":1,"n":5}"#]);
    assert_eq!(index.search("*", "NOCONTENT"), "1 a");
}

#[test]
fn only_the_option_skipinitialscan_is_left_out_of_the_stored_command() {
    let stored = |options| Row::Index(parse(options).expect("it is valid").into()).encode();
    assert_eq!(
        stored("SKIPINITIALSCAN PREFIX 1 SKIPINITIALSCAN skipinitialscan"),
        stored("PREFIX 1 SKIPINITIALSCAN")
    );
}

#[test]
fn options_are_checked_and_name_their_cluster_version() {
    for (options, needs_version_5) in [
        ("SKIPINITIALSCAN", Some(false)),
        ("TEMPORARY 9223372036854775807", Some(true)),
        ("TEMPORARY -1", Some(true)),
        ("INDEXALL disable", Some(true)),
        ("FILTER @b=='x'", Some(true)),
        ("FILTER @a=='x'", None),
        ("FILTER (", None),
        ("TEMPORARY 0", None),
        ("TEMPORARY soon", None),
        ("INDEXALL maybe", None),
    ] {
        assert_eq!(parse(options).map(|it| it.needs_version_5()), needs_version_5, "{options}");
    }
}
