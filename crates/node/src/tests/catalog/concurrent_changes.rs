//! Each change of a keyspace is decided on the result of all changes that were proposed before it.

use keypact_catalog::{CATALOG, Replication};
use keypact_coordination::raft::{Body, Raft};
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::catalog;
use super::control::{ok, until_quiet};
use crate::tests::cluster::Cluster;

/// The first request needs a copy, so the nodes assess it. Meanwhile the second is proposed, but cannot commit yet.
#[test]
fn a_change_keeps_an_option_that_was_set_while_it_was_assessed() {
    let mut cluster = Cluster::current(3, |_| ());
    ok(&mut cluster, 1, "KEYSPACE CREATE a");
    until_quiet(&mut cluster);
    let leader = cluster.nodes[&1].raft(CATALOG).and_then(Raft::leader).expect("it is elected").0;
    cluster.loses = Box::new(|_, _, frame| match &frame.0 {
        Frame::Message(PeerMessage::Group { group: CATALOG, message }) => {
            matches!(message.body, Body::AppendReply { .. })
        }
        _ => false,
    });
    let asked = [
        cluster.ask(leader, 1, "KEYSPACE ALTER a REPLICATION chain"),
        cluster.ask(leader, 2, "KEYSPACE ALTER a MAXSTALENESS 300"),
    ];
    cluster.advance(50);
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(cluster.until_told(&asked), ["+OK", "+OK"]);

    let policy = |cluster: &Cluster| {
        catalog(cluster, leader).topology().keyspace_named("a").expect("it was created").policy.clone()
    };
    cluster.until(|cluster| policy(cluster).replication == Replication::Chain);
    assert_eq!(policy(&cluster).max_staleness_ms(), Some(300));
}
