//! The peer messages of cluster version 1, which later versions keep.
//!
//! ```text
//! kind u8 | ...
//!  0 group       group u64, then the Raft message
//!  1 heartbeats  wall clock u64, then one line per group, so 1,000 idle groups cost one message
//!  2 forward     postcard head, then the command
//!  3 reply       postcard head, then the value
//!  4 members     postcard: what is known of the members, and who asks to be one
//! ```

use bytes::{Buf, Bytes};
use keypact_catalog::{Member, Roster};
use keypact_coordination::raft;
use keypact_data::Command;
use keypact_protocol::{DecodeError, GroupId, NodeId, Wire};
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::varint::Writer;
use super::{forwarding, resp_value};

/// A message between nodes.
#[derive(Clone, Debug)]
pub enum PeerMessage {
    /// From one replica to another.
    Group {
        /// The group.
        group: GroupId,
        /// What its protocol says.
        message: raft::Message,
    },
    /// Several groups' heartbeats, votes, or answers to them, in one message.
    Heartbeats {
        /// The sender's wall clock, Unix milliseconds, when it sent this.
        wall_ms: u64,
        /// One line per group.
        lines: Vec<(GroupId, raft::Message)>,
    },
    /// A command for the node that leads.
    Forward(Forward),
    /// What became of it.
    ForwardReply(ForwardReply),
    /// What the sender knows of who belongs to the cluster.
    Members {
        /// All of it. The receiver answers with its own if that holds more.
        roster: Roster,
        /// The sender, if it asks to belong.
        joins: Option<Member>,
    },
}

/// A client's command on its way to the leader: one place in a numbered stream.
#[derive(Clone, Debug)]
pub struct Forward {
    /// Drawn anew in every life of the node that forwards, so that its connections are never taken for those of an earlier life.
    pub life: u64,
    /// Which stream: the connection, at the node that accepted it.
    pub session: u64,
    /// The term in which the sender knows the receiver to lead. In another term the command is refused, so that a copy which the network kept
    /// back is not carried out by a leader that has forgotten the first.
    pub term: u64,
    /// A new one after each redirect; commands of an older one are refused.
    pub generation: u64,
    /// The place in the generation, counted from 0 without gaps.
    pub place: u64,
    /// The command.
    pub command: Command,
}

/// What became of a forwarded command.
#[derive(Clone, Debug)]
pub struct ForwardReply {
    /// As in [`Forward`].
    pub life: u64,
    /// As in [`Forward`].
    pub session: u64,
    /// As in [`Forward`].
    pub generation: u64,
    /// As in [`Forward`].
    pub place: u64,
    /// The answer.
    pub resolution: Resolution,
}

/// How a forwarded command ended.
#[derive(Clone, Debug)]
pub enum Resolution {
    /// Answered: applied, or an error that the command itself earned.
    Value(Value),
    /// Not applied, and nor will be anything that follows it in its generation: resume from here at `leader`.
    Redirect {
        /// Whom to ask, if known.
        leader: Option<NodeId>,
    },
    /// As `Redirect`, because this node has forgotten the stream: resume here, as a new generation.
    Forgotten,
    /// Not applied: too much is under way.
    Overloaded,
    /// It entered a log, or may have entered one; what becomes of it is not known. Of a read: what became of those behind it is not known.
    Uncertain,
}

const GROUP: u8 = 0;
const HEARTBEATS: u8 = 1;
const FORWARD: u8 = 2;
const REPLY: u8 = 3;
pub(super) const MEMBERS: u8 = 4;

/// What is said of the members, at most, bytes.
const MEMBERS_BYTES_MAX: usize = 64 * 1024;

/// Groups in one heartbeat message, at most.
pub(crate) const HEARTBEATS_LIMIT: usize = 4_096;

