//! Relocations on whole nodes: under writers, across crashes, and with a node that learns of the switch late.

use keypact_catalog::{CATALOG, Catalog, DEFAULT_KEYSPACE, Phase, Relocation, Replication, System};
use keypact_resp::Value;
use keypact_shared::wire::Frame;

use super::cluster::{Asked, Cluster};
use super::sizes::pairs;
use crate::backup::{Loss, Salvage};

const COUNTERS: [&str; 4] = ["k:a", "k:m", "k:z", "other"];
const PHASES: [fn(Phase) -> bool; 3] =
    [|it| it == Phase::Copying, |it| it == Phase::Fenced, |it| matches!(it, Phase::Switched(_))];

fn ok(cluster: &mut Cluster, text: &str) {
    let node = *cluster.nodes.keys().next().expect("a node runs");
    assert_eq!(cluster.call(node, 1, text), Value::ok(), "{text}");
}

fn relocation(cluster: &Cluster, node: u64) -> Option<&Relocation> {
    cluster.nodes[&node].catalog().topology().relocations().iter().next()
}

fn has_phase(cluster: &Cluster, is_wanted: impl Fn(Phase) -> bool) -> bool {
    cluster.nodes.keys().any(|node| relocation(cluster, *node).is_some_and(|each| is_wanted(each.phase)))
}

fn catalog_leader(cluster: &Cluster) -> u64 {
    let leads = |id: &&u64| cluster.nodes[id].plane.groups.get(CATALOG).is_some_and(|it| it.core.leads());
    *cluster.nodes.keys().find(leads).expect("the catalog has a leader")
}

/// Waits for the end of all relocations, and checks that they have left nothing behind.
fn until_done(cluster: &mut Cluster) {
    cluster.until(|cluster| !has_phase(cluster, |_| true));
    cluster.until(|cluster| {
        let mut partitions = cluster.nodes.values().flat_map(|node| node.partitions());
        partitions
            .all(|(_, partition)| partition.source().fence().is_none() && !partition.source().has_leftovers())
    });
    for catalog in cluster.nodes.values().map(|node| node.catalog()) {
        let routed: usize = catalog.topology().keyspaces().map(|keyspace| keyspace.groups.len()).sum();
        assert_eq!(catalog.groups().len(), routed);
    }
}

/// Increments every counter at every node, in pipelines.
fn increment(cluster: &mut Cluster, asked: &mut Vec<Asked>) {
    for node in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        asked.extend(COUNTERS.map(|key| cluster.ask(node, 2, &format!("INCR {key}"))));
    }
}

/// Runs a change under writers, and returns how often each counter was incremented.
fn under_writers(cluster: &mut Cluster, change: &str) -> usize {
    let begun = cluster.ask(*cluster.nodes.keys().next().unwrap(), 9, change);
    let mut asked = Vec::new();
    while cluster.told(begun) == "nothing" || has_phase(cluster, |phase| !matches!(phase, Phase::Switched(_)))
    {
        increment(cluster, &mut asked);
        // Each step of the change meets commands in flight.
        for _ in 0..200 {
            if cluster.settle_step()
                && has_phase(cluster, |phase| phase == Phase::Fenced)
                && asked.len() < 400
            {
                increment(cluster, &mut asked);
            }
        }
        cluster.advance(if has_phase(cluster, |phase| phase == Phase::Fenced) { 1 } else { 20 });
    }
    assert_eq!(cluster.answer(begun), Some(&Value::ok()), "{change}");
    let replies = cluster.until_told(&asked);
    assert!(replies.iter().all(|reply| reply.starts_with(':')), "{change}: {replies:?}");
    until_done(cluster);
    asked.len() / COUNTERS.len()
}

