//! A collection whose runs are on disk behaves as one in memory, and a command reads only the runs that it uses.

use keypact_data::internal::feed::{self, Setting};
use keypact_data::internal::spill::{Needs, SpillArea, unless_read_fails};
use keypact_data::internal::{Supplier, Wanted};
use keypact_data::relocation::{Format, Selector};
use keypact_data::{Command, Loader, entry};

use crate::account::{evaluate, metered};
use crate::feed::{AMPLE_BYTES, records_from, with_feed};
use crate::replica::{Replica, command, parse, restore};
use crate::spill::{Disk, next_chunk, spill_all};
use crate::story::render;
use crate::workload::{Workload, scale, seeds};

/// The items of each collection in the tests with runs of the real size.
const ITEMS: usize = 30_000;
const KEYS: [&str; 5] = ["list0", "hash0", "set0", "zset0", "stream0"];

/// Adds `count` items to a collection of each type. The values have `value_bytes`, and the members are those of the workload.
pub(crate) fn fill(replica: &mut Replica, count: usize, value_bytes: usize) {
    let numbers: Vec<usize> = (0..count).collect();
    for batch in numbers.chunks(200) {
        let words =
            |word: &dyn Fn(usize) -> String| batch.iter().map(|n| word(*n)).collect::<Vec<_>>().join(" ");
        let padding = if value_bytes > 20 { value_bytes } else { 0 };
        replica.run(&format!("RPUSH list0 {}", words(&|n| format!("m{n:0padding$}"))));
        replica.run(&format!("HSET hash0 {}", words(&|n| format!("m{n} {n:0value_bytes$}"))));
        replica.run(&format!("SADD set0 {}", words(&|n| format!("m{n:0padding$}"))));
        replica.run(&format!("ZADD zset0 {}", words(&|n| format!("{} m{n:0padding$}", n * 7 % count))));
    }
    for n in numbers {
        replica.run(&format!("XADD stream0 0-{} f {n:0value_bytes$}", n + 1));
    }
}

/// A partition with runs of the real size, all on disk.
fn with_large_collections() -> (Replica, SpillArea, Disk) {
    let (mut replica, disk) = (Replica::new(), Disk::default());
    let area = SpillArea::new(Box::new(disk.clone()), false);
    replica.partition.spiller().allow_spills(&area);
    fill(&mut replica, ITEMS, 100);
    spill_all(&mut replica);
    (replica, area, disk)
}

/// Runs a command as a node does. Returns the reply and the bytes that were read for it.
fn run_counting(replica: &mut Replica, area: &SpillArea, line: &str) -> (String, u64) {
    let (command, before) = (command(line), area.counts().read_bytes);
    let reply = match command.spec().is_write() {
        true => replica.reply(&command),
        false => render(&replica.partition.spiller().load_and_read(0, &command), false),
    };
    (reply, area.counts().read_bytes - before)
}

/// Whether a write, or a transaction of several commands, can be evaluated within so much memory.
fn fits(replica: &mut Replica, request_bytes: usize, lines: &[&str]) -> bool {
    let write = match &lines.iter().map(|line| as_marked(line)).collect::<Vec<_>>()[..] {
        [write] => write.clone(),
        commands => entry::batch(None, commands),
    };
    evaluate(replica, request_bytes, &[write]).is_ok()
}

/// The command as a node sends it.
fn as_marked(line: &str) -> Command {
    let mut command = command(line);
    command.mark_version_5(command.is_changed_in_version_5().then_some(64 << 20));
    command
}

