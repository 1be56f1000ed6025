//! Scenarios `total` and `total-raft` (library only, without the node). Total order broadcast, by a sequencer that a minimal
//! catalog on one node appoints, and over Raft.
//!
//! Checked at each step: every incarnation of every member delivers the same message at each index; with a sequencer, there is
//! also one sequencer per epoch and one entry per position. Checked in the end: validity, no duplication, total order, FIFO order
//! and agreement, and that all members serve and are at the same index.

mod appointer;
mod recorder;

use std::marker::PhantomData;

use keypact_coordination::raft::{self, Raft};
use keypact_ordering::total::sequencer::{self, SequencerInvariants};
use keypact_ordering::total::{BySequencer, Config, ReplicatedLog, Total};
use keypact_protocol::{Incarnation, NodeId, Protocol};
use keypact_simulator::{
    Counters, FaultKind, FaultSet, Judged, Limits, MICROSECOND_NS, MILLISECOND_NS, Observer, ProtocolProcess,
    Random, RecordDisk, SECOND_NS, Scenario, Setup, Swarm, Violation, World,
};

use super::broadcast::{BroadcastClients, BroadcastWork, Inbox, Opened, Opens};
use super::coverage::zeroed;
use super::pace::let_laggards_catch_up;
use super::seat::{Seat, SeatConfig, seat_config};
use super::setup::{KEPT_DISK_FAULTS, empty_disks, node_ids, process_configs};
pub(crate) use appointer::{Appointer, AppointerConfig};
use recorder::Recorder;

/// As [`super::Enveloped`], delivered by all in one order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Ordered;

impl Opens for Ordered {
    const ONE_ORDER: bool = true;

    fn open(command: &bytes::Bytes) -> Result<Opened, keypact_protocol::DecodeError> {
        super::Enveloped::open(command)
    }
}

/// Which log is under the order.
pub(crate) trait Kind: Sized + std::fmt::Debug + 'static {
    /// The log.
    type Log: ReplicatedLog;
    /// A member, with whatever stands beside it on its node.
    type Node: Protocol<Config: Clone>;
    /// The scenario's name.
    const NAME: &'static str;
    /// What should be reached over many seeds.
    const SOMETIMES: &'static [&'static str];

    /// Each node's settings.
    fn configs(
        members: &[NodeId],
        swarm: &mut Swarm,
        random: &mut Random,
    ) -> Vec<<Self::Node as Protocol>::Config>;

    /// The member.
    fn total(node: &Self::Node) -> &Total<Self::Log>;

    /// Adds the coverage counters of the log.
    fn count_log(node: &Self::Node, reached: &mut Counters);

    /// What must hold over the members' logs.
    fn check(invariants: &mut SequencerInvariants, id: NodeId, node: &Self::Node) -> Result<(), Violation>;
}

/// Adds the coverage counters of the order, which are the same over every log.
fn count_order<L: ReplicatedLog>(total: &Total<L>, reached: &mut Counters) {
    let counts = total.counters();
    reached.add("session-opened", counts.sessions_opened);
    reached.add("session-refused", counts.sessions_refused);
    reached.add("in-the-log-twice", counts.duplicates);
    reached.add("submitted-elsewhere", counts.misdirected);
    reached.add("refused-at-once", counts.refused);
}

fn draw_order<C>(members: &[NodeId], log: C, random: &mut Random) -> Config<C> {
    let mut config = Config::new(members[0], members.to_vec(), log);
    config.window = random.pick(&[2, 20, 200]);
    config.resend_ms = random.pick(&[30, 100, 400]);
    config.max_batch_bytes = random.pick(&[60, 400, 10_000]);
    config.max_body_bytes = 100;
    config
}

