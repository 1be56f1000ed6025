//! Gossip keyspaces with three core nodes and two edges, of which one goes offline.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_catalog::{Catalog, Location, Phase};
use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::cluster::{Cluster, encoded};
use super::restart::add_members;
use super::sizes::subset;

const EDGE: u64 = 5;

fn cluster() -> Cluster {
    let mut cluster = Cluster::current(5, |options| {
        let id = options.config.id.0 as usize;
        options.location =
            Location::default().with_region(["us", "us", "eu", "shop", "ship"][id - 1]).with_edge(id > 3);
    });
    cluster.until(|cluster| {
        catalog(cluster).locations().is_edge(NodeId(4)) && catalog(cluster).locations().is_edge(NodeId(EDGE))
    });
    create(&mut cluster, "g");
    cluster
}

fn create(cluster: &mut Cluster, name: &str) {
    run(cluster, 1, &[&format!("KEYSPACE CREATE {name} REPLICATION gossip PARTITIONS 2")]);
}

fn catalog(cluster: &Cluster) -> &Catalog {
    cluster.nodes[&1].catalog()
}

fn run(cluster: &mut Cluster, node: u64, commands: &[&str]) {
    for text in commands {
        let reply = cluster.call(node, 1, text);
        assert!(!matches!(reply, Value::Error(_)), "{text} at {node}: {reply:?}");
    }
}

/// Runs single steps, so that a state is seen however short it is.
fn step_until(cluster: &mut Cluster, holds: impl Fn(&Cluster) -> bool) {
    let is_reached = (0..100_000).any(|_| {
        if !cluster.settle_step() {
            cluster.wake_next();
        }
        holds(cluster)
    });
    assert!(is_reached);
}

fn cut_off(cluster: &mut Cluster) {
    cluster.loses = Box::new(|from, to, _| from == EDGE || to == EDGE);
    cluster.until(|cluster| (1..EDGE).all(|id| !cluster.nodes[&id].members().is_alive(NodeId(EDGE))));
    cluster.advance(3_000);
}

fn restart_edge(cluster: &mut Cluster) {
    cluster.crash(EDGE, true);
    cluster.start(EDGE);
}

/// Reconnects the edge, and waits until it is up to date and no retired partition is left.
fn merge(cluster: &mut Cluster, name: &str) {
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| {
        let catalog = catalog(cluster);
        let routed: usize = catalog.topology().keyspaces().map(|keyspace| keyspace.groups.len()).sum();
        catalog.groups().len() == routed
            && catalog.topology().keyspace_named(name).unwrap().groups.iter().all(|id| {
                let hash = |node: u64| cluster.nodes[&node].state_hash(*id);
                hash(EDGE).is_some()
                    && catalog.group(*id).unwrap().staying().all(|it| hash(it.node.0) == hash(EDGE))
            })
    });
}

fn until_changed(cluster: &mut Cluster, partitions: usize) {
    cluster.until(|cluster| {
        let topology = catalog(cluster).topology();
        topology.relocations().is_empty() && topology.keyspace_named("g").unwrap().groups.len() == partitions
    });
}

fn repartition(cluster: &mut Cluster, partitions: usize) {
    run(cluster, 1, &[&format!("KEYSPACE ALTER g PARTITIONS {partitions}")]);
    until_changed(cluster, partitions);
}

fn assert_everywhere(cluster: &mut Cluster, expected: &[(&str, &str)]) {
    for (node, (text, reply)) in (1..=EDGE).flat_map(|node| expected.iter().map(move |each| (node, each))) {
        let asked = cluster.ask(node, 1, text);
        assert_eq!(cluster.until_told(&[asked]), [*reply], "{text} at {node}");
    }
}

