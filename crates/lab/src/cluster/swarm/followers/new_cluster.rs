//! A further cluster for a restore or a rehearsal. It is a simulation of its own, whose time passes only while its caller waits for something.

use std::sync::{Arc, mpsc};

use keypact_data::Command;
use keypact_migrate::failure::Failure;
use keypact_migrate::server::Server;
use keypact_node::{NodeOptions, Policy};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{ClientId, Loss, MILLISECOND_NS, Random, SECOND_NS, Swarm, Violation, World};

use super::gateway::{self, Gateway};
use super::operator::Client;
use super::process::{OnStart, Process, Program};
use super::redis::{self, Redis};
use super::socket::Pipe;
use crate::clients::{ACT, Answer, Driver, Workload, require};
use crate::cluster::swarm::{HOUR_MS, draw_settings};
use crate::cluster::{ClusterProcess, ClusterWatch, assemble};
use crate::node::disk::WALL_START_MS;
use crate::node::front::FrontModel;

/// The client for single commands follows the gateway's connections.
const OWN_CLIENT: usize = gateway::CONNECTIONS;
/// All that is done with one cluster must end within this time.
const LIMIT_NS: u64 = 200 * SECOND_NS;
/// The elections and failovers after a node's start end within this time.
const SETTLING_NS: u64 = 5 * SECOND_NS;

/// A pipeline that the operator's own client is about to send.
struct Pipeline {
    node: NodeId,
    database: u8,
    commands: Vec<Command>,
}

/// The connections of the operator's machine.
#[derive(Default)]
struct Terminal {
    gateway: Gateway,
    request: Option<Pipeline>,
    reply: Option<Value>,
}

impl Workload for Terminal {
    type Purpose = ();

    fn clients(&self) -> usize {
        OWN_CLIENT + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index < OWN_CLIENT {
            self.gateway.act(client.index, client, LIMIT_NS);
        } else if let Some(Pipeline { node, database, commands }) = self.request.take() {
            client.connect(node);
            client.call_in(database, (), commands, LIMIT_NS);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), mut answer: Answer) -> Result<(), Violation> {
        if client.index < OWN_CLIENT {
            self.gateway.answered(client.index, client, answer);
        } else {
            self.reply = answer.replies.pop();
        }
        Ok(())
    }

    fn pause_ns(&mut self, _: &mut Client<'_>) -> Option<u64> {
        None
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}

/// A command of `keypact` that has started.
pub(in crate::cluster::swarm) struct Tool<T> {
    process: Process,
    pipes: Vec<Arc<Pipe>>,
    result: mpsc::Receiver<Result<T, Failure>>,
}

impl<T> Tool<T> {
    /// Sends Ctrl-C, unless the tool does not handle that yet.
    pub(super) fn interrupt(&self) -> bool {
        self.process.interrupt()
    }

    /// Kills it before its next request has left.
    pub(in crate::cluster::swarm) fn kill(self) {
        for pipe in &self.pipes {
            drop(pipe.take_requests());
        }
    }
}

/// How far the wall clocks are ahead of those of the seed's own cluster.
#[derive(Clone, Copy)]
struct Clocks {
    nodes_ms: u64,
    tools_ms: u64,
}

pub(in crate::cluster::swarm) struct NewCluster {
    world: World<ClusterProcess, Driver<Terminal>, ClusterWatch>,
    pub(in crate::cluster::swarm) nodes: u64,
    pub(in crate::cluster::swarm) random: Random,
    /// The other server that the tools can reach.
    pub(super) redis: Redis,
    /// The faults and the tools' output so far.
    journal: Vec<String>,
    clocks: Clocks,
    /// When a node last started.
    started_ns: u64,
}

impl NewCluster {
    /// Bootstraps a cluster an hour after the seed's own, and runs `script` with it. A violation gets the cluster's journal.
    pub(in crate::cluster::swarm) fn with<T>(
        nodes: usize,
        default_policy: Option<&Policy>,
        random: Random,
        script: impl FnOnce(&mut NewCluster) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        NewCluster::with_options(
            nodes,
            |options| options.default_policy = default_policy.cloned(),
            random,
            script,
        )
    }

