//! Chain, leader-follower and gossip keyspaces: quiescence, isolated leaders, lag; and bugs that scenario `cluster` found.

use std::cell::OnceCell;
use std::rc::Rc;

use keypact_catalog::CATALOG;
use keypact_coordination::raft::Raft;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::quiescence_hint;
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::errors::has_code;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::{Cluster, encoded};
use super::sizes::pairs;
use crate::Event;

const LEASED: [&str; 2] = ["chain", "leader-follower ACKS 1"];

/// Three nodes with keyspace `a`, whose groups quiesce although they are few.
fn cluster_with(policy: &str) -> Cluster {
    let mut cluster = Cluster::current(3, |options| options.quiesce_all_above_groups = 0);
    assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE a REPLICATION {policy}")), Value::ok());
    assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(1));
    cluster
}

/// The integers of all fields with this name, at any depth.
fn find(reply: &Value, name: &str) -> Vec<u64> {
    let field = |(key, value): &(Value, Value)| match value {
        Value::Integer(number) if key.as_bytes() == Some(name.as_bytes()) => vec![number.cast_unsigned()],
        value => find(value, name),
    };
    match reply {
        Value::Array(items) => items.iter().flat_map(|item| find(item, name)).collect(),
        Value::Map(fields) => fields.iter().flat_map(field).collect(),
        _ => Vec::new(),
    }
}

fn info(cluster: &mut Cluster, name: &str) -> Vec<u64> {
    find(&cluster.call(1, 7, "KEYSPACE INFO a"), name)
}

fn bytes_sent(cluster: &mut Cluster, ms: u64) -> usize {
    let before = cluster.sent_bytes;
    cluster.advance(ms);
    cluster.sent_bytes - before
}

#[test]
fn idle_groups_go_quiet_and_resume_without_a_failover() {
    for replication in LEASED.into_iter().chain(["gossip"]) {
        let mut cluster = cluster_with(&format!("{replication} PARTITIONS 60"));
        cluster.advance(500);
        let awake = bytes_sent(&mut cluster, 1_000);
        cluster.advance(5_000);
        let terms = info(&mut cluster, "term");
        let quiet = bytes_sent(&mut cluster, 10_000) / 10;
        assert!(quiet < awake / 3, "{replication}: {quiet} bytes a second, {awake} when awake");
        let asked = ["INCR a:n", "GET a:n", "INCR a:n", "GET a:other"].map(|text| cluster.ask(2, 1, text));
        cluster.advance(30);
        assert_eq!(asked.map(|asked| cluster.told(asked))[..3], [":2", "2", ":3"], "{replication}");
        assert_ne!(cluster.told(asked[3]), "nothing");
        cluster.advance(3_000);
        assert_eq!(info(&mut cluster, "term"), terms, "{replication}");
    }
}

#[test]
fn a_quiesced_group_fails_over_whichever_node_dies() {
    for (replication, victim) in pairs(&LEASED, &[1, 2, 3]) {
        let mut cluster = cluster_with(replication);
        cluster.advance(6_000);
        cluster.crash(victim, false);
        cluster.advance(2_500);
        let asked = cluster.ask(victim % 3 + 1, 1, "INCR a:n");
        cluster.advance(30);
        assert_eq!(cluster.told(asked), ":2", "{replication} without node {victim}");
    }
}

/// After one increment, its replies show whether each command ran once and in order. The script waits in a queue of its own, and
/// precedes the read because a write behind a read would stay in the router.
const PIPELINE: [&str; 5] =
    ["INCR a:n", "INCR a:n", "EVAL return(redis.call('INCRBY',KEYS[1],10)) 1 a:n", "GET a:n", "INCR a:n"];
const PIPELINE_REPLIES: [&str; 5] = [":2", ":3", ":13", "13", ":14"];

