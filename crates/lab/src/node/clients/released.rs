//! The public type of this workload's clients. It hides the driver, which is not part of the API.

use keypact_checker::History;
use keypact_protocol::NodeId;
use keypact_simulator::{ClientEffects, ClientId, Clients, Random, Tally, Violation};

use super::{NodeWorkload, Operations};
use crate::clients::Driver;
use crate::node::process::{NodeProcess, NodeReply, NodeRequest};

type Out = ClientEffects<NodeProcess>;

/// The clients of a [`NodeWorkload`].
#[derive(Debug)]
pub struct NodeClients(Driver<Operations>);

impl NodeClients {
    /// Creates the clients.
    ///
    /// # Panics
    /// If the workload has no client or no list.
    #[must_use]
    pub fn new(workload: NodeWorkload) -> NodeClients {
        NodeClients(Driver::new(Operations::new(workload)))
    }

    /// Returns the operations for a checker. Lists are left out, because these clients judge them themselves.
    ///
    /// # Errors
    /// A violation if the record contradicts itself.
    pub fn history(&self) -> Result<History, Violation> {
        self.0.workload.history()
    }

    /// Makes increments and every third append scripts, which need cluster version 2.
    pub(crate) fn use_scripts(&mut self) {
        self.0.workload.uses_scripts = true;
    }

    fn driver(&self) -> &impl Clients<NodeProcess> {
        &self.0
    }
}

impl Clients<NodeProcess> for NodeClients {
    fn len(&self) -> u32 {
        self.driver().len()
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        self.0.start(nodes, random, out);
    }

    fn wake(&mut self, now_ns: u64, client: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        self.0.wake(now_ns, client, token, random, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        client: ClientId,
        from: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut Out,
    ) {
        self.0.reply(now_ns, client, from, reply, random, out);
    }

    fn refused(
        &mut self,
        now_ns: u64,
        client: ClientId,
        by: NodeId,
        request: NodeRequest,
        random: &mut Random,
        out: &mut Out,
    ) {
        self.0.refused(now_ns, client, by, request, random, out);
    }

    fn liveness_begins(&mut self, now_ns: u64, random: &mut Random, out: &mut Out) {
        self.0.liveness_begins(now_ns, random, out);
    }

    fn satisfied(&self) -> bool {
        self.driver().satisfied()
    }

    fn waiting_for(&self) -> String {
        self.driver().waiting_for()
    }

    fn tally(&self) -> Tally {
        self.driver().tally()
    }

    fn check(&self) -> Result<(), Violation> {
        self.driver().check()
    }

    fn judge(&self, processes: &[&NodeProcess]) -> Result<(), Violation> {
        if processes.is_empty() {
            return Err(Violation::new("liveness", "no node is running at the end"));
        }
        self.check().and_then(|()| self.0.judge(processes))
    }

    fn judge_answers(&self) -> Result<(), Violation> {
        self.check().and_then(|()| self.driver().judge_answers())
    }
}
