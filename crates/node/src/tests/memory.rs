//! The memory budget while a node is down and while it catches up; expired gossip keys while a peer is silent.

use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::resources::memory::Budget;

use super::cluster::{Asked, Cluster, members};
use super::sizes::subset;

const MIB: u64 = 1 << 20;
const LOGGED: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1"];
/// 2 MB of data: eight chunks, and more than the whole budget.
const KEYS: u64 = 250;
const BUDGET: u64 = 3 * MIB / 2;

fn cluster_with(policy: &str, set: impl Fn(&mut NodeOptions)) -> Cluster {
    let mut cluster = Cluster::current(3, set);
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE a REPLICATION {policy}")), Value::ok());
    assert_eq!(cluster.call(1, 1, "DEL a:none"), Value::Integer(0));
    cluster
}

fn groups(cluster: &Cluster) -> Vec<GroupId> {
    let reports = cluster.nodes[&1].replica_reports(cluster.context());
    reports.iter().filter(|report| report.keyspace == "a").map(|report| GroupId(report.group)).collect()
}

fn is_converged(cluster: &Cluster) -> bool {
    let is_equal = |group| {
        cluster.nodes.values().all(|node| node.state_hash(group) == cluster.nodes[&1].state_hash(group))
    };
    groups(cluster).into_iter().all(is_equal)
}

/// A client that writes to node 1 as fast as it may, which is faster than the disks write checkpoints.
#[derive(Default)]
struct Writer {
    pending: Vec<Asked>,
    sent: u64,
}

impl Writer {
    /// Runs until `is_done`, and checks the budget at every node after every step.
    fn run(&mut self, cluster: &mut Cluster, is_done: impl Fn(&Cluster, u64) -> bool) {
        cluster.worlds.values_mut().for_each(|world| world.checkpoints_hang = true);
        for _ in 0..3_000 {
            while self.pending.len() < 8 {
                self.sent += 1;
                self.pending.push(cluster.ask(
                    1,
                    2,
                    &format!("SET a:{} {:0>8000}", self.sent % KEYS, self.sent),
                ));
            }
            cluster.advance(5);
            for id in cluster.nodes.keys().copied().collect::<Vec<_>>() {
                cluster.answer_one(id);
                let report = cluster.nodes[&id].memory_report();
                let used = report.log_bytes + report.snapshot_bytes;
                assert!(used <= report.budget.total, "node {id} after {} writes: {report:?}", self.sent);
            }
            self.pending.retain(|asked| cluster.told(*asked) != "+OK");
            assert!(self.pending.iter().all(|asked| cluster.told(*asked) == "nothing"), "a write failed");
            if is_done(cluster, self.sent) {
                cluster.worlds.values_mut().for_each(|world| world.checkpoints_hang = false);
                assert!(
                    cluster.until_told(&core::mem::take(&mut self.pending)).iter().all(|told| told == "+OK")
                );
                return;
            }
        }
        panic!("not done after {} writes", self.sent);
    }
}

/// Node 3 has all keys and then misses a rewrite of them.
fn after_outage(policy: &str) -> (Cluster, Writer) {
    let mut cluster = cluster_with(policy, |options| options.memory_budget_bytes = Some(BUDGET));
    let mut writer = Writer::default();
    writer.run(&mut cluster, |_, sent| sent >= KEYS);
    cluster.until(is_converged);
    cluster.crash(3, true);
    cluster.advance(3_000);
    writer.run(&mut cluster, |_, sent| sent >= 3 * KEYS);
    (cluster, writer)
}

