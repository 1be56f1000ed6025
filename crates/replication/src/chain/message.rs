//! The messages between members, and between a member and the catalog.
//!
//! The encoding is a postcard header followed by the raw entries, or by a snapshot's metadata and chunk.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, GroupId, NodeId, SnapshotChunk, Wire};
use serde::{Deserialize, Serialize};

use super::{Life, MEMBERS_MAX, Member, MemberState};
use crate::shared::codec::{self, take_chunk, take_entries};

/// A chain replication message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The group that the message belongs to.
    pub group: GroupId,
    /// The sender's epoch, or 0 if it has none yet. For [`Body::Assign`], the epoch being announced.
    pub epoch: u64,
    /// The type and content of the message.
    pub body: Body,
}

/// The type and content of a [`Message`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Predecessor to successor: new entries. Without entries, a heartbeat or a watermark update.
    Forward {
        /// The position that precedes the first entry.
        prev: Position,
        /// Consecutive log entries.
        entries: Vec<Entry>,
        /// The index up to which the sender and all members upstream of it are durable.
        watermark: u64,
        /// The sender's commit index.
        commit: u64,
    },
    /// Successor to predecessor: reports progress. Sent after a [`Body::Forward`], and when the successor's
    /// state advances.
    Ack {
        /// The index up to which the sender's log matches the predecessor's.
        received: u64,
        /// The index up to which that matching prefix is durable.
        durable: u64,
        /// The sender's commit index.
        commit: u64,
        /// Whether entries after `received` are missing and should be resent.
        gap: bool,
    },
    /// Tail to syncing member: one chunk of a snapshot.
    Snapshot(SnapshotChunk),
    /// Syncing member to tail: the reply to [`Body::Snapshot`].
    SnapshotReply {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The chunk to send next, or that the snapshot is installed.
        outcome: SnapshotOutcome,
    },
    /// Serving member to tail: requests the commit index for linearizable reads (CRAQ's version query).
    Query {
        /// A sequence number that the answer echoes.
        round: u64,
    },
    /// Tail to serving member: the reply to [`Body::Query`].
    Answer {
        /// The query's sequence number.
        round: u64,
        /// An index that covers every write acknowledged before the query arrived.
        commit: u64,
    },
    /// Catalog to member: announces an epoch and its layout. It may be sent repeatedly.
    Assign {
        /// All members, ordered as in a [`Layout`](super::Layout).
        members: Vec<Member>,
    },
    /// Member to catalog: reports that the member is alive, and requests a lease.
    Renew {
        /// The sender's process lifetime.
        life: Life,
        /// The sender's clock when it sent the request. The grant echoes it.
        sent_ns: u64,
    },
    /// Catalog to member: grants a lease. The member is not removed for `lease_ns` after it sent its request.
    Grant {
        /// The process lifetime that the lease is for.
        life: Life,
        /// The `sent_ns` of the [`Body::Renew`] being answered.
        sent_ns: u64,
        /// The duration of the lease, in nanoseconds on the catalog's clock.
        lease_ns: u64,
    },
    /// Tail to catalog: the syncing member has every committed entry, and all further commits in this epoch
    /// wait for it.
    Synced {
        /// The syncing member.
        node: NodeId,
        /// The syncing member's process lifetime.
        life: Life,
    },
}

/// A receiver's response to a snapshot chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotOutcome {
    /// Requests a chunk. A request for chunk 0 restarts the transfer.
    Next {
        /// The number of the requested chunk.
        chunk: u32,
    },
    /// The receiver durably holds everything up to the snapshot's index.
    Installed,
}

/// The postcard-encoded part of a message.
#[derive(Serialize, Deserialize)]
struct Header {
    group: u64,
    epoch: u64,
    body: HeaderBody,
}

/// A [`Body`] without its payload. A position is (index, epoch), a process lifetime is (copy, start), and a
/// member is (node, copy, start, state).
#[derive(Serialize, Deserialize)]
enum HeaderBody {
    Forward { prev: (u64, u64), watermark: u64, commit: u64 },
    Ack { received: u64, durable: u64, commit: u64, gap: bool },
    Snapshot { meta_len: u32, chunk: u32, last: bool },
    SnapshotReply { index: u64, outcome: SnapshotOutcome },
    Query { round: u64 },
    Answer { round: u64, commit: u64 },
    Assign { members: Vec<(u64, u64, u64, u8)> },
    Renew { life: (u64, u64), sent_ns: u64 },
    Grant { life: (u64, u64), sent_ns: u64, lease_ns: u64 },
    Synced { node: u64, life: (u64, u64) },
}

impl HeaderBody {
    /// The largest epoch, index or time in the body that is later used in arithmetic.
    fn largest_count(&self) -> u64 {
        match *self {
            HeaderBody::Forward { prev, watermark, commit } => prev.0.max(prev.1).max(watermark).max(commit),
            HeaderBody::Ack { received, durable, commit, .. } => received.max(durable).max(commit),
            HeaderBody::SnapshotReply { index, .. } => index,
            HeaderBody::Answer { commit, .. } => commit,
            HeaderBody::Renew { sent_ns, .. } => sent_ns,
            HeaderBody::Grant { sent_ns, lease_ns, .. } => sent_ns.max(lease_ns),
            HeaderBody::Snapshot { .. }
            | HeaderBody::Query { .. }
            | HeaderBody::Assign { .. }
            | HeaderBody::Synced { .. } => 0,
        }
    }
}