#[test]
fn random_commands_have_the_same_results_and_read_only_when_that_was_predicted() {
    let (mut predicted, mut unpredicted) = (0, 0);
    for seed in seeds(scale(6, 24)) {
        let mut workload = Workload::new(seed, false);
        let has_feed = seed % 3 == 0;
        let [mut plain, mut cold] =
            [(); 2].map(|()| if has_feed { with_feed(AMPLE_BYTES) } else { Replica::new() });
        let (area, _) = crate::spill::attach(&mut cold);
        area.limit_cache([0, 4 << 10, 64 << 10, 4 << 20][workload.below(4)]);
        for step in 0..500 {
            if step % 100 == 0 {
                [&mut plain, &mut cold].into_iter().for_each(|replica| fill(replica, 400, 8));
                spill_all(&mut cold);
            }
            let words = workload.command();
            let Ok(mut command) = parse(&words) else { continue };
            command.revise();
            plain.now_ms += [1, 1, 1, 900][workload.below(4)];
            cold.now_ms = plain.now_ms;
            if workload.below(2) == 0 {
                let loaded = cold.partition.storage().needs(&command).into_load().run();
                cold.partition.spiller().install(loaded);
            }
            let before = area.counts().read_bytes;
            let mut needs = Needs::new(&cold.partition.storage());
            needs.add(&command);
            needs.add_expiry(cold.now_ms);
            let is_predicted = !needs.is_empty();
            drop(needs);
            assert!(cold.partition.estimates().cost_ns(&command) > 0);
            assert_eq!(area.counts().read_bytes, before, "seed {seed}: a prediction has read for {words:?}");
            assert_eq!(cold.reply(&command), plain.reply(&command), "seed {seed}, step {step}: {words:?}");
            assert!(
                is_predicted || area.counts().read_bytes == before,
                "seed {seed}, step {step}: {words:?}"
            );
            *(if is_predicted { &mut predicted } else { &mut unpredicted }) += 1;
            if workload.below(3) == 0 {
                spill_all(&mut cold);
            }
            assert_eq!(cold.partition.memory_bytes(), plain.partition.memory_bytes());
        }
        cold.partition.assert_invariants();
        assert_eq!((cold.partition.state_hash(), area.failure()), (plain.partition.state_hash(), None));
        if has_feed {
            assert!(records_from(&cold, 0) == records_from(&plain, 0), "seed {seed}");
        }
    }
    assert!(predicted > 100 && unpredicted > 100, "{predicted} and {unpredicted}");
}

#[test]
fn a_command_reads_only_the_part_that_it_uses() {
    let (mut replica, area, _) = with_large_collections();
    let mut plain = Replica::new();
    fill(&mut plain, ITEMS, 100);
    let resident_bytes = replica.partition.storage().occupancy().resident_bytes;
    assert!(resident_bytes < plain.partition.memory_bytes() / 20, "{resident_bytes}");
    let member = format!("m{:0100}", 12_345);
    let expectations = [
        (0, "LLEN list0".to_owned()),
        (0, "HLEN hash0".to_owned()),
        (0, "ZCARD zset0".to_owned()),
        (0, "XLEN stream0".to_owned()),
        (32, "HGET hash0 m777".to_owned()),
        (64, "HSET hash0 m20000 new".to_owned()),
        (32, format!("SISMEMBER set0 {member}")),
        (128, format!("ZADD zset0 5 {member}")),
        (64, "ZRANGE zset0 15000 15009".to_owned()),
        (128, "LINDEX list0 15000".to_owned()),
        (128, "RPUSH list0 last".to_owned()),
        (128, "LPOP list0".to_owned()),
        (256, "LTRIM list0 5000 -5000".to_owned()),
        (128, "XRANGE stream0 0-20000 + COUNT 5".to_owned()),
        (128, "XADD stream0 1-1 f v".to_owned()),
        (256, "XTRIM stream0 MAXLEN 100".to_owned()),
        (64, "HSCAN hash0 0".to_owned()),
        (0, "RENAME set0 other".to_owned()),
        (0, "COPY zset0 copy".to_owned()),
        (0, "PEXPIRE list0 100000".to_owned()),
        (0, "DEL hash0".to_owned()),
    ];
    for (kib_max, line) in expectations {
        let (reply, read_bytes) = run_counting(&mut replica, &area, &line);
        assert_eq!(reply, plain.run(&line), "{line}");
        assert!(read_bytes <= kib_max << 10, "{line} has read {read_bytes} bytes");
    }
}

#[test]
fn a_command_that_needs_too_much_is_refused_early() {
    let (mut replica, area, _) = with_large_collections();
    let limit_bytes = 512 << 10;
    for line in
        ["LRANGE list0 0 -1", "HGETALL hash0", "SMEMBERS set0", "ZRANGE zset0 0 -1", "XRANGE stream0 - +"]
    {
        let ((reply, read_bytes), _) = metered(limit_bytes, || run_counting(&mut replica, &area, line));
        assert!(reply.contains("OOM the command needs more") && read_bytes < 1 << 20, "{line}: {read_bytes}");
    }
    for line in ["LPOP list0 30000", "SINTERSTORE other set0 set0", "ZRANGESTORE other zset0 0 -1"] {
        assert!(!fits(&mut replica, limit_bytes, &[line]), "{line}");
    }
    for line in ["LPOP list0 100", "LREM list0 0 absent", "LTRIM list0 0 0", "ZREMRANGEBYRANK zset0 5 -5"] {
        assert!(fits(&mut replica, limit_bytes, &[line]), "{line}");
    }
    let ((reply, _), _) = metered(limit_bytes, || run_counting(&mut replica, &area, "LPOS list0 absent"));
    assert_eq!(reply, replica.run("GET absent"));
}