/// Epochs that last hardly longer than it takes to open one. With many messages lost, what a sequencer wrote down often stays with it alone, and
/// meets what the others wrote meanwhile; with many late ones, members hear of epochs that are over.
fn short_epochs(
    swarm: &mut Swarm,
    log: &mut sequencer::Config,
    appointer: &mut AppointerConfig,
    random: &mut Random,
) {
    swarm.faults = FaultSet::NONE;
    swarm.loss_ppm = random.pick(&[100_000, 300_000]);
    swarm.duplicate_ppm = random.pick(&[0, 200_000]);
    swarm.reorder_ppm = 300_000;
    swarm.delay_tail_ns = random.pick(&[20, 100]) * MILLISECOND_NS;
    swarm.delay_spread_ns = 200 * MICROSECOND_NS;
    swarm.sync_ns = random.pick(&[5, 100, 1_000]) * MICROSECOND_NS;
    log.heartbeat_ms = 5;
    log.resend_ms = 20;
    // One entry a message: a follower has heard of the older ones before it has the epoch's own.
    log.max_batch_bytes = 1;
    log.max_inflight = 8;
    appointer.patience_ns = 60 * MILLISECOND_NS;
    appointer.restless = 100;
    appointer.restless_ns = random.pick(&[10, 30, 60]) * MILLISECOND_NS;
}

/// Senders that die soon and come back at once, while what they have submitted is still on its way.
fn short_incarnations(swarm: &mut Swarm) {
    swarm.faults = FaultSet::of(&[FaultKind::Crash]);
    swarm.fault_gap_ns = 200 * MILLISECOND_NS;
    swarm.crash_after_send_ppm = 300;
    swarm.start_max_ns = MILLISECOND_NS;
    swarm.loss_ppm = 0;
    swarm.duplicate_ppm = 500_000;
    swarm.reorder_ppm = 300_000;
    swarm.delay_tail_ns = 400 * MILLISECOND_NS;
    swarm.delay_spread_ns = 200 * MICROSECOND_NS;
}

/// By a sequencer.
#[derive(Debug)]
pub(crate) struct SequencerKind;

/// What should be reached: of the order, and of the log under it.
macro_rules! sometimes {
    ($($name:literal,)*) => {
        &["session-opened", "session-refused", "in-the-log-twice",
          "submitted-elsewhere", "refused-at-once", $($name,)*]
    };
}

