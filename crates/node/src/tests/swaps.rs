//! `SWAPDB` with a node that is cut off before the swap, and returns to a partition but not to the catalog.

use keypact_catalog::CATALOG;
use keypact_coordination::raft::Body;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::Replica;
use keypact_resp::Value;
use keypact_shared::wire::Frame;

use super::cluster::Cluster;
use crate::NodeInput;
use crate::internal::NodeBug;

fn replica(cluster: &Cluster, node: u64, group: GroupId) -> &Replica {
    cluster.nodes[&node].plane.groups.get(group).expect("the node has a replica")
}

fn succeed(cluster: &mut Cluster, node: u64, commands: &[&str]) {
    for text in commands {
        assert_eq!(cluster.call(node, 1, text), Value::ok(), "{text}");
    }
}

/// Cuts these nodes off from the others, but not from each other. They do not get the catalog from each other either.
fn cut_off(cluster: &mut Cluster, nodes: Vec<u64>) {
    cluster.loses = Box::new(move |from, to, frame| {
        nodes.contains(&from) != nodes.contains(&to)
            || (nodes.contains(&to) && matches!(frame.0, Frame::Module { .. }))
    });
}

/// The replies to a read and a write of database 1 at the returning node after the swap, and then to a read with the network repaired.
fn replies_at_returning_node(takes_over: bool) -> Vec<String> {
    let mut cluster = Cluster::current(5, |_| ());
    succeed(&mut cluster, 1, &["KEYSPACE CREATE one DATABASE 1", "SELECT 1", "SET name old"]);
    let controller =
        (1..=5).find(|node| replica(&cluster, *node, CATALOG).core.leads()).expect("it is ready");
    let catalog = cluster.nodes[&1].catalog();
    let group = catalog.routes().groups(1)[0];
    let members = catalog.group(group).expect("it was created").replicas.iter().map(|it| it.node.0);
    let members: Vec<u64> = members.filter(|node| *node != controller).collect();
    let leader = members[0];
    let absent = members[1];
    succeed(&mut cluster, absent, &[&format!("KEYSPACE FAILOVER one TO {leader}"), "SELECT 1"]);
    cut_off(&mut cluster, vec![absent]);
    cluster.advance(5_000);

    let applied = replica(&cluster, leader, group).core.view().applied;
    let swap = cluster.ask(controller, 2, "SWAPDB 1 2");
    while replica(&cluster, leader, group).core.view().applied == applied {
        assert_eq!(cluster.told(swap), "nothing");
        if !cluster.settle_step() {
            cluster.wake_next();
        }
    }
    cut_off(&mut cluster, vec![absent, leader]);
    assert_eq!(cluster.until_told(&[swap]), ["+OK"]);
    cluster.advance(3_000);
    if takes_over {
        let context = cluster.context();
        let (node, world) =
            cluster.nodes.get_mut(&leader).zip(cluster.worlds.get_mut(&leader)).expect("it runs");
        let transfer = Body::Transfer { to: NodeId(absent) };
        node.with_controller(context, world, |_, cx| cx.ask_raft(group, transfer)).expect("it leads");
        cluster.input(leader, NodeInput::Wake);
        cluster.until(|cluster| replica(cluster, absent, group).core.leads());
    }
    assert!(
        cluster.nodes[&absent].catalog().databases().pending_swap().is_none(),
        "it has missed the beginning"
    );
    assert!(cluster.nodes[&leader].catalog().databases().pending_swap().is_some(), "it has missed the end");

    let reply = |cluster: &mut Cluster, text| {
        let asked = cluster.ask(absent, 1, text);
        cluster.until_told(&[asked]).remove(0)
    };
    let mut replies = vec![reply(&mut cluster, "GET name"), reply(&mut cluster, "SET order paid")];
    cut_off(&mut cluster, Vec::new());
    cluster.until(|cluster| cluster.nodes[&absent].catalog().databases().swap_revision() > 0);
    succeed(&mut cluster, absent, &["SELECT 2"]);
    replies.push(reply(&mut cluster, "EXISTS name order"));
    replies
}

#[test]
fn a_node_that_missed_a_swap_is_not_served_by_the_old_numbers() {
    for takes_over in [false, true] {
        let run = || replies_at_returning_node(takes_over);
        assert_eq!(run(), ["-TRYAGAIN", "-TRYAGAIN", ":1"], "{takes_over}");
        assert_eq!(NodeBug::SwapMissed.planted_in(run), ["old", "+OK", ":2"], "{takes_over}");
    }
}

/// The write comes from a node that has the new numbers, and the partition's leader does not have them yet.
#[test]
fn a_notification_after_a_swap_has_the_new_number() {
    let mut cluster = Cluster::current(3, |_| ());
    let controller =
        (1..=3).find(|node| replica(&cluster, *node, CATALOG).core.leads()).expect("it is ready");
    let leader = controller % 3 + 1;
    let writer = (controller + 1) % 3 + 1;
    let failover = format!("KEYSPACE FAILOVER one TO {leader}");
    succeed(&mut cluster, writer, &["KEYSPACE CREATE one DATABASE 1", &failover, "SELECT 2"]);
    let group = cluster.nodes[&writer].catalog().routes().groups(1)[0];
    let context = cluster.context();
    let (node, world) = cluster.nodes.get_mut(&leader).zip(cluster.worlds.get_mut(&leader)).expect("it runs");
    node.set_notifications("E$", context, world).expect("the cluster is current");
    cluster.call(leader, 3, "PSUBSCRIBE __keyevent@*");
    cluster.advance(500);

    let applied = replica(&cluster, leader, group).core.view().applied;
    let swap = cluster.ask(writer, 2, "SWAPDB 1 2");
    while replica(&cluster, leader, group).core.view().applied == applied {
        if !cluster.settle_step() {
            cluster.wake_next();
        }
    }
    // The frames must not be relayed either, nor the catalog fetched from the writer.
    cluster.loses = Box::new(move |from, to, frame| {
        to == leader && (from == controller || matches!(frame.0, Frame::Overlay(_) | Frame::Module { .. }))
    });
    assert_eq!(cluster.until_told(&[swap]), ["+OK"]);
    succeed(&mut cluster, writer, &["SET name new"]);
    assert!(cluster.nodes[&leader].catalog().databases().pending_swap().is_some(), "it has missed the end");
    cut_off(&mut cluster, Vec::new());
    cluster.until(|cluster| !cluster.worlds[&leader].pushes.is_empty());
    let [(_, Value::Push(message))] = &cluster.worlds[&leader].pushes[..] else { panic!("not one message") };
    assert_eq!(message[2], Value::bulk("__keyevent@2__:set"));
}
