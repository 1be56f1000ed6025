//! Regional coordinators, and commits in two rounds.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use keypact_catalog::coordinators;
use keypact_protocol::{GroupId, NodeId, Wire};
use keypact_resp::Value;
use keypact_shared::wire::message::PeerMessage;
use keypact_shared::wire::{Frame, PeerFrame};

use super::{Cluster, cluster_in, isolate, succeed};
use crate::Event;
use crate::tests::cluster::{Asked, encoded};
use crate::tests::sizes::{pairs, subset};

fn leader(cluster: &Cluster, group: GroupId) -> Option<u64> {
    let leads =
        |id: &u64| cluster.nodes[id].plane.groups.get(group).is_some_and(|replica| replica.core.leads());
    cluster.nodes.keys().copied().find(leads)
}

/// The groups of keyspaces `a` and `b`, and their coordinator.
fn groups(cluster: &Cluster) -> Option<[GroupId; 3]> {
    let catalog = cluster.nodes[&1].catalog();
    let a = catalog.resolve(0, b"a:k")?;
    let b = catalog.resolve(0, b"b:k")?;
    Some([a, b, coordinators::group_for(catalog, [a, b].into_iter())?])
}

/// Three nodes, with or without regions, whose frames travel only in [`Wan::hop`]. One node leads both participants and the coordinator.
struct Wan {
    cluster: Cluster,
    home: u64,
    groups: [GroupId; 3],
    in_flight: Rc<RefCell<Vec<(u64, u64, Bytes)>>>,
}

impl Wan {
    fn new(has_regions: bool) -> Wan {
        let mut cluster =
            if has_regions { cluster_in(&["us", "eu", "ap"]) } else { Cluster::current(3, |_| ()) };
        let texts: &[&str] = match has_regions {
            true => &["KEYSPACE CREATE a HOME us SURVIVE region", "KEYSPACE CREATE b HOME us SURVIVE region"],
            false => &["KEYSPACE CREATE a", "KEYSPACE CREATE b", "MSET a:k 0 b:k 0"],
        };
        succeed(&mut cluster, 1, texts);
        cluster.advance(2_000);
        let groups = groups(&cluster).expect("the coordinator is created with the keyspaces");
        let home = leader(&cluster, groups[2]).expect("it is active");
        for (name, group) in ["a", "b"].into_iter().zip(groups) {
            if leader(&cluster, group) != Some(home) {
                succeed(&mut cluster, 1, &[&format!("KEYSPACE FAILOVER {name} TO {home}")]);
            }
        }
        succeed(&mut cluster, home, &["MSET a:k 0 b:k 0"]);
        cluster.advance(300);
        let in_flight = Rc::new(RefCell::new(Vec::new()));
        let sent = Rc::clone(&in_flight);
        cluster.loses = Box::new(move |from, to, frame| {
            sent.borrow_mut().push((from, to, encoded(frame)));
            true
        });
        Wan { cluster, home, groups, in_flight }
    }

    /// Half a round trip, in which the messages of the `lost` groups are lost.
    fn hop(&mut self, lost: &[GroupId]) {
        self.cluster.advance(5);
        for (from, to, bytes) in self.in_flight.take() {
            let frame = PeerFrame::decode(bytes).expect("a node encoded it");
            if !matches!(&frame.0, Frame::Message(PeerMessage::Group { group, .. }) if lost.contains(group)) {
                self.cluster.input(to, Event::Peer { from: NodeId(from), frame });
            }
        }
        self.cluster.settle();
    }

    fn increment_both(&mut self) -> Asked {
        for text in ["MULTI", "INCR a:k", "INCR b:k"] {
            self.cluster.run(self.home, 1, text);
        }
        self.cluster.ask(self.home, 1, "EXEC")
    }
}

#[test]
fn transactions_on_the_same_keys_take_two_round_trips_each() {
    [true, false].map(Wan::new).into_iter().for_each(assert_two_round_trips);
}

fn assert_two_round_trips(mut wan: Wan) {
    assert_eq!(wan.cluster.run(wan.home, 2, "READONLY"), "+OK");
    for value in 1..=20 {
        let asked = wan.increment_both();
        for _ in 0..4 {
            assert_eq!(wan.cluster.told(asked), "nothing");
            wan.hop(&[]);
        }
        assert_eq!(wan.cluster.told(asked), format!(":{value}"));
        for text in ["GET a:k", "GET b:k"] {
            assert_eq!(wan.cluster.run(wan.home, 2, text), value.to_string(), "even a stale read sees it");
        }
    }
}

