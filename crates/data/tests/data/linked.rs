//! A linked checkpoint reads no value from disk, holds the state of its beginning, and expands into a snapshot that any release loads.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::internal::spill::{ExpandError, Expander, NamedFiles, SpillArea};
use keypact_data::{LoadError, Loader, Partition};

use crate::replica::{Replica, parse};
use crate::runs::fill;
use crate::spill::{Disk, attach, spill_all};
use crate::workload::{Workload, scale, seeds};

struct Checkpoint {
    chunks: Vec<Bytes>,
    files: NamedFiles,
}

/// Writes a linked checkpoint, and calls `meanwhile` between its chunks.
fn checkpoint(
    replica: &mut Replica,
    area: &SpillArea,
    mut meanwhile: impl FnMut(&mut Replica),
) -> Checkpoint {
    replica.partition.begin_snapshot();
    replica.partition.walker().link_snapshot(area);
    let mut chunks = Vec::new();
    loop {
        let read_bytes = area.counts().read_bytes;
        let Some(chunk) = replica.partition.next_chunk(512) else { break };
        assert_eq!(area.counts().read_bytes, read_bytes);
        chunks.push(chunk);
        meanwhile(replica);
    }
    let files = replica.partition.walker().take_linked_files().expect("it is linked");
    files.sync().expect("the disk has no faults");
    Checkpoint { chunks, files: files.name(area).expect("the disk has no faults") }
}

/// Starts from a copy of the disk, as a node would.
fn restart(checkpoint: &Checkpoint, disk: &Disk) -> (Partition, SpillArea, Disk) {
    let copy = Disk::default();
    let files = disk.with(|files| files.clone());
    let sizes: Vec<_> = files.iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect();
    copy.with(|empty| *empty = files);
    let area = SpillArea::new(Box::new(copy.clone()), true);
    let found = area.begin_start(sizes, 1 << 20);
    let mut loader = Loader::new().with_links(Some(area.clone()));
    checkpoint.chunks.iter().for_each(|chunk| loader.chunk(chunk.clone()).expect("it is intact"));
    drop(loader.take_linked_files().expect("it is linked").into_named());
    found.release();
    let partition = loader.finish().expect("it is whole");
    assert_eq!((area.counts().read_bytes, area.counts().written_bytes), (0, 0));
    (partition, area, copy)
}

fn expand(checkpoint: &Checkpoint, chunk_bytes: usize) -> Result<Vec<Bytes>, ExpandError<Infallible>> {
    let mut expander = Expander::new(Arc::clone(checkpoint.files.files()), chunk_bytes);
    let mut chunks = Vec::new();
    while !expander.is_finished() {
        // A transfer goes back to such clones.
        expander = expander.clone();
        chunks.push(expander.next_chunk(&mut |index| Ok(checkpoint.chunks.get(index as usize).cloned()))?);
    }
    Ok(chunks)
}

fn load(chunks: &[Bytes]) -> Result<Partition, LoadError> {
    let mut loader = Loader::new();
    chunks.iter().try_for_each(|chunk| loader.chunk(chunk.clone()))?;
    loader.finish()
}

fn run_random(replica: &mut Replica, workload: &mut Workload) {
    if let Ok(mut command) = parse(&workload.command()) {
        command.revise();
        replica.reply(&command);
    }
}

fn file_ids(disk: &Disk) -> Vec<u32> {
    disk.with(|files| files.keys().copied().collect())
}

