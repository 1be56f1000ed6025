//! The records that a source sends to a target. They are framed like those of a [snapshot](crate::store::snapshot::records).
//!
//! ```text
//! tag          value                            number    effect
//! 0x42         an encoded command               0         as in a backup: SET, HSET, SADD, ZADD, PEXPIREAT; also HDEL, SREM, ZREM, PERSIST
//! 0x50         empty                            0         deletes the key
//! 0x56         a count u64, packed elements     rank      replaces so many elements of a list, which it may create or delete
//! 1            a string                         deadline  replaces the key
//! 0x10 + kind  a packed collection              deadline  replaces the key
//! 0x20 + kind  empty                            deadline  replaces the key with an empty paged string or collection
//! 0x51, 0x52   a count u64, packed items        rank      replaces so many items (0x51) or index entries (0x52)
//! 0x53         bytes                            offset    overwrites or extends a paged string
//! 0x54         empty                            deadline  sets the key's deadline
//! 0x55         a record of the token table      0         adds a `ONCE` token
//! 0x60         a gossip delta                   0         joins it; only in a copy with history
//! ```
//! Deadlines are in Unix time, also those of fields and tokens, and so are the times of consumer groups; 0 stands for none.
//! [`Format::Convergent`](super::Format)
//! has only the first three kinds. A key's first record deletes or replaces it. A large value then arrives as patches, and
//! is consistent only once the source is drained.

use std::borrow::Cow;

use bytes::{Buf, Bytes, BytesMut};
use keypact_resp::ErrorReply;

use crate::Command;
use crate::containers::packed;
use crate::store::PREFETCH;
pub(crate) use crate::store::backup::COMMAND;
pub(crate) use crate::store::snapshot::records::Record;
use crate::values::Kind;
use crate::values::spec::Shape;

pub(crate) const DELETE: u8 = 0x50;
pub(crate) const SPLICE_ITEMS: u8 = 0x51;
pub(crate) const SPLICE_INDEX: u8 = 0x52;
pub(crate) const WRITE_TEXT: u8 = 0x53;
pub(crate) const DEADLINE: u8 = 0x54;
pub(crate) const TOKEN: u8 = 0x55;
pub(crate) const SPLICE_LIST: u8 = 0x56;

pub(crate) const MALFORMED: ErrorReply =
    ErrorReply::fixed("RESTART", "the stream contains a malformed record");
pub(crate) const GAP: ErrorReply = ErrorReply::fixed("RESTART", "a failover lost part of the imported data");
pub(crate) const ACTIVATED: ErrorReply = ErrorReply::fixed("RESTART", "the import has ended");

/// Appends the record that deletes a key.
pub(crate) fn put_delete(key: &[u8], out: &mut BytesMut) {
    Record { tag: DELETE, key, value: &[], number: 0 }.encode(out);
}

/// The contents of a [`SPLICE_LIST`] record.
#[derive(Debug, Default)]
pub(crate) struct ListSplice {
    pub(crate) rank: usize,
    pub(crate) removed: usize,
    pub(crate) elements: Vec<Vec<u8>>,
}

impl ListSplice {
    pub(crate) fn encode(&self, key: &[u8], out: &mut BytesMut) {
        let mut value = (self.removed as u64).to_be_bytes().to_vec();
        self.elements.iter().for_each(|element| packed::push(&mut value, (element, &[])));
        Record { tag: SPLICE_LIST, key, value: &value, number: self.rank as u64 }.encode(out);
    }

    pub(crate) fn decode(record: &Record<'_>) -> Option<ListSplice> {
        let (removed, items) =
            record.value.split_first_chunk().filter(|(_, items)| packed::count(items).is_some())?;
        Some(ListSplice {
            rank: record.number.try_into().ok()?,
            removed: u64::from_be_bytes(*removed).try_into().ok()?,
            elements: packed::Reader(items).map(|(element, _)| element.to_vec()).collect(),
        })
    }

    /// The ranks that it removes, if a list of this length has them.
    pub(crate) fn ranks(&self, len: usize) -> Option<core::ops::Range<usize>> {
        Some(self.rank..self.rank.checked_add(self.removed).filter(|end| *end <= len)?)
    }
}

/// The command in the value of a [`COMMAND`] record.
pub(crate) fn parse_command(bytes: &[u8]) -> Result<Command, ErrorReply> {
    let is_allowed = |command: &Command| {
        let is = |name: &str| command.spec().name.eq_ignore_ascii_case(name);
        let changes_elements = |kind: &Kind| match kind.commands().shape {
            Shape::String => is(kind.commands().add),
            Shape::Named(named) => is(kind.commands().add) || is(named.remove),
            _ => false,
        };
        Kind::ALL.iter().any(changes_elements) || is("PEXPIREAT") || is("PERSIST")
    };
    Command::decode(Bytes::copy_from_slice(bytes)).ok().filter(is_allowed).ok_or(MALFORMED)
}

/// Packed entries of a collection's index, with `delta_ms` added to the stamps in them.
pub(super) fn shift_index(kind: Kind, items: &[u8], delta_ms: i64) -> Cow<'_, [u8]> {
    let shift = kind.spec().layout.shift_times.filter(|_| delta_ms != 0);
    shift.map_or(items.into(), |shift| shift(items, delta_ms).into())
}

/// Splits a stream that was cut anywhere into records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reader {
    /// The start of a record that later bytes complete.
    pub(crate) rest: BytesMut,
}

impl Reader {
    /// Takes the next bytes, and passes on the records that they complete, a few at a time. After an error the stream cannot continue.
    pub(crate) fn read(
        &mut self,
        mut bytes: &[u8],
        visit: &mut dyn FnMut(&[Record<'_>]) -> Result<(), ErrorReply>,
    ) -> Result<(), ErrorReply> {
        while !self.rest.is_empty() && !bytes.is_empty() {
            let missing = Record::needed_bytes(&self.rest).saturating_sub(self.rest.len()).min(bytes.len());
            self.rest.extend_from_slice(&bytes[..missing]);
            bytes.advance(missing);
            if Record::parse(&self.rest).is_some() {
                let whole = core::mem::take(&mut self.rest);
                visit(&[Record::parse(&whole).ok_or(MALFORMED)?])?;
            }
        }
        let mut records = Vec::with_capacity(PREFETCH);
        while let Some(record) = Record::parse(bytes) {
            if records.len() == PREFETCH {
                visit(&records)?;
                records.clear();
            }
            records.push(record);
            bytes = &bytes[record.encoded_len()..];
        }
        visit(&records)?;
        self.rest.extend_from_slice(bytes);
        Ok(())
    }

    /// Whether the bytes so far end with a whole record.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.rest.is_empty()
    }
}
