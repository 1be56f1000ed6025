//! The messages between members, and between the sequencer and the catalog.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, SnapshotChunk, Wire};

use super::record::{Entry, Viewstamp, take_number};
use crate::clock::varint;
use crate::envelope::{expect_end, put_bytes, take_bytes};

/// A message of the sequencer protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's epoch. For [`Body::Assign`], the epoch being assigned.
    pub epoch: u64,
    /// The type and content of the message.
    pub body: Body,
}

/// The type and content of a [`Message`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Catalog to member: appoints it the sequencer of this epoch. The catalog must not assign the epoch to
    /// another member.
    Assign,
    /// Sequencer to catalog: a heartbeat, which shows that the epoch is open.
    Working {
        /// The sequencer's commit position.
        committed: u64,
    },
    /// New sequencer to member: durably reject all older epochs, then report the end of the log.
    Collect,
    /// Member to new sequencer: the reply to [`Body::Collect`], sent once the epoch and the log are durable.
    Holds {
        /// The viewstamp of the member's last entry.
        last: Viewstamp,
    },
    /// New sequencer to the member with the most advanced log: requests the entries that it lacks.
    Fetch {
        /// The position after which entries are requested.
        after: u64,
    },
    /// The reply to [`Body::Fetch`].
    Fetched {
        /// The viewstamp that precedes the first entry.
        prev: Viewstamp,
        /// Consecutive entries, as many as fit in one message.
        entries: Vec<Entry>,
    },
    /// The reply to a [`Body::Fetch`] for entries that have been compacted.
    Compacted {
        /// The last position that the member's checkpoint covers.
        base: u64,
    },
    /// Sequencer to member: new entries, or a heartbeat if there are none.
    Order {
        /// The viewstamp that precedes the first entry.
        prev: Viewstamp,
        /// Consecutive log entries.
        entries: Vec<Entry>,
        /// The sequencer's commit position.
        committed: u64,
    },
    /// Member to sequencer: acknowledges a [`Body::Order`] or a complete snapshot.
    Accept {
        /// The position up to which the member's log is durable and matches the sequencer's.
        held: u64,
    },
    /// Member to sequencer: rejects a [`Body::Order`] whose `prev` is missing from its log or conflicts with
    /// it.
    Gap {
        /// The position after which the sequencer should retry.
        last: u64,
    },
    /// Sequencer to member: one chunk of a snapshot, for a member that needs compacted entries.
    Snapshot {
        /// The snapshot's metadata and one part of its content.
        chunk: SnapshotChunk,
    },
    /// Member to sequencer: requests a snapshot chunk.
    WantChunk {
        /// The last position that the snapshot covers, which identifies it.
        position: u64,
        /// The number of the requested chunk, from 0.
        chunk: u32,
    },
}

fn put_entries(entries: &[Entry], out: &mut Vec<u8>) {
    let follow = entries.windows(2).all(|pair| pair[1].at.position == pair[0].at.position + 1);
    assert!(follow, "entries are consecutive");
    varint::put(entries.len() as u64, out);
    for entry in entries {
        entry.put(out);
    }
}

/// Decodes entries, and checks that their positions follow `prev` without gaps and their epochs never
/// decrease.
fn take_entries(prev: Viewstamp, bytes: &mut Bytes) -> Result<Vec<Entry>, DecodeError> {
    let count = varint::take_count(bytes, 4)?;
    let mut entries: Vec<Entry> = Vec::with_capacity(count);
    let mut before = prev;
    for _ in 0..count {
        let entry = Entry::take(bytes)?;
        if entry.at.position != before.position + 1 || entry.at.epoch < before.epoch {
            return Err(DecodeError::new("consecutive entries"));
        }
        before = entry.at;
        entries.push(entry);
    }
    assert!(entries.len() == count, "every entry was decoded");
    Ok(entries)
}

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(self.epoch, out);
        let numbered = |kind: u8, number: u64, out: &mut Vec<u8>| {
            out.push(kind);
            varint::put(number, out);
        };
        match &self.body {
            Body::Assign => out.push(0),
            Body::Working { committed } => numbered(1, *committed, out),
            Body::Collect => out.push(2),
            Body::Holds { last } => {
                out.push(3);
                last.put(out);
            }
            Body::Fetch { after } => numbered(4, *after, out),
            Body::Fetched { prev, entries } => {
                out.push(5);
                prev.put(out);
                put_entries(entries, out);
            }
            Body::Compacted { base } => numbered(6, *base, out),
            Body::Order { prev, entries, committed } => {
                out.push(7);
                prev.put(out);
                put_entries(entries, out);
                varint::put(*committed, out);
            }
            Body::Accept { held } => numbered(8, *held, out),
            Body::Gap { last } => numbered(9, *last, out),
            Body::Snapshot { chunk } => {
                numbered(10, u64::from(chunk.chunk), out);
                out.push(u8::from(chunk.last));
                put_bytes(&chunk.meta, out);
                put_bytes(&chunk.bytes, out);
            }
            Body::WantChunk { position, chunk } => {
                numbered(11, *position, out);
                varint::put(u64::from(*chunk), out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Message, DecodeError> {
        let bytes = &mut bytes;
        let epoch = take_number(bytes)?;
        let body = match varint::take(bytes)? {
            0 => Body::Assign,
            1 => Body::Working { committed: take_number(bytes)? },
            2 => Body::Collect,
            3 => Body::Holds { last: Viewstamp::take(bytes)? },
            4 => Body::Fetch { after: take_number(bytes)? },
            5 => {
                let prev = Viewstamp::take(bytes)?;
                Body::Fetched { prev, entries: take_entries(prev, bytes)? }
            }
            6 => Body::Compacted { base: take_number(bytes)? },
            7 => {
                let prev = Viewstamp::take(bytes)?;
                let entries = take_entries(prev, bytes)?;
                Body::Order { prev, entries, committed: take_number(bytes)? }
            }
            8 => Body::Accept { held: take_number(bytes)? },
            9 => Body::Gap { last: take_number(bytes)? },
            10 => {
                let chunk = take_chunk_number(bytes)?;
                let last = match varint::take(bytes)? {
                    0 => false,
                    1 => true,
                    _ => return Err(DecodeError::new("a `last` flag of 0 or 1")),
                };
                let (meta, bytes) = (take_bytes(bytes)?, take_bytes(bytes)?);
                Body::Snapshot { chunk: SnapshotChunk { meta, chunk, bytes, last } }
            }
            11 => Body::WantChunk { position: take_number(bytes)?, chunk: take_chunk_number(bytes)? },
            _ => return Err(DecodeError::new("a kind of sequencer message")),
        };
        expect_end(bytes)?;
        Ok(Message { epoch, body })
    }
}

fn take_chunk_number(bytes: &mut Bytes) -> Result<u32, DecodeError> {
    match u32::try_from(varint::take(bytes)?) {
        Ok(chunk) if chunk < u32::MAX => Ok(chunk),
        _ => Err(DecodeError::new("a chunk number below 2^32 - 1")),
    }
}
