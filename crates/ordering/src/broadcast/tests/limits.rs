//! Peers' messages cannot push a member beyond its limits: it refuses them, counts that, and continues.

use keypact_protocol::{Context, Draft, Input, Refusal, Reply, Request, RequestId};
use keypact_simulator::CollectingSink;

use super::super::{Jump, MEMBERS_MAX, STREAMS_MAX, Timer, TooManyStreams};
use super::*;
use crate::clock::COUNTER_MAX;

type Seen = CollectingSink<Fifo>;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);

fn stream_of(node: u64) -> ReplicaId {
    ReplicaId::of_life(NodeId(node), Incarnation(1)).expect("small numbers fit")
}

fn first_message(node: u64) -> Envelope {
    Envelope { dot: Dot::new(stream_of(node), 1), after: VectorClock::new(), body: Bytes::new() }
}

/// A clock with one message in each of `count` streams of departed nodes.
fn streams(first_node: u64, count: usize) -> VectorClock {
    (first_node..first_node + count as u64).map(|node| (stream_of(node), 1)).collect()
}

fn recovered(config: Config, records: Vec<Record>) -> (Fifo, Seen) {
    let mut recovery = Fifo::begin(config, None, 1).expect("nothing to read");
    let mut seen = Seen::default();
    for record in records {
        seen.lsn = seen.lsn.next();
        recovery.replay(seen.lsn, record).expect("the log is valid");
    }
    (recovery.finish(), seen)
}

/// A member of a group of two that skipped the first message of `count` streams.
fn member_with_streams(count: usize) -> (Fifo, Seen) {
    let jump = Jump { after_index: 0, to: streams(1_000, count) };
    recovered(Config::new(ME, vec![ME, OTHER]), vec![Record::Jumped(jump)])
}

fn step(member: &mut Fifo, seen: &mut Seen, input: Input<Fifo>) {
    let context = Context { now_ns: 1_000_000, wall_ms: 1_000 };
    member.handle(input, context, seen);
    member.flush(context, seen);
    member.assert_invariants();
}

fn from_peer(body: Body) -> Input<Fifo> {
    Input::Message { from: OTHER, message: body }
}

fn propose(member: &mut Fifo, seen: &mut Seen) -> Option<Reply> {
    let command = Draft::copy_of(b"x");
    step(member, seen, Input::Request(Request::Propose { id: RequestId(1), command }));
    seen.replies.pop()
}

#[test]
fn a_member_at_the_stream_limit_adds_no_stream() {
    let overloaded = Some(Reply::Refused { id: RequestId(1), why: Refusal::Overloaded });
    let (mut member, mut seen) = member_with_streams(STREAMS_MAX);
    assert_eq!(propose(&mut member, &mut seen), overloaded);
    let envelope = first_message(2);
    step(&mut member, &mut seen, from_peer(Body::Data { envelopes: vec![envelope.clone()] }));
    assert_eq!((member.counters().refused, member.counters().dropped_full), (1, 1));
    assert_eq!((member.index(), seen.delivered.len(), seen.lsn), (0, 0, Lsn(1)), "nothing was written");
    // With capacity for one more stream, the first to use it gets it.
    let (mut member, mut seen) = member_with_streams(STREAMS_MAX - 1);
    assert_eq!(propose(&mut member, &mut seen), None);
    assert_eq!(propose(&mut member, &mut seen), None, "its own stream is known now");
    step(&mut member, &mut seen, from_peer(Body::Data { envelopes: vec![envelope] }));
    assert_eq!((member.index(), member.delivered().len()), (2, STREAMS_MAX));
}

#[test]
fn clocks_beyond_the_stream_limit_are_refused() {
    // Each clock is within the limit, the union of two is not.
    let (mut member, mut seen) = member_with_streams(0);
    let holds = |first, count| Body::Status { view: 0, holds: streams(first, count) };
    step(&mut member, &mut seen, from_peer(holds(1_000, STREAMS_MAX)));
    step(&mut member, &mut seen, from_peer(holds(1_001, STREAMS_MAX)));
    step(&mut member, &mut seen, from_peer(Body::Welcome { holds: streams(5, 1) }));
    let data = |node| {
        let dot = Dot::new(stream_of(node), 1);
        Body::Data { envelopes: vec![Envelope { dot, after: VectorClock::new(), body: Bytes::new() }] }
    };
    step(&mut member, &mut seen, from_peer(data(5)));
    assert_eq!((member.counters().refused_streams, member.index()), (3, 0));
    assert_eq!(member.known_of(OTHER), Some(&streams(1_000, STREAMS_MAX)));
    step(&mut member, &mut seen, from_peer(data(1_000)));
    assert_eq!((member.counters().refused_streams, member.index()), (3, 1), "known streams continue");
}

