//! Background work beside a client, in virtual time. The nodes' disks are the resource that both need.

use std::collections::BTreeMap;

use keypact_features::FORMAT;
use keypact_protocol::Lsn;
use keypact_resp::Value;
use keypact_support::units::MS;

use super::cluster::{Asked, Cluster, command};
use crate::{Event, NodeInput};

/// A sync takes this long, and one more millisecond for each so many bytes.
const SYNC_MS: u64 = 5;
const BYTES_PER_MS: usize = 16 << 10;
const VALUE_BYTES: usize = 8 << 10;
/// The keys are written in pipelines of this length, which divides the keys of one MiB.
const PIPELINE: usize = 32;
/// With this factor, work costs nothing and never waits.
const FREE: u64 = 0;

/// Three nodes with keyspace `k`, and a client that writes at a fixed rate, whether or not it was answered.
struct Bench {
    cluster: Cluster,
    /// The sync in progress at each node: its end, and its last record.
    syncs: BTreeMap<u64, (u64, u64)>,
    /// A node that does not lead `k` at first.
    client_node: u64,
    /// The client's command in each millisecond.
    load: fn(u64) -> Option<String>,
    pending: Vec<(Asked, u64)>,
    latencies_ms: Vec<u64>,
}

/// As on a busy node, a write usually finds a sync in progress.
fn steady_load(now_ms: u64) -> Option<String> {
    now_ms.is_multiple_of(2).then(|| format!("SET k:live{} v", now_ms % 64))
}

/// The client waits for a reply for about a quarter of its time.
fn light_load(now_ms: u64) -> Option<String> {
    now_ms.is_multiple_of(25).then(|| String::from("SET k:live v"))
}

impl Bench {
    fn new(options: &str, mib: usize, factor: u64, load: fn(u64) -> Option<String>) -> Bench {
        let mut cluster = Cluster::current(3, |options| options.background_cost_factor = factor);
        assert_eq!(cluster.call(1, 1, format!("KEYSPACE CREATE k {options}").trim_end()), Value::ok());
        let leader = cluster.key_leader("k:0");
        let value = "v".repeat(VALUE_BYTES);
        for first in (0..(mib << 20) / VALUE_BYTES).step_by(PIPELINE) {
            let writes = (first..first + PIPELINE).map(|key| command(&format!("SET k:{key} {value}")));
            let asked = cluster.ask_together(leader, 1, writes.collect());
            assert_eq!(cluster.until_told(&asked), ["+OK"; PIPELINE]);
        }
        cluster.input(leader, Event::LogLong(cluster.group_of("k:0")));
        cluster.advance(1_000);
        cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
        let (syncs, pending, latencies_ms) = Default::default();
        let mut bench = Bench { cluster, syncs, client_node: leader % 3 + 1, load, pending, latencies_ms };
        (0..100).for_each(|_| bench.tick());
        bench
    }

    fn now_ms(&self) -> u64 {
        self.cluster.now_ns / MS
    }

    fn tick(&mut self) {
        self.cluster.advance(1);
        let now_ms = self.now_ms();
        for (id, (_, last)) in self.syncs.extract_if(.., |_, (end_ms, _)| *end_ms <= now_ms) {
            self.cluster.worlds.get_mut(&id).expect("it exists").durable = last;
            self.cluster.input(id, NodeInput::Durable(Lsn(last)));
        }
        if let Some(command) = (self.load)(now_ms) {
            self.pending.push((self.cluster.ask(self.client_node, 100 + now_ms % 64, &command), now_ms));
        }
        self.cluster.settle();
        for (id, world) in self.cluster.worlds.iter().filter(|(_, it)| it.durable < it.log.len() as u64) {
            let bytes: usize = world.log[world.durable as usize..].iter().map(|(_, it)| it.len()).sum();
            let end_ms = now_ms + SYNC_MS + (bytes / BYTES_PER_MS) as u64;
            self.syncs.entry(*id).or_insert((end_ms, world.log.len() as u64));
        }
        let answered = self.pending.extract_if(.., |(asked, _)| self.cluster.answer(*asked).is_some());
        for (asked, asked_ms) in answered {
            assert_eq!(self.cluster.told(asked), "+OK");
            self.latencies_ms.push(now_ms - asked_ms);
        }
    }

