//! Memory limits over several partitions and nodes.

use keypact_catalog::Eviction;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::errors::has_code;

use super::cluster::Cluster;
use super::sizes::subset;

const KB: u64 = 1_000;

fn create(cluster: &mut Cluster, options: &str) {
    let reply = cluster.call(1, 1, &format!("KEYSPACE CREATE {options}"));
    assert!(reply.is_ok(), "{options}: {reply:?}");
}

fn group(cluster: &Cluster, key: &str) -> GroupId {
    cluster.nodes[&1].catalog().resolve(0, key.as_bytes()).expect("database 0 exists")
}

fn leader(cluster: &Cluster, key: &str) -> u64 {
    let leads = |id: &u64| {
        cluster.nodes[id].plane.groups.get(group(cluster, key)).is_some_and(|each| each.core.leads())
    };
    cluster.nodes.keys().copied().find(leads).expect("the partition has a leader")
}

/// Writes 10 kB.
fn put(cluster: &mut Cluster, key: &str) -> Value {
    cluster.call(1, 1, &format!("SETRANGE {key} 9999 x"))
}

fn put_all(cluster: &mut Cluster, prefix: &str, keys: core::ops::Range<u64>) {
    for key in keys {
        assert_eq!(put(cluster, &format!("{prefix}{key}")), Value::Integer(10_000), "{prefix}{key}");
    }
}

/// Reads the keys, and counts those that exist.
fn read_all(cluster: &mut Cluster, prefix: &str, keys: core::ops::Range<u64>) -> usize {
    keys.filter(|key| !cluster.call(1, 1, &format!("GET {prefix}{key}")).is_null()).count()
}

fn keyspace_bytes(cluster: &Cluster, name: &str) -> u64 {
    let groups =
        &cluster.nodes[&1].catalog().topology().user_keyspace(name.as_bytes()).expect("it exists").groups;
    let bytes = |group: &GroupId| {
        let replicas = cluster.nodes.values().filter_map(|node| node.plane.groups.get(*group));
        replicas.map(|replica| replica.core.memory_bytes()).max().unwrap_or(0)
    };
    groups.iter().map(bytes).sum()
}

#[test]
fn keys_that_are_read_outlive_cold_keys_of_another_keyspace_and_leader() {
    let cases = [
        (1, "EVICTION lru", "EVICTION lru"),
        (3, "EVICTION lru", "EVICTION lru"),
        (3, "EVICTION lfu", "EVICTION lfu"),
        (3, "EVICTION random", "EVICTION random"),
        (3, "EVICTION lfu REPLICATION chain", "EVICTION lru REPLICATION leader-follower PARTITIONS 3"),
    ];
    for (nodes, hot, cold) in subset(&cases, &[0, 3, 4]) {
        let mut cluster = Cluster::current(nodes, |options| options.maxmemory_bytes = 1_000 * KB);
        create(&mut cluster, &format!("hot {hot}"));
        create(&mut cluster, &format!("cold {cold}"));
        assert!(
            nodes == 1
                || cold.contains("PARTITIONS")
                || leader(&cluster, "hot:") != leader(&cluster, "cold:")
        );
        (0..3).for_each(|key| assert!(cluster.call(1, 1, &format!("SET hot:{key} v")).is_ok()));
        (0..200).for_each(|_| _ = read_all(&mut cluster, "hot:", 0..3));
        for round in 0..40 {
            put_all(&mut cluster, "cold:", 5 * round..5 * round + 5);
            assert_eq!(read_all(&mut cluster, "hot:", 0..3), 3, "{hot}, round {round}");
            cluster.advance(300);
        }
        for node in cluster.nodes.values() {
            assert!((850 * KB..=950 * KB).contains(&node.used_memory()), "{hot}: {}", node.used_memory());
        }
    }
}

#[test]
fn the_keys_that_expire_first_are_evicted_whatever_their_partition() {
    let mut cluster = Cluster::current(3, |options| options.maxmemory_bytes = 1_000 * KB);
    let mut fill = |name: &str, keys: u64, seconds: u64| {
        create(&mut cluster, &format!("{name} EVICTION volatile-ttl"));
        for key in 0..keys {
            assert!(cluster.call(1, 1, &format!("SET {name}:{key} {key:010000} EX {seconds}")).is_ok());
            cluster.advance(50);
        }
    };
    fill("late", 20, 100_000);
    fill("soon", 200, 1_000);
    assert_eq!(read_all(&mut cluster, "late:", 0..20), 20);
    assert!(cluster.nodes.values().all(|node| node.used_memory() <= 1_000 * KB));
}