fn assert_counters(cluster: &mut Cluster, expected: usize, context: &str) {
    for (node, key) in cluster.nodes.keys().copied().collect::<Vec<_>>().into_iter().cycle().zip(COUNTERS) {
        let value = cluster.call(node, 1, &format!("GET {key}"));
        assert_eq!(value, Value::bulk(expected.to_string()), "{key} after {context}");
        assert_eq!(cluster.call(node, 1, "DBSIZE"), Value::Integer(4), "after {context}");
    }
}

fn assert_exact_through(cluster: &mut Cluster, changes: &[&str]) {
    let mut total = 0;
    for change in changes {
        total += under_writers(cluster, &format!("KEYSPACE {change}"));
        cluster.advance(300);
        assert_counters(cluster, total, change);
    }
}

#[test]
fn every_kind_of_change_keeps_counters_exact_and_shows_no_error() {
    let changes = [
        "CREATE k ADOPT REPLICATION chain PARTITIONS 2",
        "ALTER k REPLICATION leader-follower DURABILITY everysec PARTITIONING ring PARTITIONS 3",
        "ALTER k REPLICATION gossip PARTITIONS 1",
        "ALTER k REPLICATION raft PARTITIONING range",
        "SPLIT k m",
        "MERGE k m",
        "DROP k KEEP",
        "ALTER default REPLICATION gossip",
        "CREATE k ADOPT",
        "DROP k KEEP",
    ];
    assert_exact_through(&mut Cluster::current(3, |_| ()), &changes);
}

#[test]
fn changes_run_on_one_node_and_with_a_node_down() {
    let changes = ["CREATE k ADOPT PARTITIONS 2", "ALTER k REPLICATION chain", "DROP k KEEP"];
    assert_exact_through(&mut Cluster::current(1, |_| ()), &changes);
    let mut cluster = Cluster::current(3, |_| ());
    cluster.crash(3, true);
    cluster.advance(3_000);
    assert_exact_through(&mut cluster, &changes);
}

/// Runs single steps, so that a phase is seen however short it is.
fn until_phase(cluster: &mut Cluster, is_wanted: impl Fn(Phase) -> bool) {
    for _ in 0..100_000 {
        if has_phase(cluster, &is_wanted) {
            return;
        }
        if !cluster.settle_step() {
            cluster.wake_next();
        }
    }
    panic!("the phase does not come");
}

/// Begins a change, and in this phase crashes the catalog's leader or every node. Returns when the change has ended.
fn crash_during(cluster: &mut Cluster, change: &str, phase: fn(Phase) -> bool, is_everyone: bool) {
    cluster.advance(1_000);
    let leader = catalog_leader(cluster);
    cluster.ask(leader, 9, &format!("KEYSPACE {change}"));
    until_phase(cluster, phase);
    let catalog = cluster.nodes[&leader].catalog();
    assert_eq!(Catalog::from_chunk(&catalog.to_chunk()).as_ref(), Ok(catalog));
    let victims = if is_everyone { vec![1, 2, 3] } else { vec![leader] };
    victims.iter().for_each(|node| cluster.crash(*node, true));
    cluster.advance(1_000);
    victims.iter().for_each(|node| cluster.start(*node));
    cluster.until_ready();
    until_done(cluster);
}

#[test]
fn a_change_survives_a_crash_of_any_nodes_in_any_phase() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "MSET k:a 7 k:m 7 k:z 7 other 7");
    let changes = ["CREATE k ADOPT REPLICATION leader-follower DURABILITY everysec", "DROP k KEEP"];
    let cases = pairs(&PHASES, &[true, false]).into_iter();
    for ((phase, is_everyone), change) in cases.flat_map(|case| changes.map(|change| (case, change))) {
        crash_during(&mut cluster, change, phase, is_everyone);
        let has_keyspace = cluster.nodes[&1].catalog().topology().user_keyspace(b"k").is_some();
        assert_eq!(has_keyspace, change.contains("ADOPT"), "{change}");
        assert_counters(&mut cluster, 7, change);
    }
}