    fn until(&mut self, holds: impl Fn(&Cluster) -> bool) {
        let limit_ms = self.now_ms() + 20_000;
        while !holds(&self.cluster) {
            assert!(self.now_ms() < limit_ms, "the work does not end");
            self.tick();
        }
    }

    fn call(&mut self, text: &str) -> Value {
        let asked = self.cluster.ask(1, 2, text);
        self.until(|cluster| cluster.answer(asked).is_some());
        let reply = self.cluster.answer(asked).expect("it was answered").clone();
        assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
        reply
    }

    /// Runs a `KEYSPACE` command, and returns the milliseconds until its change or move has ended.
    fn change(&mut self, words: &str) -> u64 {
        let began_ms = self.now_ms();
        self.call(&format!("KEYSPACE {words}"));
        self.until(|cluster| {
            let catalog = cluster.nodes[&1].catalog();
            catalog.topology().relocations().is_empty()
                && catalog.topology().plan().is_empty()
                && !catalog.groups().any(|group| group.is_moving())
        });
        self.now_ms() - began_ms
    }

    /// The 99th percentile and the maximum since the last call.
    fn take_latencies_ms(&mut self) -> (u64, u64) {
        let mut all = core::mem::take(&mut self.latencies_ms);
        all.sort_unstable();
        (all[all.len() * 99 / 100], all[all.len() - 1])
    }

    fn pauses(&self) -> u64 {
        self.cluster.nodes.values().map(|node| node.figures().background.pauses).sum()
    }
}

/// The client is not at the node that copies, which therefore depends on the other node's reports.
#[test]
fn a_change_at_most_doubles_the_latency_of_a_client() {
    let [(normal_ms, p99_ms, longest_ms), (_, unlimited_p99_ms, _)] = [1, FREE].map(|factor| {
        let mut bench = Bench::new("", 16, factor, steady_load);
        let (normal_ms, _) = bench.take_latencies_ms();
        bench.call("KEYSPACE ALTER k PARTITIONS 4");
        // The copy is so short that the commands which its fence holds would reach the 99th percentile.
        bench.until(|cluster| {
            cluster.nodes[&1].catalog().topology().relocation_states().any(|state| state.is_fenced)
        });
        let (p99_ms, longest_ms) = bench.take_latencies_ms();
        bench.until(|cluster| cluster.nodes[&1].catalog().topology().relocation_states().next().is_none());
        (normal_ms, p99_ms, longest_ms.max(bench.take_latencies_ms().1))
    });
    assert!(unlimited_p99_ms > 5 * normal_ms, "{unlimited_p99_ms} ms without yielding");
    assert!(p99_ms <= 2 * normal_ms && longest_ms <= 100, "{normal_ms}, {p99_ms} and {longest_ms} ms");
}

#[test]
fn without_clients_a_change_runs_at_full_speed() {
    let [taken_ms, least_ms] =
        [1, FREE].map(|factor| Bench::new("", 8, factor, |_| None).change("ALTER k PARTITIONS 4"));
    assert!(taken_ms <= least_ms + 300, "{taken_ms} ms instead of {least_ms} ms");
}

/// The allowance is good for 640 KiB a second at first, and the client writes 4 MiB.
#[test]
fn a_copy_catches_up_with_writers_that_exceed_its_allowance() {
    let heavy_load = |now_ms: u64| {
        now_ms.is_multiple_of(2).then(|| format!("SET k:new{now_ms} {}", "w".repeat(VALUE_BYTES)))
    };
    let mut bench = Bench::new("", 1, 100, heavy_load);
    let taken_ms = bench.change("ALTER k REPLICATION chain");
    assert!(bench.pauses() > 0 && taken_ms < 4_000, "{taken_ms} ms");
}

