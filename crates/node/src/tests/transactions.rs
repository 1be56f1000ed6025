//! After a transaction across partitions, `READONLY` reads, session tokens and `WAIT` cover every partition that it wrote.

use std::collections::BTreeMap;

use keypact_catalog::System;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;

use super::change_feeds::{items, ok, text};
use super::cluster::Cluster;
use super::sizes::{pairs, subset};
use crate::internal::NodeBug;

const POLICIES: [&str; 4] = ["raft", "raft READS stale", "chain", "leader-follower ACKS 1"];
const SESSION: u64 = 5;

/// Three nodes with one role each. The client's node leads keyspace `a`, and the participant leads `b`.
struct Roles {
    cluster: Cluster,
    coordinator: u64,
    client: u64,
    participant: u64,
}

fn leader(cluster: &Cluster, group: GroupId) -> Option<u64> {
    let leads =
        |id: &&u64| cluster.nodes[id].plane.groups.get(group).is_some_and(|replica| replica.core.leads());
    cluster.nodes.keys().find(leads).copied()
}

impl Roles {
    fn new(policy: &str) -> Roles {
        let mut cluster = Cluster::current(3, |_| ());
        for text in
            ["KEYSPACE CREATE a", &format!("KEYSPACE CREATE b REPLICATION {policy}"), "MSET a:k old b:k old"]
        {
            assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
        }
        cluster.advance(1_000);
        let group = cluster.nodes[&1].catalog().topology().system_groups(System::Transactions)[0];
        let coordinator = leader(&cluster, group).expect("it has just committed");
        let client = coordinator % 3 + 1;
        let participant = (coordinator + 1) % 3 + 1;
        for (name, node) in [("a", client), ("b", participant)] {
            let group =
                cluster.nodes[&1].catalog().resolve(0, format!("{name}:k").as_bytes()).expect("it exists");
            if leader(&cluster, group) != Some(node) {
                assert_eq!(cluster.call(1, 1, &format!("KEYSPACE FAILOVER {name} TO {node}")), Value::ok());
            }
            cluster.until(|cluster| leader(cluster, group) == Some(node));
        }
        cluster.advance(1_000);
        assert_eq!(cluster.call(client, SESSION, "MSET a:other 1 b:other 1"), Value::ok());
        assert_eq!(cluster.call(client, SESSION, "READONLY"), Value::ok());
        cluster.advance(500);
        Roles { cluster, coordinator, client, participant }
    }

    /// The next transaction's prepare reaches the participant. It then hears of the outcome neither from the coordinator, nor by
    /// asking the other participant.
    fn withhold_commit(&mut self) {
        let coordinator = self.coordinator;
        let participant = self.participant;
        let mut is_prepared = false;
        self.cluster.loses = Box::new(move |from, to, frame| {
            let is_watched =
                to == participant && matches!(frame.0, Frame::Module { module: Module::Transactions, .. });
            let is_lost = is_watched && is_prepared;
            is_prepared |= is_watched && from == coordinator;
            is_lost
        });
    }

    /// Checks that only `a` has applied the transaction.
    fn assert_half_applied(&mut self) {
        self.cluster.advance(20);
        assert_eq!(self.cluster.run(self.client, 8, "READONLY"), "+OK");
        assert_eq!(["GET a:k", "GET b:k"].map(|text| self.cluster.run(self.client, 8, text)), ["new", "old"]);
    }

    fn assert_session_reads_both(&mut self, session: u64, policy: &str) {
        let Value::Bulk(token) = self.cluster.call(self.client, session, "SESSION GET") else {
            panic!("a token")
        };
        let adopt = format!("SESSION SET {}", String::from_utf8_lossy(&token));
        assert_eq!(self.cluster.call(self.client, session, "GET b:k"), Value::bulk("new"), "{policy}");
        for node in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            for text in ["READONLY", &adopt] {
                assert_eq!(self.cluster.call(node, 9, text), Value::ok());
            }
            for text in ["GET a:k", "GET b:k"] {
                assert_eq!(
                    self.cluster.call(node, 9, text),
                    Value::bulk("new"),
                    "{policy}: {text} at {node}"
                );
            }
        }
    }

    fn ask_once(&mut self, session: u64) -> super::cluster::Asked {
        for text in ["READONLY", "MULTI", "ONCE token", "SET a:k new", "SET b:k new"] {
            self.cluster.call(self.client, session, text);
        }
        self.cluster.ask(self.client, session, "EXEC")
    }
}

