//! Queries while a replica builds an index. A script decides how many steps each node's builds may take, and all other jobs run freely.

use std::collections::BTreeMap;

use keypact_protocol::{GroupId, NodeId};
use keypact_replica::SearchFigures;
use keypact_resp::Value;
use keypact_shared::wire::Frame;
use keypact_support::units::MS;

use super::cluster::{Asked, Cluster, command};
use super::sizes::subset;
use super::slow_nodes::leadership;
use super::wan::Wan;
use crate::health::awaited_build;
use crate::internal::NodeBug;

const REPLICATIONS: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1 DURABILITY always"];
/// A step of a build takes 40 of them.
const DOCUMENTS: i64 = 300;
const INLINE_BUDGET_NS: u64 = 10_000;
/// Only the steps of builds have such an estimate.
const STEP_NS: u64 = 8 * MS;
const QUERY: &str = "FT.SEARCH i @a:{v} LIMIT 0 0";

struct Scene {
    cluster: Cluster,
    group: GroupId,
    /// By node, the steps that its builds may still take. The other nodes have no limit.
    steps: BTreeMap<u64, usize>,
    last_session: u64,
}

impl Scene {
    fn new(nodes: u64, replication: &str) -> Scene {
        let mut cluster = Cluster::current(nodes, |options| options.inline_budget_ns = INLINE_BUDGET_NS);
        assert!(
            cluster.call(1, 1, &format!("KEYSPACE CREATE k PARTITIONS 1 REPLICATION {replication}")).is_ok()
        );
        let writes = (0..DOCUMENTS).map(|number| command(&format!("HSET k:d{number} a v b v c v")));
        let asked = cluster.ask_together(1, 1, writes.collect());
        cluster.until_told(&asked);
        assert!(cluster.call(1, 1, "FT.CREATE i PREFIX 1 k:d SCHEMA a TAG").is_ok());
        cluster.advance(500);
        cluster.hold_all_jobs();
        Scene { group: cluster.group_of("k:d0"), cluster, steps: BTreeMap::new(), last_session: 1 }
    }

    /// Runs a job that is allowed, and returns whether there was one.
    fn run_job(&mut self, node: u64) -> bool {
        let steps = self.steps.entry(node).or_insert(usize::MAX);
        let held = self.cluster.worlds[&node].held_jobs.iter().flatten();
        let next = held
            .map(|job| usize::from(job.cost_ns() >= STEP_NS))
            .enumerate()
            .find(|(_, cost)| *cost <= *steps);
        let Some((at, cost)) = next else { return false };
        *steps -= cost;
        self.cluster.run_job(node, at);
        true
    }

    /// Lets up to `ms` pass, and returns whether the condition came true.
    fn within(&mut self, ms: u64, holds: impl Fn(&Scene) -> bool) -> bool {
        (0..ms / 10).any(|_| {
            self.cluster.advance(10);
            while self.nodes().into_iter().any(|node| self.run_job(node)) {}
            holds(self)
        })
    }

    fn advance(&mut self, ms: u64) {
        self.within(ms, |_| false);
    }

    fn nodes(&self) -> Vec<u64> {
        self.cluster.nodes.keys().copied().collect()
    }

    fn ask(&mut self, node: u64, text: &str) -> Asked {
        self.last_session += 1;
        self.cluster.ask(node, self.last_session, text)
    }

    /// The reply, or null if it takes over two seconds.
    fn reply(&mut self, asked: Asked) -> Value {
        self.within(2_000, |scene| scene.cluster.answer(asked).is_some());
        self.cluster.answer(asked).cloned().unwrap_or(Value::Null)
    }

    fn call(&mut self, node: u64, text: &str) -> Value {
        let asked = self.ask(node, text);
        self.reply(asked)
    }

    /// Whether every node answers a query and takes a write.
    fn serves(&mut self) -> bool {
        self.nodes()
            .into_iter()
            .all(|node| self.call(node, QUERY) == total(DOCUMENTS) && self.call(node, "SET k:x 1").is_ok())
    }

    fn leader(&self) -> u64 {
        leadership(&self.cluster, self.group).1
    }

    fn has_replica(&self, node: u64) -> bool {
        self.cluster.nodes[&1]
            .catalog()
            .group(self.group)
            .is_some_and(|group| group.placement(NodeId(node)).is_some())
    }

    fn followers(&self) -> Vec<u64> {
        self.nodes().into_iter().filter(|node| *node != self.leader() && self.has_replica(*node)).collect()
    }

    fn figures(&self, node: u64) -> SearchFigures {
        self.cluster.nodes[&node].replicas().search_figures()
    }

    fn unready(&self) -> Vec<u64> {
        self.nodes()
            .into_iter()
            .filter(|node| awaited_build(&self.cluster.nodes[node], 0).is_some())
            .collect()
    }

    fn stop_builds(&mut self, nodes: &[u64]) {
        self.steps.extend(nodes.iter().map(|node| (*node, 0)));
    }

