//! Clusters whose syncs outlast the configured timeouts. All times are virtual.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use keypact_catalog::System;
use keypact_coordination::raft::Body;
use keypact_protocol::GroupId;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::cluster::Cluster;
use super::sizes::{pairs, scale, subset};
use super::slow_nodes::{cluster_with, has_opened, is_in_chain, leadership, sync_slowly};

const LED: [&str; 4] =
    ["raft", "chain", "leader-follower ACKS 1", "leader-follower ACKS 0 DURABILITY always"];
const UNSYNCED: [&str; 2] =
    ["leader-follower ACKS 0 DURABILITY everysec", "leader-follower ACKS 0 DURABILITY none"];
const STEP_MS: u64 = 20;

/// Three nodes with the keyspace `k`.
struct SlowCluster {
    cluster: Cluster,
    group: GroupId,
    slow: Vec<u64>,
    sync_ms: u64,
    running: BTreeMap<u64, Option<(u64, u64)>>,
}

impl SlowCluster {
    fn new(replication: &str, sync_ms: u64) -> SlowCluster {
        let (cluster, group) =
            cluster_with(3, replication, |options| options.config.checkpoint_after_bytes = 2_000);
        SlowCluster { cluster, group, slow: vec![1, 2, 3], sync_ms, running: BTreeMap::new() }
    }

    fn leadership(&self) -> (u64, u64) {
        leadership(&self.cluster, self.group)
    }

    fn step(&mut self) {
        for node in &self.slow {
            if self.cluster.nodes.contains_key(node) {
                sync_slowly(&mut self.cluster, *node, self.sync_ms, self.running.entry(*node).or_default());
            }
        }
        self.cluster.advance(STEP_MS);
    }

    fn call(&mut self, node: u64, text: &str) -> String {
        self.step();
        let asked = self.cluster.ask(node, 1, text);
        while self.cluster.answer(asked).is_none() {
            self.step();
        }
        self.cluster.told(asked)
    }

    /// Repeats a write, and returns whether it was acknowledged in time.
    fn serves_within(&mut self, ms: u64, node: u64, text: &str) -> bool {
        let end_ns = self.cluster.now_ns + ms * MS;
        while self.cluster.now_ns <= end_ns && self.call(node, text) != "+OK" {}
        self.cluster.now_ns <= end_ns
    }
}

/// The values are large enough for checkpoints, which log a replica's term again.
#[test]
fn no_write_fails_and_no_role_moves_when_all_disks_turn_slow() {
    let write = format!("SET k:a {}", "v".repeat(1_500));
    for replication in LED.into_iter().chain(["gossip ACKS 1"]) {
        let mut slow = SlowCluster::new(replication, if LED.contains(&replication) { 4_000 } else { 2_500 });
        let before = slow.leadership();
        for node in [1, 2, 3].repeat(scale(1, 2)) {
            assert_eq!(slow.call(node, &write), "+OK", "{replication} at node {node}");
        }
        assert_eq!(slow.leadership(), before, "{replication}");
        assert!(!has_opened(&slow.cluster), "{replication}");
    }
}

#[test]
fn an_unanswered_read_is_retried_although_slow_disks_have_extended_its_first_wait() {
    let mut slow = SlowCluster::new("raft", 1_000);
    let leader = slow.leadership().1;
    let other = leader % 3 + 1;
    assert_eq!(slow.call(other, "SET k:a 1"), "+OK");
    let mut is_first = true;
    slow.cluster.loses = Box::new(move |from, _, frame| {
        from == other && matches!(frame.0, Frame::Forward { .. }) && core::mem::take(&mut is_first)
    });
    let config = &slow.cluster.configs[&other];
    let usual_end_ns = slow.cluster.now_ns + (config.hold_ms + config.forward_timeout_ms) * MS;
    let asked = slow.cluster.ask(other, 2, "STRLEN k:a");
    while slow.cluster.answer(asked).is_none() {
        // Idle disks would soon count as fast again.
        assert_eq!(slow.call(leader, "SET k:b 1"), "+OK");
    }
    assert_eq!(slow.cluster.told(asked), ":1");
    assert!(slow.cluster.now_ns > usual_end_ns, "the first wait was not extended");
}