/// Unlike a target with a log, a gossip target recognizes no repeated import.
#[test]
fn a_change_into_gossip_survives_a_crash_in_any_phase() {
    for (phase, is_everyone) in pairs(&PHASES, &[true, false]) {
        let mut cluster = Cluster::current(3, |_| ());
        ok(&mut cluster, "MSET k:a 7 k:m 7 k:z 7 other 7");
        let change = "CREATE k ADOPT REPLICATION gossip DURABILITY everysec";
        crash_during(&mut cluster, change, phase, is_everyone);
        let target = cluster.nodes[&1].catalog().group(cluster.group_of("k:a")).expect("it is routed");
        assert_eq!(target.policy.replication, Replication::Gossip);
        // A node that was down at the switch gets the keys from its peers.
        cluster.until(|cluster| cluster.nodes.values().all(|node| node.status().keys == 4));
        assert_counters(&mut cluster, 7, change);
    }
}

#[test]
fn commands_that_a_failed_fence_has_held_run_in_order() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "MSET k:a 0 other 0");
    cluster.ask(1, 9, "KEYSPACE CREATE k ADOPT");
    until_phase(&mut cluster, |phase| phase == Phase::Fenced);
    let target = relocation(&cluster, catalog_leader(&cluster)).expect("it is fenced").targets[0];
    cluster.loses = Box::new(move |_, _, frame| group_of(&frame.0) == Some(target));
    cluster.advance(50);
    let pipeline = ["MSET k:a 5 other 5", "INCR other", "INCR k:a", "DBSIZE"];
    let asked = pipeline.map(|text| cluster.ask(2, 2, text));
    cluster.advance(100);
    assert_eq!(asked.map(|each| cluster.told(each)), ["nothing"; 4]);
    assert_eq!(cluster.until_told(&asked), ["+OK", ":6", ":6", ":2"]);
    assert!(has_phase(&cluster, |phase| phase == Phase::Copying));
    ok(&mut cluster, "KEYSPACE ALTER k CANCEL");
    until_done(&mut cluster);
    assert_eq!(cluster.nodes[&1].catalog().keyspaces().len(), 1);
    assert_eq!(cluster.call(3, 1, "INCR k:a"), Value::Integer(7));
}

#[test]
fn a_node_that_misses_the_switch_neither_hides_keys_nor_reorders_commands() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "MSET k:a 0 other 0");
    cluster.advance(1_000);
    let busy = [catalog_leader(&cluster), cluster.key_leader("other")];
    let late = (1..=3).find(|node| !busy.contains(node)).expect("three nodes");
    cluster.ask(busy[0], 9, "KEYSPACE CREATE k ADOPT REPLICAS 3");
    until_phase(&mut cluster, |phase| phase == Phase::Fenced);
    cluster.loses = Box::new(move |_, to, frame| to == late && group_of(&frame.0) == Some(CATALOG));
    until_phase(&mut cluster, |phase| matches!(phase, Phase::Switched(_)));
    cluster.advance(50);
    assert_eq!(cluster.nodes[&late].catalog().keyspaces().len(), 1);
    let asked = ["DBSIZE", "MSET k:a 5 other 5", "INCR other"].map(|text| cluster.ask(late, 2, text));
    cluster.advance(100);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), [":2", "+OK", ":6"]);
}

#[test]
fn a_gossip_write_that_only_a_cut_off_replica_has_is_kept() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "KEYSPACE CREATE k REPLICATION gossip");
    let source = cluster.group_of("k:a");
    cluster.loses = Box::new(move |_, _, frame| group_of(&frame.0) == Some(source));
    (1..=3).for_each(|node| assert_eq!(cluster.call(node, 2, "INCR k:a"), Value::Integer(1)));
    ok(&mut cluster, "KEYSPACE ALTER k REPLICATION raft");
    cluster.advance(3_000);
    assert_eq!(cluster.group_of("k:a"), source);
    cluster.loses = Box::new(|_, _, _| false);
    until_done(&mut cluster);
    assert_ne!(cluster.group_of("k:a"), source);
    assert_eq!(cluster.call(1, 1, "GET k:a"), Value::bulk("3"));
}