#[test]
fn a_jump_respects_the_stream_limit() {
    let (mut member, mut seen) = member_with_streams(STREAMS_MAX - 1);
    let holds = streams(10, 2);
    let gone = Body::Gone { replica: stream_of(10), counter: 1, holds };
    step(&mut member, &mut seen, from_peer(gone.clone()));
    assert_eq!((member.counters().refused_streams, member.counters().jumps), (1, 0));
    assert_eq!((member.delivered(), seen.lsn), (&streams(1_000, STREAMS_MAX - 1), Lsn(1)), "nothing changed");
    // With one stream fewer, both new ones fit.
    let (mut member, mut seen) = member_with_streams(STREAMS_MAX - 2);
    step(&mut member, &mut seen, from_peer(gone));
    assert_eq!((member.counters().refused_streams, member.counters().jumps), (0, 1));
    assert_eq!(member.delivered().len(), STREAMS_MAX);
}

#[test]
fn unsolicited_gone_replies_are_bounded() {
    let (mut member, mut seen) = member_with_streams(0);
    for node in 10..10 + STREAMS_MAX as u64 + 2 {
        let gone = Body::Gone { replica: stream_of(node), counter: 1, holds: VectorClock::new() };
        step(&mut member, &mut seen, from_peer(gone));
    }
    assert_eq!(member.counters().refused_streams, 2);
    assert_eq!(member.note_gone(OTHER, Dot::new(stream_of(9), 1)), Err(TooManyStreams));
    assert_eq!(
        member.note_gone(OTHER, Dot::new(stream_of(10), 1)),
        Ok(None),
        "a recorded stream is still accepted"
    );
}

/// Repeated `Gone` replies from one peer count once.
#[test]
fn a_repeated_gone_reply_counts_once() {
    let (mut member, _) = recovered(Config::new(ME, vec![ME, OTHER, NodeId(3)]), vec![]);
    for _ in 0..2 * MEMBERS_MAX {
        assert_eq!(member.note_gone(OTHER, Dot::new(stream_of(9), 1)), Ok(None));
    }
}

/// A `Gone` applies to one message. For the next, all peers are asked again, and it is skipped if none has
/// it.
#[test]
fn a_second_gap_is_skipped_too() {
    let third = NodeId(3);
    let (mut member, mut seen) = recovered(Config::new(ME, vec![ME, OTHER, third]), vec![]);
    let gone = |counter| {
        let holds = [(stream_of(9), 2)].into_iter().collect();
        Body::Gone { replica: stream_of(9), counter, holds }
    };
    let data = Body::Data { envelopes: vec![first_message(9)] };
    for (from, message) in [(OTHER, gone(1)), (third, data), (OTHER, gone(2)), (third, gone(2))] {
        step(&mut member, &mut seen, Input::Message { from, message });
    }
    assert_eq!((member.counters().jumps, member.delivered().get(stream_of(9))), (1, 2));
}

#[test]
fn a_welcome_cannot_overflow_the_sequence_number() {
    let config = Config { joins: true, ..Config::new(ME, vec![ME, OTHER]) };
    let (mut member, mut seen) = recovered(config, vec![]);
    let welcome = |counter| Body::Welcome { holds: [(stream_of(1), counter)].into_iter().collect() };
    for counter in [COUNTER_MAX + 1, u64::MAX] {
        let refused = Body::decode(Bytes::from(encoded(&welcome(counter)))).expect_err("refused");
        assert_eq!(refused.what, "a vector clock's counters below 2^63");
    }
    step(&mut member, &mut seen, from_peer(welcome(COUNTER_MAX)));
    assert!(member.has_joined());
    let overloaded = Some(Reply::Refused { id: RequestId(1), why: Refusal::Overloaded });
    assert_eq!(propose(&mut member, &mut seen), overloaded, "its sequence numbers are exhausted");
    step(&mut member, &mut seen, from_peer(Body::Status { view: 0, holds: streams(3, 1) }));
}