impl Kind for SequencerKind {
    type Log = BySequencer;
    type Node = Seat<Appointer>;
    const NAME: &'static str = "total";
    const SOMETIMES: &'static [&'static str] = sometimes![
        "passed-over",
        "appointed",
        "epoch-opened",
        "stepped-down",
        "latest-log-fetched",
        "too-far-behind",
        "stale-epoch-refused",
        "not-resumed",
        "gap-told",
        "sent-again",
        "log-conflict",
        "entries-truncated",
        "checkpoint-asked",
        "snapshot-taken-over",
    ];

    fn configs(
        members: &[NodeId],
        swarm: &mut Swarm,
        random: &mut Random,
    ) -> Vec<SeatConfig<Config<sequencer::Config>, AppointerConfig>> {
        let mut log = sequencer::Config::new(members[0], members.to_vec());
        log.heartbeat_ms = random.pick(&[10, 30]);
        log.resend_ms = random.pick(&[20, 60, 200]);
        log.max_batch_bytes = random.pick(&[100, 1_000, 100_000]);
        log.max_inflight = random.pick(&[1, 8, 4_096]);
        log.checkpoint_after_bytes = random.pick(&[500, 4_000, 100_000]);
        log.log_limit_bytes = log.checkpoint_after_bytes * random.pick(&[4, 20]);
        log.max_command_bytes = 200;
        let mut appointer = AppointerConfig {
            members: members.to_vec(),
            patience_ns: random.pick(&[100, 200, 400]) * MILLISECOND_NS,
            restless: random.pick(&[0, 5, 40]),
            restless_ns: random.pick(&[50, 150, 400]) * MILLISECOND_NS,
            seed: random.bits(),
        };
        match random.below(4) {
            0 | 1 => short_epochs(swarm, &mut log, &mut appointer, random),
            2 => short_incarnations(swarm),
            _ => {}
        }
        let_laggards_catch_up(swarm, log.max_inflight.min(8) as usize, log.max_batch_bytes);
        let drawn = draw_order(members, log, random);
        let catalog_at = random.pick(members);
        let config = |id: &NodeId| {
            let mut member = Config { id: *id, ..drawn.clone() };
            member.log.id = *id;
            seat_config(*id, member, catalog_at, &appointer)
        };
        members.iter().map(config).collect()
    }

    fn total(node: &Seat<Appointer>) -> &Total<BySequencer> {
        node.member()
    }

    fn count_log(node: &Seat<Appointer>, reached: &mut Counters) {
        let log = node.member().log().counters();
        reached.add("passed-over", node.member().counters().passed_over);
        reached.add("appointed", node.catalog().map_or(0, |catalog| catalog.appointments));
        reached.add("epoch-opened", log.epochs_opened);
        reached.add("stepped-down", log.stepped_down);
        reached.add("latest-log-fetched", log.fetches);
        reached.add("too-far-behind", log.too_far_behind);
        reached.add("stale-epoch-refused", log.refused_stale);
        reached.add("not-resumed", log.refused_to_resume);
        reached.add("gap-told", log.gaps);
        reached.add("sent-again", log.resent);
        reached.add("log-conflict", log.conflicts);
        reached.add("entries-truncated", log.truncated);
        reached.add("checkpoint-asked", log.checkpoints);
        reached.add("snapshot-taken-over", log.snapshots_installed);
    }

    fn check(
        invariants: &mut SequencerInvariants,
        id: NodeId,
        node: &Seat<Appointer>,
    ) -> Result<(), Violation> {
        invariants
            .check(id, node.member().log())
            .map_err(|violation| Violation::new(violation.property, violation.detail))
    }
}

/// Raft, as a log to be ordered over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RaftLog;

impl ReplicatedLog for RaftLog {
    type Core = Raft;

    fn leader(core: &Raft) -> Option<NodeId> {
        core.leader()
    }
}

/// Over Raft.
#[derive(Debug)]
pub(crate) struct RaftKind;

impl Kind for RaftKind {
    type Log = RaftLog;
    type Node = Total<RaftLog>;
    const NAME: &'static str = "total-raft";
    const SOMETIMES: &'static [&'static str] =
        sometimes!["leader-elected", "checkpoint-asked", "snapshot-taken-over",];

    fn configs(members: &[NodeId], swarm: &mut Swarm, random: &mut Random) -> Vec<Config<raft::Config>> {
        let founders = members.iter().map(|id| (*id, Incarnation(1))).collect();
        let mut log = raft::Config::new(members[0], founders);
        log.heartbeat_ms = 20;
        log.election_timeout_ms = random.pick(&[100, 200]);
        log.election_jitter_ms = log.election_timeout_ms;
        log.max_append_bytes = random.pick(&[100, 1_000, 100_000]);
        log.max_inflight = random.pick(&[1, 8, 64]);
        log.resend_ms = random.pick(&[50, 200]);
        log.checkpoint_after_bytes = random.pick(&[500, 4_000, 100_000]);
        log.tail_limit_bytes = log.checkpoint_after_bytes * random.pick(&[4, 20]);
        log.max_command_bytes = 200;
        let_laggards_catch_up(swarm, log.max_inflight, log.max_append_bytes);
        let drawn = draw_order(members, log, random);
        let config = |id: &NodeId| {
            let mut config = Config { id: *id, ..drawn.clone() };
            config.log.id = *id;
            config
        };
        members.iter().map(config).collect()
    }

    fn total(node: &Total<RaftLog>) -> &Total<RaftLog> {
        node
    }

    fn count_log(node: &Total<RaftLog>, reached: &mut Counters) {
        let log = node.log().counters();
        reached.add("leader-elected", log.leaderships);
        reached.add("checkpoint-asked", log.checkpoints);
        reached.add("snapshot-taken-over", log.snapshots_installed);
    }

    fn check(_: &mut SequencerInvariants, _: NodeId, _: &Total<RaftLog>) -> Result<(), Violation> {
        // Scenario `raft` looks at the log itself.
        Ok(())
    }
}