/// The source's leader is cut off from its followers, so that the failover undoes the fence, and in the second case the trim.
#[test]
fn an_asynchronous_source_that_loses_its_steps_ends_with_each_key_once() {
    let phases: [fn(Phase) -> bool; 2] = [|it| it == Phase::Fenced, |it| matches!(it, Phase::Switched(_))];
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "SET other 7");
    for phase in phases {
        ok(&mut cluster, "KEYSPACE CREATE k REPLICATION leader-follower ACKS 0 PARTITIONING range");
        ok(&mut cluster, "MSET k:a 7 k:m 7 k:z 7");
        cluster.advance(600);
        let source = cluster.group_of("k:a");
        let leader = cluster.key_leader("k:a");
        cluster.loses = Box::new(move |from, _, frame| from == leader && group_of(&frame.0) == Some(source));
        cluster.ask(leader % 3 + 1, 9, "KEYSPACE SPLIT k m");
        until_phase(&mut cluster, phase);
        cluster.crash(leader, true);
        cluster.advance(8_000);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.start(leader);
        until_done(&mut cluster);
        assert_ne!(cluster.group_of("k:z"), source);
        assert_counters(&mut cluster, 7, "a failover");
        ok(&mut cluster, "KEYSPACE DROP k");
    }
}

/// The group whose protocol sent the frame.
fn group_of(frame: &Frame) -> Option<keypact_protocol::GroupId> {
    match frame {
        Frame::Replica { group, .. } | Frame::Message(crate::PeerMessage::Group { group, .. }) => {
            Some(*group)
        }
        _ => None,
    }
}

#[test]
fn the_status_never_counts_both_copies_of_a_key() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "SET k v");
    cluster.within_batch = |node| assert!(node.status().keys <= 1, "{:?}", node.status());
    for partitions in [2, 1] {
        ok(&mut cluster, &format!("KEYSPACE ALTER default PARTITIONS {partitions}"));
        until_done(&mut cluster);
        assert!(cluster.nodes.values().all(|node| node.status().keys == 1));
    }
}

#[test]
fn a_copy_of_default_keeps_its_number_of_replicas() {
    let mut cluster = Cluster::current(5, |_| ());
    for change in ["CREATE k ADOPT", "DROP k KEEP", "ALTER default PARTITIONS 2"] {
        ok(&mut cluster, &format!("KEYSPACE {change}"));
        until_done(&mut cluster);
        let catalog = cluster.nodes[&1].catalog();
        for group in catalog.routes().groups(0).iter().filter_map(|id| catalog.group(*id)) {
            let wanted = if group.keyspace == DEFAULT_KEYSPACE { 5 } else { 3 };
            assert_eq!(group.replicas.len(), wanted, "after {change}");
        }
    }
}

#[test]
fn the_coordinator_is_created_before_keys_are_divided() {
    let mut cluster = Cluster::current(3, |_| ());
    let has_coordinator = |cluster: &Cluster| {
        !cluster.nodes[&1].catalog().topology().system_groups(System::Transactions).is_empty()
    };
    ok(&mut cluster, "KEYSPACE ALTER default REPLICATION chain");
    until_done(&mut cluster);
    assert!(!has_coordinator(&cluster));
    ok(&mut cluster, "KEYSPACE ALTER default PARTITIONS 2");
    until_done(&mut cluster);
    assert!(has_coordinator(&cluster));
}