#[test]
fn the_commands_of_a_transaction_are_checked_in_order_and_together() {
    let (mut replica, ..) = with_large_collections();
    let limit_bytes = 5 << 20;
    assert!(fits(&mut replica, limit_bytes, &["RENAME list0 new"]));
    assert!(fits(&mut replica, limit_bytes, &["RENAME list0 new", "LRANGE new 0 9"]));
    assert!(!fits(&mut replica, limit_bytes, &["RENAME list0 new", "LRANGE new 0 -1", "DEL new"]));
    assert!(fits(&mut replica, limit_bytes, &["LRANGE list0 0 4999", "LTRIM list0 5000 -1"]));
    assert!(fits(&mut replica, limit_bytes, &["LPOP list0 12000"]));
    assert!(!fits(&mut replica, limit_bytes, &["LPOP list0 12000"; 2]));
    let mut many = vec!["MSET a 1 b 2"; 5_000];
    many.push("LRANGE list0 0 -1");
    assert!(!fits(&mut replica, limit_bytes, &many));
}

#[test]
fn what_a_feed_would_record_counts_towards_the_limit() {
    let (mut replica, ..) = with_large_collections();
    let limit_bytes = 2_500 << 10;
    assert!(replica.apply(&feed::configure(Setting { version: 1, limit_bytes: AMPLE_BYTES })).is_ok());
    for lines in [
        &["ZREMRANGEBYSCORE zset0 -inf +inf"][..],
        &["SET a 1", "ZREMRANGEBYRANK zset0 0 -2"],
        &["RENAME set0 new"],
    ] {
        assert!(!fits(&mut replica, limit_bytes, lines), "{lines:?}");
    }
    assert!(fits(&mut replica, limit_bytes, &["ZREMRANGEBYRANK zset0 0 999"]));
}

/// The main thread asks this for blocked clients. Seeds 1221 and 1229 of `swarm` found that it read the disk.
#[test]
fn the_entries_for_a_blocked_consumer_are_counted_without_the_disk() {
    let (mut replica, area, _) = with_large_collections();
    replica.run("XGROUP CREATE stream0 workers 0-20000");
    spill_all(&mut replica);
    let before = area.counts().read_bytes;
    let count = |wanted| replica.partition.supply(b"stream0", &wanted, 0).elements.unwrap();
    assert!((10_000..11_000).contains(&count(Wanted::Undelivered("workers".into()))));
    assert!(count(Wanted::After(ITEMS as u128 - 1)) > 0);
    assert_eq!((count(Wanted::After(ITEMS as u128)), area.counts().read_bytes), (0, before));
}

#[test]
fn a_write_to_all_runs_does_not_bring_them_all_into_memory() {
    let (mut plain, mut cold) = (Replica::new(), Replica::new());
    crate::spill::attach(&mut cold);
    [&mut plain, &mut cold].into_iter().for_each(|replica| fill(replica, 3_000, 100));
    spill_all(&mut cold);
    let fields: Vec<String> = (0..3_000).map(|n| format!("m{n} {:0100}", n + 1)).collect();
    for line in [format!("HSET hash0 {}", fields.join(" ")), "ZREMRANGEBYRANK zset0 5 2500".to_owned()] {
        assert_eq!(cold.run(&line), plain.run(&line));
        let spillable_bytes = cold.partition.storage().occupancy().spillable_bytes;
        assert!(spillable_bytes < 64 << 10, "{spillable_bytes}");
    }
    cold.partition.assert_invariants();
    assert_eq!(cold.partition.state_hash(), plain.partition.state_hash());
}

