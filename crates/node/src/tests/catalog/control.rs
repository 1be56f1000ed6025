//! Creating, dropping, moving and splitting on whole nodes, with the catalog's leader cut off at each point.

use keypact_catalog::{CATALOG, KeyspaceState};
use keypact_controller::Order;
use keypact_coordination::raft::Role;
use keypact_protocol::NodeId;
use keypact_resp::Value;

use crate::Node;
use crate::tests::cluster::{Cluster, World};
use crate::tests::sizes::{pairs, scale};

fn catalog_leader(cluster: &Cluster) -> Option<u64> {
    let leads = |node: &Node| node.raft(CATALOG).is_some_and(|raft| raft.role() == Role::Leader);
    cluster.nodes.iter().find(|(_, node)| leads(node)).map(|(id, _)| *id)
}

pub(super) fn ok(cluster: &mut Cluster, node: u64, text: &str) {
    assert_eq!(cluster.call(node, 1, text), Value::ok(), "{text}");
}

pub(super) fn until_quiet(cluster: &mut Cluster) {
    cluster.until(|cluster| {
        let Some(catalog) = catalog_leader(cluster).map(|leader| cluster.nodes[&leader].catalog()) else {
            return false;
        };
        let topology = catalog.topology();
        cluster.nodes.values().all(|node| node.catalog() == catalog)
            && topology.keyspaces().all(|keyspace| keyspace.state == KeyspaceState::Active)
            && topology.split().is_none()
            && topology.relocations().is_empty()
            && topology.plan().is_empty()
            && !catalog.groups().any(|group| group.is_moving())
    });
}

/// Runs a command at the catalog's leader, which is cut off once it has sent `frames` frames. It keeps running, so what it had under way
/// arrives late.
fn interrupted(cluster: &mut Cluster, text: &str, mut frames: usize) -> Value {
    let leader = catalog_leader(cluster).expect("the cluster is quiet");
    cluster.loses = Box::new(move |from, to, _| {
        frames = frames.saturating_sub(usize::from(from == leader));
        frames == 0 && (from == leader || to == leader)
    });
    let reply = cluster.call(leader, 1, text);
    cluster.advance(1_500);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(1_500);
    until_quiet(cluster);
    reply
}

#[test]
fn an_interrupted_create_or_drop_leaves_the_prefix_with_one_owner() {
    let mut cluster = Cluster::current(3, |_| ());
    let mut resumed = 0;
    for frames in (1..100).step_by(scale(12, 3)) {
        for (text, frames, wanted) in
            [("KEYSPACE CREATE k", frames, true), ("KEYSPACE DROP k", frames / 3, false)]
        {
            let reply = interrupted(&mut cluster, text, frames);
            if cluster.nodes[&1].catalog().topology().user_keyspace(b"k").is_some() == wanted {
                resumed += usize::from(!reply.is_ok());
            } else {
                assert!(!reply.is_ok(), "{text} was acknowledged");
                ok(&mut cluster, 1, text);
            }
            ok(&mut cluster, 1, "SET k:1 v");
            assert_eq!(cluster.call(2, 1, "DEL k:1"), Value::Integer(1), "{text} after {frames} frames");
        }
    }
    assert!(resumed >= scale(3, 10), "only {resumed} operations were finished by the next leader");
}

#[test]
fn an_interrupted_split_keeps_every_key() {
    for (version, replication) in pairs(&[3, 2], &["raft", "chain", "leader-follower"]) {
        let mut cluster = Cluster::at_version(3, version);
        let mut resumed = 0;
        for frames in (1..120).step_by(scale(28, 7)) {
            ok(&mut cluster, 1, &format!("KEYSPACE CREATE k REPLICATION {replication} PARTITIONING range"));
            ok(&mut cluster, 1, "MSET k:a a k:m m k:z z");
            let reply = interrupted(&mut cluster, "KEYSPACE SPLIT k m", frames);
            resumed +=
                usize::from(!reply.is_ok() && cluster.nodes[&1].catalog().keyspaces()[1].partitions == 2);
            for key in ["a", "m", "z"] {
                assert_eq!(
                    cluster.call(2, 1, &format!("GET k:{key}")),
                    Value::bulk(key),
                    "{replication} {frames}"
                );
            }
            assert_eq!(cluster.call(3, 1, "DBSIZE"), Value::Integer(3));
            ok(&mut cluster, 1, "KEYSPACE DROP k");
        }
        assert!(
            resumed >= scale(1, 3),
            "{replication}: only {resumed} splits were finished by the next leader"
        );
    }
}