#[test]
fn offline_writes_merge_after_any_number_of_repartitionings() {
    for changes in subset(&[&[][..], &[5], &[3, 1]], &[0, 2]) {
        let mut cluster = cluster();
        run(&mut cluster, 1, &["SET g:a 1", "SET g:b 1", "SET g:c 1", "SADD g:s x y", "INCRBY g:n 10"]);
        run(&mut cluster, EDGE, &["INCRBY g:n 100", "INCRBY g:reset 7"]);
        cut_off(&mut cluster);
        restart_edge(&mut cluster);
        run(
            &mut cluster,
            EDGE,
            &["DEL g:a", "SREM g:s x", "SADD g:s z", "INCR g:n", "INCR g:reset", "SET g:w edge"],
        );
        run(&mut cluster, 2, &["DEL g:b"]);
        changes.iter().for_each(|partitions| repartition(&mut cluster, *partitions));
        cluster.advance(10);
        run(&mut cluster, 4, &["DEL g:c", "INCRBY g:n 1000", "DEL g:reset", "SET g:w core"]);
        cluster.advance(3_000);
        run(&mut cluster, EDGE, &["INCR g:n"]);
        merge(&mut cluster, "g");
        assert_everywhere(&mut cluster, &[("EXISTS g:a", ":0"), ("EXISTS g:b", ":0"), ("EXISTS g:c", ":0")]);
        assert_everywhere(&mut cluster, &[("GET g:n", "1112"), ("GET g:reset", "1"), ("GET g:w", "core")]);
        assert_everywhere(&mut cluster, &[("SISMEMBER g:s x", ":0"), ("SCARD g:s", ":2")]);
    }
}

#[test]
fn deletions_survive_although_one_side_has_no_key_of_a_writer_left() {
    for deleter in [1, EDGE] {
        let mut cluster = cluster();
        run(&mut cluster, 2, &["SET g:a 1"]);
        cut_off(&mut cluster);
        repartition(&mut cluster, 1);
        run(&mut cluster, deleter, &["DEL g:a"]);
        cluster.advance(3_000);
        merge(&mut cluster, "g");
        assert_everywhere(&mut cluster, &[("EXISTS g:a", ":0")]);
    }
}

/// Until it had created its replica of the new partition, the edge sent the commands to other nodes, which lacked its writes.
#[test]
fn a_returning_edge_holds_its_commands_from_the_moment_that_it_learns_of_the_switch() {
    let mut cluster = cluster();
    cut_off(&mut cluster);
    repartition(&mut cluster, 3);
    run(&mut cluster, EDGE, &["SET g:a offline"]);
    let target = catalog(&cluster).resolve(0, b"g:a").unwrap();
    // A replica is created only once the manifest lists it.
    cluster.worlds.get_mut(&EDGE).unwrap().checkpoints_hang = true;
    cluster.loses = Box::new(|_, _, _| false);
    step_until(&mut cluster, |cluster| cluster.nodes[&EDGE].catalog().resolve(0, b"g:a") == Some(target));
    let asked = cluster.ask(EDGE, 1, "GET g:a");
    cluster.advance(200);
    assert!(cluster.nodes[&EDGE].plane.groups.get(target).is_none());
    cluster.worlds.get_mut(&EDGE).unwrap().checkpoints_hang = false;
    assert_eq!(cluster.until_told(&[asked]), ["offline"]);
}

#[test]
fn an_edge_that_crashes_during_its_handover_finishes_it_offline() {
    let mut cluster = cluster();
    add_members(&mut cluster, "g:set", 8_000);
    cut_off(&mut cluster);
    repartition(&mut cluster, 3);
    run(&mut cluster, EDGE, &["SADD g:set late", "INCR g:n"]);
    let target = catalog(&cluster).resolve(0, b"g:set").unwrap();
    cluster.loses = Box::new(|_, _, _| false);
    step_until(&mut cluster, |cluster| {
        let replica = cluster.nodes[&EDGE].plane.groups.get(target);
        replica.and_then(|replica| replica.core.handover_state()?.next_part()) > Some(0)
    });
    cluster.loses = Box::new(|from, to, _| from == EDGE || to == EDGE);
    restart_edge(&mut cluster);
    assert_eq!(cluster.call(EDGE, 1, "SCARD g:set"), Value::Integer(8_001));
    assert_eq!(cluster.call(EDGE, 1, "INCR g:n"), Value::Integer(2));
    restart_edge(&mut cluster);
    merge(&mut cluster, "g");
    assert_everywhere(&mut cluster, &[("SCARD g:set", ":8001"), ("GET g:n", "2")]);
}