#[test]
fn no_message_names_more_streams_than_the_limit() {
    let many = streams(10, STREAMS_MAX + 1);
    let envelope = |after| Envelope { dot: Dot::new(stream_of(1), 1), after, body: Bytes::new() };
    let messages = [
        Body::Status { view: 0, holds: many.clone() },
        Body::Welcome { holds: many.clone() },
        Body::Gone { replica: stream_of(1), counter: 1, holds: many.clone() },
        Body::Data { envelopes: vec![envelope(many.clone())] },
    ];
    for message in messages {
        let refused = Body::decode(Bytes::from(encoded(&message))).expect_err("refused");
        assert_eq!(refused.what, "a vector clock within the replica limit");
    }
    let most = Body::Welcome { holds: streams(10, STREAMS_MAX) };
    assert_eq!(Body::decode(Bytes::from(encoded(&most))), Ok(most));
    let mut far = vec![2];
    for number in [stream_of(1).0, 1, COUNTER_MAX + 1] {
        crate::clock::varint::put(number, &mut far);
    }
    assert_eq!(Body::decode(Bytes::from(far)).expect_err("refused").what, "a non-empty range of messages");
}

#[test]
fn a_log_beyond_the_limit_is_refused() {
    let replayed = |second| {
        let mut recovery = Fifo::begin(Config::new(ME, vec![ME]), None, 1).expect("nothing to read");
        let jump = Jump { after_index: 0, to: streams(1_000, STREAMS_MAX) };
        recovery.replay(Lsn(1), Record::Jumped(jump)).expect("within the limit");
        recovery.replay(Lsn(2), second).map(|()| recovery.finish().delivered().len())
    };
    let envelope = first_message(1);
    let delivered =
        replayed(Record::Delivered { index: 1, stamp_ms: 0, envelope }).expect_err("one too many");
    let jumped = |first| replayed(Record::Jumped(Jump { after_index: 0, to: streams(first, 5) }));
    assert_eq!(delivered.what, "too many streams");
    assert_eq!(jumped(998).expect_err("two too many").what, "too many streams");
    assert_eq!(jumped(1_001), Ok(STREAMS_MAX), "all of them known");
}

/// The checkpoint covers deliveries after the jump. Recovery must keep the jump's original index.
#[test]
fn a_jump_keeps_its_index_after_a_restart() {
    let to = streams(20, 2);
    let delivered: VectorClock = to.iter().chain([(stream_of(2), 3)]).collect();
    let view = View::new(0, vec![ME, OTHER]);
    let meta = Meta { index: 5, stamp_ms: 0, joined: true, delivered, view };
    let jump = Jump { after_index: 2, to };
    let begin = || {
        let checkpoint = Bytes::from(encoded(&meta));
        Fifo::begin(Config::new(ME, vec![ME, OTHER]), Some(checkpoint), 1).expect("the metadata is valid")
    };
    let mut recovery = begin();
    recovery.replay(Lsn(1), Record::Jumped(jump.clone())).expect("it was written");
    let member = recovery.finish();
    assert_eq!((member.last_jump(), member.index()), (Some(&jump), 5));
    let late = Record::Jumped(Jump { after_index: 6, ..jump });
    assert_eq!(begin().replay(Lsn(1), late).expect_err("refused").what, "a jump after a gap");
}

/// A checkpoint does not wait for the record of its view, so a crash can leave a log with only an older view.
#[test]
fn recovery_restores_no_older_view() {
    let view = View::new(2, vec![ME, OTHER]);
    let meta = Meta { index: 0, stamp_ms: 0, joined: true, delivered: VectorClock::new(), view };
    let checkpoint = Bytes::from(encoded(&meta));
    let mut recovery =
        Fifo::begin(Config::new(ME, vec![ME]), Some(checkpoint), 1).expect("the metadata is valid");
    recovery.replay(Lsn(1), Record::View(View::new(1, vec![ME]))).expect("it was written");
    assert_eq!(recovery.finish().view(), &meta.view);
}

/// A member that lost its disk no longer holds what it reported. Its old clock must not cause a jump.
#[test]
fn the_clock_of_a_lost_disk_causes_no_jump() {
    let third = NodeId(3);
    let (mut member, mut seen) = recovered(Config::new(ME, vec![ME, OTHER, third]), vec![]);
    let clock = |dots: &[(u64, u64)]| -> VectorClock {
        dots.iter().map(|(node, counter)| (stream_of(*node), *counter)).collect()
    };
    let gone = |holds| Body::Gone { replica: stream_of(3), counter: 1, holds };
    let told = [
        (third, Body::Status { view: 0, holds: clock(&[(2, 5), (3, 1)]) }),
        // It has now lost its disk, and no other member has its message.
        (third, gone(VectorClock::new())),
        (OTHER, gone(clock(&[(2, 5)]))),
    ];
    for (from, message) in told {
        step(&mut member, &mut seen, Input::Message { from, message });
    }
    step(&mut member, &mut seen, from_peer(Body::Data { envelopes: vec![first_message(2)] }));
    assert_eq!((member.counters().jumps, member.index()), (0, 1));
}

