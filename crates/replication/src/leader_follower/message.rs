//! What members and the catalog say to each other.
//!
//! On the wire: a header in postcard, then the entries as their own bytes, or the snapshot's meta and chunk raw.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, NodeId, SnapshotChunk, Wire};
use serde::{Deserialize, Serialize};

use crate::shared::codec::{self, take_chunk, take_entries};

/// A message: which epoch it is about, and what it says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The epoch in which it is said; of [`Body::Seal`] and [`Body::Assign`], the new one.
    pub epoch: u64,
    /// What it says.
    pub body: Body,
}

/// What a message says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Leader to follower: entries, or none, and then it is a heartbeat.
    Append {
        /// The place before the first entry.
        prev: Position,
        /// The entries, contiguous.
        entries: Vec<Entry>,
        /// What is visible, as far as the leader knows.
        commit: u64,
        /// The newest of the follower's own times that the leader has seen, if its lease held when it sent this: all that was acknowledged
        /// before that time is at or before `commit`. 0: nothing is said.
        echo_ns: u64,
    },
    /// The answer.
    AppendReply {
        /// What became of it.
        outcome: AppendOutcome,
        /// The follower's own clock. Comes back as [`Body::Append::echo_ns`].
        sent_ns: u64,
    },
    /// Leader to follower: one chunk of a snapshot.
    Snapshot {
        /// Index of the last entry of the leader's log.
        log_end: u64,
        /// The chunk.
        chunk: SnapshotChunk,
    },
    /// The answer.
    SnapshotReply {
        /// The index of the snapshot's last entry.
        index: u64,
        /// What became of it.
        outcome: SnapshotOutcome,
    },
    /// Catalog to member: refuse all earlier epochs from now on, durably, and say how far your log reaches.
    Seal,
    /// The answer.
    Sealed {
        /// The last entry.
        last: Position,
        /// What this member knows to be visible, and has applied: it can't cut off entries up to here.
        visible: u64,
    },
    /// Catalog to member: this epoch begins. Comes again and again.
    Assign {
        /// Who leads it.
        leader: NodeId,
        /// The end of the log with which it begins: what others have beyond is lost.
        after: Position,
    },
    /// Member to catalog: the leader's log contradicts mine, or a snapshot is to replace it. I wait until you have written this down.
    Tail {
        /// The last entry.
        last: Position,
        /// The place before the first entry listed.
        before: Position,
        /// Entries that may be lost, the first of them, as many as the member's limit allows.
        entries: Vec<Entry>,
    },
    /// Catalog to member: what a log that ends so has lost is written down; it may be cut.
    Noted {
        /// As in [`Body::Tail`].
        last: Position,
        /// Up to here it is as the log that goes on.
        kept: u64,
    },
    /// Leader to catalog: I lead this epoch; renew my lease.
    Renew {
        /// The leader's own clock when it asked. Comes back.
        sent_ns: u64,
        /// Index of the last entry of its log.
        last: u64,
    },
    /// Member to catalog: I led this epoch in an earlier life, and shall not again.
    Resigned,
    /// Member to catalog: my disk was lost. I have forgotten what I acknowledged, and which epochs are sealed, so I have no part in any. Said in epoch 0.
    Replaced {
        /// Names this life.
        token: u64,
    },
    /// Catalog to member: from this epoch on you have a part. It began after your disk was lost, and nothing that you acknowledged before counts in it.
    Admit {
        /// As in [`Body::Replaced`].
        token: u64,
    },
    /// Catalog to leader: nobody takes your place for so long after you asked.
    Grant {
        /// As in [`Body::Renew`].
        sent_ns: u64,
        /// How long, nanoseconds of the catalog's clock.
        lease_ns: u64,
        /// Up to this index the leader may make entries. Should it never be heard of again, no more than these are lost.
        allowed: u64,
    },
}

/// What became of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The follower's log is durable, and equal to the leader's, up to here.
    Match {
        /// Up to and including this index.
        index: u64,
    },
    /// The follower's log does not have, or no longer has, what the leader has at `prev_index`.
    Conflict {
        /// As in the append.
        prev_index: u64,
        /// From where to try instead.
        next: u64,
    },
    /// The follower has applied what the leader does not have. It serves nothing until a snapshot replaces its state.
    Diverged {
        /// Up to here it knows its log to be the leader's; it has applied all of that, and more. Only a snapshot that reaches it may replace
        /// the follower's log.
        agreed: u64,
    },
}

/// What became of a snapshot's chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotOutcome {
    /// This chunk is the next one wanted; 0 asks to start again.
    Next {
        /// Which.
        chunk: u32,
    },
    /// The follower's log and state reach the snapshot's index, durably.
    Installed,
    /// The follower's own checkpoint ends at `base`, behind the snapshot's and within the leader's log: that is where to compare.
    Ahead {
        /// Its index.
        base: u64,
    },
}

#[derive(Serialize, Deserialize)]
struct Head {
    epoch: u64,
    body: HeadBody,
}

