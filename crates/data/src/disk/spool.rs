//! A sequence of records in a spill file, for data that is needed once and later.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::area::SpillArea;
use super::file::File;

/// The file is deleted with the spool. Every method but [`Spool::new`] may block.
pub struct Spool {
    file: Arc<File>,
    /// The length and the checksum of each record.
    records: Vec<(usize, u64)>,
    has_failed: bool,
}

impl Spool {
    /// An empty spool.
    #[must_use]
    pub fn new(area: &SpillArea) -> Spool {
        Spool { file: area.new_file(), records: Vec::new(), has_failed: false }
    }

    /// Returns false if the record could not be written. The spool then takes no more, but keeps the earlier ones.
    #[must_use]
    pub fn push(&mut self, record: &[u8]) -> bool {
        self.has_failed = self.has_failed || self.file.append(record).is_err();
        if !self.has_failed {
            self.records.push((record.len(), xxh3_64(record)));
        }
        !self.has_failed
    }

    /// Reads the records in order. It ends early after a failed read, which sets [`SpillArea::failure`].
    pub fn into_records(self) -> impl Iterator<Item = Bytes> {
        self.records.into_iter().scan(0, move |offset, (length, checksum)| {
            let record = self.file.read_checked(*offset, length, checksum).ok()?;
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
