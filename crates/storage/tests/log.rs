//! The log on an in-memory disk, checked against a model: every way to tear the last batch, and random crash
//! sequences.

use crate::machine::{Machine, Random, random_runs, recover, rot_is_detected, small_options};
use keypact_protocol::{GroupId, Lsn};
use keypact_storage::{Disk, File, MemoryDisk, StorageError, Wal, WalOptions};

/// The value for the size of test that is running: `full` if `KEYPACT_FULL_TESTS=1` is set.
fn scale<T>(small: T, full: T) -> T {
    if std::env::var_os("KEYPACT_FULL_TESTS").is_some_and(|value| value == "1") { full } else { small }
}

/// Three batches, each committed; the last has a record that spans sectors.
fn three_batches() -> Machine {
    let mut machine = Machine::new(small_options());
    let mut random = Random(1);
    for sizes in [&[10, 200][..], &[0, 1, 600][..], &[5, 700, 3][..]] {
        for bytes in sizes {
            machine.append_random(&mut random, *bytes);
        }
        machine.commit().expect("no I/O error");
    }
    machine
}

fn recovered_last(disk: &MemoryDisk, machine: &Machine) -> Result<Lsn, StorageError> {
    let (recovered, records) = recover(disk, machine.options)?;
    for (index, record) in records.iter().enumerate() {
        let (group, body) = &machine.appended[&(index as u64 + 1)];
        assert_eq!((record.lsn.0, record.group, &record.body[..]), (index as u64 + 1, *group, &body[..]));
    }
    assert_eq!(records.len() as u64, recovered.report.last.0);
    Ok(recovered.report.last)
}

const FIRST: &str = "wal-0000000000000001.log";

#[test]
fn committed_records_are_recovered() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(2);
    for _ in 0..40 {
        for _ in 0..random.below(6) {
            let bytes = random.below(300);
            machine.append_random(&mut random, bytes);
        }
        machine.commit().expect("no I/O error");
    }
    assert!(machine.wal().segment_count() > 3, "the log spans several segments");
    assert_eq!(machine.durable, Lsn(machine.appender.next_lsn().0 - 1));
    machine.disk.kill();
    machine.restart().expect("a valid log");
    machine.disk.kill();
    machine.restart().expect("a valid log, again");
}

#[test]
fn a_power_failure_loses_everything_unsynced() {
    let mut disk = MemoryDisk::new();
    let file = disk.create("file").expect("no I/O error");
    file.write_at(0, &[1; 1_000]).expect("no I/O error");
    file.sync().expect("no I/O error");
    disk.sync_directory().expect("no I/O error");
    file.write_at(500, &[2; 1_000]).expect("no I/O error");
    disk.create("other").expect("no I/O error");
    disk.lose_unsynced();
    assert_eq!(disk.list().expect("no I/O error"), ["file"]);
    assert_eq!(disk.content("file").expect("it exists"), [1; 1_000]);
}

#[test]
fn a_large_record_gets_a_segment_that_grows() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(3);
    for bytes in [100, 50_000, 100, 9_000, 4_000, 1] {
        machine.append_random(&mut random, bytes);
    }
    machine.commit().expect("no I/O error");
    machine.crash(&mut random);
    machine.restart().expect("a valid log");
    assert_eq!(machine.durable, Lsn(6));
}

#[test]
fn a_batch_over_the_limit_is_several_frames() {
    let mut machine = Machine::new(small_options());
    for _ in 0..8 {
        machine.append(1, &[9; 400]);
    }
    let mut batch = machine.appender.take();
    let mut frames = 0;
    while !batch.is_written() {
        machine.wal().write(&mut batch).expect("no I/O error");
        let durable = machine.wal().sync().expect("no I/O error");
        assert_eq!(durable, machine.wal().written());
        frames += 1;
    }
    assert_eq!(frames, 4, "two records of 440 bytes fit a frame of 1,024");
    assert_eq!(batch.last_lsn(), Some(Lsn(8)));
}