#[test]
fn the_budget_follows_maxmemory_and_the_limit_of_the_process() {
    // maxmemory, the process's limit and the data; then the budget and the logs' share. In MiB.
    let cases = [
        (1_024, 2_048, 1_024, 448, 336),
        (1_024, 0, 512, 960, 720),
        (64, 32_768, 64, 208, 156),
        (0, 2_048, 1_024, 512, 384),
        (0, 2_048, 2_000, 256, 192),
        (8_192, 512, 0, 384, 192),
        (0, 32_768, 20, 24_556, 252),
    ];
    for (maxmemory, limit, data, total, logs) in cases {
        let mut options = NodeOptions::new(NodeConfig::new(keypact_protocol::NodeId(1), members(1)));
        options.maxmemory_bytes = maxmemory * MIB;
        options.memory_limit_bytes = limit * MIB;
        let budget = Budget::new(&options, data * MIB, 0);
        assert_eq!((budget.total / MIB, budget.logs / MIB), (total, logs), "{maxmemory}, {limit}, {data}");
        assert!(budget.logs + budget.snapshots + budget.clients + budget.peers <= budget.total);
    }
}

#[test]
fn the_logs_of_many_partitions_share_one_budget_while_a_node_is_down() {
    for replication in subset(&LOGGED, &[0]).into_iter().chain(["gossip"]) {
        let (mut cluster, _) = after_outage(&format!("{replication} PARTITIONS 8"));
        cluster.start(3);
        cluster.until(is_converged);
    }
}

#[test]
fn gossip_partitions_are_repaired_a_few_at_a_time() {
    let (mut cluster, _) = after_outage("gossip PARTITIONS 8");
    cluster.start(3);
    let mut peak = 0;
    while !is_converged(&cluster) {
        // Each sync lets every repair in progress advance by one part.
        let world = cluster.worlds.get_mut(&3).unwrap();
        world.disk_hangs = true;
        world.durable = world.log.len() as u64;
        let durable = crate::Event::Durable(keypact_protocol::Lsn(world.durable));
        cluster.input(3, durable);
        cluster.advance(20);
        peak = peak.max(cluster.nodes[&3].memory_report().snapshot_bytes);
        assert!(cluster.now_ns < 120_000_000_000, "the repairs do not end");
    }
    assert!((1..cluster.nodes[&3].used_memory() / 4).contains(&peak), "{peak} bytes existed twice");
}

#[test]
fn one_snapshot_is_enough_under_continuing_writes() {
    for replication in LOGGED {
        let (mut cluster, mut writer) = after_outage(replication);
        let group = groups(&cluster)[0];
        let applied = move |cluster: &Cluster, id| {
            cluster.nodes[&id].plane.groups.get(group).unwrap().core.view().applied
        };
        cluster.start(3);
        writer.run(&mut cluster, |cluster, _| applied(cluster, 3) + 16 >= applied(cluster, 1));
        let caught_up_at = writer.sent;
        assert!(caught_up_at > 3 * KEYS + 16, "{replication}: writes continued");
        writer.run(&mut cluster, |_, sent| sent >= caught_up_at + KEYS);
        cluster.until(is_converged);
        let node = &cluster.nodes[&3];
        assert_eq!(
            (node.counters().snapshots_installed, node.memory_report().reloads),
            (1, 1),
            "{replication}"
        );
    }
}

/// Restarts node 3, and stops its disk once it has dropped its old data.
fn until_reloading(cluster: &mut Cluster) {
    cluster.start(3);
    cluster.worlds.get_mut(&3).unwrap().checkpoints_hang = true;
    for _ in 0..2_000 {
        cluster.advance(5);
        cluster.answer_one(3);
        if cluster.nodes[&3].memory_report().reloads > 0 {
            return assert!(cluster.nodes[&3].used_memory() < 10_000, "the old data is gone");
        }
    }
    panic!("no snapshot arrives");
}

#[test]
fn a_reloading_replica_serves_no_reads_and_survives_a_crash() {
    for replication in subset(&LOGGED, &[0, 2]) {
        let (mut cluster, _) = after_outage(replication);
        until_reloading(&mut cluster);
        assert_eq!(cluster.call(3, 5, "READONLY"), Value::ok());
        assert_eq!(cluster.call(3, 5, "STRLEN a:7"), Value::Integer(8_000), "{replication}");
        cluster.crash(3, true);
        cluster.start(3);
        cluster.until(is_converged);
        assert_eq!(cluster.nodes[&3].counters().snapshots_installed, 0, "{replication}: it has it on disk");
    }
}

