//! The interface for checking cluster-wide invariants.

use std::fmt;

use keypact_protocol::NodeId;

use crate::{ClientId, Counters, Process};

/// A failed check, which ends the run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The violated property's name, in kebab case.
    pub property: &'static str,
    /// A description of the offending state or event.
    pub detail: String,
}

impl Violation {
    /// Creates a violation of `property`, described by `detail`.
    #[must_use]
    pub fn new(property: &'static str, detail: impl Into<String>) -> Violation {
        Violation { property, detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

/// Read-only hooks that see every process, for checking cluster-wide invariants.
///
/// Returning a [`Violation`] ends the run. The hooks are called for every event, so keep their work
/// incremental. Every `now_ns` is true time.
pub trait Observer<P: Process> {
    /// Called after `process` has started and recovered from `disk`, before its first effects are executed.
    fn started(&mut self, now_ns: u64, node: NodeId, process: &P, disk: &P::Disk) -> Result<(), Violation> {
        let _ = (now_ns, node, process, disk);
        Ok(())
    }

    /// Called after `process` has handled a batch, before the batch's effects are executed.
    fn stepped(&mut self, now_ns: u64, node: NodeId, process: &P, disk: &P::Disk) -> Result<(), Violation> {
        let _ = (now_ns, node, process, disk);
        Ok(())
    }

    /// Called when the network drops a message as it is sent.
    #[doc(hidden)]
    fn lost(&mut self, now_ns: u64, from: NodeId, to: NodeId) {
        let _ = (now_ns, from, to);
    }

    /// Called when a process sends `message`, whether or not it will arrive.
    fn sent(&mut self, now_ns: u64, from: NodeId, to: NodeId, message: &P::Message) -> Result<(), Violation> {
        let _ = (now_ns, from, to, message);
        Ok(())
    }

    /// Called when `node` replies to `client`, whether or not the reply will arrive.
    fn replied(
        &mut self,
        now_ns: u64,
        node: NodeId,
        client: ClientId,
        reply: &P::Reply,
    ) -> Result<(), Violation> {
        let _ = (now_ns, node, client, reply);
        Ok(())
    }

    /// Called after a process has crashed. `disk` holds what survived.
    fn crashed(&mut self, now_ns: u64, node: NodeId, disk: &P::Disk) -> Result<(), Violation> {
        let _ = (now_ns, node, disk);
        Ok(())
    }

    /// Called with the final state of each incarnation of a process, just before a crash or at the end of the
    /// run.
    fn ended(&mut self, node: NodeId, process: &P) {
        let _ = (node, process);
    }

    /// Returns whether `process` was removed from the cluster. It may never learn of that, so it is excluded
    /// from the convergence check and from the clients' final check.
    fn is_dismissed(&self, now_ns: u64, node: NodeId, process: &P) -> bool {
        let _ = (now_ns, node, process);
        false
    }

    /// Adds the observer's coverage counts to `counters`. Called once, at the end of a run.
    fn count(&self, counters: &mut Counters) {
        let _ = counters;
    }
}

/// An observer that checks nothing.
impl<P: Process> Observer<P> for () {}

/// Runs both observers, in order.
impl<P: Process, A: Observer<P>, B: Observer<P>> Observer<P> for (A, B) {
    fn started(&mut self, now_ns: u64, node: NodeId, process: &P, disk: &P::Disk) -> Result<(), Violation> {
        self.0.started(now_ns, node, process, disk)?;
        self.1.started(now_ns, node, process, disk)
    }

    fn stepped(&mut self, now_ns: u64, node: NodeId, process: &P, disk: &P::Disk) -> Result<(), Violation> {
        self.0.stepped(now_ns, node, process, disk)?;
        self.1.stepped(now_ns, node, process, disk)
    }

    fn lost(&mut self, now_ns: u64, from: NodeId, to: NodeId) {
        self.0.lost(now_ns, from, to);
        self.1.lost(now_ns, from, to);
    }

    fn sent(&mut self, now_ns: u64, from: NodeId, to: NodeId, message: &P::Message) -> Result<(), Violation> {
        self.0.sent(now_ns, from, to, message)?;
        self.1.sent(now_ns, from, to, message)
    }

    fn replied(
        &mut self,
        now_ns: u64,
        node: NodeId,
        client: ClientId,
        reply: &P::Reply,
    ) -> Result<(), Violation> {
        self.0.replied(now_ns, node, client, reply)?;
        self.1.replied(now_ns, node, client, reply)
    }

    fn crashed(&mut self, now_ns: u64, node: NodeId, disk: &P::Disk) -> Result<(), Violation> {
        self.0.crashed(now_ns, node, disk)?;
        self.1.crashed(now_ns, node, disk)
    }

    fn ended(&mut self, node: NodeId, process: &P) {
        self.0.ended(node, process);
        self.1.ended(node, process);
    }

    fn is_dismissed(&self, now_ns: u64, node: NodeId, process: &P) -> bool {
        self.0.is_dismissed(now_ns, node, process) || self.1.is_dismissed(now_ns, node, process)
    }

    fn count(&self, counters: &mut Counters) {
        self.0.count(counters);
        self.1.count(counters);
    }
}
