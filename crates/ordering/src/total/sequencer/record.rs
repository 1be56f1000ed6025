//! Log entries and their viewstamps, write-ahead log records, and checkpoint metadata.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Wire};

use crate::clock::varint;
use crate::envelope::{expect_end, put_bytes, take_bytes};

/// The largest epoch or position. Decoders reject larger ones, so that no received number can cause an
/// overflow.
pub const COUNT_MAX: u64 = 1 << 62;

/// Identifies a log entry by its epoch and position. Viewstamps are ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Viewstamp {
    /// The epoch in which the entry was sequenced.
    pub epoch: u64,
    /// The entry's position in the log, from 1.
    pub position: u64,
}

impl Viewstamp {
    /// The viewstamp of the empty log, which precedes all entries.
    pub const ZERO: Viewstamp = Viewstamp { epoch: 0, position: 0 };

    pub(super) fn put(self, out: &mut Vec<u8>) {
        assert!(self.epoch.max(self.position) <= COUNT_MAX, "a viewstamp is within the decoder's limit");
        varint::put(self.epoch, out);
        varint::put(self.position, out);
    }

    pub(super) fn take(bytes: &mut Bytes) -> Result<Viewstamp, DecodeError> {
        let (epoch, position) = (take_number(bytes)?, take_number(bytes)?);
        if (epoch == 0) != (position == 0) {
            return Err(DecodeError::new("a viewstamp whose parts are both zero or both nonzero"));
        }
        Ok(Viewstamp { epoch, position })
    }
}

impl fmt::Debug for Viewstamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.position, self.epoch)
    }
}

impl fmt::Display for Viewstamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Decodes a number of at most [`COUNT_MAX`].
pub(super) fn take_number(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    match varint::take(bytes)? {
        number if number <= COUNT_MAX => Ok(number),
        _ => Err(DecodeError::new("a number of at most 2^62")),
    }
}

/// A log entry: a command with its position in the total order.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's epoch and position.
    pub at: Viewstamp,
    /// When it was sequenced, in Unix milliseconds. Never less than the previous entry's timestamp.
    pub stamp_ms: u64,
    /// The command. It is empty in the entry with which a sequencer opens its epoch.
    pub command: Bytes,
}

impl Entry {
    /// An upper bound on the length of the entry's encoding, in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        4 * varint::BYTES_MAX + self.command.len()
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        assert!(self.at > Viewstamp::ZERO, "positions start at 1");
        self.at.put(out);
        varint::put(self.stamp_ms, out);
        put_bytes(&self.command, out);
    }

    pub(super) fn take(bytes: &mut Bytes) -> Result<Entry, DecodeError> {
        let at = Viewstamp::take(bytes)?;
        if at == Viewstamp::ZERO {
            return Err(DecodeError::new("an entry with a position above 0"));
        }
        Ok(Entry { at, stamp_ms: take_number(bytes)?, command: take_bytes(bytes)? })
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.command.is_empty() {
            write!(f, "{} opens", self.at)
        } else {
            write!(f, "{} {:?}", self.at, self.command)
        }
    }
}

/// The promise that a member persists: to reject older epochs, and to follow only one sequencer in this one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The latest epoch that the member knows.
    pub epoch: u64,
    /// The sequencer of `epoch`; `None` before the first epoch. A member that restarts and finds itself here
    /// never resumes the epoch.
    pub sequencer: Option<NodeId>,
}

/// A record in a member's write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A log entry. It replaces any earlier entries at or after its position.
    Entry(Entry),
    /// The member's hard state. The latest record wins.
    HardState(HardState),
    /// Marks that a snapshot replaces the log: if the checkpoint ends at `at`, recovery discards all entries
    /// written before this record.
    Reset {
        /// The last entry that the snapshot covers.
        at: Viewstamp,
    },
}

impl Wire for Record {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Entry(entry) => {
                out.push(0);
                entry.put(out);
            }
            Record::HardState(HardState { epoch, sequencer }) => {
                out.push(1);
                varint::put(*epoch, out);
                varint::put(sequencer.map_or(0, |node| node.0), out);
            }
            Record::Reset { at } => {
                out.push(2);
                at.put(out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Record, DecodeError> {
        let record = match varint::take(&mut bytes)? {
            0 => Record::Entry(Entry::take(&mut bytes)?),
            1 => {
                let epoch = take_number(&mut bytes)?;
                let node = varint::take(&mut bytes)?;
                Record::HardState(HardState { epoch, sequencer: (node > 0).then_some(NodeId(node)) })
            }
            2 => Record::Reset { at: Viewstamp::take(&mut bytes)? },
            _ => return Err(DecodeError::new("a kind of sequencer record")),
        };
        expect_end(&bytes)?;
        Ok(record)
    }
}

/// A checkpoint's metadata: the viewstamp and timestamp of the last entry that it covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Meta {
    pub(super) at: Viewstamp,
    pub(super) stamp_ms: u64,
}

impl Wire for Meta {
    fn encode(&self, out: &mut Vec<u8>) {
        self.at.put(out);
        varint::put(self.stamp_ms, out);
    }

    fn decode(mut bytes: Bytes) -> Result<Meta, DecodeError> {
        let meta = Meta { at: Viewstamp::take(&mut bytes)?, stamp_ms: take_number(&mut bytes)? };
        expect_end(&bytes)?;
        Ok(meta)
    }
}

impl Meta {
    pub(super) fn to_bytes(self) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        Bytes::from(out)
    }
}
