//! Files that were deleted, shortened or replaced by older ones are noticed before the node starts.

use keypact_protocol::GroupId;
use keypact_storage::{Checkpoints, DIRECTORY_VERSION, Disk, Folder, MemoryDisk};

use crate::machine::{Machine, Random, recover};

fn files(disk: &MemoryDisk, prefix: &str) -> Vec<String> {
    disk.list().expect("a list").into_iter().filter(|name| name.starts_with(prefix)).collect()
}

fn twenty_commits() -> Machine {
    let mut machine = Machine::paged();
    for _ in 0..20 {
        machine.append(1, b"increment");
        machine.commit().expect("no I/O error");
        while !machine.wal().prepare_ahead(1 << 20).expect("no I/O error") {}
    }
    machine
}

fn checkpoint(checkpoints: &mut Checkpoints<MemoryDisk>, group: u64) {
    let writer = checkpoints.begin(GroupId(group), b"meta").expect("no I/O error");
    checkpoints.finish(writer).expect("no I/O error");
}

#[test]
fn any_segment_deleted_or_truncated_after_a_crash_is_damage() {
    let mut machine = twenty_commits();
    machine.disk.lose_unsynced();
    let segments = files(&machine.disk, "wal-");
    assert_eq!(segments.len(), 3);
    for name in &segments {
        let bytes = machine.disk.content(name).expect("it exists");
        for keep in [None, Some(0), Some(512), Some(4_096), Some(8_192), Some(10_000)] {
            let mut disk = machine.disk.fork();
            match keep {
                Some(keep) => disk.set_content(name, &bytes[..keep]),
                None => disk.remove(name).expect("it exists"),
            }
            assert!(recover(&disk, machine.options).is_err_and(|e| e.is_damage()), "{name} {keep:?}");
        }
    }
}

#[test]
fn after_a_clean_stop_a_zeroed_end_is_damage_or_loses_nothing() {
    let mut machine = twenty_commits();
    machine.wal.take().expect("it runs").close().expect("no I/O error");
    let name = files(&machine.disk, "wal-").pop().expect("a segment");
    let mut bytes = machine.disk.content(&name).expect("it exists");
    for from in (0..bytes.len()).step_by(512).rev() {
        bytes[from..].fill(0);
        let mut disk = machine.disk.fork();
        disk.set_content(&name, &bytes);
        match recover(&disk, machine.options) {
            Ok((_, records)) => assert_eq!(records.len(), 20, "zeros from {from}"),
            Err(error) => assert!(error.is_damage(), "{error}"),
        }
    }
}

#[test]
fn a_missing_or_older_checkpoint_is_damage() {
    let mut disk = MemoryDisk::new();
    let mut checkpoints = Checkpoints::open(disk.clone()).expect("an empty disk");
    checkpoint(&mut checkpoints, 0);
    let older = files(&disk, "checkpoint-").remove(0);
    let older_bytes = disk.content(&older).expect("it exists");
    checkpoint(&mut checkpoints, 0);
    disk.remove(&files(&disk, "checkpoint-")[0]).expect("it exists");
    assert!(Checkpoints::open(disk.clone()).is_err_and(|e| e.is_damage()));
    disk.set_content(&older, &older_bytes);
    assert!(Checkpoints::open(disk).is_err_and(|e| e.is_damage()));
}

/// Until the old checkpoint is removed, the log still reaches back to it, so either of the two is enough.
#[test]
fn a_checkpoint_lost_after_a_kill_is_damage_unless_it_was_being_replaced() {
    let mut has_seen_both = false;
    for steps in 0.. {
        let mut disk = MemoryDisk::new();
        let mut checkpoints = Checkpoints::open(disk.clone()).expect("an empty disk");
        checkpoint(&mut checkpoints, 0);
        disk.stop_after(steps);
        let is_finished = checkpoints.begin(GroupId(0), b"new").and_then(|it| checkpoints.finish(it)).is_ok();
        disk.kill();
        let mut names = files(&disk, "checkpoint-");
        names.retain(|name| name.ends_with(".snap"));
        assert!(!is_finished || names.len() == 1);
        has_seen_both |= names.len() == 2;
        for name in &names {
            let disk = disk.fork();
            disk.remove(name).expect("it exists");
            match Checkpoints::open(disk) {
                Ok(found) => assert!(names.len() == 2 && found.newest(GroupId(0)).is_some(), "{steps}"),
                Err(error) => assert!(names.len() == 1 && error.is_damage(), "{steps}: {error}"),
            }
        }
        if is_finished {
            break;
        }
    }
    assert!(has_seen_both);
}

#[test]
fn a_crash_while_a_group_is_forgotten_is_not_damage() {
    for (steps, seed) in (0..9).flat_map(|steps| (0..16).map(move |seed| (steps, seed))) {
        let (mut disk, mut random) = (MemoryDisk::with_torn_pages(), Random(seed));
        let mut checkpoints = Checkpoints::open(disk.clone()).expect("an empty disk");
        checkpoint(&mut checkpoints, 1);
        checkpoint(&mut checkpoints, 2);
        disk.stop_after(steps);
        let forgotten = checkpoints.forget(GroupId(1)).is_ok();
        disk.crash(|n| random.below(n));
        let checkpoints = Checkpoints::open(disk).expect("no I/O error");
        assert!(checkpoints.newest(GroupId(2)).is_some());
        assert!(!forgotten || checkpoints.newest(GroupId(1)).is_none());
    }
}

#[test]
fn a_raised_version_is_durable_and_requires_the_inventory() {
    let mut disk = MemoryDisk::new();
    let mut folder = Folder::open(disk.clone()).expect("an empty disk");
    assert_eq!(folder.version(), 1);
    folder.raise_version(DIRECTORY_VERSION).expect("no I/O error");
    folder.raise_version(1).expect("nothing to do");
    disk.lose_unsynced();
    assert_eq!(Folder::open(disk.clone()).expect("no I/O error").version(), DIRECTORY_VERSION);
    disk.remove("inventory").expect("it exists");
    assert!(Folder::open(disk).is_err_and(|e| e.is_damage()));
}
