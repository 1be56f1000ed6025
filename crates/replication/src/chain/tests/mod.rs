//! Unit tests for what scripts and the simulator do not cover: state transitions, encodings, configuration
//! and recovery.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Entry, EntryHeader, Kind, Position};
use keypact_protocol::{Draft, GroupId, Lsn, NodeId, Protocol, Recover, SnapshotChunk, Wire};

use super::unapplied::Unapplied;
use super::{
    Body, CATALOG, Chain, Config, ConfigError, Life, Member, MemberState, Message, Record, SnapshotOutcome,
};

mod controller;
mod layout;

const GROUP: GroupId = GroupId(7);

fn config() -> Config {
    Config::new(NodeId(2), GROUP, vec![NodeId(1), NodeId(2), NodeId(3)])
}

fn entry(index: u64, epoch: u64) -> Entry {
    let header =
        EntryHeader { term: epoch, index, stamp_ms: 1_000 + index, seed: index, kind: Kind::Command };
    Entry::seal(Draft::copy_of(b"command"), header)
}

fn entries(range: core::ops::RangeInclusive<u64>, epoch: u64) -> Vec<Record> {
    range.map(|index| Record::Entry(entry(index, epoch))).collect()
}

fn position(index: u64, term: u64) -> Position {
    Position { index, term }
}

fn meta(index: u64, epoch: u64) -> Bytes {
    CheckpointMeta { position: position(index, epoch), stamp_ms: 1_000 + index }.encode()
}

fn life(copy: u64, start: u64) -> Life {
    Life { copy, start }
}

/// Recovers a member from a checkpoint and records with LSNs from 1.
fn recovered(checkpoint: Option<Bytes>, records: Vec<Record>) -> Chain {
    let mut recovery = Chain::begin(config(), checkpoint, 77).expect("the metadata is valid");
    for (at, record) in records.into_iter().enumerate() {
        recovery.replay(Lsn(at as u64 + 1), record).expect("the log is valid");
    }
    let member = recovery.finish();
    member.assert_invariants();
    member
}

fn positions(member: &Chain) -> Vec<(u64, u64)> {
    let base = member.tail().base().index;
    let slots = member.tail().slots_from(base + 1).into_iter().flatten();
    slots.map(|slot| (slot.entry.index(), slot.entry.term())).collect()
}

#[test]
fn messages_and_records_survive_the_wire() {
    let chunk = SnapshotChunk { meta: meta(5, 2), chunk: 3, bytes: Bytes::from_static(b"state"), last: true };
    let member = |node, state| Member { node: NodeId(node), life: life(node * 10, 2), state };
    let bodies = [
        Body::Forward {
            prev: position(4, 2),
            entries: vec![entry(5, 2), entry(6, 3)],
            watermark: 5,
            commit: 4,
        },
        Body::Ack { received: 6, durable: 5, commit: 4, gap: true },
        Body::Snapshot(chunk),
        Body::SnapshotReply { index: 5, outcome: SnapshotOutcome::Next { chunk: 4 } },
        Body::SnapshotReply { index: 5, outcome: SnapshotOutcome::Installed },
        Body::Query { round: 9 },
        Body::Answer { round: 9, commit: 4 },
        Body::Assign { members: vec![member(3, MemberState::Serving), member(1, MemberState::Offline)] },
        Body::Renew { life: life(u64::MAX, 3), sent_ns: 17 },
        Body::Grant { life: life(u64::MAX, 3), sent_ns: 17, lease_ns: 500 },
        Body::Synced { node: NodeId(3), life: life(30, 2) },
    ];
    for body in bodies {
        let message = Message { group: GROUP, epoch: 3, body };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(Message::decode(Bytes::from(bytes.clone())), Ok(message.clone()));
        for len in 0..bytes.len() {
            // A truncated message may decode with fewer entries, but must not equal the original or panic.
            assert_ne!(Message::decode(Bytes::copy_from_slice(&bytes[..len])), Ok(message.clone()));
        }
    }
    for record in [Record::Entry(entry(1, 1)), Record::Life(life(9, 4))] {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert_eq!(Record::decode(Bytes::from(bytes.clone())), Ok(record));
        for len in 0..bytes.len() {
            assert!(Record::decode(Bytes::copy_from_slice(&bytes[..len])).is_err());
        }
    }
}

#[test]
fn invalid_messages_are_rejected() {
    let decoded = |epoch, body| {
        let mut bytes = Vec::new();
        Message { group: GROUP, epoch, body }.encode(&mut bytes);
        Message::decode(Bytes::from(bytes)).map(|_| ()).map_err(|error| error.what)
    };
    let forward = |entries| Body::Forward { prev: position(4, 2), entries, watermark: 4, commit: 4 };
    assert_eq!(decoded(3, forward(vec![entry(5, 2), entry(6, 3)])), Ok(()));
    assert_eq!(decoded(3, forward(vec![entry(6, 3)])), Err("entries without gaps"));
    assert_eq!(
        decoded(3, forward(vec![entry(5, 1)])),
        Err("entries with ordered epochs, none in the future")
    );
    assert_eq!(
        decoded(3, forward(vec![entry(5, 4)])),
        Err("entries with ordered epochs, none in the future")
    );
    assert!(decoded(1 << 63, Body::Query { round: 1 }).is_err());
    let member = |node, state| Member { node: NodeId(node), life: life(1, 1), state };
    let order = "distinct members, sorted by state";
    let wrong = vec![member(1, MemberState::Offline), member(2, MemberState::Serving)];
    assert_eq!(decoded(1, Body::Assign { members: wrong }), Err(order));
    let twice = vec![member(1, MemberState::Serving), member(1, MemberState::Offline)];
    assert_eq!(decoded(1, Body::Assign { members: twice }), Err(order));
    let two = [(1, MemberState::Serving), (2, MemberState::Syncing), (3, MemberState::Syncing)];
    let two = two.map(|(node, state)| member(node, state)).to_vec();
    assert_eq!(
        decoded(1, Body::Assign { members: two }),
        Err("at most one syncing member, after a serving one")
    );
    let alone = vec![member(1, MemberState::Syncing), member(2, MemberState::Offline)];
    assert!(decoded(1, Body::Assign { members: alone }).is_err(), "syncing needs a serving member");
}

