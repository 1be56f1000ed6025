//! Timeouts, leases and failover over long links. All times are virtual.

mod lease_horizon;

use keypact_catalog::{CATALOG, DEFAULT, Location, Table};
use keypact_coordination::raft::Body;
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::options::NodeOptions;
use keypact_support::units::MS;

use super::cluster::Cluster;
use super::sizes::{scale, subset};
use super::wan::Wan;

const THREE: &[&str] = &["ap", "us", "eu"];
const FIVE: &[&str] = &["ap", "us", "eu", "us", "eu"];
const KEYSPACES: [(&str, &str); 3] = [("r", "raft"), ("c", "chain"), ("l", "leader-follower ACKS 1")];

fn start(regions: &[&str], wan: Wan) -> Cluster {
    let mut cluster = Cluster::asleep(regions.len() as u64, |_| ());
    cluster.wan = Some(wan);
    for (id, region) in (1..).zip(regions) {
        let mut options = NodeOptions::new(cluster.configs[&id].clone());
        options.location = Location::default().with_region(region).with_edge(*region == "edge");
        options.config.checkpoint_after_bytes = 4 << 20;
        cluster.options.insert(id, options);
        cluster.start(id);
    }
    cluster.until_ready();
    cluster.advance(3_000);
    cluster
}

fn continents(regions: &'static [&str]) -> Cluster {
    let from_us_ms = |id: u64| match regions[id as usize - 1] {
        "us" => 0_i64,
        "eu" => 80,
        _ => -180,
    };
    start(regions, Wan::new(move |a, b| from_us_ms(a).abs_diff(from_us_ms(b))))
}

fn create(cluster: &mut Cluster, (name, replication): (&str, &str), options: &str) -> GroupId {
    let reply = cluster.call(
        1,
        1,
        &format!("KEYSPACE CREATE {name} REPLICATION {replication} PARTITIONS 1 {options}"),
    );
    assert!(reply.is_ok(), "{name}: {reply:?}");
    cluster.nodes[&1].catalog().topology().user_keyspace(name.as_bytes()).unwrap().groups[0]
}

/// The latest term or epoch, and its leader.
fn leadership(cluster: &Cluster, group: GroupId) -> (u64, Option<u64>) {
    let views = cluster.nodes.values().filter_map(|node| Some(node.plane.groups.get(group)?.core.view()));
    views.map(|view| (view.term, view.leader.map(|leader| leader.0))).max().unwrap()
}

fn until_led_from(cluster: &mut Cluster, groups: &[GroupId], region: &str) {
    cluster.until(|cluster| {
        let is_there = |id| cluster.options[&id].location.region() == region;
        groups.iter().all(|group| leadership(cluster, *group).1.is_some_and(is_there))
    });
}

/// Also waits until the leases of the previous leader have expired.
fn lead_catalog(cluster: &mut Cluster, leader: u64) {
    let from = leadership(cluster, CATALOG).1.expect("the catalog has a leader");
    let context = cluster.context();
    let node = cluster.nodes.get_mut(&from).expect("it runs");
    let world = cluster.worlds.get_mut(&from).expect("it has a directory");
    let transfer = Body::Transfer { to: NodeId(leader) };
    node.with_controller(context, world, |_, cx| _ = cx.ask_raft(CATALOG, transfer));
    cluster.advance(8_000);
    assert_eq!(leadership(cluster, CATALOG).1, Some(leader));
}

fn cut_off(cluster: &mut Cluster, regions: &'static [&str], region: &'static str) {
    let is_inside = move |id: u64| regions[id as usize - 1] == region;
    cluster.loses = Box::new(move |from, to, _| is_inside(from) != is_inside(to));
}

/// Starts a write every 50 ms, and returns the time until one succeeds.
fn time_to_write_ms(cluster: &mut Cluster, node: u64, key: &str) -> u64 {
    let mut writes = Vec::new();
    for elapsed_ms in (0..15_000).step_by(10) {
        if writes.iter().any(|write| cluster.told(*write) == "+OK") {
            return elapsed_ms;
        }
        if elapsed_ms % 50 == 0 {
            writes.push(cluster.ask(node, cluster.now_ns / MS, &format!("SET {key} 1")));
        }
        cluster.advance(10);
    }
    panic!("{key} cannot be written");
}

#[test]
fn the_catalog_records_distances_and_ignores_small_changes() {
    let mut cluster = continents(THREE);
    let recorded = |cluster: &Cluster| {
        [("us", "eu"), ("ap", "us"), ("eu", "ap")]
            .map(|(a, b)| cluster.nodes[&1].members().region_round_trip_ms(a, b))
    };
    assert_eq!(recorded(&cluster), [80, 180, 260].map(Some));
    assert_eq!(cluster.nodes[&2].members().round_trip_ns(NodeId(3)), Some(80 * MS));
    cluster.wan.as_mut().unwrap().round_trip_ms = Box::new(|_, _| 220);
    cluster.until(|cluster| recorded(cluster) == [220, 180, 260].map(Some));
    assert_eq!(cluster.nodes[&1].catalog().distances().longest_ms(), 300);
}

