//! How a replica tells the router that a command has ended, or may be able to proceed.

use keypact_data::Command;
use keypact_protocol::GroupId;
use keypact_resp::Value;

use crate::ids::SessionId;
use crate::wire::Token;

/// The stream that a command belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Origin {
    Local(SessionId),
    /// One generation of a stream forwarded by another node.
    Remote(u64),
}

/// Identifies a command to whoever submitted it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    pub origin: Origin,
    pub number: u64,
}

/// How a command ended at a replica.
#[derive(Debug)]
pub enum Ending {
    /// The reply, and the log position of a write.
    Reply(Value, Option<Token>),
    /// Not applied, and no later write of its stream was either: it may go to another node.
    Retry(Box<Command>),
    /// Not applied, because the partition does not own the keys.
    WrongPartition(Box<Command>),
    Overloaded,
    Uncertain,
}

#[derive(Debug)]
pub struct Completion {
    pub group: GroupId,
    pub ticket: Ticket,
    pub ending: Ending,
}

/// Commands that may be able to proceed.
#[derive(Clone, Copy, Debug)]
pub enum Resume {
    Stream(GroupId, Origin),
    Connection(SessionId),
}
