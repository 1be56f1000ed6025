//! Any lines as the query and the options of `FT.SEARCH` and `FT.AGGREGATE`, which run on a small index, and as a definition.

#![no_main]

use std::sync::Arc;

use keypact_data::{Command, Partition};
use keypact_search::{Definition, Gather, Index, Next, Question, Update};

fn command(line: &str) -> Command {
    Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).expect("a command")
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let named = |name: &str| {
        Command::from_parts(
            &[name.as_bytes(), b"i"]
                .into_iter()
                .chain(input.split(|byte| *byte == b'\n'))
                .collect::<Vec<_>>(),
        )
    };
    let fixed = command(
        "FT.CREATE i SCHEMA t TEXT g TAG INDEXMISSING n NUMERIC p GEO v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC IP",
    );
    let definition = named("FT.CREATE")
        .and_then(|create| Definition::parse(&create))
        .or_else(|_| Definition::parse(&fixed));
    let (definition, mut partition) = (Arc::new(definition.expect("a definition")), Partition::new([0; 16]));
    for line in ["HSET a t red,running,fox g x,y n 1 p 1,2 v ab", "HSET b t fox n -2.5 v cd"] {
        partition.initialize(&command(line));
    }
    let mut index = Index::new(Arc::clone(&definition));
    index.apply(Update::take(&mut partition, definition.as_ref(), usize::MAX, u64::MAX));
    for query in ["FT.SEARCH", "FT.AGGREGATE"].into_iter().flat_map(named) {
        let (mut gather, mut answers) = (Gather::new(Arc::clone(&definition)), Vec::new());
        while let Ok(Next::Ask(part)) = gather.advance(&query, answers, 2) {
            answers =
                vec![Question::new(&partition, 0, &part).expect("it has no fence").answer(index.clone()); 2];
        }
    }
});