    /// The same, after `configure` has changed each node's options.
    pub(super) fn with_options<T>(
        nodes: usize,
        configure: impl Fn(&mut NodeOptions),
        random: Random,
        script: impl FnOnce(&mut NewCluster) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        NewCluster::with_clocks(nodes, Clocks { nodes_ms: HOUR_MS, tools_ms: 0 }, configure, random, script)
    }

    /// Bootstraps one node with another cluster id, at the same address and an hour after the clusters of [`NewCluster::with`].
    pub(super) fn replacement<T>(
        random: Random,
        script: impl FnOnce(&mut NewCluster) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        let clocks = Clocks { nodes_ms: 2 * HOUR_MS, tools_ms: 2 * HOUR_MS };
        NewCluster::with_clocks(1, clocks, |options| options.config.hash_key = [9; 16], random, script)
    }

    fn with_clocks<T>(
        nodes: usize,
        clocks: Clocks,
        configure: impl Fn(&mut NodeOptions),
        mut random: Random,
        script: impl FnOnce(&mut NewCluster) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        let mut setup = assemble(Swarm::calm(nodes), Driver::new(Terminal::default()).closing_connections());
        draw_settings(&mut setup, &mut random);
        for ((options, _), disk) in setup.configs.iter_mut().zip(&mut setup.disks) {
            configure(options);
            options.memory_budget_bytes = None;
            options.resident_value_bytes = Some(random.pick(&[0, 1 << 20]));
            disk.front = Some(FrontModel { expects_full_disk: false });
            disk.clock_error_ms = clocks.nodes_ms.cast_signed();
        }
        let mut world = World::new(setup, random.bits());
        world.begin()?;
        let redis = Redis::new(random.clone().fork()).without_keyspaces();
        let mut cluster = NewCluster {
            world,
            redis,
            nodes: nodes as u64,
            random,
            journal: Vec::new(),
            clocks,
            started_ns: 0,
        };
        script(&mut cluster).map_err(|Violation { property, detail }| {
            Violation::new(
                property,
                format!("in a new cluster of {nodes}: {detail}{}", cluster.journal.concat()),
            )
        })
    }

    pub(in crate::cluster::swarm) fn log(&mut self, line: &str) {
        self.journal.push(format!("\n    {} ms: {line}", self.world.now_ns() / MILLISECOND_NS));
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.world.now_ns()
    }

    /// The nodes' Unix time.
    pub(super) fn wall_ms(&self) -> u64 {
        WALL_START_MS + self.clocks.nodes_ms + self.world.now_ns() / MILLISECOND_NS
    }

    fn terminal(&mut self) -> &mut Terminal {
        &mut self.world.clients_mut().workload
    }

    pub(in crate::cluster::swarm) fn wait(&mut self, time_ms: u64) -> Result<(), Violation> {
        for slot in self.terminal().gateway.take_ready() {
            self.world.wake_client(0, ClientId(slot as u32), ACT);
        }
        let end_ns = self.world.now_ns() + time_ms * MILLISECOND_NS;
        require(end_ns < LIMIT_NS, "liveness", || "the operator is still waiting".to_owned())?;
        self.redis.receive(self.world.now_ns());
        self.redis.advance(end_ns, false);
        self.world.run_until(end_ns)
    }

    pub(in crate::cluster::swarm) fn any_node(&mut self) -> NodeId {
        NodeId(self.random.between(1, self.nodes))
    }

    /// Sends a command on a new connection, and waits for its reply.
    pub(in crate::cluster::swarm) fn call(
        &mut self,
        node: NodeId,
        database: u8,
        command: Command,
    ) -> Result<Value, Violation> {
        self.pipeline(node, database, vec![command])
    }

    /// The same for several commands. Returns the last reply.
    pub(super) fn pipeline(
        &mut self,
        node: NodeId,
        database: u8,
        commands: Vec<Command>,
    ) -> Result<Value, Violation> {
        self.terminal().request = Some(Pipeline { node, database, commands });
        self.world.wake_client(0, ClientId(OWN_CLIENT as u32), ACT);
        loop {
            self.wait(1)?;
            if let Some(reply) = self.terminal().reply.take() {
                return Ok(reply);
            }
        }
    }