/// The leader held the writes until it had a lease. By then it was draining, and they got `TRYAGAIN OVERLOADED` without any fault.
#[test]
fn writes_that_wake_a_leader_during_its_transfer_reach_the_successor() {
    for is_forwarded in [false, true] {
        let mut cluster = cluster_with("leader-follower ACKS 1");
        let controller = catalog_leader(&cluster);
        let leader = controller % 3 + 1;
        let successor = leader % 3 + 1;
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE FAILOVER a TO {leader}")), Value::ok());
        cluster.advance(6_000);

        // The pause puts the order to drain and the writes ahead of the new lease.
        cluster.paused.insert(leader);
        let transfer = cluster.ask(controller, 3, &format!("KEYSPACE FAILOVER a TO {successor}"));
        cluster.advance(100);
        let client = if is_forwarded { successor } else { leader };
        let asked = PIPELINE.map(|text| cluster.ask(client, 2, text));
        cluster.paused.clear();

        assert_eq!(cluster.until_told(&asked), PIPELINE_REPLIES, "at node {client}");
        assert_eq!(cluster.until_told(&[transfer]), ["+OK"]);
        assert_eq!(info(&mut cluster, "leader"), [successor]);
    }
}

/// Keyspace `a` has quiesced, and its leader's requests for a lease are lost. Returns the leader too.
fn with_late_lease(replication: &str) -> (Cluster, u64) {
    let mut cluster = Cluster::current(9, |options| options.quiesce_all_above_groups = 0);
    cluster.advance(3_000);
    let create = format!("KEYSPACE CREATE a REPLICATION {replication} REPLICAS 3");
    assert_eq!(cluster.call(1, 1, &create), Value::ok());
    assert_eq!(cluster.call(1, 1, "MSET a:n 1 b 0"), Value::ok());
    let leader = info(&mut cluster, "leader")[0];
    assert_ne!(leader, catalog_leader(&cluster));
    cluster.advance(6_000);
    cluster.loses = Box::new(move |from, _, frame| from == leader && is_controller_frame(&frame.0));
    (cluster, leader)
}

/// Grants the lease after the replica's wait for it has ended, but before the router's wait for a leader has.
fn grant_late_lease(cluster: &mut Cluster) {
    cluster.advance(2_300);
    cluster.loses = Box::new(|_, _, _| false);
}

/// The leader keeps its role here, so the script must not run while the writes before it are routed again.
#[test]
fn writes_that_wake_a_leader_keep_their_order_if_its_lease_comes_late() {
    for (replication, is_forwarded) in LEASED.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut cluster, leader) = with_late_lease(replication);
        let client = if is_forwarded { 1 } else { leader };
        let asked = PIPELINE.map(|text| cluster.ask(client, 2, text));
        grant_late_lease(&mut cluster);
        assert_eq!(cluster.told(asked[0]), "nothing", "{replication}, at node {client}");
        assert_eq!(cluster.until_told(&asked), PIPELINE_REPLIES, "{replication}, at node {client}");
    }
}

/// The transaction's reservation waited for the index of the refused write, and the write then waited for the reservation.
#[test]
fn a_transaction_does_not_wait_for_a_write_that_a_waking_leader_has_given_back() {
    let (mut cluster, leader) = with_late_lease(LEASED[0]);
    let write = cluster.ask(leader, 2, "SET a:n 2");
    cluster.advance(1_000);
    let transaction = cluster.ask(leader, 3, "MSET a:n 3 b 3");
    cluster.advance(1_300);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&[write, transaction]), ["+OK", "+OK"]);
}

