//! The formats of Raft, chain and leader-follower partitions.

use bytes::Bytes;
use keypact_data::backup::{self, Operation};
use keypact_data::internal::feed;
use keypact_data::relocation::{self, Format, Selector};
use keypact_data::{Command, Partition};
use keypact_resp::Value;

use super::cases::{self, Case, DEADLINE_MS, revised};
use super::file::GoldenFile;
use super::{STEP_BYTES, assert_value};
use crate::feed::{AMPLE_BYTES, contents, log, new_copy, repeat, with_feed};
use crate::replica::{Replica, command, restore};

const ID: u64 = 1;

pub(super) fn run<'a>(replica: &mut Replica, commands: impl IntoIterator<Item = &'a Command>) {
    for command in commands {
        let reply = replica.apply(command);
        assert!(!matches!(reply, Value::Error(_)), "{:?}: {reply:?}", command.spec());
    }
}

pub(super) fn holding(case: &Case) -> Replica {
    let mut replica = Replica::new();
    run(&mut replica, case.commands());
    replica
}

pub(super) fn backup_of(partition: &mut Partition) -> Vec<u8> {
    partition.begin_export(ID);
    core::iter::from_fn(|| partition.export_page(ID, STEP_BYTES, &|_| true))
        .flat_map(|page| page.bytes)
        .collect()
}

pub(super) fn load_entry(bytes: &[u8]) -> Command {
    let mut entry = backup::entry(1, 0, Operation::Load(bytes));
    entry.extend();
    entry.mark_version_5(backup::needs_upgrade(bytes, 4).map(|_| usize::MAX));
    entry
}

pub(super) fn from_backup(bytes: &[u8]) -> Partition {
    let mut target = Replica::new();
    run(&mut target, [&load_entry(bytes)]);
    target.partition
}

/// The stream that copies the new value, and the one that follows its edits.
pub(super) fn relocation_of(case: &Case, format: Format) -> [Vec<u8>; 2] {
    let mut source = Replica::new();
    run(&mut source, &case.creation);
    source.partition.walker().begin_copy(ID, Selector::All, format);
    [&[][..], &case.edits].map(|commands| {
        run(&mut source, commands);
        let mut stream = Vec::new();
        let emit = &mut |_: &[u8], bytes: &[u8]| stream.extend_from_slice(bytes);
        while !source.partition.walker().copy_step(ID, STEP_BYTES, emit).expect("a copy").is_drained {}
        stream
    })
}

/// The commands that give these streams to a target.
pub(super) fn imports(streams: &[Vec<u8>; 2]) -> [Command; 3] {
    [
        relocation::open(1, None, &[]),
        relocation::import(ID, 0, &[]),
        relocation::import(ID, 1, &streams.concat()),
    ]
}

pub(super) fn from_relocation(streams: &[Vec<u8>; 2]) -> Partition {
    let mut target = Replica::new();
    run(&mut target, imports(streams).iter().chain([&relocation::activate(None)]));
    target.partition
}

fn feed_of(replica: &Replica) -> Bytes {
    log(replica).read(0, usize::MAX).concat().into()
}

/// A feed with the changes that leave no value behind.
fn feed_of_removals() -> Bytes {
    let mut replica = with_feed(AMPLE_BYTES);
    let lines =
        ["SET k v PX 5", "PERSIST k", "DEL k", "SET k v PX 5", "HSETEX h PX 5 FIELDS 1 f v", "SET s v"];
    run(&mut replica, &lines.map(revised));
    replica.now_ms += 10;
    run(&mut replica, &["DEL absent", "FLUSHDB"].map(revised));
    feed_of(&replica)
}

/// The feed of each case, and that of the removals.
pub(super) fn all_feeds() -> impl Iterator<Item = Bytes> {
    cases::all().into_iter().map(|case| feed_for(&case)).chain([feed_of_removals()])
}

fn feed_for(case: &Case) -> Bytes {
    let mut replica = with_feed(AMPLE_BYTES);
    run(&mut replica, case.commands());
    feed_of(&replica)
}

