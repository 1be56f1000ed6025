use keypact_resp::Value;

use super::{Operation, entry};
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
