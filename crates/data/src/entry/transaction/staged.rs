//! Operations that are too large for a prepare record. Earlier entries stage them in parts, and the record refers to those.
//!
//! ```text
//! part        PART, id, offset u64 | a piece of the operations, cut anywhere
//! reference   the operations' header, then one packed item whose key is the id and the length u64
//! ```
//! Other entries may lie between the parts, but no participant's record: that discards the parts which nothing prepared refers to, and so
//! those of a failed leader. Staging needs cluster version 3.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_resp::Arguments;

use crate::Command;
use crate::commands::txn::RECORDS;
use crate::containers::{packed, tail, u64_at};
use crate::entry::transaction::operations::HEADER_BYTES;

/// The most that one transaction may write in one partition, and the largest value that it may copy.
pub const STAGED_BYTES_MAX: usize = 768 << 20;

/// Follows the tags of the two kinds of record.
const PART: u8 = 2;
const ID_BYTES: usize = 24;

type Id = [u8; ID_BYTES];

/// Operations on their way into the log.
#[derive(Debug)]
pub struct Staging {
    id: Id,
    operations: Bytes,
    offset: usize,
}

impl Staging {
    /// `owner` must differ from that of all other operations that the partition holds.
    pub fn new(owner: TransactionId, operations: Bytes) -> Staging {
        let numbers = [owner.coordinator.0, owner.epoch, owner.number].map(u64::to_be_bytes);
        let id = numbers.as_flattened().try_into().expect("an id has three numbers");
        Staging { id, operations, offset: 0 }
    }

    /// What the record holds instead of the operations.
    pub fn reference(&self) -> Bytes {
        let mut reference = self.operations[..HEADER_BYTES].to_vec();
        let key = [&self.id[..], &(self.operations.len() as u64).to_be_bytes()].concat();
        packed::push(&mut reference, (&key, &[]));
        reference.into()
    }

    /// The entry with the next `part_bytes`; `None` after the last.
    pub fn next_part(&mut self, part_bytes: usize) -> Option<Command> {
        assert!(part_bytes > 0, "a part holds something");
        let piece = self.operations[self.offset..].chunks(part_bytes).next()?;
        let header = [&[PART][..], &self.id, &(self.offset as u64).to_be_bytes()].concat();
        self.offset += piece.len();
        Some(Command::internal(RECORDS, &[&header, piece]))
    }
}

/// Whether these are the arguments of a part, not of records.
pub(crate) fn is_part(arguments: &Arguments) -> bool {
    arguments.len() == 3 && arguments.get(1).and_then(<[u8]>::first) == Some(&PART)
}

/// The id and length of the staged operations that these refer to, if they do.
pub(crate) fn referent(operations: &[u8]) -> Option<(&Id, u64)> {
    let (key, _) = packed::Reader(tail(operations, HEADER_BYTES)).next()?;
    Some((key.first_chunk()?, u64_at(key, ID_BYTES)))
}

/// The parts that a partition holds.
#[derive(Default)]
pub(crate) struct Staged(BTreeMap<Id, Vec<Bytes>>);

impl Staged {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = (&[u8], &Bytes)> {
        self.0.iter().flat_map(|(id, parts)| parts.iter().map(|part| (&id[..], part)))
    }

    /// Appends a part. `None` if the id is malformed.
    pub(crate) fn push(&mut self, id: &[u8], part: Bytes) -> Option<()> {
        self.0.entry(id.try_into().ok()?).or_default().push(part);
        Some(())
    }

    #[inline]
    pub(crate) fn total_bytes(&self) -> u64 {
        if self.is_empty() { 0 } else { self.parts().map(|(_, part)| part.len() as u64).sum() }
    }

    fn bytes(&self, id: &Id) -> u64 {
        self.0.get(id).into_iter().flatten().map(|part| part.len() as u64).sum()
    }

    /// Applies a part's entry. `None` unless it continues the earlier parts.
    pub(super) fn apply(&mut self, arguments: &Arguments) -> Option<()> {
        let header = tail(arguments.get(1)?, 1);
        let id = header.first_chunk().filter(|id| self.bytes(id) == u64_at(header, ID_BYTES))?;
        self.push(id, arguments.slice(2))
    }

    /// Whether the operations refer to no parts, or all of them are here.
    pub(super) fn is_complete(&self, operations: &[u8]) -> bool {
        referent(operations).is_none_or(|(id, bytes)| self.bytes(id) == bytes)
    }

    /// The operations themselves, or those that they refer to. O(their size).
    pub(super) fn resolve(&mut self, operations: Bytes) -> Bytes {
        let Some((id, _)) = referent(&operations) else { return operations };
        self.0.remove(id).expect("a record is applied only with its parts").concat().into()
    }

    /// Keeps only the parts that these operations refer to.
    pub(super) fn retain<'a>(&mut self, prepared: impl Iterator<Item = &'a Bytes>) {
        if !self.0.is_empty() {
            let kept: Vec<&Id> = prepared.filter_map(|operations| Some(referent(operations)?.0)).collect();
            self.0.retain(|id, _| kept.contains(&id));
        }
    }
}
