//! A purge leaves no old record in any file, and loses no needed one wherever a crash interrupts it.

use keypact_storage::{Disk, StorageError};

use crate::machine::{Machine, Random, small_options};

const SECRET: &[u8] = b"a patient's name";

fn has_secret(machine: &Machine) -> bool {
    let names = machine.disk.list().expect("no I/O error");
    let mut files = names.iter().filter_map(|name| machine.disk.content(name));
    files.any(|bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET))
}

fn write(machine: &mut Machine, body: &[u8], count: usize) -> Result<(), StorageError> {
    (0..count).try_for_each(|_| {
        machine.append(3, body);
        machine.commit()?;
        machine.wal().prepare_ahead(1 << 20).map(drop)
    })
}

/// Has the secret in live segments, in spares, and behind the end of a recycled segment.
fn used(is_paged: bool) -> Machine {
    let mut machine = if is_paged { Machine::paged() } else { Machine::new(small_options()) };
    write(&mut machine, SECRET, 40).expect("no I/O error");
    machine.drop_before(machine.durable);
    write(&mut machine, SECRET, 12).expect("no I/O error");
    machine
}

fn purge(machine: &mut Machine, writes_meanwhile: usize) -> Result<(), StorageError> {
    let last = machine.wal().begin_purge()?.expect("the disk has room");
    machine.drop_before(last.next());
    write(machine, b"other", writes_meanwhile)?;
    machine.wal().finish_purge()
}

#[test]
fn a_purge_survives_a_crash_at_every_step() {
    for (is_paged, writes_meanwhile) in [(false, 0), (true, 0), (false, 9), (true, 1)] {
        for changes in 0.. {
            let mut machine = used(is_paged);
            machine.disk.stop_after(changes);
            let is_complete = purge(&mut machine, writes_meanwhile).is_ok();
            machine.crash(&mut Random(changes));
            machine.restart().expect("a valid log");
            if is_complete {
                assert!(!has_secret(&machine));
                break;
            }
            purge(&mut machine, 0).expect("no I/O error");
            assert!(!has_secret(&machine), "after {changes} changes");
            machine.crash(&mut Random(changes));
            machine.restart().expect("a valid log");
        }
    }
}

#[test]
fn a_full_disk_postpones_a_purge_and_the_log_continues() {
    let mut machine = used(false);
    machine.disk.limit(Some(0));
    assert_eq!(machine.wal().begin_purge().expect("no I/O error"), None);
    assert!(has_secret(&machine));
    machine.disk.limit(None);
    purge(&mut machine, 3).expect("no I/O error");
    assert!(!has_secret(&machine));
}
