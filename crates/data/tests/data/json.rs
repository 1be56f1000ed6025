//! JSON documents, compared with `serde_json` and `serde_json_path`; their limits, their edits in feeds, and Redis's payloads.

use keypact_data::internal::feed;
use keypact_data::{Command, rdb};
use keypact_resp::Value;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value as Json, json};
use serde_json_path::JsonPath;

use crate::feed::{log, new_copy, repeat, with_feed};
use crate::replica::Replica;
use crate::workload::scale;

fn call(replica: &mut Replica, words: &[&str]) -> Value {
    replica.apply(
        &Command::from_parts(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>())
            .expect("the command is valid"),
    )
}

fn get(replica: &mut Replica, path: &str) -> Option<Json> {
    call(replica, &["JSON.GET", "k", path])
        .as_bytes()
        .map(|text| serde_json::from_slice(text).expect("the reply is JSON"))
}

fn holding(document: &Json) -> Replica {
    let mut replica = with_feed(1 << 20);
    assert_eq!(call(&mut replica, &["JSON.SET", "k", "$", &format!("{document:#}")]), Value::ok());
    replica
}

/// Few names and small numbers, so that paths find something.
fn documents() -> impl Strategy<Value = Json> {
    let scalars = prop_oneof![
        4 => (0..4).prop_map(Json::from),
        2 => select(vec![json!(null), json!(true), json!(1.5), json!("x"), json!(u64::MAX), json!(i64::MIN)]),
        1 => "(?s).{0,20}".prop_map(Json::from),
    ];
    let names = || select(vec!["a", "b", "c", "", "é\"\\]\n"]);
    let inner = scalars.prop_recursive(4, 48, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Json::from),
            prop::collection::vec((names(), inner), 0..5).prop_map(Json::from_iter),
        ]
    });
    [inner.clone(), inner].prop_map(|[a, b]| json!({"a": a, "b": b}))
}

fn paths() -> impl Strategy<Value = String> {
    let steps = ".a .b ['a','c'] .* [*] ..a ..* ..[0] [0] [-1] [-3] [0,2] [1:] [:-1] [::2] [-9:9] [?(@.a)] [?(!@.b)] [?(@>1)] \
        [?(@.a==1||@.b<2&&@.b!=0)] [?(@=='x')] [?(@==$.a)] [?(@<=1.5)] [?(@!=null)]";
    prop::collection::vec(select(steps.split(' ').collect::<Vec<_>>()), 1..4)
        .prop_map(|steps| format!("${}", steps.concat()))
}

fn merge(target: &mut Json, patch: &Json) {
    let Json::Object(members) = patch else { return *target = patch.clone() };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, value) in members {
        match value {
            Json::Null => drop(target.as_object_mut().expect("the model has the member").shift_remove(name)),
            _ => merge(&mut target[name], value),
        }
    }
}

fn remove_marked(value: &mut Json) {
    let stays = |child: &mut Json| {
        remove_marked(child);
        child != "(deleted)"
    };
    match value {
        Json::Array(elements) => elements.retain_mut(stays),
        Json::Object(members) => members.retain(|_, child| stays(child)),
        _ => {}
    }
}

/// What a command does to one match.
fn edit(name: &str, value: &mut Json) {
    match (name, value) {
        ("SET", value) => *value = json!([7]),
        ("DEL", value) => *value = json!("(deleted)"),
        ("ARRAPPEND", Json::Array(elements)) => elements.extend([json!(7), json!({})]),
        ("ARRINSERT", Json::Array(elements)) => elements.insert(0, json!(7)),
        ("ARRPOP", Json::Array(elements)) => drop(elements.pop()),
        ("ARRTRIM", Json::Array(elements)) => *elements = elements.iter().skip(1).take(2).cloned().collect(),
        ("CLEAR", Json::Array(elements)) => elements.clear(),
        ("CLEAR", Json::Object(members)) => members.clear(),
        ("CLEAR", value @ Json::Number(_)) => *value = json!(0),
        ("NUMMULTBY", value @ Json::Number(_)) => {
            *value = json!(value.as_f64().expect("the model has the value") * 0.0)
        }
        ("STRAPPEND", Json::String(text)) => text.push('\n'),
        ("TOGGLE", Json::Bool(truth)) => *truth ^= true,
        _ => {}
    }
}

