//! Streamed repair and checkpoints of the real store, under message loss, duplication, reordering and crashes.

use bytes::Bytes;
use keypact_crdt::Lattice;
use keypact_data::Command;
use keypact_data::convergent::{Delta, Origin};
use keypact_protocol::{
    Context, Delivery, Gate, GroupId, Input, Lsn, NodeId, Outlet, Protocol, Recover, Reply, SnapshotChunk,
    SnapshotInput, SnapshotRead,
};
use keypact_replication::gossip::{Config, Gossip, Message, Record, Timer, View};

use super::state::GossipState;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Default)]
struct Io {
    log: Vec<Record>,
    durable: usize,
    needed_from: Lsn,
    requested: Option<Bytes>,
    checkpoint: Option<(Bytes, GossipState)>,
    sent: Vec<(NodeId, Message)>,
    /// Local writes with the log length that includes them.
    writes: Vec<(usize, Delta)>,
}

impl Outlet<Gossip<GossipState>> for Io {
    fn append(&mut self, record: Record) -> Lsn {
        self.log.push(record);
        Lsn(self.log.len() as u64)
    }
    fn send(&mut self, to: NodeId, message: Message) {
        self.sent.push((to, message));
    }
    fn checkpoint(&mut self, meta: Bytes) {
        self.requested = Some(meta);
    }
    fn drop_log_before(&mut self, lsn: Lsn) {
        self.needed_from = lsn;
    }
    fn reply(&mut self, _: Reply) {}
    fn deliver(&mut self, _: Delivery) {}
    fn set_timer(&mut self, _: Timer, _: u64) {}
    fn cancel_timer(&mut self, _: Timer) {}
    fn snapshot_out(&mut self, _: SnapshotRead) {}
    fn snapshot_in(&mut self, _: SnapshotChunk) {}
}

struct Member {
    protocol: Gossip<GossipState>,
    gate: Gate<Gossip<GossipState>>,
    io: Io,
}

impl Member {
    fn recover(id: NodeId, mut io: Io, seed: u64) -> Member {
        io.log.truncate(io.durable);
        io.writes.retain(|(length, _)| *length <= io.durable);
        let mut config = Config::new(id, GroupId(3), View::of_founders(&NODES));
        config.budget_bytes = 80;
        config.recent_bytes_max = 100;
        config.checkpoint_after_bytes = 600;
        let (meta, state) = io.checkpoint.clone().unzip();
        let mut recovery = Gossip::begin(config, meta, seed).unwrap();
        recovery.restore(state.unwrap_or_default());
        for (lsn, record) in (1..).map(Lsn).zip(&io.log).filter(|(lsn, _)| *lsn >= io.needed_from) {
            recovery.replay(lsn, record.clone()).unwrap();
        }
        Member { protocol: recovery.finish(), gate: Gate::new(Lsn(io.durable as u64)), io }
    }

    fn input(&mut self, input: Input<Gossip<GossipState>>, now: Context) {
        self.protocol.handle(input, now, &mut self.gate.sink(&mut self.io));
        self.protocol.flush(now, &mut self.gate.sink(&mut self.io));
        self.protocol.assert_invariants();
        if let Some(meta) = self.io.requested.take() {
            self.sync();
            self.io.checkpoint = Some((meta.clone(), self.protocol.state().clone()));
            self.input(Input::Snapshot(SnapshotInput::Checkpointed { meta }), now);
        }
    }

    fn sync(&mut self) {
        self.io.durable = self.io.log.len();
        self.gate.release(Lsn(self.io.durable as u64), &mut self.io);
    }

    fn write(&mut self, pick: usize, now: Context) {
        let name: &[u8] = if pick.is_multiple_of(4) { b"del" } else { b"incr" };
        let command = Command::from_parts(&[name, &[(pick % 13) as u8]]).unwrap();
        let executed =
            self.protocol.execute(None, now, &mut self.gate.sink(&mut self.io), |state, writer| {
                let (_, delta) = state.0.execute(&command, Origin::new(writer.replica, writer.stamp, 0, 0));
                (delta.clone(), delta)
            });
        self.io.writes.push((self.io.log.len(), executed.unwrap().0));
    }
}

/// The state made by exactly those surviving writes that `include` accepts.
fn expected(members: &[Member], include: impl Fn(&Delta) -> bool) -> u64 {
    let mut state = GossipState::default();
    members
        .iter()
        .flat_map(|member| &member.io.writes)
        .filter(|(_, delta)| include(delta))
        .for_each(|(_, delta)| state.0.apply(delta));
    state.0.state_hash()
}

#[test]
fn every_state_matches_its_version_and_all_converge() {
    let mut repairs = 0;
    for mut random in 0..20_u64 {
        let mut members = NODES.map(|id| Member::recover(id, Io::default(), id.0 << 40));
        for step in 0..6_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let at = (random >> 56) as usize % 3;
            let pick = (random >> 40) as usize;
            let faulty = step < 2_000;
            let member = &mut members[at];
            let now = Context { now_ns: step * 5_000_000, wall_ms: step * 5 };
            match (random >> 24) % 100 {
                0 if faulty => *member = Member::recover(NODES[at], std::mem::take(&mut member.io), random),
                1..8 if faulty => member.write(pick, now),
                8..14 => member.input(Input::Timer(Timer::Round), now),
                14..40 => member.sync(),
                action if !member.io.sent.is_empty() => {
                    let index = pick % member.io.sent.len();
                    let (to, message) = if faulty && action > 94 {
                        member.io.sent[index].clone()
                    } else {
                        member.io.sent.remove(index)
                    };
                    if !faulty || action > 46 {
                        members[to.0 as usize - 1].input(Input::Message { from: NODES[at], message }, now);
                    }
                }
                _ => {}
            }
            if faulty && step % 50 == 0 {
                let state = members[at].protocol.state();
                let claimed =
                    |delta: &Delta| state.version().contains_all(&keypact_crdt::Delta::events(delta));
                assert_eq!(state.0.state_hash(), expected(&members, claimed), "step {step}");
            }
        }
        for member in &members {
            assert_eq!(member.protocol.state().0.state_hash(), expected(&members, |_| true));
            repairs += member.protocol.counters().transfers_in_parts;
        }
    }
    assert!(repairs > 20, "only {repairs} repairs had several parts");
}

#[test]
fn the_last_promise_is_recovered_from_the_log_or_the_checkpoint() {
    let now = Context::default();
    let mut member = Member::recover(NODES[0], Io::default(), 1);
    for (promised_ms, is_compacted) in [(5, false), (9, true), (0, false), (7, true)] {
        member.write(1, now);
        member.protocol.promise(promised_ms, &mut member.gate.sink(&mut member.io));
        member.sync();
        if is_compacted {
            member.input(Input::Compact, now);
            member.sync();
            assert_eq!(member.io.needed_from, Lsn(member.io.log.len() as u64).next());
        }
        let version = member.protocol.version().clone();
        member = Member::recover(NODES[0], member.io, 1);
        assert_eq!(member.protocol.promised_ms(), promised_ms);
        assert_eq!(member.protocol.version(), &version);
    }
}
