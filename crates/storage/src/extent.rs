//! A lower bound on the log, stored outside it: a log cannot show that its own end is missing.

use keypact_protocol::Lsn;

use crate::disk::Disk;
use crate::error::StorageError;
use crate::layout::{decode_words, encode_words};
use crate::small::{read_small, write_small};

/// The file that stores the [`Extent`]. It exists once the log has been created.
pub(crate) const MARKER: &str = "log.created";

/// How far the log reached at its last start, clean stop, segment switch or growth. The default value
/// implies no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The sequence number of the newest segment.
    pub(crate) sequence: u64,
    /// The length of that segment's file.
    pub(crate) file_bytes: u64,
    /// The offset before which that segment's frames were synced.
    pub(crate) synced_bytes: u64,
    pub(crate) durable: Lsn,
}

impl Extent {
    /// Reads the extent; `None` if the directory never had a log.
    pub(crate) fn read(disk: &impl Disk) -> Result<Option<Extent>, StorageError> {
        Ok(read_small(disk, MARKER)?.map(|bytes| match decode_words(&bytes).as_deref() {
            Some(&[sequence, file_bytes, synced_bytes, durable]) => {
                Extent { sequence, file_bytes, synced_bytes, durable: Lsn(durable) }
            }
            // The first release stored only its format version here.
            _ => Extent::default(),
        }))
    }

    pub(crate) fn write(self, disk: &impl Disk) -> Result<(), StorageError> {
        let words = [self.sequence, self.file_bytes, self.synced_bytes, self.durable.0];
        write_small(disk, MARKER, &encode_words(words))
    }
}
