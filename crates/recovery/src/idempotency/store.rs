//! The storage interface of [`super::Once`], and an in-memory implementation.

use alloc::vec::Vec;
use core::convert::Infallible;
use core::fmt;

use super::record::Record;

/// An append-only log of [`Record`]s. Positions count appends from 1 since the store was opened, and keep
/// increasing across [`Store::replace`].
///
/// After an error the log's contents are unknown, unless [`Store::is_intact`] says otherwise. Reopen the
/// store instead of using it further.
pub trait Store {
    /// The store's error type.
    type Error: fmt::Debug;

    /// Appends `record` and returns its position. It need not be durable yet.
    ///
    /// # Errors
    /// After an error, the record may or may not be stored.
    fn append(&mut self, record: &Record) -> Result<u64, Self::Error>;

    /// Starts or completes making the appended records durable, and returns the highest durable position. An
    /// asynchronous store may return a position below the last append.
    ///
    /// # Errors
    /// After an error, the records appended since the last sync may or may not be stored.
    fn sync(&mut self) -> Result<u64, Self::Error>;

    /// Atomically replaces the whole log with `records`: a crash leaves either the old log or the new one.
    ///
    /// # Errors
    /// After an error, either of the two logs may be stored.
    fn replace(&mut self, records: &mut dyn Iterator<Item = Record>) -> Result<(), Self::Error>;

    /// Returns whether the call that returned `error` changed nothing, even after a crash, so that the store
    /// remains usable. The default is `false`.
    fn is_intact(error: &Self::Error) -> bool {
        let _ = error;
        false
    }

    /// Returns the log's size in bytes, which grows until [`Store::replace`]. Use it to decide when to
    /// compact.
    fn bytes(&self) -> u64;
}

/// The error type of a store that cannot fail.
pub type Never = Infallible;

/// A volatile [`Store`], for tests and for services whose effects are also in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    records: Vec<Vec<u8>>,
    position: u64,
    bytes: u64,
}

impl MemoryStore {
    /// Returns the stored records in order, as input for [`super::Once::recover`].
    pub fn records(&self) -> impl Iterator<Item = Record> {
        self.records.iter().map(|bytes| Record::decode(bytes).expect("the store holds only encoded records"))
    }

    fn push(&mut self, record: &Record) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert!(!bytes.is_empty(), "a record has bytes");
        self.bytes += bytes.len() as u64;
        self.records.push(bytes);
    }
}

impl Store for MemoryStore {
    type Error = Never;

    fn append(&mut self, record: &Record) -> Result<u64, Never> {
        let before = self.bytes;
        self.push(record);
        assert!(self.bytes > before, "an append increases the size");
        self.position += 1;
        Ok(self.position)
    }

    fn sync(&mut self) -> Result<u64, Never> {
        Ok(self.position)
    }

    fn replace(&mut self, records: &mut dyn Iterator<Item = Record>) -> Result<(), Never> {
        self.records.clear();
        self.bytes = 0;
        for record in records {
            self.push(&record);
        }
        assert!(!self.records.is_empty(), "a compacted log has a base record");
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }
}
