//! Rebuilding a diverged follower from a snapshot. The snapshot must not discard what the follower
//! acknowledged in this epoch, or the leader would probe beyond the follower's log forever.

use alloc::vec::Vec;

use keypact_protocol::{Context, Delivery, Input, Reply, Sink, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::super::Timer;
use super::*;

/// Records a member's effects. Every record is durable at once.
#[derive(Default)]
struct Seen {
    lsn: u64,
    records: Vec<Record>,
    sent: Vec<(NodeId, Message)>,
    reads: Vec<SnapshotRead>,
    taken: Vec<SnapshotChunk>,
}

impl Sink<LeaderFollower> for Seen {
    fn append(&mut self, record: Record) -> Lsn {
        self.records.push(record);
        self.lsn += 1;
        Lsn(self.lsn)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.sent.push((to, message));
    }

    fn send_early(&mut self, to: NodeId, message: Message) {
        self.sent.push((to, message));
    }

    fn reply(&mut self, _reply: Reply) {}

    fn reply_early(&mut self, _reply: Reply) {}

    fn deliver(&mut self, _delivery: Delivery) {}

    fn deliver_early(&mut self, _delivery: Delivery) {}

    fn set_timer(&mut self, _timer: Timer, _at_ns: u64) {}

    fn cancel_timer(&mut self, _timer: Timer) {}

    fn checkpoint(&mut self, _meta: Bytes) {}

    fn drop_log_before(&mut self, _lsn: Lsn) {}

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.reads.push(read);
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.taken.push(chunk);
    }
}

const LEADER: NodeId = NodeId(3);

fn step(member: &mut LeaderFollower, seen: &mut Seen, input: Input<LeaderFollower>, now_ms: u64) {
    let context = Context { now_ns: now_ms * 1_000_000, wall_ms: 1_000 };
    member.handle(input, context, seen);
    member.handle(Input::Durable(Lsn(seen.lsn)), context, seen);
    member.assert_invariants();
}

fn received(from: NodeId, epoch: u64, body: Body) -> Input<LeaderFollower> {
    Input::Message { from, message: Message { epoch, body } }
}

fn chunk(index: u64, epoch: u64) -> SnapshotChunk {
    SnapshotChunk { meta: meta(index, epoch), chunk: 0, bytes: Bytes::from_static(b"state"), last: false }
}

fn append(prev: Position, entries: Vec<Entry>, commit: u64) -> Body {
    Body::Append { prev, entries, commit, echo_ns: 0 }
}

#[test]
fn a_diverged_follower_takes_no_snapshot_below_what_it_acknowledged() {
    let mut seen = Seen { lsn: 1, ..Seen::default() };
    let mut member = recovered(None, vec![hard(1, false)]);
    let old: Vec<Entry> = (1..=3).map(|index| entry(index, 1)).collect();
    step(&mut member, &mut seen, received(NodeId(1), 1, append(position(0, 0), old.clone(), 3)), 1);
    step(&mut member, &mut seen, received(LEADER, 2, append(position(0, 0), old[..2].to_vec(), 0)), 2);
    step(&mut member, &mut seen, received(LEADER, 2, append(position(2, 1), vec![entry(3, 2)], 0)), 3);
    let (_, last) = seen.sent.last().expect("each append is answered");
    assert_eq!(
        last.body,
        Body::AppendReply { outcome: AppendOutcome::Diverged { agreed: 2 }, sent_ns: 3_000_000 }
    );
    step(&mut member, &mut seen, received(LEADER, 2, Body::Snapshot { log_end: 3, chunk: chunk(1, 1) }), 4);
    assert_eq!(seen.taken, []);
    // A recent enough snapshot also waits until the catalog has recorded the loss.
    step(&mut member, &mut seen, received(LEADER, 2, Body::Snapshot { log_end: 3, chunk: chunk(3, 2) }), 5);
    assert_eq!(seen.taken, []);
    let (to, report) = seen.sent.last().expect("the follower reports to the catalog");
    let tail = Body::Tail { last: position(3, 1), before: position(2, 1), entries: vec![entry(3, 1)] };
    assert_eq!((*to, &report.body), (CATALOG, &tail));
    step(&mut member, &mut seen, received(CATALOG, 2, Body::Noted { last: position(3, 1), kept: 2 }), 6);
    step(&mut member, &mut seen, received(LEADER, 2, Body::Snapshot { log_end: 3, chunk: chunk(3, 2) }), 7);
    assert_eq!(seen.taken, [chunk(3, 2)]);
}