#[test]
fn a_move_yields_but_a_repair_does_not() {
    let mut bench = Bench::new("REPLICAS 1", 4, 1, steady_load);
    let from = bench.cluster.key_leader("k:0");
    bench.call("KEYSPACE ALTER k REPLICAS 2");
    let id = bench.cluster.group_of("k:0");
    bench.until(|it| {
        it.nodes[&1].catalog().group(id).is_some_and(|it| it.replicas.len() == 2 && !it.is_moving())
    });
    let group = bench.cluster.nodes[&1].catalog().group(id).expect("it exists");
    let to = (1..=3).find(|node| group.replicas.iter().all(|it| it.node.0 != *node)).expect("one is free");
    assert_eq!(bench.pauses(), 0);
    bench.change(&format!("MOVE k 0 {from} {to}"));
    assert!(bench.pauses() > 0);
}

/// The client is at a node that neither sends nor receives, so both depend on the reports.
#[test]
fn a_move_speeds_up_only_while_the_load_is_light_at_all_nodes() {
    let loads: [fn(u64) -> Option<String>; 2] = [light_load, steady_load];
    let [(light_ms, light_speedups), (heavy_ms, heavy_speedups)] = loads.map(|load| {
        let mut bench = Bench::new("REPLICAS 1", 16, 10, load);
        let from = bench.cluster.key_leader("k:0");
        let to = bench.client_node % 3 + 1;
        let taken_ms = bench.change(&format!("MOVE k 0 {from} {to}"));
        (taken_ms, [from, to].map(|node| bench.cluster.nodes[&node].transfer_speedup()))
    });
    assert_eq!((light_speedups, heavy_speedups), ([4, 4], [1, 1]));
    assert!(3 * light_ms < 2 * heavy_ms, "{light_ms} ms and {heavy_ms} ms");
}

#[test]
fn transactions_across_partitions_count_as_load() {
    let load = |now_ms: u64| now_ms.is_multiple_of(5).then(|| format!("MSET k:{now_ms} v other{now_ms} v"));
    let mut bench = Bench::new("REPLICAS 1", 4, 10, load);
    // The first transaction waits for its coordinator to be created.
    (0..1_000).for_each(|_| bench.tick());
    assert!(!bench.latencies_ms.is_empty());
    let from = bench.cluster.key_leader("k:0");
    let to = bench.client_node % 3 + 1;
    bench.call(&format!("KEYSPACE MOVE k 0 {from} {to}"));
    for _ in 0..1_000 {
        bench.tick();
        assert_eq!(bench.cluster.nodes[&from].transfer_speedup(), 1);
    }
    assert!(bench.pauses() > 0);
}

#[test]
fn backups_and_scans_yield_only_to_clients() {
    let backup: fn(&mut Bench) = |bench| {
        bench.call(&format!("BACKUP BEGIN {FORMAT}"));
        while bench.call("BACKUP READ") != Value::Null {}
    };
    let scan: fn(&mut Bench) = |bench| {
        let mut position = String::from("0");
        loop {
            let Value::Array(reply) = bench.call(&format!("FEED SCAN k {position} COUNT 1000")) else {
                panic!("a scan answers with an array")
            };
            let Value::Bulk(next) = &reply[0] else { panic!("{:?}", reply[0]) };
            position = String::from_utf8_lossy(next).into_owned();
            if position == "0" {
                break;
            }
        }
    };
    let loads: [fn(u64) -> Option<String>; 2] = [steady_load, |_| None];
    let [busy_ms, idle_ms] = loads.map(|load| {
        [backup, scan].map(|work| {
            let mut bench = Bench::new("FEED 1mb", 8, 1, load);
            let began_ms = bench.now_ms();
            work(&mut bench);
            bench.now_ms() - began_ms
        })
    });
    // The minimum is 8 MB a second, except in the quiet period.
    assert!(busy_ms.iter().all(|ms| (600..1_400).contains(ms)), "{busy_ms:?}");
    assert!(idle_ms.iter().all(|ms| *ms < 400), "{idle_ms:?}");
}