#[test]
fn a_gossip_cache_keeps_a_counter_that_another_node_increments() {
    let mut cluster = Cluster::current(3, |_| ());
    create(&mut cluster, "cache REPLICATION gossip MAXMEMORY 200k EVICTION lru");
    for round in 1..=80 {
        cluster.advance(500);
        assert_eq!(cluster.call(2, 2, "INCR cache:hot"), Value::Integer(round));
        assert!(cluster.call(1, 1, &format!("SET cache:{round} {round:010000}")).is_ok());
    }
    assert!(read_all(&mut cluster, "cache:", 1..81) <= 21);
}

#[test]
fn a_gossip_cache_does_not_evict_during_a_restore() {
    let mut cluster = Cluster::current(1, |_| ());
    create(&mut cluster, "cache REPLICATION gossip MAXMEMORY 200k EVICTION lru");
    for (line, eviction) in
        [("BACKUP RESTORE keypact-backup-1", "noeviction"), ("BACKUP FINISH", "allkeys-lru")]
    {
        assert!(cluster.call(1, 1, line).is_ok(), "{line}");
        let shared = &cluster.nodes[&1].shared;
        assert_eq!(shared.eviction_of_group(group(&cluster, "cache:")).name(), eviction);
    }
}

#[test]
fn a_node_that_only_follows_a_cache_has_its_leader_evict() {
    let mut cluster = Cluster::current(3, |_| ());
    create(&mut cluster, "cache EVICTION lru");
    put_all(&mut cluster, "cache:", 0..200);
    let follower = leader(&cluster, "cache:") % 3 + 1;
    cluster.nodes.get_mut(&follower).expect("it runs").set_maxmemory(500 * KB);
    cluster.until(|cluster| cluster.nodes[&follower].used_memory() <= 500 * KB);
    cluster.advance(2_000);
    assert!(keyspace_bytes(&cluster, "cache") > 400 * KB);
}

#[test]
fn a_limit_applies_to_the_whole_keyspace_wherever_its_partitions_are() {
    for layout in subset(&["REPLICAS 3", "REPLICAS 1", "REPLICAS 2 REPLICATION chain"], &[2]) {
        let mut cluster = Cluster::current(3, |_| ());
        create(&mut cluster, &format!("k PARTITIONING range SPLIT b c d e f MAXMEMORY 1m {layout}"));
        put_all(&mut cluster, "k:a", 0..80);
        cluster.advance(300);
        let other =
            ["k:b", "k:c", "k:d"].into_iter().find(|key| leader(&cluster, key) != leader(&cluster, "k:a"));
        let other = other.expect("leaders are spread");
        let stored =
            (0..40).filter(|key| !has_code(&put(&mut cluster, &format!("{other}{key}")), "OOM")).count();
        assert!((19..=21).contains(&stored), "{layout}: {stored} values of 10 kB fit in the last 200 kB");
        cluster.advance(300);
        assert!(has_code(&put(&mut cluster, "k:a"), "OOM"), "{layout}");

        assert!(cluster.call(1, 1, "KEYSPACE ALTER k EVICTION lru").is_ok());
        cluster.advance(5_000);
        for key in 0..70 {
            put_all(&mut cluster, other, key..key + 1);
            cluster.advance(20);
        }
        cluster.advance(1_000);
        assert_eq!(read_all(&mut cluster, other, 0..70), 70, "{layout}: the idle partition gives way");
        assert!((900 * KB..=1_000 * KB).contains(&keyspace_bytes(&cluster, "k")), "{layout}");
    }
}

#[test]
fn writes_do_not_wait_for_a_surplus_to_be_evicted() {
    let mut cluster = Cluster::current(1, |_| ());
    create(&mut cluster, "cache EVICTION lru");
    put_all(&mut cluster, "cache:", 0..1_000);
    cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(1_000 * KB));
    cluster.ask(1, 1, "PING");
    let asked = [cluster.ask(1, 2, "SET cache:new v"), cluster.ask(1, 3, "SET kept v")];
    assert!(cluster.nodes[&1].used_memory() > 9_000 * KB);
    assert_eq!(cluster.nodes[&1].in_flight(), 3, "both writes are in the log, with the first eviction");
    assert_eq!(cluster.until_told(&asked), ["+OK", "+OK"]);
    cluster.until(|cluster| cluster.nodes[&1].used_memory() <= 1_000 * KB);
}

