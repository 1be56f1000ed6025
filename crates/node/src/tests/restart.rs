//! When checkpoints are written: by the time that the log takes to replay, before a stop, and in proportion to the log.

use keypact_protocol::GroupId;
use keypact_replica::MARKS;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::Env;

use super::cluster::Cluster;
use super::sizes::{pairs, scale, subset};
use crate::Event;

const LOGGED: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1"];

/// Three nodes with keyspace `a`, and its group.
pub(super) fn cluster_with(policy: &str, set: impl Fn(&mut NodeOptions)) -> (Cluster, GroupId) {
    let mut cluster = Cluster::current(3, set);
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE a REPLICATION {policy}")), Value::ok());
    assert_eq!(cluster.call(1, 1, "DEL a:none"), Value::Integer(0));
    let group = cluster.nodes[&1].catalog().resolve(0, b"a:").unwrap();
    (cluster, group)
}

pub(super) fn until_converged(cluster: &mut Cluster, group: GroupId) -> u64 {
    let hash = |cluster: &Cluster, id| cluster.nodes[&id].state_hash(group);
    cluster.until(|cluster| {
        hash(cluster, 1).is_some() && cluster.nodes.keys().all(|id| hash(cluster, *id) == hash(cluster, 1))
    });
    hash(cluster, 1).unwrap()
}

/// The sizes of the checkpoints of keyspace `a` that a node has written since it started.
fn checkpoints(cluster: &Cluster, id: u64) -> Vec<usize> {
    let messages = cluster.worlds[&id].logged.iter().map(|event| &event.message);
    let written = messages.filter_map(|message| message.strip_prefix("a: wrote a checkpoint at index "));
    written.map(|rest| rest.split(' ').nth(1).unwrap().parse().unwrap()).collect()
}

pub(super) fn add_members(cluster: &mut Cluster, key: &str, count: i64) {
    let members: String = (0..count).map(|n| format!(" m{n}")).collect();
    assert_eq!(cluster.call(1, 1, &format!("SADD {key}{members}")), Value::Integer(count));
}

/// Computes short entries that take about this long to apply.
fn unions(cluster: &mut Cluster, group: GroupId, ms: u64) {
    const UNION: &str = "SUNIONSTORE a:union a:set a:set";
    let cost_ns = |cluster: &Cluster| {
        let (_, partition) = cluster.nodes[&1].partitions().find(|(id, _)| *id == group).unwrap();
        partition.estimates().cost_ns(&super::cluster::command(UNION))
    };
    until_converged(cluster, group);
    for _ in 0..=ms * 1_000_000 / cost_ns(cluster) {
        // Raft sends entries to a follower that the commit does not need only after a delay.
        cluster.advance(6);
        assert_eq!(cluster.call(1, 1, UNION), Value::Integer(2_000));
    }
    cluster.advance(200);
}

#[test]
fn a_log_that_is_slow_to_replay_is_checkpointed_on_every_replica() {
    for policy in subset(&LOGGED, &[2]) {
        let (mut cluster, group) = cluster_with(policy, |options| options.replay_limit_ms = 20);
        add_members(&mut cluster, "a:set", 2_000);
        unions(&mut cluster, group, 10);
        assert!((1..=3).all(|id| checkpoints(&cluster, id).is_empty()), "{policy}");
        unions(&mut cluster, group, 40);
        for id in 1..=3 {
            let count = checkpoints(&cluster, id).len();
            assert!((2..=3).contains(&count), "{policy}, node {id}: {count}");
        }
    }
}

#[test]
fn the_limit_on_replay_is_for_the_whole_node() {
    let (mut cluster, group) = cluster_with("raft", |options| options.replay_limit_ms = 30);
    add_members(&mut cluster, "a:set", 2_000);
    add_members(&mut cluster, "set", 2_000);
    unions(&mut cluster, group, 20);
    let mut count = 0;
    while checkpoints(&cluster, 1).is_empty() {
        assert_eq!(cluster.call(1, 1, "SUNIONSTORE union set set"), Value::Integer(2_000));
        count += 1;
        assert!(count < 1_000, "the idle group is never checkpointed");
    }
}

