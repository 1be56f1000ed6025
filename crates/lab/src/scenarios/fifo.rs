//! Scenario `fifo` (library only, without the node). A group with fixed membership in which every member broadcasts.
//!
//! Checked at each step: a message id names one message, no delivery is forgotten, redelivery after a crash repeats the same
//! messages, and no member skips any. Checked in the end: validity, no duplication, FIFO order and agreement, and that all
//! members serve and have equal states.

use keypact_checker::DeliveryOrder;
use keypact_ordering::broadcast::{BroadcastInvariants, Config};
use keypact_ordering::fifo::{Fifo, FifoOrder};
use keypact_protocol::NodeId;
use keypact_simulator::{
    Counters, Judged, Limits, Observer, ProtocolProcess, Random, RecordDisk, SECOND_NS, Scenario, Setup,
    Swarm, Violation, World,
};

use super::broadcast::{BroadcastClients, BroadcastWork, Enveloped, Inbox, Recorder};
use super::coverage::zeroed;
use super::setup::{RECORD_DISK_FAULTS, empty_disks, node_ids, process_configs};

/// One member.
type Process = ProtocolProcess<Fifo, Inbox<Enveloped>>;

/// The protocol alone.
#[derive(Clone, Copy, Debug, Default)]
pub struct FifoScenario;

/// What a member of any broadcast group is told, but for its number.
pub(crate) fn draw_config(members: &[NodeId], random: &mut Random) -> Config {
    let mut config = Config::new(members[0], members.to_vec());
    config.status_ms = random.pick(&[10, 40, 100]);
    config.resend_ms = random.pick(&[5, 30, 100]);
    config.window = random.pick(&[4, 30, 200]);
    config.held_back_max = random.pick(&[2, 20, 500]);
    config.max_batch_bytes = random.pick(&[60, 400, 10_000]);
    config.checkpoint_after_bytes = random.pick(&[200, 2_000, 50_000]);
    config
}

/// The limits of a broadcast group of one of these sizes.
pub(crate) fn limits(nodes: Vec<usize>) -> Limits {
    Limits {
        nodes,
        faults: RECORD_DISK_FAULTS,
        safety_ns: (SECOND_NS, 4 * SECOND_NS),
        liveness_ns: 20 * SECOND_NS,
        ..Limits::default()
    }
}

impl Scenario for FifoScenario {
    type Process = Process;
    type Clients = BroadcastClients;
    type Observer = FifoWatch;

    fn name(&self) -> &'static str {
        "fifo"
    }

    fn setup(&self, random: &mut Random) -> Setup<Process, BroadcastClients, FifoWatch> {
        let swarm = Swarm::draw(&limits(vec![1, 2, 3, 3, 5]), random);
        let members = node_ids(swarm.nodes);
        let drawn = draw_config(&members, random);
        let config = |id: &NodeId| Config { id: *id, ..drawn.clone() };
        Setup {
            swarm,
            configs: process_configs(members.iter().map(config)),
            disks: empty_disks(members.len()),
            clients: BroadcastClients::new(BroadcastWork::draw(random)),
            observer: FifoWatch::new(&members),
        }
    }

    fn judge(&self, world: &World<Process, BroadcastClients, FifoWatch>) -> Result<Judged, Violation> {
        let recorder = &world.observer().recorder;
        recorder.judge(&[DeliveryOrder::Fifo], world.clients())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}

/// What should be reached over many seeds.
const SOMETIMES: [&str; 8] = [
    "gap-held-back",
    "released",
    "duplicate-dropped",
    "dropped-full",
    "broadcast-refused",
    "asked-for-missing",
    "repaired",
    "checkpoint-asked",
];

/// The group's invariants, the history, and what was reached.
#[derive(Debug)]
pub struct FifoWatch {
    recorder: Recorder,
    invariants: BroadcastInvariants,
    reached: Counters,
}

impl FifoWatch {
    /// A group of these members, none of which has lived yet.
    #[must_use]
    pub fn new(members: &[NodeId]) -> FifoWatch {
        FifoWatch {
            recorder: Recorder::new(members),
            invariants: BroadcastInvariants::default(),
            reached: zeroed(&SOMETIMES),
        }
    }

    fn observe(&mut self, node: NodeId, process: &Process) -> Result<(), Violation> {
        let member = process.protocol();
        if member.counters().jumps > 0 {
            return Err(Violation::new("nobody-jumps", format!("{node} skipped undelivered messages")));
        }
        self.recorder.deliver::<Enveloped>(node, process.delivered())?;
        self.invariants
            .check::<FifoOrder>(node, member, process.delivered())
            .map_err(|violation| Violation::new(violation.property, violation.detail))
    }
}

impl Observer<Process> for FifoWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Fifo>,
    ) -> Result<(), Violation> {
        self.observe(node, process)
    }

    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Fifo>,
    ) -> Result<(), Violation> {
        self.observe(node, process)
    }

    fn ended(&mut self, _node: NodeId, process: &Process) {
        let counts = process.protocol().counters();
        self.reached.add("gap-held-back", counts.held_back_for_gap);
        self.reached.add("released", counts.released);
        self.reached.add("duplicate-dropped", counts.duplicates);
        self.reached.add("dropped-full", counts.dropped_full);
        self.reached.add("broadcast-refused", counts.refused);
        self.reached.add("asked-for-missing", counts.asked);
        self.reached.add("repaired", counts.repaired);
        self.reached.add("checkpoint-asked", counts.checkpoints);
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.reached);
        counters.add("delivered-again", self.recorder.redelivered());
    }
}