#[test]
fn a_checkpoint_has_the_state_of_its_beginning_while_commands_spills_and_compactions_go_on() {
    for seed in seeds(scale(4, 24)) {
        let mut workload = Workload::new(seed, false);
        let mut replica = Replica::new();
        let (mut area, mut disk) = attach(&mut replica);
        for round in 0..3 {
            fill(&mut replica, 400, 8);
            (0..100).for_each(|_| run_random(&mut replica, &mut workload));
            spill_all(&mut replica);
            // These unseal some runs, and bring some values back.
            (0..30).for_each(|_| run_random(&mut replica, &mut workload));
            let expected = (replica.partition.state_hash(), replica.partition.memory_bytes());
            let stored = checkpoint(&mut replica, &area, |replica| {
                run_random(replica, &mut workload);
                if workload.below(4) == 0 {
                    spill_all(replica);
                }
            });
            replica.run("FLUSHALL");
            spill_all(&mut replica);

            let expanded = load(&expand(&stored, 300).unwrap()).unwrap();
            expanded.assert_invariants();
            assert_eq!(
                (expanded.state_hash(), expanded.memory_bytes()),
                expected,
                "seed {seed}, round {round}"
            );
            (replica.partition, area, disk) = restart(&stored, &disk);
            let restarted = &replica.partition;
            restarted.assert_invariants();
            assert!(restarted.storage().has_cold_values());
            assert_eq!(
                (restarted.state_hash(), restarted.memory_bytes()),
                expected,
                "seed {seed}, round {round}"
            );
        }
        assert_eq!(area.failure(), None);
    }
}

#[test]
fn a_restarted_partition_answers_as_one_in_memory() {
    for seed in seeds(scale(4, 16)) {
        let mut workload = Workload::new(seed, false);
        let [mut plain, mut cold] = [(); 2].map(|()| Replica::new());
        let (area, disk) = attach(&mut cold);
        [&mut plain, &mut cold].into_iter().for_each(|replica| fill(replica, 2_000, 8));
        spill_all(&mut cold);
        let stored = checkpoint(&mut cold, &area, |_| {});
        cold.partition = restart(&stored, &disk).0;
        for step in 0..300 {
            let words = workload.command();
            let Ok(mut command) = parse(&words) else { continue };
            command.revise();
            assert_eq!(cold.reply(&command), plain.reply(&command), "seed {seed}, step {step}: {words:?}");
            if step % 10 == 0 {
                spill_all(&mut cold);
            }
        }
        cold.partition.assert_invariants();
        assert_eq!(cold.partition.state_hash(), plain.partition.state_hash());
    }
}

fn with_strings(count: usize, bytes: usize) -> (Replica, SpillArea, Disk) {
    let mut replica = Replica::new();
    let (area, disk) = attach(&mut replica);
    (0..count).for_each(|n| _ = replica.run(&format!("SET k{n} {n}{} EX 99", "v".repeat(bytes))));
    spill_all(&mut replica);
    (replica, area, disk)
}

#[test]
fn a_file_lasts_until_the_checkpoint_that_names_it_is_released() {
    let (mut replica, area, disk) = with_strings(20, 200);
    let stored = checkpoint(&mut replica, &area, |_| {});
    let named = file_ids(&disk);
    replica.run("FLUSHALL");
    spill_all(&mut replica);
    assert_eq!(file_ids(&disk), named);
    assert_eq!(replica.partition.storage().retired_file_bytes(), area.counts().file_bytes);
    stored.files.release();
    assert_eq!((file_ids(&disk), replica.partition.storage().retired_file_bytes()), (vec![], 0));
}

#[test]
fn a_stop_keeps_the_named_files_and_a_start_deletes_the_others() {
    let (mut replica, area, disk) = with_strings(1, 300);
    let stored = checkpoint(&mut replica, &area, |_| {});
    let named = file_ids(&disk);
    replica.run(&format!("SET later {}", "v".repeat(300)));
    spill_all(&mut replica);
    assert!(file_ids(&disk).len() > named.len());
    assert_eq!(file_ids(&restart(&stored, &disk).2), named);
    drop((replica, stored));
    assert_eq!(file_ids(&disk), named);
}

#[test]
fn a_long_string_is_expanded_in_pieces_and_its_damage_is_found() {
    let (mut replica, area, disk) = with_strings(2, 700_000);
    let stored = checkpoint(&mut replica, &area, |_| {});
    assert_eq!(
        load(&expand(&stored, 1 << 16).unwrap()).unwrap().state_hash(),
        replica.partition.state_hash()
    );
    disk.with(|files| files.values_mut().for_each(|bytes| bytes[100] ^= 1));
    assert!(matches!(expand(&stored, 1 << 16), Err(ExpandError::Unreadable(key)) if key.starts_with(b"k")));
}

