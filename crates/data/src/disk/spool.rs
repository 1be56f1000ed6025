//! A sequence of records in a spill file, for data that is needed once and later.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::area::{File, SpillArea};

/// The file is deleted with the spool. Every method but [`Spool::new`] may block.
pub struct Spool {
    file: Arc<File>,
    /// The length and the checksum of each record.
    records: Vec<(usize, u64)>,
    /// The size of the file, or `None` after a failed write.
    end: Option<u64>,
}

impl Spool {
    /// An empty spool.
    #[must_use]
    pub fn new(area: &SpillArea) -> Spool {
        Spool { file: area.new_file(), records: Vec::new(), end: Some(0) }
    }

    /// Returns false if the record could not be written. The spool then takes no more, but keeps the earlier ones.
    #[must_use]
    pub fn push(&mut self, record: &[u8]) -> bool {
        self.end = self
            .end
            .filter(|end| self.file.append(*end, record).is_ok())
            .map(|end| end + record.len() as u64);
        self.records.extend(self.end.map(|_| (record.len(), xxh3_64(record))));
        self.end.is_some()
    }

    /// Reads the records in order. It ends early after a failed read, which sets [`SpillArea::failure`].
    pub fn into_records(self) -> impl Iterator<Item = Bytes> {
        self.records.into_iter().scan(0, move |offset, (length, checksum)| {
            let record = self.file.read_checked(*offset, length, checksum)?;
            *offset += length as u64;
            Some(record)
        })
    }
}

impl core::fmt::Debug for Spool {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(out, "Spool({} records)", self.records.len())
    }
}
