//! Pins the wire and disk bytes of every chain and leader-follower message and record.
//!
//! Released nodes read and write these bytes, so a line of `formats.txt` may be added but never changed.

use std::fmt::{Debug, Write};

use keypact_log::{Entry, EntryHeader, Kind, Position};
use keypact_protocol::bytes::Bytes;
use keypact_protocol::{Draft, GroupId, NodeId, SnapshotChunk, Wire};
use keypact_replication::{chain, leader_follower};

const PREV: Position = Position { index: 300, term: 2 };
const LAST: Position = Position { index: 302, term: 3 };
const LIFE: chain::Life = chain::Life { copy: 0x0102_0304_0506, start: 9 };

/// The two entries between [`PREV`] and [`LAST`].
fn entries() -> Vec<Entry> {
    let entry = |index, term, command: &[u8]| {
        let header = EntryHeader { term, index, stamp_ms: 1_000 + index, seed: 77, kind: Kind::Command };
        Entry::seal(Draft::copy_of(command), header)
    };
    vec![entry(301, 2, b"first"), entry(302, 3, b"second")]
}

fn chunk() -> SnapshotChunk {
    let (meta, bytes) = (Bytes::from_static(b"meta"), Bytes::from_static(b"state"));
    SnapshotChunk { meta, chunk: 130, bytes, last: true }
}

/// Appends `name` and the value's bytes in hex, after checking that they decode to the same value.
fn pin<T: Wire + PartialEq + Debug>(lines: &mut String, name: &str, value: &T) {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    writeln!(lines, "{name} {hex}").expect("a string can grow");
    assert_eq!(&T::decode(bytes.into()).expect("the bytes were just encoded"), value, "{name}");
}

fn pin_chain(lines: &mut String) {
    use chain::{Body, Member, MemberState, Message, Record, SnapshotOutcome};
    let members = (1..).zip(MemberState::ALL);
    let members = members.map(|(node, state)| Member { node: NodeId(node), life: LIFE, state }).collect();
    for (name, body) in [
        ("forward", Body::Forward { prev: PREV, entries: entries(), watermark: 299, commit: 298 }),
        ("heartbeat", Body::Forward { prev: PREV, entries: vec![], watermark: 299, commit: 298 }),
        ("ack", Body::Ack { received: 302, durable: 301, commit: 300, gap: true }),
        ("snapshot", Body::Snapshot(chunk())),
        ("next", Body::SnapshotReply { index: 300, outcome: SnapshotOutcome::Next { chunk: 131 } }),
        ("installed", Body::SnapshotReply { index: 300, outcome: SnapshotOutcome::Installed }),
        ("query", Body::Query { round: 5 }),
        ("answer", Body::Answer { round: 5, commit: 300 }),
        ("assign", Body::Assign { members }),
        ("renew", Body::Renew { life: LIFE, sent_ns: 1 << 40 }),
        ("grant", Body::Grant { life: LIFE, sent_ns: 1 << 40, lease_ns: 1 << 30 }),
        ("synced", Body::Synced { node: NodeId(4), life: LIFE }),
    ] {
        pin(lines, &format!("chain/message/{name}"), &Message { group: GroupId(7), epoch: 3, body });
    }
    pin(lines, "chain/record/entry", &Record::Entry(entries().remove(0)));
    pin(lines, "chain/record/life", &Record::Life(LIFE));
}

fn pin_leader_follower(lines: &mut String) {
    use leader_follower::{AppendOutcome, Body, HardState, Message, Record, SnapshotOutcome};
    let append_reply = |outcome| Body::AppendReply { outcome, sent_ns: 1 << 40 };
    let snapshot_reply = |outcome| Body::SnapshotReply { index: 300, outcome };
    for (name, body) in [
        ("append", Body::Append { prev: PREV, entries: entries(), commit: 298, echo_ns: 1 << 40 }),
        ("heartbeat", Body::Append { prev: PREV, entries: vec![], commit: 298, echo_ns: 0 }),
        ("match", append_reply(AppendOutcome::Match { index: 302 })),
        ("conflict", append_reply(AppendOutcome::Conflict { prev_index: 300, next: 200 })),
        ("diverged", append_reply(AppendOutcome::Diverged { agreed: 199 })),
        ("snapshot", Body::Snapshot { log_end: 302, chunk: chunk() }),
        ("next", snapshot_reply(SnapshotOutcome::Next { chunk: 131 })),
        ("installed", snapshot_reply(SnapshotOutcome::Installed)),
        ("ahead", snapshot_reply(SnapshotOutcome::Ahead { base: 301 })),
        ("seal", Body::Seal),
        ("sealed", Body::Sealed { last: LAST, visible: 301 }),
        ("assign", Body::Assign { leader: NodeId(2), after: PREV }),
        ("tail", Body::Tail { last: LAST, before: PREV, entries: entries() }),
        ("noted", Body::Noted { last: LAST, kept: 300 }),
        ("renew", Body::Renew { sent_ns: 1 << 40, last: 302 }),
        ("resigned", Body::Resigned),
        ("replaced", Body::Replaced { token: u64::MAX }),
        ("admit", Body::Admit { token: u64::MAX }),
        ("grant", Body::Grant { sent_ns: 1 << 40, lease_ns: 1 << 30, allowed: 4_000 }),
    ] {
        pin(lines, &format!("leader-follower/message/{name}"), &Message { epoch: 3, body });
    }
    pin(lines, "leader-follower/record/entry", &Record::Entry(entries().remove(0)));
    pin(lines, "leader-follower/record/hard-state", &Record::HardState(HardState { epoch: 3, led: true }));
    pin(lines, "leader-follower/record/reset", &Record::Reset { position: PREV });
}

#[test]
fn messages_and_records_keep_their_released_bytes() {
    let mut lines = String::new();
    pin_chain(&mut lines);
    pin_leader_follower(&mut lines);
    assert!(lines == include_str!("formats.txt"), "the encodings are now:\n{lines}");
}
