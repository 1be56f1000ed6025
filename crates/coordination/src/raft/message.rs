//! The messages between Raft members.
//!
//! A message is encoded as a postcard header, followed by the already encoded entries or by a snapshot's
//! metadata and chunk data.

use alloc::vec::Vec;
use core::convert::Infallible;

use bytes::{Buf, Bytes};
use keypact_log::{Entry, Kind, Position};
use keypact_protocol::{DecodeError, Incarnation, NodeId, SnapshotChunk, Wire};
use serde::{Deserialize, Serialize};

use super::{Change, ChangeRefusal, Membership};

/// The maximum size of a snapshot chunk's data, in bytes.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The maximum size of a snapshot's metadata, in bytes.
pub const META_BYTES_MAX: usize = 1024;
/// The largest term or index that decoding accepts. No real group reaches it, and it keeps later arithmetic
/// from overflowing.
pub(super) const COUNT_MAX: u64 = 1 << 62;

/// A Raft message: a [`Body`] with the sender's term and incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's term.
    pub term: u64,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The request or reply.
    pub body: Body,
}

/// The requests and replies of the Raft protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender (thesis, 9.6). It changes neither the receiver's
    /// term nor its vote.
    PreVote {
        /// The term in which the sender would campaign.
        next_term: u64,
        /// The position of the sender's last log entry.
        last: Position,
    },
    /// The reply to [`Body::PreVote`].
    PreVoteReply {
        /// The `next_term` of the request.
        next_term: u64,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// The paper's RequestVote: asks for a vote in the message's term.
    Vote {
        /// The position of the candidate's last log entry.
        last: Position,
        /// The leader requested this election with [`Body::TimeoutNow`], so the receiver may vote despite
        /// recent contact with that leader.
        transfer: bool,
    },
    /// The reply to [`Body::Vote`].
    VoteReply {
        /// Whether the vote was granted.
        granted: bool,
        /// The incarnation of the candidate that asked. A later incarnation of the same node must not count
        /// the vote.
        candidate: Incarnation,
    },
    /// The paper's AppendEntries: replicates entries from the leader.
    Append {
        /// The position of the entry that precedes `entries`, which the receiver's log must contain.
        prev: Position,
        /// The entries to append, with consecutive indices.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: u64,
        /// The index up to which every member has the log on disk. The receiver may evict those entries from
        /// memory.
        shared: u64,
        /// The leader's newest confirmation round.
        round: u64,
    },
    /// The reply to [`Body::Append`].
    AppendReply {
        /// The `round` of the request.
        round: u64,
        /// Whether the entries were accepted.
        outcome: AppendOutcome,
    },
    /// Asserts leadership and advances the commit index. It is separate from [`Body::Append`] so that a node
    /// can coalesce the heartbeats of many groups.
    Heartbeat {
        /// The last committed entry that the receiver is known to have. The term is included because a
        /// receiver that has since lost its disk may have another entry at that index. A receiver whose
        /// replication has stalled gets the leader's last committed entry.
        commit: Position,
        /// The leader's newest confirmation round; 0 announces that heartbeats stop (see
        /// [`super::Raft::quiesce_after`]).
        round: u64,
    },
    /// The reply to [`Body::Heartbeat`]. With round 0, it only informs a stale leader of the sender's term.
    HeartbeatReply {
        /// The `round` of the request.
        round: u64,
    },
    /// The paper's InstallSnapshot: one chunk of the leader's checkpoint.
    Snapshot {
        /// The chunk, with the snapshot's metadata.
        chunk: SnapshotChunk,
    },
    /// The reply to a batch of [`Body::Snapshot`] chunks.
    SnapshotReply {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The progress of the transfer.
        outcome: SnapshotOutcome,
    },
    /// Tells the target of a leadership transfer to start an election immediately (thesis, 3.10).
    TimeoutNow,
    /// Asks the leader to change the membership. The sender must be [`super::OPERATOR`].
    Change(Change),
    /// Asks the leader to transfer leadership. The sender must be [`super::OPERATOR`].
    Transfer {
        /// The voter that should become leader.
        to: NodeId,
    },
    /// The reply to [`Body::Change`] or [`Body::Transfer`]. `Ok` means that the operation has started, not
    /// that it has completed.
    Answer(Result<(), ChangeRefusal>),
}

/// A follower's result for a [`Body::Append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The follower's log matches the leader's up to `index`, and is durable up to there.
    Match {
        /// The last matching index.
        index: u64,
    },
    /// The consistency check failed: the follower lacks the leader's entry at `prev_index`. The hints let the
    /// leader skip a whole term when it backtracks.
    Conflict {
        /// The `prev.index` of the rejected append.
        prev_index: u64,
        /// The term of the follower's entry at `prev_index`; 0 if its log is shorter.
        hint_term: u64,
        /// The follower's first uncommitted index with `hint_term`; if its log is shorter, the index after
        /// its last entry.
        hint_index: u64,
    },
}

