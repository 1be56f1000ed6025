//! Scenario `raft` (library only, without the node). Raft with a small state machine, under all faults and checked against all
//! its invariants.
//!
//! In two of five seeds, operators change the membership continually. In one of those two, nodes also lose their disks, one at a
//! time: the next loss waits until the previous node has caught up.

mod seat;

use keypact_coordination::raft::{Config, Membership};
use keypact_protocol::{Incarnation, NodeId, ReadLevel};
use keypact_simulator::{
    Agreement, Counters, FaultKind, FaultSet, Judged, Kv, KvClients, Limits, MILLISECOND_NS, Observer,
    ProtocolProcess, Random, RecordDisk, SECOND_NS, Scenario, Setup, Swarm, Violation, Workload, World,
};

use super::coverage::{concat, zeroed};
use super::judge::check_registers;
use super::pace::let_laggards_catch_up;
use super::setup::{KEPT_DISK_FAULTS, disable_message_faults, drift_bound_ppm, node_ids, process_configs};
use crate::watch::{RAFT_SOMETIMES, RaftWatch};

pub use seat::{Member, MemberConfig, MemberMessage, MemberRecord, MemberRecovering, MemberTimer};

/// The protocol alone.
#[derive(Clone, Debug)]
pub struct RaftScenario {
    /// Cluster sizes to choose from.
    pub nodes: Vec<usize>,
    /// Whether some seeds change the members and lose disks.
    pub changes_members: bool,
}

impl Default for RaftScenario {
    fn default() -> Self {
        RaftScenario { nodes: vec![1, 3, 3, 3, 5, 5], changes_members: true }
    }
}

/// What a seed is about. A mix of everything is seldom deep in one thing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Theme {
    Anything,
    DeposedLeaders,
    ChangingLeaders,
    ChangingMembers,
    LostDisks,
}

type Process = ProtocolProcess<Member, Kv>;

/// One seed's settings, equal on all members.
fn draw_config(
    id: NodeId,
    members: &[(NodeId, Incarnation)],
    drift_max_ppm: u32,
    random: &mut Random,
) -> Config {
    let mut config = Config::new(id, members.to_vec());
    config.heartbeat_ms = random.pick(&[20, 50]);
    config.election_timeout_ms = config.heartbeat_ms * random.pick(&[3, 6]);
    // Else only the few candidates come to ask for votes that a majority would elect, and what a voter looks at is hardly put to the test.
    config.pre_vote = random.chance(700_000);
    config.election_jitter_ms = if config.pre_vote {
        random.pick(&[10, config.election_timeout_ms])
    } else {
        config.election_timeout_ms
    };
    config.drift_bound_ppm = drift_bound_ppm(drift_max_ppm);
    config.lease = random.chance(750_000);
    config.resend_ms = random.pick(&[50, 300]);
    config.max_append_bytes = random.pick(&[100, 1_000, 256 * 1024]);
    config.max_inflight = random.pick(&[1, 4, 64]);
    config.max_inflight_bytes = random.pick(&[2_000, 8 << 20]);
    config.gather_us = random.pick(&[0, 1_000, 20_000]);
    config.spare_us = random.pick(&[0, 5_000, 100_000]);
    config.checkpoint_after_bytes = random.pick(&[500, 4_000, 100_000]);
    config.max_command_bytes = 200;
    config.disk_hang_ms = 300;
    config
}

