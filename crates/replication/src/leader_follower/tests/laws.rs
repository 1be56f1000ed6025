//! Property tests: the table of epochs agrees with the log, and a follower's staleness is an upper bound
//! under any network behaviour.

use alloc::collections::BTreeMap;

use keypact_log::Tail;
use keypact_protocol::{Context, Input, ReadLevel, Reply, Request, RequestId};
use keypact_simulator::CollectingSink;
use proptest::prelude::*;

use super::super::Timer;
use super::super::epochs::{EPOCHS_MAX, Epochs};
use super::*;

type Out = CollectingSink<LeaderFollower>;

/// A leader and a follower with offset clocks, and the messages in flight between them.
struct Pair {
    members: [(LeaderFollower, Out); 2],
    offsets_ns: [u64; 2],
    now_ns: u64,
    in_flight: Vec<(usize, NodeId, Message)>,
    /// The leader's commit index at each true time.
    visible: BTreeMap<u64, u64>,
    requests: u64,
}

impl Pair {
    fn new(offsets_ns: [u64; 2]) -> Pair {
        let nodes = vec![NodeId(1), NodeId(2)];
        let member = |id| {
            let config = Config { leader: NodeId(1), ..Config::new(NodeId(id), nodes.clone(), 0) };
            let recovery = LeaderFollower::begin(config, None, id).expect("nothing to read");
            (recovery.finish(), Out::default())
        };
        let mut pair = Pair {
            members: [member(1), member(2)],
            offsets_ns,
            now_ns: 1_000_000,
            in_flight: Vec::new(),
            visible: BTreeMap::new(),
            requests: 0,
        };
        pair.step(0, Input::Start);
        pair.step(1, Input::Start);
        pair
    }

    fn local_ns(&self, at: usize) -> u64 {
        self.now_ns + self.offsets_ns[at]
    }

    fn step(&mut self, at: usize, input: Input<LeaderFollower>) {
        let context = Context { now_ns: self.local_ns(at), wall_ms: 1 };
        let (member, out) = &mut self.members[at];
        member.handle(input, context, out);
        member.flush(context, out);
        member.handle(Input::Durable(out.lsn), context, out);
        member.flush(context, out);
        member.assert_invariants();
        let from = NodeId(at as u64 + 1);
        for (to, message) in out.sent.drain(..) {
            match message.body {
                // Messages to the catalog are dropped; the test grants leases itself.
                Body::Renew { .. } | Body::Tail { .. } => {}
                _ if to == CATALOG => {}
                _ => self.in_flight.push((to.0 as usize - 1, from, message)),
            }
        }
        self.visible.insert(self.now_ns, self.members[0].0.commit_index());
    }

    fn grant(&mut self, lease_ns: u64) {
        let body = Body::Grant { sent_ns: self.local_ns(0), lease_ns, allowed: 1 << 40 };
        self.step(0, Input::Message { from: CATALOG, message: Message { epoch: 1, body } });
    }