#[test]
fn stalls_do_not_make_close_nodes_distant() {
    let mut cluster = start(&[""; 3], Wan::new(|_, _| 2));
    for id in [1, 2, 3, 1, 2, 3] {
        cluster.paused.insert(id);
        cluster.advance(2_500);
        cluster.paused.clear();
        cluster.advance(500);
    }
    for node in cluster.nodes.values() {
        assert_eq!(node.shared.peers.farthest_ms(node.shared.peers.others()), 0);
        assert_eq!(node.catalog().tables().revision(Table::Distances), 0);
    }
}

#[test]
fn a_distant_edge_lengthens_no_lease() {
    let cluster = continents(&["us", "us", "us", "edge"]);
    assert_eq!(cluster.nodes[&1].members().region_round_trip_ms("us", "edge"), Some(180));
    assert_eq!(cluster.nodes[&1].catalog().distances().longest_ms(), 0);
    assert_eq!(cluster.nodes[&1].shared.peers.farthest_ms((1..=4).map(NodeId)), 0);
}

#[test]
fn an_absent_edge_does_not_hold_back_the_version() {
    let mut cluster = continents(&["us", "us", "us", "edge"]);
    let version = cluster.nodes[&1].catalog().version();
    cluster.crash(4, true);
    assert_eq!(cluster.nodes[&1].shared.peers.lowest_directory_version(), version);
    cluster.crash(3, true);
    assert_eq!(cluster.nodes[&1].shared.peers.lowest_directory_version(), 0);
}

#[test]
fn lease_reads_stay_local_at_400_ms_and_a_restarted_follower_keeps_its_promise() {
    let mut cluster = start(&[""; 3], Wan::new(|_, _| 400));
    assert!(cluster.call(1, 1, "SET a 1").is_ok());
    cluster.advance(300);
    let (leader, _) = cluster.pair();
    for _ in 0..100 {
        assert_eq!(cluster.run(leader, 2, "GET a"), "1");
        cluster.ask(leader, 3, "SET b 1");
        cluster.advance(33);
    }
    // The followers return close to each other, and could elect a leader within 500 ms.
    cluster.wan = Some(Wan::new(|_, _| 0));
    cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.crash(id, false);
        cluster.start(id);
    }
    assert!(cluster.raft(leader).lease_holds(cluster.now_ns + 600 * MS));
    cluster.until(|cluster| cluster.leader().is_some_and(|next| next != leader));
    assert!(!cluster.raft(leader).lease_holds(cluster.now_ns));
}