/// Begins a change, and cuts the edge off once it is copying.
fn lose_edge_during(change: &str) -> Cluster {
    let mut cluster = cluster();
    cluster.ask(1, 2, change);
    step_until(&mut cluster, |cluster| {
        catalog(cluster).topology().relocations().iter().any(|each| each.phase == Phase::Copying)
    });
    cut_off(&mut cluster);
    run(&mut cluster, EDGE, &["INCR g:n"]);
    cluster
}

#[test]
fn a_repartitioning_goes_on_without_an_edge_that_it_loses() {
    let mut cluster = lose_edge_during("KEYSPACE ALTER g PARTITIONS 3");
    until_changed(&mut cluster, 3);
    merge(&mut cluster, "g");
    assert_everywhere(&mut cluster, &[("GET g:n", "1")]);
}

#[test]
fn a_change_out_of_gossip_is_cancelled_and_refused_until_the_edge_is_back() {
    let change = "KEYSPACE ALTER g REPLICATION raft PARTITIONS 1";
    let mut cluster = lose_edge_during(change);
    until_changed(&mut cluster, 2);
    let cancelled = catalog(&cluster).topology().relocations().cancellations().next().unwrap();
    assert!(cancelled.reason.contains("edge node 5 is offline"));
    assert!(format!("{:?}", cluster.call(1, 1, change)).contains("keypact node remove 5"));
    merge(&mut cluster, "g");
    cluster.advance(1_000);
    run(&mut cluster, 1, &[change]);
    until_changed(&mut cluster, 1);
    assert_everywhere(&mut cluster, &[("GET g:n", "1")]);
}

#[test]
fn creations_other_changes_backups_and_drops_do_not_need_the_edge() {
    let mut cluster = cluster();
    cut_off(&mut cluster);
    create(&mut cluster, "h");
    run(&mut cluster, 1, &["SET h:a 1", "KEYSPACE ALTER default PARTITIONS 2"]);
    repartition(&mut cluster, 3);
    assert_eq!(catalog(&cluster).topology().keyspace_named("default").unwrap().groups.len(), 2);
    run(&mut cluster, 1, &["BACKUP BEGIN keypact-backup-1"]);
    assert!((0..100).any(|_| cluster.call(1, 1, "BACKUP READ") == Value::Null));
    run(&mut cluster, 1, &["KEYSPACE DROP g"]);
    assert_eq!(catalog(&cluster).topology().relocations().with_history().count(), 0);
    merge(&mut cluster, "h");
    assert_everywhere(&mut cluster, &[("GET h:a", "1")]);
}

#[test]
fn an_offline_edge_frees_its_expired_keys_but_none_that_others_may_extend() {
    let mut cluster = cluster();
    run(&mut cluster, 1, &["SET g:session v EX 12"]);
    cut_off(&mut cluster);
    cluster.advance(3_000);
    run(&mut cluster, 1, &["PERSIST g:session"]);
    let before = cluster.nodes[&EDGE].used_memory();
    (0..20).for_each(|n| run(&mut cluster, EDGE, &[&format!("SET g:{n} v EX 8")]));
    assert!(cluster.nodes[&EDGE].used_memory() > before);
    cluster.until(|cluster| cluster.nodes[&EDGE].used_memory() == before);
    merge(&mut cluster, "g");
    assert_everywhere(&mut cluster, &[("GET g:session", "v")]);
}

/// A cluster whose offline edge has extended a session, and whose other nodes have passed the deadline that they know by an hour.
fn extend_offline(change: Option<&str>) -> Cluster {
    let mut cluster = cluster();
    run(&mut cluster, 1, &["SET g:session v EX 60", &format!("SET g:old {} EX 60", "v".repeat(100_000))]);
    cut_off(&mut cluster);
    run(&mut cluster, EDGE, &["EXPIRE g:session 86400"]);
    if let Some(change) = change {
        run(&mut cluster, 1, &[change]);
        cluster.until(|cluster| catalog(cluster).topology().relocations().is_empty());
    }
    cluster.now_ns += 3_600_000_000_000;
    cluster.wall_ms += 3_600_000;
    cluster.advance(12_000);
    assert_eq!(cluster.call(1, 1, "GET g:session"), Value::Null);
    cluster
}