#[test]
fn a_leader_sends_a_diverged_follower_no_checkpoint_below_what_that_acknowledged() {
    let mut records = vec![hard(1, false)];
    records.extend(entries(1..=3, 1));
    let mut seen = Seen { lsn: 4, ..Seen::default() };
    let mut member = recovered(None, records);
    step(
        &mut member,
        &mut seen,
        received(CATALOG, 2, Body::Assign { leader: NodeId(2), after: position(3, 1) }),
        1,
    );
    let reply = |outcome| received(LEADER, 2, Body::AppendReply { outcome, sent_ns: 0 });
    step(&mut member, &mut seen, reply(AppendOutcome::Match { index: 1 }), 2);
    step(&mut member, &mut seen, reply(AppendOutcome::Diverged { agreed: 3 }), 3);
    assert_eq!(seen.reads, [SnapshotRead { to: LEADER, chunk: 0 }]);
    let snapshots = |seen: &Seen| {
        seen.sent.iter().filter(|(_, message)| matches!(message.body, Body::Snapshot { .. })).count()
    };
    let read = |chunk| Input::Snapshot(SnapshotInput::Read { to: LEADER, chunk });
    step(&mut member, &mut seen, read(chunk(2, 1)), 4);
    assert_eq!(snapshots(&seen), 0);
    // After the resend timeout the leader reads again, and may find a recent enough checkpoint.
    step(&mut member, &mut seen, Input::Timer(Timer::Heartbeat), 10_000);
    assert_eq!(seen.reads.len(), 2);
    step(&mut member, &mut seen, read(chunk(3, 1)), 10_001);
    assert_eq!(snapshots(&seen), 1);
}

/// The leader assumes that the follower is empty, and sends a checkpoint that is older than the follower's.
#[test]
fn a_follower_whose_checkpoint_is_newer_keeps_its_state() {
    let mut records = vec![hard(1, false)];
    records.extend(entries(18..=19, 1));
    let mut seen = Seen { lsn: 3, ..Seen::default() };
    let mut member = recovered(Some(meta(17, 1)), records);
    step(&mut member, &mut seen, received(LEADER, 2, Body::Snapshot { log_end: 20, chunk: chunk(15, 1) }), 1);
    assert_eq!(seen.taken, []);
    let (to, reply) = seen.sent.last().expect("the follower replies");
    let outcome = SnapshotOutcome::Ahead { base: 17 };
    assert_eq!((*to, &reply.body), (LEADER, &Body::SnapshotReply { index: 15, outcome }));
    // If the leader's whole log ends before the follower's checkpoint, the logs cannot be compared and the
    // leader's state wins.
    step(&mut member, &mut seen, received(CATALOG, 3, Body::Seal), 2);
    step(&mut member, &mut seen, received(CATALOG, 3, Body::Noted { last: position(19, 1), kept: 15 }), 2);
    step(&mut member, &mut seen, received(LEADER, 3, Body::Snapshot { log_end: 16, chunk: chunk(15, 1) }), 2);
    assert_eq!(seen.taken, [chunk(15, 1)]);
}

/// A snapshot that would roll back entries 6 and 7 ends at the member's own checkpoint, and fails to install.
/// The member is then forced to lead with its log, which must survive a restart.
#[test]
fn an_abandoned_snapshot_discards_no_entries() {
    let mut records = vec![hard(1, false)];
    records.extend(entries(6..=7, 1));
    let mut seen = Seen { lsn: 3, records: records.clone(), ..Seen::default() };
    let mut member = recovered(Some(meta(5, 1)), records);
    step(&mut member, &mut seen, received(NodeId(1), 1, append(position(7, 1), Vec::new(), 7)), 1);
    let assign = |leader, after| Body::Assign { leader, after };
    step(&mut member, &mut seen, received(CATALOG, 2, assign(LEADER, position(5, 1))), 2);
    step(&mut member, &mut seen, received(CATALOG, 2, Body::Noted { last: position(7, 1), kept: 5 }), 2);
    let last = SnapshotChunk { last: true, ..chunk(5, 1) };
    step(&mut member, &mut seen, received(LEADER, 2, Body::Snapshot { log_end: 6, chunk: last.clone() }), 3);
    assert_eq!(seen.taken, [last]);
    step(&mut member, &mut seen, Input::Snapshot(SnapshotInput::InstallFailed), 4);
    step(&mut member, &mut seen, received(CATALOG, 3, assign(NodeId(2), position(7, 1))), 5);
    assert_eq!(positions(&recovered(Some(meta(5, 1)), seen.records)), [(6, 1), (7, 1), (8, 3)]);
}

/// An `Unreachable` input for a follower that has never replied must not restart its probe from the beginning
/// of the log.
#[test]
fn an_unreachable_follower_keeps_its_probe() {
    let mut records = vec![hard(1, false)];
    records.extend(entries(6..=8, 1));
    let mut seen = Seen { lsn: 4, ..Seen::default() };
    let mut member = recovered(Some(meta(5, 1)), records);
    step(
        &mut member,
        &mut seen,
        received(CATALOG, 2, Body::Assign { leader: NodeId(2), after: position(8, 1) }),
        1,
    );
    step(&mut member, &mut seen, Input::Unreachable(LEADER), 2);
    member.flush(Context::default(), &mut seen);
    assert_eq!(seen.reads, []);
}
