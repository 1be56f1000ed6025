//! A command on a stream reads only the entries that it returns or removes, and a full node bounds what stays in memory.

use keypact_data::internal::spill::{BookkeepingLimit, SpillArea};
use keypact_data::{Command, entry};

use crate::account::evaluate;
use crate::feed::{AMPLE_BYTES, records_from, with_feed};
use crate::replica::{Replica, command};
use crate::spill::{Disk, attach, spill_all};
use crate::workload::{Workload, scale, seeds};

const MIB: u64 = 1 << 20;
const RUN_BYTES: u64 = 65 << 10;
const ENTRIES: usize = 3_000;

fn revised(line: &str) -> Command {
    let mut command = command(line);
    command.revise();
    command
}

fn run(replica: &mut Replica, line: &str) -> String {
    replica.reply(&revised(line))
}

/// The same data twice: in memory, and in runs.
struct Pair {
    plain: Replica,
    cold: Replica,
    area: SpillArea,
    has_feed: bool,
}

impl Pair {
    fn new(has_feed: bool, has_tiny_runs: bool) -> Pair {
        let [plain, mut cold] =
            [(); 2].map(|()| if has_feed { with_feed(AMPLE_BYTES) } else { Replica::new() });
        let area = SpillArea::new(Box::new(Disk::default()), has_tiny_runs);
        cold.partition.spiller().allow_spills(&area);
        Pair { plain, cold, area, has_feed }
    }

    /// The group `slow` has the first 2,000 entries pending, and `quick` has acknowledged all.
    fn with_backlog(has_feed: bool, id_of: impl Fn(usize) -> String, value_bytes: usize) -> Pair {
        let mut pair = Pair::new(has_feed, false);
        pair.area.limit_cache(4 * MIB);
        for n in 1..=ENTRIES {
            pair.run(&format!("XADD s {} f {n:0value_bytes$}", id_of(n)));
        }
        pair.run("XGROUP CREATE s slow 0");
        pair.run("XGROUP CREATE s quick $");
        pair.run("XREADGROUP GROUP slow one COUNT 2000 STREAMS s >");
        pair
    }

    /// Returns the reply, which must be the same for both.
    fn run(&mut self, line: &str) -> String {
        let reply = run(&mut self.plain, line);
        assert!(run(&mut self.cold, line) == reply, "{line:.100}");
        reply
    }

    /// Moves everything to disk and runs the command. Returns what that has read, and whether it was predicted to need the disk.
    fn measure(&mut self, line: &str) -> (u64, bool) {
        spill_all(&mut self.cold);
        self.area.limit_cache(0);
        self.area.limit_cache(4 * MIB);
        let is_predicted = self.cold.partition.storage().needs_disk(&revised(line));
        let before = self.area.counts().read_bytes;
        self.run(line);
        let read_bytes = self.area.counts().read_bytes - before;
        assert!(is_predicted || read_bytes == 0, "{line} has read without a prediction");
        (read_bytes, is_predicted)
    }

    fn assert_equal(&mut self) {
        self.cold.partition.assert_invariants();
        assert_eq!(self.cold.partition.state_hash(), self.plain.partition.state_hash());
        assert!(!self.has_feed || records_from(&self.cold, 0) == records_from(&self.plain, 0));
    }
}

