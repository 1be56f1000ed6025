//! Encoding primitives for messages, records and tables: fixed-size little-endian fields and length-prefixed
//! bytes.

use alloc::vec::Vec;

use bytes::{Buf, Bytes};
use keypact_protocol::{DecodeError, GroupId};

use super::message::{Attempt, Lock, Mode, TransactionId, Work};

/// The maximum length of an encoded list of participants, locks or table entries.
pub(super) const LIST_MAX: usize = 1 << 20;
/// The minimum encoded size of a lock, in bytes. It bounds the length that a list may claim.
const LOCK_BYTES_MIN: usize = 5;

pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    let length = u32::try_from(bytes.len()).expect("lengths are limited on admission");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(super) fn put_length(length: usize, out: &mut Vec<u8>) {
    assert!(length <= LIST_MAX, "list lengths are limited");
    out.extend_from_slice(&(length as u32).to_le_bytes());
}

pub(super) fn put_option(bytes: Option<&Bytes>, out: &mut Vec<u8>) {
    out.push(u8::from(bytes.is_some()));
    if let Some(bytes) = bytes {
        put_bytes(bytes, out);
    }
}

pub(super) fn put_groups(groups: &[GroupId], out: &mut Vec<u8>) {
    put_length(groups.len(), out);
    for group in groups {
        out.extend_from_slice(&group.0.to_le_bytes());
    }
}

pub(super) fn put_transaction(transaction: TransactionId, out: &mut Vec<u8>) {
    out.extend_from_slice(&transaction.coordinator.0.to_le_bytes());
    out.extend_from_slice(&transaction.epoch.to_le_bytes());
    out.extend_from_slice(&transaction.number.to_le_bytes());
}

pub(super) fn put_attempt(attempt: Attempt, out: &mut Vec<u8>) {
    put_transaction(attempt.transaction, out);
    out.extend_from_slice(&attempt.number.to_le_bytes());
}

pub(super) fn put_work(work: &Work, out: &mut Vec<u8>) {
    put_length(work.locks.len(), out);
    for lock in &work.locks {
        out.push(u8::from(lock.mode == Mode::Exclusive));
        put_bytes(&lock.key, out);
    }
    put_bytes(&work.operations, out);
}

/// Consumes fields from the front of a buffer. Every method fails on truncated input.
pub(super) struct Reader(pub(super) Bytes);

impl Reader {
    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.0.try_get_u8().map_err(|_| DecodeError::new("a byte"))
    }

    pub(super) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::new("a boolean")),
        }
    }

    pub(super) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.0.try_get_u32_le().map_err(|_| DecodeError::new("a 32-bit number"))
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.0.try_get_u64_le().map_err(|_| DecodeError::new("a 64-bit number"))
    }

    /// Reads an epoch or sequence number. It must be below 2^62, so that later arithmetic cannot overflow.
    pub(super) fn count(&mut self) -> Result<u64, DecodeError> {
        let count = self.u64()?;
        if count < 1 << 62 { Ok(count) } else { Err(DecodeError::new("a count below 2^62")) }
    }

    /// Reads a list's length, and checks that the remaining input can hold that many elements of
    /// `least_bytes` each.
    pub(super) fn length(&mut self, least_bytes: usize) -> Result<usize, DecodeError> {
        let length = self.u32()? as usize;
        if length <= LIST_MAX && length <= self.0.len() / least_bytes {
            Ok(length)
        } else {
            Err(DecodeError::new("a valid list length"))
        }
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        if length > self.0.len() {
            return Err(DecodeError::new("a complete byte string"));
        }
        Ok(self.0.split_to(length))
    }

    pub(super) fn option(&mut self) -> Result<Option<Bytes>, DecodeError> {
        if self.bool()? { self.bytes().map(Some) } else { Ok(None) }
    }

    pub(super) fn groups(&mut self) -> Result<Vec<GroupId>, DecodeError> {
        let length = self.length(8)?;
        (0..length).map(|_| self.u64().map(GroupId)).collect()
    }

    pub(super) fn transaction(&mut self) -> Result<TransactionId, DecodeError> {
        Ok(TransactionId { coordinator: GroupId(self.u64()?), epoch: self.count()?, number: self.count()? })
    }

    pub(super) fn attempt(&mut self) -> Result<Attempt, DecodeError> {
        Ok(Attempt { transaction: self.transaction()?, number: self.u32()? })
    }

    pub(super) fn work(&mut self) -> Result<Work, DecodeError> {
        let length = self.length(LOCK_BYTES_MIN)?;
        let mut locks = Vec::with_capacity(length);
        for _ in 0..length {
            let mode = if self.bool()? { Mode::Exclusive } else { Mode::Shared };
            locks.push(Lock { key: self.bytes()?, mode });
        }
        Ok(Work { locks, operations: self.bytes()? })
    }

    /// Returns `value` if all input has been consumed, and an error otherwise.
    pub(super) fn end<T>(self, value: T) -> Result<T, DecodeError> {
        if self.0.is_empty() { Ok(value) } else { Err(DecodeError::new("the end of the input")) }
    }
}