    /// Restarts nodes, which catch up but do not get on with their builds.
    fn restart(&mut self, nodes: &[u64]) {
        self.stop_builds(nodes);
        nodes.iter().for_each(|node| self.cluster.crash(*node, true));
        for node in nodes {
            self.cluster.hold_jobs(*node);
            self.cluster.start(*node);
        }
        self.advance(4_000);
        assert!(nodes.iter().all(|node| self.figures(*node).unscanned_keys > 0));
    }
}

fn total(count: i64) -> Value {
    Value::Array(vec![Value::Integer(count)])
}

#[test]
fn a_restarted_replica_is_not_used_until_it_has_built_its_index() {
    for replication in REPLICATIONS {
        let mut scene = Scene::new(4, replication);
        let node = scene.leader();
        scene.restart(&[node]);
        assert_eq!(scene.unready(), [node], "{replication}");
        assert!(NodeBug::ReadyWhileBuilding.planted_in(|| scene.unready().is_empty()));
        assert!(scene.serves(), "{replication}");
        assert!(scene.cluster.call(node, 1, "READONLY").is_ok());
        let stale = scene.cluster.ask(node, 1, QUERY);
        assert_eq!(scene.reply(stale), total(DOCUMENTS), "{replication}");
        let failover = format!("KEYSPACE FAILOVER k TO {node}");
        assert!(format!("{:?}", scene.call(1, &failover)).contains("has not built"), "{replication}");
        scene.steps.clear();
        assert!(scene.within(1_000, |scene| scene.unready().is_empty()));
        assert_eq!(scene.call(1, &failover), Value::ok(), "{replication}");
    }
}

#[test]
fn a_replica_that_has_not_heard_its_leader_delays_readiness_for_a_while() {
    let mut scene = Scene::new(3, REPLICATIONS[2]);
    let node = scene.followers()[0];
    scene.cluster.loses =
        Box::new(move |_, to, frame| to == node && matches!(frame.0, Frame::Replica { .. }));
    scene.cluster.crash(node, true);
    scene.cluster.start(node);
    scene.advance(500);
    assert_eq!(scene.unready(), [node]);
    assert_eq!(awaited_build(&scene.cluster.nodes[&node], 5_000 * MS), None);
}

#[test]
fn a_checkpoint_that_overtakes_a_batch_costs_no_follower_its_index() {
    let mut cluster = Cluster::current(3, |_| {});
    assert!(cluster.call(1, 1, "FT.CREATE i SCHEMA a TAG").is_ok());
    cluster.advance(500);
    let group = cluster.group_of("d");
    let leader = leadership(&cluster, group).1;
    let view = |cluster: &Cluster, node| cluster.nodes[&node].plane.groups.get(group).unwrap().core.view();
    let is_delayed =
        |cluster: &Cluster| (1..=3).any(|node| view(cluster, node).last < view(cluster, leader).commit);
    assert!((0..20).any(|_| {
        cluster.ask(leader, 1, "HINCRBY d a 1");
        cluster.advance(1);
        is_delayed(&cluster)
    }));
    cluster.input(leader, crate::Event::LogLong(group));
    cluster.settle();
    assert_eq!(view(&cluster, leader).log_bytes, 0);
    assert!(!is_delayed(&cluster));
    cluster.advance(100);
    assert!(cluster.worlds[&leader].logged.iter().all(|event| event.kind != "snapshot"));
}

#[test]
fn a_build_lasts_until_its_last_step_is_applied() {
    let mut scene = Scene::new(3, "raft");
    let node = scene.followers()[0];
    scene.restart(&[node]);
    while scene.figures(node).unscanned_keys > 0 {
        scene.cluster.run_job(node, 0);
    }
    scene.cluster.advance(200);
    assert_eq!(scene.unready(), [node]);
    scene.steps.clear();
    assert!(scene.within(200, |scene| scene.unready().is_empty()));
}

#[test]
fn a_leadership_returns_to_its_node_after_the_build() {
    let mut scene = Scene::new(3, "raft");
    let node = scene.leader();
    scene.restart(&[node]);
    scene.cluster.ask(1, 1, "KEYSPACE REBALANCE");
    assert!(!scene.within(8_000, |scene| scene.leader() == node));
    scene.steps.clear();
    assert!(scene.within(1_000, |scene| scene.leader() == node));
}

#[test]
fn a_leader_without_its_index_takes_writes_and_is_then_replaced() {
    let is_replaced = |replication| {
        let mut scene = Scene::new(3, replication);
        scene.restart(&[1, 2, 3]);
        assert!(scene.unready().is_empty(), "no other node could take the clients");
        assert_eq!(scene.call(1, "HSET k:d0 other 1"), Value::Integer(1), "{replication}");
        let waiting = scene.ask(1, QUERY);
        let built = scene.followers()[1];
        scene.steps.remove(&built);
        scene.reply(waiting) == total(DOCUMENTS)
            && scene.within(2_000, |scene| scene.leader() == built)
            && scene.serves()
    };
    assert_eq!(REPLICATIONS.map(is_replaced), [true; 3]);
    assert!(!NodeBug::LeaderIgnoresBuild.planted_in(|| is_replaced("raft")));
}