#[test]
fn any_flipped_byte_is_damage_or_changes_nothing_or_is_a_torn_end() {
    let mut machine = three_batches();
    let (name, provable) = machine.wal().provable_end();
    assert_eq!(name, FIRST);
    let bytes = machine.disk.content(FIRST).expect("the segment");
    let (mut damaged, mut unchanged, mut cut) = (0, 0, 0);
    for offset in 0..bytes.len() as u64 {
        let mut disk = machine.disk.fork();
        disk.kill();
        assert!(disk.rot(FIRST, offset, 1 << (offset % 8)));
        match recovered_last(&disk, &machine) {
            Ok(Lsn(8)) => unchanged += 1,
            Ok(Lsn(5)) => {
                assert!(offset >= provable, "a confirmed frame at {offset} was cut silently");
                cut += 1;
            }
            Ok(last) => panic!("flipping {offset} leaves records up to {last}"),
            Err(StorageError::Damaged(damage)) => {
                assert_eq!(damage.file, FIRST);
                assert!(damage.offset <= offset, "{damage}");
                assert!(offset < provable, "nothing can tell that {offset} was durable");
                damaged += 1;
            }
            Err(other) => panic!("flipping {offset}: {other}"),
        }
    }
    assert!(damaged > 500 && unchanged > 1000 && cut > 700, "{damaged} {unchanged} {cut}");
}

/// Flips a bit in each byte up to the provable end. Recovery must return all records or report damage.
fn assert_damage_is_reported(machine: &mut Machine, last: Lsn) {
    let (name, provable) = machine.wal().provable_end();
    assert!(name == FIRST && provable > 512, "{name} {provable}");
    for offset in 512..provable {
        let mut disk = machine.disk.fork();
        disk.kill();
        assert!(disk.rot(FIRST, offset, 0x10));
        match recovered_last(&disk, machine) {
            Ok(found) => assert_eq!(found, last, "flipping {offset}"),
            Err(error) => assert!(error.is_damage(), "{error}"),
        }
    }
}

/// A log with one durable record, followed by an empty frame that records its durability.
fn idle_after_one() -> Machine {
    let mut machine = Machine::new(small_options());
    machine.append(1, &[1; 100]);
    machine.commit().expect("no I/O error");
    assert!(machine.wal().note_durable().expect("no I/O error"));
    machine.sync().expect("no I/O error");
    machine
}

#[test]
fn an_idle_log_detects_damage_to_its_last_frame() {
    let mut machine = three_batches();
    assert!(machine.wal().note_durable().expect("no I/O error"));
    assert!(!machine.wal().note_durable().expect("no I/O error"), "once is enough");
    machine.sync().expect("no I/O error");
    assert_damage_is_reported(&mut machine, Lsn(8));
}

/// Matters for fault injection: a damaged empty frame looks like the end of the log until two frames follow
/// it.
#[test]
fn a_previously_idle_log_detects_damage() {
    let mut machine = idle_after_one();
    machine.append(1, &[2; 100]);
    machine.commit().expect("no I/O error");
    assert_damage_is_reported(&mut machine, Lsn(2));
}

#[test]
fn a_log_zeroed_from_any_byte_is_a_prefix_and_a_truncated_one_is_damage() {
    let machine = three_batches();
    let bytes = machine.disk.content(FIRST).expect("the segment");
    for end in 512..bytes.len() {
        for zeroed in [false, true] {
            let mut disk = machine.disk.fork();
            disk.kill();
            let mut cut = bytes[..end].to_vec();
            cut.resize(if zeroed { bytes.len() } else { end }, 0);
            disk.set_content(FIRST, &cut);
            if !zeroed {
                assert!(recovered_last(&disk, &machine).expect_err("truncated").is_damage(), "at {end}");
                continue;
            }
            let last = recovered_last(&disk, &machine).expect("a prefix is never damage");
            assert!([Lsn(0), Lsn(2), Lsn(5), Lsn(8)].contains(&last), "{last} at {end}");
            disk.kill();
            assert_eq!(recovered_last(&disk, &machine).expect("still a prefix"), last);
        }
    }
}

