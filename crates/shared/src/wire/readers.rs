//! Messages between a group's leader and the replicas that serve its stale reads. Variants are encoded by position: only append.

use bytes::Bytes;
use keypact_log::Position;
use serde::{Deserialize, Serialize};

use super::Token;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReaderMessage {
    Pull(Pull),
    /// The answer to a pull. It follows what was sent before, so the reader can tell whether any of that was lost.
    Status(Status),
    /// The payload is committed entries, which follow `previous`.
    Entries {
        previous: Token,
    },
    /// The payload is a chunk of the leader's checkpoint.
    Chunk(ChunkHead),
    Probe(Probe),
    /// Every write that was acknowledged before the probe was sent is at or before this position.
    Fresh(Probe, Token),
}

/// Opens a stream, or acknowledges its data.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Pull {
    /// A new number makes the leader send again whatever this pull does not acknowledge.
    pub stream: u64,
    pub last: Token,
    /// The position of the snapshot being received, and the number of its chunks that are on disk.
    pub snapshot: Option<(Token, u32)>,
    /// The reader has no memory or disk space for more.
    pub is_paused: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    pub stream: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub commit: u64,
    pub sent: Sent,
    /// Where earlier terms end in the leader's log, which tells the reader which of their writes survived.
    pub term_ends: Vec<Token>,
}

/// How far the leader has got with a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Sent {
    Nothing,
    /// Up to this index.
    Entries(u64),
    /// This many chunks of the checkpoint at this position.
    Chunks(Token, u32),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ChunkHead {
    pub position: Token,
    pub stamp_ms: u64,
    pub number: u32,
    pub is_last: bool,
}

/// Asks the leader how far a replica must have applied the log to be up to date.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Probe {
    /// The sender's process and its monotonic clock.
    pub boot_id: u64,
    pub asked_ns: u64,
    /// Reads will rely on the answer, so the leader must confirm that it still leads.
    pub is_binding: bool,
}

#[derive(Clone, Debug)]
pub struct ReaderFrame {
    pub message: ReaderMessage,
    pub payload: Bytes,
}

impl From<ReaderMessage> for ReaderFrame {
    fn from(message: ReaderMessage) -> ReaderFrame {
        ReaderFrame { message, payload: Bytes::new() }
    }
}

impl From<Position> for Token {
    fn from(Position { term, index }: Position) -> Token {
        Token { term, index }
    }
}