#[test]
fn a_session_sees_its_transaction_after_the_coordinator_is_lost() {
    for (policy, is_noticed) in pairs(&POLICIES, &[true, false]) {
        let mut roles = Roles::new(policy);
        roles.withhold_commit();
        let asked = roles.cluster.ask(roles.client, SESSION, "MSET a:k new b:k new");
        roles.assert_half_applied();
        roles.cluster.crash(roles.coordinator, is_noticed);
        let healed_ns = roles.cluster.now_ns + 1_500_000_000;
        roles.cluster.until(|cluster| cluster.told(asked) != "nothing" || cluster.now_ns > healed_ns);
        roles.cluster.loses = Box::new(|_, _, _| false);
        assert_eq!(roles.cluster.until_told(&[asked]), ["+OK"], "{policy}");
        roles.assert_session_reads_both(SESSION, policy);
    }
}

#[test]
fn a_commit_request_that_was_lost_on_a_cut_link_is_repeated_through_the_relay() {
    let Roles { mut cluster, coordinator, client, .. } = Roles::new("raft");
    cluster.loses = Box::new(move |from, to, _| [from, to] == [client, coordinator]);
    let began_ns = cluster.now_ns;
    assert_eq!(cluster.call(client, SESSION, "MSET a:k new b:k new"), Value::ok());
    assert!(cluster.now_ns - began_ns < 2_000_000_000, "it does not wait for the forwarding timeout");
}

#[test]
fn a_commit_does_not_wait_for_the_reports_of_deposed_participants() {
    let Roles { mut cluster, coordinator, client, participant } = Roles::new("raft");
    assert_eq!(cluster.call(client, 1, &format!("KEYSPACE FAILOVER a TO {participant}")), Value::ok());
    cluster.advance(1_000);
    let mut is_committing = false;
    cluster.loses = Box::new(move |from, to, frame| {
        let is_watched = matches!(frame.0, Frame::Module { module: Module::Transactions, .. });
        is_committing |= is_watched && [from, to] == [client, coordinator];
        is_watched && is_committing && to == client
    });
    let began_ns = cluster.now_ns;
    let asked = cluster.ask(client, SESSION, "MSET a:k new b:k new");
    cluster.advance(20);
    for name in ["a", "b"] {
        assert_eq!(cluster.call(client, 1, &format!("KEYSPACE FAILOVER {name} TO {client}")), Value::ok());
    }
    assert_eq!(cluster.told(asked), "nothing");
    cluster.crash(coordinator, true);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&[asked]), ["+OK"]);
    assert!(cluster.now_ns - began_ns < 2_500_000_000, "it does not wait for the forwarding timeout");
    assert_eq!(
        ["GET a:k", "GET b:k"].map(|text| cluster.call(client, 1, text)),
        [(); 2].map(|()| Value::bulk("new"))
    );
}

#[test]
fn a_commit_that_a_partition_cannot_apply_is_not_acknowledged() {
    for policy in subset(&POLICIES, &[0, 2]) {
        let mut roles = Roles::new(policy);
        roles.withhold_commit();
        let asked = roles.cluster.ask(roles.client, SESSION, "MSET a:k new b:k new");
        roles.assert_half_applied();
        roles.cluster.advance(11_000);
        assert_eq!(roles.cluster.told(asked), "-UNCERTAIN", "{policy}");
    }
}

/// Leaves `b` with a leader that cannot commit, sends these commands, and checks that the transaction hardly delays a reader of `a`.
fn assert_stalled_partition_blocks_no_other(stuck_write: Option<&str>, queued: [&str; 2]) {
    let Roles { mut cluster, coordinator, client, .. } = Roles::new("leader-follower ACKS 2");
    cluster.crash(coordinator, true);
    assert_eq!(cluster.call(client, 7, "MSET a:other 2 default-key 2"), Value::ok());
    if let Some(text) = stuck_write {
        assert_eq!(cluster.run(client, 7, text), "nothing");
    }
    for text in ["READWRITE", "MULTI"].into_iter().chain(queued) {
        cluster.call(client, SESSION, text);
    }
    let transaction = cluster.ask(client, SESSION, "EXEC");
    for _ in 0..10 {
        cluster.settle();
        let read = cluster.ask(client, 8, "GET a:k");
        cluster.advance(500);
        assert_eq!(cluster.told(read), "old");
    }
    assert_eq!(cluster.until_told(&[transaction]), ["-TRYAGAIN"]);

    cluster.start(coordinator);
    assert_eq!(cluster.call(client, 8, "MGET a:k b:k"), Value::Array(vec![Value::bulk("old"); 2]));
    assert_eq!(cluster.call(client, 8, "MSET a:k new b:k new"), Value::ok());
}

#[test]
fn a_transaction_that_writes_at_a_leader_without_followers_frees_its_other_keys() {
    assert_stalled_partition_blocks_no_other(None, ["SET a:k new", "SET b:k new"]);
}

