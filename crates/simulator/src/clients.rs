//! The interface of a simulated workload.

use keypact_protocol::NodeId;

use crate::{ClientId, Counters, Outage, Process, Random, Violation};

/// A workload: one value that drives all clients of a world and checks their results.
///
/// Requests and replies are delayed and may be lost without notice, so clients need their own timeouts. Every
/// `now_ns` is true time.
pub trait Clients<P: Process> {
    /// Returns the number of clients. Their ids are `0..len()`.
    fn len(&self) -> u32;

    /// Returns whether there are no clients.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Called once when the world starts with these `nodes`. Schedule the first wake-ups here.
    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut ClientEffects<P>);

    /// Called when a wake-up set with [`ClientEffects::wake_at`] is due. Wake-ups are never replaced or
    /// cancelled, so use `token` to recognize stale ones.
    fn wake(
        &mut self,
        now_ns: u64,
        client: ClientId,
        token: u64,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    );

    /// Called when `reply` from node `from` reaches `client`.
    fn reply(
        &mut self,
        now_ns: u64,
        client: ClientId,
        from: NodeId,
        reply: P::Reply,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    );

    /// Called when node `by` could not accept `request`, because it is down or its inbox is full. The request
    /// had no effect.
    fn refused(
        &mut self,
        now_ns: u64,
        client: ClientId,
        by: NodeId,
        request: P::Request,
        random: &mut Random,
        out: &mut ClientEffects<P>,
    );

    /// Called when the faults end. Each client must then complete at least one new write.
    fn liveness_begins(&mut self, now_ns: u64, random: &mut Random, out: &mut ClientEffects<P>);

    /// Returns whether every client has completed its work for the liveness phase. The world polls this until
    /// its deadline.
    fn satisfied(&self) -> bool;

    /// Describes the unfinished work, for the message of a liveness violation.
    fn waiting_for(&self) -> String;

    /// Returns the number of operations so far, by outcome.
    fn tally(&self) -> Tally;

    /// Checks the final state of the live, converged `processes` against the clients' history. At a minimum,
    /// every acknowledged write must be present.
    ///
    /// # Errors
    /// The violated property.
    fn judge(&self, processes: &[&P]) -> Result<(), Violation>;

    /// Checks the clients' history alone. Called instead of [`Clients::judge`] if the faults exceeded the
    /// system's tolerance ([`crate::Limits::beyond`]) and some clients were never served.
    ///
    /// # Errors
    /// The violated property.
    fn judge_answers(&self) -> Result<(), Violation> {
        Ok(())
    }

    /// Returns a violation that the clients have already seen. The world asks after each of their callbacks, and ends the run at once.
    ///
    /// # Errors
    /// The violated property.
    #[doc(hidden)]
    fn check(&self) -> Result<(), Violation> {
        Ok(())
    }

    /// Adds the workload's coverage counts to `counters`. Called once, at the end of a run.
    fn count_reached(&self, counters: &mut Counters) {
        let _ = counters;
    }
}

/// Counts of client operations by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// Operations that were acknowledged.
    pub ok: u64,
    /// Operations that definitely had no effect.
    pub failed: u64,
    /// Operations that timed out, are still pending, or otherwise have an unknown outcome.
    pub unknown: u64,
}

impl Tally {
    /// Returns the number of operations of all three outcomes.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.ok + self.failed + self.unknown
    }
}

/// Collects the requests and wake-ups of a [`Clients`] callback, which the world then schedules.
#[derive(Debug)]
pub struct ClientEffects<P: Process> {
    pub(crate) requests: Vec<(ClientId, NodeId, P::Request)>,
    pub(crate) wakes: Vec<(u64, ClientId, u64)>,
    pub(crate) cut_links: Option<Vec<(NodeId, NodeId)>>,
    pub(crate) outages: Vec<(u64, Outage, Vec<NodeId>, u64)>,
    pub(crate) ends_outages: bool,
    pub(crate) link_delays: Vec<(NodeId, NodeId, (u64, u64))>,
    pub(crate) stalls: Vec<(NodeId, NodeId, u64)>,
    pub(crate) sync_delays: Vec<(NodeId, u64)>,
    pub(crate) is_quiet: Option<bool>,
}

impl<P: Process> Default for ClientEffects<P> {
    fn default() -> Self {
        ClientEffects {
            requests: Vec::new(),
            wakes: Vec::new(),
            cut_links: None,
            outages: Vec::new(),
            ends_outages: false,
            link_delays: Vec::new(),
            stalls: Vec::new(),
            sync_delays: Vec::new(),
            is_quiet: None,
        }
    }
}

impl<P: Process> ClientEffects<P> {
    /// Sends `request` from `client` to node `to`. It may be delayed or lost.
    pub fn request(&mut self, client: ClientId, to: NodeId, request: P::Request) {
        self.requests.push((client, to, request));
    }

    /// Schedules [`Clients::wake`] with `token` at true time `at_ns`, or immediately if that has passed.
    /// Earlier wake-ups stay in effect.
    pub fn wake_at(&mut self, at_ns: u64, client: ClientId, token: u64) {
        self.wakes.push((at_ns, client, token));
    }

    /// Drops all messages from the first node of each pair to the second, and restores every other link. Only for the liveness phase,
    /// in which the simulator cuts no links itself.
    #[doc(hidden)]
    pub fn set_cut_links(&mut self, links: Vec<(NodeId, NodeId)>) {
        self.cut_links = Some(links);
    }

    /// Schedules an outage of `nodes`, in either phase. The end of the safety phase ends one that has begun.
    #[doc(hidden)]
    pub fn outage_at(&mut self, at_ns: u64, outage: Outage, nodes: Vec<NodeId>, length_ns: u64) {
        self.outages.push((at_ns, outage, nodes, length_ns));
    }

    /// Ends the outages that have begun. Only for the liveness phase, in which there are no other faults.
    #[doc(hidden)]
    pub fn end_outages(&mut self) {
        self.ends_outages = true;
    }

    /// Adds a random delay within these bounds to every later message in one direction.
    #[doc(hidden)]
    pub fn set_link_delay(&mut self, from: NodeId, to: NodeId, delay_ns: (u64, u64)) {
        self.link_delays.push((from, to, delay_ns));
    }

    /// Holds back the bulk messages of one direction until `until_ns`, as TCP does while it retransmits. Control messages pass.
    #[doc(hidden)]
    pub fn stall_link(&mut self, from: NodeId, to: NodeId, until_ns: u64) {
        self.stalls.push((from, to, until_ns));
    }

    /// Adds this time to every later sync of the node's disk, in either phase and across restarts.
    #[doc(hidden)]
    pub fn set_sync_delay(&mut self, node: NodeId, delay_ns: u64) {
        self.sync_delays.push((node, delay_ns));
    }

    /// While the world is quiet, it starts no random fault except those of single messages.
    #[doc(hidden)]
    pub fn set_quiet(&mut self, is_quiet: bool) {
        self.is_quiet = Some(is_quiet);
    }
}