/// Each command, with the most runs that it may read. An entry has a sixtieth of a run.
const COMMANDS: &[(u64, &str)] = &[
    (0, "XTRIM s MAXLEN 10 ACKED"),
    (0, "XTRIM s MINID ~ 1500 LIMIT 0 ACKED"),
    (1, "XADD s MAXLEN ~ 100 ACKED 3001 f v"),
    (1, "XDEL s 1990"),
    (0, "XDEL s 1990 500-1 1000-1 1500-1"),
    (0, "XDELEX s ACKED IDS 3 500 1000 2500"),
    (0, "XACKDEL s quick IDS 2 500 1000"),
    (1, "XACKDEL s slow ACKED IDS 1 700"),
    (1, "XDELEX s DELREF IDS 1 800"),
    (0, "XAUTOCLAIM s slow two 3600000 0 COUNT 1000"),
    (0, "XAUTOCLAIM s slow two 0 0 COUNT 1000 JUSTID"),
    (2, "XAUTOCLAIM s slow two 0 1200 COUNT 5"),
    (0, "XCLAIM s slow two 3600000 100 900 1900"),
    (0, "XCLAIM s slow two 0 100 900 1900 2500 FORCE JUSTID"),
    (2, "XCLAIM s slow two 0 100 1900"),
    (0, "XNACK s slow FAIL IDS 2 1100 2600 FORCE"),
    (2, "XREADGROUP GROUP slow three COUNT 2 CLAIM 3600000 STREAMS s >"),
    (0, "XREADGROUP GROUP quick three CLAIM 3600000 STREAMS s 0"),
    (1, "XREADGROUP GROUP slow one COUNT 1 STREAMS s 1500"),
    (0, "XPENDING s slow"),
    (0, "XPENDING s slow IDLE 1 - + 2000"),
    (0, "XINFO GROUPS s"),
    (0, "XINFO CONSUMERS s slow"),
    (2, "XINFO STREAM s"),
    (1, "XINFO STREAM s FULL"),
    (1, "XRANGE s 400 2400 COUNT 1"),
    (1, "XREVRANGE s 2400 400 COUNT 1"),
    (0, "XRANGE s 400-1 400-9"),
    (1, "XREAD COUNT 1 STREAMS s 2200"),
    (0, "XSETID s 1500"),
    (0, "XSETID s 4000"),
    (0, "XIDMPRECORD s producer message 1300"),
    (0, "XCFGSET s IDMP-MAXSIZE 5"),
    (0, "XGROUP CREATE s other 1500"),
    (0, "XGROUP SETID s other 2500"),
    (0, "XGROUP CREATECONSUMER s other one"),
    (1, "XTRIM s MINID 300 DELREF"),
    (2, "XADD s MAXLEN ~ 2400 DELREF 4001 f v"),
    (1, "XTRIM s MINID ~ 900 KEEPREF"),
    (0, "XREADGROUP GROUP slow two COUNT 100 STREAMS s 0"),
    (0, "XACK s slow 1000 1500"),
    (2, "XTRIM s MAXLEN 10 ACKED"),
    (0, "XGROUP DELCONSUMER s slow two"),
    (0, "XGROUP DESTROY s slow"),
    (1, "XTRIM s MAXLEN 600 ACKED"),
];

#[test]
fn a_command_reads_only_the_entries_that_it_returns_or_removes() {
    for has_feed in [false, true] {
        let mut pair = Pair::with_backlog(has_feed, |n| n.to_string(), 1_000);
        for (runs_max, line) in COMMANDS {
            let (read_bytes, _) = pair.measure(line);
            assert!(read_bytes <= runs_max * RUN_BYTES, "{line} has read {read_bytes} bytes");
        }
        assert_eq!(pair.run("XLEN s"), ":600");
        pair.assert_equal();
    }
}

#[test]
fn a_short_command_that_needs_only_ids_does_not_wait_for_a_job() {
    let mut pair = Pair::with_backlog(true, |n| format!("{}-{}", 1_700_000_000_000 + n / 7 * 13, n % 7), 100);
    for line in [
        "XAUTOCLAIM s slow two 3600000 1700000001300 JUSTID",
        "XCLAIM s slow two 0 1700000001300-3 JUSTID",
        "XNACK s slow FAIL IDS 1 1700000005200-3 FORCE",
        "XDELEX s ACKED IDS 1 1700000001300-3",
        "XDEL s 1700000001301",
        "XACK s slow 1700000001300-4",
        "XSETID s 1700000001300",
    ] {
        assert_eq!(pair.measure(line), (0, false), "{line}");
    }
    pair.assert_equal();
}

