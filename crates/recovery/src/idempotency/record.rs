//! The records of an idempotency log. Each is encoded as a kind byte followed by little-endian integers and
//! length-prefixed bytes.

use alloc::vec::Vec;
use core::fmt;

use super::ticket::{Fingerprint, Ticket, Token};

/// The result of an operation: opaque bytes, or `None` for nil. Nil and empty results are stored and replayed
/// like any other.
pub type Answer = Option<Vec<u8>>;

/// The completion record of an operation with a ticket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ended {
    /// The operation's ticket.
    pub ticket: Ticket,
    /// The fingerprint of the original request.
    pub fingerprint: Fingerprint,
    /// The answer that every retry receives.
    pub answer: Answer,
    /// The ledger's time at completion, in Unix milliseconds. Compaction writes the session's last use for a
    /// sequenced ticket, and the compaction time for a timestamped token.
    pub at_ms: u64,
}

/// The first record of a compacted log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The eviction watermark: timestamped tokens up to this one may have been evicted.
    pub forgotten: Option<Token>,
    /// The number that the next session will get.
    pub next_session: u64,
    /// The ledger's time at compaction, in Unix milliseconds.
    pub now_ms: u64,
    /// The caller's opaque snapshot.
    pub state: Vec<u8>,
}

/// An entry in an idempotency log. A store must persist each record atomically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// An operation's effect together with its completion record.
    Effect {
        /// The completion record, or `None` for an operation without a ticket.
        ended: Option<Ended>,
        /// The state change that the caller reapplies during recovery. Empty if the operation changed
        /// nothing.
        effect: Vec<u8>,
    },
    /// A session was opened.
    Opened {
        /// The new session's number.
        session: u64,
        /// The time of opening, in Unix milliseconds.
        at_ms: u64,
        /// The sessions evicted since the previous `Opened` record. Recovery cannot recompute them, because
        /// eviction depends on uses that are not logged.
        dropped: Vec<u64>,
    },
    /// The snapshot with which a compacted log starts.
    Base(Base),
    /// A session that existed at compaction.
    Session {
        /// The session's number.
        session: u64,
        /// The highest acknowledged sequence number.
        floor: u64,
        /// The time of the session's last use, in Unix milliseconds.
        used_ms: u64,
    },
}

/// The error for bytes that are not a valid [`Record`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecodeError;

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid idempotency record")
    }
}

impl core::error::Error for DecodeError {}

const EFFECT: u8 = 1;
const OPENED: u8 = 2;
const BASE: u8 = 3;
const SESSION: u8 = 4;
const FREE: u8 = 1;
const SEQUENCED: u8 = 2;

impl Record {
    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        match self {
            Record::Effect { ended, effect } => {
                out.push(EFFECT);
                match ended {
                    None => out.push(0),
                    Some(ended) => encode_ended(ended, out),
                }
                put_bytes(effect, out);
            }
            Record::Opened { session, at_ms, dropped } => {
                out.push(OPENED);
                put_numbers(&[*session, *at_ms, dropped.len() as u64], out);
                put_numbers(dropped, out);
            }
            Record::Base(Base { forgotten, next_session, now_ms, state }) => {
                out.push(BASE);
                out.push(u8::from(forgotten.is_some()));
                out.extend_from_slice(&forgotten.map_or(0, |token| token.0).to_le_bytes());
                put_numbers(&[*next_session, *now_ms], out);
                put_bytes(state, out);
            }
            Record::Session { session, floor, used_ms } => {
                out.push(SESSION);
                put_numbers(&[*session, *floor, *used_ms], out);
            }
        }
        // The file store uses an empty frame as its seal.
        assert!(out.len() > start, "a record has bytes");
    }

    /// Decodes one record, which must fill all of `bytes`.
    ///
    /// # Errors
    /// [`DecodeError`] for truncated, trailing or invalid bytes. Never panics.
    pub fn decode(bytes: &[u8]) -> Result<Record, DecodeError> {
        let mut reader = Reader(bytes);
        let record = match reader.byte()? {
            EFFECT => Record::Effect { ended: decode_ended(&mut reader)?, effect: reader.bytes()?.to_vec() },
            OPENED => Record::Opened {
                session: reader.number()?,
                at_ms: reader.number()?,
                dropped: reader.numbers()?,
            },
            BASE => {
                let is_some = reader.flag()?;
                let token = Token(reader.wide()?);
                let (next_session, now_ms) = (reader.number()?, reader.number()?);
                let state = reader.bytes()?.to_vec();
                Record::Base(Base { forgotten: is_some.then_some(token), next_session, now_ms, state })
            }
            SESSION => Record::Session {
                session: reader.number()?,
                floor: reader.number()?,
                used_ms: reader.number()?,
            },
            _ => return Err(DecodeError),
        };
        if reader.0.is_empty() { Ok(record) } else { Err(DecodeError) }
    }
}

fn encode_ended(ended: &Ended, out: &mut Vec<u8>) {
    match ended.ticket {
        Ticket::Free(token) => {
            out.push(FREE);
            out.extend_from_slice(&token.0.to_le_bytes());
        }
        Ticket::Sequenced { session, sequence } => {
            out.push(SEQUENCED);
            put_numbers(&[session, sequence], out);
        }
    }
    out.extend_from_slice(&ended.fingerprint.0.to_le_bytes());
    put_numbers(&[ended.at_ms], out);
    out.push(u8::from(ended.answer.is_some()));
    put_bytes(ended.answer.as_deref().unwrap_or_default(), out);
}

fn decode_ended(reader: &mut Reader<'_>) -> Result<Option<Ended>, DecodeError> {
    let ticket = match reader.byte()? {
        0 => return Ok(None),
        FREE => Ticket::Free(Token(reader.wide()?)),
        SEQUENCED => Ticket::Sequenced { session: reader.number()?, sequence: reader.number()? },
        _ => return Err(DecodeError),
    };
    let fingerprint = Fingerprint(reader.wide()?);
    let at_ms = reader.number()?;
    let is_some = reader.flag()?;
    let bytes = reader.bytes()?;
    if !is_some && !bytes.is_empty() {
        return Err(DecodeError);
    }
    Ok(Some(Ended { ticket, fingerprint, answer: is_some.then(|| bytes.to_vec()), at_ms }))
}

fn put_numbers(numbers: &[u64], out: &mut Vec<u8>) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_numbers(&[bytes.len() as u64], out);
    out.extend_from_slice(bytes);
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (first, rest) = self.0.split_first_chunk::<N>().ok_or(DecodeError)?;
        self.0 = rest;
        Ok(*first)
    }

    fn byte(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take::<1>()?[0])
    }

    fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError),
        }
    }

    fn number(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.take()?))
    }

    /// Reads a count followed by that many integers.
    fn numbers(&mut self) -> Result<Vec<u64>, DecodeError> {
        let count = usize::try_from(self.number()?).map_err(|_| DecodeError)?;
        // Check the count against the input before allocating.
        if count > self.0.len() / 8 {
            return Err(DecodeError);
        }
        (0..count).map(|_| self.number()).collect()
    }

    fn wide(&mut self) -> Result<u128, DecodeError> {
        Ok(u128::from_le_bytes(self.take()?))
    }

    fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = usize::try_from(self.number()?).map_err(|_| DecodeError)?;
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(DecodeError)?;
        self.0 = rest;
        Ok(bytes)
    }
}