/// Writes two unsynced frames after a committed one, loses each subset of their sectors, recovers, appends
/// frames of the same sizes, and recovers again. No stale frame may follow a new one.
#[test]
fn every_subset_of_unsynced_sectors() {
    // Recovery then writes no frame of its own, so the next append lands where the lost frames were.
    let mut base = idle_after_one();
    for body in [[2; 900], [3; 900]] {
        base.append(2, &body);
        base.write().expect("no I/O error");
    }
    let mut outcomes = std::collections::BTreeMap::new();
    for mask in 0..1_u64 << 4 {
        for second in 0..1_u64 << 3 {
            let mut disk = base.disk.fork();
            let mut asked = 0;
            disk.crash(|n| choose(n, mask, &mut asked));
            let (recovered, records) = recover(&disk, base.options).expect("nothing confirmed is lost");
            let expected = match mask {
                0b1111 => 3,
                m if m & 0b11 == 0b11 => 2,
                _ => 1,
            };
            assert_eq!(records.len(), expected, "mask {mask:b}");
            *outcomes.entry(expected).or_insert(0) += 1;
            let (mut wal, mut appender) = (recovered.wal, recovered.appender);
            for _ in 0..2 {
                appender.push(GroupId(3), &[&[4; 900]]);
                let mut batch = appender.take();
                wal.write(&mut batch).expect("no I/O error");
            }
            let mut asked = 0;
            disk.crash(|n| choose(n, second, &mut asked));
            let (_, again) = recover(&disk, base.options).expect("nothing confirmed is lost");
            assert_eq!(again[..expected], records[..], "mask {mask:b} {second:b}");
            assert!(again[expected..].iter().all(|r| r.group == GroupId(3)), "mask {mask:b} {second:b}");
        }
    }
    assert_eq!(outcomes.len(), 3);
}

/// Keeps the n-th unsynced sector if bit n of the mask is set.
fn choose(n: u64, mask: u64, asked: &mut u32) -> u64 {
    if n == 4 {
        return 2;
    }
    *asked += 1;
    (mask >> (*asked - 1)) & 1
}

/// A new frame header that reaches the disk without its records must not adopt those of a truncated frame at
/// the same offset, although they have the same LSNs and salt.
#[test]
fn a_new_header_never_adopts_stale_records() {
    // Frame header, record header and 408 bytes are a sector, so the second record lies in a sector of its
    // own.
    let [old, new] = [[2, 3], [4, 5]].map(|bodies: [u8; 2]| {
        let mut machine = Machine::new(small_options());
        for byte in bodies {
            machine.append(1, &[byte; 408]);
        }
        machine.write().expect("no I/O error");
        (machine.disk.content(FIRST).expect("the segment"), machine)
    });
    let (mut bytes, mut machine) = new;
    machine.disk.kill();
    machine.disk.set_content(FIRST, &bytes);
    assert_eq!(recovered_last(&machine.disk.fork(), &machine).expect("no I/O error"), Lsn(2));
    bytes[1024..1536].copy_from_slice(&old.0[1024..1536]);
    machine.disk.set_content(FIRST, &bytes);
    assert_eq!(recovered_last(&machine.disk, &machine).expect("a torn tail"), Lsn(0));
}

#[test]
fn recovery_records_that_all_records_are_durable() {
    let mut machine = three_batches();
    machine.crash(&mut Random(1));
    machine.restart().expect("a valid log");
    let (_, provable) = machine.wal().provable_end();
    let mut damaged = 0;
    for offset in 512..provable {
        let mut disk = machine.disk.fork();
        disk.kill();
        assert!(disk.rot(FIRST, offset, 2));
        match recovered_last(&disk, &machine) {
            Ok(last) => assert_eq!(last, Lsn(8), "flipping {offset}"),
            Err(error) => {
                assert!(error.is_damage(), "{error}");
                damaged += 1;
            }
        }
    }
    assert!(damaged > 1500, "the last batch is covered too: {damaged}");
}

/// The second segment's first frame is torn, its next frame is intact, and a third segment is prepared. All
/// of it is truncated, and a crash at any step of that leaves a recoverable log.
#[test]
fn a_torn_segment_start_is_truncated_in_order() {
    let mut base = Machine::new(small_options());
    for _ in 0..3 {
        base.append(1, &[1; 800]);
        base.commit().expect("no I/O error");
    }
    for body in [[2; 800], [3; 800]] {
        base.append(1, &body);
        base.write().expect("no I/O error");
    }
    assert_eq!(base.wal().segment_count(), 2);
    while !base.wal().prepare_ahead(4096).expect("no I/O error") {}
    base.disk.sync_directory().expect("no I/O error");
    let mut asked = 0;
    base.disk.crash(|n| choose(n, 0b1110, &mut asked));
    for steps in 0..30 {
        for seed in 0..32 {
            let mut random = Random(seed);
            let mut disk = base.disk.fork();
            disk.stop_after(steps);
            drop(recover(&disk, base.options));
            disk.crash(|n| random.below(n));
            let (recovered, records) = recover(&disk, base.options).expect("nothing confirmed is lost");
            assert_eq!((records.len(), recovered.report.last), (3, Lsn(3)), "{steps} steps, seed {seed}");
        }
    }
}