#[test]
fn more_stubs_than_are_read_at_once_are_all_expanded() {
    let (mut replica, area, _) = with_strings(10_000, 70);
    let stored = checkpoint(&mut replica, &area, |_| {});
    assert_eq!(
        load(&expand(&stored, 1 << 16).unwrap()).unwrap().state_hash(),
        replica.partition.state_hash()
    );
}

#[test]
fn a_collection_with_a_long_key_is_linked_and_its_key_is_seldom_repeated() {
    const ITEMS: usize = 2_000;
    let key = "k".repeat(6_000);
    let mut replica = Replica::new();
    let (area, disk) = attach(&mut replica);
    for numbers in (0..ITEMS).collect::<Vec<_>>().chunks(100) {
        let items: Vec<String> = numbers.iter().map(|number| format!("{number:040}")).collect();
        replica.run(&format!("RPUSH {key} {}", items.join(" ")));
    }
    spill_all(&mut replica);
    // Runs on disk and pages in memory now alternate.
    (0..ITEMS).step_by(10).for_each(|rank| _ = replica.run(&format!("LSET {key} {rank} changed")));
    let stored = checkpoint(&mut replica, &area, |_| {});
    let expanded = expand(&stored, 1 << 16).unwrap();

    let total_bytes = |chunks: &[Bytes]| chunks.iter().map(Bytes::len).sum::<usize>();
    assert!(total_bytes(&stored.chunks) < 4 * 40 * ITEMS, "{}", total_bytes(&stored.chunks));
    assert!(total_bytes(&expanded) < 4 * 40 * ITEMS, "{}", total_bytes(&expanded));
    for partition in [load(&expanded).unwrap(), restart(&stored, &disk).0] {
        partition.assert_invariants();
        assert_eq!(partition.state_hash(), replica.partition.state_hash());
    }
}

#[test]
fn a_peer_cannot_send_links() {
    let (mut replica, area, _) = with_strings(1, 300);
    assert_eq!(load(&checkpoint(&mut replica, &area, |_| {}).chunks).err(), Some(LoadError::Version));
}

#[test]
fn condemned_files_are_rewritten_although_they_are_full() {
    let (mut replica, area, disk) = with_strings(20, 200);
    fill(&mut replica, 400, 8);
    spill_all(&mut replica);
    let stored = checkpoint(&mut replica, &area, |_| {});
    let (old, hash) = (file_ids(&disk), replica.partition.state_hash());
    replica.partition.spiller().condemn_files();
    spill_all(&mut replica);
    assert!(replica.partition.storage().has_retired_all_condemned() && area.has_condemned_files());
    stored.files.release();
    assert!(!area.has_condemned_files() && file_ids(&disk).iter().all(|id| !old.contains(id)));
    assert_eq!(replica.partition.state_hash(), hash);
}

#[test]
fn the_ids_of_a_stream_are_known_without_the_disk_after_a_restart() {
    let mut replica = Replica::new();
    let (area, disk) = attach(&mut replica);
    fill(&mut replica, 400, 8);
    replica.run("XGROUP CREATE stream0 workers 0");
    replica.run("XREADGROUP GROUP workers one STREAMS stream0 >");
    replica.run("XDEL stream0 0-200");
    spill_all(&mut replica);
    let (partition, area, _) = restart(&checkpoint(&mut replica, &area, |_| {}), &disk);
    let mut restarted = Replica { partition, now_ms: replica.now_ms };
    let reply = restarted.run("XAUTOCLAIM stream0 workers two 3600000 0");
    assert_eq!((reply.as_str(), area.counts().read_bytes), (r#"["0-0", [], ["0-200"]]"#, 0));
}
