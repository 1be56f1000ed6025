//! The records that a member writes to the write-ahead log.
//!
//! ```text
//! kind 0  entry   the entry's own bytes
//!      1  life    copy u64, start u64
//! ```
//! All numbers are little-endian. The epoch is not stored, because a restarted member takes no part in any
//! epoch until the catalog names its new process lifetime.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::Entry;
use keypact_protocol::{DecodeError, Wire};

use super::Life;
use crate::shared::codec::{self, ENTRY, u64_at};

const LIFE: u8 = 1;

/// A record in a chain member's write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A log entry. It replaces any earlier entries at or after its index.
    Entry(Entry),
    /// The member's current process lifetime. Written at every start, and again before older records are
    /// dropped.
    Life(Life),
}

impl Wire for Record {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Entry(entry) => codec::put_entry_record(entry, out),
            Record::Life(life) => {
                assert!(life.copy > 0 && life.start > 0, "a stored life is nonzero");
                out.push(LIFE);
                out.extend_from_slice(&life.copy.to_le_bytes());
                out.extend_from_slice(&life.start.to_le_bytes());
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Record, DecodeError> {
        if bytes.is_empty() {
            return Err(DecodeError::new("a chain record"));
        }
        match bytes.split_to(1)[0] {
            ENTRY => codec::take_entry_record(bytes).map(Record::Entry),
            LIFE => {
                let body: &[u8; 16] =
                    bytes.as_ref().try_into().map_err(|_| DecodeError::new("a life record"))?;
                let life = Life { copy: u64_at(body, 0), start: u64_at(body, 8) };
                if life.copy == 0 || life.start == 0 {
                    return Err(DecodeError::new("a nonzero life"));
                }
                Ok(Record::Life(life))
            }
            _ => Err(DecodeError::new("a chain record's kind")),
        }
    }
}