fn fails_over(replication: &str, sync_ms: u64, victim: u64) -> bool {
    let mut slow = SlowCluster::new(replication, sync_ms);
    slow.cluster.crash(victim, true);
    slow.serves_within(4_000 + 15 * sync_ms, victim % 3 + 1, "SET k:a 1")
}

#[test]
fn every_replication_fails_over_on_slow_disks_whichever_node_dies() {
    for ((replication, victim), sync_ms) in pairs(&pairs(&LED, &[1, 2, 3]), &[4_000, 600]) {
        assert!(fails_over(replication, sync_ms, victim), "{replication}, {sync_ms} ms, node {victim}");
    }
    assert!(
        !NodeBug::TimeoutsIgnoreSyncs.planted_in(|| (1..=3).all(|victim| fails_over(LED[2], 600, victim)))
    );
}

#[test]
fn a_group_waits_for_one_slow_disk_that_it_cannot_do_without() {
    for (replication, offset) in pairs(&subset(&LED, &[0, 1, 2]), &[0, 1]) {
        let mut slow = SlowCluster::new(replication, 4_000);
        let victim = slow.leadership().1;
        slow.slow = vec![(victim + offset) % 3 + 1];
        slow.cluster.crash(victim, true);
        assert!(slow.serves_within(60_000, victim % 3 + 1, "SET k:a 1"), "{replication}, {offset}");
        assert_eq!(slow.call(victim % 3 + 1, "SET k:a 2"), "+OK", "{replication}, {offset}");
    }
}

#[test]
fn a_leader_whose_disk_alone_hangs_or_crawls_is_replaced() {
    for (replication, sync_ms) in pairs(&LED, &[2_500, 3_600_000]) {
        let mut slow = SlowCluster::new(replication, sync_ms);
        let leader = slow.leadership().1;
        slow.slow = vec![leader];
        let end_ns = slow.cluster.now_ns + 20_000 * MS;
        while slow.leadership().1 == leader || is_in_chain(&slow.cluster, slow.group, leader) {
            assert!(slow.cluster.now_ns < end_ns, "{replication}, {sync_ms} ms");
            assert_eq!(slow.call(leader % 3 + 1, "SET k:a 1"), "+OK", "{replication}, {sync_ms} ms");
        }
    }
}

