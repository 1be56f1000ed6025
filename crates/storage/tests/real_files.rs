//! The log and checkpoints on real files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::machine::{Random, small_options};
use keypact_protocol::{GroupId, Lsn};
use keypact_storage::{
    Checkpoints, Disk, File, FileDisk, Folder, Record, Recovered, StorageError, Wal, WalOptions,
};

/// A temporary directory that is removed on drop.
struct Temporary(PathBuf);

impl Temporary {
    fn new() -> Self {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("keypact-storage-{}-{number}", std::process::id()));
        assert!(!path.exists(), "{} already exists", path.display());
        Self(path)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn open(folder: &Path, options: WalOptions) -> (Recovered<FileDisk>, Vec<Record>) {
    let mut records = Vec::new();
    let disk = FileDisk::open(folder).expect("the directory opens");
    let recovered = Wal::recover(disk, options, |record| records.push(record)).expect("a valid log");
    (recovered, records)
}

#[test]
fn a_log_survives_many_restarts() {
    let folder = Temporary::new();
    let mut random = Random(1);
    let mut expected: Vec<(Lsn, Vec<u8>)> = Vec::new();
    let mut kept = Lsn(1);
    for _ in 0..20 {
        let (mut recovered, records) =
            open(&folder.0, WalOptions { segment_bytes: 32 << 10, ..small_options() });
        let found: Vec<_> = records.iter().map(|r| (r.lsn, r.body.to_vec())).collect();
        assert!(found.first().is_none_or(|(first, _)| *first <= kept));
        assert!(expected.ends_with(&found) && found.len() as u64 + kept.0 > recovered.report.last.0);
        for _ in 0..15 {
            let body =
                vec![random.next().to_le_bytes()[0]; usize::try_from(random.below(1500)).expect("small")];
            let lsn = recovered.appender.push(GroupId(1), &[&body]);
            expected.push((lsn, body));
            let mut batch = recovered.appender.take();
            recovered.wal.write(&mut batch).expect("no I/O error");
            assert_eq!(recovered.wal.sync().expect("no I/O error"), lsn);
            recovered.appender.recycle(batch);
            recovered.wal.prepare_ahead(2000).expect("no I/O error");
        }
        kept = Lsn(recovered.report.last.0 + 1);
        recovered.wal.drop_before(kept);
        recovered.wal.note_durable().expect("no I/O error");
    }
    let (recovered, records) = open(&folder.0, WalOptions { segment_bytes: 32 << 10, ..small_options() });
    assert_eq!(recovered.report.last, Lsn(300));
    assert_eq!(records.last().map(|r| r.body.to_vec()), expected.last().map(|(_, body)| body.clone()));
    assert!(recovered.wal.segment_count() < 12, "old segments are gone");
}

#[test]
fn the_first_segment_is_filled_before_anything_is_served() {
    let folder = Temporary::new();
    let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() };
    let (mut recovered, _) = open(&folder.0, options);
    let first = folder.0.join("wal-0000000000000001.log");
    assert_eq!(std::fs::metadata(&first).expect("it exists").len(), 1 << 20);
    while !recovered.wal.prepare_ahead(64 << 10).expect("no I/O error") {}
    let second = folder.0.join("spare-0000000000000002.log");
    assert_eq!(std::fs::metadata(second).expect("it exists").len(), 1 << 20);
}

#[test]
fn two_processes_cannot_share_a_directory() {
    let folder = Temporary::new();
    let held = FileDisk::open(&folder.0).expect("the directory opens");
    let error = FileDisk::open(&folder.0).map(|_| ()).expect_err("it is locked");
    assert!(matches!(error, StorageError::Locked { pid: Some(pid), .. } if pid == std::process::id()));
    let message = error.to_string();
    assert!(
        message.contains(&format!("another process (pid {}) uses the directory", std::process::id())),
        "{message}"
    );
    let clone = held.clone();
    drop(held);
    assert!(FileDisk::open(&folder.0).is_err(), "a handle is still open");
    drop(clone);
    FileDisk::open(&folder.0).expect("free again");
}