/// A mix in which a leader is often deposed without knowing it, while clients wait for its answers: it stands still or is cut off for
/// longer than an election takes, and nothing else disturbs but clocks that are far apart, or members that come back having forgotten whom
/// they heard. So whoever trusts a lease too long, or helps another to lead too early, is found out.
fn deposed_leaders(swarm: &mut Swarm, workload: &mut Workload, random: &mut Random) {
    let stops = FaultSet::of(&[FaultKind::Pause]);
    let cuts = FaultSet::of(&[FaultKind::Partition, FaultKind::OneWay, FaultKind::Pause, FaultKind::Suspend]);
    let apart = FaultSet::of(&[FaultKind::Partition, FaultKind::Partial, FaultKind::Drift]);
    let restarts =
        FaultSet::of(&[FaultKind::Partition, FaultKind::Partial, FaultKind::Drift, FaultKind::Crash]);
    swarm.faults = random.pick(&[stops, cuts, apart, restarts]);
    calm_messages(swarm);
    swarm.fault_gap_ns = random.pick(&[300, 600]) * MILLISECOND_NS;
    swarm.fault_max_ns = random.pick(&[1, 2]) * SECOND_NS;
    swarm.active_max = 1;
    if swarm.faults.has(FaultKind::Drift) {
        swarm.drift_max_ppm = 150_000;
        swarm.active_max = 3;
    }
    swarm.safety_ns = 30 * SECOND_NS;
    workload.clients = random.between(8, 16) as u32;
    workload.operations = 3_000;
    workload.think_max_ns = random.pick(&[20, 60]) * MILLISECOND_NS;
    workload.timeout_ns = 1_500 * MILLISECOND_NS;
    workload.wander_ppm = random.pick(&[100_000, 300_000]);
    workload.reads_ppm = 500_000;
    workload.levels =
        random.pick(&[&[ReadLevel::Lease][..], &[ReadLevel::Lease, ReadLevel::Linearizable]]).to_vec();
}

/// A follower that is cut off from the leader alone asks for votes at once, and writes are so rare that its log is up to date. Only the
/// voters' refusal while they hear the leader then keeps it from winning within the lease.
fn disruptive_candidates(swarm: &mut Swarm, workload: &mut Workload, config: &mut Config) {
    swarm.faults = FaultSet::of(&[FaultKind::Partial, FaultKind::OneWay]);
    swarm.active_max = 2;
    // The election must end, and a read arrive, before the old leader's next heartbeat.
    swarm.delay_spread_ns = MILLISECOND_NS / 5;
    swarm.sync_ns = MILLISECOND_NS / 10;
    swarm.fault_gap_ns = 200 * MILLISECOND_NS;
    swarm.fault_max_ns = 2 * SECOND_NS;
    config.heartbeat_ms = 50;
    workload.levels = vec![ReadLevel::Lease];
    workload.reads_ppm = 999_000;
    workload.operations = 10_000;
    config.pre_vote = false;
}

/// A mix in which leaders come and go before they get anywhere: what earlier terms left behind is the rule.
fn changing_leaders(swarm: &mut Swarm, workload: &mut Workload, random: &mut Random) {
    let mut kinds =
        vec![FaultKind::Crash, FaultKind::Partition, FaultKind::OneWay, FaultKind::Partial, FaultKind::Pause];
    // A leader also goes because its disk hangs, and then can't stand again.
    let hangs = random.chance(500_000);
    if hangs {
        kinds.push(FaultKind::HungDisk);
    }
    swarm.faults = FaultSet::of(&kinds);
    calm_messages(swarm);
    swarm.crash_after_send_ppm = random.pick(&[1_000, 5_000, 20_000]);
    swarm.fault_gap_ns = random.pick(&[20, 60, 150]) * MILLISECOND_NS;
    swarm.fault_max_ns = random.pick(if hangs { &[500, 800] } else { &[100, 500] }) * MILLISECOND_NS;
    swarm.active_max = random.pick(&[1, 2]);
    swarm.safety_ns = 20 * SECOND_NS;
    workload.clients = random.between(3, 8) as u32;
    workload.operations = 2_000;
    workload.think_max_ns = 10 * MILLISECOND_NS;
    workload.timeout_ns = 100 * MILLISECOND_NS;
    workload.reads_ppm = 100_000;
}

