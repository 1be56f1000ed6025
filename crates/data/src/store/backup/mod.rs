//! Writes and reads the [record stream](crate::backup) of a backup.

pub(crate) mod export;

use bytes::{Buf, Bytes, BytesMut};
use keypact_resp::ErrorReply;

pub use self::export::Page;
use crate::Command;
use crate::commands::internal::ONCE_RECORD;
use crate::store::snapshot::records::Record;
use crate::values::Kind;

const DATABASE: u8 = 0x40;
const ROW: u8 = 0x41;
pub(crate) const COMMAND: u8 = 0x42;

/// A key, a field and a value of the largest size fit.
const RECORD_BYTES_MAX: usize = 1_100 << 20;
/// A node that restores a larger record does not gather it, because it would then copy all of it at once.
const STREAMED_BYTES_MIN: usize = 32 << 20;

pub(crate) const MALFORMED: ErrorReply = ErrorReply::fixed("ERR", "the backup contains a malformed record");

/// Appends the record that says which database the following keys belong to.
pub fn put_database(database: u8, out: &mut BytesMut) {
    Record { tag: DATABASE, key: &[], value: &[], number: database.into() }.encode(out);
}

/// Appends a row of a catalog table.
pub fn put_row(table: u64, key: &[u8], value: &[u8], out: &mut BytesMut) {
    Record { tag: ROW, key, value, number: table }.encode(out);
}

pub(crate) fn put_command(command: &Command, out: &mut BytesMut) {
    Record { tag: COMMAND, key: &[], value: &command.to_bytes(), number: 0 }.encode(out);
}

/// Why a cluster of this version must not load an encoded record: the words before and after the key's name.
#[doc(hidden)]
pub fn needs_upgrade(record: &[u8], cluster_version: u32) -> Option<[&'static str; 2]> {
    let record = Record::parse(record)?;
    let newer = Kind::ALL.iter().find_map(|kind| (kind.spec().newer_record)(record))?;
    (newer.cluster_version > cluster_version).then_some(newer.words)
}

pub(crate) fn parse_command(bytes: &[u8]) -> Result<Command, ErrorReply> {
    let is_allowed = |command: &Command| {
        let is = |name: &str| command.spec().name.eq_ignore_ascii_case(name);
        let adds_elements = |kind: &Kind| kind.spec().gossip.is_ok() && is(kind.commands().add);
        command.id() == ONCE_RECORD || Kind::ALL.iter().any(adds_elements) || is("PEXPIREAT")
    };
    Command::decode(Bytes::copy_from_slice(bytes)).ok().filter(is_allowed).ok_or(MALFORMED)
}

/// Receives the records of a [`Reader`].
pub trait Sink {
    /// The following keys belong to this database.
    fn database(&mut self, database: u64) -> Result<(), ErrorReply>;

    /// A row of a catalog table.
    fn row(&mut self, table: u64, key: &[u8], value: &[u8]) -> Result<(), ErrorReply>;

    /// An encoded record for the partition of `key`. `command` has the same effect, if one command does.
    fn data(&mut self, key: &[u8], record: &[u8], command: Option<&Command>) -> Result<(), ErrorReply>;
}

/// Splits a stream that was cut anywhere into records. It holds at most one incomplete record.
#[derive(Debug, Default)]
pub struct Reader {
    pub(crate) rest: BytesMut,
}

/// Takes a record and its encoding.
type Visit<'a> = dyn FnMut(Record<'_>, &[u8]) -> Result<(), ErrorReply> + 'a;

impl Reader {
    /// Takes the next bytes, and passes on each record that they complete.
    ///
    /// # Errors
    /// A malformed record, or the sink's error. The reader must then be dropped.
    pub fn read(&mut self, bytes: &[u8], sink: &mut dyn Sink) -> Result<(), ErrorReply> {
        self.visit(bytes, &mut |record, encoded| match record.tag {
            DATABASE => sink.database(record.number),
            ROW => sink.row(record.number, record.key, record.value),
            COMMAND => {
                let command = parse_command(record.value)?;
                sink.data(command.keys().next().ok_or(MALFORMED)?, encoded, Some(&command))
            }
            _ => sink.data(record.key, encoded, None),
        })
    }

    /// The key and the received bytes of an incomplete record of data, if that is huge, and the number of bytes that it lacks. The
    /// caller passes those on by itself, and the reader continues after the record.
    #[doc(hidden)]
    pub fn take_huge_start(&mut self) -> Option<(Vec<u8>, BytesMut, usize)> {
        let bytes = Some(Record::needed_bytes(&self.rest))
            .filter(|bytes| (STREAMED_BYTES_MIN..=RECORD_BYTES_MAX).contains(bytes))?;
        let (mut header, rest) = self.rest.split_at(crate::store::snapshot::records::HEADER_BYTES);
        let is_data = !matches!(header.get_u8(), DATABASE | ROW | COMMAND);
        let missing = bytes - self.rest.len();
        let key = rest.get(..header.get_u32_le() as usize).filter(|_| is_data)?.to_vec();
        Some((key, core::mem::take(&mut self.rest), missing))
    }

    /// Whether the bytes so far end with a whole record.
    pub fn is_at_boundary(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn visit(&mut self, bytes: &[u8], visit: &mut Visit<'_>) -> Result<(), ErrorReply> {
        self.rest.extend_from_slice(bytes);
        while let Some(record) = Record::parse(&self.rest) {
            let len = record.encoded_len();
            visit(record, &self.rest[..len])?;
            self.rest.advance(len);
        }
        if self.rest.is_empty() {
            self.rest = BytesMut::new();
        }
        crate::store::snapshot::records::reserve_for_huge(&mut self.rest);
        if self.rest.len() > RECORD_BYTES_MAX { Err(MALFORMED) } else { Ok(()) }
    }
}
