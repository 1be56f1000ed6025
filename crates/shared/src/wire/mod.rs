//! Frames between nodes.
//!
//! The first byte is the kind. Kinds 0 to 4 are the messages of cluster version 1 (`message.rs`). Version 1 ignores bytes after a
//! roster, so that is where a node advertises its versions. All other kinds are sent only from cluster version 2 on.

pub mod accesses;
pub mod batch;
pub mod capacity;
pub mod forwarding;
pub mod message;
pub mod overlay;
pub mod parts;
pub mod readers;
pub mod resp_value;
pub mod script_messages;
pub mod session;
pub mod slowness;
pub mod tracking;
pub mod value;
mod varint;

use bytes::{Buf, Bytes};
use keypact_protocol::{DecodeError, GroupId, NodeId, Wire};
use message::{Forward, ForwardReply, PeerMessage, encode_head, take_head, take_u64};
use serde::{Deserialize, Serialize};

use crate::ids::Module;

const SIGNAL: u8 = 5;
const REPLICA: u8 = 6;
const MODULE: u8 = 7;
const FORWARD: u8 = 8;
const REPLY: u8 = 9;
const PART: u8 = 10;
const DRIVER: u8 = 11;
const OVERLAY: u8 = 12;
const CAPACITY: u8 = 16;
const READER: u8 = 20;
const BATCH: u8 = 21;
/// The term, followed by the same as [`FORWARD`].
const FORWARD_IN_TERM: u8 = 22;
/// A [`Timestamp`], followed by a frame of any other kind.
const TIMED: u8 = 23;
const ACCESSES: u8 = 28;

/// Why a group's commands are waiting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Cause {
    /// A transaction holds locks here, and waits for a job elsewhere. A transaction does not pass this on, or two could keep each other
    /// alive forever.
    Locks,
    /// The replica has jobs, or is logging a large transaction.
    Jobs,
}

/// A message between nodes. Its first encoded byte is below 64.
#[derive(Clone, Debug)]
pub struct PeerFrame(#[doc(hidden)] pub Frame);

/// The position of a write in its group's log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Token {
    pub term: u64,
    pub index: u64,
}

impl Token {
    /// Asks for a linearizable read. A leader of any release makes one for a position beyond the end of its log.
    pub const LATEST: Token = Token { term: u64::MAX, index: u64::MAX };
}

/// The cluster's time at the sender of a frame.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Timestamp {
    pub unix_ns: u64,
    /// Otherwise it is only a lower bound.
    pub is_confirmed: bool,
}

/// What a node advertises during an upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Versions {
    pub(crate) supported: u32,
    pub(crate) directory: u32,
}

/// Small node-level messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Signal {
    /// The node-level heartbeat. `wants_frequent`: the sender's replicas depend on the receiver's heartbeats.
    Ping {
        boot_id: u64,
        wall_ms: u64,
        wants_frequent: bool,
    },
    /// Sent only by releases without worker threads: the sender is handling a payload of this size, which may delay its heartbeats.
    Busy {
        bytes: usize,
    },
    /// For `WAIT`: how many followers have this write?
    CountCopies {
        session: u64,
        group: u64,
        token: Token,
    },
    Copies {
        session: u64,
        group: u64,
        token: Token,
        count: u64,
    },
    NotLeader {
        group: u64,
        leader: Option<u64>,
    },
    /// The sender leads the group, and its commands wait for work that is progressing.
    Working {
        group: u64,
        cause: Cause,
    },
    Inquire(Inquiry),
    /// The answer to an inquiry, if the replica has ever had long work.
    Status(Inquiry, StreamStatus),
    /// For `WAITAOF`: is this write on the receiver's disk? Only a yes is answered.
    AskSynced {
        session: u64,
        group: u64,
        token: Token,
    },
    Synced {
        session: u64,
        group: u64,
        token: Token,
        leads: bool,
    },
    /// Measures the round trip. `sent_ns` is on the monotonic clock of the sender's process.
    Probe {
        boot_id: u64,
        sent_ns: u64,
    },
    /// Returns a probe's fields.
    Echo {
        boot_id: u64,
        sent_ns: u64,
    },
    /// Replaces `Ping` in the regular rounds.
    TimedPing {
        boot_id: u64,
        wall_ms: u64,
        wants_frequent: bool,
        timings: slowness::Timings,
    },
    /// The sender no longer waits for the part of a query in this generation of a stream, and sends no more in it.
    Abandon(Inquiry),
    /// The receiver should begin no large reply to the sender for this long. With 0, it may continue.
    PauseReplies {
        for_ms: u32,
    },
    /// Accompanies the pings of a node whose disk is slow, or whose process stalls.
    Delays(slowness::DelayReport),
}

