//! Dictionaries of suggestions: their replies, and the version that their copies need.

use keypact_data::Command;
use keypact_data::backup::{self, Operation};
use keypact_resp::Value;

use crate::feed::contents;
use crate::replica::{Replica, command};

fn menu() -> Replica {
    let mut replica = Replica::new();
    for entry in ["tea 1", "Teapot 8 PAYLOAD clay", "team 2", "tuna 9", "sea-salt 100", "Éclair 3", "🍵tea 1"]
    {
        replica.run(&format!("FT.SUGADD k {entry}"));
    }
    replica
}

fn completions(replica: &mut Replica, arguments: &str) -> String {
    let Value::Array(items) = replica.apply(&command(&format!("FT.SUGGET k {arguments}"))) else {
        panic!("{arguments} is refused")
    };
    let text = |item: &Value| String::from_utf8_lossy(item.as_bytes().unwrap_or(b"nil")).into_owned();
    items.iter().map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn completions_are_ranked_by_weight_length_and_edits() {
    let mut replica = menu();
    for (arguments, expected) in [
        ("TE", "Teapot team tea"),
        ("tea MAX 2 WITHSCORES WITHPAYLOADS", "tea 2147483648 nil Teapot 4 clay"),
        ("tea TRIM", "tea"),
        ("tea FUZZY", "tea sea-salt Teapot team 🍵tea"),
        ("tepot FUZZY", "Teapot"),
        ("teaapo FUZZY", "Teapot"),
        ("éC", "Éclair"),
        (" MAX 1", "sea-salt"),
        ("teapots", ""),
    ] {
        assert_eq!(completions(&mut replica, arguments), expected, "{arguments}");
    }
}

#[test]
fn an_increment_keeps_the_payload_and_bad_input_changes_nothing() {
    let mut replica = menu();
    assert_eq!(replica.run("FT.SUGADD k Teapot 2 INCR"), ":7");
    assert!(completions(&mut replica, "tea WITHSCORES WITHPAYLOADS").contains("Teapot 5 clay"));
    replica.run("FT.SUGADD k tuna inf");
    let before = contents(&replica.partition);
    for ignored in ["tea 0", " 1", &format!("{} 1", "x".repeat(256))] {
        assert_eq!(replica.run(&format!("FT.SUGADD k {ignored}")), ":7");
    }
    for refused in ["tea nan", "tea 1 PAYLOAD", "tea 1 NX", "t\0a 1", "tuna -inf INCR"] {
        assert!(replica.run(&format!("FT.SUGADD k {refused}")).starts_with("-ERR"), "{refused}");
    }
    for refused in ["t MAX 0", "t MAX", "t NX", &"t".repeat(100)] {
        assert!(replica.run(&format!("FT.SUGGET k {refused}")).starts_with('-'), "{refused}");
    }
    assert_eq!(replica.run("FT.SUGDEL k teapot"), ":0");
    assert_eq!(contents(&replica.partition), before);
}

/// Earlier releases have logged such commands, and refused them.
#[test]
fn only_a_command_with_the_version_5_mark_loads_a_dictionary() {
    let mut source = menu();
    let dump = source.apply(&command("DUMP k"));
    source.partition.begin_export(1);
    let page = source.partition.export_page(1, usize::MAX, &|_| true).unwrap();
    let restore = Command::from_parts(&[b"RESTORE", b"k", b"0", dump.as_bytes().unwrap()]).unwrap();
    for mut load in [restore, backup::entry(1, 0, Operation::Load(&page.bytes))] {
        let mut target = Replica::new();
        load.extend();
        assert!(target.reply(&load).starts_with("-ERR") && target.partition.is_empty());
        load.mark_version_5(Some(usize::MAX));
        assert_eq!(target.reply(&load), "+OK");
        assert_eq!(contents(&target.partition), contents(&source.partition));
    }
}
