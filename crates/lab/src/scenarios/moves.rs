//! Scenarios `chain-moves` and `leader-follower-moves` (library only, without the node). Managed replicas and their controller,
//! the types that the node uses. During the faults, members are added and removed, `acks` changes, and leadership is transferred
//! manually.
//!
//! Histories must be linearizable and keep every acknowledged write. Seeds whose policy may lose writes only check that the group
//! recovers, converges, and applies no write twice and no refused one.
//! The last step adds every node, so convergence covers all of them.

use std::cell::Cell;
use std::marker::PhantomData;
use std::rc::Rc;

use bytes::{Buf, Bytes};
use keypact_protocol::{DecodeError, GroupId, NodeId, Protocol, Wire};
use keypact_replication::control::{Decisions, Frame, Lease, Phase, Placement};
use keypact_replication::leader_follower::{Durability, Succession, SuccessionConfig};
use keypact_replication::{chain, leader_follower};
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, Judged, Kv, KvClients, Limits, MILLISECOND_NS, MachineReply,
    MachineRequest, Observer, ProtocolProcess, Random, RecordDisk, SECOND_NS, Scenario, Setup, Swarm, Tally,
    Violation, Workload, World, key_of_command,
};

use super::judge::{check_registers, judge_lossy};
use super::pace::let_laggards_catch_up;
use super::seat::{Catalog, Seat, Way, Wishes, seat_config};
use super::setup::{KEPT_DISK_FAULTS, drift_bound_ppm, empty_disks, node_ids, process_configs};
use super::{Assigner, ChainCatalog};

const GROUP: GroupId = GroupId(7);
const STEPS: usize = 8;
const STEP_NS: u64 = 500 * MILLISECOND_NS;
const GENERATION: u64 = 1;

/// One configuration of the group.
#[derive(Clone, Debug)]
struct Step {
    members: Vec<NodeId>,
    acks: usize,
}

/// One seed's settings and sequence of configurations.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    steps: Vec<Step>,
    durability: Durability,
    lease_ms: u64,
    drift_bound_ppm: u64,
    checkpoint_after_bytes: usize,
    /// Whether the new members of a leader-follower group begin as learners, as they do from cluster version 6 on.
    adds_learners: bool,
}

impl Schedule {
    fn draw(nodes: &[NodeId], lossy: bool, swarm: &Swarm, random: &mut Random) -> Schedule {
        let step = |at: usize| {
            let mut members = nodes.to_vec();
            members.rotate_left(random.index(nodes.len()));
            if at + 1 < STEPS {
                members.truncate(2 + random.index(nodes.len() - 1));
            }
            let least = if lossy { 0 } else { 1 };
            let acks = least + random.index(members.len() - least);
            Step { members, acks }
        };
        let durabilities = [Durability::Synced, Durability::Deferred, Durability::Unlogged];
        Schedule {
            steps: (0..STEPS).map(step).collect(),
            durability: if lossy { random.pick(&durabilities) } else { Durability::Synced },
            lease_ms: random.pick(&[200, 400]),
            drift_bound_ppm: drift_bound_ppm(swarm.drift_max_ppm),
            checkpoint_after_bytes: random.pick(&[2_000, 100_000]),
            adds_learners: random.chance(750_000),
        }
    }

    fn lease(&self) -> Lease {
        Lease::new(self.lease_ms * MILLISECOND_NS, self.drift_bound_ppm)
    }

    fn placements(&self, step: usize) -> Vec<Placement> {
        let old = &self.steps[step.saturating_sub(1)].members;
        let new = &self.steps[step].members;
        let staying =
            new.iter().map(|node| (*node, if old.contains(node) { Phase::Active } else { Phase::Joining }));
        let leaving = old.iter().filter(|node| !new.contains(node)).map(|node| (*node, Phase::Leaving));
        staying.chain(leaving).map(|(node, phase)| Placement::new(node, GENERATION, phase)).collect()
    }
}

/// What the scenario needs from a protocol's controller.
pub(super) trait Steered: Sized {
    type Message;
    type Member: Protocol<Config: Clone, Message = Frame<Self::Message>>;
    const NAME: &'static str;
    const HAS_LOSSY_POLICIES: bool;