#[test]
fn a_commit_survives_its_home_if_any_group_has_logged_it() {
    for (logged, has_regions) in pairs(&subset(&[0, 1, 2, 3, 4, 5, 6, 7], &[0, 1, 3, 4, 6]), &[true, false]) {
        let mut wan = Wan::new(has_regions);
        let lost: Vec<GroupId> =
            (0..3).filter(|at| logged & (1 << at) == 0).map(|at| wan.groups[at]).collect();
        let asked = wan.increment_both();
        for lost in [&[], &[], &lost[..], &lost[..]] {
            wan.hop(lost);
        }
        let Wan { mut cluster, home, .. } = wan;
        assert_eq!(cluster.told(asked), if logged & 3 == 3 { ":1" } else { "nothing" }, "{logged:03b}");
        cluster.crash(home, true);
        isolate(&mut cluster, &[]);
        cluster.advance(4_000);
        let other = home % 3 + 1;
        let value = Value::bulk(if logged == 0 { "0" } else { "1" });
        assert_eq!(cluster.call(other, 1, "MGET a:k b:k"), Value::Array(vec![value; 2]), "{logged:03b}");
        assert_eq!(cluster.call(other, 1, "TXN LIST"), Value::Array(Vec::new()), "{logged:03b}");
        succeed(&mut cluster, other, &["MSET a:k 2 b:k 2"]);
    }
}

#[test]
fn a_region_that_is_cut_off_commits_its_first_transaction() {
    let mut cluster = cluster_in(&["us", "us", "us", "eu", "eu", "ap", "ap"]);
    succeed(
        &mut cluster,
        1,
        &["KEYSPACE CREATE a HOME us SURVIVE zone", "KEYSPACE CREATE b HOME us REGIONS us"],
    );
    cluster.until(|cluster| groups(cluster).is_some());
    isolate(&mut cluster, &[1, 2, 3]);
    cluster.advance(3_000);
    succeed(&mut cluster, 1, &["MSET a:k 1 b:k 1"]);
    assert_eq!(cluster.call(2, 1, "MGET a:k b:k"), Value::Array(vec![Value::bulk("1"); 2]));
}

#[test]
fn a_coordinator_survives_what_any_participant_does_and_logs_no_keys() {
    let mut cluster = cluster_in(&["us", "us", "us", "eu", "eu", "ap"]);
    succeed(
        &mut cluster,
        1,
        &[
            "KEYSPACE CREATE a HOME us REGIONS us SURVIVE zone",
            "KEYSPACE CREATE b HOME us SURVIVE region REPLICAS 5",
        ],
    );
    cluster.until(|cluster| groups(cluster).is_some());
    succeed(&mut cluster, 1, &["MSET a:secret secret b:k v"]);
    let [a, _, coordinator] = groups(&cluster).expect("it was awaited");
    let policy = &cluster.nodes[&1].catalog().group(coordinator).expect("it exists").policy;
    assert_eq!(
        (policy.home(), policy.survive(), policy.replicas),
        (Some("us"), Some(keypact_catalog::Survive::Region), Some(5))
    );
    let records = cluster.worlds.values().flat_map(|world| &world.log);
    let mut holders: Vec<GroupId> = records
        .filter(|(_, record)| record.windows(6).any(|bytes| bytes == b"secret"))
        .map(|(group, _)| *group)
        .collect();
    holders.dedup();
    assert_eq!(holders, [a]);
}

#[test]
fn the_coordinator_of_a_lost_region_can_be_dropped() {
    let mut cluster = cluster_in(&["us", "us", "us", "eu"]);
    let drop = "KEYSPACE DROP $transactions@eu.zone";
    succeed(&mut cluster, 1, &["KEYSPACE CREATE a HOME eu SURVIVE zone REPLICAS 1"]);
    cluster.advance(2_000);
    assert!(cluster.run(1, 1, drop).starts_with("-ERR"), "a keyspace needs it");
    succeed(&mut cluster, 1, &["KEYSPACE DROP a"]);
    assert!(cluster.run(1, 1, drop).starts_with("-ERR"), "it has a majority");
    cluster.crash(4, true);
    cluster.advance(10_000);
    succeed(&mut cluster, 1, &[drop]);
    assert_eq!(keypact_catalog::RegionalCoordinator::count(cluster.nodes[&1].catalog()), 0);
}

#[test]
fn a_commit_takes_three_rounds_if_a_participant_can_fail_without_the_coordinator() {
    for (version, options, is_early) in [
        (3, "REPLICAS 3", true),
        (3, "REPLICATION chain", true),
        (3, "REPLICATION leader-follower ACKS 2", false),
        (3, "REPLICAS 1", false),
        (2, "REPLICAS 3", false),
    ] {
        let mut cluster = Cluster::at_version(3, version);
        succeed(
            &mut cluster,
            1,
            &["KEYSPACE CREATE a", &format!("KEYSPACE CREATE b {options}"), "MSET a:k 0 b:k 0"],
        );
        let [a, b, _] = groups(&cluster).expect("it has just committed");
        assert_eq!(
            coordinators::commits_early(cluster.nodes[&1].catalog(), &[a, b], false),
            is_early,
            "{version} {options}"
        );
    }
}
