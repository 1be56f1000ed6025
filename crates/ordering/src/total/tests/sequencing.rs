//! The sequencer's recovery checks and roles, and its robustness against arbitrary messages.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{Context, Draft, Input, NodeId, Protocol, Recover, Request, RequestId};
use keypact_simulator::CollectingSink;
use proptest::prelude::*;

use super::{any_body, order};
use crate::total::sequencer::{
    Body, CATALOG, Config, Entry, HardState, Message, Record, Role, Sequencer, Viewstamp,
};

type Seen = CollectingSink<Sequencer>;

fn config() -> Config {
    Config::new(NodeId(1), (1..=3).map(NodeId).collect())
}

fn step(member: &mut Sequencer, seen: &mut Seen, input: Input<Sequencer>) {
    let context = Context { now_ns: 1_000_000, wall_ms: 5 };
    member.handle(input, context, seen);
    member.flush(context, seen);
    member.assert_invariants();
}

fn receive(member: &mut Sequencer, seen: &mut Seen, from: NodeId, epoch: u64, body: Body) {
    step(member, seen, Input::Message { from, message: Message { epoch, body } });
}

fn at(epoch: u64, position: u64) -> Viewstamp {
    Viewstamp { epoch, position }
}

fn entry(epoch: u64, position: u64) -> Entry {
    Entry { at: at(epoch, position), stamp_ms: 0, command: Bytes::from_static(b"x") }
}

fn recovered(records: Vec<Record>) -> Result<(Sequencer, Seen), &'static str> {
    let mut recovery = Sequencer::begin(config(), None, 1).map_err(|error| error.what)?;
    let mut seen = Seen::default();
    for record in records {
        seen.lsn = seen.lsn.next();
        recovery.replay(seen.lsn, record).map_err(|error| error.what)?;
    }
    Ok((recovery.finish(), seen))
}

#[test]
fn corrupt_logs_are_rejected() {
    let hard = |epoch| Record::HardState(HardState { epoch, sequencer: Some(NodeId(2)) });
    let cases = [
        (vec![hard(3), hard(2)], "an epoch that decreases"),
        (vec![Record::Entry(entry(1, 1)), Record::Entry(entry(1, 3))], "a gap between log entries"),
        (
            vec![Record::Entry(entry(2, 1)), Record::Entry(entry(1, 2))],
            "an entry with a lower epoch than its predecessor",
        ),
    ];
    for (records, what) in cases {
        assert_eq!(recovered(records).err(), Some(what));
    }
    let replaced = vec![Record::Entry(entry(1, 1)), Record::Entry(entry(1, 2)), Record::Entry(entry(2, 1))];
    let (member, _) = recovered(replaced).expect("replaced entries are discarded");
    assert_eq!((member.last(), member.hard_state().epoch), (at(2, 1), 2));
}

/// One member of three is no majority, for collecting or for committing.
#[test]
fn a_sequencer_waits_for_a_majority() {
    let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
    receive(&mut member, &mut seen, CATALOG, 1, Body::Assign);
    let written = seen.lsn;
    step(&mut member, &mut seen, Input::Durable(written));
    assert_eq!(member.role(), Role::Collecting);
    receive(&mut member, &mut seen, NodeId(2), 1, Body::Holds { last: Viewstamp::ZERO });
    assert_eq!((member.role(), member.last()), (Role::Sequencing, at(1, 1)));
    let command = Draft::copy_of(b"x");
    step(&mut member, &mut seen, Input::Request(Request::Propose { id: RequestId(4), command }));
    let written = seen.lsn;
    step(&mut member, &mut seen, Input::Durable(written));
    assert_eq!((member.committed(), seen.delivered.len()), (0, 0), "one disk is no majority");
    receive(&mut member, &mut seen, NodeId(3), 1, Body::Accept { held: 2 });
    let delivered: Vec<u64> = seen.delivered.iter().map(|delivery| delivery.index).collect();
    assert_eq!((member.committed(), delivered), (2, vec![1, 2]));
    // A newer epoch ends the role.
    receive(&mut member, &mut seen, NodeId(3), 2, Body::Collect);
    assert_eq!(member.role(), Role::Member);
    let summary = |(to, message): &(NodeId, Message)| (*to, message.epoch, message.body.clone());
    assert_eq!(seen.sent.last().map(summary), Some((NodeId(3), 2, Body::Holds { last: at(1, 2) })));
}