#[test]
fn a_transaction_that_must_prepare_a_read_at_a_leader_without_followers_frees_its_other_keys() {
    assert_stalled_partition_blocks_no_other(None, ["SET a:k new", "GET b:k"]);
}

#[test]
fn a_transaction_behind_a_write_that_cannot_commit_frees_its_other_keys() {
    assert_stalled_partition_blocks_no_other(Some("SET b:other 2"), ["SET a:k new", "SET b:k new"]);
}

/// The leader ends a waiting reservation at its next tick, within 100 ms. The driver's first renewal can take twice as long.
#[test]
fn a_leader_without_followers_tells_the_driver_when_it_ends_a_waiting_reservation() {
    let Roles { mut cluster, coordinator, client, .. } = Roles::new("leader-follower ACKS 2");
    cluster.crash(coordinator, true);
    assert_eq!(cluster.call(client, 7, "MSET a:other 2 default-key 2"), Value::ok());
    assert_eq!(cluster.run(client, 7, "SET b:other 2"), "nothing");
    for text in ["READWRITE", "MULTI", "SET a:k new", "SET b:k new"] {
        cluster.call(client, SESSION, text);
    }
    let transaction = cluster.ask(client, SESSION, "EXEC");
    let mut delayed_reads = 0;
    for _ in 0..10 {
        cluster.settle();
        let read = cluster.ask(client, 8, "GET a:k");
        cluster.settle();
        delayed_reads += usize::from(cluster.told(read) == "nothing");
        cluster.advance(110);
        assert_eq!(cluster.told(read), "old");
    }
    assert!(delayed_reads > 0, "the attempts lock the key while they wait");
    assert_eq!(cluster.told(transaction), "nothing", "it is still being retried");
}

#[test]
fn a_leader_without_followers_still_serves_a_transaction_that_only_reads() {
    let Roles { mut cluster, coordinator, client, .. } = Roles::new("leader-follower ACKS 2");
    cluster.crash(coordinator, true);
    assert_eq!(cluster.call(client, 8, "MGET a:k b:k"), Value::Array(vec![Value::bulk("old"); 2]));
}

#[test]
fn a_repeated_transaction_gives_its_session_the_first_ones_writes() {
    for policy in POLICIES {
        let mut roles = Roles::new(policy);
        roles.withhold_commit();
        roles.ask_once(SESSION);
        roles.assert_half_applied();
        let repeat = roles.ask_once(6);
        roles.cluster.advance(500);
        assert_eq!(roles.cluster.told(repeat), "nothing", "{policy}");
        roles.cluster.loses = Box::new(|_, _, _| false);
        assert_eq!(roles.cluster.until_told(&[repeat]), ["+OK"], "{policy}");
        roles.assert_session_reads_both(6, policy);
    }
}

#[test]
fn wait_counts_the_partition_with_the_fewest_copies() {
    for policy in POLICIES.into_iter().chain(["leader-follower ACKS 0 ATOMICITY partition"]) {
        let mut cluster = Cluster::current(3, |_| ());
        for text in ["KEYSPACE CREATE a", &format!("KEYSPACE CREATE b REPLICAS 2 REPLICATION {policy}")] {
            assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
        }
        // The first call executes it, and the others repeat it.
        for node in 1..=3 {
            assert_eq!(
                cluster.call(node, SESSION, "ONCE token MSET a:k new b:k new"),
                Value::ok(),
                "{policy}"
            );
            assert_eq!(cluster.call(node, SESSION, "WAIT 2 300"), Value::Integer(1), "{policy} at {node}");
        }
    }
}

#[test]
fn a_cache_that_loses_a_token_does_not_let_a_repeat_write_elsewhere() {
    let mut cluster = Cluster::current(3, |_| ());
    let create = "KEYSPACE CREATE cache REPLICATION leader-follower ACKS 0 ATOMICITY partition";
    let write = "ONCE token MSET cache:k first k first";
    for text in [create, write, "SET k second", "KEYSPACE DROP cache", create, write] {
        assert_eq!(cluster.call(1, 1, text), Value::ok(), "{text}");
    }
    assert_eq!(cluster.call(1, 1, "GET k"), Value::bulk("second"));
}