#[test]
fn a_missing_file_is_damage() {
    let mut machine = Machine::new(small_options());
    for _ in 0..20 {
        machine.append(1, &[5; 700]);
        machine.commit().expect("no I/O error");
    }
    let names: Vec<String> =
        machine.disk.list().expect("a list").into_iter().filter(|n| n.starts_with("wal-")).collect();
    assert!(names.len() > 4);
    for missing in &names {
        let mut disk = machine.disk.fork();
        disk.kill();
        disk.remove(missing).expect("it exists");
        let error = recover(&disk, machine.options).map(|_| ()).expect_err("a file is missing");
        assert!(error.is_damage() && error.to_string().contains("missing"), "{missing}: {error}");
    }
    let mut disk = machine.disk.fork();
    disk.kill();
    names.iter().for_each(|name| disk.remove(name).expect("it exists"));
    assert!(recover(&disk, machine.options).map(|_| ()).expect_err("all are missing").is_damage());
    let mut disk = machine.disk.fork();
    disk.kill();
    disk.rename(&names[0], &names[1]).expect("it exists");
    disk.set_content(&names[0], &machine.disk.content(&names[1]).expect("it exists"));
    assert!(recover(&disk, machine.options).map(|_| ()).expect_err("two are swapped").is_damage());
}

#[test]
fn damage_in_any_segment_is_reported() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(4);
    for _ in 0..12 {
        machine.append_random(&mut random, 700);
        machine.commit().expect("no I/O error");
    }
    let (last_name, provable) = machine.wal().provable_end();
    let mut reported = 0;
    for name in machine.disk.list().expect("a list").iter().filter(|n| n.starts_with("wal-")) {
        let bytes = machine.disk.content(name).expect("it exists");
        let end = match name.cmp(&last_name) {
            std::cmp::Ordering::Less => bytes.len() as u64,
            std::cmp::Ordering::Equal => provable,
            std::cmp::Ordering::Greater => 0,
        };
        for offset in (0..end).step_by(5) {
            let mut disk = machine.disk.fork();
            disk.kill();
            assert!(disk.rot(name, offset, 0x80));
            match recovered_last(&disk, &machine) {
                Ok(last) => assert_eq!(last, Lsn(12), "{name} {offset}"),
                Err(error) => {
                    assert!(error.is_damage(), "{error}");
                    assert_eq!(disk.counts().writes, machine.disk.counts().writes, "nothing is changed");
                    reported += 1;
                }
            }
        }
    }
    assert!(reported > 1000, "{reported}");
}

#[test]
fn another_version_is_refused() {
    let machine = three_batches();
    let mut bytes = machine.disk.content(FIRST).expect("the segment");
    bytes[8] = 9;
    let sum = keypact_storage::checksum(&bytes[..56]);
    bytes[56..64].copy_from_slice(&sum.to_le_bytes());
    let mut disk = machine.disk.fork();
    disk.kill();
    disk.set_content(FIRST, &bytes);
    let error = recover(&disk, machine.options).map(|_| ()).expect_err("another version");
    assert!(matches!(error, StorageError::Version { found: 9, supported: 1, .. }), "{error}");
}

#[test]
fn a_log_shorter_than_durable_at_least_is_damage() {
    let machine = three_batches();
    for (known, fine) in [(8, true), (9, false)] {
        let mut disk = machine.disk.fork();
        disk.kill();
        let options = WalOptions { durable_at_least: Lsn(known), ..machine.options };
        assert_eq!(recover(&disk, options).is_ok(), fine, "{known}");
    }
    let options = WalOptions { durable_at_least: Lsn(1), ..machine.options };
    assert!(recover(&MemoryDisk::new(), options).map(|_| ()).expect_err("no log at all").is_damage());
}