/// A mix in which the members change all the time, several at once, while leaders come and go.
fn changing_members(swarm: &mut Swarm, workload: &mut Workload, random: &mut Random) {
    swarm.nodes = random.pick(&[4, 5, 5]);
    let kinds =
        [FaultKind::Crash, FaultKind::Partition, FaultKind::OneWay, FaultKind::Partial, FaultKind::Pause];
    swarm.faults = random.pick(&[FaultSet::of(&kinds), swarm.faults]);
    calm_messages(swarm);
    swarm.fault_gap_ns = random.pick(&[60, 150, 400]) * MILLISECOND_NS;
    swarm.fault_max_ns = random.pick(&[200, 800]) * MILLISECOND_NS;
    swarm.active_max = random.pick(&[1, 2]);
    swarm.safety_ns = 8 * SECOND_NS;
    workload.clients = random.between(2, 5) as u32;
    workload.operations = 600;
    workload.think_max_ns = random.pick(&[10, 40]) * MILLISECOND_NS;
}

/// A mix in which nodes lose their disks, never a second before the first has caught up: with at most four nodes the world allows one.
fn lost_disks(swarm: &mut Swarm, workload: &mut Workload, random: &mut Random) {
    swarm.nodes = random.pick(&[3, 3, 4]);
    let kinds = [FaultKind::DiskLost, FaultKind::Partition, FaultKind::OneWay];
    let also = [FaultKind::DiskLost, FaultKind::Crash, FaultKind::Partition, FaultKind::Pause];
    swarm.faults = random.pick(&[FaultSet::of(&kinds), FaultSet::of(&also)]);
    calm_messages(swarm);
    swarm.fault_gap_ns = random.pick(&[60, 150, 400]) * MILLISECOND_NS;
    swarm.fault_max_ns = random.pick(&[400, 1_000]) * MILLISECOND_NS;
    swarm.active_max = random.pick(&[1, 2]);
    swarm.safety_ns = 8 * SECOND_NS;
    workload.clients = random.between(2, 5) as u32;
    workload.operations = 600;
    workload.think_max_ns = random.pick(&[10, 40]) * MILLISECOND_NS;
}

fn calm_messages(swarm: &mut Swarm) {
    disable_message_faults(swarm);
    swarm.crash_after_send_ppm = 0;
}

impl Scenario for RaftScenario {
    type Process = Process;
    type Clients = KvClients;
    type Observer = (MemberWatch, Agreement);