    fn member_config(id: NodeId, schedule: &Schedule) -> <Self::Member as Protocol>::Config;
    fn member_id(config: &<Self::Member as Protocol>::Config) -> NodeId;
    fn way(message: &Self::Message) -> Way;
    fn open(schedule: &Schedule, saved: Option<Bytes>, now_ns: u64) -> Self;
    fn save(&self, out: &mut Vec<u8>);
    fn aim(&mut self, schedule: &Schedule, step: usize, now_ns: u64);
    fn settled(&self) -> bool;
    fn move_leader(&mut self, now_ns: u64) -> Option<Decisions<Self::Message>>;
    fn on_tick(&mut self, now_ns: u64) -> Decisions<Self::Message>;
    fn on_report(
        &mut self,
        from: NodeId,
        frame: &Frame<Self::Message>,
        now_ns: u64,
    ) -> Decisions<Self::Message>;
}

impl Steered for chain::Controller {
    type Message = chain::Message;
    type Member = chain::Managed;
    const NAME: &'static str = "chain-moves";
    const HAS_LOSSY_POLICIES: bool = false;

    fn member_config(id: NodeId, schedule: &Schedule) -> chain::ManagedConfig {
        let config = chain::Config {
            keys_of: key_of_command,
            renew_ms: schedule.lease_ms / 4,
            drift_bound_ppm: schedule.drift_bound_ppm,
            checkpoint_after_bytes: schedule.checkpoint_after_bytes,
            ..chain::Config::new(id, GROUP, vec![id])
        };
        chain::ManagedConfig::new(config, GENERATION)
    }

    fn member_id(config: &chain::ManagedConfig) -> NodeId {
        config.id()
    }

    fn way(message: &Self::Message) -> Way {
        ChainCatalog::way(message)
    }

    fn open(schedule: &Schedule, saved: Option<Bytes>, now_ns: u64) -> Self {
        let layout = saved.map_or_else(|| Ok(chain::Layout::new(&schedule.steps[0].members)), Wire::decode);
        Self::new(
            GROUP,
            layout.expect("the controller's saved state is well-formed"),
            schedule.lease(),
            now_ns,
        )
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.layout().encode(out);
    }

    fn aim(&mut self, schedule: &Schedule, step: usize, _now_ns: u64) {
        self.set_target(schedule.placements(step));
    }

    fn settled(&self) -> bool {
        self.is_settled()
    }

    fn move_leader(&mut self, now_ns: u64) -> Option<Decisions<Self::Message>> {
        self.failover(None, now_ns).ok()
    }

    fn on_tick(&mut self, now_ns: u64) -> Decisions<Self::Message> {
        self.tick(now_ns)
    }

    fn on_report(
        &mut self,
        from: NodeId,
        frame: &Frame<Self::Message>,
        now_ns: u64,
    ) -> Decisions<Self::Message> {
        self.report(from, frame, now_ns)
    }
}

impl Steered for leader_follower::Controller {
    type Message = leader_follower::Message;
    type Member = leader_follower::Managed;
    const NAME: &'static str = "leader-follower-moves";
    const HAS_LOSSY_POLICIES: bool = true;

    fn member_config(id: NodeId, schedule: &Schedule) -> leader_follower::ManagedConfig {
        let config = leader_follower::Config {
            renew_ms: schedule.lease_ms / 4,
            drift_bound_ppm: schedule.drift_bound_ppm,
            checkpoint_after_bytes: schedule.checkpoint_after_bytes,
            ..leader_follower::Config::new(id, vec![id], 0)
        };
        leader_follower::ManagedConfig::new(config, GENERATION, schedule.durability)
    }

    fn member_id(config: &leader_follower::ManagedConfig) -> NodeId {
        config.id()
    }

    fn way(message: &Self::Message) -> Way {
        Assigner::way(message)
    }

    fn open(schedule: &Schedule, saved: Option<Bytes>, now_ns: u64) -> Self {
        let Step { members, acks } = schedule.steps[0].clone();
        let group =
            saved.map_or_else(|| Ok(Succession::new(SuccessionConfig::new(members, acks))), Wire::decode);
        let group = group.expect("the controller's saved state is well-formed");
        let mut controller = Self::new(group, schedule.lease(), now_ns);
        if schedule.adds_learners {
            controller.add_members_as_learners();
        }
        controller
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.succession().encode(out);
    }

    fn aim(&mut self, schedule: &Schedule, step: usize, now_ns: u64) {
        let decisions = self.set_target(
            schedule.placements(step),
            schedule.steps[step].acks,
            schedule.durability,
            now_ns,
        );
        assert!(decisions.orders.is_empty(), "no replica is replaced in this scenario");
    }

    fn settled(&self) -> bool {
        self.is_settled()
    }

    fn move_leader(&mut self, now_ns: u64) -> Option<Decisions<Self::Message>> {
        self.failover(None, false, now_ns).ok()
    }

