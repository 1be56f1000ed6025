//! The server commands whose reply covers all cores of a host.
//!
//! The client's core asks its siblings in a survey. Every core takes its *part*, which is a copy of what the command reads, and then
//! applies the command's effect, if it has one. The client's core merges the parts, and answers from them as one node would.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};

use super::cluster_clients::COMMAND_BYTES_MAX;
use super::cursors::{self, Visits};
use super::tasks::Caller;
use crate::connection::Port;
use crate::cores::survey::Surveys;
use crate::cores::{self, Message};
use crate::host::Host;
use crate::setup::Setup;

/// A sibling that has not answered after this long is left out.
const PATIENCE_NS: u64 = 1_000_000_000;
/// A save or a query has its own limits, and reports a failure by itself. This only ends the wait for an answer that was lost.
const LONG_PATIENCE_NS: u64 = 3_600 * PATIENCE_NS;

/// What a command needs from each core.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// A fresh report for the ledger.
    Figures,
    Clients,
    CommandLog,
    Spikes,
    Denials,
    Memory,
    /// The time of its last save.
    LastSave,
    /// Its reply to the command, which must succeed at all of them.
    Effect,
    /// The same, once its save has ended.
    Save,
    /// The confirmation that it sends the lines of `MONITOR`.
    Monitor,
    /// Only this core takes part. It holds the cursor, and sends its reply.
    Cursor(NodeId),
    /// Likewise for a cursor that this core is to open, because the client's core has no capacity for it.
    NewCursor(NodeId),
    /// The reply of one member, which need not be a sibling, to a [relayed command](super::relay).
    Relay,
}

impl Topic {
    pub(crate) fn of(command: &Command) -> Option<Topic> {
        let name = command.spec().name;
        Some(match name.split_once('|').unwrap_or((name, "")) {
            (_, "help") => return None,
            ("info", _) | ("latency", "histogram") => Topic::Figures,
            ("client", "list" | "kill" | "unblock") => Topic::Clients,
            ("slowlog" | "commandlog", _) => Topic::CommandLog,
            ("latency", _) => Topic::Spikes,
            ("acl", "log") if command.arguments().len() <= 3 => Topic::Denials,
            ("memory", "stats" | "doctor") => Topic::Memory,
            ("lastsave", _) => Topic::LastSave,
            ("bgsave" | "bgrewriteaof", _) | ("memory", "purge") => Topic::Effect,
            ("save", _) => Topic::Save,
            ("monitor", _) => Topic::Monitor,
            _ => return None,
        })
    }

    /// The topic of a command, if it covers the host on this connection.
    pub(crate) fn of_client(host: &Host, setup: &Setup, id: SessionId, command: &Command) -> Option<Topic> {
        if !cores::shares_figures(&host.node) {
            return None;
        }
        if let Some(owner) = cursors::owner(host, id, command) {
            return Some(Topic::Cursor(owner));
        }
        let port = host.world.clients.get(id)?.port;
        Topic::of(command).filter(|topic| match topic {
            // These cover the host at every port, or else the whole cluster.
            Topic::Clients => !setup.options.cluster_clients,
            _ => port == Port::Client,
        })
    }
}

/// Where a reply goes.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    Reply(Caller),
    /// Into the reply to this connection's `EXEC`, in place of a [`placeholder`].
    Step(SessionId),
}

impl Destination {
    pub(crate) fn session(self) -> SessionId {
        match self {
            Destination::Reply((id, _)) | Destination::Step(id) => id,
        }
    }
}

/// A client's command that waits for the cores.
pub(crate) struct Pending {
    pub(crate) command: Command,
    pub(crate) topic: Topic,
    pub(crate) destination: Destination,
    /// The ledger's period when it began.
    pub(crate) period: u64,
}

/// The reply to an `EXEC`, while some of its elements are placeholders.
struct PartialExec {
    seq: u64,
    replies: Vec<Value>,
    /// The positions of the placeholders, by their surveys.
    missing: SortedMap<u64, usize>,
}

/// Stands for the outcome of a survey in the reply to `EXEC`. No command replies with a push that has only a number.
pub(crate) fn placeholder(survey: u64) -> Value {
    Value::Push(vec![Value::Integer(survey.cast_signed())])
}

fn survey_of(reply: &Value) -> Option<u64> {
    match reply {
        Value::Push(items) if let [Value::Integer(survey)] = items[..] => Some(survey.cast_unsigned()),
        _ => None,
    }
}

/// The commands of this core's clients that wait for the other cores, and those that it runs for theirs.
#[derive(Default)]
pub(crate) struct HostCommands {
    pub(crate) surveys: Surveys<Pending>,
    pub(crate) visits: Visits,
    execs: SortedMap<SessionId, PartialExec>,
}

/// Refuses a command that is too long to be sent to the other cores.
pub(crate) fn check_length(command: &Command) -> Result<(), ErrorReply> {
    if command.arguments().buffer.len() > COMMAND_BYTES_MAX {
        return Err(ErrorReply::err(format!(
            "with cores, this command has at most {COMMAND_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

impl HostCommands {
    pub(super) fn is_empty(&self) -> bool {
        self.surveys.is_empty() && self.visits.is_empty()
    }

    pub(crate) fn relay_count(&self) -> usize {
        self.surveys.waiters().filter(|pending| pending.topic == Topic::Relay).count()
    }

    /// Asks the siblings, and returns the id of the survey. It also waits for this core's own part.
    pub(crate) fn ask(&mut self, host: &mut Host, pending: Pending) -> u64 {
        let words = pending.command.arguments().iter().map(<[u8]>::to_vec).collect();
        let (siblings, patience_ns, visitor) = match pending.topic {
            Topic::Cursor(owner) | Topic::NewCursor(owner) => {
                let visitor = cursors::visitor(host, pending.destination.session(), &pending.command);
                (vec![owner], LONG_PATIENCE_NS, visitor)
            }
            Topic::Save => (cores::live_siblings(host), LONG_PATIENCE_NS, None),
            _ => (cores::live_siblings(host), PATIENCE_NS, None),
        };
        let request = |id| Message::Ask { id, words, visitor };
        let survey = self.surveys.start(host, siblings, request, patience_ns, pending);
        self.surveys.expect(survey, host.node.id());
        host.poll_timer.poll_soon();
        survey
    }

    /// Returns the reply to an `EXEC` if it is whole. Otherwise it is kept, and sent once its surveys have ended.
    pub(crate) fn complete_exec(&mut self, (id, seq): Caller, reply: Value) -> Option<Value> {
        if self.surveys.is_empty() {
            return Some(reply);
        }
        let Value::Array(replies) = reply else { return Some(reply) };
        let positions = replies.iter().enumerate().filter_map(|(at, reply)| Some((survey_of(reply)?, at)));
        let missing: SortedMap<u64, usize> = positions.collect();
        if missing.is_empty() {
            return Some(Value::Array(replies));
        }
        self.execs.insert(id, PartialExec { seq, replies, missing });
        None
    }

    /// Takes the reply for which a survey was made.
    pub(crate) fn deliver(&mut self, host: &mut Host, survey: u64, destination: Destination, reply: Value) {
        let id = match destination {
            Destination::Reply((id, seq)) => return host.world.clients.reply(id, seq, reply),
            Destination::Step(id) => id,
        };
        let Some(mut exec) = self.execs.remove(&id) else { return };
        if let Some(at) = exec.missing.remove(&survey) {
            exec.replies[at] = reply;
        }
        if exec.missing.is_empty() {
            host.world.clients.reply(id, exec.seq, Value::Array(exec.replies));
        } else {
            self.execs.insert(id, exec);
        }
    }
}