/// A follower's progress in receiving a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotOutcome {
    /// The follower needs more chunks.
    Next {
        /// The next chunk that it expects; 0 restarts the transfer.
        chunk: u32,
    },
    /// The follower durably has everything up to the snapshot's index, from the snapshot or from its own log.
    Installed,
}

/// The serializable form of [`Position`].
#[derive(Clone, Copy, Serialize, Deserialize)]
struct WirePosition {
    index: u64,
    term: u64,
}

impl From<Position> for WirePosition {
    fn from(position: Position) -> WirePosition {
        WirePosition { index: position.index, term: position.term }
    }
}

impl From<WirePosition> for Position {
    fn from(wire: WirePosition) -> Position {
        Position { index: wire.index, term: wire.term }
    }
}

/// The postcard-encoded prefix of a [`Message`].
#[derive(Serialize, Deserialize)]
struct Header {
    term: u64,
    incarnation: u64,
    body: WireBody,
}

/// A [`Body`] without its entries or snapshot data.
#[derive(Serialize, Deserialize)]
enum WireBody {
    PreVote { next_term: u64, last: WirePosition },
    PreVoteReply { next_term: u64, granted: bool },
    Vote { last: WirePosition, transfer: bool },
    VoteReply { granted: bool, candidate: u64 },
    Append { prev: WirePosition, commit: u64, shared: u64, round: u64 },
    AppendReply { round: u64, outcome: AppendOutcome },
    Heartbeat { commit: WirePosition, round: u64 },
    HeartbeatReply { round: u64 },
    Snapshot { meta_len: u32, chunk: u32, last: bool },
    SnapshotReply { index: u64, outcome: SnapshotOutcome },
    TimeoutNow,
    Change(Change),
    Transfer { to: u64 },
    Answer(Result<(), ChangeRefusal>),
}

impl WireBody {
    /// The largest term or index in the body, for the check against [`COUNT_MAX`].
    fn largest_count(&self) -> u64 {
        match *self {
            WireBody::PreVote { next_term, last } => next_term.max(last.index).max(last.term),
            WireBody::PreVoteReply { next_term, .. } => next_term,
            WireBody::Vote { last, .. } => last.index.max(last.term),
            WireBody::Append { prev, commit, shared, .. } => {
                prev.index.max(prev.term).max(commit).max(shared)
            }
            WireBody::AppendReply { outcome: AppendOutcome::Match { index }, .. } => index,
            WireBody::AppendReply {
                outcome: AppendOutcome::Conflict { prev_index, hint_term, hint_index },
                ..
            } => prev_index.max(hint_term).max(hint_index),
            WireBody::Heartbeat { commit, .. } => commit.index.max(commit.term),
            WireBody::SnapshotReply { index, .. } => index,
            WireBody::VoteReply { .. }
            | WireBody::HeartbeatReply { .. }
            | WireBody::Snapshot { .. }
            | WireBody::TimeoutNow
            | WireBody::Change(_)
            | WireBody::Transfer { .. }
            | WireBody::Answer(_) => 0,
        }
    }
}

impl Message {
    fn header(&self) -> Header {
        let body = match &self.body {
            Body::PreVote { next_term, last } => {
                WireBody::PreVote { next_term: *next_term, last: (*last).into() }
            }
            Body::PreVoteReply { next_term, granted } => {
                WireBody::PreVoteReply { next_term: *next_term, granted: *granted }
            }
            Body::Vote { last, transfer } => WireBody::Vote { last: (*last).into(), transfer: *transfer },
            Body::VoteReply { granted, candidate } => {
                WireBody::VoteReply { granted: *granted, candidate: candidate.0 }
            }
            Body::Append { prev, commit, shared, round, .. } => {
                WireBody::Append { prev: (*prev).into(), commit: *commit, shared: *shared, round: *round }
            }
            Body::AppendReply { round, outcome } => {
                WireBody::AppendReply { round: *round, outcome: *outcome }
            }
            Body::Heartbeat { commit, round } => {
                WireBody::Heartbeat { commit: (*commit).into(), round: *round }
            }
            Body::HeartbeatReply { round } => WireBody::HeartbeatReply { round: *round },
            Body::Snapshot { chunk } => WireBody::Snapshot {
                meta_len: u32::try_from(chunk.meta.len()).expect("metadata is smaller than 4 GiB"),
                chunk: chunk.chunk,
                last: chunk.last,
            },
            Body::SnapshotReply { index, outcome } => {
                WireBody::SnapshotReply { index: *index, outcome: *outcome }
            }
            Body::TimeoutNow => WireBody::TimeoutNow,
            Body::Change(change) => WireBody::Change(change.clone()),
            Body::Transfer { to } => WireBody::Transfer { to: to.0 },
            Body::Answer(outcome) => WireBody::Answer(*outcome),
        };
        Header { term: self.term, incarnation: self.incarnation.0, body }
    }
}