/// The partition's leader is cut off from its followers, then from everyone, so that the failover undoes steps of the split.
#[test]
fn an_asynchronous_split_of_version_2_survives_the_loss_of_its_steps() {
    let mut cluster = Cluster::at_version(3, 2);
    let mut restarts = 0;
    for (leader, delay_ms) in pairs(&[1, 2, 3], &[0, 100, 400, 1_200]) {
        ok(&mut cluster, 1, "KEYSPACE CREATE k REPLICATION leader-follower ACKS 0 PARTITIONING range");
        cluster.advance(600);
        ok(&mut cluster, 1, &format!("KEYSPACE FAILOVER k TO {leader}"));
        ok(&mut cluster, 1, "MSET k:a a k:m m k:z z");
        cluster.advance(300);
        let source = cluster.nodes[&1].catalog().resolve(0, b"k:a").expect("created");
        let other = leader % 3 + 1;
        cluster.loses = Box::new(move |from, _, frame| {
            from == leader && matches!(frame.0, keypact_shared::wire::Frame::Replica { .. })
        });
        cluster.ask(other, 2, "KEYSPACE SPLIT k m");
        cluster.until(|cluster| cluster.nodes[&other].catalog().topology().split().is_some());
        cluster.advance(delay_ms);
        cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
        cluster.advance(6_000);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(1_500);
        until_quiet(&mut cluster);
        let target = cluster.nodes[&1].catalog().resolve(0, b"k:z").expect("split");
        assert_ne!(source, target);
        restarts += target.0 - source.0 - 1;
        assert_eq!(cluster.call(2, 1, "EXISTS k:a k:m k:z"), Value::Integer(3), "{leader} {delay_ms}");
        assert_eq!(cluster.call(3, 1, "DBSIZE"), Value::Integer(3), "{leader} {delay_ms}");
        ok(&mut cluster, 1, "KEYSPACE DROP k");
    }
    assert!(restarts >= scale(1, 3), "only {restarts} splits started over");
}

#[test]
fn a_write_during_create_is_never_hidden_in_a_default_without_logged_fences() {
    for replication in ["leader-follower", "gossip"] {
        let mut cluster = Cluster::current(3, |options| {
            options.default_policy = format!("REPLICATION {replication}").parse().ok()
        });
        let create = cluster.ask(1, 2, "KEYSPACE CREATE k");
        cluster.until(|cluster| {
            cluster.nodes.values().all(|node| node.catalog().topology().user_keyspace(b"k").is_some())
        });
        assert_eq!(cluster.nodes[&2].catalog().keyspaces().len(), 1, "it is not active yet");
        ok(&mut cluster, 2, "SET k:1 v");
        cluster.until_told(&[create]);
        assert_eq!(cluster.nodes[&2].catalog().keyspaces().len(), 2, "{replication}");
        assert_eq!(cluster.call(3, 1, "GET k:1"), Value::bulk("v"));
        ok(&mut cluster, 1, "KEYSPACE DROP k");
        assert_eq!(cluster.call(2, 1, "INCR k:1"), Value::Integer(1));
    }
}

#[test]
fn a_wide_create_is_answered_after_the_catalog_changed_its_leader() {
    let mut cluster = Cluster::current(3, |_| ());
    let leader = catalog_leader(&cluster).expect("the cluster is ready");
    let mut frames = 12_usize;
    cluster.loses = Box::new(move |from, to, _| {
        frames = frames.saturating_sub(usize::from(from == leader));
        frames == 0 && (from == leader || to == leader)
    });
    ok(&mut cluster, leader % 3 + 1, "KEYSPACE CREATE k PARTITIONS 40");
    assert_ne!(catalog_leader(&cluster), Some(leader));
}

#[test]
fn the_only_replica_moves_with_its_keys() {
    for replication in ["raft", "chain", "leader-follower", "gossip"] {
        let mut cluster = Cluster::current(3, |_| ());
        ok(&mut cluster, 1, &format!("KEYSPACE CREATE k REPLICATION {replication} REPLICAS 1"));
        let holder = |cluster: &Cluster| {
            cluster.nodes[&1].catalog().groups().last().expect("created").replicas[0].node.0
        };
        for (count, frames) in (1..).zip((8..80).step_by(scale(24, 8))) {
            assert_eq!(cluster.call(1, 1, "INCR k:n"), Value::Integer(count), "{replication}");
            let from = holder(&cluster);
            interrupted(&mut cluster, &format!("KEYSPACE MOVE k 0 {from} {}", from % 3 + 1), frames);
            assert_eq!(holder(&cluster), from % 3 + 1, "{replication} {frames}");
        }
    }
}

#[test]
fn a_split_of_default_keeps_its_fences() {
    let mut cluster =
        Cluster::current(3, |options| options.default_policy = "PARTITIONING range".parse().ok());
    ok(&mut cluster, 1, "KEYSPACE CREATE x");
    ok(&mut cluster, 2, "KEYSPACE SPLIT default m");
    let upper_owns = |cluster: &mut Cluster| {
        cluster.advance(200);
        let upper = cluster.group_of("z");
        let mut partitions = cluster.nodes[&1].partitions();
        partitions.find(|(group, _)| *group == upper).expect("the new partition").1.owns(b"x:1")
    };
    assert!(!upper_owns(&mut cluster));
    ok(&mut cluster, 3, "KEYSPACE DROP x");
    assert!(upper_owns(&mut cluster));
}