    fn on_tick(&mut self, now_ns: u64) -> Decisions<Self::Message> {
        self.tick(now_ns)
    }

    fn on_report(
        &mut self,
        from: NodeId,
        frame: &Frame<Self::Message>,
        now_ns: u64,
    ) -> Decisions<Self::Message> {
        self.report(from, frame, now_ns)
    }
}

/// The current step and the controller's state.
#[derive(Clone, Debug)]
pub(super) struct Saved {
    step: u8,
    state: Bytes,
}

impl Wire for Saved {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.step);
        out.extend_from_slice(&self.state);
    }

    fn decode(mut bytes: Bytes) -> Result<Saved, DecodeError> {
        let step = bytes.try_get_u8().map_err(|_| DecodeError::new("a schedule's step number"))?;
        Ok(Saved { step, state: bytes })
    }
}

/// Takes the group through the schedule, each step once the one before has settled.
pub(super) struct Operator<C> {
    schedule: Schedule,
    controller: C,
    saved: Option<Bytes>,
    step: usize,
    next_step_ns: u64,
    failovers: u64,
}

impl<C: Steered> Operator<C> {
    fn wishes(&self, decisions: Decisions<C::Message>) -> Wishes<Self> {
        let record = decisions.save.then(|| {
            let mut state = Vec::new();
            self.controller.save(&mut state);
            Saved { step: self.step as u8, state: state.into() }
        });
        Wishes { record, messages: decisions.orders }
    }
}

impl<C: Steered> Catalog for Operator<C> {
    type Member = C::Member;
    type Config = Schedule;
    type Kept = Saved;

    const NODE: NodeId = chain::CATALOG;

    fn new(schedule: Schedule) -> Self {
        let controller = C::open(&schedule, None, 0);
        Operator { schedule, controller, saved: None, step: 0, next_step_ns: 0, failovers: 0 }
    }

    fn tick_ns(schedule: &Schedule) -> u64 {
        schedule.lease_ms * MILLISECOND_NS / 8
    }

    fn member_id(config: &<C::Member as Protocol>::Config) -> NodeId {
        C::member_id(config)
    }

    fn way(frame: &Frame<C::Message>) -> Way {
        match frame.message() {
            Some(message) => C::way(message),
            None if frame.is_controller_signal() => Way::FromCatalog,
            None => Way::ToCatalog,
        }
    }

    fn replay(&mut self, Saved { step, state }: Saved) {
        self.step = usize::from(step);
        self.saved = Some(state);
    }

    fn start(&mut self, now_ns: u64) {
        let saved = self.saved.take();
        self.controller = C::open(&self.schedule, saved, now_ns);
        self.controller.aim(&self.schedule, self.step, now_ns);
    }

    fn tick(&mut self, now_ns: u64) -> Wishes<Self> {
        if self.step + 1 == STEPS || now_ns < self.next_step_ns || !self.controller.settled() {
            let decisions = self.controller.on_tick(now_ns);
            return self.wishes(decisions);
        }
        self.step += 1;
        self.next_step_ns = now_ns + STEP_NS;
        self.controller.aim(&self.schedule, self.step, now_ns);
        let mut decisions = Decisions::default();
        if self.step.is_multiple_of(3)
            && let Some(failover) = self.controller.move_leader(now_ns)
        {
            self.failovers += 1;
            decisions = failover;
        }
        decisions.save = true;
        self.wishes(decisions)
    }

    fn hear(&mut self, from: NodeId, frame: &Frame<C::Message>, now_ns: u64) -> Wishes<Self> {
        let decisions = self.controller.on_report(from, frame, now_ns);
        self.wishes(decisions)
    }
}

type Process<C> = ProtocolProcess<Seat<Operator<C>>, Kv>;

/// Key-value clients, judged by what the seed's policy promises.
pub(super) struct MovesClients {
    inner: KvClients,
    /// Set by the observer once the last step has settled.
    finished: Rc<Cell<bool>>,
    lossy: bool,
}

type Out<C> = ClientEffects<Process<C>>;

impl<C: Steered> Clients<Process<C>> for MovesClients {
    fn len(&self) -> u32 {
        Clients::<Process<C>>::len(&self.inner)
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut Out<C>) {
        self.inner.start(nodes, random, out);
    }

