//! A small request takes neither much memory nor much time, and one without the version 5 mark runs as it did when it was logged.

use bytes::BytesMut;
use keypact_data::internal::feed::{self, Setting};
use keypact_data::{Command, Partition, entry, once};
use keypact_resp::Value;

use crate::replica::{Replica, START_MS, command};

const HEADROOM_BYTES: usize = 2 << 20;
const MEMORY: &str = "more memory than the node can spare";
const TIME: &str = "would take too long";

fn marked(line: &str) -> Command {
    let mut command = command(line);
    command.revise();
    command.mark_version_5(Some(HEADROOM_BYTES));
    command
}

fn list(item: &str, count: usize, separator: &str) -> String {
    vec![item; count].join(separator)
}

fn numbers(count: usize) -> String {
    (0..count).map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

fn replica() -> Replica {
    let mut replica = Replica { partition: Partition::new([7; 16]), now_ms: START_MS };
    let text = "x".repeat(100_000);
    for line in [
        format!("SET text {text}"),
        "SETRANGE large 4000000 x".to_owned(),
        format!("HSET hash f {text} {text} v"),
        format!("XADD stream 1 f {text}"),
        "XGROUP CREATE stream g 0".to_owned(),
        "XREADGROUP GROUP g c STREAMS stream >".to_owned(),
        "XGROUP CREATE stream unread 0".to_owned(),
        format!("RPUSH list {text}"),
        format!("SADD set {}", numbers(2_000)),
        format!(r#"JSON.SET prose $ ["{text}"]"#),
        format!("JSON.SET records $ [{}]", list(r#"{"a":[],"s":""}"#, 1_000, ",")),
    ] {
        assert!(!replica.run(&line).starts_with('-'), "{line:.40}");
    }
    replica
}

fn is_refusal(reply: &Value, reason: &str) -> bool {
    matches!(reply, Value::Error(error) if error.message.contains(reason))
}

fn assert_refused(replica: &mut Replica, line: &str, reason: &str) {
    assert!(command(line).is_changed_in_version_5(), "{line:.60}");
    let before = replica.partition.state_hash();
    let reply = replica.reply(&marked(line));
    assert!(reply.contains(reason), "{line:.60}: {reply:.100}");
    assert_eq!(replica.partition.state_hash(), before, "{line:.60}");
    if !command(line).spec().is_write() {
        assert!(is_refusal(&replica.partition.read(START_MS, &marked(line)), reason), "{line:.60}");
    }
}

fn errors(replica: &mut Replica, lines: impl IntoIterator<Item = String>) -> Vec<bool> {
    let commands: Vec<_> = lines.into_iter().map(|line| marked(&line)).collect();
    let Value::Array(replies) = replica.apply(&entry::batch(None, &commands)) else { panic!("no array") };
    replies.iter().map(|reply| matches!(reply, Value::Error(_))).collect()
}

#[test]
fn a_command_that_outgrows_its_headroom_is_refused_only_with_the_mark() {
    let value = format!(r#""{}""#, "x".repeat(1_000));
    for line in [
        format!("JSON.SET records $[*] {value}"),
        format!("JSON.MSET new $ [{}] new $[*] {value}", list("0", 1_000, ",")),
        format!(r#"JSON.MERGE records $[*] {{"b":{value}}}"#),
        format!("JSON.STRAPPEND records $..s {value}"),
        format!("JSON.ARRAPPEND records $..a {value}"),
        format!("JSON.GET missing $[?({})]", list(r#"@=~"a{1900}""#, 20, "||")),
        format!(r#"JSON.GET records $[0][?(@=~"{}")]"#, r"\w".repeat(200)),
        format!("JSON.GET prose $[{}]", list("0", 20, ",")),
        format!("JSON.GET records INDENT {value} $"),
        format!("JSON.DEL records $[*][{}]", list(r#""a""#, 40, ",")),
        format!("JSON.MGET {} $", list("prose", 20, " ")),
        format!("MGET {}", list("text", 20, " ")),
        format!("HMGET hash {}", list("f", 20, " ")),
        format!("XREAD STREAMS {} {}", list("stream", 40, " "), list("0", 40, " ")),
        format!("HGETEX hash EX 9 FIELDS 20 {}", list("f", 20, " ")),
        format!("XCLAIM stream g other 0 {}", list("1", 40, " ")),
        format!("XREADGROUP GROUP unread c STREAMS {} > {}", list("stream", 40, " "), list("0", 39, " ")),
        format!("SORT set {} STORE new", list("GET #", 20, " ")),
        format!("BF.INSERT new CAPACITY 100000000 ITEMS {}", numbers(10_000)),
        "SRANDMEMBER set -20000".to_owned(),
        "SETRANGE new 4000000 x".to_owned(),
        "SETBIT new 32000000 1".to_owned(),
        "BITFIELD new SET u8 0 1 SET u8 #4000000 1".to_owned(),
        "BITOP NOT new large".to_owned(),
    ] {
        let mut replica = replica();
        assert_refused(&mut replica, &line, MEMORY);
        assert!(!matches!(replica.apply(&command(&line)), Value::Error(_)), "{line:.60}");
    }
}

#[test]
fn a_command_that_would_take_seconds_is_refused() {
    let mut replica = replica();
    for line in [
        r#"JSON.DEL prose $[?(@=~".{1,500}draft")]"#.to_owned(),
        format!(r#"JSON.SET prose $[?(@=~"{}y")] 1"#, "x".repeat(1_000)),
        format!("JSON.CLEAR prose $[{}]", list("0", 1_000, ",")),
        format!("SUNIONSTORE new {}", list("set", 5_000, " ")),
        format!("ZINTERSTORE new 5000 {}", list("set", 5_000, " ")),
        format!("BITOP OR new {}", list("large", 1_000, " ")),
        format!("SORT set BY *{} STORE new", "x".repeat(200_000)),
        format!("HSCAN hash 0 MATCH *{}y", "x".repeat(50_000)),
    ] {
        assert_refused(&mut replica, &line, TIME);
    }
}

#[test]
fn work_in_proportion_to_the_arguments_and_the_data_needs_no_headroom() {
    let mut replica = replica();
    let value = format!(r#""{}""#, "x".repeat(3_000_000));
    let lines = [
        format!("JSON.SET a $ [{value}]"),
        format!("JSON.MSET b $ [0] b $[*] {value}"),
        "JSON.ARRAPPEND a $ 1".to_owned(),
        "JSON.MGET a b $".to_owned(),
        "JSON.ARRPOP b".to_owned(),
        "MGET text large".to_owned(),
        "SETRANGE large 4000001 x".to_owned(),
        r#"JSON.GET prose $[?(@=~"(?i)first|second|[a-z]+@example")]"#.to_owned(),
    ];
    let edits = vec!["JSON.SET records $[5].s 1".to_owned(); 1_000];
    assert_eq!(errors(&mut replica, lines.into_iter().chain(edits)).iter().position(|failed| *failed), None);
}

#[test]
fn the_commands_of_a_transaction_share_the_limits() {
    for line in [
        "COPY text new#",
        "SETRANGE new# 100000 x",
        "GET text",
        "GETEX text EX 9",
        "SET text 1 NX GET",
        "RPOPLPUSH list list",
        "XAUTOCLAIM stream g c 0 0",
        r#"JSON.DEL prose $[?(@=~"^y{50}")]"#,
    ] {
        let failed = errors(&mut replica(), (0..40).map(|number| line.replace('#', &number.to_string())));
        assert!(!failed[3] && failed[39] && failed.is_sorted(), "{line}: {failed:?}");
    }
    let temporary = ["COPY text new", "DEL new"].repeat(40).into_iter().map(str::to_owned);
    assert_eq!(errors(&mut replica(), temporary), [false; 80]);
}

#[test]
fn a_write_that_is_refused_alone_is_refused_after_a_read_of_other_values() {
    let sort = format!("SORT set {} STORE new", list("GET #", 20, " "));
    assert_eq!(errors(&mut replica(), ["GETRANGE large 0 9999".to_owned(), sort]), [false, true]);
}

#[test]
fn a_transaction_can_read_a_value_that_it_has_enlarged() {
    let lines = [format!("GETSET text {}", "x".repeat(3_000_000)), "GET text".to_owned()];
    assert_eq!(errors(&mut replica(), lines), [false; 2]);
}

#[test]
fn a_feed_that_is_turned_on_after_an_evaluation_refuses_none_of_its_writes() {
    let mut replica = replica();
    replica.partition.begin_evaluation(START_MS, 0);
    assert!(replica.partition.evaluate(&marked(&format!("RENAME hash {}", "k".repeat(400_000)))).is_ok());
    let effects = replica.partition.end_evaluation().unwrap();
    replica.apply(&feed::configure(Setting { version: 1, limit_bytes: 1 << 20 }));
    assert!(replica.apply(&effects).is_ok());
    assert_eq!(replica.apply(&command("EXISTS hash")), Value::Integer(0));
}

#[test]
fn a_feed_limits_repeated_copies() {
    let with_feed = || {
        let mut replica = replica();
        replica.apply(&feed::configure(Setting { version: 1, limit_bytes: 1 << 20 }));
        replica
    };
    let wildcard = format!(r#"JSON.SET records $[*] "{}""#, "x".repeat(100));
    for line in ["COPY text new REPLACE", "SUNIONSTORE new set", "SORT list ALPHA STORE new", &wildcard] {
        let failed = errors(&mut with_feed(), vec![line.to_owned(); 100]);
        assert!(!failed[3] && failed[99], "{line:.30}: {failed:?}");
    }
    let swap = ["RENAME large spare", "RENAME text large", "RENAME spare text"].map(str::to_owned);
    assert_eq!(errors(&mut with_feed(), swap), [false; 3]);

    let key = "k".repeat(400_000);
    assert_refused(&mut with_feed(), &format!("RENAME hash {key}"), MEMORY);
    assert_refused(&mut with_feed(), &format!("BITFIELD {key} SET u8 0 1 SET u8 800 1"), MEMORY);
}

#[test]
fn the_mark_is_encoded_in_the_count_and_needs_version_5() {
    let mut bytes = BytesMut::new();
    marked("MGET k").encode(&mut bytes);
    assert_eq!(&bytes[2..], b"\x01\0\0\x10\x01\0\0\0k");
    assert_eq!(Command::first_key(&bytes), Some(&b"k"[..]));
    let decoded = Command::decode(bytes.freeze()).unwrap();
    assert_eq!(entry::batch(None, &[decoded]).required_version(), 5);
    assert!(once::inner(&marked("ONCE token SETBIT k 1 1")).unwrap().is_version_5());
    assert!(!once::inner(&marked("ONCE token SET k 1")).unwrap().is_version_5());
}
