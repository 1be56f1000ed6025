//! Forwarded writes that were answered with `UNCERTAIN`, and arrive after their connection's later writes.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::wire::{Frame, PeerFrame};

use super::cluster::{Cluster, command};
use super::sizes::pairs;
use crate::Event;
use crate::internal::NodeBug;

const SESSION: u64 = 7;

/// Four nodes, of which three have a replica of keyspace `k`.
struct Script {
    cluster: Cluster,
    replicas: Vec<u64>,
    outsider: u64,
}

impl Script {
    fn new(replication: &str) -> Script {
        let mut cluster = Cluster::current(4, |_| ());
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE k REPLICATION {replication}")).is_ok());
        let catalog = cluster.nodes[&1].catalog();
        let group =
            catalog.resolve(0, b"k:x").and_then(|group| catalog.group(group)).expect("it was created");
        let replicas: Vec<u64> = group.replicas.iter().map(|placement| placement.node.0).collect();
        let outsider = (1..=4).find(|node| !replicas.contains(node)).expect("it has three replicas");
        Script { cluster, replicas, outsider }
    }

    fn lead(&mut self, node: u64) {
        assert_eq!(self.cluster.call(node, 1, &format!("KEYSPACE FAILOVER k TO {node}")), Value::ok());
        self.cluster.advance(500);
        let node = &self.cluster.nodes[&node];
        let replica = node.catalog().resolve(0, b"k:x").and_then(|group| node.plane.groups.get(group));
        assert!(replica.is_some_and(|replica| replica.core.leads()));
    }

    /// Pipelines two writes to the first replica, and keeps their frames and all resends back until the writes are given up.
    fn delay_writes(&mut self, sender: u64) -> Vec<PeerFrame> {
        self.lead(self.replicas[0]);
        let cluster = &mut self.cluster;
        assert_eq!(cluster.call(sender, SESSION, "SET k:x new"), Value::ok());
        let delayed = Rc::new(RefCell::new(Vec::new()));
        let kept = Rc::clone(&delayed);
        cluster.loses = Box::new(move |_, _, frame| {
            let is_forward = matches!(frame.0, Frame::Forward { .. });
            kept.borrow_mut().extend(is_forward.then(|| frame.clone()));
            is_forward
        });
        let asked =
            cluster.ask_together(sender, SESSION, ["SET k:x first", "SET k:x second"].map(command).into());
        assert_eq!(delayed.borrow().len(), 2);
        assert_eq!(cluster.until_told(&asked), ["-UNCERTAIN", "-UNCERTAIN"]);
        cluster.loses = Box::new(|_, _, _| false);
        delayed.take()
    }

    /// Returns the key's value afterwards.
    fn deliver(&mut self, sender: u64, frames: Vec<PeerFrame>) -> Value {
        for frame in frames {
            self.cluster.input(self.replicas[0], Event::Peer { from: NodeId(sender), frame });
        }
        self.cluster.advance(500);
        self.cluster.call(sender, SESSION, "GET k:x")
    }
}

fn value_after_return_of_leader(replication: &str, sender_has_replica: bool) -> Value {
    let mut script = Script::new(replication);
    let sender = if sender_has_replica { script.replicas[2] } else { script.outsider };
    let frames = script.delay_writes(sender);
    script.lead(script.replicas[1]);
    // Another connection finds the new leader, so the old one hears nothing more of the first.
    assert_eq!(script.cluster.call(sender, SESSION + 1, "SET k:y v"), Value::ok());
    assert_eq!(script.cluster.call(sender, SESSION, "SET k:x third"), Value::ok());
    script.lead(script.replicas[0]);
    script.deliver(sender, frames)
}

#[test]
fn a_delayed_write_is_refused_by_a_leader_that_has_returned() {
    for (replication, has_replica) in pairs(&["raft", "chain", "leader-follower"], &[true, false]) {
        let run = || value_after_return_of_leader(replication, has_replica);
        assert_eq!(run(), Value::bulk("third"), "{replication}, {has_replica}");
        let faulty = NodeBug::DelayedWriteAccepted.planted_in(run);
        assert_eq!(faulty, Value::bulk("second"), "{replication}, {has_replica}");
    }
}

#[test]
fn a_delayed_write_does_not_follow_a_later_transaction_of_its_connection() {
    let run = || {
        let mut script = Script::new("raft");
        let frames = script.delay_writes(script.outsider);
        assert_eq!(script.cluster.call(script.outsider, SESSION, "MSET k:x third other v"), Value::ok());
        script.deliver(script.outsider, frames)
    };
    assert_eq!(run(), Value::bulk("third"));
    assert_eq!(NodeBug::DelayedWriteAccepted.planted_in(run), Value::bulk("second"));
}

#[test]
fn a_stray_write_to_an_unavailable_partition_delays_only_the_transactions_on_that_partition() {
    let mut script = Script::new("raft");
    assert!(script.cluster.call(1, 1, "KEYSPACE CREATE other").is_ok());
    script.delay_writes(script.outsider);
    let cluster = &mut script.cluster;
    let sender = script.outsider;
    let stray = cluster.nodes[&1].catalog().resolve(0, b"k:x");
    cluster.loses =
        Box::new(move |_, _, frame| matches!(frame.0, Frame::Forward { group, .. } if Some(group) == stray));
    assert_eq!(cluster.call(sender, SESSION, "MSET a v other:a v"), Value::ok());
    let asked = cluster.ask(sender, SESSION, "MSET a w k:x third");
    assert_eq!(cluster.until_told(&[asked]), ["-TRYAGAIN"]);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.call(sender, SESSION + 1, "GET a"), Value::bulk("v"));
    assert_eq!(cluster.call(sender, SESSION, "MSET a w k:x third"), Value::ok());
}

#[test]
fn commands_name_their_term_only_from_cluster_version_4_on() {
    for (version, names_term) in [(3, false), (4, true)] {
        let mut cluster = Cluster::at_version(3, version);
        let named = Rc::new(RefCell::new(Vec::new()));
        let seen = Rc::clone(&named);
        cluster.loses = Box::new(move |_, _, frame| {
            if let Frame::Forward { conditions, .. } = &frame.0 {
                seen.borrow_mut().push(conditions.term.is_some());
            }
            false
        });
        assert_eq!(cluster.call(cluster.pair().1, 1, "SET k v"), Value::ok());
        assert_eq!(named.take(), [names_term]);
    }
}