/// Asks about the oldest unanswered command of a forwarded stream.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Inquiry {
    /// The asking node's boot id.
    pub boot_id: u64,
    pub session: u64,
    pub group: u64,
    pub generation: u64,
    pub place: u64,
    /// The asking node's monotonic clock.
    pub asked_ns: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StreamStatus {
    /// The command is running, or is the next to start.
    pub has_command: bool,
    /// The time since the replica last showed progress.
    pub idle_ns: u64,
    /// At a leader: it has applied no command of the stream from this place on.
    pub unapplied_from: Option<u64>,
}

/// What accompanies a forwarded command from version 2 on.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Conditions {
    /// The catalog revision by which the sender routed it.
    pub revision: u64,
    /// A write that this read must see.
    pub after: Option<Token>,
    /// From version 4 on, the only term of the group in which a write may start. It has its own kind of frame, because this format cannot grow.
    #[serde(skip)]
    pub term: Option<u64>,
}

#[derive(Clone, Debug)]
pub enum Frame {
    Message(PeerMessage),
    /// A [`PeerMessage::Members`] followed by the sender's versions.
    Advertisement(PeerMessage, Versions),
    Signal(Signal),
    /// A message of a protocol other than Raft.
    Replica {
        group: GroupId,
        bytes: Bytes,
    },
    Module {
        module: Module,
        bytes: Bytes,
    },
    /// `forward.term` holds the receiver's boot id.
    Forward {
        group: GroupId,
        conditions: Conditions,
        forward: Forward,
    },
    /// `token` is the position of a write. With a redirect it names only the term of the leader.
    Reply {
        group: GroupId,
        token: Option<Token>,
        reply: ForwardReply,
    },
    Reader {
        group: GroupId,
        frame: readers::ReaderFrame,
    },
    Timed(Timestamp, Box<PeerFrame>),
    Part(parts::Part),
    Driver(Bytes),
    Overlay(overlay::OverlayFrame),
    Capacity(capacity::Message),
    Accesses(accesses::Message),
    /// A batch as it is sent, and as it is decoded.
    EncodedBatch(batch::EncodedBatch),
    Batch(Vec<PeerFrame>),
}

impl PeerFrame {
    /// A frame from one driver to another, which the node ignores. Only for cluster version 2 and later.
    #[must_use]
    pub fn for_driver(payload: Bytes) -> PeerFrame {
        PeerFrame(Frame::Driver(payload))
    }

    /// The payload of a frame made by [`PeerFrame::for_driver`].
    #[must_use]
    pub fn driver_payload(&self) -> Option<&Bytes> {
        if let Frame::Driver(payload) = &self.0 { Some(payload) } else { None }
    }

    /// The sender and payload of a frame made by [`PeerFrame::for_driver`] that has arrived from `link`, directly or through relays.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn driver_message(&self, link: NodeId) -> Option<(NodeId, &[u8])> {
        match &self.0 {
            Frame::Driver(payload) => Some((link, payload)),
            Frame::Overlay(overlay::OverlayFrame::Relayed(envelope, bytes))
                if envelope.remaining.is_empty() =>
            {
                Some((NodeId(envelope.origin), bytes.strip_prefix(&[DRIVER])?))
            }
            _ => None,
        }
    }

    /// Whether it holds a reply to a forwarded command, or a part of one. A driver should queue these rather than drop them.
    #[must_use]
    pub fn is_reply(&self) -> bool {
        match &self.0 {
            Frame::Reply { .. } | Frame::Part(_) | Frame::Message(PeerMessage::ForwardReply(_)) => true,
            Frame::Overlay(overlay::OverlayFrame::Relayed(envelope, _)) => envelope.is_reply,
            Frame::Timed(_, frame) => frame.is_reply(),
            Frame::EncodedBatch(batch) => batch.has_reply,
            Frame::Batch(frames) => frames.iter().any(PeerFrame::is_reply),
            _ => false,
        }
    }

    /// How many messages it holds.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn message_count(&self) -> usize {
        match &self.0 {
            Frame::Timed(_, frame) => frame.message_count(),
            Frame::EncodedBatch(batch) => batch.count,
            Frame::Batch(frames) => frames.len(),
            _ => 1,
        }
    }

    /// The message as cluster version 1 reads it; `None` for a frame of a later version.
    #[must_use]
    pub fn into_message(self) -> Option<PeerMessage> {
        match self.0 {
            Frame::Message(message) | Frame::Advertisement(message, _) => Some(message),
            _ => None,
        }
    }
}