#[test]
fn invalid_configurations_are_rejected() {
    type Change = fn(&mut Config);
    let cases: [(Change, ConfigError); 8] = [
        (|c| c.members.clear(), ConfigError::Members),
        (|c| c.members.push(CATALOG), ConfigError::Members),
        (|c| c.members.push(NodeId(1)), ConfigError::DuplicateMember),
        (|c| c.id = NodeId(9), ConfigError::NotAMember),
        (|c| c.heartbeat_ms = 0, ConfigError::Zero),
        (|c| c.max_pending_reads = 0, ConfigError::Zero),
        (|c| c.drift_bound_ppm = 500_000, ConfigError::DriftBoundTooLarge),
        (|c| c.tail_limit_bytes = 1_000, ConfigError::TailTooSmall),
    ];
    assert_eq!(config().validate(), Ok(()));
    for (change, error) in cases {
        let mut config = config();
        change(&mut config);
        assert_eq!(config.validate(), Err(error));
    }
}

#[test]
fn a_restart_keeps_the_copy_and_increments_the_start() {
    assert_eq!(recovered(None, vec![]).life(), life(77, 1), "a new data directory gets an ID");
    let member = recovered(None, vec![Record::Life(life(5, 1)), Record::Life(life(5, 2))]);
    assert_eq!(member.life(), life(5, 3));
    assert_eq!(
        (member.epoch(), member.state()),
        (0, MemberState::Offline),
        "a member starts outside the chain"
    );
}

#[test]
fn recovery_discards_overwritten_and_superseded_entries() {
    let mut records = entries(1..=5, 1);
    records.extend(entries(3..=4, 2));
    assert_eq!(positions(&recovered(None, records.clone())), [(1, 1), (2, 1), (3, 2), (4, 2)]);
    // These entries have older epochs than the checkpoint's last entry, so they are discarded.
    assert_eq!(positions(&recovered(Some(meta(3, 4)), records.clone())), []);
    records.extend(entries(4..=5, 4));
    assert_eq!(positions(&recovered(Some(meta(3, 4)), records)), [(4, 4), (5, 4)]);
    // A snapshot far ahead of the log was installed.
    let mut records = entries(1..=2, 1);
    records.extend(entries(21..=22, 3));
    assert_eq!(positions(&recovered(Some(meta(20, 3)), records)), [(21, 3), (22, 3)]);
}

#[test]
fn corrupt_logs_are_rejected() {
    let refused = |records: Vec<Record>| {
        let mut recovery = Chain::begin(config(), None, 7).expect("there is no checkpoint");
        let results = records.into_iter().zip(1..).map(|(record, lsn)| recovery.replay(Lsn(lsn), record));
        results.filter_map(Result::err).map(|error| error.what).next()
    };
    let gap = vec![Record::Entry(entry(1, 1)), Record::Entry(entry(3, 1))];
    assert_eq!(refused(gap), Some("a gap between log entries"));
    let falls = vec![Record::Entry(entry(1, 2)), Record::Entry(entry(2, 1))];
    assert_eq!(refused(falls), Some("an entry with a lower epoch than its predecessor"));
    let copies = vec![Record::Life(life(1, 1)), Record::Life(life(2, 2))];
    assert_eq!(refused(copies), Some("a life record that is out of order or foreign"));
    assert!(Chain::begin(config(), Some(Bytes::from_static(b"?")), 7).is_err());
}

#[test]
fn keys_are_dirty_until_their_last_entry_is_applied() {
    /// Each byte of a command is a key; `*` writes all.
    fn keys(command: &[u8], mark: &mut dyn FnMut(u64)) {
        if command != b"*" {
            command.iter().for_each(|key| mark(u64::from(*key)));
        }
    }
    let mut unapplied = Unapplied::new(keys);
    unapplied.add(1, b"ab");
    unapplied.add(2, b"a");
    let dirty = |unapplied: &Unapplied| {
        [Some(b'a'), Some(b'b'), Some(b'c'), None].map(|key| unapplied.may_write(key.map(u64::from)))
    };
    assert_eq!(dirty(&unapplied), [true, true, false, true]);
    unapplied.applied(1, b"ab");
    assert_eq!(dirty(&unapplied), [true, false, false, true]);
    unapplied.add(3, b"*");
    unapplied.applied(2, b"a");
    assert_eq!(dirty(&unapplied), [true; 4], "a command without keys makes all keys dirty");
    unapplied.applied(3, b"*");
    assert_eq!(dirty(&unapplied), [false; 4]);
    assert!(unapplied.is_empty());
}