    fn wake(&mut self, now_ns: u64, client: ClientId, token: u64, random: &mut Random, out: &mut Out<C>) {
        self.inner.wake(now_ns, client, token, random, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        client: ClientId,
        from: NodeId,
        reply: MachineReply<Kv>,
        random: &mut Random,
        out: &mut Out<C>,
    ) {
        self.inner.reply(now_ns, client, from, reply, random, out);
    }

    fn refused(
        &mut self,
        now_ns: u64,
        client: ClientId,
        by: NodeId,
        request: MachineRequest<Kv>,
        random: &mut Random,
        out: &mut Out<C>,
    ) {
        self.inner.refused(now_ns, client, by, request, random, out);
    }

    fn liveness_begins(&mut self, now_ns: u64, random: &mut Random, out: &mut Out<C>) {
        self.inner.liveness_begins(now_ns, random, out);
    }

    fn satisfied(&self) -> bool {
        self.finished.get() && Clients::<Process<C>>::satisfied(&self.inner)
    }

    fn waiting_for(&self) -> String {
        if !self.finished.get() {
            return String::from("the last membership change");
        }
        Clients::<Process<C>>::waiting_for(&self.inner)
    }

    fn tally(&self) -> Tally {
        Clients::<Process<C>>::tally(&self.inner)
    }

    fn judge(&self, processes: &[&Process<C>]) -> Result<(), Violation> {
        match processes.first() {
            Some(process) if self.lossy => judge_lossy(&self.inner, process.machine()),
            _ => self.inner.judge(processes),
        }
    }
}

/// Counts what a run reached.
#[derive(Debug, Default)]
pub(super) struct MovesWatch {
    finished: Rc<Cell<bool>>,
    steps: usize,
    failovers: u64,
}

impl<C: Steered> Observer<Process<C>> for MovesWatch {
    fn stepped(
        &mut self,
        _now_ns: u64,
        _node: NodeId,
        process: &Process<C>,
        _disk: &RecordDisk<Seat<Operator<C>>>,
    ) -> Result<(), Violation> {
        if let Some(operator) = process.protocol().catalog() {
            self.finished.set(operator.step + 1 == STEPS && operator.controller.settled());
        }
        Ok(())
    }

    fn ended(&mut self, _node: NodeId, process: &Process<C>) {
        if let Some(operator) = process.protocol().catalog() {
            self.steps = operator.step;
            self.failovers += operator.failovers;
        }
    }

    fn count(&self, counters: &mut Counters) {
        counters.add("reconfigured", self.steps as u64);
        counters.add("manual-failover", self.failovers);
    }
}

/// See the module's documentation.
pub(super) struct MovesScenario<C>(PhantomData<fn() -> C>);

pub(super) const CHAIN_MOVES: MovesScenario<chain::Controller> = MovesScenario(PhantomData);
pub(super) const LEADER_FOLLOWER_MOVES: MovesScenario<leader_follower::Controller> =
    MovesScenario(PhantomData);

impl<C: Steered> Scenario for MovesScenario<C> {
    type Process = Process<C>;
    type Clients = MovesClients;
    type Observer = MovesWatch;

    fn name(&self) -> &'static str {
        C::NAME
    }

    fn setup(&self, random: &mut Random) -> Setup<Process<C>, MovesClients, MovesWatch> {
        let limits = Limits {
            nodes: vec![3, 4, 5],
            faults: KEPT_DISK_FAULTS,
            liveness_ns: 30 * SECOND_NS,
            ..Limits::default()
        };
        let mut swarm = Swarm::draw(&limits, random);
        let_laggards_catch_up(&mut swarm, 8, 256 * 1024);
        swarm.safety_ns = 8 * SECOND_NS;
        let workload =
            Workload { operations: 1_000, think_max_ns: 40 * MILLISECOND_NS, ..Workload::draw(random) };
        let lossy = C::HAS_LOSSY_POLICIES && random.chance(400_000);
        let nodes = node_ids(swarm.nodes);
        let schedule = Schedule::draw(&nodes, lossy, &swarm, random);
        let catalog_at = random.pick(&nodes);
        let config = |id: &NodeId| seat_config(*id, C::member_config(*id, &schedule), catalog_at, &schedule);
        let observer = MovesWatch::default();
        Setup {
            swarm,
            configs: process_configs(nodes.iter().map(config)),
            disks: empty_disks(nodes.len()),
            clients: MovesClients {
                inner: KvClients::new(workload),
                finished: observer.finished.clone(),
                lossy,
            },
            observer,
        }
    }

    fn judge(&self, world: &World<Process<C>, MovesClients, MovesWatch>) -> Result<Judged, Violation> {
        if world.clients().lossy {
            return Ok(Judged::default());
        }
        check_registers(&world.clients().inner)
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &["reconfigured", "manual-failover"]
    }
}