#[test]
fn a_stopping_node_checkpoints_what_is_slow_to_replay() {
    for policy in LOGGED {
        let (mut cluster, group) = cluster_with(policy, |options| options.replay_limit_ms = 200);
        let stop = |cluster: &mut Cluster, id| {
            let context = cluster.context();
            let world = cluster.worlds.get_mut(&id).unwrap();
            let node = cluster.nodes.get_mut(&id).unwrap();
            node.transfer_leadership(context, world);
            let (remaining, _) = node.checkpoint_before_stop(context, world);
            cluster.input(id, Event::Wake);
            cluster.advance(2);
            remaining
        };
        add_members(&mut cluster, "a:set", 2_000);
        unions(&mut cluster, group, 15);
        assert_eq!(stop(&mut cluster, 3), 1, "{policy}");
        assert_eq!((stop(&mut cluster, 3), checkpoints(&cluster, 3).len()), (0, 1), "{policy}");
        cluster.crash(3, true);
        cluster.start(3);
        until_converged(&mut cluster, group);
        assert_eq!((stop(&mut cluster, 3), checkpoints(&cluster, 3).len()), (0, 0), "{policy}");
    }
}

const KEYS: usize = 250;
const VALUE_BYTES: usize = 8_000;

/// 2 MB of data, which is 16 times what the protocols keep between two checkpoints.
fn large(policy: &str, set: impl Fn(&mut NodeOptions)) -> (Cluster, GroupId) {
    let (mut cluster, group) = cluster_with(policy, |options| {
        options.config.value_limit_bytes = 64 << 10;
        options.config.checkpoint_after_bytes = 64 << 10;
        options.config.tail_limit_bytes = 512 << 10;
        set(options);
    });
    write(&mut cluster, 0..KEYS);
    (cluster, group)
}

fn write(cluster: &mut Cluster, numbers: core::ops::Range<usize>) {
    write_at(cluster, 1, numbers);
}

fn write_at(cluster: &mut Cluster, id: u64, numbers: core::ops::Range<usize>) {
    let padding = "v".repeat(VALUE_BYTES);
    for n in numbers {
        assert_eq!(cluster.call(id, 1, &format!("SET a:{} {n}{padding}", n % KEYS)), Value::ok());
        cluster.advance(6);
    }
}

#[test]
fn checkpoints_of_a_large_partition_write_at_most_twice_the_log() {
    const BUDGET: u64 = 384 << 10;
    for (policy, budget) in pairs(&LOGGED, &[Some(BUDGET), None]) {
        let (mut cluster, group) = large(policy, |options| options.memory_budget_bytes = budget);
        cluster.worlds.values_mut().for_each(|world| world.logged.clear());
        let oldest_needed = |cluster: &Cluster| {
            let replica = cluster.nodes[&1].plane.groups.get(group).unwrap();
            replica.storage.oldest_needed_lsn(&replica.core)
        };
        let released = oldest_needed(&cluster);
        write(&mut cluster, 0..2 * KEYS);
        for id in 1..=3 {
            let ratio =
                checkpoints(&cluster, id).iter().sum::<usize>() as f64 / (2 * KEYS * VALUE_BYTES) as f64;
            assert!((1.0..2.1).contains(&ratio), "{policy}, {budget:?}, node {id}: {ratio}");
            assert!(cluster.nodes[&id].memory_report().log_bytes < BUDGET / 2);
        }
        assert!(oldest_needed(&cluster) > released);
    }
}

#[test]
fn recovery_applies_marked_entries_instead_of_holding_them() {
    for policy in LOGGED {
        let (mut cluster, group) = large(policy, |_| ());
        for round in 0..scale(2, 6) {
            write(&mut cluster, round * 37..round * 37 + 37);
            assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(round as i64 + 1), "{policy}");
            let hash = until_converged(&mut cluster, group);
            (1..=3).for_each(|id| cluster.crash(id, true));
            let node = cluster.recover(1).unwrap();
            let tail = node.plane.groups.get(group).unwrap().core.adapter.tail().unwrap();
            assert!(tail.len_bytes() < 160 << 10, "{policy}: {} bytes in memory", tail.len_bytes());
            (1..=3).for_each(|id| cluster.start(id));
            cluster.until(|cluster| cluster.nodes.values().all(|node| node.state_hash(group) == Some(hash)));
            cluster.advance(3_000);
        }
    }
}

