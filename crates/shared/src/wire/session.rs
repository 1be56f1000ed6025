//! Messages between the session modules of two nodes: a postcard header, then an encoded command if there is one.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

/// How often a waiter's node renews its registration.
pub const RENEW_NS: u64 = 1_000_000_000;

#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupId")]
struct Group(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeId")]
struct Node(u64);

/// Identifies a blocked command. The client's node issues it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub since_ms: u64,
    #[serde(with = "Node")]
    pub node: NodeId,
    pub id: u64,
}

impl Ticket {
    /// No ticket is lower.
    pub const FIRST: Ticket = Ticket { since_ms: 0, node: NodeId(0), id: 0 };
}

/// A waiter's position in its queues. A leader assigns it and the client's node keeps it, so a new leader can restore the order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Position {
    pub since_ms: u64,
    /// The order of arrival at the leader, for waiters of one millisecond.
    pub sequence: u64,
}

/// One node's part of the reply to a publish or `PUBSUB` command, or the sum of several.
#[derive(Default, Debug, Serialize, Deserialize)]
pub struct Tally {
    pub counts: Vec<u32>,
    pub names: BTreeSet<Vec<u8>>,
}

/// New variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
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
    /// [`Message::Arrive`] with the client's connection, by which the leader recognizes its attempts. This and the following messages
    /// need `Feature::WaiterTurns`.
    Enter {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
        session: u64,
    },
    /// An answer to [`Message::Enter`]: the command is queued, and none of its keys has anything for it.
    Empty {
        ticket: Ticket,
        position: Position,
    },
    /// [`Message::Wait`] with the client's connection.
    Register {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
        position: Option<Position>,
        session: u64,
    },
    /// Renews waiters: those without an attempt in flight, and those with one.
    Renew {
        #[serde(with = "Group")]
        group: GroupId,
        idle: Vec<Ticket>,
        attempting: Vec<Ticket>,
    },
    /// The answer to [`Message::Renew`] if idle waiters are not registered.
    Unknown {
        tickets: Vec<Ticket>,
    },
    /// The attempt that was sent for this waiter should take nothing.
    Withdraw {
        #[serde(with = "Group")]
        group: GroupId,
        ticket: Ticket,
    },
    /// Starts or renews the sender's subscription to changed keys. This and [`Message::Report`] need `Feature::Tracking`.
    Subscribe {
        id: u64,
    },
    Report(super::tracking::Report),
    /// Messages of a script that this connection of the sender has run. It needs `Feature::ScriptMessages`.
    Scripted {
        session: u64,
        slice: super::script_messages::Slice,
    },
}

impl Message {
    /// The group, if the message is from a waiter to its leader.
    pub fn leader_group(&self) -> Option<GroupId> {
        match *self {
            Message::Wait { group, .. }
            | Message::Leave { group, .. }
            | Message::Arrive { group, .. }
            | Message::Enter { group, .. }
            | Message::Register { group, .. }
            | Message::Renew { group, .. }
            | Message::Withdraw { group, .. } => Some(group),
            _ => None,
        }
    }

    pub fn encode(&self, command: Option<&Command>) -> Bytes {
        let header = Bytes::from(postcard::to_vec(self).expect("encoding into memory cannot fail"));
        let Some(command) = command else { return header };
        let mut bytes = BytesMut::from(header);
        command.encode(&mut bytes);
        bytes.freeze()
    }

    pub fn decode(bytes: &Bytes) -> Option<(Message, Option<Command>)> {
        let (message, rest) = postcard::take_from_bytes(bytes).ok()?;
        // Copied, because a waiter would keep the whole receive buffer alive.
        Some((message, Command::decode(Bytes::copy_from_slice(rest)).ok()))
    }
}
