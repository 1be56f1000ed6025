//! Unit tests for what scripts and the simulator do not cover: encodings, configuration, recovery and the
//! roster.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::{Delta, Lattice, OrSet};
use keypact_ordering::clock::{Dot, DotContext, HybridStamp, ReplicaId, Span};
use keypact_protocol::{GroupId, Incarnation, Lsn, NodeId, Protocol, Recover, Wire};

use super::{
    Ask, Body, Change, Config, ConfigError, Forget, Gossip, Member, Message, Record, RosterRecord, View,
};

mod regions;
mod roster;

type Set = OrSet<Bytes>;

const GROUP: GroupId = GroupId(7);

fn nodes(count: u64) -> Vec<NodeId> {
    (1..=count).map(NodeId).collect()
}

fn config() -> Config {
    Config::new(NodeId(1), GROUP, View::of_founders(&nodes(3)))
}

fn replica_id(node: u64, life: u64) -> ReplicaId {
    ReplicaId::of_life(NodeId(node), Incarnation(life)).expect("small numbers fit")
}

/// Events 1 to `last` of a replica ID.
fn upto(replica: ReplicaId, last: u64) -> DotContext {
    [Span { replica, first: 1, last }].into_iter().collect()
}

fn encoded(value: &impl Wire) -> Bytes {
    let mut out = Vec::new();
    value.encode(&mut out);
    Bytes::from(out)
}

fn survives<T: Wire + PartialEq + core::fmt::Debug>(value: &T) {
    let bytes = encoded(value);
    assert_eq!(T::decode(bytes.clone()).as_ref(), Ok(value));
    for len in 0..bytes.len() {
        // Truncated bytes may decode as another value, but must not equal the original or panic.
        assert_ne!(T::decode(bytes.slice(..len)).as_ref(), Ok(value));
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(T::decode(Bytes::from(longer)) != Ok(T::decode(bytes).expect("the bytes were just decoded")));
}

fn a_view() -> View {
    let draining =
        Member { node: NodeId(2), folder: Incarnation(1), replica: replica_id(2, 3), draining: true };
    let first =
        Member { node: NodeId(1), folder: Incarnation(0), replica: replica_id(1, 0), draining: false };
    View {
        number: 9,
        members: [first, draining].into(),
        forgets: vec![Forget { view: 8, events: Span { replica: replica_id(3, 0), first: 2, last: 5 } }],
    }
}

#[test]
fn messages_records_and_changes_survive_the_wire() {
    let stamp = HybridStamp { wall_ms: 17, count: 2 };
    let delta = Bytes::from_static(b"a delta");
    let version = upto(replica_id(1, 0), 5);
    let bodies = [
        Body::Digest { version: version.clone(), serving: true, ask: Ask::Always },
        Body::Digest { version: DotContext::new(), serving: false, ask: Ask::Back },
        Body::Deltas { stamp, deltas: vec![delta.clone(), Bytes::new()], answer: true },
        Body::Part { stamp, transfer: 77, index: 2, count: 3, delta: delta.clone() },
        Body::Next { transfer: 77, index: 1 },
        Body::View(a_view()),
        Body::Report {
            folder: Incarnation(1),
            replica: Some(replica_id(1, 2)),
            serving: true,
            version,
            spent: vec![replica_id(3, 0)],
        },
        Body::Report {
            folder: Incarnation(0),
            replica: None,
            serving: false,
            version: DotContext::new(),
            spent: Vec::new(),
        },
    ];
    for body in bodies {
        survives(&Message { group: GROUP, view: 300, body });
    }
    survives(&Record::Part { delta: delta.clone() });
    survives(&Record::Applied { index: 300, stamp, parts: 4, delta: delta.clone() });
    survives(&Record::View { index: 5, view: a_view() });
    survives(&Record::Serving { replica: replica_id(2, 1) });
    survives(&Record::Folder { folder: Incarnation(2) });
    let node = super::roster::NodeRecord { replica: replica_id(1, 4), folder: Incarnation(2), wanted: true };
    survives(&RosterRecord { view: a_view(), nodes: vec![(NodeId(1), node)] });
    for change in [Change::Join(delta), Change::Reset, Change::Forget(replica_id(2, 1))] {
        assert_eq!(Change::decode(encoded(&change)), Ok(change));
    }
}

#[test]
fn invalid_encodings_are_rejected() {
    let message = |body: &[u8]| {
        let mut bytes = vec![7, 1];
        bytes.extend_from_slice(body);
        Message::decode(Bytes::from(bytes)).map_err(|error| error.what)
    };
    assert_eq!(message(&[9]), Err("a gossip message's kind"));
    assert_eq!(message(&[0, 7, 0]), Err("a digest's reply flag"));
    assert_eq!(message(&[2, 1, 0, 5, 3, 3, 0]), Err("a part number in range"));
    assert_eq!(message(&[5, 0, 4, 0, 0]), Err("a report's flags"));
    assert_eq!(message(&[3, 1, 1, 0]), Err("the end of the input"));
    // A member with another node's replica ID.
    let theirs =
        Member { node: NodeId(1), folder: Incarnation(0), replica: replica_id(2, 0), draining: false };
    let mut view = View { number: 2, members: [theirs].into(), forgets: Vec::new() };
    let wrong = Err("sorted members whose replica IDs match their nodes");
    let read = |view: &View| {
        let body = Body::View(view.clone());
        Message::decode(encoded(&Message { group: GROUP, view: 2, body })).map_err(|error| error.what)
    };
    assert_eq!(read(&view), wrong);
    view.members = [Member { replica: replica_id(1, 0), ..theirs }].into();
    assert!(read(&view).is_ok());
}

#[test]
fn invalid_configurations_are_rejected() {
    type Change = fn(&mut Config);
    let cases: [(Change, ConfigError); 7] = [
        (|c| c.first_view = View::none(), ConfigError::Members),
        (|c| c.first_view = View::of_founders(&[NodeId(0), NodeId(1)]), ConfigError::Members),
        (|c| c.interval_ms = 0, ConfigError::Zero),
        (|c| c.budget_bytes = 0, ConfigError::Zero),
        (|c| c.fan_out = 0, ConfigError::NoFanOut),
        (|c| c.acks = 3, ConfigError::TooManyAcks),
        (|c| c.idle_interval_ms = 50, ConfigError::IdleBelowInterval),
    ];
    assert_eq!(config().validate(), Ok(()));
    for (change, error) in cases {
        let mut config = config();
        change(&mut config);
        assert_eq!(config.validate(), Err(error), "{error}");
        assert!(Gossip::<Set>::begin(config, None, 1).is_err(), "{error}");
    }
}

/// An applied record with the delta that adds an element.
fn added(set: &mut Set, index: u64, element: &'static str, replica: ReplicaId) -> Record {
    let delta = set.add(Bytes::from_static(element.as_bytes()), replica);
    assert!(!delta.is_empty(), "an add is an event");
    let stamp = HybridStamp { wall_ms: 1_000 + index, count: 0 };
    Record::Applied { index, stamp, parts: 0, delta: encoded(&delta) }
}

fn recovered(records: Vec<Record>) -> Result<Gossip<Set>, &'static str> {
    let mut recovery = Gossip::begin(config(), None, 7).expect("the configuration is valid");
    for (at, record) in (1..).zip(records) {
        recovery.replay(Lsn(at), record).map_err(|error| error.what)?;
    }
    let replica = recovery.finish();
    replica.assert_invariants();
    Ok(replica)
}