#[test]
fn a_new_index_changes_neither_readiness_nor_leaders() {
    let mut scene = Scene::new(3, "raft");
    let leader = scene.leader();
    let follower = scene.followers()[0];
    scene.stop_builds(&[leader, follower]);
    assert!(scene.call(1, "FT.CREATE new PREFIX 1 k:d SCHEMA b TAG").is_ok());
    assert!(!scene.within(1_000, |scene| !scene.unready().is_empty() || scene.leader() != leader));
    assert!(scene.figures(leader).building == 1 && scene.serves());
}

/// Begins to move the leader's replica to a node whose build does not advance. Returns the leader too.
fn begin_move(replication: &str) -> (Scene, u64) {
    let mut scene = Scene::new(4, replication);
    let from = scene.leader();
    let to = (1..=4).find(|node| !scene.has_replica(*node)).expect("a node is free");
    scene.stop_builds(&[to]);
    assert!(scene.call(1, &format!("KEYSPACE MOVE k 0 {from} {to}")).is_ok());
    scene.advance(3_000);
    (scene, from)
}

#[test]
fn a_move_keeps_the_old_replica_until_the_new_one_has_its_index() {
    for replication in subset(&REPLICATIONS, &[1]) {
        let (mut scene, from) = begin_move(replication);
        assert!(scene.leader() == from && scene.serves(), "{replication}");
        scene.steps.clear();
        assert!(scene.within(3_000, |scene| !scene.has_replica(from)) && scene.serves(), "{replication}");
    }
    let (scene, from) = NodeBug::MoveIgnoresBuild.planted_in(|| begin_move("raft"));
    assert!(!scene.has_replica(from));
}

#[test]
fn a_failure_ends_the_wait_of_a_move() {
    let (mut scene, from) = begin_move("raft");
    let joiner = (1..=4).find(|node| scene.figures(*node).building > 0).expect("it is building");
    scene.cluster.crash(from, true);
    let votes = |scene: &Scene| {
        scene.cluster.nodes[&joiner]
            .raft(scene.group)
            .and_then(|raft| raft.seat())
            .is_some_and(|seat| seat.votes())
    };
    assert!(scene.within(5_000, votes));
}

#[test]
fn a_keyspace_switches_once_its_new_partitions_have_the_index() {
    for replication in subset(&REPLICATIONS, &[0]) {
        let mut scene = Scene::new(3, "raft");
        // Indexing one of these is estimated to take longer than an update may.
        for number in 0..4 {
            assert_eq!(
                scene.call(1, &format!("HSET k:d{number} filler {}", "x".repeat(510_000))),
                Value::Integer(1)
            );
        }
        scene.advance(200);
        scene.stop_builds(&[1, 2, 3]);
        scene.ask(1, &format!("KEYSPACE ALTER k PARTITIONS 2 REPLICATION {replication}"));
        let has_switched = |scene: &Scene| scene.cluster.group_of("k:d0") != scene.group;
        assert!(!scene.within(3_000, has_switched) && scene.serves(), "{replication}");
        scene.steps.clear();
        assert!(scene.within(2_000, has_switched) && scene.serves(), "{replication}");
    }
}

#[test]
fn only_queries_of_added_fields_wait_for_alterations() {
    let is_right = || {
        let mut scene = Scene::new(1, "raft");
        scene.stop_builds(&[1]);
        for text in ["FT.ALTER i SCHEMA ADD b TAG", "DEL k:d0", "FT.ALTER i SCHEMA ADD c TAG", "DEL k:d1"] {
            assert!(!matches!(scene.call(1, text), Value::Error(_) | Value::Null), "{text}");
        }
        let added = ["b", "c"].map(|name| scene.ask(1, &format!("FT.SEARCH i @{name}:{{v}} LIMIT 0 0")));
        let earlier = scene.ask(1, &format!("{QUERY} RETURN 1 b"));
        scene.steps.insert(1, 2);
        let is_served = scene.reply(earlier) == total(DOCUMENTS - 2);
        assert_eq!(scene.figures(1).building, 1);
        scene.steps.clear();
        is_served && added.into_iter().all(|asked| scene.reply(asked) == total(DOCUMENTS - 2))
    };
    assert!(is_right());
    assert!(!NodeBug::AlterEmptiesIndex.planted_in(is_right));
    assert!(!NodeBug::AddedFieldServedEarly.planted_in(is_right));
}

#[test]
fn a_chain_answers_queries_between_constant_transactions() {
    let is_answered = || {
        let mut scene = Scene::new(3, "chain");
        assert!(scene.call(1, "MSET k:t 1 t 1").is_ok());
        scene.cluster.wan = Some(Wan::new(|_, _| 20));
        let mut queries = Vec::new();
        for number in 0..90 {
            scene.ask(1, &format!("MSET k:t{number} 1 t{number} 1"));
            scene.advance(10);
            if number == 20 {
                queries.extend((1..=3).map(|node| scene.ask(node, QUERY)));
            }
        }
        queries.into_iter().all(|asked| scene.cluster.answer(asked) == Some(&total(DOCUMENTS)))
    };
    assert!(is_answered());
    assert!(!NodeBug::QueryStaysAtFollower.planted_in(is_answered));
}
