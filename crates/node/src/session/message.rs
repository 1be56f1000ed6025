//! Messages between the session modules of two nodes: a postcard header, then an encoded command if there is one.

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use crate::Traffic;
use crate::pubsub::Tally;
use crate::services::Services;

#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupId")]
struct Group(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeId")]
struct Node(u64);

/// Identifies a blocked command. The client's node issues it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(super) since_ms: u64,
    #[serde(with = "Node")]
    pub(super) node: NodeId,
    pub(super) id: u64,
}

/// A waiter's position in its queues. A leader assigns it and the client's node keeps it, so a new leader can restore the order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(super) since_ms: u64,
    /// The order of arrival at the leader, for waiters of one millisecond.
    pub(super) sequence: u64,
}

/// New variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Registers or renews a waiter. Carries its command.
    Wait {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
        position: Option<Position>,
    },
    Leave {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
    },
    /// It is this waiter's turn to make an attempt.
    Wake {
        ticket: Ticket,
        key_is_gone: bool,
    },
    NotLeader {
        ticket: Ticket,
    },
    /// Carries a publish or `PUBSUB` command. Without an id it is not answered.
    Ask {
        id: Option<u64>,
    },
    Answer {
        id: u64,
        tally: Tally,
    },
    /// `notify-keyspace-events` was set.
    Notifications {
        classes: u16,
    },
    /// Asks whether a new blocking command, which it carries, may make its first attempt.
    Arrive {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
    },
    /// The answer to [`Message::Arrive`]. A queued command is registered behind older waiters.
    Arrived {
        ticket: Ticket,
        position: Position,
        is_queued: bool,
    },
    /// `SCRIPT KILL` or `FUNCTION KILL`. This and its answer need `Feature::ScriptKill`.
    Kill {
        id: u64,
        is_function: bool,
    },
    Killed {
        id: u64,
        has_killed: bool,
    },
}

impl Message {
    /// All of them use the bulk connection, which orders them with forwarded commands and replies.
    pub(crate) fn send(&self, cx: &mut Services<'_>, to: &[NodeId], command: Option<&Command>) {
        if to.is_empty() {
            return;
        }
        let mut bytes = postcard::to_extend(self, BytesMut::new()).expect("encoding into memory cannot fail");
        if let Some(command) = command {
            command.encode(&mut bytes);
        }
        let bytes = bytes.freeze();
        for &node in to {
            cx.send(node, Traffic::Bulk, bytes.clone());
        }
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<(Message, Option<Command>)> {
        let (message, rest) = postcard::take_from_bytes(bytes).ok()?;
        // Copied, because a waiter would keep the whole receive buffer alive.
        Some((message, Command::decode(Bytes::copy_from_slice(rest)).ok()))
    }
}
