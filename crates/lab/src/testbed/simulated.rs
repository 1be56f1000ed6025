//! A simulated cluster of whole nodes with the server's default settings.

use keypact_node::{Node, NodeConfig, NodeOptions, ReplicaReport};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{ClientId, Loss, Setup, Work, World};

use super::connections::{Connection, Connections};
use super::process::TimedNode;
use super::{Client, Cluster, CpuTime, Error, MS, Model, Result, SECOND, Sample, admin, ensure, workload};
use crate::clients::{ACT, Driver, WholeNode};
use crate::node::disk::NodeDisk;
use crate::scenarios::members;

pub(crate) struct Testbed {
    world: World<TimedNode, Driver<Connections>, ()>,
    /// The connections that `stop_clients` ends.
    background: Vec<usize>,
    /// A client's CPU time for each reply.
    client_ns: u64,
}

impl Testbed {
    pub(crate) fn new(nodes: u64, seed: u64) -> Result<Testbed> {
        Testbed::with_model(nodes, Model::default(), seed)
    }

    /// A cluster that serves keyspace `lab` with these options.
    pub(crate) fn with_keyspace(nodes: u64, options: &str, seed: u64) -> Result<Testbed> {
        let mut bed = Testbed::new(nodes, seed)?;
        admin::create(&mut bed, options)?;
        Ok(bed)
    }

    /// The same with 2 ms round trips between nodes, as between zones.
    pub(crate) fn distant(nodes: u64, options: &str, seed: u64) -> Result<Testbed> {
        let mut bed = Testbed::with_model(nodes, Model { peer_rtt_ns: 2 * MS, ..Model::default() }, seed)?;
        admin::create(&mut bed, options)?;
        Ok(bed)
    }

    pub(crate) fn with_model(nodes: u64, model: Model, seed: u64) -> Result<Testbed> {
        let config = |id| {
            let config = NodeConfig::new(NodeId(id), members(nodes as usize));
            (NodeOptions::new(config), model)
        };
        let setup = Setup {
            swarm: model.swarm(nodes as usize),
            configs: (1..=nodes).map(config).collect(),
            disks: (1..=nodes).map(|_| NodeDisk::current()).collect(),
            clients: Driver::new(Connections::default()).closing_connections(),
            observer: (),
        };
        let client_ns = model.host.map_or(0, |host| host.client_ns);
        let mut bed = Testbed { world: World::new(setup, seed), background: Vec::new(), client_ns };
        bed.world.set_client_delay(model.client_rtt_ns / 2);
        if let Some(host) = model.host {
            bed.world.share_host(host.shared());
        }
        bed.world.begin().map_err(Error::new)?;
        admin::wait_for_nodes(&mut bed)?;
        Ok(bed)
    }

    pub(crate) fn nodes(&self) -> Vec<u64> {
        (1..=self.world.swarm().nodes as u64).collect()
    }

    fn running(&self, node: u64) -> &TimedNode {
        self.world.process(NodeId(node)).expect("experiments inspect only running nodes")
    }

    pub(crate) fn node(&self, node: u64) -> &Node {
        self.running(node).node()
    }

    /// What a node reports about its replicas of a keyspace; nothing if it is down.
    pub(crate) fn replicas_of(&self, keyspace: &str, node: u64) -> Vec<ReplicaReport> {
        let Some(process) = self.world.process(NodeId(node)) else { return Vec::new() };
        let reports = process.node().replica_reports(process.context);
        reports.into_iter().filter(|report| report.keyspace == keyspace).collect()
    }

    pub(crate) fn replicas(&self, node: u64) -> Vec<ReplicaReport> {
        self.replicas_of("lab", node)
    }

    pub(crate) fn nodes_with_role(&self, role: &str) -> Vec<u64> {
        self.nodes()
            .into_iter()
            .filter(|node| self.replicas(*node).iter().any(|replica| replica.role == role))
            .collect()
    }

    pub(crate) fn node_with_role(&self, role: &str) -> Result<u64> {
        self.nodes_with_role(role).pop().ok_or_else(|| Error::new(format!("no node is {role}")))
    }

    pub(crate) fn work(&self, node: u64) -> Work {
        self.world.work(NodeId(node))
    }

    /// Bytes and messages sent between nodes so far.
    pub(crate) fn traffic(&self) -> [f64; 2] {
        let mut bytes = 0.0;
        let mut messages = 0.0;
        for node in self.nodes() {
            let work = self.work(node);
            bytes += work.bytes as f64;
            messages += work.messages as f64;
        }
        [bytes, messages]
    }

    pub(crate) fn received_bytes(&self, node: u64) -> u64 {
        self.running(node).received_bytes
    }

    /// The time and payload of each message delivered to this node's subscribers.
    pub(crate) fn messages(&self, node: u64) -> impl Iterator<Item = (u64, &str)> {
        let pushes = self.world.clients().workload.pushes.iter().filter(move |push| push.node == node);
        pushes.filter_map(|push| match admin::items(&push.value) {
            [kind, _, payload] if admin::text(kind) == "message" => Some((push.at_ns, admin::text(payload))),
            _ => None,
        })
    }

