//! A partition whose values are on disk behaves as one in memory, and reads the disk only when it has said that it would.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use keypact_data::internal::Defragmentation;
use keypact_data::internal::spill::{Needs, SpillArea, SpillDisk};
use keypact_data::{Loader, Partition, entry};

use crate::redis::Control;
use crate::replica::{Replica, command, parse, restore};
use crate::workload::{Workload, scale, seeds};

#[expect(clippy::disallowed_types, reason = "a disk is shared with jobs")]
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk(Arc<std::sync::Mutex<BTreeMap<u32, Vec<u8>>>>);

impl Disk {
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut BTreeMap<u32, Vec<u8>>) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl SpillDisk for Disk {
    fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> Result<(), String> {
        self.with(|files| {
            let file = files.entry(file).or_default();
            assert_eq!(file.len() as u64, offset);
            file.extend_from_slice(bytes);
            Ok(())
        })
    }

    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String> {
        self.with(|files| {
            into.copy_from_slice(
                &files.get(&file).ok_or("the file is missing")?[offset as usize..][..into.len()],
            );
            Ok(())
        })
    }

    fn sync(&self, file: u32, length: u64) -> Result<u64, String> {
        let padding_bytes = length.next_multiple_of(64) - length;
        self.write(file, length, &vec![0; padding_bytes as usize])?;
        Ok(padding_bytes)
    }

    fn keep(&self, _: &[u32]) -> Result<(), String> {
        Ok(())
    }

    fn remove(&self, file: u32) {
        self.with(|files| files.remove(&file));
    }
}

pub(crate) fn attach(replica: &mut Replica) -> (SpillArea, Disk) {
    let disk = Disk::default();
    let area = SpillArea::new(Box::new(disk.clone()), true);
    replica.partition.spiller().allow_spills(&area);
    (area, disk)
}

pub(crate) fn spill_all(replica: &mut Replica) {
    replica.partition.spiller().spill_down_to(0).expect("the disk has no faults");
}

pub(crate) fn next_chunk(partition: &mut Partition) -> Option<Bytes> {
    while !partition.walker().prepare_chunk(512, true) {
        partition.spiller().read_ahead();
    }
    partition.next_chunk(512)
}

fn with_cold_strings(count: usize) -> (Replica, SpillArea, Disk) {
    let mut replica = Replica::new();
    let (area, disk) = attach(&mut replica);
    (0..count).for_each(|n| _ = replica.run(&format!("SET k{n} {n:0200}")));
    spill_all(&mut replica);
    assert_eq!(replica.partition.storage().occupancy().cold_keys, count as u64);
    (replica, area, disk)
}

#[test]
fn random_commands_have_the_same_results_without_any_memory_for_values() {
    let mut misses = 0;
    for seed in seeds(scale(6, 16)) {
        let mut workload = if seed % 2 == 0 {
            Workload::new(seed, false)
        } else {
            Workload::for_control(Control::Redis8, seed)
        };
        let (mut plain, mut cold) = (Replica::new(), Replica::new());
        let (area, _) = attach(&mut cold);
        for step in 0..600 {
            let words = workload.command();
            let Ok(mut command) = parse(&words) else { continue };
            command.revise();
            let command = if step % 7 == 0 { entry::batch(None, &[command]) } else { command };
            plain.now_ms += [1, 1, 1, 900, 20_000][workload.below(5)];
            cold.now_ms = plain.now_ms;
            let (mut needs, before) = (Needs::new(&cold.partition.storage()), area.counts().read_bytes);
            needs.add(&command);
            needs.add_expiry(cold.now_ms);
            let is_predicted = !needs.is_empty();
            drop(needs);
            assert!(cold.partition.estimates().cost_ns(&command) > 0);
            assert_eq!(cold.reply(&command), plain.reply(&command), "seed {seed}, step {step}: {words:?}");
            assert!(is_predicted || area.counts().read_bytes == before, "seed {seed}: {words:?}");
            spill_all(&mut cold);
            assert_eq!(cold.partition.memory_bytes(), plain.partition.memory_bytes());
        }
        cold.partition.assert_invariants();
        assert_eq!((cold.partition.state_hash(), area.failure()), (plain.partition.state_hash(), None));
        misses += area.counts().misses;
    }
    assert!(misses > 100, "{misses}");
}

#[test]
fn commands_that_need_no_value_leave_the_disk_alone() {
    let (mut replica, area, _) = with_cold_strings(8);
    for line in [
        "EXISTS k0",
        "TYPE k0",
        "EXPIRE k0 9",
        "TTL k0",
        "SET k1 v XX EX 5",
        "MSET k2 v",
        "DEL k3",
        "SETNX k4 v",
        "SCAN 0",
    ] {
        assert!(
            !replica.partition.storage().needs_disk(&command(line)) && !replica.run(line).contains("ERR"),
            "{line}"
        );
    }
    assert_eq!(area.counts().read_bytes, 0);
}

