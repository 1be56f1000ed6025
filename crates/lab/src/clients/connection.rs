//! The state of one client's connection: its calls in flight, and the pushes that came early.

use std::collections::{BTreeMap, VecDeque};

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::Violation;

use super::unexpected;

/// The message of the `UNCERTAIN` that stands for a missing reply.
pub(crate) const NO_REPLY: &str = "no reply";
/// The message of the `CLUSTERDOWN` that stands for a command that reached no node.
pub(crate) const NO_CONNECTION: &str = "connection refused";

/// Where and when a call ran.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) node: Option<NodeId>,
    pub(crate) sent_ns: u64,
    pub(crate) now_ns: u64,
}

/// The end of a call.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    /// One for each command.
    pub(crate) replies: Vec<Value>,
    /// When each reply arrived.
    pub(crate) returned_ns: Vec<u64>,
    /// The place of the first command on its connection.
    pub(crate) first_place: u64,
    pub(crate) node: Option<NodeId>,
    pub(crate) sent_ns: u64,
    pub(crate) now_ns: u64,
    /// Whether the connection has failed, so that the driver made up some replies.
    pub(crate) is_broken: bool,
}

impl Answer {
    pub(crate) fn span(&self) -> Span {
        Span { node: self.node, sent_ns: self.sent_ns, now_ns: self.now_ns }
    }

    pub(crate) fn last(&self) -> &Value {
        self.replies.last().expect("a call has a command")
    }

    /// The last reply that is an error.
    pub(crate) fn error(&self) -> Option<&Value> {
        self.replies.iter().rfind(|reply| matches!(reply, Value::Error(_)))
    }
}

/// A call in flight.
#[derive(Debug)]
pub(super) struct Call<T> {
    pub(super) purpose: T,
    /// Identifies the wake-up for its timeout.
    pub(super) token: u64,
    pub(super) node: Option<NodeId>,
    pub(super) sent_ns: u64,
    pub(super) first_place: u64,
    /// The names of the workload's commands, if they were sent while the cluster was calm.
    pub(super) calm_names: Option<Vec<&'static str>>,
    /// The number of leading commands that the driver added. The workload does not see their replies.
    pub(super) prelude: usize,
    /// Each reply that has arrived, with its time.
    pub(super) replies: Vec<Option<(Value, u64)>>,
}

impl<T> Call<T> {
    /// The commands that the driver added must not fail.
    pub(super) fn check_prelude(&self) -> Result<(), Violation> {
        for (reply, _) in self.replies[..self.prelude].iter().flatten() {
            if !reply.is_ok() {
                return Err(unexpected(reply));
            }
        }
        Ok(())
    }

    /// The commands from `refused_place` on never reached a node.
    pub(super) fn into_answer(self, refused_place: u64, now_ns: u64) -> (T, Answer) {
        let is_broken = self.replies.iter().any(Option::is_none);
        let fill = |(place, reply): (u64, Option<(Value, u64)>)| match reply {
            Some(reply) => reply,
            None if place >= refused_place => (Value::error("CLUSTERDOWN", NO_CONNECTION), now_ns),
            None => (Value::error("UNCERTAIN", NO_REPLY), now_ns),
        };
        let (replies, returned_ns) =
            (self.first_place..).zip(self.replies).skip(self.prelude).map(fill).unzip();
        let first_place = self.first_place + self.prelude as u64;
        let sent_ns = self.sent_ns;
        (
            self.purpose,
            Answer { replies, returned_ns, first_place, node: self.node, sent_ns, now_ns, is_broken },
        )
    }
}

#[derive(Debug)]
pub(super) struct Connection<T> {
    /// `None` while the client is not connected.
    pub(super) node: Option<NodeId>,
    /// Counts the client's connections.
    pub(super) number: u64,
    pub(super) next_place: u64,
    pub(super) database: u8,
    pub(super) calls: VecDeque<Call<T>>,
    /// The simulator reorders what a node sends, so pushes wait here for their predecessors.
    early_pushes: BTreeMap<u64, Value>,
    next_push: u64,
}

impl<T> Connection<T> {
    pub(super) fn new(node: Option<NodeId>, number: u64) -> Connection<T> {
        Connection {
            node,
            number,
            next_place: 0,
            database: 0,
            calls: VecDeque::new(),
            early_pushes: BTreeMap::new(),
            next_push: 0,
        }
    }

    pub(super) fn is_current(&self, number: u64) -> bool {
        self.node.is_some() && self.number == number
    }

    /// Stores a reply, or returns it if no command awaits it.
    pub(super) fn store_reply(&mut self, place: u64, reply: Value, now_ns: u64) -> Result<(), Value> {
        let slot = self.calls.iter_mut().find_map(|call| {
            let offset = place.checked_sub(call.first_place)?;
            call.replies.get_mut(usize::try_from(offset).ok()?)
        });
        let Some(slot @ None) = slot else { return Err(reply) };
        *slot = Some((reply, now_ns));
        Ok(())
    }

    /// Removes a call that has all its replies.
    pub(super) fn pop_complete(&mut self) -> Option<Call<T>> {
        let at = self.calls.iter().position(|call| call.replies.iter().all(Option::is_some))?;
        self.calls.remove(at)
    }

    pub(super) fn store_push(&mut self, number: u64, push: Value) {
        self.early_pushes.insert(number, push);
    }

    /// Removes the next push, if it has arrived and the client is still connected.
    pub(super) fn pop_push(&mut self) -> Option<Value> {
        self.node?;
        let push = self.early_pushes.remove(&self.next_push)?;
        self.next_push += 1;
        Some(push)
    }
}
