//! The records that a member writes to the write-ahead log.
//!
//! ```text
//! kind 0  entry        the entry's own bytes
//!      1  hard state   epoch u64, led 0 or 1 u8
//!      2  reset        index u64, epoch u64
//! ```
//! All numbers are little-endian.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, Wire};

use crate::shared::codec::{self, ENTRY, u64_at};

const HARD_STATE: u8 = 1;
const RESET: u8 = 2;

/// The state that a member persists besides its log entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The latest epoch that the member knows; it rejects all earlier ones. 0 if it has a replaced data
    /// directory and has not been admitted yet.
    pub epoch: u64,
    /// Whether the member was appointed leader of `epoch`, in this process or before a restart.
    pub led: bool,
}

/// A record in a leader-follower member's write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A log entry. It replaces any earlier entries at or after its index.
    Entry(Entry),
    /// The member's hard state. Written when it changes, and again before older records are dropped.
    HardState(HardState),
    /// Marks that a snapshot replaces the log: if the checkpoint ends at `position`, recovery discards all
    /// entries written before this record. It is written before the snapshot's last chunk, because those
    /// entries may conflict with the snapshot in a way that their epochs do not reveal.
    ///
    /// It is written only if the log lacks `position`, which makes it harmless if the snapshot is never
    /// installed. Should the member's own checkpoint end there later, the entries that follow were written
    /// after this record.
    Reset {
        /// The position of the snapshot's last entry; index 0 for the empty state.
        position: Position,
    },
}

impl Wire for Record {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Entry(entry) => codec::put_entry_record(entry, out),
            Record::HardState(hard) => {
                assert!(hard.epoch > 0 || !hard.led, "epochs start at 1");
                out.push(HARD_STATE);
                out.extend_from_slice(&hard.epoch.to_le_bytes());
                out.push(u8::from(hard.led));
            }
            Record::Reset { position } => {
                out.push(RESET);
                out.extend_from_slice(&position.index.to_le_bytes());
                out.extend_from_slice(&position.term.to_le_bytes());
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Record, DecodeError> {
        if bytes.is_empty() {
            return Err(DecodeError::new("a leader-follower record"));
        }
        match bytes.split_to(1)[0] {
            ENTRY => codec::take_entry_record(bytes).map(Record::Entry),
            HARD_STATE => {
                let body: &[u8; 9] =
                    bytes.as_ref().try_into().map_err(|_| DecodeError::new("a hard state record"))?;
                if body[8] > 1 {
                    return Err(DecodeError::new("a `led` flag of 0 or 1"));
                }
                Ok(Record::HardState(HardState { epoch: u64_at(body, 0), led: body[8] == 1 }))
            }
            RESET => {
                let body: &[u8; 16] =
                    bytes.as_ref().try_into().map_err(|_| DecodeError::new("a reset record"))?;
                Ok(Record::Reset { position: Position { index: u64_at(body, 0), term: u64_at(body, 8) } })
            }
            _ => Err(DecodeError::new("a leader-follower record's kind")),
        }
    }
}