#[test]
fn an_error_is_final_and_a_sync_is_never_retried() {
    let mut machine = three_batches();
    machine.append(1, b"lost");
    machine.write().expect("no I/O error");
    machine.disk.fail_syncs(1);
    assert!(matches!(machine.sync(), Err(StorageError::Io { operation: "sync", .. })));
    let syncs = machine.disk.counts().syncs;
    assert!(matches!(machine.sync(), Err(StorageError::Failed)));
    machine.append(1, b"more");
    assert!(matches!(machine.write(), Err(StorageError::Failed)));
    assert!(matches!(machine.wal().note_durable(), Err(StorageError::Failed)));
    assert!(matches!(machine.wal().prepare_ahead(100), Err(StorageError::Failed)));
    assert_eq!(machine.disk.counts().syncs, syncs, "nothing was tried");
}

/// After a failed sync, the page cache shows bytes that are not on disk, and a later sync does not write
/// them.
#[test]
fn recovered_records_are_durable_after_a_failed_sync() {
    for seed in 0..50 {
        let mut machine = three_batches();
        machine.append(1, &[6; 900]);
        machine.write().expect("no I/O error");
        machine.disk.fail_syncs(1);
        assert!(machine.sync().is_err());
        machine.wal = None;
        machine.disk.kill();
        machine.restart().expect("the bytes can be read");
        assert_eq!(machine.durable, Lsn(9));
        machine.crash(&mut Random(seed));
        machine.restart().expect("and are on disk");
        assert_eq!(machine.durable, Lsn(9));
    }
}

#[test]
fn a_full_disk_stops_the_log_and_loses_nothing_confirmed() {
    let mut machine = Machine::new(small_options());
    machine.disk.limit(Some(10_000));
    let mut random = Random(5);
    let error = loop {
        machine.append_random(&mut random, 600);
        if let Err(error) = machine.commit() {
            break error;
        }
    };
    assert!(matches!(error, StorageError::NoSpace { .. }), "{error}");
    assert!(machine.durable > Lsn(5));
    machine.crash(&mut random);
    machine.disk.limit(None);
    machine.restart().expect("what was confirmed is there");
}

/// On a nearly full disk, the log must keep working so that a checkpoint can free space.
#[test]
fn without_space_nothing_is_prepared_and_the_log_goes_on() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(8);
    machine.append_random(&mut random, 100);
    machine.commit().expect("no I/O error");
    let files = |disk: &MemoryDisk| disk.list().expect("a list");
    let before = files(&machine.disk);
    let used: usize = before.iter().map(|name| machine.disk.content(name).expect("it exists").len()).sum();
    machine.disk.limit(Some(used as u64 + 1_024));
    while !machine.wal().prepare_ahead(256).expect("nothing was needed") {}
    assert_eq!(files(&machine.disk), before, "the partial file was deleted");
    machine.append_random(&mut random, 100);
    machine.commit().expect("there is room in this segment");
    machine.disk.limit(None);
    while !machine.wal().prepare_ahead(256).expect("there is room") {}
    assert!(files(&machine.disk).len() > before.len(), "the next segment is ready");
}

/// With large batches, each leaves several obsolete segments, and only one preparation step runs in between.
#[test]
fn batches_of_several_segments_leave_a_short_log() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(9);
    let mut most = 0;
    for _ in 0..100 {
        let before = machine.durable;
        for _ in 0..20 {
            machine.append_random(&mut random, 900);
        }
        machine.commit().expect("no I/O error");
        machine.drop_before(before);
        machine.wal().prepare_while_busy(256).expect("no I/O error");
        most = most.max(machine.wal().segment_count());
    }
    assert!(most < 50, "{most} segments");
}

#[test]
fn dropped_segments_are_recycled_and_never_come_back() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(6);
    let mut most = 0;
    for round in 0..300 {
        let bytes = random.below(900);
        let lsn = machine.append_random(&mut random, bytes);
        machine.commit().expect("no I/O error");
        machine.drop_before(Lsn(lsn.0.saturating_sub(4)));
        while !machine.wal().prepare_ahead(1 << 20).expect("no I/O error") {}
        most = most.max(machine.disk.list().expect("a list").len());
        if round % 3 == 0 {
            machine.crash(&mut random);
            machine.restart().unwrap_or_else(|e| panic!("round {round}: {e}"));
        }
    }
    assert!(most <= 6, "{most} files");
    machine.wal.take().expect("it runs").close().expect("no I/O error");
    machine.disk.kill();
    machine.restart().expect("a valid log");
}

