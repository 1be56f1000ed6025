use super::*;
use crate::entry::once;
use crate::{Loader, Partition};

fn parse(line: &str) -> Command {
    Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).expect("a valid command")
}

/// A command of stream 7, whose first unanswered position is 1. It carries `reads`, which directly precede it.
fn at(position: u64, line: &str, reads: &[&str]) -> Command {
    let mut carried = CarriedReads::default();
    for (read, distance) in reads.iter().zip((1..=reads.len() as u64).rev()) {
        carried.push(distance, &parse(read), usize::MAX);
    }
    parse(line).in_sequence(Sequence::new(7, position, 1, 30_000, true), carried)
}

/// Executes the command as a replica would, which only has its bytes.
fn run(partition: &mut Partition, command: &Command) -> Value {
    let command = Command::decode(command.to_bytes()).expect("it was just encoded");
    match command.spec().is_write() {
        true => partition.apply(partition.applied_index() + 1, 1, 5, &command),
        false => partition.read(1, &command),
    }
}

fn reloaded(partition: &mut Partition) -> Partition {
    let mut loader = Loader::new();
    partition.begin_snapshot();
    while let Some(chunk) = partition.next_chunk(100) {
        loader.chunk(chunk).expect("a whole chunk");
    }
    loader.finish().expect("a whole snapshot")
}

#[test]
fn a_resent_pipeline_gets_its_first_replies_and_continues() {
    let pipeline =
        [at(1, "INCR n", &[]), at(2, "GET n", &[]), at(3, "INCR n", &["GET n"]), at(4, "INCR n", &[])];
    let expected = [Value::Integer(1), Value::bulk("1"), Value::Integer(2), Value::Integer(3)];
    for applied in 0..=pipeline.len() {
        let mut partition = Partition::new([0; 16]);
        pipeline[..applied].iter().for_each(|command| drop(run(&mut partition, command)));
        assert_eq!(pipeline.each_ref().map(|command| run(&mut partition, command)), expected);
        assert_eq!(run(&mut partition, &parse("GET n")), Value::bulk("3"));
        partition.assert_invariants();
    }
}

#[test]
fn a_snapshot_has_the_replies_of_writes_and_refuses_the_reads() {
    let mut partition = Partition::new([0; 16]);
    run(&mut partition, &at(2, "INCR n", &["GET n"]));
    assert_eq!(run(&mut partition, &at(1, "GET n", &[])), Value::Null);
    let mut partition = reloaded(&mut partition);
    assert_eq!(run(&mut partition, &at(1, "GET n", &[])), READ_LOST.into());
    assert_eq!(run(&mut partition, &at(2, "INCR n", &[])), Value::Integer(1));
    partition.assert_invariants();
}

#[test]
fn a_write_is_never_applied_after_a_later_one_or_after_its_look_up() {
    let mut partition = Partition::new([0; 16]);
    let [first, second, third] = [1, 2, 3].map(|position| at(position, "INCR n", &[]));
    run(&mut partition, &second);
    assert!(is_overtaken(&run(&mut partition, &first)));
    let looked_up =
        [&first, &second, &third].map(|write| run(&mut partition, &look_up(write, Obstacle::Moved)));
    assert_eq!(looked_up, [WRONG_PARTITION.into(), Value::Integer(1), WRONG_PARTITION.into()]);
    assert_eq!(run(&mut partition, &third), WRONG_PARTITION.into());
    assert_eq!(run(&mut partition, &parse("GET n")), Value::bulk("1"));
}

#[test]
fn answered_replies_are_released_and_idle_streams_expire() {
    let mut partition = Partition::new([0; 16]);
    let write = |stream, position| {
        parse("INCR n")
            .in_sequence(Sequence::new(stream, position, position, 900, false), CarriedReads::default())
    };
    run(&mut partition, &write(1, 1));
    let (through, retention_ms) = partition.kept_replies().expect("a reply is kept");
    (1..1_000).for_each(|position| drop(run(&mut partition, &write(2, position))));
    let section_bytes = partition.store.sequences.encode().expect("there are two streams").len();
    assert!(retention_ms == 1_000 && section_bytes < 120, "{section_bytes}");
    run(&mut partition, &once::expire_replies(through));
    assert_eq!(partition.store.sequences.len(), 1);
    assert_eq!(run(&mut partition, &write(2, 999)), Value::Integer(1_000));
}

#[test]
fn carried_reads_change_no_statistic_and_no_random_choice() {
    let [plain, carrying] = [&[][..], &["SRANDMEMBER s", "GET missing"]].map(|reads| {
        let mut partition = Partition::new([0; 16]);
        run(&mut partition, &parse("SADD s a b c d e f g h i j k l m n o p"));
        let popped = run(&mut partition, &at(3, "SPOP s 5", reads));
        (popped, partition.store.local.hits.get(), partition.store.local.misses.get())
    });
    assert_eq!(plain, carrying);
}

#[test]
fn a_long_read_is_not_executed_for_a_write() {
    let mut partition = Partition::new([0; 16]);
    let members: Vec<String> = (0..50_000).map(|number| number.to_string()).collect();
    run(&mut partition, &parse(&format!("SADD s {}", members.join(" "))));
    run(&mut partition, &at(3, "DEL s", &["SMEMBERS s", "SCARD s"]));
    assert_eq!(run(&mut partition, &at(1, "SMEMBERS s", &[])), READ_LOST.into());
    assert_eq!(run(&mut partition, &at(2, "SCARD s", &[])), Value::Integer(50_000));
}

#[test]
fn the_trailer_keeps_its_bytes_and_needs_version_4() {
    let command = at(2, "DEL k", &["GET k"]);
    let trailer =
        [&[1, 0, 0, 0, 11, 0, 0, 0][..], &parse("GET k").to_bytes(), &[7, 0, 0, 0, 0, 0, 0, 0, 2]].concat();
    let (bytes, plain) = (command.to_bytes(), parse("DEL k").to_bytes());
    assert_eq!(bytes[..2], (command.id().0 | 1 << 12).to_le_bytes());
    assert_eq!(bytes[2..], [&plain[2..], &trailer, &[0; 7], &[1, 0, 0, 128, 30, 0]].concat());
    assert_eq!((command.required_version(), Command::first_key(&bytes)), (4, Some(&b"k"[..])));
    assert!(Command::decode(bytes.slice(..plain.len() + Sequence::BYTES - 1)).is_err());
}
