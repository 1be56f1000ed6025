//! Short commands and documents that cause much work.

use std::sync::Arc;

use keypact_data::Command;
use keypact_search::{Definition, Gather, Next, Question, needs_added_field};

use crate::harness::{Partitions, command};

const INLINE_NS: u64 = 2_000_000;

fn begin(definition: &Arc<Definition>, query: &str) -> (Gather, Command) {
    let mut gather = Gather::new(Arc::clone(definition)).fetching_beyond(Some(0));
    let Ok(Next::Ask(part)) = gather.advance(&command(query), Vec::new(), 1) else { panic!("{query}") };
    (gather, part)
}

#[test]
fn the_regular_expressions_of_a_query_are_compiled_by_a_worker() {
    let definition = Partitions::new(1, "ON JSON SCHEMA $.a TAG").definition;
    for (query, is_long) in [
        ("FT.SEARCH i * RETURN 1 $.a PARAMS 2 v =~", false),
        ("FT.SEARCH i * RETURN 1 $[?(@=~'a')]", true),
        ("FT.AGGREGATE i * LOAD 1 @$[?(@=~'a')]", true),
        (r"FT.AGGREGATE i * LOAD * FILTER @\$\[\?\(\@\=\~\'a\'\)\]", true),
    ] {
        assert_eq!(Gather::cost_ns(&command(query), &definition) > INLINE_NS, is_long, "{query}");
    }
}

#[test]
fn many_sorts_are_merged_by_a_worker() {
    let definition = Partitions::new(1, "SCHEMA a TAG").definition;
    for (sorts, is_long) in [(2, false), (100, true)] {
        let (gather, _) = begin(&definition, &format!("FT.AGGREGATE i *{}", " SORTBY 1 @a".repeat(sorts)));
        assert_eq!(gather.extra_cost_ns() > INLINE_NS, is_long);
    }
}

#[test]
fn operands_without_words_are_charged_for_each_document() {
    let mut partitions = Partitions::new(1, "SCHEMA a TEXT");
    for key in 0..200 {
        partitions.write(&["HSET", &key.to_string(), "a", "x"]);
    }
    assert_eq!(partitions.search("x", "LIMIT 0 0"), "200");
    let query = format!("FT.SEARCH i {} SLOP 0 LIMIT 0 0", "(*)".repeat(500));
    let (_, part) = begin(&partitions.definition, &query);
    let (replica, index) = &partitions.all[0];
    let question = Question::new(&replica.partition, replica.now_ms, &part).unwrap();
    assert_eq!(question.try_answer(index, INLINE_NS).0, None);
}

#[test]
fn a_query_waits_for_an_added_field_whose_name_is_costly_to_find() {
    let complete = Partitions::new(1, "SCHEMA a TAG").definition;
    let signs = "@".repeat(2_000);
    let (_, part) = begin(&complete, &format!("FT.SEARCH i * PARAMS 2 v {signs}"));
    for (start, waits) in [("@", false), (&signs[..], true)] {
        let altered = complete.altered(&command(&format!("FT.ALTER i SCHEMA ADD {start}b TAG"))).unwrap();
        assert_eq!(needs_added_field(&part, &complete, &altered), waits);
    }
}

#[test]
fn the_codes_of_vectors_count_against_the_limit_of_a_document() {
    let field = |at| format!(" v AS v{at} VECTOR HNSW 6 TYPE INT8 DIM 1024 DISTANCE_METRIC L2");
    for (fields, found) in [(10, "1"), (100, "0")] {
        let schema: String = (0..fields).map(field).collect();
        let mut partitions = Partitions::new(1, &format!("SCHEMA{schema}"));
        partitions.all[0].1.set_limits(&partitions.memory, 1 << 20);
        partitions.write(&["HSET", "key", "v", &"a".repeat(1_024)]);
        assert_eq!(partitions.search("*", "LIMIT 0 0"), found);
        assert!(partitions.all[0].1.memory_bytes() < 1 << 20);
    }
}