/// The result kept the count of the runs that had been unsealed for it. So the next write, on the main thread, wrote them back.
#[test]
fn a_write_that_needs_no_run_does_not_use_the_disk_after_a_stored_result() {
    for removed in 1..10 {
        let mut replica = Replica::new();
        let (area, _) = crate::spill::attach(&mut replica);
        fill(&mut replica, 400, 21);
        let members: Vec<String> = (0..removed).map(|n| format!("m{n:021}")).collect();
        replica.run(&format!("SADD other {}", members.join(" ")));
        spill_all(&mut replica);
        replica.run("SDIFFSTORE set0 set0 other");

        // With its runs in the cache, the write needs no job.
        area.limit_cache(4 << 20);
        let add = command("SADD set0 new");
        let loaded = replica.partition.storage().needs(&add).into_load().run();
        replica.partition.spiller().install(loaded);
        assert!(replica.partition.storage().needs(&add).is_empty());
        let written_bytes = area.counts().written_bytes;
        replica.reply(&add);
        assert_eq!(area.counts().written_bytes, written_bytes, "{removed} removed");
    }
}

#[test]
fn removed_items_give_their_space_back() {
    let mut replica = Replica::new();
    let (area, disk) = crate::spill::attach(&mut replica);
    fill(&mut replica, 3_000, 100);
    spill_all(&mut replica);
    let full_bytes = area.counts().file_bytes;
    for line in [
        "LTRIM list0 0 99",
        "XTRIM stream0 MAXLEN 100",
        "ZREMRANGEBYRANK zset0 100 -1",
        "SPOP set0 2900",
        "DEL hash0",
    ] {
        replica.run(line);
        replica.partition.reclaim(usize::MAX);
        spill_all(&mut replica);
    }
    assert!(area.counts().file_bytes < full_bytes / 10, "{} of {full_bytes}", area.counts().file_bytes);
    replica.run(&format!("DEL {}", KEYS.join(" ")));
    replica.partition.reclaim(usize::MAX);
    spill_all(&mut replica);
    assert_eq!(disk.with(|files| files.len()), 0);
}

#[test]
fn a_snapshot_keeps_its_runs_and_is_loaded_within_its_memory() {
    let (mut replica, area, _) = with_large_collections();
    let hash = replica.partition.state_hash();
    replica.partition.begin_snapshot();
    let mut chunks = Vec::new();
    for key in KEYS {
        chunks.extend(next_chunk(&mut replica.partition));
        replica.run(&format!("DEL {key}"));
        spill_all(&mut replica);
    }
    chunks.extend(core::iter::from_fn(|| next_chunk(&mut replica.partition)));
    assert_eq!(restore(&chunks).state_hash(), hash);

    let (mut loader, before) = (Loader::spilling(area.clone(), 256 << 10), area.counts().file_bytes);
    for chunk in chunks {
        loader.chunk(chunk).unwrap();
        loader.plan_spill().into_iter().for_each(|spill| drop(loader.finish_spill(spill.run())));
    }
    let loaded = loader.finish().unwrap();
    let spillable_bytes = loaded.storage().occupancy().spillable_bytes;
    assert!(spillable_bytes < loaded.memory_bytes() / 4, "{spillable_bytes}");
    assert!(loaded.state_hash() == hash && area.counts().file_bytes > before);
}

#[test]
fn a_copy_keeps_no_page_of_a_collection_in_memory() {
    let (mut replica, ..) = with_large_collections();
    replica.partition.walker().begin_copy(1, Selector::All, Format::Logged);
    for round in 0..2 {
        // The highest scores stay on disk, because only a collection that has runs is sealed for a copy.
        for n in (0..ITEMS * 9 / 10).step_by(20) {
            replica.run(&format!("ZADD zset0 {n} added{round}-{n}"));
        }
        let spillable_bytes = replica.partition.storage().occupancy().spillable_bytes;
        assert!(spillable_bytes > 4 << 20, "{spillable_bytes} bytes are too few for several steps");
        while !replica.partition.walker().copy_step(1, 64 << 10, &mut |_, _| ()).unwrap().is_drained {
            replica.partition.spiller().read_ahead();
        }
        // The copy has a clone of each collection, and all of their pages are in runs, which leave memory together.
        let spill = replica.partition.spiller().plan_spill(1, 0).unwrap();
        replica.partition.spiller().finish_spill(spill.run());
        assert_eq!(replica.partition.storage().occupancy().spillable_bytes, 0);
    }
}

#[test]
fn a_damaged_run_is_a_failure_and_not_a_missing_item() {
    let (mut replica, area, disk) = with_large_collections();
    disk.with(|files| {
        files.values_mut().flat_map(|file| file.iter_mut().step_by(1_000)).for_each(|byte| *byte ^= 1)
    });
    assert_eq!(unless_read_fails(|| run_counting(&mut replica, &area, "HGET hash0 m777")), None);
    assert!(area.failure().is_some_and(|failure| failure.contains("checksum")));
}