/// Compares the order of members too, and also checks a copy that is built from the feed.
fn assert_holds(replica: &mut Replica, expected: Option<Json>) {
    let mut copy = new_copy();
    log(replica)
        .read(0, usize::MAX)
        .iter()
        .flat_map(|piece| feed::records(piece, 0))
        .for_each(|record| repeat(&mut copy, &record.changes));
    for holder in [replica, &mut copy] {
        assert_eq!(get(holder, ".").as_ref().map(Json::to_string), expected.as_ref().map(Json::to_string));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scale(250, 1_000)))]

    #[test]
    fn text_is_accepted_and_printed_as_by_serde_json(text in r#"(\[|\]|\{|\}|,|:| |"a"|"a":|"|\\|\\u(d83d|de00|0041)|-|0|1|\.|true|null){1,7}|\{("[ab]":[0-9],){0,5}"a":\{\}\}"#) {
        let mut replica = Replica::new();
        call(&mut replica, &["JSON.SET", "k", "$", &text]);
        let expected = text.parse::<Json>().map_or(Value::Null, |value| Value::bulk(value.to_string()));
        prop_assert_eq!(call(&mut replica, &["JSON.GET", "k"]), expected);
    }

    #[test]
    fn a_number_reads_back_exactly(number in any::<f64>()) {
        let text = holding(&json!(number)).run("JSON.GET k");
        prop_assert!(text.contains(['.', 'e']) && text.trim_matches('"').parse() == Ok(number), "{text}");
    }

    #[test]
    fn a_path_selects_what_rfc_9535_does(document in documents(), path in paths()) {
        let (mut replica, expected) = (holding(&document), JsonPath::parse(&path).unwrap().query(&document).all());
        prop_assert_eq!(get(&mut replica, &path), Some(json!(expected)));
        prop_assert_eq!(get(&mut replica, &path[1..]), expected.first().copied().cloned());
        let indented = call(&mut replica, &["JSON.GET", "k", "INDENT", "  ", "NEWLINE", "\n", "SPACE", " "]);
        prop_assert_eq!(indented, Value::bulk(format!("{document:#}")));
    }

    #[test]
    fn an_edit_changes_each_match_once(
        mut document in documents(),
        path in paths(),
        line in select(r#"SET [7] XX,DEL,ARRAPPEND 7 {},ARRINSERT 0 7,ARRPOP,ARRTRIM 1 2,CLEAR,NUMMULTBY 0.0,STRAPPEND "\n",TOGGLE"#.split(',').collect::<Vec<_>>()),
    ) {
        let (mut replica, words) = (holding(&document), line.split(' ').collect::<Vec<_>>());
        let reply = call(&mut replica, &[&[&format!("JSON.{}", words[0])[..], "k", &path], &words[1..]].concat());
        prop_assert!(!matches!(reply, Value::Error(_)), "{reply:?}");
        let pointers: std::collections::BTreeSet<_> = JsonPath::parse(&path).unwrap().query_located(&document).locations().map(|at| at.to_json_pointer()).collect();
        pointers.iter().rev().for_each(|pointer| edit(words[0], document.pointer_mut(pointer).unwrap()));
        remove_marked(&mut document);
        assert_holds(&mut replica, Some(document).filter(|document| *document != json!({})));
    }

    #[test]
    fn a_merge_follows_rfc_7396(mut document in documents(), patch in documents()) {
        let mut replica = holding(&document);
        prop_assert_eq!(call(&mut replica, &["JSON.MERGE", "k", "$", &patch.to_string()]), Value::ok());
        merge(&mut document, &patch);
        assert_holds(&mut replica, Some(document));
    }
}

