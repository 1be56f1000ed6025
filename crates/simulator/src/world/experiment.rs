//! Manual fault injection and per-node statistics, for experiments.

use keypact_protocol::NodeId;

use super::{Event, World};
use crate::{ClientId, Clients, Loss, Observer, Process, Violation};

/// A node's cumulative work, over all its incarnations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Work {
    /// The number of messages sent to peers, including lost ones.
    pub messages: u64,
    /// The total size of those messages, or 0 unless [`crate::Costs`] enables counting.
    pub bytes: u64,
    /// The number of replies sent to clients.
    pub replies: u64,
    /// The total simulated processing time, in nanoseconds. On a shared host, it includes that of syncs.
    pub busy_ns: u64,
}

impl<P: Process, C: Clients<P>, O: Observer<P>> World<P, C, O> {
    fn index_of(&self, node: NodeId) -> usize {
        let index = self.nodes.iter().position(|each| each.id == node);
        index.expect("the node is in this world")
    }

    /// Returns the work that `node` has done so far.
    #[must_use]
    pub fn work(&self, node: NodeId) -> Work {
        self.nodes[self.index_of(node)].work
    }

    /// Returns the process of `node`, or `None` while it is down.
    #[must_use]
    pub fn process(&self, node: NodeId) -> Option<&P> {
        self.nodes[self.index_of(node)].process.as_ref()
    }

    /// Returns the clients mutably, for example to change the workload. They can act on a change only in
    /// their next callback; see [`World::wake_client`].
    pub fn clients_mut(&mut self) -> &mut C {
        &mut self.clients
    }

    /// Schedules a call of [`Clients::wake`] after this delay.
    pub fn wake_client(&mut self, after_ns: u64, client: ClientId, token: u64) {
        self.queue.push(self.now_ns + after_ns, Event::ClientWake { client, token });
    }

    /// Sets a constant one-way delay between clients and nodes, independent of the delay between nodes.
    pub fn set_client_delay(&mut self, delay_ns: u64) {
        self.client_delay_ns = Some(delay_ns);
    }

    /// Partitions the network in both directions between every node in `one` and every node in `other`, until
    /// [`World::mend`]. The two groups must be disjoint.
    pub fn cut_between(&mut self, one: &[NodeId], other: &[NodeId]) {
        for from in one {
            for to in other {
                let (from, to) = (self.index_of(*from), self.index_of(*to));
                assert!(from != to, "the two sides are disjoint");
                self.network.cut(&vec![(from, to), (to, from)]);
            }
        }
    }

    /// Heals all network partitions, except injected ones that block a single traffic class.
    pub fn mend(&mut self) {
        self.network.mend_all();
    }

    /// Crashes the process of `node`, whose disk suffers `loss`. It stays down until [`World::revive`]. Its
    /// peers get delayed "unreachable" hints.
    ///
    /// # Errors
    /// A violation from the observer.
    pub fn kill(&mut self, node: NodeId, loss: Loss) -> Result<(), Violation> {
        let index = self.index_of(node);
        self.end_process(index, loss)
    }

    /// Restarts the process of `node` from its disk. Does nothing if it is running, or has refused to start
    /// before.
    ///
    /// # Errors
    /// A violation from the observer, or a refusal to start on an undamaged disk.
    pub fn revive(&mut self, node: NodeId) -> Result<(), Violation> {
        let index = self.index_of(node);
        self.start_node(index)
    }

    /// Pauses the process of `node`, as SIGSTOP does. Its inputs queue up until [`World::resume`].
    ///
    /// # Errors
    /// A violation from the observer.
    pub fn pause(&mut self, node: NodeId) -> Result<(), Violation> {
        let index = self.index_of(node);
        self.change_stopped(index, 1, false)
    }

    /// Undoes one [`World::pause`]. The process then handles its queued inputs as one batch.
    ///
    /// # Errors
    /// A violation in that step.
    ///
    /// # Panics
    /// If the node is not paused.
    pub fn resume(&mut self, node: NodeId) -> Result<(), Violation> {
        let index = self.index_of(node);
        self.change_stopped(index, -1, false)
    }

    /// Multiplies the processing time of `node` by `factor` from now on; 1 restores normal speed. Panics if
    /// `factor` is 0.
    pub fn slow(&mut self, node: NodeId, factor: u64) {
        assert!(factor > 0, "the slowdown factor must be at least 1");
        let index = self.index_of(node);
        self.nodes[index].slow = factor;
    }

    /// Schedules the restart of a crashed process at true time `at_ns`.
    pub(super) fn restart_at(&mut self, index: usize, at_ns: u64) {
        self.queue.push(at_ns, Event::Restart { node: index as u16 });
    }
}