/// A new fetch source may lack the previous one's entries, so it is asked from the commit position.
#[test]
fn what_was_compared_with_one_source_does_not_count_for_the_next() {
    let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
    receive(&mut member, &mut seen, CATALOG, 3, Body::Assign);
    let written = seen.lsn;
    step(&mut member, &mut seen, Input::Durable(written));
    receive(&mut member, &mut seen, NodeId(2), 3, Body::Holds { last: at(1, 2) });
    let fetched = |entry| Body::Fetched { prev: Viewstamp::ZERO, entries: vec![entry] };
    receive(&mut member, &mut seen, NodeId(2), 3, fetched(entry(1, 1)));
    assert_eq!((member.role(), member.last()), (Role::Collecting, at(1, 1)));
    receive(&mut member, &mut seen, NodeId(3), 3, Body::Holds { last: at(2, 1) });
    let asked = seen.sent.last().map(|(to, message)| (*to, message.body.clone()));
    assert_eq!(asked, Some((NodeId(3), Body::Fetch { after: 0 })));
    receive(&mut member, &mut seen, NodeId(3), 3, fetched(entry(2, 1)));
    assert_eq!((member.role(), member.last()), (Role::Sequencing, at(3, 2)));
}

#[test]
fn a_restarted_sequencer_does_not_resume_its_epoch() {
    let hard = HardState { epoch: 4, sequencer: Some(NodeId(1)) };
    let (mut member, mut seen) = recovered(vec![Record::HardState(hard)]).expect("an empty log is valid");
    receive(&mut member, &mut seen, CATALOG, 4, Body::Assign);
    assert_eq!((member.role(), member.counters().refused_to_resume), (Role::Member, 1));
    receive(&mut member, &mut seen, CATALOG, 5, Body::Assign);
    assert_eq!(member.role(), Role::Collecting);
}

#[test]
fn an_epoch_has_one_sequencer() {
    let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
    let order = |position| Body::Order { prev: at(0, 0), entries: vec![entry(3, position)], committed: 0 };
    receive(&mut member, &mut seen, NodeId(2), 3, order(1));
    assert_eq!(member.last(), at(3, 1));
    receive(&mut member, &mut seen, NodeId(3), 3, order(1));
    receive(&mut member, &mut seen, CATALOG, 3, Body::Assign);
    assert_eq!((member.counters().refused_contradictions, member.role()), (2, Role::Member));
    receive(&mut member, &mut seen, NodeId(3), 2, Body::Collect);
    assert_eq!((member.counters().refused_stale, member.hard_state().epoch), (1, 3));
}

/// Matching entries are kept. Rewriting them would let a crash lose acknowledged entries.
#[test]
fn a_delayed_order_truncates_nothing() {
    let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
    let order = |entries| Body::Order { prev: at(0, 0), entries, committed: 0 };
    receive(&mut member, &mut seen, NodeId(2), 1, order(vec![entry(1, 1), entry(1, 2), entry(1, 3)]));
    let written = seen.lsn;
    receive(&mut member, &mut seen, NodeId(2), 1, order(vec![entry(1, 1)]));
    assert_eq!((member.last(), seen.lsn), (at(1, 3), written));
    // A conflicting entry is truncated, with all later ones.
    receive(&mut member, &mut seen, NodeId(3), 2, order(vec![entry(1, 1), entry(2, 2)]));
    assert_eq!((member.last(), member.counters().truncated), (at(2, 2), 2));
}

/// Acknowledged entries are kept, whatever the same sequencer sends later.
#[test]
fn an_order_that_conflicts_with_acknowledged_entries_is_refused() {
    let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
    let order = |entries| Body::Order { prev: at(0, 0), entries, committed: 0 };
    receive(&mut member, &mut seen, NodeId(2), 2, order(vec![entry(1, 1), entry(1, 2)]));
    receive(&mut member, &mut seen, NodeId(2), 2, order(vec![entry(2, 1)]));
    assert_eq!((member.last(), member.counters().refused_contradictions), (at(1, 2), 1));
}

/// A sender, biased towards one member so that it sends many messages in one epoch.
fn from() -> impl Strategy<Value = u64> {
    prop_oneof![3 => Just(2_u64), 2 => 0..4_u64]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// No sequence of decodable messages makes a member panic.
    #[test]
    fn no_message_makes_a_member_panic(
        heard in prop::collection::vec((from(), 1..4_u64, prop_oneof![order(), any_body()], any::<bool>()), 0..60),
        assigned in any::<bool>(),
    ) {
        let (mut member, mut seen) = recovered(vec![]).expect("an empty log is valid");
        if assigned {
            receive(&mut member, &mut seen, CATALOG, 1, Body::Assign);
        }
        for (from, epoch, body, durable) in heard {
            receive(&mut member, &mut seen, NodeId(from), epoch, body);
            if durable {
                let lsn = seen.lsn;
                step(&mut member, &mut seen, Input::Durable(lsn));
            }
        }
    }
}