fn moved(index: u64, number: u64, row: Option<Member>) -> Record {
    Record::View { index, view: View { number, members: row.into_iter().collect(), forgets: Vec::new() } }
}

#[test]
fn recovery_replays_view_changes() {
    let mut set = Set::default();
    let founder =
        Member { node: NodeId(1), folder: Incarnation(0), replica: replica_id(1, 0), draining: false };
    let again = Member { replica: replica_id(1, 1), ..founder };
    let mut log =
        vec![added(&mut set, 1, "milk", replica_id(1, 0)), added(&mut set, 2, "bread", replica_id(1, 0))];
    let replica = recovered(log.clone()).expect("a founder's log");
    assert_eq!((replica.replica(), replica.serves(), replica.index()), (Some(replica_id(1, 0)), true, 2));
    assert_eq!(replica.state(), &set);
    // The replica keeps its ID in a view that lists it, and keeps its state when it is removed.
    log.push(moved(2, 2, Some(founder)));
    log.push(moved(2, 3, None));
    let replica = recovered(log.clone()).expect("the replica was removed");
    assert_eq!((replica.replica(), replica.serves(), replica.state().len()), (None, false, 2));
    // Under a new ID it starts empty, and serves only after a `Serving` record for that ID.
    log.push(moved(2, 4, Some(again)));
    let replica = recovered(log.clone()).expect("the replica was readmitted");
    assert_eq!((replica.replica(), replica.serves(), replica.index()), (Some(replica_id(1, 1)), false, 3));
    assert!(replica.state().is_empty() && replica.version().is_empty());
    log.push(Record::Serving { replica: replica_id(1, 0) });
    assert!(!recovered(log.clone()).expect("the record has an earlier ID").serves());
    log.push(Record::Serving { replica: replica_id(1, 1) });
    assert!(recovered(log).expect("the replica caught up").serves());
}

#[test]
fn a_replaced_data_directory_is_not_a_founder() {
    let log = vec![Record::Folder { folder: Incarnation(1) }];
    let replica = recovered(log).expect("a new data directory");
    assert_eq!((replica.replica(), replica.serves(), replica.view().number), (None, false, 0));
}