impl Wire for PeerMessage {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            PeerMessage::Group { group, message } => {
                out.push(GROUP);
                out.extend_from_slice(&group.0.to_le_bytes());
                message.encode(out);
            }
            PeerMessage::Heartbeats { wall_ms, lines } => encode_heartbeats(*wall_ms, lines, out),
            PeerMessage::Forward(forward) => forwarding::finish_command(
                &mut Writer::new(FORWARD),
                forward.term,
                forward.id(),
                &forward.command,
                out,
            ),
            PeerMessage::ForwardReply(reply) => {
                forwarding::finish_reply(&mut Writer::new(REPLY), reply, resp_value::encode, out)
            }
            PeerMessage::Members { roster, joins } => {
                out.push(MEMBERS);
                encode_head(&(roster, joins), out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<PeerMessage, DecodeError> {
        let Some(&kind) = bytes.first() else { return Err(DecodeError::new("a peer message")) };
        bytes.advance(1);
        match kind {
            GROUP => {
                let group = GroupId(take_u64(&mut bytes)?);
                Ok(PeerMessage::Group { group, message: raft::Message::decode(bytes)? })
            }
            HEARTBEATS => decode_heartbeats(bytes),
            FORWARD => forwarding::decode_command(bytes).map(PeerMessage::Forward),
            REPLY => forwarding::decode_reply(bytes, resp_value::decode).map(PeerMessage::ForwardReply),
            MEMBERS => decode_members(&bytes).map(|(message, _)| message),
            _ => Err(DecodeError::new("a known kind of peer message")),
        }
    }
}

pub(super) fn take_u64(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    bytes.try_get_u64_le().map_err(|_| DecodeError::new("a number"))
}

fn take_u32(bytes: &mut Bytes) -> Result<u32, DecodeError> {
    bytes.try_get_u32_le().map_err(|_| DecodeError::new("a number"))
}

fn encode_heartbeats(wall_ms: u64, lines: &[(GroupId, raft::Message)], out: &mut Vec<u8>) {
    assert!(lines.len() <= HEARTBEATS_LIMIT, "the sender splits longer lists");
    out.push(HEARTBEATS);
    out.extend_from_slice(&wall_ms.to_le_bytes());
    for (group, message) in lines {
        out.extend_from_slice(&group.0.to_le_bytes());
        let length_at = out.len();
        out.extend_from_slice(&[0; 4]);
        message.encode(out);
        let length = u32::try_from(out.len() - length_at - 4).expect("heartbeats are small");
        out[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
    }
}

fn decode_heartbeats(mut bytes: Bytes) -> Result<PeerMessage, DecodeError> {
    let wall_ms = take_u64(&mut bytes)?;
    let mut lines = Vec::new();
    while !bytes.is_empty() {
        if lines.len() == HEARTBEATS_LIMIT {
            return Err(DecodeError::new("fewer heartbeats in a message"));
        }
        let group = GroupId(take_u64(&mut bytes)?);
        let length = take_u32(&mut bytes)? as usize;
        if bytes.len() < length {
            return Err(DecodeError::new("a whole heartbeat"));
        }
        lines.push((group, raft::Message::decode(bytes.split_to(length))?));
    }
    Ok(PeerMessage::Heartbeats { wall_ms, lines })
}

/// Also returns the bytes that follow the message.
pub(super) fn decode_members(bytes: &[u8]) -> Result<(PeerMessage, &[u8]), DecodeError> {
    let error = DecodeError::new("what a peer knows of the members");
    if bytes.len() > MEMBERS_BYTES_MAX {
        return Err(error);
    }
    let ((roster, joins), rest) =
        postcard::take_from_bytes::<(Roster, Option<Member>)>(bytes).map_err(|_| error)?;
    if roster.is_sound() { Ok((PeerMessage::Members { roster, joins }, rest)) } else { Err(error) }
}

pub(super) fn encode_head<T: Serialize>(head: &T, out: &mut Vec<u8>) {
    postcard::to_extend(head, out).expect("a vector takes any length");
}

pub(super) fn take_head<T: for<'de> Deserialize<'de>>(bytes: &mut Bytes) -> Result<T, DecodeError> {
    let (head, rest) =
        postcard::take_from_bytes::<T>(bytes).map_err(|_| DecodeError::new("a peer message's head"))?;
    let used = bytes.len() - rest.len();
    bytes.advance(used);
    Ok(head)
}