const fn pair(life: Life) -> (u64, u64) {
    (life.copy, life.start)
}

const fn life((copy, start): (u64, u64)) -> Life {
    Life { copy, start }
}

fn state_of(byte: u8) -> Result<MemberState, DecodeError> {
    MemberState::ALL.get(usize::from(byte)).copied().ok_or(DecodeError::new("a member state"))
}

fn encode_members(members: &[Member]) -> Vec<(u64, u64, u64, u8)> {
    assert!(members.len() <= MEMBERS_MAX, "a group has at most 16 members");
    members.iter().map(|m| (m.node.0, m.life.copy, m.life.start, m.state as u8)).collect()
}

/// Decodes the members of a layout, and checks the ordering that the protocol relies on.
fn take_members(members: &[(u64, u64, u64, u8)]) -> Result<Vec<Member>, DecodeError> {
    if members.len() > MEMBERS_MAX {
        return Err(DecodeError::new("at most 16 members"));
    }
    let mut taken: Vec<Member> = Vec::with_capacity(members.len());
    for &(node, copy, start, state) in members {
        let member = Member { node: NodeId(node), life: life((copy, start)), state: state_of(state)? };
        let follows = taken.last().is_none_or(|before| before.state <= member.state);
        if !follows || taken.iter().any(|other| other.node == member.node) {
            return Err(DecodeError::new("distinct members, sorted by state"));
        }
        taken.push(member);
    }
    // A second syncing member would be the first one's successor, and would receive entries from it that were
    // never acknowledged.
    let count = |state| taken.iter().filter(|member| member.state == state).count();
    let syncing = count(MemberState::Syncing);
    if syncing > 1 || (syncing == 1 && count(MemberState::Serving) == 0) {
        return Err(DecodeError::new("at most one syncing member, after a serving one"));
    }
    assert!(taken.is_sorted_by_key(|member| member.state), "members are sorted by state");
    Ok(taken)
}

impl Message {
    fn header(&self) -> Header {
        let body = match &self.body {
            Body::Forward { prev, watermark, commit, .. } => {
                HeaderBody::Forward { prev: (prev.index, prev.term), watermark: *watermark, commit: *commit }
            }
            Body::Ack { received, durable, commit, gap } => {
                HeaderBody::Ack { received: *received, durable: *durable, commit: *commit, gap: *gap }
            }
            Body::Snapshot(chunk) => HeaderBody::Snapshot {
                meta_len: codec::meta_len(chunk),
                chunk: chunk.chunk,
                last: chunk.last,
            },
            Body::SnapshotReply { index, outcome } => {
                HeaderBody::SnapshotReply { index: *index, outcome: *outcome }
            }
            Body::Query { round } => HeaderBody::Query { round: *round },
            Body::Answer { round, commit } => HeaderBody::Answer { round: *round, commit: *commit },
            Body::Assign { members } => HeaderBody::Assign { members: encode_members(members) },
            Body::Renew { life, sent_ns } => HeaderBody::Renew { life: pair(*life), sent_ns: *sent_ns },
            Body::Grant { life, sent_ns, lease_ns } => {
                HeaderBody::Grant { life: pair(*life), sent_ns: *sent_ns, lease_ns: *lease_ns }
            }
            Body::Synced { node, life } => HeaderBody::Synced { node: node.0, life: pair(*life) },
        };
        Header { group: self.group.0, epoch: self.epoch, body }
    }
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        codec::put_header(&self.header(), out);
        match &self.body {
            Body::Forward { entries, .. } => codec::put_entries(entries, out),
            Body::Snapshot(chunk) => codec::put_chunk(chunk, out),
            _ => {}
        }
    }

    fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let (header, mut rest) = codec::take_header::<Header>(&bytes, "a chain message header")?;
        codec::check_count(header.epoch.max(header.body.largest_count()))?;
        let body = match header.body {
            HeaderBody::Forward { prev: (index, term), watermark, commit } => {
                let prev = Position { index, term };
                let entries = take_entries(prev, header.epoch, &mut rest)?;
                Body::Forward { prev, entries, watermark, commit }
            }
            HeaderBody::Ack { received, durable, commit, gap } => {
                Body::Ack { received, durable, commit, gap }
            }
            HeaderBody::Snapshot { meta_len, chunk, last } => {
                Body::Snapshot(take_chunk(meta_len, chunk, last, &mut rest)?)
            }
            HeaderBody::SnapshotReply { index, outcome } => Body::SnapshotReply { index, outcome },
            HeaderBody::Query { round } => Body::Query { round },
            HeaderBody::Answer { round, commit } => Body::Answer { round, commit },
            HeaderBody::Assign { members } => Body::Assign { members: take_members(&members)? },
            HeaderBody::Renew { life: sender, sent_ns } => Body::Renew { life: life(sender), sent_ns },
            HeaderBody::Grant { life: sender, sent_ns, lease_ns } => {
                Body::Grant { life: life(sender), sent_ns, lease_ns }
            }
            HeaderBody::Synced { node, life: sender } => {
                Body::Synced { node: NodeId(node), life: life(sender) }
            }
        };
        if !rest.is_empty() {
            return Err(DecodeError::new("the end of a chain message"));
        }
        Ok(Message { group: GroupId(header.group), epoch: header.epoch, body })
    }
}