#[test]
fn transfer_parts_apply_only_with_their_last_record() {
    let mut set = Set::default();
    let Record::Applied { delta, .. } = added(&mut set, 1, "milk", replica_id(2, 0)) else { unreachable!() };
    let Record::Applied { delta: last, stamp, .. } = added(&mut set, 2, "salt", replica_id(2, 0)) else {
        unreachable!()
    };
    let part = Record::Part { delta };
    let replica = recovered(vec![part.clone()]).expect("a crash preceded the last part");
    assert_eq!((replica.index(), replica.state().len()), (0, 0));
    let whole = Record::Applied { index: 2, stamp, parts: 2, delta: last };
    // A crash interrupted a transfer, and was followed by another transfer or by an independent change.
    let replica =
        recovered(vec![part.clone(), part.clone(), whole.clone()]).expect("only the latest parts apply");
    assert_eq!((replica.index(), replica.state().len()), (2, 2));
    let mut other = Set::default();
    let alone = added(&mut other, 1, "bread", replica_id(3, 0));
    let replica = recovered(vec![part.clone(), alone]).expect("the interrupted transfer is dropped");
    assert_eq!((replica.index(), replica.state().len()), (1, 1));
    let replica = recovered(vec![part, whole.clone()]).expect("the transfer is complete");
    assert_eq!((replica.index(), replica.state().len()), (2, 2));
    assert_eq!(recovered(vec![whole]).err(), Some("a gap before a change"));
}

#[test]
fn corrupt_logs_are_rejected() {
    let mut set = Set::default();
    let first = added(&mut set, 1, "milk", replica_id(1, 0));
    let third = added(&mut set, 3, "salt", replica_id(1, 0));
    assert_eq!(recovered(vec![first.clone(), third]).err(), Some("a gap before a change"));
    assert_eq!(recovered(vec![first, moved(4, 2, None)]).err(), Some("a gap before a view"));
    let stamp = HybridStamp::ZERO;
    let strange = Record::Applied { index: 1, stamp, parts: 0, delta: Bytes::from_static(b"\xff\xff") };
    assert_eq!(recovered(vec![strange]).err(), Some("a delta that cannot be decoded"));
    assert!(Gossip::<Set>::begin(config(), Some(Bytes::from_static(b"?")), 1).is_err());
}

/// A session that saw a retired replica's events is still served after their dots are forgotten.
#[test]
fn forgotten_events_count_as_seen() {
    let (own, other) = (replica_id(1, 0), replica_id(3, 0));
    let member = Member { node: NodeId(1), folder: Incarnation(0), replica: own, draining: false };
    let mut set = Set::default();
    let mut log = vec![added(&mut set, 1, "milk", other)];
    let delta = encoded(&set.remove(&Bytes::from_static(b"milk"), own));
    log.push(Record::Applied { index: 2, stamp: HybridStamp::ZERO, parts: 0, delta });
    log.push(moved(2, 2, Some(member)));
    let events = Span { replica: other, first: 1, last: 1 };
    let mut view = View { number: 3, members: [member].into(), forgets: vec![Forget { view: 3, events }] };
    log.push(Record::View { index: 2, view: view.clone() });
    let replica = recovered(log.clone()).expect("a founder that forgets");
    assert_eq!(replica.version(), &upto(own, 1));
    let token = upto(other, 1).union(&upto(own, 1));
    assert!(replica.has_seen(&token));
    assert!(!replica.has_seen(&upto(other, 2)), "an event that was lost");
    assert!(!replica.has_seen(&upto(own, 2)), "a local event that has not happened");
    // Under a new ID, the replica lacks those events until it catches up.
    (view.number, view.members) = (4, [Member { replica: replica_id(1, 1), ..member }].into());
    log.push(Record::View { index: 3, view });
    assert!(!recovered(log).expect("the replica rejoins").has_seen(&token));
}

/// Forgetting drops dead dots and keeps live ones.
#[test]
fn forgetting_drops_only_dead_dots() {
    let (one, two) = (replica_id(1, 0), replica_id(2, 0));
    let mut set = Set::default();
    set.add(Bytes::from_static(b"milk"), one);
    set.add(Bytes::from_static(b"bread"), one);
    set.remove(&Bytes::from_static(b"milk"), two);
    set.forget(one);
    assert!(set.contains(&Bytes::from_static(b"bread")), "a live element is kept");
    assert!(set.version().contains(Dot::new(one, 2)) && !set.version().contains(Dot::new(one, 1)));
    set.remove(&Bytes::from_static(b"bread"), two);
    assert_eq!(set.living().len(), 0);
    set.forget(one);
    assert_eq!(set.version(), upto(two, 2));
}
