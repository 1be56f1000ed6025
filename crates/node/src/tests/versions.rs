//! The cluster version, and the behaviour that depends on version 2 but not on keyspaces.

use keypact_catalog::{CATALOG, CLUSTER_VERSION, DEFAULT, Reads};
use keypact_protocol::{Draft, NodeId};
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::errors::has_code;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::message::PeerMessage;
use keypact_shared::wire::{Frame, value};

use super::cluster::Cluster;
use crate::{Event, NodeInput};

#[test]
fn a_rolling_upgrade_raises_the_version_after_the_last_node() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    for id in 1..=3 {
        assert!(has_code(&cluster.call(1, 1, "HSET h f v"), "UNSUPPORTED"));
        assert!(cluster.worlds.values().all(|world| world.format == 0), "a downgrade is still possible");
        cluster.crash(id, true);
        let mut options = NodeOptions::new(cluster.configs[&id].clone());
        options.format = 1;
        cluster.options.insert(id, options);
        cluster.start(id);
        cluster.advance(2_000);
        for node in 1..=3 {
            assert_eq!(cluster.call(node, 2, "INCR n"), Value::Integer((3 * id - 3 + node).cast_signed()));
        }
    }
    assert!(cluster.nodes.values().all(|node| node.cluster_version() == CLUSTER_VERSION));
    assert!(cluster.worlds.values().all(|world| world.format == CLUSTER_VERSION));
    assert_eq!(cluster.call(1, 1, "HSET h f v"), Value::Integer(1));
}

/// A new node learns the version only with the catalog, and holds its clients' commands until then.
#[test]
fn commands_that_wait_for_the_catalog_get_the_behaviour_of_its_version() {
    let mut cluster = Cluster::asleep(3, |_| ());
    for id in 1..=3 {
        cluster.options.insert(id, NodeOptions::new(cluster.configs[&id].clone()));
        cluster.start(id);
    }
    let commands = ["RPUSH list a", "OBJECT ENCODING list", "XGROUP CREATE stream group 0 MKSTREAM"];
    let asked = commands.map(|text| cluster.ask(1, 1, text));
    let blocked = cluster.ask(1, 1, "XREADGROUP GROUP group consumer BLOCK 0 STREAMS stream >");
    assert_eq!(cluster.nodes[&1].cluster_version(), 1);
    assert_eq!(cluster.until_told(&asked), [":1", "listpack", "+OK"]);
    cluster.advance(1_000);
    assert_eq!(cluster.call(2, 1, "DEL stream"), Value::Integer(1));
    assert_eq!(cluster.until_told(&[blocked]), ["-NOGROUP"]);
}

#[test]
fn the_version_1_api_serves_commands() {
    let mut cluster = Cluster::new(1, Reads::Lease);
    let context = cluster.context();
    let (node, world) = cluster.nodes.values_mut().zip(cluster.worlds.values_mut()).next().expect("one node");
    node.handle(
        NodeInput::Command { session: SessionId(9), seq: 0, command: super::cluster::command("SET k v") },
        context,
        world,
    );
    node.flush(context, world);
    cluster.advance(3_000);
    assert_eq!((cluster.run(1, 1, "GET k").as_str(), cluster.nodes[&1].cluster_version()), ("v", 1));
}

#[test]
fn an_undecodable_entry_stops_the_node() {
    for group in [CATALOG, DEFAULT] {
        let mut cluster = Cluster::current(1, |_| ());
        let context = cluster.context();
        let applied = cluster.nodes[&1].partition().applied_index();
        let (node, world) =
            cluster.nodes.values_mut().zip(cluster.worlds.values_mut()).next().expect("one node");
        node.with_sessions(context, world, |_, cx| {
            cx.request(group, u64::MAX, Some(Draft::copy_of(b"\xff\x07\0\0\0\0")))
        });
        cluster.advance(10);
        assert!(cluster.nodes[&1].fatal().is_some_and(|reason| reason.contains("cannot be decoded")));
        assert_eq!(cluster.run(1, 1, "SET k v"), "nothing");
        assert_eq!(cluster.nodes[&1].partition().applied_index(), applied);
    }
}

#[test]
fn expiry_works_again_after_the_clocks_are_corrected() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "SET expired v EX 60");
    cluster.wall_ms += 86_400_000;
    cluster.advance(300);
    cluster.call(1, 1, "SET kept v EX 60");
    cluster.wall_ms -= 86_400_000;
    cluster.advance(3_000);
    cluster.call(2, 1, "SET short v PX 500");
    assert_eq!(cluster.call(2, 1, "EXISTS short"), Value::Integer(1));
    cluster.advance(600);
    assert_eq!(
        cluster.call(3, 1, "MGET short expired kept"),
        Value::Array(vec![Value::Null, Value::Null, Value::bulk("v")])
    );
    let at_ms = cluster.wall_ms + 1_000;
    cluster.call(1, 1, &format!("SET absolute v PXAT {at_ms}"));
    assert!(matches!(cluster.call(1, 1, "PTTL absolute"), Value::Integer(900..=1_000)));
    assert!(cluster.worlds[&1].logged.iter().any(|event| event.message.contains("jumped back")));
}