impl From<PeerMessage> for PeerFrame {
    fn from(message: PeerMessage) -> PeerFrame {
        PeerFrame(Frame::Message(message))
    }
}

impl Wire for PeerFrame {
    fn encode(&self, out: &mut Vec<u8>) {
        match &self.0 {
            Frame::Message(message) => message.encode(out),
            Frame::Advertisement(message, versions) => {
                message.encode(out);
                encode_head(versions, out);
            }
            Frame::Signal(signal) => encode_head(&(SIGNAL, signal), out),
            Frame::Capacity(message) => encode_head(&(CAPACITY, message), out),
            Frame::Accesses(message) => encode_head(&(ACCESSES, message), out),
            Frame::Replica { group, bytes } => {
                out.push(REPLICA);
                out.extend_from_slice(&group.0.to_le_bytes());
                out.extend_from_slice(bytes);
            }
            Frame::Module { module, bytes } => {
                encode_head(&(MODULE, module), out);
                out.extend_from_slice(bytes);
            }
            Frame::Forward { group, conditions, forward } => forwarding::encode_command(
                *group,
                conditions,
                forward.term,
                forward.id(),
                &forward.command,
                out,
            ),
            Frame::Reply { group, token, reply } => forwarding::finish_reply(
                &mut forwarding::begin_reply(*group, *token),
                reply,
                value::encode,
                out,
            ),
            Frame::Reader { group, frame } => {
                encode_head(&(READER, group.0, &frame.message), out);
                out.extend_from_slice(&frame.payload);
            }
            Frame::Timed(time, frame) => {
                encode_head(&(TIMED, time), out);
                frame.encode(out);
            }
            Frame::Driver(payload) => {
                out.push(DRIVER);
                out.extend_from_slice(payload);
            }
            Frame::Overlay(frame) => {
                out.push(OVERLAY);
                frame.encode(out);
            }
            Frame::EncodedBatch(batch) => {
                out.push(BATCH);
                out.extend_from_slice(&batch.bytes);
            }
            Frame::Batch(frames) => {
                out.push(BATCH);
                frames.iter().for_each(|frame| batch::append(out, |out| frame.encode(out)));
            }
            Frame::Part(part) => {
                encode_head(&(PART, part.id, part.offset, part.total), out);
                out.extend_from_slice(&part.bytes);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<PeerFrame, DecodeError> {
        let Some(&kind) = bytes.first().filter(|kind| **kind >= message::MEMBERS) else {
            return PeerMessage::decode(bytes).map(PeerFrame::from);
        };
        bytes.advance(1);
        Ok(PeerFrame(match kind {
            message::MEMBERS => match message::decode_members(&bytes)? {
                (message, []) => Frame::Message(message),
                (message, rest) => Frame::Advertisement(message, take_head(&mut bytes.slice_ref(rest))?),
            },
            SIGNAL => Frame::Signal(take_head(&mut bytes)?),
            CAPACITY => Frame::Capacity(take_head(&mut bytes)?),
            ACCESSES => Frame::Accesses(take_head(&mut bytes)?),
            REPLICA => Frame::Replica { group: GroupId(take_u64(&mut bytes)?), bytes },
            MODULE => Frame::Module { module: take_head(&mut bytes)?, bytes },
            FORWARD | FORWARD_IN_TERM => forwarding::decode_command_frame(kind, bytes)?,
            REPLY => forwarding::decode_reply_frame(bytes)?,
            READER => {
                let (group, message) = take_head(&mut bytes)?;
                Frame::Reader {
                    group: GroupId(group),
                    frame: readers::ReaderFrame { message, payload: bytes },
                }
            }
            BATCH => Frame::Batch(batch::decode(bytes)?),
            TIMED => match take_head(&mut bytes)? {
                _ if bytes.first() == Some(&TIMED) => return Err(DecodeError::new("one time in a frame")),
                time => Frame::Timed(time, Box::new(PeerFrame::decode(bytes)?)),
            },
            DRIVER => Frame::Driver(bytes),
            OVERLAY => Frame::Overlay(overlay::OverlayFrame::decode(bytes)?),
            PART => {
                let (id, offset, total) = take_head(&mut bytes)?;
                Frame::Part(parts::Part { id, offset, total, bytes })
            }
            _ => return Err(DecodeError::new("a known kind of peer frame")),
        }))
    }
}