/// The setting counted as proposed for the rest of the term, so the feed never began.
#[test]
fn a_waking_leader_proposes_a_feed_again_if_its_lease_comes_late() {
    let (mut cluster, leader) = with_late_lease(LEASED[0]);
    let group = cluster.group_of("a:n");
    let lacks_feed = |cluster: &Cluster| {
        let replica = cluster.nodes[&leader].plane.groups.get(group).expect("it leads");
        replica.change_feed.lacks_setting(&replica.core)
    };
    // The change wakes the controller too, which would replace a silent leader. So all other nodes pause instead.
    cluster.loses = Box::new(|_, _, _| false);
    cluster.ask(catalog_leader(&cluster), 2, "KEYSPACE ALTER a FEED 1mb");
    while !lacks_feed(&cluster) {
        assert!(cluster.settle_step());
    }
    cluster.paused.extend((1..=9).filter(|node| *node != leader));
    cluster.advance(2_300);
    cluster.paused.clear();
    assert!(lacks_feed(&cluster));
    assert_eq!(cluster.call(leader, 3, "INCR a:n"), Value::Integer(2));
    cluster.advance(500);
    assert_eq!(info(&mut cluster, "leader"), [leader]);
    assert!(!lacks_feed(&cluster));
}

fn is_controller_frame(frame: &Frame) -> bool {
    matches!(frame, Frame::Module { module: Module::Controller, .. })
}

/// The two nodes pinged each other rarely, so the failover began up to two seconds after the failure.
#[test]
fn a_controller_soon_misses_a_quiesced_leader_with_which_it_shares_no_group() {
    for replication in LEASED {
        let mut cluster = Cluster::current(9, |options| options.quiesce_all_above_groups = 0);
        cluster.advance(3_000);
        let create = format!("KEYSPACE CREATE a REPLICATION {replication} REPLICAS 3");
        assert_eq!(cluster.call(1, 1, &create), Value::ok());
        assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(1));
        let leader = info(&mut cluster, "leader")[0];
        assert!(leader > 5, "node {leader} has a replica of `default`");
        cluster.advance(6_000);
        let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
        cluster.crash(leader, false);
        cluster.advance(2 * cluster.configs[&controller].election_timeout_ms);
        assert!(!cluster.nodes[&controller].members().is_alive(NodeId(leader)), "{replication}");
        assert_eq!(cluster.call(controller, 2, "INCR a:n"), Value::Integer(2), "{replication}");
    }
}

/// The member was idle in its old epoch, and quiesced. Nothing then told it that it had become the head.
#[test]
fn a_chain_does_not_quiesce_while_a_member_has_missed_an_epoch() {
    for offset in [1, 2] {
        let mut cluster = cluster_with("chain");
        let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
        let [restarted, outdated] = [offset, 3 - offset].map(|offset| (controller + offset - 1) % 3 + 1);
        cluster.loses = Box::new(move |_, to, frame| {
            let Frame::Module { module: Module::Controller, bytes } = &frame.0 else { return false };
            to == outdated && !(bytes.ends_with(quiescence_hint::QUIESCE) && bytes.len() < 10)
        });
        cluster.crash(restarted, true);
        cluster.start(restarted);
        cluster.advance(8_000);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(1_000);
        let group = cluster.nodes[&1].catalog().resolve(0, b"a:n").expect("the key has a group");
        let epochs =
            [1, 2, 3].map(|id| cluster.nodes[&id].plane.groups.get(group).map(|it| it.core.view().term));
        assert!(epochs.iter().all(|epoch| *epoch == epochs[0]), "{epochs:?}");
        assert_eq!(cluster.call(outdated, 1, "INCR a:n"), Value::Integer(2));
    }
}

