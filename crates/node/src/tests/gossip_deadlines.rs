//! One gossip replica extends a deadline, and the others learn of that only after the old one has passed.

use keypact_catalog::{CLUSTER_VERSION, Location};
use keypact_resp::Value;
use keypact_shared::wire::Frame;

use super::cluster::Cluster;
use super::sizes::subset;
use super::wan::Wan;
use crate::internal::NodeBug;

const HOUR_MS: u64 = 3_600_000;
/// The size of `g:old`, which nobody extends.
const OLD_BYTES: u64 = 100_000;

fn run(cluster: &mut Cluster, node: u64, commands: &[&str]) {
    for text in commands {
        let reply = cluster.call(node, 1, text);
        assert!(!matches!(reply, Value::Error(_)), "{text} at {node}: {reply:?}");
    }
}

/// Writes `g:session` and `g:old`, which expire after this time.
fn write_keys(cluster: &mut Cluster, seconds: u64) {
    let old = format!("SET g:old {} EX {seconds}", "v".repeat(OLD_BYTES as usize));
    run(cluster, 1, &[&format!("SET g:session v EX {seconds}"), &old]);
    cluster.settle();
}

fn with_keys(mut cluster: Cluster, seconds: u64) -> Cluster {
    run(&mut cluster, 1, &["KEYSPACE CREATE g REPLICATION gossip PARTITIONS 1"]);
    cluster.advance(1_000);
    write_keys(&mut cluster, seconds);
    cluster
}

fn extend(cluster: &mut Cluster, node: u64) {
    assert_eq!(cluster.call(node, 1, "EXPIRE g:session 864000"), Value::Integer(1));
}

fn cut_off(cluster: &mut Cluster, node: u64) {
    cluster.loses = Box::new(move |from, to, _| from == node || to == node);
}

fn has_freed(cluster: &Cluster, node: u64) -> bool {
    cluster.nodes[&node].used_memory() < OLD_BYTES
}

/// Ends the faults, waits until every node has freed the key that was not extended, and returns how many have the session.
fn survivors(cluster: &mut Cluster) -> usize {
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.nodes.keys().all(|node| has_freed(cluster, *node)));
    cluster.advance(3_000);
    (1..=3).filter(|node| cluster.call(*node, 1, "GET g:session") == Value::bulk("v")).count()
}

/// Node 3's digests from before the extension arrive after the old deadline, as they do when TCP resends them after a cut.
fn survivors_of_late_digests(cluster: Cluster) -> usize {
    let cluster = &mut with_keys(cluster, 4);
    cluster.wan = Some(Wan::new(|from, _| if from == 3 { 10_000 } else { 0 }));
    cluster.advance(1_500);
    extend(cluster, 3);
    cluster.advance(5_500);
    survivors(cluster)
}

#[test]
fn a_late_digest_does_not_expire_an_extended_key() {
    for version in [CLUSTER_VERSION, 5] {
        let count = || survivors_of_late_digests(Cluster::at_version(3, version));
        assert_eq!(count(), 3, "version {version}");
        assert_eq!(NodeBug::DigestDatedByArrival.planted_in(count), 0, "version {version}");
    }
}

#[test]
fn a_late_digest_of_an_edge_or_with_a_wrong_clock_expires_no_extended_key() {
    let with_edge = Cluster::current(3, |options| {
        options.location = Location::default().with_region("shop").with_edge(options.config.id.0 == 3);
    });
    assert_eq!(survivors_of_late_digests(with_edge), 3);
    let hour_ms = HOUR_MS.cast_signed();
    for (node, error_ms) in subset(&[(3, hour_ms), (1, hour_ms), (3, -hour_ms), (1, -hour_ms)], &[0, 3]) {
        let mut cluster = Cluster::current(3, |_| ());
        cluster.skews_ms.insert(node, error_ms);
        assert_eq!(survivors_of_late_digests(cluster), 3, "{error_ms} at {node}");
    }
}

#[test]
fn a_command_that_misses_an_extended_key_does_not_delete_it() {
    let count = || {
        let cluster = &mut with_keys(Cluster::current(3, |_| ()), 3);
        cut_off(cluster, 3);
        extend(cluster, 3);
        cluster.advance(4_000);
        assert_eq!(cluster.call(1, 1, "GETEX g:session EX 60"), Value::Null);
        run(cluster, 2, &["MULTI", "PERSIST g:session", "SET g:other v", "EXEC"]);
        survivors(cluster)
    };
    assert_eq!(count(), 3);
    assert_eq!(NodeBug::MissDeletesExpired.planted_in(count), 0);
}

