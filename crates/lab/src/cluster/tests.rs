//! Clusters without random faults.

use keypact_node::CATALOG;
use keypact_simulator::{Costs, MILLISECOND_NS, SECOND_NS, World};

use super::admin::Admin;
use super::clients::{ClusterWorkload, Pace};
use super::keyspace::{Keyspace, KeyspacePhase, Replication};
use super::*;
use crate::clients::{Driver, WholeNode};

type Cluster = World<ClusterProcess, Driver<ClusterWorkload>, ClusterWatch>;

/// The value for the size of test that is running: `full` if `KEYPACT_FULL_TESTS=1` is set.
fn scale<T>(small: T, full: T) -> T {
    if std::env::var_os("KEYPACT_FULL_TESTS").is_some_and(|value| value == "1") { full } else { small }
}

/// A cluster in which these keyspaces have been created.
fn calm(nodes: usize, clients: u32, policies: &[(Replication, String)]) -> Cluster {
    let keyspaces = policies.iter().enumerate().map(|(number, (replication, options))| Keyspace {
        options: options.clone(),
        ..Keyspace::draw(number, *replication, None, false, &mut Random::new(1))
    });
    let pace =
        Pace { clients, pipeline: 1, think_max_ns: 50 * MILLISECOND_NS, admin_max_ns: 10 * MILLISECOND_NS };
    let clients = Driver::new(ClusterWorkload::new(
        pace,
        Admin { nodes: nodes as u64, ..Admin::default() },
        keyspaces.collect(),
    ));
    let swarm = Swarm { costs: Costs { count_bytes: true, ..Costs::default() }, ..Swarm::calm(nodes) };
    let mut world = World::new(assemble(swarm, clients), 1);
    world.begin().unwrap();
    while world.clients().workload.keyspaces.iter().any(|keyspace| keyspace.state != KeyspacePhase::Active) {
        assert!(world.now_ns() < 30 * SECOND_NS, "the keyspaces were not created");
        run(&mut world, 1);
    }
    world
}

fn run(world: &mut Cluster, seconds: u64) {
    world.run_until(world.now_ns() + seconds * SECOND_NS).unwrap();
}

#[test]
fn isolating_the_leader_breaks_linearizability_only_without_acknowledgements() {
    for (replication, acks) in [(Replication::Asynchronous, 0), (Replication::Synchronous, 1)] {
        let mut world = calm(3, 12, &[(replication, format!("REPLICATION leader-follower ACKS {acks}"))]);
        let replica = world.process(NodeId(1)).unwrap().data_replicas().last().unwrap();
        let (leader, others): (Vec<_>, Vec<_>) =
            (1..=3).map(NodeId).partition(|id| Some(id.0) == replica.leader);
        world.cut_between(&leader, &others);
        run(&mut world, 4);
        world.mend();
        run(&mut world, 3);
        let verdict = world.clients().workload.keyspaces[0].check_linearizable();
        assert_eq!(verdict.is_ok(), replication.is_linearizable(), "{verdict:?}");
    }
}

#[test]
fn a_waiting_node_is_admitted_although_no_keyspace_is_created() {
    let pace = Pace { clients: 0, pipeline: 1, think_max_ns: SECOND_NS, admin_max_ns: SECOND_NS };
    let clients = Driver::new(ClusterWorkload::new(pace, Admin { nodes: 4, ..Admin::default() }, Vec::new()));
    let mut setup = assemble(Swarm::calm(4), clients);
    setup.configs[..3].iter_mut().for_each(|(options, _)| options.config.members.truncate(3));
    setup.configs[3].0.config.founder = false;
    let mut world = World::new(setup, 1);
    world.begin().unwrap();
    run(&mut world, 15);
    assert_eq!(world.process(NodeId(4)).unwrap().node().catalog().nodes().len(), 4);
}

/// Prints the work per node, which `--nocapture` shows. Every node holds about twelve replicas, three of each replication.
#[test]
fn idle_work_per_node_in_clusters_of_several_sizes() {
    const SECONDS: u64 = 5;
    for nodes in scale(vec![3, 12], vec![3, 12, 100]) {
        let policies = [
            (Replication::Raft, "raft"),
            (Replication::Chain, "chain"),
            (Replication::Synchronous, "leader-follower"),
            (Replication::Gossip, "gossip"),
        ];
        let mut world = calm(
            nodes,
            0,
            &policies.map(|(kind, name)| (kind, format!("REPLICATION {name} PARTITIONS {nodes}"))),
        );
        run(&mut world, 5);
        let entries = |world: &Cluster| world.process(NodeId(1)).unwrap().node().catalog().applied_index();
        let created = entries(&world);
        let before = (1..=nodes as u64).map(|id| world.work(NodeId(id))).collect::<Vec<_>>();
        run(&mut world, SECONDS);
        let rate = |(id, before): (u64, &keypact_simulator::Work)| {
            let after = world.work(NodeId(id));
            ((after.messages - before.messages) / SECONDS, (after.bytes - before.bytes) / SECONDS)
        };
        let mut rates: Vec<_> = (1..).zip(&before).map(rate).collect();
        let leader = world.process(NodeId(1)).unwrap().node().raft(CATALOG).unwrap().leader().unwrap();
        let at_leader = rates.remove(leader.0 as usize - 1);
        rates.sort_unstable();
        let median = rates[rates.len() / 2];
        let idle = entries(&world) - created;
        println!(
            "| {nodes} | {} | {} | {} | {} | {created} | {idle} |",
            median.0, median.1, at_leader.0, at_leader.1
        );
        assert_eq!(idle, 0, "an idle cluster writes nothing to its catalog");
    }
}