#[test]
fn a_write_that_cannot_commit_is_answered_by_its_deadline() {
    let mut cluster = Cluster::current(1, |options| {
        (options.command_timeout_ms, options.config.disk_hang_ms) = (500, 60_000)
    });
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    let asked = ["SET k v", "GET k", "INCR n"].map(|text| cluster.ask(1, 1, text));
    cluster.advance(600);
    assert_eq!(asked.map(|asked| cluster.told(asked)), ["-UNCERTAIN", "-CLUSTERDOWN", "-UNCERTAIN"]);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert_eq!(cluster.call(1, 1, "INCR n"), Value::Integer(2));
}

#[test]
fn a_follower_that_gets_only_heartbeats_is_not_ready() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.advance(5_000);
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(move |_, to, frame| {
        to == follower && matches!(frame.0, Frame::Message(PeerMessage::Group { group: DEFAULT, .. }))
    });
    assert!(cluster.call(leader, 1, "SET k v").is_ok());
    cluster.until(|cluster| cluster.nodes[&follower].readiness(cluster.context()).is_err());
    assert_eq!(cluster.nodes[&leader].status().groups[1].lag, 1);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until_ready();
}

#[test]
fn a_command_addressed_to_an_earlier_boot_is_not_applied_again() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    let copies = std::rc::Rc::new(core::cell::RefCell::new(Vec::new()));
    let recorded = copies.clone();
    cluster.loses = Box::new(move |_, _, frame| {
        recorded.borrow_mut().extend(matches!(frame.0, Frame::Forward { .. }).then(|| frame.clone()));
        false
    });
    assert_eq!(cluster.call(follower, 1, "INCR n"), Value::Integer(1));
    let copy = Event::Peer { from: NodeId(follower), frame: copies.borrow()[0].clone() };
    cluster.input(leader, copy.clone());
    cluster.advance(100);
    cluster.crash(leader, false);
    cluster.start(leader);
    cluster.advance(2_000);
    cluster.input(cluster.pair().0, copy.clone());
    cluster.input(leader, copy);
    assert_eq!(cluster.call(follower, 1, "INCR n"), Value::Integer(2));
}

#[test]
fn a_large_reply_is_forwarded_in_parts() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(|_, _, frame| super::cluster::encoded(frame).len() > (1 << 20) + 100);
    cluster.call(leader, 1, "SETRANGE big 900000 x");
    let expected = cluster.call(leader, 1, "MGET big none big big");
    assert!(value::size(&expected) > 2 << 20);
    assert!(cluster.call(follower, 1, "MGET big none big big") == expected);
}

#[test]
fn forwarded_replies_keep_nested_distinctions() {
    let mut bulks = keypact_resp::Bulks::default();
    bulks.push(b"key");
    let verbatim = Value::Verbatim { format: *b"txt", text: "t".into() };
    let leaves = vec![
        Value::NullArray,
        Value::Null,
        Value::Bulks(bulks),
        Value::Double(-0.5),
        Value::error("ERR", "e"),
        Value::ok(),
        verbatim,
    ];
    let reply =
        Value::Array(vec![Value::Map(vec![(Value::Boolean(true), Value::Set(leaves))]), Value::Integer(-1)]);
    let mut bytes = Vec::new();
    value::encode(&reply, &mut bytes);
    assert!(bytes.len() <= value::size(&reply));
    assert!((0..bytes.len()).all(|length| value::decode(bytes[..length].to_vec().into()).is_err()));
    assert_eq!(value::decode(bytes.into()), Ok(reply));
    assert!(value::decode(b"*\x01\0\0\0".repeat(100_000).into()).is_err(), "depth is limited");
}

#[test]
fn replicas_hash_their_state_at_one_index() {
    let mut cluster = Cluster::current(3, |_| ());
    let leader = cluster.pair().0;
    let context = cluster.context();
    cluster.ask(leader, 1, "SET before v");
    for (node, world) in cluster.nodes.values_mut().zip(cluster.worlds.values_mut()) {
        node.begin_verify(context, world).expect("the cluster is at version 2");
    }
    cluster.call(leader, 1, "SET after v");
    cluster.advance(200);
    let hashes = [1, 2, 3]
        .map(|id| cluster.nodes[&id].replica_reports(context)[1].state_hash.expect("it is finished"));
    assert_eq!(hashes, [hashes[0]; 3]);
    assert_eq!(hashes[0].0 + 1, cluster.nodes[&leader].partition().applied_index());
}

proptest::proptest! {
    #[test]
    fn arbitrary_frames_never_panic(kind in 4..11u8, rest in proptest::collection::vec(proptest::num::u8::ANY, 0..64)) {
        use keypact_protocol::Wire;
        if let Ok(frame) = keypact_shared::wire::PeerFrame::decode([vec![kind], rest].concat().into()) {
            assert!(keypact_shared::wire::PeerFrame::decode(super::cluster::encoded(&frame)).is_ok());
        }
    }
}