#[test]
fn a_deadline_that_an_offline_edge_extends_outlasts_its_absence() {
    for change in [None, Some("KEYSPACE ALTER g PARTITIONS 3")] {
        let mut cluster = extend_offline(change);
        merge(&mut cluster, "g");
        assert_everywhere(&mut cluster, &[("GET g:session", "v")]);
        cluster.until(|cluster| cluster.nodes.values().all(|node| node.used_memory() < 100_000));
    }
}

#[test]
fn digests_that_waited_through_a_pause_do_not_expire_an_extended_key() {
    let mut cluster = Cluster::current(3, |_| {});
    create(&mut cluster, "g");
    run(&mut cluster, 1, &["SET g:session v EX 60", &format!("SET g:old {} EX 60", "v".repeat(100_000))]);
    cluster.settle();
    cluster.paused.insert(3);
    cluster.advance(3_000);
    // Node 3 will read the digests of those seconds, and nothing later.
    cluster.loses = Box::new(|_, to, _| to == 3);
    run(&mut cluster, 1, &["EXPIRE g:session 86400"]);
    cluster.now_ns += 3_600_000_000_000;
    cluster.wall_ms += 3_600_000;
    cluster.paused.clear();
    cluster.advance(12_000);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.used_memory() < 100_000));
    cluster.advance(3_000);
    for node in 1..=3 {
        assert_eq!(cluster.call(node, 1, "GET g:session"), Value::bulk("v"), "at {node}");
    }
}

#[test]
fn keys_that_are_kept_for_an_edge_give_way_to_a_memory_limit() {
    let limits: [fn(&mut Cluster); 2] = [
        |cluster| cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(120_000)),
        |cluster| run(cluster, 1, &["KEYSPACE ALTER g MAXMEMORY 240k"]),
    ];
    for limit in limits {
        let mut cluster = extend_offline(None);
        assert!(cluster.nodes[&1].used_memory() > 100_000);
        limit(&mut cluster);
        cluster.until(|cluster| cluster.nodes[&1].used_memory() < 100_000);
    }
}

#[test]
fn replicas_move_while_an_edge_is_absent_as_a_member_or_as_a_joiner() {
    let mut cluster = cluster();
    run(&mut cluster, 1, &["KEYSPACE CREATE h REPLICATION gossip REGIONS us,eu", "SET h:a 1", "SET g:a 1"]);
    let (g, h) = [b"g:a", b"h:a"].map(|key| catalog(&cluster).resolve(0, key).unwrap()).into();
    cluster.ask(1, 2, "KEYSPACE ALTER h REGIONS eu,ship");
    step_until(&mut cluster, |cluster| catalog(cluster).group(h).unwrap().placement(NodeId(EDGE)).is_some());
    cut_off(&mut cluster);
    run(&mut cluster, 1, &["KEYSPACE ALTER g REGIONS eu,ship"]);
    run(&mut cluster, EDGE, &["INCR g:a"]);
    cluster.until(|cluster| {
        [g, h]
            .iter()
            .filter_map(|id| catalog(cluster).group(*id))
            .all(|it| !it.is_moving() && it.replicas.len() == 2)
    });
    merge(&mut cluster, "g");
    merge(&mut cluster, "h");
    assert_everywhere(&mut cluster, &[("GET g:a", "2"), ("GET h:a", "1")]);
}

#[test]
fn a_value_enters_each_region_once() {
    let mut cluster = cluster();
    let sends = Rc::new(RefCell::new(Vec::new()));
    cluster.advance(1_000);
    let seen = sends.clone();
    cluster.loses = Box::new(move |from, to, frame| {
        seen.borrow_mut().extend((encoded(frame).len() > 10_000).then_some((from == 3, to)));
        false
    });
    run(&mut cluster, 3, &[&format!("SET g:a {}", "v".repeat(10_000))]);
    cluster.advance(3_000);
    let sends = sends.borrow();
    assert_eq!((sends.len(), sends.iter().filter(|(is_direct, to)| *is_direct && *to < 3).count()), (4, 1));
}