/// The node is not the sender, so only the checkpoint draws on its allowance.
#[test]
fn the_checkpoints_of_targets_yield_and_finish() {
    let mut bench = Bench::new("", 8, 1, steady_load);
    let source = bench.cluster.group_of("k:0");
    bench.call("KEYSPACE ALTER k REPLICATION chain");
    let target = |cluster: &Cluster| cluster.nodes[&1].catalog().groups().last().expect("it exists").id;
    let target = target(&bench.cluster);
    let node = bench.client_node;
    bench.until(|it| it.nodes[&node].partitions().any(|(id, keys)| id == target && keys.len() > 512));
    let began_ms = bench.now_ms();
    let pauses = bench.cluster.nodes[&node].figures().background.pauses;
    let size = |cluster: &Cluster| cluster.worlds[&node].checkpoints.get(&target).map_or(0, |it| it.1.len());
    bench.cluster.input(node, Event::LogLong(target));
    bench.until(|cluster| size(cluster) >= 15);
    assert!(
        bench.cluster.nodes[&node].figures().background.pauses > pauses && bench.now_ms() > began_ms + 50
    );
    assert_eq!(bench.cluster.group_of("k:0"), source, "it has finished before the switch");
}

#[test]
fn a_large_source_is_freed_gradually_unless_its_memory_is_needed() {
    for is_needed in [false, true] {
        let mut bench = Bench::new("", 20, FREE, |_| None);
        bench.change("ALTER k REPLICATION chain");
        let is_freed = |cluster: &Cluster| cluster.nodes[&1].shared.budgets.retired.backlog_bytes() == 0;
        bench.until(|cluster| !is_freed(cluster));
        let began_ms = bench.now_ms();
        if is_needed {
            bench.cluster.nodes.get_mut(&1).unwrap().set_memory_limit(60 << 20);
        }
        bench.until(is_freed);
        let expected_ms = if is_needed { 0..150 } else { 1_000..1_500 };
        assert!(expected_ms.contains(&(bench.now_ms() - began_ms)), "{} ms", bench.now_ms() - began_ms);
    }
}

#[test]
fn a_target_keeps_a_short_log_in_memory_and_recovers_from_its_marks() {
    for replication in ["chain", "leader-follower"] {
        let mut bench = Bench::new("", 14, FREE, |_| None);
        bench.change(&format!("ALTER k REPLICATION {replication}"));
        let cluster = &mut bench.cluster;
        let mut lengths = Vec::new();
        let target = cluster.group_of("k:0");
        for node in 1..=3 {
            let chunks = cluster.worlds[&node].checkpoints[&target].1.len();
            assert!(chunks < 24, "only the first request becomes a checkpoint, but it has {chunks} chunks");
            lengths.push(
                cluster.nodes[&node]
                    .plane
                    .groups
                    .get(target)
                    .map_or(0, |replica| replica.core.view().log_bytes),
            );
        }
        assert!(lengths.iter().all(|bytes| *bytes < 6 << 20), "{lengths:?}");
        let hash = |cluster: &Cluster| {
            cluster.nodes[&1].partitions().find(|(id, _)| *id == target).map(|(_, keys)| keys.state_hash())
        };
        let before = hash(cluster).unwrap();
        cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
        cluster.crash(1, true);
        cluster.start(1);
        cluster.until(|cluster| hash(cluster) == Some(before));
    }
}

#[test]
fn a_worker_applies_an_import_that_would_fit_in_a_turn() {
    let mut cluster = Cluster::current(1, |_| {});
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE k"), Value::ok());
    assert_eq!(cluster.call(1, 1, &format!("SET k:0 {}", "v".repeat(VALUE_BYTES))), Value::ok());
    let source = cluster.group_of("k:0");
    cluster.hold_jobs(1);
    assert_eq!(cluster.call(1, 1, "KEYSPACE ALTER k PARTITIONS 2"), Value::ok());
    cluster.until(|cluster| cluster.held_jobs(1) > 0);
    assert_eq!(cluster.group_of("k:0"), source);
    cluster.release_jobs(1);
    cluster.until(|cluster| cluster.group_of("k:0") != source);
    assert_eq!(cluster.call(1, 1, "STRLEN k:0"), Value::Integer(VALUE_BYTES as i64));
}