/// Only `a` commits early. Once it is dropped, nothing proves the commit, and `b` may abort.
#[test]
fn an_early_commit_whose_only_evidence_is_dropped_is_not_acknowledged() {
    let Roles { mut cluster, coordinator, client, participant } = {
        let mut roles = Roles::new("raft");
        roles.withhold_commit();
        roles
    };
    let group = cluster.nodes[&1].catalog().topology().system_groups(System::Transactions)[0];
    let mut withholds = core::mem::replace(&mut cluster.loses, Box::new(|_, _, _| false));
    cluster.loses = Box::new(move |from, to, frame| {
        let is_decision = matches!(frame.0, Frame::Message(keypact_shared::wire::message::PeerMessage::Group { group: of, .. }) if of == group);
        is_decision || withholds(from, to, frame)
    });
    let asked = cluster.ask(client, SESSION, "MSET a:k new b:k new");
    cluster.advance(20);
    assert_eq!(cluster.call(client, 1, "GET a:k"), Value::bulk("new"));
    cluster.crash(coordinator, true);
    cluster.advance(1_000);
    assert_eq!(cluster.call(client, 1, "KEYSPACE DROP a"), Value::ok());
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.call(participant, 1, "GET b:k"), Value::bulk("old"));
    assert_eq!(cluster.until_told(&[asked]), ["-UNCERTAIN"]);
}

/// One node leads the coordinator and both participants. It dies before or after the commit, and has reported nothing.
fn after_loss_of_all_leaders(has_committed: bool) -> [String; 3] {
    let Roles { mut cluster, coordinator, client, .. } = Roles::new("raft");
    for name in ["a", "b"] {
        assert_eq!(
            cluster.call(client, 1, &format!("KEYSPACE FAILOVER {name} TO {coordinator}")),
            Value::ok()
        );
    }
    cluster.advance(1_000);
    // The client's node sends the locks with the commands, and then the commit.
    let mut calls = 0;
    cluster.loses = Box::new(move |from, to, frame| {
        let is_watched = matches!(frame.0, Frame::Module { module: Module::Transactions, .. });
        calls += usize::from(is_watched && from == client);
        is_watched && calls >= 2 && (to == client || !has_committed)
    });
    for text in ["READWRITE", "MULTI", "INCR a:n", "INCR b:n"] {
        cluster.call(client, SESSION, text);
    }
    let asked = cluster.ask(client, SESSION, "EXEC");
    cluster.advance(50);
    assert_eq!(cluster.told(asked), "nothing");
    if has_committed {
        assert_eq!(cluster.call(coordinator, 1, "GET b:n"), Value::bulk("1"));
    }
    cluster.crash(coordinator, true);
    cluster.loses = Box::new(|_, _, _| false);
    let reads = ["GET a:n", "GET b:n"].map(|text| cluster.ask(client, SESSION, text));
    cluster.until_told(&[asked, reads[0], reads[1]]).try_into().expect("there are three")
}

#[test]
fn a_transaction_whose_outcome_nobody_reports_runs_once() {
    assert_eq!([true, false].map(after_loss_of_all_leaders), [[":1", "1", "1"]; 2]);
    assert_eq!(NodeBug::CommitMarkerIgnored.planted_in(|| after_loss_of_all_leaders(true)), [":2", "2", "2"]);
}

/// A restore of a moment goes by these times. This is seed 2658890752 of scenario `swarm`.
#[test]
fn a_late_commit_does_not_postpone_the_times_of_writes_in_a_feed() {
    let mut roles = Roles::new("raft");
    ["KEYSPACE ALTER a FEED 1mb", "KEYSPACE ALTER b FEED 1mb"]
        .iter()
        .for_each(|text| ok(&mut roles.cluster, text));
    let mut cursor = "$".to_owned();
    let mut times_ms = BTreeMap::new();
    let mut read = |cluster: &mut Cluster| {
        // It gets TRYAGAIN while it can deliver nothing.
        let Value::Array(reply) = cluster.call(1, 7, &format!("FEED READ * {cursor}")) else { return };
        cursor = text(&reply[0]);
        let changes = items(&reply[1]).iter().flat_map(items).map(items);
        times_ms.extend(changes.map(|change| (text(&change[0]), change[3].clone())));
    };
    read(&mut roles.cluster);
    roles.withhold_commit();
    roles.cluster.ask(roles.client, SESSION, "MSET a:k new b:k new");
    roles.assert_half_applied();
    let cluster = &mut roles.cluster;
    let written_ms = ["SET a:first 1", "SET b:second 1"].map(|text| {
        cluster.advance(100);
        assert_eq!(cluster.run(1, 1, text), "+OK");
        Value::Integer(cluster.wall_ms.cast_signed())
    });
    read(cluster);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.call(1, 1, "GET b:k"), Value::bulk("new"));
    read(cluster);
    assert_eq!(["a:first", "b:second"].map(|key| times_ms[key].clone()), written_ms);
    let (Value::Integer(transaction_ms), Value::Integer(next_ms)) = (&times_ms["b:k"], &written_ms[0]) else {
        panic!("{times_ms:?}")
    };
    assert!(transaction_ms < next_ms);
}
