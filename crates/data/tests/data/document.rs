//! `docs/reference/commands.md` lists what the table has. UPDATE=1 rewrites its tables.
#![allow(
    clippy::disallowed_methods,
    reason = "a test reads and writes the document; the crate itself has no files"
)]

use std::fmt::Write;
use std::path::Path;

use keypact_data::{Family, Flags, Spec, Support, convergent, table};

const START: &str = "<!-- table -->\n";
const END: &str = "<!-- end -->\n";

const FAMILIES: [(Family, &str); 20] = [
    (Family::String, "Strings"),
    (Family::Generic, "Keys"),
    (Family::Hash, "Hashes"),
    (Family::List, "Lists"),
    (Family::Set, "Sets"),
    (Family::SortedSet, "Sorted sets"),
    (Family::Stream, "Streams"),
    (Family::Bitmap, "Bitmaps"),
    (Family::HyperLogLog, "HyperLogLog"),
    (Family::Geo, "Geo"),
    (Family::Bloom, "Bloom filters"),
    (Family::Json, "JSON"),
    (Family::Search, "Search"),
    (Family::Suggestion, "Suggestions"),
    (Family::Transactions, "Transactions"),
    (Family::Scripting, "Scripting"),
    (Family::PubSub, "Publish/subscribe"),
    (Family::Connection, "Connection"),
    (Family::Server, "Server"),
    (Family::Cluster, "Cluster"),
];

/// All rows except containers that do nothing without a subcommand.
fn rows() -> impl Iterator<Item = &'static Spec> {
    table::TABLE.iter().filter(|row| !row.flags.contains(Flags::CONTAINER) || row.takes(1))
}

/// A support cell. Its explanation becomes a numbered note under the table.
fn cell(support: Support, notes: &mut Vec<&'static str>) -> String {
    let (word, note) = match support {
        Support::Different(note) => ("different", note),
        Support::Unsupported(note) => ("unsupported", note),
        _ => return "same".to_owned(),
    };
    if !notes.contains(&note) {
        notes.push(note);
    }
    format!("{word} ({})", notes.iter().take_while(|other| **other != note).count() + 1)
}

fn tables() -> String {
    let mut text = String::new();
    for (family, title) in FAMILIES {
        let (mut notes, head) =
            (Vec::new(), "| command | arguments | time | raft, chain, leader-follower | gossip |");
        writeln!(text, "\n## {title}\n\n{head}\n|---|---|---|---|---|").expect("a string");
        for row in rows().filter(|row| row.family() == family) {
            let name = row.name.to_ascii_uppercase().replace('|', " ");
            let syntax = match row.syntax {
                "" => String::new(),
                syntax => format!("`{}`", syntax.replace('|', "\\|")),
            };
            let [logged, gossip] =
                [row.support(), convergent::support(row)].map(|support| cell(support, &mut notes));
            writeln!(text, "| `{name}` | {syntax} | {} | {logged} | {gossip} |", row.complexity)
                .expect("a string");
        }
        for (note, number) in notes.iter().zip(1..) {
            writeln!(text, "{}{number}. {note}", if number == 1 { "\n" } else { "" }).expect("a string");
        }
    }
    text.push('\n');
    text
}

#[test]
fn the_document_has_every_command() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/commands.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (head, rest) = text.split_once(START).unwrap();
    let (written, tail) = rest.split_once(END).unwrap();
    let expected = tables();
    assert!(expected.matches("\n| `").count() == rows().count(), "every row is in one of the tables");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, format!("{head}{START}{expected}{END}{tail}")).unwrap();
    } else {
        assert_eq!(written, expected, "run again with UPDATE=1");
    }
}