/// The follower got its assignment just as the leader went quiet, and then never heard from it.
#[test]
fn a_leader_stays_awake_for_a_follower_that_has_asked_for_its_assignment() {
    let mut cluster = Cluster::current(3, |options| {
        (options.quiesce_all_above_groups, options.quiesce_after_ms) = (0, 100)
    });
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION leader-follower ACKS 1"), Value::ok());
    let group = cluster.nodes[&1].catalog().resolve(0, b"a:n").expect("the key has a group");
    let role =
        |cluster: &Cluster, id| cluster.nodes[&id].plane.groups.get(group).map(|it| it.core.view().role);
    for delay_ms in (0..700).step_by(50) {
        let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
        let follower = (1..=3)
            .find(|id| *id != controller && role(&cluster, *id) != Some("leader"))
            .expect("one is left");
        cluster.loses = Box::new(move |from, _, frame| {
            from == follower && matches!(frame.0, Frame::Module { module: Module::Controller, .. })
        });
        cluster.crash(follower, true);
        cluster.start(follower);
        cluster.advance(delay_ms);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(2_000);
        assert_eq!(role(&cluster, follower), Some("follower"), "after a delay of {delay_ms} ms");
    }
}

/// The leader woke up for the follower's request, but went quiet again before any of its heartbeats had arrived.
#[test]
fn a_restarted_follower_keeps_its_leader_awake_until_it_has_caught_up() {
    let mut cluster = Cluster::current(3, |options| {
        (options.quiesce_all_above_groups, options.quiesce_after_ms) = (0, 100)
    });
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION leader-follower ACKS 1"), Value::ok());
    cluster.advance(3_000);
    let group = cluster.group_of("a:n");
    let controller = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader);
    let role =
        |cluster: &Cluster, id| cluster.nodes[&id].plane.groups.get(group).map(|it| it.core.view().role);
    let follows =
        |id: &u64| controller.is_some_and(|it| it.0 != *id) && role(&cluster, *id) == Some("follower");
    let follower = (1..=3).find(follows).expect("one is left");
    cluster.loses = Box::new(move |_, to, frame| to == follower && matches!(frame.0, Frame::Replica { .. }));
    cluster.crash(follower, false);
    cluster.start(follower);
    cluster.advance(3_000);
    assert_eq!(role(&cluster, follower), Some("syncing"));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(3_000);
    assert_eq!(role(&cluster, follower), Some("follower"));
}

/// The follower acknowledged the last entry, and then missed every heartbeat. This is seed 657719457 of scenario `swarm`.
#[test]
fn a_leader_stays_awake_for_a_follower_that_has_missed_the_commit_index() {
    let mut cluster = cluster_with("leader-follower ACKS 1");
    cluster.advance(500);
    let group = cluster.group_of("a:n");
    let view =
        |cluster: &Cluster, id| cluster.nodes[&id].plane.groups.get(group).expect("it exists").core.view();
    let leader = view(&cluster, 1).leader.expect("it has one").0;
    let follower = leader % 3 + 1;
    cluster.loses = Box::new(move |_, to, frame| {
        let Frame::Replica { bytes, .. } = &frame.0 else { return false };
        to == follower && !bytes.windows(6).any(|window| window == b"marker")
    });
    assert_eq!(cluster.call(leader, 1, "SET a:k marker"), Value::ok());
    cluster.advance(8_000);
    let last = view(&cluster, leader).last;
    assert_eq!(view(&cluster, follower).last, last);
    assert!(view(&cluster, follower).commit < last);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(2_000);
    assert_eq!(view(&cluster, follower).commit, last);
}

/// The follower misses every heartbeat, and a copy of its acknowledgement arrives after the first of them.
fn learns_the_commit_despite_a_delayed_reply(version: u32) -> bool {
    let mut cluster = Cluster::current(3, |options| {
        options.quiesce_all_above_groups = 0;
        options.format = version;
        options.highest_version = version;
    });
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION leader-follower ACKS 1"), Value::ok());
    cluster.advance(500);
    let group = cluster.group_of("a:k");
    let view =
        |cluster: &Cluster, id| cluster.nodes[&id].plane.groups.get(group).expect("it exists").core.view();
    let leader = cluster.key_leader("a:k");
    let follower = leader % 3 + 1;
    let reply = Rc::new(OnceCell::new());
    let captured = Rc::clone(&reply);
    cluster.loses = Box::new(move |from, to, frame| {
        let Frame::Replica { bytes, .. } = &frame.0 else { return false };
        if from == follower {
            captured.get_or_init(|| frame.clone());
        }
        to == follower && !bytes.windows(6).any(|window| window == b"marker")
    });
    assert_eq!(cluster.call(leader, 1, "SET a:k marker"), Value::ok());
    cluster.advance(1_500);
    let frame = reply.get().expect("the follower has replied").clone();
    cluster.input(leader, Event::Peer { from: NodeId(follower), frame });
    cluster.advance(8_000);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(2_000);
    view(&cluster, follower).commit == view(&cluster, leader).last
}

