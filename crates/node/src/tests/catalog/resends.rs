//! A change of the catalog whose response was lost is never reported as not applied, whatever happens to its later copies.

use keypact_catalog::{CATALOG, Destination, Table};
use keypact_coordination::raft::{Body, Raft};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::catalog;
use crate::Event;
use crate::tests::cluster::Cluster;

/// Returns a cluster, the leader of its catalog, and a node that gets the catalog's entries but no response to a request.
fn cluster_that_loses_responses() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::current(3, |_| ());
    let leader = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
    let sender = leader % 3 + 1;
    cluster.loses = Box::new(move |_, to, frame| {
        to == sender && matches!(frame.0, Frame::Module { module: Module::Controller, .. })
    });
    (cluster, leader, sender)
}

/// The next leader cannot commit its first entry, so it rejects every copy.
#[test]
fn an_applied_change_whose_resends_are_rejected_is_uncertain() {
    let (mut cluster, leader, sender) = cluster_that_loses_responses();
    let asked = cluster.ask(sender, 1, "SCRIPT LOAD return(1)");
    cluster.until(|cluster| catalog(cluster, sender).tables().rows(Table::Scripts).next().is_some());

    cluster.loses = Box::new(|_, _, frame| match &frame.0 {
        Frame::Message(PeerMessage::Group { group: CATALOG, message }) => {
            matches!(message.body, Body::AppendReply { .. })
        }
        _ => false,
    });
    cluster.crash(leader, true);
    assert_eq!(cluster.until_told(&[asked]), ["-UNCERTAIN"]);
}

/// The first copy begins run 1. By the time of the second, run 2 has taken over.
#[test]
fn an_applied_change_whose_resend_is_refused_is_uncertain() {
    let (mut cluster, leader, sender) = cluster_that_loses_responses();
    let asked = cluster.ask(sender, 1, "FOLLOWER FENCE 0 1 5");
    cluster.until(|cluster| catalog(cluster, leader).followers().last_run(Destination::Database(0)) == 1);
    assert_eq!(cluster.call(leader, 1, "FOLLOWER FENCE 0 2 6"), Value::ok());

    cluster.loses = Box::new(|_, _, _| false);
    cluster.input(sender, Event::Unreachable(NodeId(leader)));
    assert_eq!(cluster.until_told(&[asked]), ["-UNCERTAIN"]);
    let reply = cluster.answer(asked);
    let is_about_refusal = matches!(reply, Some(Value::Error(error)) if error.message.contains("refused"));
    assert!(is_about_refusal, "{reply:?}");

    let repeated = cluster.ask(sender, 1, "FOLLOWER FENCE 0 1 5");
    assert_eq!(cluster.until_told(&[repeated]), ["-ERR"], "a request with one copy keeps its refusal");
}
