//! The records that a replica writes to the write-ahead log, and the metadata of its checkpoints.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{HybridStamp, ReplicaId, varint};
use keypact_protocol::{DecodeError, Incarnation, Wire};

use super::View;
use super::config::PARTS_MAX;
use super::view::{end, put_bytes, take_bool, take_byte, take_bytes};

/// A record in a gossip replica's write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A part of a transfer other than the last. It takes effect, and gets its index, only with the
    /// [`Record::Applied`] that completes the transfer.
    Part {
        /// The encoded part.
        delta: Bytes,
    },
    /// A delta was applied. If it completes a transfer, the preceding [`Record::Part`]s were applied with it.
    /// A record with index 0 is no change: its stamp holds a time that the host wants to get back after a restart.
    Applied {
        /// The index of this change. The other parts of a transfer have the indexes directly before it.
        index: u64,
        /// The hybrid clock after the change.
        stamp: HybridStamp,
        /// The number of parts in the transfer that this delta completes; 0 for an independent delta, which
        /// any replica may apply on its own.
        parts: u32,
        /// The encoded delta.
        delta: Bytes,
    },
    /// The replica entered a view. The changes that this causes get the indexes after `index`.
    View {
        /// The index of the last change before the view.
        index: u64,
        /// The view that was entered.
        view: View,
    },
    /// The replica caught up and began to serve.
    Serving {
        /// The replica ID under which it caught up.
        replica: ReplicaId,
    },
    /// The first record in a data directory that replaces a lost one.
    Folder {
        /// The incarnation of the new data directory.
        folder: Incarnation,
    },
}

impl Wire for Record {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Part { delta } => {
                out.push(0);
                put_bytes(delta, out);
            }
            Record::Applied { index, stamp, parts, delta } => {
                assert!(*parts <= PARTS_MAX, "transfers have a bounded number of parts");
                out.push(1);
                varint::put(*index, out);
                stamp.put(out);
                varint::put(u64::from(*parts), out);
                put_bytes(delta, out);
            }
            Record::View { index, view } => {
                out.push(2);
                varint::put(*index, out);
                view.put(out);
            }
            Record::Serving { replica } => {
                out.push(3);
                varint::put(replica.0, out);
            }
            Record::Folder { folder } => {
                out.push(4);
                varint::put(folder.0, out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Record, DecodeError> {
        let record = match take_byte(&mut bytes)? {
            0 => Record::Part { delta: take_bytes(&mut bytes)? },
            1 => {
                let (index, stamp) = (varint::take(&mut bytes)?, HybridStamp::take(&mut bytes)?);
                let parts = u32::try_from(varint::take(&mut bytes)?).ok().filter(|parts| *parts <= PARTS_MAX);
                let parts = parts.ok_or(DecodeError::new("a bounded number of parts"))?;
                Record::Applied { index, stamp, parts, delta: take_bytes(&mut bytes)? }
            }
            2 => Record::View { index: varint::take(&mut bytes)?, view: View::take(&mut bytes)? },
            3 => Record::Serving { replica: ReplicaId(varint::take(&mut bytes)?) },
            4 => Record::Folder { folder: Incarnation(varint::take(&mut bytes)?) },
            _ => return Err(DecodeError::new("a gossip record's kind")),
        };
        end(&bytes)?;
        Ok(record)
    }
}

/// A checkpoint's metadata: the protocol state that replaces the log before the checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Meta {
    pub(super) folder: Incarnation,
    pub(super) view: View,
    pub(super) replica: Option<ReplicaId>,
    pub(super) serving: bool,
    pub(super) stamp: HybridStamp,
    /// The index of the last change included in `state`.
    pub(super) index: u64,
    /// The most recent changes, which had not been delivered to the host yet.
    pub(super) held: Vec<Bytes>,
    /// The encoded state; empty if it is streamed.
    pub(super) state: Bytes,
    /// The host's promise. It is not encoded if it is 0, so that a host without promises keeps the released format.
    pub(super) promised_ms: u64,
}

impl Wire for Meta {
    fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.held.len() as u64 <= self.index, "every held change has an index");
        assert!(!self.serving || self.replica.is_some(), "a serving replica has an ID");
        varint::put(self.folder.0, out);
        self.view.put(out);
        out.push(u8::from(self.replica.is_some()));
        self.replica.iter().for_each(|replica| varint::put(replica.0, out));
        out.push(u8::from(self.serving));
        self.stamp.put(out);
        varint::put(self.index, out);
        varint::put(self.held.len() as u64, out);
        self.held.iter().for_each(|change| put_bytes(change, out));
        put_bytes(&self.state, out);
        if self.promised_ms > 0 {
            varint::put(self.promised_ms, out);
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Meta, DecodeError> {
        let bytes = &mut bytes;
        let folder = Incarnation(varint::take(bytes)?);
        let view = View::take(bytes)?;
        let replica = if take_bool(bytes)? { Some(ReplicaId(varint::take(bytes)?)) } else { None };
        let serving = take_bool(bytes)?;
        let (stamp, index) = (HybridStamp::take(bytes)?, varint::take(bytes)?);
        let count = varint::take_count(bytes, 1)?;
        let mut held = Vec::with_capacity(count);
        for _ in 0..count {
            held.push(take_bytes(bytes)?);
        }
        if held.len() as u64 > index {
            return Err(DecodeError::new("an index for each change"));
        }
        assert!(held.len() == count, "every element was decoded");
        let state = take_bytes(bytes)?;
        let promised_ms = if bytes.is_empty() { 0 } else { varint::take(bytes)? };
        end(bytes)?;
        Ok(Meta { folder, view, replica, serving, stamp, index, held, state, promised_ms })
    }
}