#[test]
fn from_version_5_on_a_delayed_reply_does_not_let_a_leader_quiesce() {
    assert_eq!([4, 5].map(learns_the_commit_despite_a_delayed_reply), [false, true]);
}

#[test]
fn a_leader_that_cannot_reach_its_followers_is_replaced() {
    let mut cluster = cluster_with("leader-follower ACKS 1");
    let leader = info(&mut cluster, "leader")[0];
    cluster.loses =
        Box::new(move |from, _, frame| from == leader && matches!(frame.0, Frame::Replica { .. }));
    let stuck = cluster.ask(leader, 2, "INCR a:n");
    cluster.advance(6_000);
    assert_eq!(cluster.told(stuck), ":2");
    assert_ne!(info(&mut cluster, "leader"), [leader]);
    assert_eq!(cluster.call(leader, 1, "INCR a:n"), Value::Integer(3));
}

#[test]
fn a_leader_that_nobody_can_replace_refuses_writes_and_serves_reads() {
    let mut cluster = cluster_with("leader-follower ACKS 2");
    let leader = info(&mut cluster, "leader")[0];
    cluster.crash(leader % 3 + 1, true);
    cluster.advance(4_000);
    assert!(has_code(&cluster.call(leader, 1, "INCR a:n"), "CLUSTERDOWN"));
    assert_eq!(cluster.call(leader, 1, "GET a:n"), Value::bulk("1"));
    cluster.start(leader % 3 + 1);
    assert_eq!(cluster.call(leader, 1, "INCR a:n"), Value::Integer(2));
}

#[test]
fn losses_list_the_writes_inside_transactions_scripts_and_once() {
    let mut cluster = cluster_with("leader-follower ACKS 0");
    // Until the followers have reported, none of them can take over.
    cluster.advance(500);
    let leader = info(&mut cluster, "leader")[0];
    cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
    let script = "EVAL redis.call('INCR',KEYS[1]) 1 a:3";
    for text in ["MULTI", "GET a:1", "INCR a:1", "EXEC", "ONCE t INCR a:2", script] {
        cluster.call(leader, 1, text);
    }
    cluster.advance(4_000);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(2_000);
    let Value::Array(rows) = cluster.call(1, 1, "KEYSPACE LOSSES a") else { panic!("a list") };
    let lost = ["a:1", "a:2", "a:3"].map(|key| Value::Array(vec![Value::bulk("incr"), Value::bulk(key)]));
    let commands = (Value::bulk("commands"), Value::Array(lost.to_vec()));
    assert!(matches!(&rows[..], [Value::Map(row)] if row.contains(&commands)), "{rows:?}");
}

#[test]
fn gossip_lag_counts_the_writes_that_a_replica_lacks() {
    let mut cluster = cluster_with("gossip");
    cluster.advance(500);
    cluster.loses = Box::new(|_, to, frame| to == 3 && matches!(frame.0, Frame::Replica { .. }));
    [1, 2].into_iter().for_each(|id| assert!(cluster.call(id, 1, &format!("SET a:{id} v")).is_ok()));
    cluster.advance(500);
    let expected: Vec<u64> =
        info(&mut cluster, "node").into_iter().map(|id| if id == 3 { 2 } else { 0 }).collect();
    assert_eq!(info(&mut cluster, "lag"), expected);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(3_000);
    assert_eq!(info(&mut cluster, "lag"), [0; 3]);
}