#[test]
fn a_peer_that_stalls_in_its_catch_up_does_not_stop_writes() {
    for replication in subset(&LOGGED, &[1]) {
        let (mut cluster, _) = after_outage(replication);
        until_reloading(&mut cluster);
        for n in 0..KEYS {
            assert_eq!(cluster.call(1, 2, &format!("SET a:{n} {n:0>8000}")), Value::ok(), "{replication}");
            assert!((1..=2).all(|id| cluster.nodes[&id].memory_report().log_bytes <= BUDGET));
        }
        cluster.worlds.get_mut(&3).unwrap().checkpoints_hang = false;
        cluster.until(is_converged);
    }
}

/// Writes 1,000 keys of 1 KB that live for 200 ms, at 200 a second.
fn churn(cluster: &mut Cluster) {
    for n in 0..1_000 {
        assert_eq!(cluster.call(1, 1, &format!("SET a:{n} {n:0>1000} PX 200")), Value::ok(), "key {n}");
        cluster.advance(5);
    }
}

#[test]
fn expired_gossip_keys_do_not_fill_the_node_or_return() {
    for silent in [&[3][..], &[2, 3]] {
        let mut cluster = cluster_with("gossip", |options| options.maxmemory_bytes = MIB);
        assert_eq!(cluster.call(1, 1, "SET a:old v PX 3000"), Value::ok());
        assert_eq!(cluster.call(1, 1, "SET a:deleted v"), Value::ok());
        cluster.until(is_converged);
        silent.iter().for_each(|id| cluster.crash(*id, true));
        cluster.advance(7_000);
        assert_eq!(cluster.call(1, 1, "DEL a:deleted"), Value::Integer(1));
        churn(&mut cluster);
        silent.iter().for_each(|id| cluster.start(*id));
        cluster.until(|cluster| {
            is_converged(cluster) && cluster.nodes.values().all(|node| node.used_memory() == 0)
        });
    }
}

#[test]
fn a_full_majority_deletes_expired_keys_and_resets_that_a_silent_peer_knows() {
    let mut cluster = cluster_with("gossip", |options| options.maxmemory_bytes = MIB);
    for n in 0..400 {
        assert_eq!(cluster.call(3, 1, &format!("INCR a:{n:0>1000}")), Value::Integer(1));
        assert_eq!(cluster.call(3, 1, &format!("EXPIRE a:{n:0>1000} 5")), Value::Integer(1));
        if cluster.nodes[&3].used_memory() > MIB / 8 * 7 {
            break;
        }
    }
    cluster.until(is_converged);
    cluster.crash(3, true);
    cluster.advance(10_000);
    churn(&mut cluster);
    assert_eq!(cluster.call(1, 1, "SET order paid"), Value::ok());
}

#[test]
fn a_full_minority_keeps_keys_whose_deadline_the_others_may_extend() {
    let mut cluster = cluster_with("gossip", |options| options.maxmemory_bytes = MIB);
    assert_eq!(cluster.call(1, 1, &format!("SET a:large {}", "v".repeat(800_000))), Value::ok());
    assert_eq!(cluster.call(1, 1, "SET a:session v EX 8"), Value::ok());
    cluster.until(is_converged);
    cluster.loses = Box::new(|from, to, _| from == 1 || to == 1);
    assert_eq!(cluster.call(2, 1, "PERSIST a:session"), Value::Integer(1));
    cluster.advance(20_000);
    assert_eq!(cluster.call(1, 1, "EXISTS a:session"), Value::Integer(0));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(is_converged);
    assert_eq!(cluster.call(1, 1, "EXISTS a:session"), Value::Integer(1));
}