fn log_files(machine: &Machine) -> usize {
    let names = machine.disk.list().expect("a list");
    names.iter().filter(|name| name.starts_with("wal-") || name.starts_with("spare-")).count()
}

/// Guards throughput: a busy log defers work that can be done when it is idle.
#[test]
fn a_busy_log_fills_no_file_before_it_is_half_full() {
    let mut machine = Machine::new(small_options());
    let mut random = Random(12);
    while machine.append_random(&mut random, 200) < Lsn(3) {
        machine.commit().expect("no I/O error");
        assert!(machine.wal().prepare_while_busy(256).expect("no I/O error"), "nothing is left to do");
        assert_eq!(log_files(&machine), 1);
    }
    machine.commit().expect("no I/O error");
    assert!(!machine.wal().prepare_while_busy(256).expect("no I/O error"));
    assert_eq!(log_files(&machine), 2);

    let mut idle = Machine::new(small_options());
    assert!(!idle.wal().prepare_ahead(256).expect("no I/O error"));
    assert_eq!(log_files(&idle), 2);
}

/// Guards throughput: a dropped segment is reused, because a new file would need zero-filling.
#[test]
fn a_promptly_truncated_log_uses_two_files() {
    let mut machine = Machine::new(WalOptions { segment_bytes: 16_384, ..small_options() });
    let mut random = Random(10);
    for _ in 0..500 {
        // Each commit takes one of a segment's 32 sectors.
        let lsn = machine.append_random(&mut random, 200);
        machine.commit().expect("no I/O error");
        machine.wal().prepare_while_busy(256).expect("no I/O error");
        machine.drop_before(Lsn(lsn.0.saturating_sub(10)));
        assert!(log_files(&machine) <= 2, "after record {}", lsn.0);
    }
}

/// During slow checkpoints the log repeatedly grows to the same size, and must reuse its files, up to
/// `spares_max`.
#[test]
fn a_log_that_grows_again_makes_no_new_files() {
    for (spares_max, kept) in [(8, 8), (2, 3)] {
        let mut machine = Machine::new(WalOptions { spares_max, ..small_options() });
        let mut random = Random(11);
        for _ in 0..3 {
            let mut lsn = Lsn::ZERO;
            while machine.wal().segment_count() < 8 {
                lsn = machine.append_random(&mut random, 200);
                machine.commit().expect("no I/O error");
                machine.wal().prepare_ahead(256).expect("no I/O error");
            }
            machine.drop_before(lsn);
            machine.append_random(&mut random, 200);
            machine.commit().expect("no I/O error");
            while !machine.wal().prepare_ahead(256).expect("no I/O error") {}
            assert_eq!((machine.wal().segment_count(), log_files(&machine)), (1, kept));
        }
    }
}

/// A misdirected write destroys other data, but recovery returns correct records or an error.
#[test]
fn a_misdirected_write_is_never_read_as_data() {
    let (mut refused, mut cut) = (0, 0);
    for target in (0..4096).step_by(64) {
        let mut machine = three_batches();
        machine.disk.misdirect_next_write(target);
        machine.append(1, &[7; 300]);
        machine.commit().expect("the disk reports success");
        machine.append(1, &[8; 10]);
        machine.commit().expect("no I/O error");
        machine.disk.kill();
        match recovered_last(&machine.disk.clone(), &machine) {
            Err(error) => {
                assert!(error.is_damage(), "{error}");
                refused += 1;
            }
            Ok(last) => {
                assert_eq!(last, Lsn(10), "confirmed records were cut");
                cut += 1;
            }
        }
    }
    assert!(refused > 60 && cut <= 1, "{refused} {cut}");
}

#[test]
fn random_crashes_lose_nothing_confirmed() {
    for seed in 0..scale(200, 1_200) {
        random_runs(seed, 12).unwrap_or_else(|e| panic!("{e}"));
    }
}

#[test]
fn bit_rot_in_confirmed_records_is_always_detected() {
    let results = (0..600).map(|seed| rot_is_detected(seed).unwrap_or_else(|e| panic!("seed {seed}: {e}")));
    let noticed = results.filter(|noticed| *noticed).count();
    assert!(noticed > 150, "{noticed}");
}