    /// Runs until `holds`, which is checked often at first.
    pub(crate) fn wait_until(&mut self, what: &str, holds: &dyn Fn(&Testbed) -> bool) -> Result<()> {
        let began_ns = self.now_ns();
        while !holds(self) {
            let waited_ns = self.now_ns() - began_ns;
            ensure(waited_ns < 30 * SECOND, what)?;
            self.run_for(MS / 10 + waited_ns / 50)?;
        }
        Ok(())
    }

    pub(crate) fn fill(&mut self, keys: u64, value_bytes: u64) -> Result<()> {
        let write = |index| format!("SET {} {}", workload::key(index), "x".repeat(value_bytes as usize));
        let pipeline = (0..keys).map(write).collect::<Vec<_>>().join(";");
        let samples = self.complete(vec![Client::repeating("fill", 1, &pipeline).times(1)])?;
        ensure(samples[0].is_ok(), "all keys are written")
    }

    pub(crate) fn slow_down(&mut self, node: u64, factor: u64) {
        self.world.slow(NodeId(node), factor);
    }

    /// Kills a node, and discards what its disk had not synced.
    pub(crate) fn power_off(&mut self, node: u64) -> Result<()> {
        self.stop(node, Loss::Unsynced)
    }

    fn stop(&mut self, node: u64, loss: Loss) -> Result<()> {
        ensure(self.world.process(NodeId(node)).is_some(), "the node to kill is running")?;
        self.world.kill(NodeId(node), loss).map_err(Error::new)
    }

    fn connect(&mut self, client: Client) -> usize {
        let index = self.world.clients().workload.all.len();
        self.world.wake_client(client.offset_ns, ClientId(index as u32), ACT);
        self.world.clients_mut().workload.all.push(Connection::new(client));
        index
    }

    /// Runs until these connections are done, which their timeouts guarantee.
    fn collect(&mut self, connections: &[usize]) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for &index in connections {
            while !self.world.clients().workload.all[index].is_done() {
                self.run_for(MS / 10)?;
            }
            samples.append(&mut self.world.clients_mut().workload.all[index].samples);
        }
        Ok(samples)
    }

    /// Runs clients that have a limit of requests to their end.
    pub(crate) fn complete(&mut self, clients: Vec<Client>) -> Result<Vec<Sample>> {
        let connections: Vec<usize> = clients.into_iter().map(|client| self.connect(client)).collect();
        self.collect(&connections)
    }

    /// Cuts the link between two nodes until `heal`.
    pub(crate) fn cut(&mut self, one: u64, other: u64) {
        self.world.cut_between(&[NodeId(one)], &[NodeId(other)]);
    }
}

impl Cluster for Testbed {
    fn now_ns(&self) -> u64 {
        self.world.now_ns()
    }

    fn run_for(&mut self, duration_ns: u64) -> Result<()> {
        self.world.run_until(self.now_ns() + duration_ns).map_err(Error::new)
    }

    fn call(&mut self, node: u64, command: &str) -> Result<Value> {
        let client = Client::repeating("call", node, command).times(1);
        let sample = self.complete(vec![client])?.remove(0);
        if !sample.is_ok() && sample.reply.is_null() {
            return Err(Error::new(format!("node {node} did not answer {command}")));
        }
        Ok(sample.reply)
    }

    fn start_clients(&mut self, clients: Vec<Client>) {
        for client in clients {
            let index = self.connect(client);
            self.background.push(index);
        }
    }

    fn stop_clients(&mut self) -> Result<Vec<Sample>> {
        let connections = std::mem::take(&mut self.background);
        for &index in &connections {
            self.world.clients_mut().workload.all[index].is_stopped = true;
        }
        self.collect(&connections)
    }

    fn catalog_leader(&self) -> Option<u64> {
        self.nodes()
            .into_iter()
            .find(|node| self.replicas_of("catalog", *node).iter().any(|replica| replica.role == "leader"))
    }

    fn kill(&mut self, node: u64) -> Result<()> {
        self.stop(node, Loss::Nothing)
    }

    fn restart(&mut self, node: u64) -> Result<()> {
        self.world.revive(NodeId(node)).map_err(Error::new)
    }

    fn isolate(&mut self, node: u64) {
        for other in workload::without(&self.nodes(), node) {
            self.cut(node, other);
        }
    }

    fn heal(&mut self) {
        self.world.mend();
    }

    fn cpu_time(&mut self) -> Result<CpuTime> {
        let total =
            |of: fn(Work) -> u64| self.nodes().into_iter().map(|node| of(self.work(node))).sum::<u64>();
        Ok(CpuTime {
            nodes_ns: Some(total(|work| work.busy_ns)),
            clients_ns: total(|work| work.replies) * self.client_ns,
        })
    }
}
