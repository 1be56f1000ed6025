//! The log's file grows with its use, and is as safe meanwhile as one that was long from the start.

use keypact_storage::{Disk, StorageError};

use crate::machine::{Machine, Random, recover};

const FIRST: &str = "wal-0000000000000001.log";
const KIB: usize = 1 << 10;

/// The lengths of the spares and then of the segments, in KiB.
fn lengths(machine: &Machine) -> Vec<usize> {
    let names = machine.disk.list().expect("a list");
    let logs = names.iter().filter(|name| name.ends_with(".log"));
    logs.map(|name| machine.disk.content(name).expect("it exists").len() / KIB).collect()
}

/// Each commit takes a page of 4 KiB, and so does the segment's header.
fn commit(machine: &mut Machine) -> Result<(), StorageError> {
    machine.append(1, b"increment");
    machine.commit()
}

fn idle(machine: &mut Machine) -> Result<(), StorageError> {
    while !machine.wal().prepare_ahead(8 << 10)? {}
    Ok(())
}

fn limit_growth(machine: &mut Machine, room_bytes: usize) {
    let names = machine.disk.list().expect("a list");
    let used: usize = names.iter().map(|name| machine.disk.content(name).expect("it exists").len()).sum();
    machine.disk.limit(Some((used + room_bytes) as u64));
}

#[test]
fn the_file_doubles_when_half_of_it_is_used() {
    let mut machine = Machine::growing();
    let mut seen = vec![(0, lengths(&machine))];
    for commits in 1..=40 {
        commit(&mut machine).expect("no I/O error");
        idle(&mut machine).expect("no I/O error");
        if seen.last().is_some_and(|(_, last)| *last != lengths(&machine)) {
            seen.push((commits, lengths(&machine)));
        }
    }
    assert_eq!(seen, [(0, vec![16]), (2, vec![32]), (4, vec![64]), (8, vec![128]), (16, vec![256, 256])]);
}

#[test]
fn a_restart_and_a_purge_leave_the_log_short() {
    let mut machine = Machine::growing();
    machine.disk.kill();
    machine.restart().expect("a valid log");
    idle(&mut machine).expect("no I/O error");
    assert_eq!(lengths(&machine), [16]);

    (0..40).try_for_each(|_| commit(&mut machine)).expect("no I/O error");
    machine.wal().begin_purge().expect("no I/O error").expect("there is room");
    machine.wal().finish_purge().expect("no I/O error");
    idle(&mut machine).expect("no I/O error");
    assert_eq!(lengths(&machine), [32]);
}

#[test]
fn full_preallocation_takes_two_segments_at_once() {
    let mut machine = Machine::growing();
    machine.wal().preallocate_fully();
    idle(&mut machine).expect("no I/O error");
    assert_eq!(lengths(&machine), [256, 256]);
    limit_growth(&mut machine, 0);
    (0..120).try_for_each(|_| commit(&mut machine)).expect("the log needs no more space");
}

/// Without idle periods, the writes themselves extend the file.
#[test]
fn truncation_to_any_earlier_length_is_damage() {
    for has_idle_periods in [false, true] {
        let mut machine = Machine::growing();
        for _ in 0..40 {
            commit(&mut machine).expect("no I/O error");
            if has_idle_periods {
                idle(&mut machine).expect("no I/O error");
            }
            let bytes = machine.disk.content(FIRST).expect("the segment");
            for keep in (4 * KIB..bytes.len()).step_by(4 * KIB) {
                let mut disk = machine.disk.fork();
                disk.lose_unsynced();
                disk.set_content(FIRST, &bytes[..keep]);
                assert!(
                    recover(&disk, machine.options).is_err_and(|e| e.is_damage()),
                    "{keep} of {}",
                    bytes.len()
                );
            }
        }
    }
}

#[test]
fn a_power_loss_at_each_step_of_growth_loses_nothing() {
    for (steps, seed) in (0..90).flat_map(|steps| (0..6).map(move |seed| (steps, seed))) {
        let mut machine = Machine::growing();
        let mut random = Random(seed);
        machine.disk.stop_after(steps);
        while commit(&mut machine).is_ok() && (random.below(4) > 0 || idle(&mut machine).is_ok()) {}
        machine.crash(&mut random);
        machine.restart().unwrap_or_else(|error| panic!("{steps} steps, seed {seed}: {error}"));
    }
}

#[test]
fn without_room_to_double_the_log_uses_what_is_left() {
    let mut machine = Machine::growing();
    limit_growth(&mut machine, 12 * KIB);
    for _ in 0..6 {
        commit(&mut machine).expect("there is room for a page");
        idle(&mut machine).expect("a full disk is no error here");
    }
    assert!(matches!(commit(&mut machine), Err(StorageError::NoSpace { .. })));
    machine.disk.limit(None);
    machine.crash(&mut Random(1));
    machine.restart().expect("a valid log");
}