fn assert_no_failover(mut cluster: Cluster, seconds: u64) {
    let mut groups = KEYSPACES.map(|keyspace| create(&mut cluster, keyspace, "REPLICAS 3")).to_vec();
    groups.extend([CATALOG, DEFAULT]);
    cluster.advance(5_000);
    let leaderships =
        |cluster: &Cluster| groups.iter().map(|group| leadership(cluster, *group)).collect::<Vec<_>>();
    let before = leaderships(&cluster);
    cluster.wan.as_mut().unwrap().is_rough = true;
    let mut writes = Vec::new();
    for second in 0..seconds {
        writes.extend(
            KEYSPACES.map(|(name, _)| cluster.ask(1 + second % 3, 2 + second, &format!("SET {name}:a 1"))),
        );
        cluster.advance(1_000);
        assert_eq!(leaderships(&cluster), before, "after {second} s");
    }
    let failures: Vec<String> =
        cluster.until_told(&writes).into_iter().filter(|reply| reply != "+OK").collect();
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn jitter_and_loss_cause_no_failover() {
    assert_no_failover(start(&[""; 3], Wan::new(|_, _| 400)), scale(10, 30));
    assert_no_failover(continents(THREE), scale(20, 90));
}

#[test]
fn every_write_of_a_stream_takes_one_round_trip_to_the_nearest_region() {
    let mut cluster = continents(THREE);
    let group = create(&mut cluster, KEYSPACES[0], "HOME us SURVIVE region");
    until_led_from(&mut cluster, &[group], "us");
    cluster.advance(1_000);
    let mut writes = Vec::new();
    for ms in 0..400 {
        writes.push(cluster.ask(2, 2 + ms as u64, "SET r:a 1"));
        assert!(ms < 84 || cluster.told(writes[ms - 84]) == "+OK", "at {ms} ms");
        cluster.advance(1);
    }
}

#[test]
fn raft_resumes_in_the_nearest_region_within_two_seconds_and_one_term() {
    for regions in [THREE, FIVE] {
        let mut cluster = continents(regions);
        let group =
            create(&mut cluster, KEYSPACES[0], &format!("REPLICAS {} HOME us SURVIVE region", regions.len()));
        for idle_ms in subset(&[0, 130, 6_000, 6_040], &[0, 2]) {
            until_led_from(&mut cluster, &[group], "us");
            cluster.advance(2_000);
            time_to_write_ms(&mut cluster, 2, "r:a");
            cluster.advance(idle_ms);
            let (term, _) = leadership(&cluster, group);
            cut_off(&mut cluster, regions, "us");
            let elapsed_ms = time_to_write_ms(&mut cluster, 3, "r:a");
            assert!(elapsed_ms <= 2_000, "{elapsed_ms} ms in {regions:?}, idle for {idle_ms} ms");
            let (next_term, leader) = leadership(&cluster, group);
            assert_eq!((next_term, regions[leader.unwrap() as usize - 1]), (term + 1, "eu"));
            cluster.loses = Box::new(|_, _, _| false);
        }
    }
}

#[test]
fn every_protocol_survives_the_loss_of_its_home_and_returns_there_under_load() {
    for keyspace in KEYSPACES {
        let mut cluster = continents(THREE);
        let key = format!("{}:a", keyspace.0);
        let group = create(&mut cluster, keyspace, "HOME us SURVIVE region");
        for catalog_leader in subset(&[3, 2], &[1]) {
            until_led_from(&mut cluster, &[group], "us");
            lead_catalog(&mut cluster, catalog_leader);
            cut_off(&mut cluster, THREE, "us");
            let elapsed_ms = time_to_write_ms(&mut cluster, 3, &key);
            // One lease of the longest kind, and up to five round trips.
            assert!(elapsed_ms <= 3_500, "{key}: {elapsed_ms} ms");
            cluster.loses = Box::new(|_, _, _| false);
            let healed_ns = cluster.now_ns;
            while leadership(&cluster, group).1 != Some(2) {
                assert!(cluster.now_ns < healed_ns + 10_000 * MS, "{key}");
                cluster.ask(3, 2, &format!("SET {key} 2"));
                cluster.advance(20);
            }
        }
    }
}

#[test]
fn leaders_follow_an_altered_home_and_a_chain_regains_its_order() {
    let mut cluster = continents(THREE);
    let [raft, chain, leader_follower] =
        KEYSPACES.map(|keyspace| create(&mut cluster, keyspace, "REPLICAS 3"));
    let is_ordered = |cluster: &Cluster| {
        let replicas = &cluster.nodes[&1].catalog().group(chain).unwrap().replicas;
        let position =
            |node: NodeId| cluster.nodes[&node.0].plane.groups.get(chain)?.core.adapter.chain_position();
        replicas.iter().map(|replica| position(replica.node)).eq([0, 1, 2].map(Some))
    };
    let head = leadership(&cluster, chain).1.unwrap();
    cluster.crash(head, true);
    cluster.until(|cluster| leadership(cluster, chain).1 != Some(head));
    cluster.start(head);
    cluster.until(is_ordered);
    for home in ["eu", "ap"] {
        for name in ["r", "c", "l", "default"] {
            let reply = cluster.call(1, 1, &format!("KEYSPACE ALTER {name} HOME {home} SURVIVE region"));
            assert!(reply.is_ok(), "{name}: {reply:?}");
        }
        let (term, Some(catalog_leader)) = leadership(&cluster, CATALOG) else {
            panic!("the catalog has no leader")
        };
        cluster.crash(catalog_leader, true);
        cluster.start(catalog_leader);
        cluster.until(|cluster| matches!(leadership(cluster, CATALOG), (next, Some(_)) if next > term));
        cluster.advance(1_000);
        until_led_from(&mut cluster, &[raft, chain, leader_follower, DEFAULT], home);
    }
}

/// At one chunk per round trip of 180 ms, 16 MiB would take over eleven seconds.
#[test]
fn a_distant_replica_gets_many_chunks_per_round_trip() {
    for keyspace in subset(&KEYSPACES, &[0]).into_iter().chain([("g", "gossip")]) {
        let mut cluster = continents(&["us", "us", "ap"]);
        let group = create(&mut cluster, keyspace, "REGIONS us");
        let name = keyspace.0;
        for number in 0..256 {
            assert!(cluster.call(1, 1, &format!("SET {name}:{number} {}", "x".repeat(64 << 10))).is_ok());
        }
        assert!(cluster.call(1, 1, &format!("KEYSPACE ALTER {name} REGIONS us,ap")).is_ok());
        let began_ns = cluster.now_ns;
        cluster.until(|cluster| {
            cluster.nodes[&3].plane.groups.get(group).is_some_and(|it| it.core.keys() == 256)
        });
        assert!(name == "g" || cluster.nodes[&3].counters().snapshots_installed > 0, "{name}");
        assert!(cluster.now_ns - began_ns < 6_000 * MS, "{name}: {} ms", (cluster.now_ns - began_ns) / MS);
    }
}