#[test]
fn an_extension_outlasts_a_long_absence_during_which_new_keys_are_freed() {
    for version in subset(&[CLUSTER_VERSION, 5], &[0]) {
        let cluster = &mut with_keys(Cluster::at_version(3, version), 60);
        cut_off(cluster, 3);
        extend(cluster, 3);
        cluster.advance(8_000);
        let before = cluster.nodes[&1].used_memory();
        run(cluster, 1, &["SET g:unseen v EX 60"]);
        cluster.now_ns += HOUR_MS * 1_000_000;
        cluster.wall_ms += HOUR_MS;
        cluster.advance(5_000);
        assert_eq!(cluster.nodes[&1].used_memory(), before, "version {version}");
        assert_eq!(survivors(cluster), 3, "version {version}");
    }
}

#[test]
fn a_replica_that_restarts_alone_keeps_its_promise() {
    let cluster = &mut with_keys(Cluster::current(3, |_| ()), 5);
    let deadline_ms = cluster.wall_ms + 5_000;
    // Node 3 states its promise, but does not learn of the deletion.
    cluster.loses = Box::new(|_, to, frame| to == 3 && matches!(frame.0, Frame::Replica { .. }));
    cluster.until(|cluster| has_freed(cluster, 1));
    assert!(!has_freed(cluster, 3));
    cut_off(cluster, 3);
    cluster.crash(3, true);
    cluster.start(3);
    let clock = &cluster.nodes[&3].shared.peers.clock;
    assert!(!clock.is_confirmed());
    assert!(clock.passed_ms() > deadline_ms);
    assert_eq!(cluster.call(3, 1, "EXPIRE g:session 864000"), Value::Integer(0));
}

#[test]
fn an_extension_that_waits_for_its_job_or_its_sync_is_kept() {
    let delays: [fn(&mut Cluster, bool); 2] = [
        |cluster, is_held| cluster.worlds.get_mut(&3).unwrap().disk_hangs = is_held,
        |cluster, is_held| if is_held { cluster.hold_jobs(3) } else { cluster.release_jobs(3) },
    ];
    for delay in delays {
        let cluster = &mut with_keys(Cluster::current(3, |options| options.inline_budget_ns = 0), 2);
        cluster.advance(1_000);
        delay(cluster, true);
        let asked = cluster.ask(3, 1, "EXPIRE g:session 864000");
        cluster.advance(3_000);
        delay(cluster, false);
        assert_eq!(cluster.until_told(&[asked]), [":1"]);
        assert_eq!(survivors(cluster), 3);
    }
}

#[test]
fn promises_are_withdrawn_when_all_clocks_are_set_back() {
    let cluster = &mut with_keys(Cluster::current(3, |_| ()), 1);
    assert_eq!(survivors(cluster), 0);
    let group = cluster.nodes[&1].catalog().resolve(0, b"g:session").unwrap();
    let promised_ms = |cluster: &Cluster, node: u64| {
        cluster.nodes[&node].plane.groups.get(group).unwrap().core.last_logged_ms().unwrap()
    };
    cluster.wall_ms -= HOUR_MS;
    assert!((1..=3).all(|node| promised_ms(cluster, node) > cluster.wall_ms));
    cluster.until(|cluster| (1..=3).all(|node| promised_ms(cluster, node) <= cluster.wall_ms));
    cluster.advance(5_000);
    write_keys(cluster, 4);
    cut_off(cluster, 3);
    extend(cluster, 3);
    cluster.advance(6_000);
    assert_eq!(survivors(cluster), 3);
}

#[test]
fn idle_replicas_log_no_promises() {
    let cluster = &mut with_keys(Cluster::current(3, |_| ()), 1);
    run(cluster, 1, &["SET g:later v EX 3600"]);
    assert_eq!(survivors(cluster), 0);
    let group = cluster.nodes[&1].catalog().resolve(0, b"g:later").unwrap();
    let records = |cluster: &Cluster| {
        cluster.worlds.values().flat_map(|world| &world.log).filter(|record| record.0 == group).count()
    };
    let before = records(cluster);
    cluster.advance(5_000);
    assert_eq!(records(cluster), before);
}