/// Fills the leader's log behind a checkpoint that never ends, lets its disk hang, and expects another leader to take writes.
fn assert_full_leader_is_replaced(limit: impl Fn(&mut NodeOptions)) {
    for replication in LED.into_iter().chain(UNSYNCED) {
        let (mut cluster, group) = cluster_with(3, replication, &limit);
        let leader = leadership(&cluster, group).1;
        let other = leader % 3 + 1;
        cluster.worlds.get_mut(&leader).unwrap().checkpoints_hang = true;
        let is_full = (0..100).any(|_| {
            assert!(cluster.call(leader, 1, &format!("SET k:a {}", "v".repeat(8_000))).is_ok());
            cluster.advance(STEP_MS);
            let node = &cluster.nodes[&leader];
            node.plane.groups.get(group).unwrap().is_log_full(&node.shared)
        });
        assert!(is_full, "{replication}");
        cluster.worlds.get_mut(&leader).unwrap().disk_hangs = true;
        // Only another group has a write on that disk.
        cluster.ask(other, 2, "SET b 1");
        let mut slow = SlowCluster { cluster, group, slow: Vec::new(), sync_ms: 0, running: BTreeMap::new() };
        assert!(slow.serves_within(12_000, other, "SET k:a 1"), "{replication}");
        // Raft commits that write at the followers, before the leader steps down.
        slow.cluster.until(|cluster| {
            let view = cluster.nodes[&other].plane.groups.get(group).unwrap().core.view();
            view.leader.is_some_and(|node| node.0 != leader)
        });
        assert!(slow.serves_within(3_000, other, "SET k:a 2"), "{replication}");
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_although_its_writes_wait_for_memory() {
    assert_full_leader_is_replaced(|options| options.memory_budget_bytes = Some(400_000));
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_although_its_writes_wait_for_a_checkpoint() {
    assert_full_leader_is_replaced(|options| {
        options.config.value_limit_bytes = 10_000;
        options.config.checkpoint_after_bytes = 100_000;
        options.config.tail_limit_bytes = 1 << 20;
    });
}

/// A failover could lose acknowledged writes, so a hung disk alone is no reason for one.
#[test]
fn a_leader_that_waits_for_no_sync_keeps_its_role_while_it_serves_despite_a_hung_disk() {
    for replication in UNSYNCED {
        let (mut cluster, group) = cluster_with(3, replication, |_| ());
        let before = leadership(&cluster, group);
        let other = before.1 % 3 + 1;
        cluster.worlds.get_mut(&before.1).unwrap().disk_hangs = true;
        cluster.ask(other, 2, "SET b 1");
        for _ in 0..10 {
            assert!(cluster.call(other, 1, "SET k:a 1").is_ok(), "{replication}");
            cluster.advance(1_000);
        }
        assert_eq!(leadership(&cluster, group), before, "{replication}");
    }
}

#[test]
fn a_cluster_restarts_on_slow_disks() {
    for replication in subset(&LED, &[0, 2]) {
        let mut slow = SlowCluster::new(replication, 2_500);
        (1..=3).for_each(|node| slow.cluster.crash(node, true));
        (1..=3).for_each(|node| slow.cluster.start(node));
        assert!(slow.serves_within(60_000, 1, "SET k:a 1"), "{replication}");
    }
}

#[test]
fn the_first_transaction_has_time_to_create_its_coordinator() {
    for replication in subset(&LED[..3], &[0]) {
        assert_eq!(SlowCluster::new(replication, 1_000).call(1, "MSET k:a 1 b 1"), "+OK", "{replication}");
    }
}

/// The creation began only after the wait, and the transaction then had too little time to take its locks again and commit.
#[test]
fn the_coordinator_is_created_while_the_first_write_waits_for_its_locks() {
    for (text, is_created) in [("MSET k:a 1 b 2", true), ("MGET k:a b", false)] {
        let mut slow = SlowCluster::new("raft", 0);
        let other = slow.leadership().1 % 3 + 1;
        let cluster = &mut slow.cluster;
        let has_coordinator = |cluster: &Cluster| {
            !cluster.nodes[&other].catalog().topology().system_groups(System::Transactions).is_empty()
        };
        cluster.loses =
            Box::new(|_, _, frame| matches!(frame.0, Frame::Module { module: Module::Transactions, .. }));
        let asked = cluster.ask(other, 1, text);
        cluster.advance(1_800);
        assert_eq!((cluster.answer(asked), has_coordinator(cluster)), (None, is_created), "{text}");
    }
}

/// The coordinator was activated only once its preferred leader had taken over, or after three seconds.
#[test]
fn the_first_transaction_does_not_wait_for_the_preferred_leader_of_its_coordinator() {
    let mut slow = SlowCluster::new("raft", 0);
    let cluster = &mut slow.cluster;
    // The preferred leader campaigns first, and no other group has an election.
    let preferred = Rc::new(OnceCell::new());
    let first_candidate = Rc::clone(&preferred);
    cluster.loses = Box::new(move |from, _, frame| {
        let Frame::Message(PeerMessage::Heartbeats { lines, .. }) = &frame.0 else { return false };
        lines.iter().any(|(_, message)| matches!(message.body, Body::PreVote { .. } | Body::Vote { .. }))
            && *first_candidate.get_or_init(|| from) == from
    });
    let asked = cluster.ask(1, 1, "MSET k:a 1 b 2");
    cluster.advance(2_500);
    assert!(preferred.get().is_some(), "no request for a vote was lost");
    assert_eq!(cluster.told(asked), "+OK");
}

/// The coordinator exists already, so only the commit itself can extend the deadline beyond that for the locks.
#[test]
fn a_transaction_that_gets_its_locks_late_on_slow_disks_still_learns_its_outcome() {
    let (cluster, group) = cluster_with(3, "raft", |options| options.command_timeout_ms = 10_000);
    let mut slow =
        SlowCluster { cluster, group, slow: vec![1, 2, 3], sync_ms: 800, running: BTreeMap::new() };
    let other = slow.leadership().1 % 3 + 1;
    assert_eq!(slow.call(other, "MSET k:a 1 b 1"), "+OK");
    slow.cluster.loses = Box::new(move |from, _, frame| {
        from == other && matches!(frame.0, Frame::Module { module: Module::Transactions, .. })
    });
    let asked_ns = slow.cluster.now_ns;
    let asked = slow.cluster.ask(other, 2, "MSET k:a 2 b 2");
    while slow.cluster.answer(asked).is_none() {
        assert!(slow.cluster.now_ns < asked_ns + 30_000 * MS, "it has taken over three timeouts");
        if slow.cluster.now_ns >= asked_ns + 13_000 * MS {
            slow.cluster.loses = Box::new(|_, _, _| false);
        }
        // Idle disks would soon count as fast again.
        assert_eq!(slow.call(other, "SET c 1"), "+OK");
    }
    assert_eq!(slow.cluster.told(asked), "+OK");
}

#[test]
fn slow_disks_extend_the_retries_of_a_transaction_that_meets_a_full_log() {
    let (mut cluster, group) = cluster_with(3, "raft", |options| {
        options.command_timeout_ms = 10_000;
        options.config.value_limit_bytes = 1_000;
        options.config.checkpoint_after_bytes = 100_000;
        options.config.tail_limit_bytes = 262_144;
    });
    cluster.worlds.values_mut().for_each(|world| world.checkpoints_hang = true);
    let leader = leadership(&cluster, group).1;
    for _ in 0..40 {
        cluster.ask(leader, 3, &format!("SET k:filler {}", "v".repeat(10_000)));
        cluster.advance(STEP_MS);
    }
    let mut slow =
        SlowCluster { cluster, group, slow: vec![1, 2, 3], sync_ms: 1_000, running: BTreeMap::new() };
    let asked_ns = slow.cluster.now_ns;
    let asked = slow.cluster.ask(1, 2, "MSET k:a 1 b 1");
    while slow.cluster.answer(asked).is_none() {
        assert!(slow.cluster.now_ns < asked_ns + 30_000 * MS, "the retries never end");
        // Idle disks would soon count as fast again.
        assert_eq!(slow.call(1, "SET c 1"), "+OK");
    }
    assert_eq!(slow.cluster.told(asked), "-TRYAGAIN");
    assert!(slow.cluster.now_ns > asked_ns + 15_000 * MS, "the retries ended early");
}

#[test]
fn transactions_and_manual_failovers_end_on_slow_disks() {
    for replication in subset(&LED[..3], &[1]) {
        let mut slow = SlowCluster::new(replication, 2_500);
        assert!(slow.serves_within(60_000, 1, "MSET k:a 1 b 1"), "{replication}");
        let successor = slow.leadership().1 % 3 + 1;
        slow.call(1, &format!("KEYSPACE FAILOVER k TO {successor}"));
        assert!(slow.serves_within(40_000, 1, "SET k:a 2"), "{replication}");
        assert_eq!(slow.leadership().1, successor, "{replication}");
    }
}

#[test]
fn timeouts_return_to_their_settings_when_the_disks_recover() {
    let mut slow = SlowCluster::new("raft", 2_500);
    let patience_ms = |cluster: &Cluster| cluster.nodes[&1].shared.peers.cluster_patience_ms();
    assert_eq!(slow.call(1, "SET k:a 1"), "+OK");
    assert!(patience_ms(&slow.cluster) > 0);
    slow.cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert!(slow.cluster.call(1, 1, "SET k:a 2").is_ok());
    slow.cluster.advance(500);
    assert_eq!(patience_ms(&slow.cluster), 0);
}
