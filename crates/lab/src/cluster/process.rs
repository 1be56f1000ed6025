//! A node with any number of replicas as a simulated process, and the invariants that span nodes.

use keypact_node::internal::DiskSpace;
use keypact_node::{CATALOG, CLUSTER_VERSION, Event, Node, NodeOptions, Order, PeerFrame, ReplicaReport};
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_resp::Value;
use keypact_simulator::{
    Applied, ClientId, Counters, Effects, Observer, Process, ProcessInput, SECOND_NS, StartRefused,
    TraceHash, Violation,
};
use keypact_storage::WalOptions;

use super::deliveries::Deliveries;
use super::relocations::{Injector, RelocationWatch, is_relocating};
use crate::clients::{WholeNode, require};
use crate::node::disk::NodeDisk;
use crate::node::driver::{CLOCK_REBASED, Direct, Engine, FULL_DISK_BYPASSED, NodeDriver, RESET};
use crate::node::front::FrontEngine;
use crate::node::process::{NodeReply, NodeRequest};
use crate::node::states::{Samples, StateWatch, catalog_hash};
use crate::scenarios::members;

/// Counts the processes whose clock the lab has set wrong, for the whole run or until it is set back.
pub(super) const CLOCK_HOURS_WRONG: &str = "clock-hours-wrong";

pub(crate) struct ClusterProcess {
    driver: NodeDriver<dyn Engine>,
    /// The clocks at its last step.
    pub(super) context: Context,
    pub(super) deliveries: Deliveries,
    started_ns: u64,
    /// Steps after which writes had to wait for the memory budget.
    paced_steps: u64,
    samples: Samples,
    injector: Injector,
    has_wrong_clock: bool,
    must_upgrade: bool,
}

impl ClusterProcess {
    /// Plays the operator, who adds a waiting node once a keyspace has been placed without it. The node asks again after a refusal.
    /// The operator does not wait for ever, because the client that creates keyspaces may be connected to the waiting node.
    fn admit(&mut self, node: NodeId) {
        let catalog = self.node().catalog();
        let is_overdue = self.context.now_ns > self.started_ns + 10 * SECOND_NS;
        if catalog.keyspaces().len() > 1 || catalog.applied_index() > 10 || is_overdue {
            let member = members(node.0 as usize).pop().expect("node ids start at 1");
            let (own, io) = self.driver.engine.node_with_io();
            _ = own.execute_order(&Order::Add(member), self.context, io);
        }
    }

    /// Plays the server, to which the gateway has shown the join token.
    fn admit_gateway(&mut self, node: NodeId) {
        let member = members(node.0 as usize).pop().expect("node ids start at 1");
        let (own, io) = self.driver.engine.node_with_io();
        _ = own.join_gateway(&member, node.0.into(), self.context, io);
    }

    /// Counts down the disk's period of being full while the process runs, so that a restart continues it.
    fn measure_disk(&mut self, disk: &mut NodeDisk, context: Context) {
        let period = &mut disk.full_during_ns;
        let elapsed_ns = context.now_ns.saturating_sub(self.context.now_ns);
        *period = period.start.saturating_sub(elapsed_ns)..period.end.saturating_sub(elapsed_ns);
        let space = if period.contains(&0) { DiskSpace::Full } else { DiskSpace::Ample };
        let (node, _) = self.driver.engine.parts_mut();
        node.set_disk_space(space, 1 << 30);
    }

    fn serve(&mut self, client: ClientId, request: NodeRequest, out: &mut Effects<Self>) {
        let connection = request.connection;
        self.deliveries.commands.push(((client, connection), request.place, request.command.clone()));
        // The server, too, serves no client before it has joined.
        let is_joining =
            self.node().options().gateway && self.node().catalog().roster().node(self.node().id()).is_none();
        let reset = if is_joining {
            Some(Value::Null)
        } else {
            self.driver.engine.request(client, request, self.context)
        };
        if let Some(value) = reset {
            out.reply(client, NodeReply { connection, place: RESET, value });
        }
    }

    pub(super) fn logged(&self, kind: &str) -> u64 {
        self.driver.logged(kind)
    }

    pub(super) fn data_replicas(&self) -> impl Iterator<Item = ReplicaReport> {
        self.node().replica_reports(self.context).into_iter().filter(|report| report.group != CATALOG.0)
    }
}

impl WholeNode for ClusterProcess {
    fn node(&self) -> &Node {
        self.driver.node()
    }
}

impl Process for ClusterProcess {
    type Config = (NodeOptions, WalOptions);
    type Disk = NodeDisk;
    type Message = PeerFrame;
    type Request = NodeRequest;
    type Reply = NodeReply;