    fn name(&self) -> &'static str {
        "raft"
    }

    fn setup(&self, random: &mut Random) -> Setup<Process, KvClients, Self::Observer> {
        let limits = Limits {
            nodes: self.nodes.clone(),
            faults: KEPT_DISK_FAULTS,
            safety_ns: (SECOND_NS, 12 * SECOND_NS),
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        let mut workload = Workload::draw(random);
        let themes = [
            Theme::Anything,
            Theme::DeposedLeaders,
            Theme::ChangingLeaders,
            Theme::ChangingMembers,
            Theme::LostDisks,
        ];
        let theme = random.pick(if self.changes_members { &themes[..] } else { &themes[..3] });
        match theme {
            Theme::Anything => {}
            Theme::DeposedLeaders => deposed_leaders(&mut swarm, &mut workload, random),
            Theme::ChangingLeaders => changing_leaders(&mut swarm, &mut workload, random),
            Theme::ChangingMembers => changing_members(&mut swarm, &mut workload, random),
            Theme::LostDisks => lost_disks(&mut swarm, &mut workload, random),
        }
        let operated = matches!(theme, Theme::ChangingMembers | Theme::LostDisks);
        let ids = node_ids(swarm.nodes);
        // The others found the group, these join.
        let spares = if operated { random.below(ids.len() as u64 - 2) as usize } else { 0 };
        let founders = ids.len() - spares;
        let members: Vec<_> = ids[..founders].iter().map(|id| (*id, Incarnation(1))).collect();
        let operator_ms = if operated { random.pick(&[20, 100, 400]) } else { 0 };
        let mut drawn = draw_config(ids[0], &members, swarm.drift_max_ppm, random);
        if theme == Theme::DeposedLeaders {
            if random.chance(400_000) {
                disruptive_candidates(&mut swarm, &mut workload, &mut drawn);
            }
            drawn.lease = true;
            drawn.election_timeout_ms = drawn.heartbeat_ms * random.pick(&[3, 8]);
            drawn.election_jitter_ms = if drawn.pre_vote { 10 } else { drawn.election_timeout_ms };
        }
        if theme == Theme::ChangingLeaders {
            // What an older term left behind then arrives some time before what the new one adds.
            drawn.max_append_bytes = random.pick(&[50, 300]);
            drawn.max_inflight = random.pick(&[1, 4]);
            // Faults are short here.
            drawn.disk_hang_ms = 60;
        }
        let_laggards_catch_up(&mut swarm, drawn.max_inflight, drawn.max_append_bytes);
        let config = |id: &NodeId| {
            let mut raft = Config { id: *id, ..drawn.clone() };
            if !members.iter().any(|(member, _)| member == id) {
                raft.members.clear();
            }
            MemberConfig { raft, nodes: ids.clone(), operator_ms }
        };
        let configs = process_configs(ids.iter().map(config));
        let disks = ids.iter().map(|_| RecordDisk::with_standing(Member::standing())).collect();
        let watch = RaftWatch::of(&ids, &Membership::founding(&members));
        let clients = KvClients::new(workload);
        Setup { swarm, configs, disks, clients, observer: (MemberWatch::new(watch), Agreement::default()) }
    }

    fn judge(&self, world: &World<Process, KvClients, Self::Observer>) -> Result<Judged, Violation> {
        check_registers(world.clients())
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}

/// The group's invariants, and what was reached.
#[derive(Debug)]
pub struct MemberWatch {
    raft: RaftWatch,
    reached: Counters,
}

/// What should be reached of changes of members over many seeds.
const CHANGES: [&str; 14] = [
    "change-begun",
    "change-refused",
    "lost-disk-readmitted",
    "configuration-joint",
    "configuration-settled",
    "change-inherited",
    "configuration-undone",
    "configuration-by-snapshot",
    "stepped-down-removed",
    "transfer-told",
    "transfer-given-up",
    "campaign-by-transfer",
    "stranger-refused",
    "life-lost",
];

/// All of them.
static SOMETIMES: [&str; RAFT_SOMETIMES.len() + CHANGES.len()] = concat(&RAFT_SOMETIMES, &CHANGES);

impl MemberWatch {
    fn new(raft: RaftWatch) -> MemberWatch {
        MemberWatch { raft, reached: zeroed(&CHANGES) }
    }
}

impl Observer<Process> for MemberWatch {
    fn started(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Member>,
    ) -> Result<(), Violation> {
        self.raft.started(node, process.protocol().raft())
    }

    #[inline]
    fn stepped(
        &mut self,
        _now_ns: u64,
        node: NodeId,
        process: &Process,
        _disk: &RecordDisk<Member>,
    ) -> Result<(), Violation> {
        self.raft.stepped(node, process.protocol().raft())
    }

    fn ended(&mut self, _node: NodeId, process: &Process) {
        let member = process.protocol();
        self.raft.ended(member.raft());
        let raft = member.raft().counters();
        let operator = member.counts();
        self.reached.add("change-begun", operator.begun);
        self.reached.add("change-refused", operator.refused);
        self.reached.add("lost-disk-readmitted", operator.readmitted);
        self.reached.add("configuration-joint", raft.joint_configurations);
        self.reached.add("configuration-settled", raft.settled_configurations);
        self.reached.add("change-inherited", raft.changes_inherited);
        self.reached.add("configuration-undone", raft.configurations_undone);
        self.reached.add("configuration-by-snapshot", raft.configurations_by_snapshot);
        self.reached.add("stepped-down-removed", raft.stepped_down_removed);
        self.reached.add("transfer-told", raft.transfers_told);
        self.reached.add("transfer-given-up", raft.transfers_given_up);
        self.reached.add("campaign-by-transfer", raft.campaigns_by_transfer);
        self.reached.add("stranger-refused", raft.refused_strangers);
        self.reached.add("life-lost", u64::from(member.raft().config().incarnation.0 > 1));
    }

    fn count(&self, counters: &mut Counters) {
        self.raft.count(counters);
        counters.merge(&self.reached);
    }
}