/// The member still reported its old place, so a chain of one node seemed to have three, and to survive the loss of that node.
#[test]
fn a_member_that_its_chain_has_dropped_is_not_shown_as_serving() {
    let mut cluster = Cluster::current(3, |_| ());
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION chain"), Value::ok());
    assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(1));
    let controller = catalog_leader(&cluster);
    let head = info(&mut cluster, "leader")[0];
    let dropped = (1..=3).find(|id| ![controller, head].contains(id)).expect("one is left");
    let observer = (1..=3).find(|id| ![controller, dropped].contains(id)).expect("one is left");
    let shown_role = |cluster: &mut Cluster| {
        let reply = cluster.call(observer, 7, "KEYSPACE INFO a");
        let at = find(&reply, "node").iter().position(|id| *id == dropped).expect("it has a replica");
        (roles(&reply).swap_remove(at), find(&reply, "position").len())
    };

    cluster.loses = Box::new(move |from, to, frame| {
        [(controller, dropped), (dropped, controller)].contains(&(from, to)) && is_controller_frame(&frame.0)
    });
    cluster.advance(4_000);
    let group = cluster.group_of("a:n");
    let own_role = cluster.nodes[&dropped].plane.groups.get(group).map(|it| it.core.view().role);
    assert!(matches!(own_role, Some("middle" | "tail")), "{own_role:?}");
    assert_eq!(shown_role(&mut cluster), (Value::bulk("waiting"), 2));

    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(4_000);
    assert_eq!(shown_role(&mut cluster), (Value::bulk("tail"), 3));
}

/// The former member kept its replica while the move waited, and sent every read to the tail that it had last known.
#[test]
fn a_former_member_of_a_chain_reads_although_its_last_tail_has_failed() {
    let mut cluster = Cluster::current(7, |_| ());
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a REPLICATION chain READS tail REPLICAS 3"), Value::ok());
    assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(1));
    let group = cluster.group_of("a:n");
    let members = info(&mut cluster, "node");
    let view =
        |cluster: &Cluster, node: u64| cluster.nodes[&node].plane.groups.get(group).map(|it| it.core.view());
    let ids: Vec<String> = members.iter().map(u64::to_string).collect();
    cluster.ask(1, 2, &format!("KEYSPACE DRAIN {}", ids.join(" ")));
    let former = (0..100_000).find_map(|_| {
        if !cluster.settle_step() {
            cluster.wake_next();
        }
        members.iter().copied().find(|node| view(&cluster, *node).is_some_and(|view| view.role == "waiting"))
    });
    let former = former.expect("a member leaves the chain");
    let tail = view(&cluster, former).and_then(|view| view.reader).expect("it knows a tail");

    // Without a spare node, the move cannot end. It makes no progress until the controller has missed the tail.
    let spare = (1..=7).find(|node| view(&cluster, *node).is_none()).expect("six nodes have replicas");
    cluster.crash(spare, true);
    cluster.crash(tail.0, true);
    cluster.loses = Box::new(|_, _, frame| is_controller_frame(&frame.0));
    cluster.advance(2_000);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(5_000);
    assert_eq!(view(&cluster, former).and_then(|view| view.reader), Some(tail));
    assert_eq!(cluster.call(former, 3, "GET a:n"), Value::bulk("1"));
}

