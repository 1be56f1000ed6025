//! What the cores contribute to a [command that covers their host](crate::commands::host_wide), and how that becomes one reply.

use bytes::Bytes;
use keypact_data::Command;
use keypact_node::internal::CURSORS_FULL;
use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value, binary};
use serde::{Deserialize, Serialize};

use crate::access::log::Log;
use crate::commands::cluster_clients::{Request, Tally};
use crate::commands::host_wide::Topic;
use crate::commands::{acl, relay};
use crate::figures::memory::Summary;
use crate::host::Host;
use crate::statistics::command_log::{self, Excerpt};
use crate::statistics::latency::{self, Events};
use crate::text::{Reply, integer};
use crate::users::Users;

const CURSOR_LOST: ErrorReply =
    ErrorReply::fixed("Cursor", "not found; the core that held it has stopped responding");

/// One core's contribution to a reply. Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(super) enum Part {
    Done,
    /// In the binary form of [`Value`].
    Reply(Vec<u8>),
    Clients(Tally),
    CommandLog(Excerpt),
    Spikes(Events),
    Denials(Log),
    Memory(Summary),
    /// In Unix seconds.
    LastSave(u64),
}

impl Part {
    pub(super) fn of_reply(reply: &Value) -> Part {
        let mut bytes = Vec::new();
        binary::encode(reply, &mut bytes);
        Part::Reply(bytes)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector takes any length")
    }
}

/// The parts of one reply, by their kinds.
#[derive(Default)]
pub(super) struct Parts {
    replies: Vec<Value>,
    clients: Tally,
    excerpts: Vec<Excerpt>,
    spikes: Vec<Events>,
    denials: Vec<Log>,
    memory: Summary,
    save_times: Vec<u64>,
}

impl Parts {
    pub(super) fn decode(host: &Host, answers: SortedMap<NodeId, Vec<u8>>) -> Parts {
        let mut parts = Parts::default();
        for (node, answer) in answers {
            let Ok(part) = postcard::from_bytes(&answer) else { continue };
            match part {
                Part::Done => {}
                Part::Reply(bytes) => parts.replies.extend(binary::decode(Bytes::from(bytes))),
                Part::Clients(tally) => parts.clients.add(tally),
                Part::CommandLog(excerpt) => parts.excerpts.push(excerpt),
                Part::Spikes(events) => parts.spikes.push(events),
                Part::Denials(log) => parts.denials.push(log),
                Part::Memory(summary) => {
                    let number = host.node.members().core_of(node).map_or(1, |core| core.number);
                    parts.memory.add(number, summary);
                }
                Part::LastSave(seconds) => parts.save_times.push(seconds),
            }
        }
        parts
    }

    /// The reply to a command that needs nothing but its parts.
    pub(super) fn reply(self, host: &Host, users: &Users, topic: Topic, command: &Command) -> Reply {
        match topic {
            Topic::Clients => {
                let (_, finish) = Request::parse(users, command)?;
                finish(self.clients)
            }
            Topic::CommandLog => {
                Ok(command_log::Request::parse(subcommand(command), command)?.reply(self.excerpts))
            }
            Topic::Spikes => {
                let mut spikes = host.world.clients.statistics.spikes.merged(self.spikes.into_iter());
                latency::execute_on_spikes(&mut spikes, subcommand(command), command)
            }
            Topic::Denials => acl::execute_log(&mut Log::merged(self.denials), command, host.context.now_ns),
            Topic::Memory => Ok(self.memory.reply(subcommand(command))),
            // A client that waits for this time to change must wait for the slowest core.
            Topic::LastSave => Ok(integer(self.save_times.into_iter().min().unwrap_or(0))),
            Topic::Effect | Topic::Save => {
                let is_error = |reply: &Value| matches!(reply, Value::Error(_));
                Ok(self.replies.into_iter().max_by_key(is_error).unwrap_or_else(Value::ok))
            }
            Topic::Cursor(_) => self.replies.into_iter().next().ok_or(CURSOR_LOST),
            Topic::NewCursor(_) => self.replies.into_iter().next().ok_or(CURSORS_FULL),
            Topic::Relay => self.replies.into_iter().next().ok_or(relay::NO_REPLY),
            Topic::Figures | Topic::Monitor => unreachable!("these need the whole front end"),
        }
    }
}

/// Such as `get` for `SLOWLOG GET`.
pub(super) fn subcommand(command: &Command) -> &'static str {
    command.spec().name.split_once('|').map_or("", |(_, subcommand)| subcommand)
}