#[test]
fn a_refused_write_changes_nothing() {
    let nested = |levels: usize| "[".repeat(levels) + &"]".repeat(levels);
    let document = json!({"numbers": [1, i64::MAX], "many": vec![0; 100_000], "deep": nested(100).parse::<Json>().unwrap()});
    let mut replica = holding(&document);
    for (line, error) in [
        (format!("JSON.SET k $ {}", "[".repeat(1 << 19)), "128 levels"),
        (format!("JSON.SET k $.new {}", nested(128)), "128 levels"),
        (format!("JSON.ARRAPPEND k $.deep..* {}", nested(50)), "128 levels"),
        (format!("JSON.SET k $.many[*] {}", nested(100)), "64 MiB"),
        (format!("JSON.DEL k $[?{}@]", "(".repeat(9_000)), "128 levels"),
        (format!("JSON.DEL k ${}", ".a".repeat(40_000)), "64 KiB"),
        ("JSON.DEL k $.many[?(@==$.many[-1])]".to_owned(), "too many values"),
        ("JSON.NUMINCRBY k $.numbers[*] 1".to_owned(), "overflow"),
        ("JSON.MSET k $.numbers 1 other $.a 2".to_owned(), "at the root"),
        ("JSON.SET k $.numbers[2] 1".to_owned(), "out of range"),
        ("JSON.SET k $ 1e999".to_owned(), "out of range"),
        ("JSON.RESP k".to_owned(), "28 levels"),
    ] {
        let reply = replica.run(&line);
        assert!(reply.contains(error), "{line:.40}: {reply:.100}");
    }
    assert_holds(&mut replica, Some(document));
    assert_eq!(replica.run(&format!("JSON.SET k $ {}", nested(128))), "+OK");
}

#[test]
fn a_feed_has_the_edit_and_not_the_document() {
    let mut replica = holding(&json!({"text": "x".repeat(10_000), "counts": [1, 2]}));
    replica.run("JSON.NUMINCRBY k $..counts[-1] 5");
    let last =
        log(&replica).read(0, usize::MAX).iter().flat_map(|piece| feed::records(piece, 0)).last().unwrap();
    let changes: Vec<_> = feed::changes(&last.changes)
        .map(|change| (change.operation.name(), change.values().collect::<Vec<_>>()))
        .collect();
    assert_eq!(changes, [("json.set", vec![&br#"$["counts"][1]"#[..], b"7"])]);
}

/// The payloads follow the layout in Redis's source: its module id with a version, and one string.
#[test]
fn payloads_of_redis_are_restored_from_cluster_version_4_on() {
    let cbor = b"\xa2\x61a\x84\x20\xf5\xf6\xf9\x3e\x00\x61b\x83\xd8\x4d\x42\xfe\xff\xd8\x55\x44\x9a\x99\x99\x3e\xd8\x54\x42\xcd\x34";
    let text = br#"{"a":[-1,true,null,1.5],"b":[[-2],[0.3],[0.3]]}"#;
    for (version, field) in [(3, &text[..]), (4, cbor)] {
        let mut payload = [
            b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c",
            &[version, 5, field.len() as u8][..],
            field,
            &[0, 10, 0],
        ]
        .concat();
        payload.extend(rdb::crc64_update(0, &payload).to_le_bytes());
        let (mut replica, mut restore) =
            (Replica::new(), Command::from_parts(&[b"RESTORE", b"k", b"0", &payload]).unwrap());
        restore.revise();
        assert_eq!((restore.required_version(), replica.apply(&restore)), (4, Value::ok()));
        assert_eq!(call(&mut replica, &["JSON.GET", "k"]).as_bytes(), Some(&text[..]));
        assert!(version == 4 || call(&mut replica, &["DUMP", "k"]).as_bytes() == Some(&payload));
    }
}