/// The values of all fields `role`, at any depth.
fn roles(reply: &Value) -> Vec<Value> {
    let field = |(key, value): &(Value, Value)| match key.as_bytes() {
        Some(b"role") => vec![value.clone()],
        _ => roles(value),
    };
    match reply {
        Value::Array(items) => items.iter().flat_map(roles).collect(),
        Value::Map(fields) => fields.iter().flat_map(field).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn chain_positions_and_replication_offsets_are_shown() {
    let mut cluster = cluster_with("chain");
    cluster.advance(5_000);
    assert_eq!(info(&mut cluster, "position"), [0, 1, 2]);
    let before = find(&cluster.call(2, 1, "CLUSTER SHARDS"), "replication-offset");
    assert!(cluster.call(1, 1, "SET k v").is_ok());
    cluster.advance(500);
    assert_eq!(find(&cluster.call(2, 1, "CLUSTER SHARDS"), "replication-offset"), [before[0] + 1; 3]);
}

/// Starts to split database 1, at cluster version 2. Returns its group, that group's leader, and a node that leads nothing, where connection 2 has selected it.
fn begin_split() -> (Cluster, GroupId, u64, u64) {
    let mut cluster = Cluster::at_version(3, 2);
    assert!(cluster.call(1, 1, "KEYSPACE CREATE r DATABASE 1 PARTITIONING range").is_ok());
    assert!(cluster.call(1, 1, "SELECT 1").is_ok());
    let left = cluster.nodes[&1].catalog().resolve(1, b"a").expect("it exists");
    let leader = cluster.nodes[&1].raft(left).and_then(|raft| raft.leader()).expect("it has a leader").0;
    let origin = (1..=3).find(|id| ![leader, catalog_leader(&cluster)].contains(id)).expect("three nodes");
    assert!(cluster.call(origin, 2, "SELECT 1").is_ok());
    assert_eq!(cluster.call(1, 1, "SETRANGE z 4999 x"), Value::Integer(5_000));
    cluster.ask(leader, 9, "KEYSPACE SPLIT r m");
    (cluster, left, leader, origin)
}

/// The split rejected a `FLUSHDB` in a script's batch. The write behind it was applied, and then forwarded again.
#[test]
fn a_write_behind_a_rejected_flush_is_applied_once() {
    let (mut cluster, _, leader, origin) = begin_split();
    // Holds up the copy of `z`.
    cluster.loses = Box::new(|_, _, frame| encoded(frame).len() > 5_000);
    cluster
        .until(|cluster| cluster.nodes[&leader].partitions().any(|(_, partition)| partition.is_splitting()));
    let script = "EVAL return(redis.call('INCR',KEYS[1])) 1 a";
    let asked = [script, script, "FLUSHDB", "INCR b"].map(|text| cluster.ask(origin, 2, text));
    cluster.advance(100);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), [":1", ":2", "-TRYAGAIN", ":1"]);
    assert_eq!(cluster.call(1, 1, "GET b"), Value::bulk("1"));
}

/// A pipelined `FLUSHDB` that a split rejected ran again after the write behind it.
#[test]
fn a_flush_during_a_split_never_removes_the_write_behind_it() {
    let (mut cluster, left, leader, origin) = begin_split();
    cluster.until(|cluster| cluster.nodes[&origin].catalog().groups().count() == 3);
    withhold_catalog(&mut cluster, origin);
    cluster.until(|cluster| cluster.nodes[&leader].catalog().resolve(1, b"z") != Some(left));
    assert_eq!(cluster.nodes[&origin].catalog().resolve(1, b"z"), Some(left));
    let asked = ["FLUSHDB", "SET a v"].map(|text| cluster.ask(origin, 2, text));
    cluster.advance(100);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked)[1], "+OK");
    assert_eq!(cluster.call(1, 1, "GET a"), Value::bulk("v"));
}