/// Where the last entry is at a mark, the protocol has nothing to checkpoint.
#[test]
fn a_peer_behind_a_mark_gets_a_new_checkpoint() {
    for policy in subset(&LOGGED, &[0]) {
        let (mut cluster, group) = large(policy, |_| ());
        for (is_at_mark, numbers) in [(false, 1_000..1_040), (true, 2_000..2_040)] {
            cluster.crash(3, true);
            cluster.advance(3_000);
            (1..=2).for_each(|id| cluster.input(id, Event::LogLong(group)));
            write(&mut cluster, numbers);
            cluster.advance(200);
            for id in (1..=2).filter(|_| is_at_mark) {
                let context = cluster.context();
                let io = cluster.worlds.get_mut(&id).unwrap();
                let node = cluster.nodes.get_mut(&id).unwrap();
                let env = &mut Env { shared: &mut node.shared, io, context };
                node.plane.groups.activate(group, env.shared).unwrap().force_checkpoint(env);
                cluster.input(id, Event::Wake);
                cluster.settle();
                assert_eq!(cluster.nodes[&id].plane.groups.get(group).unwrap().core.view().log_bytes, 0);
            }
            cluster.worlds.values_mut().for_each(|world| world.logged.clear());
            cluster.start(3);
            until_converged(&mut cluster, group);
            let written = checkpoints(&cluster, 1).len() + checkpoints(&cluster, 2).len();
            assert_eq!((written, cluster.nodes[&3].counters().snapshots_installed), (1, 1), "{policy}");
            cluster.crash(3, true);
            cluster.start(3);
            until_converged(&mut cluster, group);
            cluster.advance(3_000);
        }
    }
}

/// The protocol postpones checkpoints while it sends a snapshot, and the snapshot waits for a checkpoint beyond the mark.
#[test]
fn a_snapshot_whose_first_chunk_was_lost_starts_again_after_a_mark() {
    for policy in subset(&LOGGED, &[1]) {
        let (mut cluster, group) = large(policy, |_| ());
        cluster.crash(3, true);
        cluster.advance(3_000);
        (1..=2).for_each(|id| cluster.input(id, Event::LogLong(group)));
        write(&mut cluster, 1_000..1_040);
        let is_cut = std::rc::Rc::new(std::cell::Cell::new(false));
        let has_lost_chunk = is_cut.clone();
        cluster.loses = Box::new(move |from, to, frame| {
            is_cut.set(is_cut.get() || (to == 3 && super::cluster::encoded(frame).len() > 200_000));
            is_cut.get() && (from == 3 || to == 3)
        });
        cluster.start(3);
        cluster.until(|_| has_lost_chunk.get());
        cluster.advance(3_000);
        write(&mut cluster, 2_000..2_040);
        cluster.loses = Box::new(|_, _, _| false);
        until_converged(&mut cluster, group);
    }
}

#[test]
fn marks_over_entries_that_were_rolled_back_are_ignored() {
    let (mut cluster, group) = large("leader-follower ACKS 0", |_| ());
    let leads =
        move |cluster: &Cluster, id: u64| cluster.nodes[&id].plane.groups.get(group).unwrap().core.leads();
    let old = (1..=3).find(|id| leads(&cluster, *id)).unwrap();
    (1..=3).for_each(|id| cluster.input(id, Event::LogLong(group)));
    let hash = until_converged(&mut cluster, group);
    cluster.loses = Box::new(move |from, to, _| from == old || to == old);
    let before = cluster.worlds[&old].log.len();
    write_at(&mut cluster, old, 1_000..1_020);
    assert!(cluster.worlds[&old].log[before..].iter().any(|(group, _)| *group == MARKS));
    cluster.until(|cluster| (1..=3).any(|id| id != old && leads(cluster, id)));
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(until_converged(&mut cluster, group), hash);
    cluster.crash(old, true);
    assert_eq!(cluster.recover(old).unwrap().state_hash(group), Some(hash));
}

#[test]
fn no_marks_are_written_before_version_3() {
    let (cluster, _) = large("raft", |options| options.highest_version = 2);
    let world = &cluster.worlds[&1];
    assert!(world.log.iter().all(|(group, _)| *group != MARKS));
    assert!(world.checkpoints.values().all(|(meta, _)| meta[0] != 0xff));
}

