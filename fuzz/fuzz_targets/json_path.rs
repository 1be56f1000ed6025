//! Any bytes as the path of reads and writes. The document must stay valid.

#![no_main]

use keypact_data::internal::values::normalize_json;
use keypact_data::{Command, Partition};

const DOCUMENT: &[u8] = br#"{"a":[1,2.5,"x",{"a":[[],null],"b":true}],"b":{"a":"^x","b":{"c":-1}}}"#;

libfuzzer_sys::fuzz_target!(|path: &[u8]| {
    let mut partition = Partition::new([0; 16]);
    let mut run = |words: &[&[u8]]| {
        let mut command = Command::from_parts(words).expect("a command");
        // The mark selects other rules, so half of the paths get it.
        command.mark_version_5(path.len().is_multiple_of(2).then_some(16 << 20));
        partition.initialize(&command)
    };
    for line in [
        "JSON.GET",
        "JSON.DEL",
        "JSON.SET 1",
        r#"JSON.MERGE {"b":{"d":1},"a":null,"d":2}"#,
        "JSON.ARRINSERT 0 1",
        "JSON.ARRPOP",
    ] {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        run(&[b"JSON.SET", b"k", b"$", DOCUMENT]);
        run(&[&[words[0], b"k", path], &words[1..]].concat());
        let stored = run(&[b"JSON.GET", b"k"]);
        assert_eq!(stored.as_bytes().and_then(normalize_json).as_deref(), stored.as_bytes());
    }
});