    fn propose(&mut self) {
        self.requests += 1;
        let (id, command) = (RequestId(self.requests), Draft::copy_of(b"command"));
        self.step(0, Input::Request(Request::Propose { id, command }));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Wait(u32),
    Propose,
    Heartbeat,
    Grant(u32),
    /// The in-flight message at this index is delivered; `Lost` drops it instead.
    Arrives(usize),
    Lost(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (1..5_000_000_u32).prop_map(Step::Wait),
        2 => Just(Step::Propose),
        2 => Just(Step::Heartbeat),
        1 => (1..100_000_000_u32).prop_map(Step::Grant),
        6 => (0..100_usize).prop_map(Step::Arrives),
        1 => (0..100_usize).prop_map(Step::Lost),
    ]
}

proptest! {
    /// With arbitrary clock offsets, and delayed, lost and reordered messages, a follower has applied
    /// everything that was committed before its reported staleness.
    #[test]
    fn staleness_is_an_upper_bound(
        offsets in (0..1_u64 << 40, 0..1_u64 << 40),
        steps in proptest::collection::vec(step(), 1..150),
    ) {
        let mut pair = Pair::new([offsets.0, offsets.1]);
        pair.grant(50_000_000);
        for step in steps {
            match step {
                Step::Wait(ns) => pair.now_ns += u64::from(ns),
                Step::Propose => pair.propose(),
                Step::Heartbeat => pair.step(0, Input::Timer(Timer::Heartbeat)),
                Step::Grant(ns) => pair.grant(u64::from(ns)),
                Step::Arrives(at) if !pair.in_flight.is_empty() => {
                    let at = at % pair.in_flight.len();
                    let (to, from, message) = pair.in_flight.remove(at);
                    pair.step(to, Input::Message { from, message });
                }
                Step::Lost(at) if !pair.in_flight.is_empty() => {
                    let at = at % pair.in_flight.len();
                    pair.in_flight.remove(at);
                }
                Step::Arrives(_) | Step::Lost(_) => {}
            }
            let follower = &pair.members[1].0;
            if let Some(stale_ns) = follower.staleness_ns(pair.local_ns(1)) {
                let then_ns = pair.now_ns.saturating_sub(stale_ns);
                // Strictly earlier: a commit at the same instant may have come after the follower's message.
                let then = pair.visible.range(..then_ns).next_back().map_or(0, |(_, index)| *index);
                prop_assert!(
                    follower.delivered_index() >= then,
                    "{} applied, but {then} were committed {stale_ns} ns ago",
                    follower.delivered_index()
                );
            }
        }
    }

    /// A checkpoint's table gives the right epoch for every index that it covers.
    #[test]
    fn epochs_are_remembered(
        lengths in proptest::collection::vec((1..4_u64, 1..5_u64), 1..80),
        cuts in proptest::collection::vec(1..20_u64, 1..20),
    ) {
        let mut tail = Tail::new(Position::default(), 0, 1 << 20);
        let mut terms = vec![0];
        let mut term = 0;
        for (rise, length) in lengths {
            term += rise;
            for _ in 0..length {
                let index = terms.len() as u64;
                tail.append(entry(index, term), Lsn(index), None);
                terms.push(term);
            }
        }
        let mut table = Epochs::default();
        let mut base = 0;
        for cut in cuts {
            base = (base + cut).min(terms.len() as u64 - 1);
            let extended = table.extended(&tail, base);
            prop_assert_eq!(Epochs::decode(&extended.encode()), Some(extended.clone()));
            table = extended;
            tail.compact(base);
        }
        let mut different: Vec<u64> = terms[1..=base as usize].to_vec();
        different.dedup();
        let oldest = different[different.len().saturating_sub(EPOCHS_MAX)];
        for index in 1..=base {
            let term = terms[index as usize];
            prop_assert_eq!(table.at(index), (term >= oldest).then_some(term));
        }
    }
}

/// One batch brings a delivery and then a newer epoch. The token must have the epoch in which the write was
/// made; with the newer one, a session read would miss its own write.
#[test]
fn a_token_has_the_epoch_of_its_write() {
    let mut pair = Pair::new([0, 0]);
    pair.grant(1 << 30);
    pair.propose();
    let leader = &mut pair.members[0].0;
    assert_eq!(leader.delivered_index(), 2);
    pair.step(0, Input::Message { from: CATALOG, message: Message { epoch: 2, body: Body::Seal } });
    let (leader, out) = &mut pair.members[0];
    assert_eq!((leader.epoch(), leader.token(2)), (2, Some((1, 2))));
    // The write is found under its own epoch, and refused as not yet applied under the newer one.
    for (epoch, reply) in [(1, Reply::ReadFrom { id: RequestId(9), index: 2 }), (2, refused())] {
        let read = Request::Read { id: RequestId(9), level: ReadLevel::Session { epoch, index: 2 } };
        leader.handle(Input::Request(read), Context::default(), out);
        assert_eq!(out.replies.pop(), Some(reply));
    }
}

fn refused() -> Reply {
    Reply::Refused { id: RequestId(9), why: keypact_protocol::Refusal::NotYet }
}

#[test]
fn an_invalid_epoch_table_is_rejected() {
    let table = |starts: &[(u64, u64)]| {
        Epochs::decode(&postcard::to_vec(&starts.to_vec()).expect("a vector can grow")).is_some()
    };
    assert!(table(&[(1, 1), (4, 9)]) && Epochs::decode(b"").is_some());
    assert!(!table(&[(4, 1), (4, 9)]) && !table(&[(1, 9), (4, 9)]) && !table(&[(4, 1), (1, 9)]));
    let many: Vec<(u64, u64)> = (1..=EPOCHS_MAX as u64 + 1).map(|at| (at, at)).collect();
    assert!(!table(&many) && Epochs::decode(b"\x09").is_none());
}