impl Body {
    /// Whether this is a request from a leader or candidate. Requests are accepted from non-members, because
    /// the receiver's configuration may be out of date.
    pub(super) fn is_request(&self) -> bool {
        match self {
            Body::PreVote { .. }
            | Body::Vote { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Snapshot { .. }
            | Body::TimeoutNow => true,
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
            | Body::Change(_)
            | Body::Transfer { .. }
            | Body::Answer(_) => false,
        }
    }
}

/// Appends to a vector. Postcard writes a few bytes at a time, for which a call of `memcpy` costs more than a loop.
struct Appender<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Appender<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        postcard::serialize_with_flavor(&self.header(), Appender(out)).expect("a Vec can grow");
        match &self.body {
            Body::Append { entries, .. } => {
                out.reserve(entries.iter().map(Entry::len_bytes).sum());
                for entry in entries {
                    out.extend_from_slice(entry.bytes());
                }
            }
            Body::Snapshot { chunk } => {
                assert!(chunk.meta.len() <= META_BYTES_MAX, "metadata is within its size limit");
                assert!(chunk.bytes.len() <= CHUNK_BYTES_MAX, "the chunk is within its size limit");
                out.extend_from_slice(&chunk.meta);
                out.extend_from_slice(&chunk.bytes);
            }
            _ => {}
        }
    }

    fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let (header, rest) = postcard::take_from_bytes::<Header>(&bytes)
            .map_err(|_| DecodeError::new("a Raft message header"))?;
        let (header_bytes, mut rest) = (bytes.len() - rest.len(), bytes);
        rest.advance(header_bytes);
        if header.term > COUNT_MAX || header.body.largest_count() > COUNT_MAX {
            return Err(DecodeError::new("a term or index below 2^62"));
        }
        let body = match header.body {
            WireBody::PreVote { next_term, last } => Body::PreVote { next_term, last: last.into() },
            WireBody::PreVoteReply { next_term, granted } => Body::PreVoteReply { next_term, granted },
            WireBody::Vote { last, transfer } => Body::Vote { last: last.into(), transfer },
            WireBody::VoteReply { granted, candidate } => {
                Body::VoteReply { granted, candidate: Incarnation(candidate) }
            }
            WireBody::Append { prev, commit, shared, round } => {
                let entries = take_entries(prev.into(), header.term, &mut rest)?;
                Body::Append { prev: prev.into(), entries, commit, shared, round }
            }
            WireBody::AppendReply { round, outcome } => Body::AppendReply { round, outcome },
            WireBody::Heartbeat { commit, round } => Body::Heartbeat { commit: commit.into(), round },
            WireBody::HeartbeatReply { round } => Body::HeartbeatReply { round },
            WireBody::Snapshot { meta_len, chunk, last } => {
                let meta_len = meta_len as usize;
                if meta_len > META_BYTES_MAX || meta_len > rest.len() {
                    return Err(DecodeError::new("a snapshot's metadata"));
                }
                let meta = rest.split_to(meta_len);
                if rest.len() > CHUNK_BYTES_MAX {
                    return Err(DecodeError::new("a snapshot chunk of at most 256 KiB"));
                }
                let bytes = core::mem::take(&mut rest);
                Body::Snapshot { chunk: SnapshotChunk { meta, chunk, bytes, last } }
            }
            WireBody::SnapshotReply { index, outcome } => Body::SnapshotReply { index, outcome },
            WireBody::TimeoutNow => Body::TimeoutNow,
            WireBody::Change(change) => Body::Change(change),
            WireBody::Transfer { to } => Body::Transfer { to: NodeId(to) },
            WireBody::Answer(outcome) => Body::Answer(outcome),
        };
        if !rest.is_empty() {
            return Err(DecodeError::new("the end of a Raft message"));
        }
        Ok(Message { term: header.term, incarnation: Incarnation(header.incarnation), body })
    }
}

/// Decodes the rest of an append as entries, and validates what the handlers rely on: indices follow `prev`
/// without gaps, terms neither decrease nor exceed the sender's `term`, and configuration entries are valid.
fn take_entries(prev: Position, term: u64, rest: &mut Bytes) -> Result<Vec<Entry>, DecodeError> {
    let mut entries = Vec::new();
    let mut before = prev;
    while !rest.is_empty() {
        let entry = Entry::take(rest)?;
        if before.index.checked_add(1) != Some(entry.index()) {
            return Err(DecodeError::new("entries without gaps"));
        }
        if entry.term() < before.term || entry.term() > term {
            return Err(DecodeError::new("entries with valid terms"));
        }
        if entry.header().kind == Kind::Membership {
            Membership::decode(&entry.command())?;
        }
        before = Position { index: entry.index(), term: entry.term() };
        if entries.is_empty() {
            // The others probably have about the same size.
            entries.reserve_exact((1 + rest.len().div_ceil(entry.len_bytes())).min(1024));
        }
        entries.push(entry);
    }
    Ok(entries)
}
