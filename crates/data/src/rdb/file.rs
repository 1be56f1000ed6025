//! Converts the record stream of a backup into an RDB file, one key at a time.

use keypact_resp::{ErrorReply, Value};

use crate::commands::internal::ONCE_RECORD;
use crate::store::backup::{MALFORMED, Reader, Sink};
use crate::store::snapshot::records::Record;
use crate::values::rdb::codec::{crc64_update, put_length, put_string};
use crate::values::rdb::format::FileFormat;
use crate::values::rdb::{Detail, DumpOptions};
use crate::{Command, Limits, Partition};

const FUNCTION: u8 = 0xf5;
const EXPIRY_MS: u8 = 0xfc;
const SELECT: u8 = 0xfe;
const END: u8 = 0xff;
/// The version and checksum at the end of a `DUMP` payload.
const PAYLOAD_FOOTER_BYTES: usize = 10;
/// The number that a backup gives the catalog table of function libraries.
const FUNCTIONS_TABLE: u64 = 1;

/// Gives the source code of the function library that a catalog row holds.
pub type LibrarySource = fn(&[u8]) -> Option<Vec<u8>>;

/// Holds one key and one incomplete record. The time of a call grows with the size of the keys that it completes.
pub struct FileEncoder {
    reader: Reader,
    file: File,
    checksum: u64,
}

struct File {
    format: FileFormat,
    library_source: LibrarySource,
    has_keys: bool,
    /// Assembles the current key, whose encoding starts with the number of its elements.
    scratch: Partition,
    key: Option<Vec<u8>>,
    unsent: Vec<u8>,
}

impl FileEncoder {
    /// Without `has_keys`, the file holds only the function libraries.
    pub fn new(format: FileFormat, library_source: LibrarySource, has_keys: bool) -> FileEncoder {
        let scratch = Partition::with_limits([0; 16], Limits { max_value_bytes: Limits::MAX_VALUE_BYTES });
        let unsent = format.header().to_vec();
        let file = File { format, library_source, has_keys, scratch, key: None, unsent };
        FileEncoder { reader: Reader::default(), file, checksum: 0 }
    }

    /// Takes the next bytes of the backup, and returns the next bytes of the file.
    ///
    /// # Errors
    /// A malformed record. The encoder must then be dropped.
    pub fn encode(&mut self, backup: &[u8]) -> Result<Vec<u8>, ErrorReply> {
        self.reader.read(backup, &mut self.file)?;
        Ok(self.take_unsent())
    }

    /// Returns the last bytes of the file.
    ///
    /// # Errors
    /// If the backup ends within a record.
    pub fn finish(mut self) -> Result<Vec<u8>, ErrorReply> {
        if !self.reader.is_at_boundary() {
            return Err(MALFORMED);
        }
        self.file.finish_key();
        self.file.unsent.push(END);
        let mut bytes = self.take_unsent();
        bytes.extend(self.checksum.to_le_bytes());
        Ok(bytes)
    }

    fn take_unsent(&mut self) -> Vec<u8> {
        self.checksum = crc64_update(self.checksum, &self.file.unsent);
        core::mem::take(&mut self.file.unsent)
    }
}

impl File {
    fn finish_key(&mut self) {
        let (Some(key), store) = (self.key.take(), &mut self.scratch.store) else { return };
        let Some(slot) = store.find(&key) else { return };
        if let Some(deadline_ms) = slot.deadline() {
            self.unsent.push(EXPIRY_MS);
            self.unsent.extend(deadline_ms.to_le_bytes());
        }
        let (clock_offset_ms, format) = (store.clock_offset_ms, self.format);
        let options = DumpOptions { at_ms: 0, clock_offset_ms, detail: Detail::Portable, format };
        let payload = (slot.kind().spec().rdb.dump)(slot, options);
        self.unsent.push(payload[0]);
        put_string(&mut self.unsent, &key);
        self.unsent.extend_from_slice(&payload[1..payload.len() - PAYLOAD_FOOTER_BYTES]);
        store.replace(store.locate(&key), &key, None);
        store.garbage.free(usize::MAX);
    }
}

impl Sink for File {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        self.finish_key();
        self.unsent.push(SELECT);
        put_length(&mut self.unsent, database);
        Ok(())
    }

    fn row(&mut self, table: u64, _: &[u8], value: &[u8]) -> Result<(), ErrorReply> {
        if table == FUNCTIONS_TABLE {
            self.unsent.push(FUNCTION);
            put_string(&mut self.unsent, &(self.library_source)(value).ok_or(MALFORMED)?);
        }
        Ok(())
    }

    /// The records of one key follow each other.
    fn data(&mut self, key: &[u8], record: &[u8], command: Option<&Command>) -> Result<(), ErrorReply> {
        if !self.has_keys || command.is_some_and(|command| command.id() == ONCE_RECORD) {
            return Ok(());
        }
        if self.key.as_deref() != Some(key) {
            self.finish_key();
            self.key = Some(key.to_vec());
        }
        match command.map(|command| self.scratch.initialize(command)) {
            Some(Value::Error(error)) => Err(error),
            Some(_) => Ok(()),
            None if Record::parse(record).is_some_and(|record| record.load(&mut self.scratch.store)) => {
                Ok(())
            }
            None => Err(MALFORMED),
        }
    }
}