    fn start(
        (options, wal): &Self::Config,
        _id: NodeId,
        disk: &mut NodeDisk,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        let context = disk.clocks(context);
        let front = disk.front;
        let start_engine = |node, world, context| -> Box<dyn Engine> {
            match front {
                Some(model) => FrontEngine::start(node, world, model, seed, context),
                None => Direct::start(node, world, context),
            }
        };
        let start = |wal, disk: &mut NodeDisk| {
            NodeDriver::start(options.clone(), wal, disk, seed, context, start_engine)
        };
        let started = match disk.guards.clone() {
            Some(guards) => guards.start(*wal, disk, seed, start).map_err(|error| error.to_string()),
            None => start(*wal, disk),
        };
        let mut driver = started.map_err(|why| StartRefused { why })?;
        driver.end_batch(context, |frame| frame, out);
        Ok(ClusterProcess {
            injector: Injector::new(driver.node(), seed),
            driver,
            context,
            deliveries: Deliveries::default(),
            started_ns: context.now_ns,
            paced_steps: 0,
            samples: Samples::default(),
            has_wrong_clock: disk.clock_error_ms != 0,
            must_upgrade: disk.must_upgrade,
        })
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut NodeDisk,
        context: Context,
        out: &mut Effects<Self>,
    ) {
        let context = disk.clocks(context);
        self.measure_disk(disk, context);
        self.injector.pass_time(&mut disk.aimed_faults, context.now_ns.saturating_sub(self.context.now_ns));
        self.context = context;
        self.samples.begin_batch();
        self.deliveries
            .begin_step(disk.full_during_ns.contains(&0) || self.driver.is_held_up(context.now_ns));
        for input in batch.drain(..) {
            match input {
                ProcessInput::Peer { .. } if self.injector.drops_messages() => {}
                ProcessInput::Peer { from, .. }
                    if disk.guards.as_ref().is_some_and(|guards| !guards.accepts_frame(from)) => {}
                ProcessInput::Peer { from, message } => {
                    self.deliveries.add_frame(from, &message);
                    match self.driver.receive(from, message, context) {
                        Some(_) if disk.admits_gateways => self.admit_gateway(from),
                        Some(_) => self.admit(from),
                        None => {}
                    }
                }
                ProcessInput::Client { client, request } => self.serve(client, request, out),
                ProcessInput::WakeUp => self.driver.wake(disk, context, |node| self.samples.take(node)),
                ProcessInput::Unreachable(peer) => {
                    self.deliveries.resets.push(peer);
                    self.driver.step(Event::Unreachable(peer), context);
                }
                ProcessInput::DiskDone { token, ok } => {
                    if self.driver.disk_done(token, ok, disk, context).is_none() {
                        return out.stop("a disk job failed");
                    }
                }
            }
        }
        if let Some(guards) = &disk.guards {
            guards.step(&mut self.driver, context);
        }
        self.driver.end_batch(context, |frame| frame, out);
        if let Some(guards) = &disk.guards {
            guards.note_synced(self.driver.wal().durable());
        }
        self.samples.take(self.driver.node());
        self.samples.end_batch(self.driver.node());
        self.paced_steps += u64::from(self.node().memory_report().is_pacing);
        if self.injector.stepped(&disk.aimed_faults, self.driver.node()) {
            out.stop("a crash aimed at a relocation");
        }
    }

    fn connection_of(request: &NodeRequest) -> Option<u64> {
        Some(request.connection)
    }

    fn hash_reply(reply: &NodeReply, trace: &mut TraceHash) {
        reply.hash(trace);
    }

    fn applied_by_group(&self) -> Vec<(GroupId, Applied)> {
        // A node without a replica of `default` keeps an empty one that knows no members.
        let is_member = |report: &ReplicaReport| {
            self.node().raft(GroupId(report.group)).is_none_or(|raft| !raft.membership().members().is_empty())
        };
        // A gossip replica that has left its view neither serves nor receives writes. It stays while its move waits for a lost node.
        let has_left = |report: &ReplicaReport| {
            report.replication == "gossip"
                && report.role == "joining"
                && self.node().replicas().is_leaving(GroupId(report.group))
        };
        let data =
            self.data_replicas().filter(|report| is_member(report) && !has_left(report)).map(|report| {
                let group = GroupId(report.group);
                let index = if report.replication == "gossip" { 0 } else { report.applied };
                (group, Applied { index, digest: self.node().state_hash(group).unwrap_or_default() })
            });
        data.chain([(
            CATALOG,
            Applied { index: self.node().catalog().applied_index(), digest: catalog_hash(self.node()) },
        )])
        .collect()
    }

