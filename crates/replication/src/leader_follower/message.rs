//! The messages between members, and between a member and the catalog.
//!
//! The encoding is a postcard header followed by the raw entries, or by a snapshot's metadata and chunk.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, NodeId, SnapshotChunk, Wire};
use serde::{Deserialize, Serialize};

use crate::shared::codec::{self, take_chunk, take_entries};

/// A leader-follower message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's epoch. For [`Body::Seal`] and [`Body::Assign`], the epoch being announced.
    pub epoch: u64,
    /// The type and content of the message.
    pub body: Body,
}

/// The type and content of a [`Message`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Leader to follower: new entries, or a heartbeat if there are none.
    Append {
        /// The position that precedes the first entry.
        prev: Position,
        /// Consecutive log entries.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: u64,
        /// The follower's latest `sent_ns`, echoed to bound its staleness: `commit` covers every write
        /// acknowledged before that time. 0 if the leader cannot guarantee this, for example without a lease.
        echo_ns: u64,
    },
    /// Follower to leader: the reply to [`Body::Append`].
    AppendReply {
        /// Whether the logs match, and up to which index.
        outcome: AppendOutcome,
        /// The follower's clock when it replied. The leader returns it as [`Body::Append::echo_ns`].
        sent_ns: u64,
    },
    /// Leader to follower: one chunk of a snapshot.
    Snapshot {
        /// The index of the leader's last log entry.
        log_end: u64,
        /// The snapshot's metadata and one part of its content.
        chunk: SnapshotChunk,
    },
    /// Follower to leader: the reply to [`Body::Snapshot`].
    SnapshotReply {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The chunk to send next, or why no more are needed.
        outcome: SnapshotOutcome,
    },
    /// Catalog to member: durably reject all earlier epochs, then report the end of the log.
    Seal,
    /// Member to catalog: the reply to [`Body::Seal`].
    Sealed {
        /// The position of the member's last log entry.
        last: Position,
        /// The member's commit index. It may have applied the entries up to there, so it cannot truncate
        /// them.
        visible: u64,
    },
    /// Catalog to member: activates an epoch and names its leader. It may be sent repeatedly.
    Assign {
        /// The leader of the epoch.
        leader: NodeId,
        /// The last position of the log that the epoch starts from. Entries that other members hold beyond it
        /// are lost.
        after: Position,
    },
    /// Member to catalog: reports a log suffix that conflicts with the leader's log, or that a snapshot will
    /// replace. The member keeps the suffix until it receives [`Body::Noted`].
    Tail {
        /// The position of the member's last log entry.
        last: Position,
        /// The position that precedes `entries`.
        before: Position,
        /// The first entries that may be lost, up to the member's `loss_list_bytes`.
        entries: Vec<Entry>,
    },
    /// Catalog to member: the loss reported in [`Body::Tail`] is durably recorded, so the suffix may be
    /// discarded.
    Noted {
        /// The `last` of the report being answered.
        last: Position,
        /// The index up to which the member's log matches the current leader's.
        kept: u64,
    },
    /// Leader to catalog: requests a lease renewal.
    Renew {
        /// The leader's clock when it sent the request. The grant echoes it.
        sent_ns: u64,
        /// The index of the leader's last log entry.
        last: u64,
    },
    /// Member to catalog: the member led this epoch before it restarted, and will not lead it again.
    Resigned,
    /// Member to catalog: the member lost its data directory, and with it what it acknowledged and sealed, so
    /// it asks to be admitted. Sent with epoch 0.
    Replaced {
        /// Identifies the process with the new data directory.
        token: u64,
    },
    /// Catalog to member: admits a replaced member from this epoch on. The epoch began after the loss, so
    /// none of the member's earlier acknowledgements counts in it.
    Admit {
        /// The token of the [`Body::Replaced`] being answered.
        token: u64,
    },
    /// Catalog to leader: grants a lease. Unless the leader is sealed first, no other member is promoted for
    /// `lease_ns` after it sent its request.
    Grant {
        /// The `sent_ns` of the [`Body::Renew`] being answered.
        sent_ns: u64,
        /// The duration of the lease, in nanoseconds on the catalog's clock.
        lease_ns: u64,
        /// The highest index that the leader may assign. This bounds the loss if the leader never returns.
        allowed: u64,
    },
}