fn from_changes(changes: impl IntoIterator<Item = Bytes>) -> Partition {
    let mut copy = new_copy();
    changes.into_iter().for_each(|changes| repeat(&mut copy, &changes));
    copy.partition
}

fn scan_of(partition: &mut Partition) -> Bytes {
    partition.walker().begin_feed_scan(ID);
    core::iter::from_fn(|| partition.walker().feed_scan_page(ID, 1_000, &|_| true))
        .flat_map(|page| page.changes)
        .collect()
}

fn from_dump(payload: &[u8], case: &Case) -> Partition {
    let deadline = if case.has_deadline { DEADLINE_MS } else { 0 }.to_string();
    let mut restore =
        Command::from_parts(&[b"RESTORE", b"k", deadline.as_bytes(), payload, b"ABSTTL"]).expect("a command");
    restore.revise();
    let is_new = case.commands().any(|command| command.required_version() >= 5);
    restore.mark_version_5(is_new.then_some(usize::MAX));
    let mut target = Replica::new();
    run(&mut target, [&restore]);
    target.partition
}

fn add_case(file: &mut GoldenFile, case: &Case) {
    let mut source = holding(case);
    let snapshot = source.snapshot();
    let Replica { mut partition, now_ms } = source;
    let read = |command: Command| partition.read(now_ms, &command);
    assert_eq!(read(revised("OBJECT ENCODING k")), Value::bulk(case.encoding), "{}", case.name);
    let deadline = if case.has_deadline { DEADLINE_MS } else { -1 };
    assert_eq!(read(revised("PEXPIRETIME k")), Value::Integer(deadline), "{}", case.name);
    let dumps =
        [revised("DUMP k"), command("DUMP k")].map(|dump| read(dump).as_bytes().expect("a payload").to_vec());
    let (value, hash) = (contents(&partition), partition.state_hash());
    file.begin_section(&case.name);
    file.add_text("value", &value.iter().cloned().collect::<Vec<_>>().join("; "));

    // These formats also keep what no command shows.
    let (backup, streams) = (backup_of(&mut partition), relocation_of(case, Format::Logged));
    file.add_bytes("snapshot", &snapshot.concat());
    file.add_bytes("backup", &backup);
    file.add_bytes("relocation", &streams[0]);
    file.add_bytes("relocation of the edits", &streams[1]);
    let copies = [
        ("snapshot", restore(&snapshot)),
        ("backup", from_backup(&backup)),
        ("relocation", from_relocation(&streams)),
    ];
    for (format, copy) in copies {
        assert_value(&copy, &value, case, format);
        assert_eq!(copy.state_hash(), hash, "the {format} of {}", case.name);
    }

    file.add_bytes("dump", &dumps[0]);
    assert_value(&from_dump(&dumps[0], case), &value, case, "dump");
    // Redis 7.0's format lacks some of a stream's state, so it may not give the same value.
    if dumps[1] != dumps[0] {
        file.add_bytes("dump below cluster version 3", &dumps[1]);
        let range = revised("XRANGE k - +");
        assert_eq!(from_dump(&dumps[1], case).read(now_ms, &range), partition.read(now_ms, &range));
    }
    let (feed, scan) = (feed_for(case), scan_of(&mut partition));
    file.add_bytes("feed", &feed);
    assert_value(&from_changes(feed::records(&feed, 0).map(|record| record.changes)), &value, case, "feed");
    file.add_bytes("feed scan", &scan);
    assert_value(&from_changes([scan]), &value, case, "feed scan");
}

#[test]
fn every_format_has_its_released_bytes_and_gives_the_value_back() {
    let mut file = GoldenFile::new("logged.txt");
    cases::all().iter().for_each(|case| add_case(&mut file, case));
    let feed = feed_of_removals();
    file.begin_section("removals");
    file.add_bytes("feed", &feed);
    assert!(from_changes(feed::records(&feed, 0).map(|record| record.changes)).is_empty());
    file.compare();
}