#[test]
fn a_job_is_ignored_for_the_keys_that_have_changed_since_its_plan() {
    let (mut replica, ..) = with_cold_strings(3);
    let loaded = replica.partition.storage().needs(&command("MGET k0 k1 k2")).into_load().run();
    ["SET k0 new", "DEL k1", "EXPIRE k2 9"].iter().for_each(|line| _ = replica.run(line));
    let hash = replica.partition.state_hash();
    replica.partition.spiller().install(loaded);
    assert_eq!(
        (replica.partition.state_hash(), replica.partition.storage().occupancy().cold_keys),
        (hash, 0)
    );
    let spilled = replica.partition.spiller().plan_spill(u64::MAX, 0).unwrap().run();
    replica.run("SET k0 old");
    let hash = replica.partition.state_hash();
    replica.partition.spiller().finish_spill(spilled);
    assert_eq!(
        (replica.partition.state_hash(), replica.partition.storage().occupancy().cold_keys),
        (hash, 1)
    );
}

#[test]
fn a_snapshot_keeps_its_files_through_overwrites_compactions_and_a_flush() {
    let (mut replica, area, disk) = with_cold_strings(9_000);
    let hash = replica.partition.state_hash();
    replica.partition.begin_snapshot();
    let mut chunks = Vec::new();
    for round in 0..3 {
        chunks.extend(next_chunk(&mut replica.partition));
        (round..9_000).step_by(4).for_each(|n| _ = replica.run(&format!("APPEND k{n} x")));
        spill_all(&mut replica);
    }
    replica.run("FLUSHALL");
    spill_all(&mut replica);
    chunks.extend(core::iter::from_fn(|| next_chunk(&mut replica.partition)));
    assert_eq!((restore(&chunks).state_hash(), disk.with(|files| files.len())), (hash, 0));

    let mut loader = Loader::spilling(area, 20_000);
    for chunk in chunks {
        loader.chunk(chunk).unwrap();
        loader.plan_spill().into_iter().for_each(|spill| drop(loader.finish_spill(spill.run())));
    }
    let loaded = loader.finish().unwrap();
    loaded.assert_invariants();
    assert!(loaded.state_hash() == hash && loaded.storage().occupancy().spillable_bytes < 42_000);
}

#[test]
fn overwritten_values_give_their_space_back() {
    let (mut replica, area, _) = with_cold_strings(500);
    let (live_bytes, mut random) = (area.counts().file_bytes, Workload::new(1, false));
    for _ in 0..60 {
        (0..50).for_each(|n| _ = replica.run(&format!("SET k{} {n:0200}", random.below(500))));
        spill_all(&mut replica);
        assert!(area.counts().file_bytes <= live_bytes * 3 / 2);
    }
}

#[test]
fn a_damaged_or_missing_file_is_a_failure_and_not_a_missing_key() {
    for is_missing in [false, true] {
        let (mut replica, area, disk) = with_cold_strings(1);
        disk.with(
            |files| {
                if is_missing { files.clear() } else { files.values_mut().for_each(|file| file[20] ^= 1) }
            },
        );
        for line in ["GET k0", "APPEND k0 x", "RENAME k0 other"] {
            assert!(replica.run(line).contains("cannot be read from disk"), "{line}");
        }
        assert!(area.failure().is_some() && replica.partition.storage().occupancy().cold_keys == 1);
    }
}

#[test]
fn fields_expire_while_their_hash_is_compact_or_on_disk() {
    let (mut plain, mut cold) = (Replica::new(), Replica::new());
    attach(&mut cold);
    let lines = [
        "HSET h a 1 b 2 c 3",
        "HEXPIRE h 25 FIELDS 1 a",
        "HEXPIRE h 45 FIELDS 2 b c",
        "TYPE h",
        "HLEN h",
        "HGETALL h",
        "TYPE h",
        "TYPE h",
    ];
    for (step, line) in lines.into_iter().enumerate() {
        (plain.now_ms, cold.now_ms) = (plain.now_ms + 10_000, cold.now_ms + 10_000);
        assert_eq!(cold.run(line), plain.run(line), "{line}");
        spill_all(&mut cold);
        assert_eq!(cold.partition.storage().occupancy().cold_keys, u64::from(step < 7), "{line}");
        assert!(plain.partition.storage().occupancy().resident_bytes < 350);
    }
    assert_eq!(cold.partition.statistics(), plain.partition.statistics());
}

#[test]
fn defragmentation_ends_in_bounded_steps_and_changes_nothing() {
    let mut replica = Replica::new();
    for n in 0..2_000 {
        replica.run(&format!("ZADD large {n} {n:0100}"));
        replica.run(&format!("SETRANGE k{n} {n} x"));
    }
    let (hash, mut position, mut steps) = (replica.partition.state_hash(), Defragmentation::default(), 0);
    while let Some(next) = position.step(&mut replica.partition, 16 << 10) {
        (position, steps) = (next, steps + 1);
    }
    replica.partition.assert_invariants();
    assert!(replica.partition.state_hash() == hash && (150..400).contains(&steps), "{steps}");
}

/// Earlier releases have logged such commands, and refused them.
#[test]
fn only_an_extended_write_makes_a_string_of_over_16_mib() {
    let mut replica = Replica { partition: Partition::new([0; 16]), ..Replica::new() };
    for line in
        ["SETRANGE k 17000000 x", "SETBIT k 140000000 1", "BITFIELD k SET u8 150000000 1", "APPEND k x"]
    {
        let mut write = command(line);
        assert!(write.may_need_large_values() && replica.reply(&write).contains("ERR"), "{line}");
        write.extend();
        assert!(!replica.reply(&write).contains("ERR"), "{line}");
    }
    let hash = replica.partition.state_hash();
    replica.restart();
    assert_eq!(replica.partition.state_hash(), hash);
}