#[test]
fn a_checkpoint_advances_by_several_chunks_with_each_job() {
    let mut cluster = Cluster::current(1, |options| options.inline_budget_ns = 20_000);
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a"), Value::ok());
    let group = cluster.nodes[&1].catalog().resolve(0, b"a:").unwrap();
    write(&mut cluster, 0..KEYS);
    add_members(&mut cluster, "a:set", 2_000);
    cluster.hold_jobs(1);
    cluster.input(1, Event::LogLong(group));
    // The read behind each write ends a job.
    for session in 1..=10 {
        cluster.ask(1, session, "SUNIONSTORE a:union a:set a:set");
        cluster.ask(1, session, "EXISTS a:union");
    }
    cluster.settle();
    let mut jobs = 0;
    while checkpoints(&cluster, 1).is_empty() {
        assert!(cluster.nodes[&1].replicas().is_lent(group));
        cluster.run_job(1, 0);
        jobs += 1;
    }
    assert!(jobs <= 4 && checkpoints(&cluster, 1)[0] > 7 * (256 << 10), "{jobs} jobs");
}

#[test]
fn partitions_with_stuck_jobs_do_not_block_other_checkpoints() {
    let mut cluster = Cluster::current(1, |options| options.inline_budget_ns = 0);
    let mut groups = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE {name}")), Value::ok());
        assert_eq!(cluster.call(1, 1, &format!("SET {name}:k v")), Value::ok());
        groups.extend(cluster.nodes[&1].catalog().resolve(0, format!("{name}:").as_bytes()));
    }
    cluster.hold_jobs(1);
    groups.iter().for_each(|group| cluster.input(1, Event::LogLong(*group)));
    cluster.input(1, Event::LogLong(keypact_catalog::CATALOG));
    cluster.settle();
    assert!(groups.iter().all(|group| cluster.nodes[&1].replicas().is_lent(*group)));
    assert!(cluster.worlds[&1].checkpoints.contains_key(&keypact_catalog::CATALOG));
    cluster.release_jobs(1);
    assert!(groups.iter().all(|group| cluster.worlds[&1].checkpoints.contains_key(group)));
}

#[test]
fn a_worker_frees_a_long_log() {
    let (mut cluster, group) = cluster_with("chain", |_| ());
    for _ in 0..9 {
        let asked: Vec<_> = (0..500).map(|_| cluster.ask(1, 1, "INCR a:n")).collect();
        cluster.until_told(&asked);
    }
    until_converged(&mut cluster, group);
    let tail = |cluster: &Cluster| {
        cluster.nodes[&1].plane.groups.get(group).unwrap().core.adapter.tail().unwrap().clone()
    };
    let mut copy = tail(&cluster);
    let index = copy.last().index - 2;
    let count = copy.len() - 2;
    let bytes = copy.slot(index + 1).unwrap().entry.len_bytes();
    copy.compact(index);
    copy.assert_invariants();
    assert_eq!((copy.base().index, copy.len_bytes()), (index, 2 * bytes));
    assert_eq!(copy.take_discarded().iter().map(|slots| slots.len()).sum::<usize>(), count);
    cluster.hold_jobs(1);
    cluster.input(1, Event::LogLong(group));
    cluster.settle();
    assert_eq!((tail(&cluster).len(), cluster.held_jobs(1)), (0, 1));
}

#[test]
fn catalog_writes_need_no_timer_at_any_node() {
    let mut cluster = Cluster::current(keypact_catalog::NODES_MAX as u64 + 1, |_| ());
    cluster.advance(3_000);
    assert!(
        cluster.nodes.keys().any(|id| !cluster.nodes[&1].catalog().is_voter(keypact_protocol::NodeId(*id)))
    );
    for id in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        for text in [format!("SCRIPT LOAD return({id})"), format!("ACL SETUSER user{id} on")] {
            let asked = cluster.ask(id, 1, &text);
            cluster.advance(2);
            let told = cluster.told(asked);
            assert!(told == "+OK" || told.len() == 40, "{text} at node {id}: {told}");
        }
    }
}