#[test]
fn nodes_without_a_vote_follow_the_catalog_and_replace_a_removed_voter() {
    let mut cluster = Cluster::current(9, |_| ());
    let voters = |cluster: &Cluster| {
        cluster.nodes.values().filter(|node| node.seat(CATALOG).is_some_and(|seat| seat.votes())).count()
    };
    assert_eq!(voters(&cluster), 5);
    cluster.crash(9, true);
    ok(&mut cluster, 8, "KEYSPACE CREATE k PARTITIONS 4");
    ok(&mut cluster, 7, "SET k:1 v");
    // Restarted voters no longer have the entries that node 9 missed, so it needs a snapshot.
    for id in 1..=5 {
        cluster.crash(id, true);
        cluster.start(id);
    }
    cluster.start(9);
    until_quiet(&mut cluster);
    assert_eq!(cluster.call(9, 1, "GET k:1"), Value::bulk("v"));
    let leader = catalog_leader(&cluster).expect("quiet");
    let context = cluster.context();
    let removed = leader % 5 + 1;
    cluster.crash(removed, true);
    let (node, world) = cluster.nodes.get_mut(&leader).zip(cluster.worlds.get_mut(&leader)).expect("running");
    node.execute_order(&Order::Remove(NodeId(removed)), context, world).expect("a majority remains");
    cluster.until(|cluster| voters(cluster) == 5);
    until_quiet(&mut cluster);
    let replicas: Vec<usize> =
        cluster.nodes[&9].catalog().groups().map(|group| group.replicas.len()).collect();
    assert_eq!(replicas, [5, 3, 3, 3, 3]);
}

#[test]
fn the_catalog_and_default_leave_a_zone_that_held_their_majority() {
    let mut cluster = Cluster::current(9, |options| {
        options.location = keypact_catalog::Location::new(&options.config.id.0.div_ceil(3).to_string(), "")
    });
    ok(&mut cluster, 1, "SET key v");
    cluster.advance(5_000);
    until_quiet(&mut cluster);
    cluster.until_ready();
    (1..=3).for_each(|id| cluster.crash(id, true));
    cluster.advance(3_000);
    assert_eq!(cluster.call(9, 1, "GET key"), Value::bulk("v"));
    ok(&mut cluster, 9, "KEYSPACE CREATE k");
    // The former voters return, and are needed again.
    (1..=3).for_each(|id| cluster.start(id));
    for id in 4..=7 {
        assert!(matches!(cluster.call(9, 1, &format!("KEYSPACE DRAIN {id}")), Value::Array(_)));
    }
    cluster.advance(5_000);
    (4..=9).for_each(|id| cluster.crash(id, true));
    cluster.advance(3_000);
    assert_eq!(cluster.call(1, 1, "GET key"), Value::bulk("v"));
    ok(&mut cluster, 1, "KEYSPACE DROP k");
}

#[test]
fn every_directory_can_be_replaced_in_turn() {
    let mut cluster = Cluster::current(3, |_| ());
    let names = ["raft", "chain", "leader-follower", "gossip", "plain"];
    names[..4]
        .iter()
        .for_each(|name| ok(&mut cluster, 1, &format!("KEYSPACE CREATE {name} REPLICATION {name}")));
    names.iter().for_each(|name| ok(&mut cluster, 1, &format!("SET {name}:1 v")));
    cluster.advance(1_000);
    for id in 1..=3 {
        cluster.crash(id, true);
        cluster.worlds.insert(id, World::default());
        let config = &mut cluster.options.get_mut(&id).expect("a current node").config;
        config.founder = false;
        config.incarnation.0 = 2;
        config.members[id as usize - 1].incarnation = 2;
        cluster.start(id);
        cluster.until_ready();
        until_quiet(&mut cluster);
    }
    for name in names {
        assert_eq!(cluster.call(1, 1, &format!("GET {name}:1")), Value::bulk("v"), "{name}");
    }
}

#[test]
fn a_snapshot_for_a_move_is_sent_at_the_configured_rate() {
    let [slow_ms, fast_ms] = [1 << 20, 1 << 30].map(|rate| {
        let mut cluster = Cluster::current(2, |options| options.move_bytes_per_second = rate);
        ok(&mut cluster, 1, "KEYSPACE CREATE k REPLICAS 1");
        let group = cluster.nodes[&1].catalog().groups().last().expect("created").clone();
        let from = group.replicas[0].node.0;
        (0..16).for_each(|key| _ = cluster.call(from, 1, &format!("SETRANGE k:{key} 200000 v")));
        cluster.input(from, crate::Event::LogLong(group.id));
        cluster.advance(500);
        let began_ns = cluster.context().now_ns;
        ok(&mut cluster, 1, &format!("KEYSPACE MOVE k 0 {from} {}", 3 - from));
        until_quiet(&mut cluster);
        assert_eq!(cluster.call(1, 1, "STRLEN k:15"), Value::Integer(200_001));
        (cluster.context().now_ns - began_ns) / 1_000_000
    });
    assert!(slow_ms >= fast_ms + 2_500, "3 MiB took {slow_ms} ms at 1 MiB/s and {fast_ms} ms at 1 GiB/s");
}
