//! JSON commands follow Redis 8.8 if they have the version 5 mark, and otherwise run as they did when they were logged.

use keypact_data::internal::feed;
use keypact_data::{Command, rdb};
use keypact_resp::Value;
use proptest::prelude::*;
use regex_automata::nfa::thompson::pikevm::PikeVM;
use serde_json::json;

use crate::feed::{log, with_feed};
use crate::replica::{Replica, command};

fn call(replica: &mut Replica, mut command: Command, is_marked: bool) -> String {
    command.mark_version_5(is_marked.then_some(64 << 20));
    show(&replica.apply(&command))
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(show).collect::<Vec<_>>().join(";"),
        Value::Integer(number) => number.to_string(),
        Value::Error(_) => "error".to_owned(),
        Value::Null => "nil".to_owned(),
        _ => String::from_utf8_lossy(reply.as_bytes().or(reply.as_status()).expect("a string")).into_owned(),
    }
}

/// The reply, and for a write also the next document, which the feed must give too.
fn outcome(document: &str, line: &str, is_marked: bool) -> String {
    let mut replica = with_feed(1 << 20);
    assert_eq!(replica.run(&format!("JSON.SET k $ {document}")), "+OK");
    let reply = call(&mut replica, command(line), is_marked);
    let mut copy = Replica::new();
    for record in log(&replica).read(0, usize::MAX).iter().flat_map(|piece| feed::records(piece, 0)) {
        for change in feed::changes(&record.changes).filter(|it| it.operation.name().starts_with("json.")) {
            let words: Vec<&[u8]> =
                [change.operation.name().as_bytes(), b"k"].into_iter().chain(change.values()).collect();
            call(&mut copy, Command::from_parts(&words).expect("a command"), is_marked);
        }
    }
    assert_eq!(copy.run("JSON.GET k"), replica.run("JSON.GET k"), "{line}");
    match command(line).spec().is_write() {
        true => format!("{reply} {}", call(&mut replica, command("JSON.GET k"), is_marked)),
        false => reply,
    }
}

#[test]
fn the_mark_selects_the_rules() {
    for row in include_str!("json_rules.txt").lines().filter(|row| !row.starts_with('#')) {
        let [document, line, before, now] = row.split(" | ").collect::<Vec<_>>()[..] else { panic!("{row}") };
        let found = [false, true].map(|is_marked| outcome(document, &format!("JSON.{line}"), is_marked));
        assert_eq!(found, [before, now], "{row}");
    }
}

#[test]
fn packed_floats_are_restored_as_redis_prints_them() {
    let cbor = b"\x82\xd8\x54\x46\x00\x78\xcd\x34\xb1\x5c\xda\0\x01\0\0\x42\x80\x47";
    let header = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05";
    let mut payload = [header, &[cbor.len() as u8][..], cbor, &[0, 10, 0]].concat();
    payload.extend(rdb::crc64_update(0, &payload).to_le_bytes());
    for (is_marked, expected) in
        [(false, "[[32770.0,0.3,300.2],[65500.0]]"), (true, "[[32768.0,0.3,300.3],[65536.0]]")]
    {
        let mut replica = Replica::new();
        let restore = Command::from_parts(&[b"RESTORE", b"k", b"0", &payload]).unwrap();
        assert_eq!(call(&mut replica, restore, is_marked), "OK");
        assert_eq!(call(&mut replica, command("JSON.GET k"), true), expected);
    }
}

#[test]
fn costly_expressions_are_refused_before_they_are_compiled() {
    let unsorted: String = ('\u{4e00}'..'\u{d000}').rev().step_by(2).collect();
    for (pattern, reason) in [
        (r"(?i)[\s\S]".repeat(100), "too long"),
        (r"(?i:\p{Any})".repeat(100), "too long"),
        (format!("[{unsorted}]"), "too long"),
        (r"\w".repeat(10_000), "more memory"),
        ("((a{999}){999}){999}".to_owned(), "too large"),
    ] {
        let mut get = command(&format!(r#"JSON.GET k $[?(@=~"{pattern}")]"#));
        get.mark_version_5(Some(64 << 20));
        assert!(Replica::new().reply(&get).contains(reason), "{pattern:.30}");
    }
}

fn patterns() -> impl Strategy<Value = String> {
    let atoms = r"a é Я . \d \s [a-é] [^a] \p{Cyrillic} ^ $ \b (?m:^) (?-u:\w) () [a&&b]";
    let atoms = prop::sample::select(atoms.split(' ').map(str::to_owned).collect::<Vec<_>>());
    atoms.prop_recursive(4, 12, 2, |inner| {
        let forms =
            vec!["XY", "XY", "(X|Y)", "(X)*", "(?:X)+Y", "(X)?Y", "(X){2,3}", "(X){2,}", "(?i:X)", "^X$"];
        (prop::sample::select(forms), inner.clone(), inner)
            .prop_map(|(form, x, y)| form.replace('X', &x).replace('Y', &y))
    })
}

proptest! {
    #[test]
    fn an_expression_matches_as_in_the_library_that_redis_uses(
        pattern in patterns(),
        texts in prop::collection::vec("[aaAéÉяЯ٣\n-]{0,5}", 20),
    ) {
        let reference = PikeVM::new(&pattern).unwrap();
        let mut cache = reference.create_cache();
        let expected: Vec<_> = texts.iter().filter(|text| reference.is_match(&mut cache, text.as_str())).collect();
        let found = outcome(&json!(texts).to_string(), &format!(r#"JSON.GET k $[?(@=~"{pattern}")]"#), true);
        prop_assert_eq!(found, json!(expected).to_string());
    }
}
