//! Nodes with a slow CPU, disk or link, and delays that must not be taken for one. All times are virtual.

use core::sync::atomic::{AtomicU64, Ordering};
use std::collections::BTreeMap;

use keypact_catalog::{CATALOG, Location};
use keypact_coordination::raft::Body;
use keypact_protocol::{GroupId, Lsn, NodeId};
use keypact_shared::api::options::NodeOptions;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::cluster::Cluster;
use super::sizes::{pairs, scale, subset};
use super::wan::Wan;
use crate::Event;
use crate::health::{Kind, Layout, NodeState, Observer, Snapshot, Unrestricted};

const REPLICATIONS: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1"];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    /// The node runs for 20 ms of every 200.
    Cpu,
    /// It runs for 20 ms of every 100, which is also the period of its pings.
    Throttled,
    /// A sync of its log takes 100 ms.
    Disk,
    /// Its round trips take 100 ms instead of 2.
    Link,
}

const FAULTS: [Fault; 3] = [Fault::Cpu, Fault::Disk, Fault::Link];

pub(super) fn cluster_with(nodes: u64, options: &str, set: impl Fn(&mut NodeOptions)) -> (Cluster, GroupId) {
    let mut cluster = Cluster::current(nodes, set);
    cluster.wan = Some(Wan::new(|_, _| 2));
    let reply = cluster.call(1, 1, &format!("KEYSPACE CREATE k PARTITIONS 1 REPLICATION {options}"));
    assert!(reply.is_ok(), "{options}: {reply:?}");
    cluster.advance(2_000);
    let group = cluster.nodes[&1].catalog().topology().user_keyspace(b"k").expect("it exists").groups[0];
    (cluster, group)
}

/// The latest term or epoch, and its leader.
pub(super) fn leadership(cluster: &Cluster, group: GroupId) -> (u64, u64) {
    let views = cluster.nodes.values().filter_map(|node| Some(node.plane.groups.get(group)?.core.view()));
    views.filter_map(|view| Some((view.term, view.leader?.0))).max().expect("it has a leader")
}

pub(super) fn is_in_chain(cluster: &Cluster, group: GroupId, node: u64) -> bool {
    cluster.nodes[&node].plane.groups.get(group).is_some_and(|it| it.core.adapter.chain_position().is_some())
}

/// The nodes that `node_slow` names in the view of this one.
fn reported(cluster: &Cluster, at: u64) -> Vec<u64> {
    let node = &cluster.nodes[&at];
    let unobserved = cluster.nodes.keys().map(|id| (*id, NodeState::Unobserved));
    let own = NodeState::Observed(Observer::default().observe(node, cluster.context()));
    let health =
        Snapshot::new(Layout::of(node), unobserved.chain([(at, own)]).collect(), &Unrestricted).assess();
    health.conditions.iter().filter(|it| it.kind == Kind::NodeSlow).filter_map(|it| it.node).collect()
}

pub(super) fn has_opened(cluster: &Cluster) -> bool {
    cluster.worlds.values().flat_map(|world| &world.logged).any(|event| event.kind == "slow")
}

/// Ends the running sync if it is due, and begins the next. `running` is its last record, and its end.
pub(super) fn sync_slowly(cluster: &mut Cluster, node: u64, sync_ms: u64, running: &mut Option<(u64, u64)>) {
    let now_ns = cluster.now_ns;
    if let Some((last, _)) = running.take_if(|(_, end_ns)| now_ns >= *end_ns) {
        cluster.worlds.get_mut(&node).expect("it exists").durable = last;
        cluster.input(node, Event::Durable(Lsn(last)));
    }
    let world = cluster.worlds.get_mut(&node).expect("it exists");
    world.disk_hangs = true;
    if world.durable < world.log.len() as u64 {
        running.get_or_insert((world.log.len() as u64, now_ns + sync_ms * MS));
    }
}