    /// Cuts a node's power. No call may be in flight there.
    pub(in crate::cluster::swarm) fn crash(&mut self, node: NodeId) -> Result<(), Violation> {
        self.log(&format!("({node} crashes)"));
        self.world.kill(node, Loss::Part)
    }

    pub(in crate::cluster::swarm) fn restart(&mut self, node: NodeId) -> Result<(), Violation> {
        self.log(&format!("({node} restarts)"));
        self.started_ns = self.world.now_ns();
        self.world.revive(node)
    }

    /// Whether the bootstrap or a restart may still leave a partition without a leader.
    pub(in crate::cluster::swarm) fn is_settling(&self) -> bool {
        self.world.now_ns() < self.started_ns + SETTLING_NS
    }

    pub(in crate::cluster::swarm) fn start<T: Send + 'static>(
        &mut self,
        main: impl FnOnce(&Server) -> Result<T, Failure> + Send + 'static,
    ) -> Tool<T> {
        self.start_follower(|server, _| main(server))
    }

    /// Starts a tool that handles Ctrl-C.
    pub(super) fn start_follower<T: Send + 'static>(
        &mut self,
        main: impl FnOnce(&Server, OnStart) -> Result<T, Failure> + Send + 'static,
    ) -> Tool<T> {
        let server = gateway::cluster(self.nodes, &mut self.random);
        let (sender, result) = mpsc::channel();
        let program: Program =
            Box::new(move |on_start| sender.send(main(&server, on_start)).map_err(Failure::cannot));
        let wall_start_ms = WALL_START_MS + self.clocks.tools_ms;
        let process = Process::start(program, self.world.now_ns(), wall_start_ms, self.random.fork());
        Tool { process, pipes: Vec::new(), result }
    }

    /// Runs a tool for a millisecond. Returns its result if it has ended.
    pub(super) fn step<T>(&mut self, tool: &mut Tool<T>) -> Result<Option<Result<T, Failure>>, Violation> {
        let nodes = self.nodes;
        self.wait(1)?;
        let activity = tool.process.run(self.world.now_ns())?;
        for (_, line) in &activity.lines {
            self.log(line);
        }
        for pipe in activity.opened {
            tool.pipes.push(Arc::clone(&pipe));
            if pipe.address == redis::ADDRESS {
                self.redis.accept(pipe);
            } else {
                self.terminal().gateway.accept(pipe, nodes);
            }
        }
        let Ok(result) = tool.result.try_recv() else { return Ok(None) };
        match &result {
            Ok(_) => self.log("(exit code 0)"),
            Err(failure) => self.log(&failure.text),
        }
        Ok(Some(result))
    }

    /// Runs a tool until it ends, or until it is about to send a request with `word`.
    pub(in crate::cluster::swarm) fn advance<T>(
        &mut self,
        tool: &mut Tool<T>,
        word: Option<&str>,
    ) -> Result<Option<Result<T, Failure>>, Violation> {
        loop {
            if let Some(result) = self.step(tool)? {
                return Ok(Some(result));
            }
            if word.is_some_and(|word| tool.pipes.iter().any(|pipe| pipe.requests_contain(word.as_bytes()))) {
                return Ok(None);
            }
        }
    }

    /// Runs a tool until it ends.
    pub(in crate::cluster::swarm) fn finish<T>(
        &mut self,
        mut tool: Tool<T>,
    ) -> Result<Result<T, Failure>, Violation> {
        Ok(self.advance(&mut tool, None)?.expect("nothing else ends the wait"))
    }

    /// Runs a tool that must succeed.
    pub(in crate::cluster::swarm) fn run<T: Send + 'static>(
        &mut self,
        main: impl FnOnce(&Server) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Violation> {
        let tool = self.start(main);
        self.finish(tool)?.map_err(|failure| Violation::new("tool-succeeds", failure.text))
    }
}