/// The same seed produces the same disk contents, byte for byte.
#[test]
fn random_runs_are_deterministic() {
    let run = |seed| {
        let mut random = Random(seed);
        let mut machine = Machine::new(small_options());
        for _ in 0..5 {
            for _ in 0..20 {
                let bytes = random.below(500);
                machine.append_random(&mut random, bytes);
                machine.write().expect("no I/O error");
            }
            machine.crash(&mut random);
            machine.restart().expect("a valid log");
        }
        let names = machine.disk.list().expect("a list");
        names.into_iter().map(|n| (machine.disk.content(&n), n)).collect::<Vec<_>>()
    };
    assert_eq!(run(9), run(9));
    assert_ne!(run(9), run(10));
}

#[test]
fn a_batch_out_of_order_is_a_bug() {
    let mut machine = three_batches();
    machine.append(1, b"one");
    let _lost = machine.appender.take();
    machine.append(1, b"two");
    let mut batch = machine.appender.take();
    let mut wal: Wal<MemoryDisk> = machine.wal.take().expect("it runs");
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wal.write(&mut batch).map(|_| ())));
    assert!(result.is_err());
}

#[test]
fn a_synced_page_is_never_written_again() {
    let mut machine =
        Machine::on(MemoryDisk::with_torn_pages(), WalOptions { segment_bytes: 1 << 20, ..small_options() });
    for bytes in [1, 400, 3_000, 8_000, 2] {
        let synced = machine.wal().len_bytes() as usize;
        let before = machine.disk.content(FIRST).expect("the segment");
        machine.append(1, &vec![7; bytes]);
        machine.append(1, &vec![8; bytes]);
        machine.write().expect("no I/O error");
        for seed in 0..20 {
            let (mut disk, mut random) = (machine.disk.fork(), Random(seed));
            disk.crash(|n| random.below(n));
            assert!(disk.content(FIRST).expect("the segment")[..synced] == before[..synced]);
        }
        machine.sync().expect("no I/O error");
    }
}

#[test]
fn the_simulated_disk_tears_the_synced_part_of_a_page() {
    let mut disk = MemoryDisk::with_torn_pages();
    disk.set_content("file", &[1; 4_096 + 512]);
    disk.open("file").expect("it exists").write_at(4_096 + 512, &[2; 512]).expect("no I/O error");
    disk.crash(|n| if n == 4 { 2 } else { 0 });
    let content = disk.content("file").expect("it exists");
    assert!(content[..4_096] == [1; 4_096] && content[4_096] != 1);
}

/// A log with frames at every sector, as the first release wrote it, ends within a page.
#[test]
fn an_unpadded_log_survives_a_power_loss_at_each_step_of_recovery() {
    let mut machine = idle_after_one();
    machine.append(1, &[2; 100]);
    machine.commit().expect("no I/O error");
    for (steps, seed) in (0..24).flat_map(|steps| (0..32).map(move |seed| (steps, seed))) {
        let (mut disk, mut random) = (MemoryDisk::with_torn_pages(), Random(seed));
        disk.set_content(FIRST, &machine.disk.content(FIRST).expect("the segment"));
        disk.stop_after(steps);
        drop(recover(&disk, machine.options));
        disk.crash(|n| random.below(n));
        assert_eq!(
            recovered_last(&disk, &machine).expect("a valid log"),
            Lsn(2),
            "{steps} steps, seed {seed}"
        );
    }
}

/// With pages of one sector, a new segment has no frame until its first write is synced.
#[test]
fn the_last_full_segment_is_dropped_only_once_its_successor_has_a_durable_frame() {
    let mut machine = Machine::new(small_options());
    let last = machine.append(1, &[1; 2_500]);
    machine.commit().expect("no I/O error");
    machine.drop_before(last.next());
    machine.wal().note_durable().expect("no I/O error");
    machine.sync().expect("no I/O error");
    machine.append(1, &[2; 800]);
    machine.write().expect("no I/O error");
    assert_eq!(machine.wal().segment_count(), 2);
    machine.wal().prepare_ahead(256).expect("no I/O error");
    assert_eq!(machine.wal().segment_count(), 1);
    machine.disk.lose_unsynced();
    machine.restart().expect("a valid log");
}