    fn is_at_rest(&self) -> bool {
        !is_relocating(self.node())
            && self.data_replicas().all(|report| !self.node().replicas().is_lent(GroupId(report.group)))
    }

    fn check_settled(&self) -> Result<(), Violation> {
        let version = self.node().cluster_version();
        require(!self.must_upgrade || version == CLUSTER_VERSION, "upgrade-ends", || {
            format!("{} is still at cluster version {version}", self.node().id())
        })?;
        super::swarm::gateways::check_settled(self)?;
        super::regions::placement::check_settled(self)
    }

    /// Never, so that a run damages one disk at most: no single node knows when all groups have their copies again.
    fn caught_up(&self) -> bool {
        false
    }

    fn fingerprint(&self) -> u64 {
        self.driver.wal().written().0 ^ self.node().catalog().applied_index() << 32 ^ self.samples.digest()
    }

    fn describe(&self) -> Vec<String> {
        let replicas =
            self.node().replica_reports(self.context).into_iter().map(|report| format!("{report:?}"));
        replicas
            .chain(self.node().catalog().topology().relocation_states().map(|state| format!("{state:?}")))
            .collect()
    }

    fn count(&self, counters: &mut Counters) {
        let node = self.node().counters();
        self.driver.count_jobs(counters);
        self.driver.engine.count(counters);
        counters.add("forwarded", node.forwarded);
        counters.add("forwarded-by-gateway", if self.node().options().gateway { node.forwarded } else { 0 });
        counters.add("command-resent", self.node().figures().resent_commands);
        counters.add("relayed", self.node().figures().relayed_frames);
        counters.add(CLOCK_HOURS_WRONG, self.has_wrong_clock.into());
        counters.add("checkpoint", node.checkpoints);
        counters.add("snapshot-installed", node.snapshots_installed);
        counters.add(FULL_DISK_BYPASSED, self.driver.logged(FULL_DISK_BYPASSED));
        counters.add("slow-node-detected", self.driver.logged("slow"));
        counters.add(CLOCK_REBASED, self.driver.logged(CLOCK_REBASED));
        for (_, statistics) in self.node().replicas().partition_statistics() {
            counters.add("key-evicted", statistics.evicted);
            counters.add("field-expired", statistics.expired_fields);
        }
        let retention = self.node().figures().feed_retention;
        counters.add("feed-bytes-read-from-disk", retention.read_bytes);
        counters.add("feed-bytes-fetched", retention.fetched_bytes);
        let memory = self.node().memory_report();
        counters.add("snapshot-reloaded", memory.reloads);
        counters.add("checkpoint-for-memory", memory.forced_checkpoints);
        counters.add("paced-for-memory", self.paced_steps);
        let is_replaced = self.node().config().incarnation.0 > 1;
        counters.add("lost-disk-rebuilt", u64::from(is_replaced && self.node().is_settled()));
        let has_joined = !is_replaced && !self.node().config().founder && self.data_replicas().count() > 1;
        counters.add("upgraded-to-newest", self.driver.has_upgraded_to_newest().into());
        counters.add("node-joined", has_joined.into());
        let rafts = self.data_replicas().filter_map(|report| self.node().raft(GroupId(report.group)));
        counters.add("quiesced", rafts.filter(|raft| raft.is_quiesced()).count() as u64);
    }
}

/// Checks that a restart keeps what was synced, and that the replicas of a Raft group pass through the same states.
#[derive(Debug, Default)]
pub(crate) struct ClusterWatch {
    states: StateWatch,
    relocations: RelocationWatch,
}

impl Observer<ClusterProcess> for ClusterWatch {
    fn started(
        &mut self,
        _: u64,
        node: NodeId,
        process: &ClusterProcess,
        disk: &NodeDisk,
    ) -> Result<(), Violation> {
        let has = process.driver.wal().durable();
        let had = disk.durable();
        if has < had {
            return Err(Violation::new(
                "acknowledged-is-durable",
                format!("{node} recovered its log up to {has}, but it was durable up to {had}"),
            ));
        }
        Ok(())
    }

    fn stepped(
        &mut self,
        _: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        self.relocations.stepped(node, process.node());
        self.states.stepped(node, &process.samples, process.driver.has_jobs())
    }

    fn crashed(&mut self, _: u64, node: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.states.crashed(node);
        self.relocations.crashed(node);
        Ok(())
    }

    fn count(&self, counters: &mut Counters) {
        self.states.count(counters);
        counters.merge(&self.relocations.counters);
    }
}