/// A follower's response to an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The follower accepted the append. Its log matches the leader's up to `index`, and is as durable as its
    /// [`Durability`](super::Durability) requires.
    Match {
        /// The last matching index.
        index: u64,
    },
    /// The follower could not match `prev_index`: its entry there is missing, different or compacted.
    Conflict {
        /// The index of `prev` in the rejected append.
        prev_index: u64,
        /// The index from which the leader should retry.
        next: u64,
    },
    /// The follower has applied entries that the leader lacks. It serves no reads until a snapshot replaces
    /// its state.
    Diverged {
        /// The index up to which the follower knows that its log matches the leader's. It has applied more
        /// than that. Only a snapshot that reaches this index may replace its log.
        agreed: u64,
    },
}

/// A follower's response to a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotOutcome {
    /// Requests a chunk. A request for chunk 0 restarts the transfer.
    Next {
        /// The number of the requested chunk.
        chunk: u32,
    },
    /// The follower durably holds everything up to the snapshot's index.
    Installed,
    /// The follower's own checkpoint is newer than the snapshot and within the leader's log. The leader
    /// should compare the logs there instead.
    Ahead {
        /// The index at which the follower's checkpoint ends.
        base: u64,
    },
}

/// The postcard-encoded part of a message.
#[derive(Serialize, Deserialize)]
struct Header {
    epoch: u64,
    body: HeaderBody,
}

/// A [`Body`] without its payload. A position is (index, epoch).
#[derive(Serialize, Deserialize)]
enum HeaderBody {
    Append { prev: (u64, u64), commit: u64, echo_ns: u64 },
    AppendReply { outcome: AppendOutcome, sent_ns: u64 },
    Snapshot { log_end: u64, meta_len: u32, chunk: u32, last: bool },
    SnapshotReply { index: u64, outcome: SnapshotOutcome },
    Seal,
    Sealed { last: (u64, u64), visible: u64 },
    Assign { leader: u64, after: (u64, u64) },
    Tail { last: (u64, u64), before: (u64, u64) },
    Noted { last: (u64, u64), kept: u64 },
    Renew { sent_ns: u64, last: u64 },
    Resigned,
    Grant { sent_ns: u64, lease_ns: u64, allowed: u64 },
    Replaced { token: u64 },
    Admit { token: u64 },
}

impl HeaderBody {
    /// The largest epoch, index or time in the body that is later used in arithmetic.
    fn largest_count(&self) -> u64 {
        match *self {
            HeaderBody::Append { prev, commit, echo_ns } => prev.0.max(prev.1).max(commit).max(echo_ns),
            HeaderBody::AppendReply { outcome, sent_ns } => outcome.largest_count().max(sent_ns),
            HeaderBody::SnapshotReply { index, outcome: SnapshotOutcome::Ahead { base } } => index.max(base),
            HeaderBody::SnapshotReply { index, .. } | HeaderBody::Snapshot { log_end: index, .. } => index,
            HeaderBody::Sealed { last, visible } => last.0.max(last.1).max(visible),
            HeaderBody::Tail { last, before } => last.0.max(last.1).max(before.0).max(before.1),
            HeaderBody::Noted { last, kept } => last.0.max(last.1).max(kept),
            HeaderBody::Assign { after, .. } => after.0.max(after.1),
            HeaderBody::Renew { sent_ns, last } => sent_ns.max(last),
            HeaderBody::Grant { sent_ns, lease_ns, allowed } => sent_ns.max(lease_ns).max(allowed),
            // Tokens are only compared, so any value is safe.
            HeaderBody::Seal
            | HeaderBody::Resigned
            | HeaderBody::Replaced { .. }
            | HeaderBody::Admit { .. } => 0,
        }
    }
}

impl AppendOutcome {
    fn largest_count(self) -> u64 {
        match self {
            AppendOutcome::Match { index } | AppendOutcome::Diverged { agreed: index } => index,
            AppendOutcome::Conflict { prev_index, next } => prev_index.max(next),
        }
    }
}

const fn pair(position: Position) -> (u64, u64) {
    (position.index, position.term)
}