/// Writes every 20 ms through `client` while the `slow` nodes have the fault. Returns when each write began, and how long it took.
fn write(cluster: &mut Cluster, client: u64, (fault, slow): (Fault, &[u64]), ms: u64) -> Vec<(u64, u64)> {
    let delayed = if fault == Fault::Link { slow.to_vec() } else { Vec::new() };
    cluster.wan.as_mut().expect("links have delays").round_trip_ms =
        Box::new(move |a, b| if delayed.contains(&a) || delayed.contains(&b) { 100 } else { 2 });
    let mut waiting = Vec::new();
    let mut times = Vec::new();
    let mut syncing = BTreeMap::new();
    for now_ms in 0.. {
        for node in slow {
            // The nodes do not stall in step.
            let phase_ms = now_ms + 70 * node;
            cluster.paused.remove(node);
            cluster.paused.extend((fault == Fault::Cpu && phase_ms % 200 >= 20).then_some(*node));
            cluster.paused.extend((fault == Fault::Throttled && phase_ms % 100 >= 20).then_some(*node));
            if fault == Fault::Disk {
                sync_slowly(cluster, *node, 100, syncing.entry(node).or_default());
            }
        }
        if now_ms < ms && now_ms % 20 == 0 && !cluster.paused.contains(&client) {
            waiting.push((now_ms, cluster.ask(client, cluster.now_ns / MS, "SET k:a 1")));
        }
        cluster.advance(1);
        for (began_ms, asked) in waiting.extract_if(.., |(_, asked)| cluster.answer(*asked).is_some()) {
            assert_eq!(cluster.told(asked), "+OK", "{fault:?} of {slow:?}, the write at {began_ms} ms");
            times.push((began_ms, now_ms + 1 - began_ms));
        }
        if now_ms >= ms && waiting.is_empty() {
            break;
        }
    }
    times
}

fn recover(cluster: &mut Cluster) {
    cluster.paused.clear();
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    cluster.wan.as_mut().expect("links have delays").round_trip_ms = Box::new(|_, _| 2);
}