#[test]
fn a_damage_error_names_the_file_offset_and_remedy() {
    let folder = Temporary::new();
    let (mut recovered, _) = open(&folder.0, small_options());
    for _ in 0..3 {
        recovered.appender.push(GroupId(1), &[&[3; 600]]);
        let mut batch = recovered.appender.take();
        recovered.wal.write(&mut batch).expect("no I/O error");
        recovered.wal.sync().expect("no I/O error");
    }
    drop(recovered);
    let path = folder.0.join("wal-0000000000000001.log");
    let mut bytes = std::fs::read(&path).expect("it exists");
    bytes[4096 + 288] ^= 1;
    std::fs::write(&path, &bytes).expect("no I/O error");
    let disk = FileDisk::open(&folder.0).expect("the directory opens");
    let error = Wal::recover(disk, small_options(), |_| ()).map(|_| ()).expect_err("it is damaged");
    let message = error.to_string();
    for part in [path.to_str().expect("text"), "at byte 4096", "l1 to l2", "rejoin"] {
        assert!(message.contains(part), "{part} is not in: {message}");
    }
}

#[test]
fn checkpoints_and_identity_on_real_files() {
    let folder = Temporary::new();
    let disk = FileDisk::open(folder.0.join("a").join("b")).expect("directories are created");
    Folder::open(disk.clone()).expect("an empty disk").write_identity(b"node 7").expect("no I/O error");
    let mut checkpoints = Checkpoints::open(disk.clone()).expect("no checkpoints");
    for round in 0..3_u8 {
        let held = checkpoints.newest(GroupId(1));
        let mut writer = checkpoints.begin(GroupId(1), &[round]).expect("no I/O error");
        writer.chunk(&[round; 1000]).expect("no I/O error");
        checkpoints.finish(writer).expect("no I/O error");
        if let Some(held) = held {
            assert_eq!(held.chunk(0).expect("still open"), [round - 1; 1000][..]);
        }
    }
    std::fs::write(folder.0.join("a/b/checkpoint-1.tmp"), b"left over").expect("no I/O error");
    drop(checkpoints);
    let checkpoints = Checkpoints::open(disk.clone()).expect("no I/O error");
    assert_eq!(checkpoints.read_meta(GroupId(1)).expect("it exists"), [2][..]);
    assert_eq!(disk.list().expect("a list").iter().filter(|n| n.starts_with("checkpoint-")).count(), 1);
    assert_eq!(Folder::open(disk).expect("no I/O error").identity().expect("written"), "node 7");
}

/// Direct I/O writes whole pages, and must preserve the bytes around the requested range, however they were
/// written.
#[test]
fn direct_and_cached_writes_produce_the_same_bytes() {
    let folder = Temporary::new();
    let disk = FileDisk::open(&folder.0).expect("the directory opens");
    for seed in 0..20 {
        let mut random = Random(seed);
        let file = disk.create(&format!("file-{seed}")).expect("a new file");
        let (mut expected, mut end) = (Vec::new(), 0);
        for step in 0..100 {
            let unit = [1, 512, 4096][random.below(3) as usize];
            let offset = if random.below(2) == 0 { end } else { random.below(40_000) / unit * unit };
            // The last one is written in several pieces.
            let most = if step == 99 { 6 << 20 } else { [600, 10_000][random.below(2) as usize] };
            end = (offset + 1 + random.below(most)).next_multiple_of(unit);
            let bytes: Vec<u8> = (offset..end).map(|at| ((at + step) % 251) as u8).collect();
            match random.below(4) {
                0 => file.write_at(offset, &bytes).expect("no I/O error"),
                _ => file.write_uncached_at(offset, &bytes).expect("no I/O error"),
            }
            expected.resize(expected.len().max(end as usize), 0);
            expected[offset as usize..end as usize].copy_from_slice(&bytes);
            if step % 3 == 0 {
                let mut found = vec![0; expected.len() + 1];
                let read = file.read_at(0, &mut found).expect("no I/O error");
                assert!(found[..read] == expected, "seed {seed}, step {step}");
            }
        }
    }
}