impl Message {
    fn header(&self) -> Header {
        let body = match &self.body {
            Body::Append { prev, commit, echo_ns, .. } => {
                HeaderBody::Append { prev: pair(*prev), commit: *commit, echo_ns: *echo_ns }
            }
            Body::AppendReply { outcome, sent_ns } => {
                HeaderBody::AppendReply { outcome: *outcome, sent_ns: *sent_ns }
            }
            Body::Snapshot { log_end, chunk } => HeaderBody::Snapshot {
                log_end: *log_end,
                meta_len: codec::meta_len(chunk),
                chunk: chunk.chunk,
                last: chunk.last,
            },
            Body::SnapshotReply { index, outcome } => {
                HeaderBody::SnapshotReply { index: *index, outcome: *outcome }
            }
            Body::Seal => HeaderBody::Seal,
            Body::Sealed { last, visible } => {
                assert!(*visible <= last.index, "committed entries are in the log");
                HeaderBody::Sealed { last: pair(*last), visible: *visible }
            }
            Body::Assign { leader, after } => HeaderBody::Assign { leader: leader.0, after: pair(*after) },
            Body::Tail { last, before, .. } => {
                assert!(
                    before.index <= last.index && before.term <= last.term,
                    "listed entries precede the log's end"
                );
                HeaderBody::Tail { last: pair(*last), before: pair(*before) }
            }
            Body::Noted { last, kept } => HeaderBody::Noted { last: pair(*last), kept: *kept },
            Body::Renew { sent_ns, last } => HeaderBody::Renew { sent_ns: *sent_ns, last: *last },
            Body::Resigned => HeaderBody::Resigned,
            Body::Replaced { token } => HeaderBody::Replaced { token: *token },
            Body::Admit { token } => HeaderBody::Admit { token: *token },
            Body::Grant { sent_ns, lease_ns, allowed } => {
                HeaderBody::Grant { sent_ns: *sent_ns, lease_ns: *lease_ns, allowed: *allowed }
            }
        };
        Header { epoch: self.epoch, body }
    }
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        codec::put_header(&self.header(), out);
        match &self.body {
            Body::Append { entries, .. } | Body::Tail { entries, .. } => codec::put_entries(entries, out),
            Body::Snapshot { chunk, .. } => codec::put_chunk(chunk, out),
            _ => {}
        }
    }

    fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let (header, mut rest) = codec::take_header::<Header>(&bytes, "a leader-follower message header")?;
        codec::check_count(header.epoch.max(header.body.largest_count()))?;
        let position = |(index, term): (u64, u64)| Position { index, term };
        let body = match header.body {
            HeaderBody::Append { prev, commit, echo_ns } => {
                let prev = position(prev);
                Body::Append { prev, entries: take_entries(prev, header.epoch, &mut rest)?, commit, echo_ns }
            }
            HeaderBody::AppendReply { outcome, sent_ns } => Body::AppendReply { outcome, sent_ns },
            HeaderBody::Snapshot { log_end, meta_len, chunk, last } => {
                Body::Snapshot { log_end, chunk: take_chunk(meta_len, chunk, last, &mut rest)? }
            }
            HeaderBody::SnapshotReply { index, outcome } => Body::SnapshotReply { index, outcome },
            HeaderBody::Seal => Body::Seal,
            HeaderBody::Sealed { last, visible } if visible > last.0 => {
                return Err(DecodeError::new("a commit index within the log"));
            }
            HeaderBody::Sealed { last, visible } => Body::Sealed { last: position(last), visible },
            HeaderBody::Assign { leader, after } => {
                Body::Assign { leader: NodeId(leader), after: position(after) }
            }
            HeaderBody::Tail { last, before } => {
                let (last, before) = (position(last), position(before));
                let entries = take_entries(before, last.term, &mut rest)?;
                if before.index > last.index || entries.len() as u64 > last.index - before.index {
                    return Err(DecodeError::new("listed entries within the reported log"));
                }
                Body::Tail { last, before, entries }
            }
            HeaderBody::Noted { last, kept } => Body::Noted { last: position(last), kept },
            HeaderBody::Renew { sent_ns, last } => Body::Renew { sent_ns, last },
            HeaderBody::Resigned => Body::Resigned,
            HeaderBody::Replaced { token } => Body::Replaced { token },
            HeaderBody::Admit { token } => Body::Admit { token },
            HeaderBody::Grant { sent_ns, lease_ns, allowed } => Body::Grant { sent_ns, lease_ns, allowed },
        };
        if !rest.is_empty() {
            return Err(DecodeError::new("the end of a leader-follower message"));
        }
        Ok(Message { epoch: header.epoch, body })
    }
}