/// The leader refused the script's own key as foreign, because only the other nodes knew that the keyspace was active.
#[test]
fn a_script_waits_until_its_leader_knows_that_the_keyspace_is_active() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.advance(5_000);
    let origin = catalog_leader(&cluster);
    let behind = origin % 3 + 1;
    // The keyspace becomes active only after this node has written its manifest.
    cluster.worlds.get_mut(&origin).unwrap().checkpoints_hang = true;
    cluster.ask(origin, 9, "KEYSPACE CREATE a PARTITIONS 3 REPLICAS 1");
    cluster.until(|cluster| cluster.nodes[&behind].catalog().groups().count() == 4);
    withhold_catalog(&mut cluster, behind);
    cluster.worlds.get_mut(&origin).unwrap().checkpoints_hang = false;
    let is_active = |cluster: &Cluster, id| {
        cluster.nodes[&id].catalog().resolve(0, b"a:0") != Some(keypact_catalog::DEFAULT)
    };
    cluster.until(|cluster| is_active(cluster, origin));
    assert!(!is_active(&cluster, behind));
    let script = |key| format!("EVAL return(redis.call('INCR',KEYS[1])) 1 a:{key}");
    let asked: Vec<_> = (10..22).map(|key| cluster.ask(origin, key, &script(key))).collect();
    cluster.advance(100);
    assert!(asked.iter().any(|asked| cluster.told(*asked) == "nothing"));
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), [":1"; 12]);
}

fn catalog_leader(cluster: &Cluster) -> u64 {
    cluster.nodes[&1].raft(CATALOG).and_then(|raft| raft.leader()).expect("the catalog has a leader").0
}

fn withhold_catalog(cluster: &mut Cluster, node: u64) {
    cluster.loses = Box::new(move |_, to, frame| {
        to == node
            && matches!(
                frame.0,
                Frame::Message(PeerMessage::Group { group: CATALOG, .. }) | Frame::Module { .. }
            )
    });
}

/// The old replica can never return to its group. It stayed on its node, outdated, for as long as the new node was down.
#[test]
fn a_replaced_replica_is_dropped_although_the_new_node_has_gone_down() {
    use keypact_catalog::PlacementState::{Active, Joining, Leaving};

    for replication in LEASED {
        let mut cluster = Cluster::current(5, |_| ());
        let create = format!("KEYSPACE CREATE a REPLICATION {replication} REPLICAS 3");
        assert_eq!(cluster.call(1, 1, &create), Value::ok());
        assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(1));
        let id = cluster.nodes[&1].catalog().resolve(0, b"a:n").expect("the key has a group");
        let group =
            |cluster: &Cluster, node| cluster.nodes[&node].catalog().group(id).expect("it exists").clone();
        let old = group(&cluster, 1).leader.expect("it has served a write");
        assert!(matches!(cluster.call(1, 1, &format!("KEYSPACE DRAIN {}", old.0)), Value::Array(_)));
        // A chain removes a leaving member that fails. Otherwise it is removed once the new replica has caught up, which a restarted
        // controller has never heard.
        let is_chain = replication == "chain";
        cluster.until(|cluster| {
            let group = group(cluster, old.0);
            if is_chain { group.is_moving() } else { group.leader.is_some_and(|leader| leader != old) }
        });
        let replicas = group(&cluster, old.0).replicas;
        let new = replicas.iter().find(|replica| replica.state == Joining).expect("it is moving").node.0;
        let restarted = if is_chain { old.0 } else { catalog_leader(&cluster) };
        cluster.crash(new, true);
        if restarted != new {
            cluster.crash(restarted, true);
            cluster.advance(3_000);
            cluster.start(restarted);
        }
        cluster.advance(10_000);
        let count = |cluster: &Cluster, state| {
            group(cluster, old.0).replicas.iter().filter(|replica| replica.state == state).count()
        };
        assert_eq!(
            [Active, Joining, Leaving].map(|state| count(&cluster, state)),
            [2, 1, 0],
            "{replication}"
        );
        let reports = cluster.nodes[&old.0].replica_reports(cluster.context());
        assert!(reports.iter().all(|report| report.group != id.0), "{replication}");
        assert_eq!(cluster.call(old.0, 2, "INCR a:n"), Value::Integer(2));

        cluster.start(new);
        cluster.until(|cluster| count(cluster, Active) == 3);
    }
}