/// The slow node leads the catalog too, which the handovers of the other groups need.
#[test]
fn writes_take_at_most_twice_as_long_as_normal_five_seconds_after_their_leader_turns_slow() {
    let mut failures = Vec::new();
    for (replication, fault) in pairs(&REPLICATIONS, &FAULTS) {
        let (mut cluster, group) = cluster_with(3, replication, |_| ());
        let slow = leadership(&cluster, group).1;
        let from = leadership(&cluster, CATALOG).1;
        let context = cluster.context();
        let node = cluster.nodes.get_mut(&from).unwrap();
        let world = cluster.worlds.get_mut(&from).unwrap();
        node.with_controller(context, world, |_, cx| {
            _ = cx.ask_raft(CATALOG, Body::Transfer { to: NodeId(slow) })
        });
        cluster.advance(1_000);
        assert_eq!(leadership(&cluster, CATALOG).1, slow);
        let client = slow % 3 + 1;
        let case = format!("{replication}, {fault:?}");
        let normal_ms = write(&mut cluster, client, (fault, &[]), 500).iter().map(|it| it.1).max().unwrap();
        let times = write(&mut cluster, client, (fault, &[slow]), 7_000);
        let last_slow_ms =
            times.iter().filter(|(_, ms)| *ms > 2 * normal_ms).map(|(at_ms, ms)| at_ms + ms).max();
        let has_role = !cluster.nodes[&slow].only_follows() || is_in_chain(&cluster, group, slow);
        let reports = [1, 2, 3].map(|at| reported(&cluster, at));
        let outcome = format!("{case}: slow until {last_slow_ms:?} ms, has a role: {has_role}, {reports:?}");
        failures
            .extend((last_slow_ms >= Some(5_000) || has_role || reports != [[slow]; 3]).then_some(outcome));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn gets_its_role_back(replication: &str) -> bool {
    let (mut cluster, group) = cluster_with(3, replication, |_| ());
    let slow = leadership(&cluster, group).1;
    write(&mut cluster, slow % 3 + 1, (Fault::Link, &[slow]), 5_000);
    let has_role =
        |cluster: &Cluster| leadership(cluster, group).1 == slow || is_in_chain(cluster, group, slow);
    recover(&mut cluster);
    cluster.advance(5_000);
    assert!(!has_role(&cluster), "{replication}: the pause has not ended");
    cluster.advance(42_000);
    assert!(reported(&cluster, 1).is_empty(), "{replication}");
    has_role(&cluster)
}

#[test]
fn a_node_that_has_recovered_gets_its_roles_back() {
    for replication in subset(&REPLICATIONS, &[1]) {
        assert!(gets_its_role_back(replication), "{replication}");
    }
    assert!(!NodeBug::SlowNodeStaysOut.planted_in(|| gets_its_role_back("chain")));
}

#[test]
fn nothing_moves_when_most_or_all_nodes_are_slow() {
    for (fault, slow) in pairs(&FAULTS, &[&[2, 3][..], &[1, 2, 3]]) {
        let (mut cluster, _) = cluster_with(3, "leader-follower ACKS 1", |_| ());
        write(&mut cluster, 1, (fault, slow), 6_000);
        assert!(!has_opened(&cluster), "{fault:?} of {slow:?}");
    }
}

#[test]
fn two_slow_nodes_of_five_do_not_pass_a_leadership_to_each_other() {
    let (mut cluster, group) = cluster_with(5, "leader-follower ACKS 1 REPLICAS 5", |_| ());
    let nodes: Vec<u64> =
        cluster.nodes[&1].catalog().group(group).unwrap().replicas.iter().map(|it| it.node.0).collect();
    write(&mut cluster, nodes[4], (Fault::Link, &nodes[..2]), 5_000);
    let after = leadership(&cluster, group);
    write(&mut cluster, nodes[4], (Fault::Link, &nodes[..2]), 2_000);
    assert!(nodes[2..].contains(&after.1) && leadership(&cluster, group) == after, "{after:?}");
}

#[test]
fn a_slow_node_stays_where_its_group_needs_it() {
    for options in ["chain REPLICAS 2", "leader-follower ACKS 2", "raft REPLICAS 2"] {
        let (mut cluster, group) = cluster_with(3, options, |_| ());
        let before = leadership(&cluster, group);
        write(&mut cluster, before.1 % 3 + 1, (Fault::Link, &[before.1]), 5_000);
        assert!(has_opened(&cluster) && leadership(&cluster, group) == before, "{options}");
    }
}

#[test]
fn a_slow_node_returns_to_a_chain_that_loses_another_member() {
    let (mut cluster, group) = cluster_with(3, "chain", |_| ());
    write(&mut cluster, 1, (Fault::Link, &[3]), 5_000);
    assert!(!is_in_chain(&cluster, group, 3));
    cluster.crash(2, true);
    cluster.until(|cluster| is_in_chain(cluster, group, 3));
    assert_eq!(reported(&cluster, 3), [3]);
}

#[test]
fn a_busy_node_and_one_with_the_setting_off_keep_their_roles() {
    fn saturated() -> u64 {
        static CPU_NS: AtomicU64 = AtomicU64::new(0);
        CPU_NS.fetch_add(500 * MS, Ordering::Relaxed)
    }
    let settings: [fn(&mut NodeOptions); 2] =
        [|options| options.cpu_clock = Some(saturated), |options| options.slow_node_ms = 0];
    for set in settings {
        let (mut cluster, group) = cluster_with(3, "raft", set);
        let before = leadership(&cluster, group);
        write(&mut cluster, before.1 % 3 + 1, (Fault::Cpu, &[before.1]), 6_000);
        assert!(!has_opened(&cluster) && leadership(&cluster, group) == before);
    }
}

fn measure_stalls(options: &mut NodeOptions) {
    options.cpu_clock = Some(|| 0);
}

#[test]
fn a_throttled_leader_is_replaced_whatever_the_phase_of_its_pings() {
    for (replication, phase_ms) in REPLICATIONS.into_iter().cycle().zip((0..100).step_by(scale(34, 17))) {
        let (mut cluster, group) = cluster_with(3, replication, measure_stalls);
        cluster.advance(phase_ms);
        let slow = leadership(&cluster, group).1;
        write(&mut cluster, slow % 3 + 1, (Fault::Throttled, &[slow]), 6_000);
        assert_ne!(leadership(&cluster, group).1, slow, "{replication}, {phase_ms} ms");
        assert_eq!(reported(&cluster, slow % 3 + 1), [slow]);
    }
}

#[test]
fn nothing_moves_when_most_or_all_nodes_are_throttled() {
    for slow in [&[2, 3][..], &[1, 2, 3]] {
        let (mut cluster, _) = cluster_with(3, "raft", measure_stalls);
        write(&mut cluster, 1, (Fault::Throttled, slow), 6_000);
        assert!(!has_opened(&cluster), "{slow:?}");
    }
}

#[test]
fn a_single_pause_or_hung_sync_is_not_slowness() {
    let (mut cluster, _) = cluster_with(3, "raft", measure_stalls);
    for (ms, is_disk) in [350, 1_500, 6_000].into_iter().flat_map(|ms| [(ms, false), (ms, true)]) {
        cluster.paused.extend((!is_disk).then_some(3));
        cluster.worlds.get_mut(&3).unwrap().disk_hangs = is_disk;
        cluster.ask(1, cluster.now_ns / MS, "SET k:a 1");
        cluster.advance(ms);
        recover(&mut cluster);
        cluster.advance(4_000);
        assert!(!has_opened(&cluster), "{ms} ms, disk: {is_disk}");
    }
}

#[test]
fn a_distant_node_is_not_slow_with_or_without_a_region() {
    for region in ["ap", ""] {
        let mut cluster = Cluster::asleep(3, |_| ());
        let wan = cluster.wan.insert(Wan::new(|a, b| if a == 3 || b == 3 { 200 } else { 2 }));
        wan.is_rough = true;
        for id in 1..=3 {
            let mut options = NodeOptions::new(cluster.configs[&id].clone());
            options.location = Location::default().with_region(if id == 3 { region } else { "" });
            cluster.options.insert(id, options);
            cluster.start(id);
        }
        cluster.until_ready();
        cluster.advance(30_000);
        assert!(!has_opened(&cluster), "region {region:?}");
    }
}