/// A body without its payload. Places are (index, epoch).
#[derive(Serialize, Deserialize)]
enum HeadBody {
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

impl HeadBody {
    fn largest_count(&self) -> u64 {
        match *self {
            HeadBody::Append { prev, commit, echo_ns } => prev.0.max(prev.1).max(commit).max(echo_ns),
            HeadBody::AppendReply { outcome, sent_ns } => outcome.largest_count().max(sent_ns),
            HeadBody::SnapshotReply { index, outcome: SnapshotOutcome::Ahead { base } } => index.max(base),
            HeadBody::SnapshotReply { index, .. } | HeadBody::Snapshot { log_end: index, .. } => index,
            HeadBody::Sealed { last, visible } => last.0.max(last.1).max(visible),
            HeadBody::Tail { last, before } => last.0.max(last.1).max(before.0).max(before.1),
            HeadBody::Noted { last, kept } => last.0.max(last.1).max(kept),
            HeadBody::Assign { after, .. } => after.0.max(after.1),
            HeadBody::Renew { sent_ns, last } => sent_ns.max(last),
            HeadBody::Grant { sent_ns, lease_ns, allowed } => sent_ns.max(lease_ns).max(allowed),
            // A token is only ever compared.
            HeadBody::Seal | HeadBody::Resigned | HeadBody::Replaced { .. } | HeadBody::Admit { .. } => 0,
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

const fn pair(place: Position) -> (u64, u64) {
    (place.index, place.term)
}

impl Message {
    fn head(&self) -> Head {
        let body = match &self.body {
            Body::Append { prev, commit, echo_ns, .. } => {
                HeadBody::Append { prev: pair(*prev), commit: *commit, echo_ns: *echo_ns }
            }
            Body::AppendReply { outcome, sent_ns } => {
                HeadBody::AppendReply { outcome: *outcome, sent_ns: *sent_ns }
            }
            Body::Snapshot { log_end, chunk } => HeadBody::Snapshot {
                log_end: *log_end,
                meta_len: codec::meta_len(chunk),
                chunk: chunk.chunk,
                last: chunk.last,
            },
            Body::SnapshotReply { index, outcome } => {
                HeadBody::SnapshotReply { index: *index, outcome: *outcome }
            }
            Body::Seal => HeadBody::Seal,
            Body::Sealed { last, visible } => {
                assert!(*visible <= last.index, "what is visible is in the log");
                HeadBody::Sealed { last: pair(*last), visible: *visible }
            }
            Body::Assign { leader, after } => HeadBody::Assign { leader: leader.0, after: pair(*after) },
            Body::Tail { last, before, .. } => {
                assert!(
                    before.index <= last.index && before.term <= last.term,
                    "what is listed is of the tail"
                );
                HeadBody::Tail { last: pair(*last), before: pair(*before) }
            }
            Body::Noted { last, kept } => HeadBody::Noted { last: pair(*last), kept: *kept },
            Body::Renew { sent_ns, last } => HeadBody::Renew { sent_ns: *sent_ns, last: *last },
            Body::Resigned => HeadBody::Resigned,
            Body::Replaced { token } => HeadBody::Replaced { token: *token },
            Body::Admit { token } => HeadBody::Admit { token: *token },
            Body::Grant { sent_ns, lease_ns, allowed } => {
                HeadBody::Grant { sent_ns: *sent_ns, lease_ns: *lease_ns, allowed: *allowed }
            }
        };
        Head { epoch: self.epoch, body }
    }
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        codec::put_header(&self.head(), out);
        match &self.body {
            Body::Append { entries, .. } | Body::Tail { entries, .. } => codec::put_entries(entries, out),
            Body::Snapshot { chunk, .. } => codec::put_chunk(chunk, out),
            _ => {}
        }
    }

    fn decode(bytes: Bytes) -> Result<Message, DecodeError> {
        let (head, mut rest) = codec::take_header::<Head>(&bytes, "a leader-follower message header")?;
        codec::check_count(head.epoch.max(head.body.largest_count()))?;
        let place = |(index, term): (u64, u64)| Position { index, term };
        let body = match head.body {
            HeadBody::Append { prev, commit, echo_ns } => {
                let prev = place(prev);
                Body::Append { prev, entries: take_entries(prev, head.epoch, &mut rest)?, commit, echo_ns }
            }
            HeadBody::AppendReply { outcome, sent_ns } => Body::AppendReply { outcome, sent_ns },
            HeadBody::Snapshot { log_end, meta_len, chunk, last } => {
                Body::Snapshot { log_end, chunk: take_chunk(meta_len, chunk, last, &mut rest)? }
            }
            HeadBody::SnapshotReply { index, outcome } => Body::SnapshotReply { index, outcome },
            HeadBody::Seal => Body::Seal,
            HeadBody::Sealed { last, visible } if visible > last.0 => {
                return Err(DecodeError::new("a log that ends before what is visible"));
            }
            HeadBody::Sealed { last, visible } => Body::Sealed { last: place(last), visible },
            HeadBody::Assign { leader, after } => {
                Body::Assign { leader: NodeId(leader), after: place(after) }
            }
            HeadBody::Tail { last, before } => {
                let (last, before) = (place(last), place(before));
                let entries = take_entries(before, last.term, &mut rest)?;
                if before.index > last.index || entries.len() as u64 > last.index - before.index {
                    return Err(DecodeError::new("entries of a tail, up to its end"));
                }
                Body::Tail { last, before, entries }
            }
            HeadBody::Noted { last, kept } => Body::Noted { last: place(last), kept },
            HeadBody::Renew { sent_ns, last } => Body::Renew { sent_ns, last },
            HeadBody::Resigned => Body::Resigned,
            HeadBody::Replaced { token } => Body::Replaced { token },
            HeadBody::Admit { token } => Body::Admit { token },
            HeadBody::Grant { sent_ns, lease_ns, allowed } => Body::Grant { sent_ns, lease_ns, allowed },
        };
        if !rest.is_empty() {
            return Err(DecodeError::new("the end of a leader-follower message"));
        }
        Ok(Message { epoch: head.epoch, body })
    }
}
