//! The one driver of all simulated clients of whole nodes.
//!
//! A [`Workload`] decides what its clients send and checks what they are told. The [`Driver`] does everything else: it opens connections,
//! numbers commands, matches replies, orders pushes and enforces timeouts. A [`Mix`] runs several workloads against one cluster.
//!
//! A client sends *calls*. A call is a pipeline of commands, and it ends exactly once, in an [`Answer`] with one reply for each command:
//!
//! ```text
//! pause ─▶ Workload::act ─▶ Client::call ─▶ all replies, a timeout or a refusal ─▶ Workload::answered ─▶ pause
//! ```
//! After a timeout or a reset the missing replies are `UNCERTAIN`. A command that a stopped node refused gets `CLUSTERDOWN`, and so do those behind
//! it, because a node executes nothing after a gap in a connection. Workloads thus handle a broken connection like any other error.

mod client;
mod conditions;
mod connection;
mod driver;
mod mix;
#[cfg(test)]
mod tests;

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{Counters, Judged, Process, Violation};

pub(crate) use self::client::{Client, Controls, parse_command};
pub(crate) use self::conditions::is_unavailable;
pub(crate) use self::connection::{Answer, NO_CONNECTION, NO_REPLY, Span};
pub(crate) use self::driver::{ACT, Driver};
pub(crate) use self::mix::{Director, Mix, Phase};
use crate::node::process::{NodeReply, NodeRequest};

/// A simulated process that runs a whole node.
pub(crate) trait WholeNode: Process<Request = NodeRequest, Reply = NodeReply> {
    fn node(&self) -> &Node;
}

/// What some clients do, and what must hold for them.
pub(crate) trait Workload {
    /// What the workload remembers about a call until its answer.
    type Purpose;

    /// The number of clients. Their indices start at 0.
    fn clients(&self) -> usize;

    /// The most calls that one client has in flight.
    fn window(&self) -> usize {
        1
    }

    /// Lets a client make calls. It need not make any.
    fn act(&mut self, client: &mut Client<'_, Self::Purpose>);

    /// Takes the end of a call.
    fn answered(
        &mut self,
        client: &mut Client<'_, Self::Purpose>,
        purpose: Self::Purpose,
        answer: Answer,
    ) -> Result<(), Violation>;

    /// Takes a connection's pushes, in the order in which the node sent them.
    fn pushed(&mut self, _: &mut Client<'_, Self::Purpose>, push: Value) -> Result<(), Violation> {
        Err(unexpected(&push))
    }

    /// How long a client without calls in flight waits before it acts. With `None` it waits for [`Client::wake`]. The driver asks again
    /// when the faults end.
    fn pause_ns(&mut self, client: &mut Client<'_, Self::Purpose>) -> Option<u64>;

    /// Tells the workload that the faults have ended.
    fn heal(&mut self, _now_ns: u64) {}

    /// Describes what the clients must still achieve after the faults, if anything.
    fn unfinished(&self) -> Option<String>;

    /// Checks the whole history, once the running `nodes` have converged.
    fn judge(&self, _nodes: &[&Node]) -> Result<(), Violation> {
        Ok(())
    }

    /// Adds the workload's coverage counters.
    fn count(&self, _: &mut Counters) {}
}

/// The counter of the histories that workloads judge.
pub(crate) const HISTORY_CHECKED: &str = "history-checked";

/// The histories of a run in which the workloads found no violation. Their checks need no search, so none is undecided.
pub(crate) fn judged(counters: &Counters) -> Judged {
    Judged::all_right(counters.of(HISTORY_CHECKED))
}

/// The violation for a reply that its command must never get.
pub(crate) fn unexpected(reply: &Value) -> Violation {
    Violation::new("expected-reply", format!("unexpected reply {reply:?}"))
}

/// Whether a reply is an error with this code.
pub(crate) fn has_error_code(reply: &Value, code: &str) -> bool {
    matches!(reply, Value::Error(error) if error.code == code)
}

/// Whether a planned stop has given up on the command. The model of the front end asserts that the node is stopping.
pub(crate) fn is_cut_short(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if error.message.starts_with("the node stopped before"))
}

/// Turns a condition into the result of a check.
pub(crate) fn require(
    holds: bool,
    property: &'static str,
    detail: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(property, detail())) }
}