/// One node.
type Process<K> = ProtocolProcess<<K as Kind>::Node, Inbox<Ordered>>;

/// The order over one kind of log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TotalScenario<K>(PhantomData<fn() -> K>);

impl<K> Default for TotalScenario<K> {
    fn default() -> Self {
        TotalScenario(PhantomData)
    }
}

impl<K: Kind> Scenario for TotalScenario<K> {
    type Process = Process<K>;
    type Clients = BroadcastClients;
    type Observer = TotalWatch<K>;

    fn name(&self) -> &'static str {
        K::NAME
    }

    fn setup(&self, random: &mut Random) -> Setup<Process<K>, BroadcastClients, TotalWatch<K>> {
        let limits = Limits {
            nodes: vec![1, 2, 3, 3, 3, 5],
            faults: KEPT_DISK_FAULTS,
            safety_ns: (SECOND_NS, 4 * SECOND_NS),
            liveness_ns: 20 * SECOND_NS,
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        let members = node_ids(swarm.nodes);
        let configs = K::configs(&members, &mut swarm, random);
        let mut work = BroadcastWork::draw(random);
        work.lively_timeout_ns = 3 * SECOND_NS;
        Setup {
            swarm,
            configs: process_configs(configs),
            disks: empty_disks(members.len()),
            clients: BroadcastClients::new(work),
            observer: TotalWatch::new(&members),
        }
    }

    fn judge(&self, world: &World<Process<K>, BroadcastClients, TotalWatch<K>>) -> Result<Judged, Violation> {
        world.observer().recorder.judge(world.clients())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        K::SOMETIMES
    }
}

/// The group's invariants, the history, and what was reached.
#[derive(Debug)]
pub(crate) struct TotalWatch<K> {
    recorder: Recorder,
    invariants: SequencerInvariants,
    reached: Counters,
    kind: PhantomData<K>,
}

impl<K: Kind> TotalWatch<K> {
    fn new(members: &[NodeId]) -> TotalWatch<K> {
        TotalWatch {
            recorder: Recorder::new(members),
            invariants: SequencerInvariants::default(),
            reached: zeroed(K::SOMETIMES),
            kind: PhantomData,
        }
    }

    fn observe(&mut self, id: NodeId, process: &Process<K>) -> Result<(), Violation> {
        K::check(&mut self.invariants, id, process.protocol())?;
        if K::total(process.protocol()).counters().usurped > 0 {
            let detail = format!(
                "a broadcast by {id} was dropped because the session of its current incarnation is closed"
            );
            return Err(Violation::new("newest-session-stays-open", detail));
        }
        self.recorder.deliver(id, process.delivered(), process.applied_index())
    }
}

impl<K: Kind> Observer<Process<K>> for TotalWatch<K> {
    fn started(
        &mut self,
        _now_ns: u64,
        id: NodeId,
        process: &Process<K>,
        _disk: &RecordDisk<K::Node>,
    ) -> Result<(), Violation> {
        self.observe(id, process)
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        id: NodeId,
        process: &Process<K>,
        _disk: &RecordDisk<K::Node>,
    ) -> Result<(), Violation> {
        self.observe(id, process)
    }

    fn ended(&mut self, _id: NodeId, process: &Process<K>) {
        let node = process.protocol();
        count_order(K::total(node), &mut self.reached);
        K::count_log(node, &mut self.reached);
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.reached);
        counters.add("delivered-again", self.recorder.redelivered);
        counters.add("passed-over-by-snapshot", self.recorder.passed_over);
    }
}