/// Each request goes to another peer, however many status rounds come in between.
#[test]
fn another_member_is_asked_next() {
    let third = NodeId(3);
    let config = Config { status_ms: 50, resend_ms: 200, ..Config::new(ME, vec![ME, OTHER, third]) };
    let (mut member, mut seen) = recovered(config, vec![]);
    for from in [OTHER, third] {
        let message = Body::Status { view: 0, holds: [(stream_of(2), 1)].into_iter().collect() };
        step(&mut member, &mut seen, Input::Message { from, message });
    }
    let mut asked = Vec::new();
    for round in 1..=20 {
        let context = Context { now_ns: round * 100_000_000, wall_ms: 1_000 };
        member.handle(Input::Timer(Timer::Status), context, &mut seen);
        member.flush(context, &mut seen);
        asked.extend(
            seen.sent.drain(..).filter(|(_, body)| matches!(body, Body::Want { .. })).map(|(to, _)| to),
        );
    }
    assert!(asked.len() > 5 && asked.windows(2).all(|pair| pair[0] != pair[1]), "{asked:?}");
}

/// Delivery timestamps never decrease, whatever the wall clock does.
#[test]
fn stamps_do_not_go_back_with_the_clock() {
    let (mut member, mut seen) = recovered(Config::new(ME, vec![ME]), vec![]);
    for wall_ms in [1_000, 900, 1_100] {
        let command = Draft::copy_of(b"x");
        let input = Input::Request(Request::Propose { id: RequestId(1), command });
        member.handle(input, Context { now_ns: 0, wall_ms }, &mut seen);
    }
    let stamps: Vec<u64> = seen.delivered.iter().map(|delivery| delivery.stamp_ms).collect();
    assert_eq!(stamps, [1_000, 1_000, 1_100]);
}

/// A large gap is requested in pieces. A member never requests its own messages, or ones that it has.
#[test]
fn a_request_is_bounded() {
    let (mut member, mut seen) = member_with_streams(0);
    let holds = [(stream_of(1), 9), (stream_of(2), 5_000)].into_iter().collect();
    step(&mut member, &mut seen, from_peer(Body::Status { view: 0, holds }));
    let wanted: Vec<Body> = seen.sent.drain(..).map(|(_, body)| body).collect();
    assert_eq!(wanted, [Body::Want { replica: stream_of(2), first: 1, last: 1_024 }]);
}

/// A `Gone` causes a jump only for the next missing message, not for a delivered or local one.
#[test]
fn a_late_gone_reply_causes_no_jump() {
    let (mut member, mut seen) = member_with_streams(0);
    step(&mut member, &mut seen, from_peer(Body::Data { envelopes: vec![first_message(2)] }));
    for stream in [ME, OTHER] {
        let holds = [(stream_of(1), 7), (stream_of(2), 7)].into_iter().collect();
        let gone = Body::Gone { replica: stream_of(stream.0), counter: 1, holds };
        step(&mut member, &mut seen, from_peer(gone));
    }
    assert_eq!((member.counters().jumps, member.delivered().len()), (0, 1));
}

#[test]
fn messages_from_the_local_node_id_are_ignored() {
    let (mut member, mut seen) = member_with_streams(0);
    let message = Body::Status { view: 0, holds: streams(2, 1) };
    step(&mut member, &mut seen, Input::Message { from: ME, message });
    assert_eq!((member.counters().refused_strangers, member.known_of(ME)), (1, None));
}

#[test]
fn invalid_views_requests_and_records_are_rejected() {
    let is_read = |bytes: &[u8]| Body::decode(Bytes::copy_from_slice(bytes)).is_ok();
    assert!(is_read(&[5, 1, 2, 1, 2]));
    for (members, what) in
        [(&[2, 2, 1][..], "not in order"), (&[2, 1, 1], "twice"), (&[1, 0], "the catalog"), (&[0], "nobody")]
    {
        assert!(!is_read(&[&[5, 1], members].concat()), "{what}");
    }
    assert!(is_read(&[2, 1, 1, 2]) && !is_read(&[2, 1, 0, 2]) && !is_read(&[2, 1, 3, 2]));
    let delivered = |index| Bytes::copy_from_slice(&[0, index, 0, 1, 1, 0, 0]);
    assert!(Record::decode(delivered(1)).is_ok() && Record::decode(delivered(0)).is_err());
}