/// Otherwise the fence rejects a command, and the next one of its pipeline overtakes it once the fence is lifted.
#[test]
fn nothing_is_logged_behind_a_fence_that_commits_after_its_thaw() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, "KEYSPACE CREATE k REPLICATION chain");
    ok(&mut cluster, "SET k:a 0");
    let source = cluster.group_of("k:a");
    let leader = cluster.key_leader("k:a");
    cluster.ask(1, 9, "KEYSPACE ALTER k REPLICATION leader-follower");
    until_phase(&mut cluster, |phase| phase == Phase::Fenced);
    cluster.loses = Box::new(move |_, _, frame| group_of(&frame.0) == Some(source));
    let view = |cluster: &Cluster| cluster.nodes[&leader].plane.groups.get(source).unwrap().core.view();
    cluster.until(|cluster| view(cluster).last > view(cluster).applied);
    cluster.until(|cluster| relocation(cluster, leader).is_some_and(|each| each.phase == Phase::Copying));
    let last = view(&cluster).last;
    let asked = ["INCR k:a", "GET k:a", "INCR k:a"].map(|text| cluster.ask(leader, 2, text));
    cluster.advance(10);
    assert_eq!(view(&cluster).last, last);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), [":1", "1", ":2"]);
    until_done(&mut cluster);
}

/// A fence waits for prepared transactions, and those wait for the coordinator.
#[test]
fn transactions_and_changes_go_on_without_two_of_five_nodes() {
    let mut cluster = Cluster::current(5, |_| ());
    ok(&mut cluster, "KEYSPACE CREATE k REPLICAS 5");
    ok(&mut cluster, "MSET k:a 1 other 1");
    let catalog = cluster.nodes[&1].catalog();
    let coordinator =
        catalog.group(catalog.topology().system_groups(System::Transactions)[0]).expect("it exists");
    for victim in [0, 1].map(|at| coordinator.replicas[at].node.0) {
        cluster.crash(victim, true);
    }
    cluster.advance(3_000);
    ok(&mut cluster, "MSET k:a 0 other 0");
    assert_exact_through(&mut cluster, &["ALTER k PARTITIONS 2"]);
}

/// Stops the node, and returns the keys and the loss that a recovery from it alone reports for each partition of `k`.
fn recover_from(cluster: &mut Cluster, node: u64) -> Vec<(u64, Loss)> {
    cluster.crash(node, true);
    let mut salvage = Salvage::default();
    salvage.add(cluster.recover(node).expect("the node can read its files"));
    let salvaged = salvage.finish(cluster.wall_ms).expect("the node has a catalog");
    let reports = salvaged.partitions.iter().filter(|report| report.keyspace == "k");
    reports.map(|report| (report.keys, report.loss)).collect()
}

/// The node returns after the merge, and drops its sources before its replica of the target has received anything.
#[test]
fn a_recovery_reports_all_keys_as_lost_until_the_survivor_has_filled_its_target() {
    let mut cluster = Cluster::current(3, |_| ());
    let policy = "REPLICATION leader-follower ACKS 1 DURABILITY always PARTITIONING range SPLIT k:m";
    ok(&mut cluster, &format!("KEYSPACE CREATE k {policy}"));
    ok(&mut cluster, "SET k:a 1");
    ok(&mut cluster, "SET k:z 1");
    cluster.advance(1_000);
    let source = cluster.group_of("k:a");
    cluster.crash(3, true);
    cluster.advance(5_000);
    ok(&mut cluster, "KEYSPACE MERGE k");
    cluster.until(|cluster| cluster.group_of("k:a") != source);
    until_done(&mut cluster);

    let target = cluster.group_of("k:a");
    cluster.loses = Box::new(move |_, to, frame| to == 3 && group_of(&frame.0) == Some(target));
    cluster.start(3);
    cluster.until(|cluster| {
        let groups = &cluster.nodes[&3].plane.groups;
        groups.get(source).is_none() && groups.get(target).is_some()
    });
    assert_eq!(recover_from(&mut cluster, 3), [(0, Loss::Everything)]);

    cluster.loses = Box::new(|_, _, _| false);
    cluster.start(3);
    cluster.until(|cluster| {
        cluster.nodes[&3].partitions().any(|(group, partition)| group == target && partition.has_imported())
    });
    assert_eq!(recover_from(&mut cluster, 3), [(2, Loss::RecentWrites)]);
}