/// These ids are too far apart, and the entries too small, for a run to list them.
#[test]
fn runs_without_a_list_of_ids_are_read_one_at_a_time() {
    let id_of = |n: usize| format!("{}-{}", (n as u64) << 40, n * n * 1_000_003);
    let mut pair = Pair::with_backlog(false, id_of, 300);
    for line in ["XTRIM s MAXLEN 10 ACKED", "XAUTOCLAIM s slow two 3600000 0 COUNT 1000"] {
        assert!(pair.measure(line).0 > 8 * RUN_BYTES, "{line} should have had to read the ids");
        assert!(evaluate(&mut pair.cold, 4 * RUN_BYTES as usize, &[revised(line)]).is_ok(), "{line}");
    }
    pair.assert_equal();
}

fn random_command(workload: &mut Workload, added: &mut usize, id_of: impl Fn(usize) -> String) -> String {
    let mut pick = |words: &[&'static str]| words[workload.below(words.len())];
    let policy = pick(&["KEEPREF", "DELREF", "ACKED", "ACKED"]);
    let group = pick(&["a", "b"]);
    let precision = pick(&["=", "~"]);
    let [first, second] = [(); 2].map(|()| id_of(added.saturating_sub(workload.below(70))));
    let count = 1 + workload.below(12);
    match workload.below(20) {
        0 => format!("XTRIM s MAXLEN {precision} {} {policy}", 30 + 3 * count),
        1 => format!("XTRIM s MINID {precision} {} {policy}", id_of(added.saturating_sub(40 + count))),
        2 => format!("XDELEX s {policy} IDS 2 {first} {second}"),
        3 => format!("XACKDEL s {group} {policy} IDS 2 {first} {second}"),
        4 => format!("XACK s {group} {first} {second}"),
        5 | 6 => format!("XREADGROUP GROUP {group} one COUNT {count} STREAMS s >"),
        7 => format!("XREADGROUP GROUP {group} one COUNT {count} CLAIM 0 STREAMS s {first}"),
        8 => format!("XAUTOCLAIM s {group} two 0 {first} COUNT {count} JUSTID"),
        9 => format!("XCLAIM s {group} two 0 {first} {second} FORCE JUSTID"),
        10 => format!("XNACK s {group} FAIL IDS 2 {first} {second} FORCE"),
        11 => format!("XREVRANGE s {first} {second} COUNT {count}"),
        other => {
            *added += 1;
            let trim = if other == 12 { format!("MAXLEN 50 {policy} ") } else { String::new() };
            format!("XADD s {trim}{} f v", id_of(*added))
        }
    }
}

#[test]
fn random_commands_on_groups_have_the_same_results_in_runs() {
    for seed in seeds(scale(6, 48)) {
        let mut workload = Workload::new(seed, false);
        let mut pair = Pair::new(seed % 2 == 0, true);
        // With the longer steps, only some runs list their ids.
        let step_ms = [1, 1 << 13, 1 << 40][seed as usize % 3];
        let id_of = |n: usize| format!("{}-{}", n / 3 * step_ms, n % 3);
        pair.run("XGROUP CREATE s a 0 MKSTREAM");
        pair.run("XGROUP CREATE s b 0");
        let mut added = 0;
        for _ in 0..800 {
            pair.measure(&random_command(&mut workload, &mut added, id_of));
        }
        assert!(pair.area.counts().read_bytes > 0, "seed {seed}");
        pair.assert_equal();
    }
}

#[test]
fn the_estimate_of_trimming_counts_the_pending_ids_of_deleted_entries() {
    let [short, long] = [10, ENTRIES].map(|deleted| {
        let mut replica = Replica::new();
        for n in 1..=deleted + 2 {
            run(&mut replica, &format!("XADD s {n} f v"));
        }
        run(&mut replica, "XGROUP CREATE s slow 0");
        run(&mut replica, "XREADGROUP GROUP slow one STREAMS s >");
        for n in 2..=deleted + 1 {
            run(&mut replica, &format!("XDEL s {n}"));
        }
        replica
    });
    for line in ["XTRIM s MAXLEN 0 ACKED", "XTRIM s MAXLEN 0 DELREF", "XADD s MAXLEN 1 DELREF * f v"] {
        let [short_ns, long_ns] = [&short, &long].map(|it| it.partition.estimates().cost_ns(&revised(line)));
        assert!(long_ns > 10 * short_ns, "{line}: {short_ns} and {long_ns} ns");
    }
}

#[test]
fn a_full_node_refuses_only_what_adds_to_large_bookkeeping() {
    let mut replica = Replica::new();
    attach(&mut replica);
    let fields: Vec<String> = (0..6_000).map(|n| format!("field{n}")).collect();
    run(&mut replica, &format!("HSET h {} v", fields.join(" v ")));
    for n in 1..=4_000 {
        run(&mut replica, &format!("XADD s {n} f v"));
    }
    for name in ["slow", "quick", "crowded"] {
        run(&mut replica, &format!("XGROUP CREATE s {name} 0"));
    }
    for n in 0..3_500 {
        run(&mut replica, &format!("XGROUP CREATECONSUMER s crowded consumer{n}"));
    }
    run(&mut replica, "XREADGROUP GROUP slow one COUNT 3000 STREAMS s >");
    run(&mut replica, &format!("HEXPIRE h 1000 FIELDS 5000 {}", fields[..5_000].join(" ")));
    spill_all(&mut replica);

    // Whether each command is refused at a node that is over its limit, and at one that is far over it.
    let expectations = [
        ([true, true], "XREADGROUP GROUP slow one COUNT 1 STREAMS s >"),
        ([true, true], "XREADGROUP GROUP slow one CLAIM 3600000 STREAMS s >"),
        ([true, true], "XCLAIM s slow one 0 3500 FORCE"),
        ([true, true], "XNACK s slow FAIL IDS 1 3500 FORCE"),
        ([true, true], "XAUTOCLAIM s crowded newcomer 0 0"),
        ([true, true], "XREADGROUP GROUP crowded newcomer STREAMS s 0"),
        ([true, true], "HEXPIRE h 1000 FIELDS 1 field5500"),
        ([true, true], "HGETEX h FIELDS 1 field5500 PX 1000"),
        ([false, true], "XREADGROUP GROUP quick one STREAMS s >"),
        ([false, false], "XREADGROUP GROUP slow one NOACK STREAMS s >"),
        ([false, false], "XREADGROUP GROUP slow one STREAMS s 0"),
        ([false, false], "XAUTOCLAIM s slow newcomer 0 0"),
        ([false, false], "XAUTOCLAIM s crowded consumer7 0 0"),
        ([false, false], "XCLAIM s slow newcomer 0 7 FORCE"),
        ([false, false], "XACK s slow 7"),
        ([false, false], "HEXPIRE h 5000 FIELDS 1 field7"),
        ([false, false], "HEXPIRE h 0 FIELDS 1 field5500"),
        ([false, false], "HGETEX h PERSIST FIELDS 1 field5500"),
    ];
    let mut is_refused = |write: &Command, used_mib: u64, bookkeeping_mib: u64, partitions| {
        let limit =
            BookkeepingLimit::of_full_node(16 * MIB, used_mib * MIB, bookkeeping_mib * MIB, partitions);
        replica.partition.spiller().limit_bookkeeping(limit);
        replica.partition.storage().exceeds_bookkeeping(write, replica.now_ms)
    };
    for (expected, line) in expectations {
        let alone = revised(line);
        let transaction = entry::batch(None, &[revised("XLEN s"), alone.clone()]);
        for write in [alone, transaction] {
            assert_eq!([17, 64].map(|used_mib| is_refused(&write, used_mib, 9, 16)), expected, "{line}");
            assert!(!is_refused(&write, 64, 7, 16), "{line} is within the node's allowance");
            assert!(!is_refused(&write, 64, 9, 1), "{line} is within the share of a lone partition");
        }
    }
    replica.partition.assert_invariants();
}
