use keypact_resp::Value;

use super::{Reader, Replay};
use crate::entry::restore::{Operation, entry};
use crate::{Command, Loader, Partition};

fn apply(partition: &mut Partition, command: &Command) -> Value {
    partition.apply(partition.applied_index() + 1, 1_000, 0, command)
}

fn run(partition: &mut Partition, text: &str) {
    let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
    let reply = apply(partition, &Command::from_parts(&parts).expect("a known command"));
    assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
}

fn reload(mut partition: Partition) -> Partition {
    let mut loader = Loader::new();
    partition.begin_snapshot();
    while let Some(chunk) = partition.next_chunk(4_096) {
        loader.chunk(chunk).expect("a valid chunk");
    }
    loader.finish().expect("a whole snapshot")
}

#[test]
fn an_export_is_restored_through_writes_repeats_and_snapshots() {
    let (mut source, mut target) = (Partition::new([1; 16]), Partition::new([2; 16]));
    for n in 0..300 {
        run(&mut source, &format!("SET k{n} v PX 5000"));
        run(&mut source, &format!("ZADD z {n} member{n}"));
    }
    let expected = source.state_hash();
    source.begin_export(7);
    for number in 0.. {
        let Some(page) = source.export_page(7, 999, &|_| true) else { break };
        run(&mut source, &format!("DEL k{number} z"));
        for _ in 0..2 {
            assert!(apply(&mut target, &entry(1, number, Operation::Load(&page.bytes))).is_ok());
        }
        target = reload(target);
    }
    assert_eq!((target.len(), target.state_hash()), (301, expected));
}

#[test]
fn gaps_old_attempts_and_existing_keys_are_refused() {
    let mut partition = Partition::new([1; 16]);
    assert!(apply(&mut partition, &entry(2, 0, Operation::Clear)).is_ok());
    run(&mut partition, "SET kept v");
    assert!(apply(&mut partition, &entry(2, 0, Operation::Clear)).is_ok(), "a repeat is ignored");
    let refused = [
        entry(1, 0, Operation::Clear),
        entry(2, 2, Operation::Clear),
        entry(2, 1, Operation::Load(&[0; 17])),
        entry(3, 0, Operation::Check),
    ];
    for command in refused {
        assert!(matches!(apply(&mut partition, &command), Value::Error(_)), "{command:?}");
    }
    assert_eq!(partition.len(), 1);
}

#[test]
fn a_replay_lets_nothing_expire_and_keeps_delivery_times() {
    let mut source = Partition::new([1; 16]);
    for text in ["RPUSH list a", "PEXPIREAT list 2000", "XADD x 1-1 f v", "PEXPIREAT x 2000", "SET other v"] {
        run(&mut source, text);
    }
    source.begin_export(7);
    let page = source.export_page(7, 1 << 20, &|_| true).expect("the export is open");
    let mut replay = Replay::new([2; 16]);
    Reader::default().visit(&page.bytes, &mut |_, record| replay.load(record)).expect("valid records");
    let changes = [
        "rpush list b",
        "persist list",
        "xgroup create x g 1-1 MKSTREAM ENTRIESREAD 1",
        "xclaim x g c 0 1-1 TIME 2500 RETRYCOUNT 3 FORCE JUSTID",
        "pexpireat x 9000",
    ];
    for text in changes {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        assert_eq!(replay.apply(&words, 3_000), Ok(()), "{text}");
    }
    assert!(replay.apply(&[b"sadd", b"list", b"member"], 3_000).is_err());
    replay.retain(&|key| key != b"other");
    let mut target = Partition::new([3; 16]);
    for (number, page) in (0..).zip(replay.into_pages()) {
        assert!(target.apply(number + 1, 4_000, 0, &entry(1, number, Operation::Load(&page))).is_ok());
    }
    let read = |words: &[&[u8]]| target.read(4_000, &Command::from_parts(words).expect("a known command"));
    assert_eq!((target.len(), read(&[b"LLEN", b"list"])), (2, Value::Integer(2)));
    let pending = vec![Value::bulk("1-1"), Value::bulk("c"), Value::Integer(1_500), Value::Integer(3)];
    assert_eq!(read(&[b"XPENDING", b"x", b"g", b"-", b"+", b"9"]), Value::Array(vec![Value::Array(pending)]));
}