#[test]
fn the_node_policy_applies_to_keyspaces_that_chose_none() {
    let mut cluster = Cluster::current(1, |options| options.maxmemory_policy = Eviction::AllKeysLru);
    let fits =
        |cluster: &mut Cluster| (0..30).all(|key| !has_code(&put(cluster, &format!("k:{key}")), "OOM"));
    create(&mut cluster, "k MAXMEMORY 100k");
    assert!(fits(&mut cluster));
    assert!(cluster.call(1, 1, "KEYSPACE ALTER k EVICTION noeviction").is_ok());
    assert!(!fits(&mut cluster));
    assert!(cluster.call(1, 1, "KEYSPACE ALTER k EVICTION auto").is_ok());
    assert!(fits(&mut cluster));

    create(&mut cluster, "kept EVICTION noeviction");
    create(&mut cluster, "cart REPLICATION gossip");
    assert!(cluster.call(1, 1, "SET kept:a v").is_ok() && cluster.call(1, 1, "SET cart:a v").is_ok());
    cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(1));
    cluster.advance(1_000);
    assert_eq!(cluster.call(1, 1, "DBSIZE"), Value::Integer(2));
}

#[test]
fn a_cluster_at_version_2_keeps_its_limits_without_reports() {
    let at_version_2 = |options: &mut NodeOptions| (options.format, options.highest_version) = (2, 2);
    let mut cluster = Cluster::current(3, at_version_2);
    cluster.loses = Box::new(|_, _, frame| {
        assert!(!matches!(frame.0, keypact_shared::wire::Frame::Capacity(_)), "version 2 cannot decode it");
        false
    });
    create(&mut cluster, "spread PARTITIONS 3 REPLICAS 1 MAXMEMORY 300k EVICTION lru");
    create(&mut cluster, "cache PARTITIONS 3 EVICTION lru");
    put_all(&mut cluster, "spread:", 0..90);
    cluster.advance(500);
    assert!((250 * KB..=300 * KB).contains(&keyspace_bytes(&cluster, "spread")));
    assert!(cluster.call(1, 1, "KEYSPACE DROP spread").is_ok());
    cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(1_000 * KB));
    for key in 0..200 {
        put_all(&mut cluster, "cache:", key..key + 1);
        cluster.advance(20);
    }
    cluster.advance(500);
    assert!(cluster.nodes.values().all(|node| (700 * KB..=950 * KB).contains(&node.used_memory())));
}

#[test]
fn a_gossip_replica_that_is_behind_and_has_no_clients_evicts_nothing() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE g REPLICATION gossip EVICTION allkeys-lfu").is_ok());
    for number in 0..100 {
        assert!(cluster.call(2, 1, &format!("SET g:{number} {}", "x".repeat(2_000))).is_ok());
    }
    cluster.loses =
        Box::new(|_, to, frame| to == 3 && matches!(frame.0, keypact_shared::wire::Frame::Replica { .. }));
    assert!(cluster.call(2, 1, "KEYSPACE ALTER g MAXMEMORY 100k").is_ok());
    cluster.advance(4_000);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| cluster.nodes[&3].used_memory() < 110_000);
    let has_evicted = |node| {
        cluster.nodes[&node]
            .plane
            .groups
            .iter()
            .any(|it| it.core.adapter.gossip().is_some_and(|it| it.statistics().is_some()))
    };
    assert_eq!([1, 2, 3].map(has_evicted), [false, true, false]);
}

#[test]
fn eviction_counts_on_the_memory_that_an_index_will_free() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::current(nodes, |options| options.maxmemory_bytes = 200 * KB);
        create(&mut cluster, "cache EVICTION lru");
        assert!(cluster.call(1, 1, "FT.CREATE i PREFIX 1 cache: SCHEMA tags TAG").is_ok());
        for key in 0..150 {
            let tags: Vec<String> = (0..80).map(|tag| (key + tag).to_string()).collect();
            assert_eq!(
                cluster.call(1, 1, &format!("HSET cache:{key} tags {}", tags.join(","))),
                Value::Integer(1)
            );
            // The index takes five keys at once, and is several times as large as they are.
            if key % 5 == 4 {
                cluster.advance(200);
                let used = cluster.nodes[&1].used_memory();
                assert!(key < 100 || (175 * KB..=190 * KB).contains(&used), "{used} after key {key}");
            }
        }
    }
}
